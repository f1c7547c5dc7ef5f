"""`CleanupService.Approve`: shows and approves the surprises that surveys have found in a handler's places (I19).

Invariant: a call approves only the survey that an earlier answer has shown. Files that later surveys miss wait again.
"""

from typing import Annotated

import msgspec

from garbagetruck.base.references import PlaceFacts, Standing, Summary
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call, require
from garbagetruck.cluster.api.cluster import fetch_all_statuses
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.api.references.report import PlaceReport
from garbagetruck.cluster.machine.records.operations import ApproveSurvey
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.records.validation import HANDLER_BYTES_MAX
from garbagetruck.v1 import cleanup_pb2

TOKEN_BYTES_MAX = 8 * OTHER_BYTES_MAX
"""A token has the place's target."""
COUNT_MAX = 2**53

Count = Annotated[int, msgspec.Meta(ge=0, le=COUNT_MAX)]


class _Shown(msgspec.Struct, frozen=True, array_like=True):
    """What a token says: which survey was shown, and its numbers."""

    target: str
    incarnation: int
    ended_ms: Count
    missing: Count
    has_more_missing: bool
    excess: Count
    returning: Count

    @property
    def risen_missing(self) -> int:
        return self.missing if self.has_more_missing else 0


async def approve(call: Call, request: cleanup_pb2.ApproveRequest) -> cleanup_pb2.ApproveResponse:
    _check_request(call, request)
    members = (await call.read()).machine.members()
    statuses = await fetch_all_statuses(call, members)
    report = PlaceReport((await call.read()).machine, members, statuses, "")
    places = sorted(report.list_recorded(request.handler), key=lambda each: each.name)
    known = {name: None for status in statuses.values() for name, _ in status.stores}
    if not places and request.handler not in known:
        raise errors.unknown_handler(request.handler[:HANDLER_BYTES_MAX], tuple(known), field="handler")
    if request.dry_run:
        _require_surveys(call, places)
        waiting = {each.target: each for each in places if each.awaits_approval}.values()
        answers = [(each, _show(call, each, each.summary)) for each in waiting if each.summary]
    else:
        tokens = [_read_token(call, places, position, each) for position, each in enumerate(request.approvals)]
        answers = [(place, await _approve(call, shown)) for place, shown in tokens]
    for place, answer in answers:
        answer.name = place.name
        answer.location = place.location
        answer.undo_window_ms = report.find_undo_window_ms(place)
    return cleanup_pb2.ApproveResponse(places=[answer for _, answer in answers])


def _check_request(call: Call, request: cleanup_pb2.ApproveRequest) -> None:
    require("handler", request.handler)
    if not request.dry_run:
        call.check_item_count("approvals", len(request.approvals))
    elif request.approvals:
        raise errors.invalid("approvals", "must be empty in a dry run")
    for position, each in enumerate(request.approvals):
        check_text(f"approvals[{position}].name", each.name, OTHER_BYTES_MAX)
        check_text(f"approvals[{position}].token", each.token, TOKEN_BYTES_MAX)
        errors.require_range(f"approvals[{position}].returning", each.returning, COUNT_MAX)
        errors.require_range(f"approvals[{position}].missing", each.missing, COUNT_MAX)


def _require_surveys(call: Call, places: list[PlaceFacts]) -> None:
    """During an upgrade, files may wait under an older leader. It would be wrong to say that nothing waits."""
    examples = [ApproveSurvey(0, "", "", each.target, 0, 0) for each in places]
    if refusal := call.node.machine.check_feature_level(examples):
        raise errors.from_refusal(refusal)


def _show(call: Call, place: PlaceFacts, summary: Summary) -> cleanup_pb2.PlaceApproval:
    machine = call.node.machine
    excess = summary.add_up(Standing.EXCESS)
    shown = _Shown(
        target=place.target,
        incarnation=machine.incarnation,
        ended_ms=summary.ended_ms,
        missing=summary.missing,
        has_more_missing=summary.has_more_missing,
        excess=excess.files,
        returning=summary.add_up(Standing.WANTED_BACK).files,
    )
    return cleanup_pb2.PlaceApproval(
        token=msgspec.json.encode(shown).decode(),
        values=excess.files,
        size_bytes=excess.size_bytes,
        rows_max=summary.rows_max,
        first_wall_ms=machine.time_of_day(summary.excess_from_ms) if excess.files else 0,
        last_wall_ms=machine.time_of_day(summary.excess_until_ms) if excess.files else 0,
        examples=summary.examples.get(Standing.EXCESS),
        returning=shown.returning,
        returning_examples=summary.examples.get(Standing.WANTED_BACK),
        missing=shown.risen_missing,
        missing_before=machine.surveys_of(place.target).missing_approved if summary.has_more_missing else 0,
    )


def _read_token(
    call: Call, places: list[PlaceFacts], position: int, approval: cleanup_pb2.Approval
) -> tuple[PlaceFacts, _Shown]:
    """Return the place of an approval, and what was shown of it. Raise `CallError` for a false token."""
    field = f"approvals[{position}]"
    named = [each for each in places if each.name == approval.name]
    if not named:
        names = ", ".join(each.name for each in places) or "none"
        raise errors.invalid(f"{field}.name", f"the handler has no references {approval.name!r}; there are: {names}")
    unknown = errors.invalid(f"{field}.token", "is not that of a survey of this place; run `handler approve` again")
    try:
        shown = msgspec.json.decode(approval.token, type=_Shown)
    except ValueError:
        raise unknown from None
    place = next((each for each in named if each.target == shown.target), None)
    if place is None or place.summary is None:
        raise unknown
    if shown.incarnation != call.node.machine.incarnation or shown.ended_ms > place.summary.ended_ms:
        raise unknown
    if (approval.returning, approval.missing) != (shown.returning, shown.risen_missing):
        raise errors.invalid(field, "lacks `returning` or `missing`, so the client has not shown them; upgrade it")
    return place, shown


async def _approve(call: Call, shown: _Shown) -> cleanup_pb2.PlaceApproval:
    if shown.ended_ms <= call.node.machine.surveys_of(shown.target).approved_ms:
        return cleanup_pb2.PlaceApproval()
    actor = call.resolve_actor_name()
    await call.submit(
        ApproveSurvey(call.entered_ms, "", actor, shown.target, shown.ended_ms, shown.missing), Acknowledged
    )
    return cleanup_pb2.PlaceApproval(values=shown.excess, returning=shown.returning, missing=shown.risen_missing)
