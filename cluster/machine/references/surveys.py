"""Notes the surveys of each place, and what operators say of them (I19).

The leader decides what a survey means. The state only has what the next leader needs to go on.

Invariants:
- A survey counts only if it has gone on from the last one that counted, and no rival is noted.
- A rival stays noted until an operator overrules it, even if its mark has gone. One overruling serves one survey.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine import targets
from garbagetruck.cluster.machine.records import EventType, SurveyedPlace, SurveyKey, sentences
from garbagetruck.cluster.machine.records.operations import (
    ApproveSurvey,
    NoteRival,
    NoteSurvey,
    OverruleRival,
    SetSurveyKey,
)
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason, Refused
from garbagetruck.cluster.machine.references.places import build_not_recorded_refusal
from garbagetruck.cluster.machine.state import State


def set_survey_key(state: State, operation: SetSurveyKey) -> Acknowledged:
    if not state.survey_keys.rows:
        state.survey_keys.put(0, SurveyKey(0, operation.key))
    return Acknowledged()


def note_survey(state: State, operation: NoteSurvey) -> Acknowledged | Refused:
    known = _find(state, operation.target)
    if known is None:
        return build_not_recorded_refusal(operation.target)
    if known.rival or known.serial != operation.previous_serial:
        return _build_changed_refusal(operation.target)
    missing = known.missing_approved if known.serial else operation.missing
    noted = replace(known, serial=operation.serial, summary=operation.summary, missing_approved=missing, overruled="")
    state.surveys.put(known.target, noted)
    targets.on_handler_used(state, operation.handler)  # so that the next survey looks at the same store (I16)
    return Acknowledged()


def note_rival(state: State, operation: NoteRival) -> Acknowledged | Refused:
    known = _find(state, operation.target)
    if known is None:
        return build_not_recorded_refusal(operation.target)
    state.surveys.put(known.target, replace(known, rival=operation.rival, overruled=""))
    return Acknowledged()


def overrule_rival(state: State, operation: OverruleRival) -> Acknowledged | Refused:
    known = _find(state, operation.target)
    if known is None:
        return build_not_recorded_refusal(operation.target)
    if known.rival not in ("", operation.rival):
        return _build_changed_refusal(operation.target)
    if known.rival:
        state.surveys.put(known.target, replace(known, rival="", overruled=operation.rival))
        _emit(state, EventType.PLACE_TAKEN_OVER, operation)
    return Acknowledged()


def approve_survey(state: State, operation: ApproveSurvey) -> Acknowledged | Refused:
    known = _find(state, operation.target)
    if known is None:
        return build_not_recorded_refusal(operation.target)
    if operation.ended_ms > known.approved_ms:
        approved = replace(known, approved_ms=operation.ended_ms, missing_approved=operation.missing)
        state.surveys.put(known.target, approved)
        _emit(state, EventType.PLACE_APPROVED, operation)
    return Acknowledged()


def _emit(state: State, kind: EventType, operation: OverruleRival | ApproveSurvey) -> None:
    location = state.places.rows[operation.target].location
    state.emit(kind, holder=operation.actor, detail=sentences.from_operation(location))


def _find(state: State, target: str) -> SurveyedPlace | None:
    return (state.surveys.get(target) or SurveyedPlace(target)) if target in state.places.rows else None


def _build_changed_refusal(target: str) -> Refused:
    return Refused(Reason.STORES_DIFFER, f"the surveys of {target!r} have changed; check `status` again", "target")
