"""Converts between the API's protobuf messages and the state machine's records, and writes the summary for `Explain`.

No function changes the state. For speed, messages in long lists are filled field by field, and empty fields are
skipped. In protobuf, assigning a field is faster than passing a keyword argument, and setting an empty value costs as
much as setting any other.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, repeat
from typing import Any

from google.protobuf.message import Message

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.kinds import TICKET
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_moment
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.base.waits import PERMANENT, REPEATED, EndedBy, Wait
from garbagetruck.cluster.api.errors import invalid
from garbagetruck.cluster.api.questions import Question
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine.cleaning import Obstacle, list_dead_letter_advice
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.reads import Queries, Story, copy_as_if_released
from garbagetruck.cluster.machine.records import (
    KEPT,
    AnswerKind,
    CleanupOutcome,
    CleanupSpec,
    EndReason,
    Erasure,
    Event,
    EventType,
    HandlerAnswer,
    Labels,
    LeaseState,
    Resource,
    ResourceState,
    Tombstone,
    overall_outcome,
    sentences,
)
from garbagetruck.cluster.machine.records.outcomes import LeaseView
from garbagetruck.v1 import cleanup_pb2, cleanup_spec_pb2, event_pb2, lease_pb2, resource_pb2

# -- Shared fields -----------------------------------------------------------------------------------------------------


def build_message[M: Message](kind: type[M], /, *records: object, **given: Any) -> M:
    """Build a protobuf message by copying the records' attributes to the fields of the same name.

    A later record overrides an earlier one, and `given` overrides all records. This is too slow for long lists.
    """
    names = kind.DESCRIPTOR.fields_by_name
    return kind(**{name: getattr(each, name) for each in records for name in names if hasattr(each, name)} | given)


def labels(pairs: Mapping[str, str]) -> Labels:
    """Convert a protobuf map of labels to the state machine's form, which is a tuple of sorted pairs."""
    return tuple(sorted(pairs.items())) if pairs else ()


def clamp_remaining_times(remaining_ms: tuple[int, ...]) -> tuple[int, ...]:
    """Convert a batch call's remaining times for the API. A refused item has -1 in the machine, and 0 in the API."""
    return remaining_ms if min(remaining_ms, default=0) >= 0 else tuple(max(0, each) for each in remaining_ms)


# -- Leases ------------------------------------------------------------------------------------------------------------

LEASE_STATES: Mapping[LeaseState, lease_pb2.LeaseState.ValueType] = {
    LeaseState.ACTIVE: lease_pb2.LEASE_STATE_ACTIVE,
    LeaseState.EXPIRED: lease_pb2.LEASE_STATE_EXPIRED,
    LeaseState.RELEASED: lease_pb2.LEASE_STATE_RELEASED,
}


def lease_message(view: LeaseView, machine: Machine | None = None) -> lease_pb2.Lease:
    """Build a `Lease` message. If `machine` is given, include the wall-clock times, and whether it is set aside."""
    message = lease_pb2.Lease()
    message.id = view.id
    message.namespace = view.namespace
    message.resource = view.resource
    message.holder = view.holder
    message.fencing_token = view.fencing_token
    message.ttl_ms = view.ttl_ms
    message.remaining_ms = view.remaining_ms
    message.state = LEASE_STATES[view.state]
    message.created_ms = view.created_ms
    message.renewed_ms = view.renewed_ms
    if view.kind:
        message.kind = view.kind
    if view.session_id:
        message.session_id = view.session_id
    if view.end_reason:
        message.end_reason = view.end_reason
        message.ended_ms = view.ended_ms
    if view.labels:
        message.labels.update(dict(view.labels))
    if machine is not None:
        message.created_wall_ms = machine.time_of_day(view.created_ms)
        message.ended_wall_ms = machine.time_of_day(view.ended_ms)
        message.set_aside = machine.is_set_aside(view.id)
    return message


def listed_lease_message(view: LeaseView, machine: Machine) -> lease_pb2.Lease:
    """Build a `Lease` message for a list, which has no wall-clock times."""
    message = lease_message(view)
    if machine.is_set_aside(view.id):
        message.set_aside = True
    return message


# -- Events ------------------------------------------------------------------------------------------------------------

TYPES: Mapping[EventType, event_pb2.EventType.ValueType] = {
    each: event_pb2.EventType.Value(f"EVENT_TYPE_{each.name}") for each in EventType
}
OUTCOMES: Mapping[CleanupOutcome, event_pb2.CleanupOutcome.ValueType] = {
    CleanupOutcome.UNREPORTED: event_pb2.CLEANUP_OUTCOME_UNSPECIFIED,
    CleanupOutcome.DELETED: event_pb2.CLEANUP_OUTCOME_DELETED,
    CleanupOutcome.ALREADY_GONE: event_pb2.CLEANUP_OUTCOME_ALREADY_GONE,
    CleanupOutcome.SETTLED: event_pb2.CLEANUP_OUTCOME_SETTLED,
    CleanupOutcome.KEPT: event_pb2.CLEANUP_OUTCOME_KEPT,
}
TYPES_BY_NUMBER: Mapping[int, EventType] = {number: each for each, number in TYPES.items()}


def event_message(event: Event, machine: Queries) -> event_pb2.Event:
    return event_pb2.Event(
        index=event.index,
        at_ms=event.at_ms,
        type=TYPES[event.type],
        namespace=event.namespace,
        resource=event.resource,
        lease_id=event.lease_id,
        session_id=event.session_id,
        holder=event.holder,
        fencing_token=event.token,
        detail=sentences.format_event_detail(event),
        at_wall_ms=machine.time_of_event(event),
        cleanup_outcome=OUTCOMES[event.outcome],
        target=machine.cleanup_target_of_event(event) if event.outcome else "",
        step_outcomes=[OUTCOMES[each] for each in event.outcomes] or None,
        trash_until_wall_ms=event.trash_until_ms,
    )


def parse_event_types(numbers: Iterable[int]) -> frozenset[EventType]:
    """Convert a request's event type numbers to a set of `EventType`. Raise `CallError` for an unknown number."""
    wanted = set()
    for position, number in enumerate(numbers):
        if number not in TYPES_BY_NUMBER:
            raise invalid(f"types[{position}]", f"is {number}, which this version does not know")
        wanted.add(TYPES_BY_NUMBER[number])
    return frozenset(wanted)


# -- Resources and cleanups --------------------------------------------------------------------------------------------

RESOURCE_STATES: Mapping[ResourceState, resource_pb2.ResourceState.ValueType] = {
    ResourceState.LIVE: resource_pb2.RESOURCE_STATE_LIVE,
    ResourceState.ORPHANED: resource_pb2.RESOURCE_STATE_ORPHANED,
    ResourceState.DUE: resource_pb2.RESOURCE_STATE_DUE,
    ResourceState.CLAIMED: resource_pb2.RESOURCE_STATE_CLAIMED,
    ResourceState.CLEANED: resource_pb2.RESOURCE_STATE_CLEANED,
    ResourceState.DEAD_LETTER: resource_pb2.RESOURCE_STATE_DEAD_LETTER,
}
STATES_BY_NUMBER: Mapping[int, ResourceState] = {number: state for state, number in RESOURCE_STATES.items()}
ANSWERS: Mapping[AnswerKind, tuple[event_pb2.CleanupOutcome.ValueType, str]] = {
    AnswerKind.GOES_ON: (event_pb2.CLEANUP_OUTCOME_GOES_ON, "partly deleted, and still in progress:"),
    AnswerKind.ACCEPTED: (event_pb2.CLEANUP_OUTCOME_ACCEPTED, "accepted, and not done yet:"),
    AnswerKind.NOT_YET: (event_pb2.CLEANUP_OUTCOME_NOT_YET, "not yet, because"),
}
ENDINGS: Mapping[CleanupOutcome, str] = {
    CleanupOutcome.UNREPORTED: "deleted, or nothing was there:",
    CleanupOutcome.DELETED: "deleted",
    CleanupOutcome.ALREADY_GONE: "nothing was there:",
    CleanupOutcome.SETTLED: "an operator said that it is gone:",
}


def current_cleanup_outcome(resource: Resource | Tombstone, machine: Queries) -> event_pb2.CleanupOutcome.ValueType:
    """Return the outcome of the resource's cleanup, or its progress so far if it has not finished."""
    if isinstance(resource, Tombstone):
        return OUTCOMES[resource.outcome]
    if machine.row_batch_progress(resource) and resource.state is not ResourceState.DEAD_LETTER:
        return event_pb2.CLEANUP_OUTCOME_GOES_ON
    return _latest_cleanup_outcome(resource, machine)


def matching_outcome_filters(
    resource: Resource | Tombstone, machine: Queries
) -> set[event_pb2.CleanupOutcome.ValueType]:
    """Return every value of the `outcome` search filter that this resource matches.

    There can be several. For example, a cleanup that has deleted part of its target may also have failed.
    """
    if isinstance(resource, Resource) and machine.row_batch_progress(resource):
        return {event_pb2.CLEANUP_OUTCOME_GOES_ON, _latest_cleanup_outcome(resource, machine)}
    return {current_cleanup_outcome(resource, machine)}


def _latest_cleanup_outcome(resource: Resource, machine: Queries) -> event_pb2.CleanupOutcome.ValueType:
    answer = machine.handler_answer(resource)
    if answer is not None:
        return ANSWERS[answer.kind][0]
    return event_pb2.CLEANUP_OUTCOME_FAILED if resource.last_error else event_pb2.CLEANUP_OUTCOME_UNSPECIFIED


def describe_cleanup_outcome(cleaned: Tombstone) -> str:
    """Describe how a cleanup ended, in a phrase that names its target."""
    outcome = cleaned.outcome if cleaned.claim_token else CleanupOutcome.SETTLED
    trash_until_ms = cleaned.trash[-1] if cleaned.trash else 0
    text = _format_outcome_with_target(outcome, cleaned.cleanup.target, trash_until_ms)
    if outcome is CleanupOutcome.ALREADY_GONE and cleaned.attempts > 1:
        return f"{text} (an earlier attempt may have deleted it)"
    return text


def _describe_all_cleanup_outcomes(cleaned: Tombstone) -> str:
    """Describe how each of a resource's cleanups ended, in one string."""
    cleanups = cleaned.steps.cleanups if cleaned.steps else ()
    earlier = zip(cleanups, cleaned.outcomes[:-1], _iter_trash_expiry_times(cleaned), strict=False)
    texts = (_format_outcome_with_target(outcome, each.target, until_ms) for each, outcome, until_ms in earlier)
    return "; ".join((*texts, describe_cleanup_outcome(cleaned)))


def _format_outcome_with_target(outcome: CleanupOutcome, target: str, trash_until_ms: int) -> str:
    return f"{_format_trash_period(trash_until_ms)}: {target}" if trash_until_ms else f"{ENDINGS[outcome]} {target}"


def _format_trash_period(until_ms: int) -> str:
    return f"in the trash until {format_moment(until_ms)}"


def _iter_trash_expiry_times(record: Resource | Tombstone) -> Iterator[int]:
    """Yield, for each of the record's cleanups, the time until which its deleted target stays in the trash, or 0.

    The iterator then yields 0 forever, so that it can be zipped with a list of any length.
    """
    return chain(record.trash, repeat(0))


def describe_progress(resource: Resource, machine: Queries, clock_ms: int | None = None) -> str:
    """Describe the progress of the resource's cleanup, or return "" if there is none yet.

    If `clock_ms` is given, also say when the next attempt is due.
    """
    parts = (
        _describe_partial_deletion(resource, machine),
        _describe_last_handler_result(resource, machine.handler_answer(resource), clock_ms),
    )
    return "; ".join(filter(None, parts))


def _describe_partial_deletion(resource: Resource, machine: Queries) -> str:
    """Describe how much of the target has already been deleted, or return "" if nothing has."""
    progress = machine.row_batch_progress(resource)
    if progress is None:
        answer = machine.handler_answer(resource)
        is_interrupted = answer is not None and answer.begun and answer.kind is AnswerKind.NOT_YET
        return "possibly partly deleted" if is_interrupted else ""
    if not progress.batches:
        return "possibly partly deleted: a batch of rows may have committed"
    return f"partly deleted: {sentences.describe_deleted_rows(progress)} so far"


def _describe_last_handler_result(resource: Resource, answer: HandlerAnswer | None, clock_ms: int | None) -> str:
    """Describe the handler's last answer or error, or return "" if there is neither.

    If `clock_ms` is given, also say when the next attempt is due.
    """
    if answer is None and not resource.last_error:
        return ""
    text = f"failed: {resource.last_error}" if answer is None else f"{ANSWERS[answer.kind][1]} {answer.because}"
    if clock_ms is not None and resource.state is ResourceState.DUE and resource.due_ms > clock_ms:
        return f"{text}; next attempt in {format_remaining(resource.due_ms - clock_ms)}"
    return text


def describe_obstacle(obstacle: Obstacle) -> str:
    """Say why a resource is not being cleaned, without the trailing colon left by an empty reason."""
    return obstacle.description.removesuffix(": ")


def resource_message(
    resource: Resource | Tombstone,
    view: ReadView,
    leases: Iterable[lease_pb2.Lease],
    missing: Obstacle | None,
    question: Question | None,
) -> resource_pb2.Resource:
    """Build the `Resource` message for a tracked or cleaned resource.

    If the cleanup's handler or worker is unavailable, `missing` describes that problem. Otherwise it is None.
    """
    machine = view.machine
    if isinstance(resource, Tombstone):
        return resource_pb2.Resource(
            namespace=resource.namespace,
            name=resource.name,
            generation=resource.generation,
            state=resource_pb2.RESOURCE_STATE_CLEANED,
            cleanup=cleanup_spec_message(resource.cleanup),
            target=resource.cleanup.target,
            fencing_token=max(resource.fencing_token, resource.claim_token),
            labels=dict(resource.labels),
            cleaned_ms=resource.cleaned_ms,
            attempts=resource.attempts,
            cleaned_wall_ms=machine.time_of_day(resource.cleaned_ms),
            cleanup_outcome=OUTCOMES[overall_outcome(resource.outcomes or (resource.outcome,))],
            outcome_detail=_describe_all_cleanup_outcomes(resource),
            steps=step_messages(resource),
            step_outcomes=[OUTCOMES[each] for each in resource.outcomes],
            trash_until_wall_ms=max(resource.trash, default=0),
        )
    message = resource_pb2.Resource()
    _set_common_fields(message, resource, view, missing, question)
    message.name = resource.name
    message.fencing_token = resource.fencing_token
    message.grace_ms = machine.grace_ms(resource)
    message.lease_count = len(resource.leases)
    message.created_ms = resource.created_ms
    message.created_wall_ms = machine.time_of_day(resource.created_ms)
    if resource.only_protects:
        message.only_protects = True
    elif resource.cleanup is not None:
        _copy_cleanup_spec(message.cleanup, resource.cleanup)
    if resource.claim is not None:
        message.fencing_token = max(resource.fencing_token, resource.claim.token)
    if leases:
        message.leases.extend(leases)
    if resource.holds:
        message.holds.extend(_hold_messages(resource, machine))
    if kept_by := machine.kept_by(resource):
        message.kept_by = kept_by
    if resource.claims or resource.last_error or machine.handler_answer(resource):
        message.cleanup_outcome = current_cleanup_outcome(resource, machine)
        message.outcome_detail = describe_progress(resource, machine)
    if resource.trash:
        message.trash_until_wall_ms = max(resource.trash)
    return message


def cleanup_message(
    resource: Resource, view: ReadView, obstacle: Obstacle | None, missing: Obstacle | None, question: Question | None
) -> cleanup_pb2.Cleanup:
    """Build the `Cleanup` message for a resource whose cleanup has not finished.

    `obstacle` is what blocks the cleanup, if anything. If the cleanup's handler or worker is unavailable, `missing`
    describes that problem.
    """
    message = cleanup_pb2.Cleanup()
    machine = view.machine
    clock_ms = view.clock_ms
    _set_common_fields(message, resource, view, missing, question)
    message.resource = resource.name
    message.due_in_ms = max(0, resource.due_ms - clock_ms)
    message.last_holder = resource.last_holder
    if resource.cleanup is not None:
        _copy_cleanup_spec(message.spec, resource.cleanup)
    if obstacle is not None:
        message.blocked_by = obstacle.kind
        message.blocked_because = describe_obstacle(obstacle)
        message.blocked_advice.extend(obstacle.advice)
    elif resource.state is ResourceState.DEAD_LETTER:
        message.blocked_advice.extend(list_dead_letter_advice(resource))
    if answer := machine.handler_answer(resource):
        message.locked = answer.is_locked
    if resource.claims or resource.last_error or answer:
        message.outcome = current_cleanup_outcome(resource, machine)
        message.outcome_detail = describe_progress(resource, machine, clock_ms)
    return message


def _set_common_fields(
    message: resource_pb2.Resource | cleanup_pb2.Cleanup,
    resource: Resource,
    view: ReadView,
    missing: Obstacle | None,
    question: Question | None,
) -> None:
    """Set the fields that the `Resource` and `Cleanup` messages have in common."""
    machine = view.machine
    end = machine.expected_end(resource, missing)
    expected = message.expected_end
    expected.kind = _name_reason(end, question)
    expected.description = describe_obstacle(end)
    if question is not None and end.kind not in PERMANENT:
        expected.description += f"; {question.describe()}"
        expected.asks_first = "" if question.later_step else question.whom
    if end.until_ms:
        expected.at_ms = end.until_ms
        expected.at_wall_ms = machine.time_of_day(end.until_ms)
        expected.in_ms = max(0, end.until_ms - view.clock_ms)
    if resource.labels:
        message.labels.update(dict(resource.labels))
    message.namespace = resource.namespace
    message.generation = resource.generation
    message.state = RESOURCE_STATES[resource.state]
    message.revision = resource.revision
    if resource.cleanup is not None:
        message.target = resource.cleanup.target
    if resource.orphaned_ms:
        message.orphaned_ms = resource.orphaned_ms
        message.orphaned_wall_ms = machine.time_of_day(resource.orphaned_ms)
    if resource.due_ms:
        message.due_ms = resource.due_ms
        message.due_wall_ms = machine.time_of_day(resource.due_ms)
    if resource.claims:
        message.attempts = resource.attempts
    if resource.last_error:
        message.last_error = resource.last_error
    if resource.claim is not None:
        message.claim.CopyFrom(build_message(resource_pb2.Claim, resource.claim))
    if machine.is_in_doubt(resource):
        message.in_doubt = True
    if erasure := machine.erasure(resource):
        message.erasure = _describe_erasure(erasure)
    _set_step_fields(message, resource)


def _name_reason(obstacle: Obstacle, question: Question | None) -> Wait:
    """Return the obstacle's reason as `status` names it. The machine does not know that a place is blocked."""
    is_place_blocked = question is not None and question.is_place_blocked
    return Wait.PLACE if obstacle.kind is Wait.NOT_YET and is_place_blocked else obstacle.kind


def _describe_erasure(erasure: Erasure) -> str:
    return f"being erased by {erasure.actor or 'an operator'} ({erasure.reason})"


def _set_step_fields(message: resource_pb2.Resource | cleanup_pb2.Cleanup, record: Resource | Tombstone) -> None:
    if record.steps is not None:
        message.steps.extend(step_messages(record) or ())
    if record.outcomes:
        message.step_outcomes.extend(OUTCOMES[each] for each in record.outcomes)


def finished_cleanup_message(cleaned: Tombstone, machine: Queries) -> cleanup_pb2.Cleanup:
    """Build the `Cleanup` message for a finished cleanup."""
    message = cleanup_pb2.Cleanup()
    message.namespace = cleaned.namespace
    message.resource = cleaned.name
    message.generation = cleaned.generation
    message.state = resource_pb2.RESOURCE_STATE_CLEANED
    message.target = cleaned.cleanup.target
    message.attempts = cleaned.attempts
    message.outcome = OUTCOMES[cleaned.outcome]
    message.outcome_detail = describe_cleanup_outcome(cleaned)
    message.last_holder = cleaned.last_holder
    if cleaned.labels:
        message.labels.update(dict(cleaned.labels))
    message.fencing_token = cleaned.claim_token
    message.erasure_id = cleaned.erasure_id
    message.trash_until_wall_ms = cleaned.trash[-1] if cleaned.trash else 0
    message.cleaned_ms = cleaned.cleaned_ms
    message.cleaned_wall_ms = machine.time_of_day(cleaned.cleaned_ms)
    _copy_cleanup_spec(message.spec, cleaned.cleanup)
    _set_step_fields(message, cleaned)
    return message


def cleanup_spec_message(spec: CleanupSpec) -> cleanup_spec_pb2.CleanupSpec:
    return cleanup_spec_pb2.CleanupSpec(handler=spec.handler, parameters=dict(spec.parameters))


def _copy_cleanup_spec(message: cleanup_spec_pb2.CleanupSpec, spec: CleanupSpec) -> None:
    message.handler = spec.handler
    for key, value in spec.parameters:
        message.parameters[key] = value


def step_messages(record: Resource | Tombstone) -> list[cleanup_spec_pb2.CleanupStep] | None:
    """Return a message for each step of a resource that has several cleanups, or None if it has no steps."""
    steps = record.steps
    if steps is None:
        return None
    # A step that was skipped because its target is permanent is not marked as done. A client that does not read
    # `step_outcomes` would otherwise think that the target was deleted.
    done = set(range(steps.done)) - {position for position, each in enumerate(record.outcomes) if each is KEPT}
    return [
        cleanup_spec_pb2.CleanupStep(
            spec=cleanup_spec_message(each), target=each.target, done=position in done, trash_until_wall_ms=until_ms
        )
        for position, (each, until_ms) in enumerate(zip(steps.cleanups, _iter_trash_expiry_times(record), strict=False))
    ]


def _hold_messages(resource: Resource, machine: Queries) -> Iterator[resource_pb2.Hold]:
    ends = dict(resource.hold_ends)
    for hold in resource.holds:
        until_ms = ends.get(hold.id, 0)
        yield build_message(
            resource_pb2.Hold, hold, until_ms=until_ms, until_wall_ms=until_ms and machine.time_of_day(until_ms)
        )


def parse_resource_states(numbers: Iterable[int], allowed: frozenset[ResourceState]) -> frozenset[ResourceState]:
    """Convert a request's state numbers to a set of `ResourceState`. Raise `CallError` for a state not in `allowed`."""
    wanted = set()
    for position, number in enumerate(numbers):
        state = STATES_BY_NUMBER.get(number)
        if state is None or state not in allowed:
            names = ", ".join(sorted(each.name for each in allowed))
            raise invalid(f"states[{position}]", f"is {number}; it must be one of {names}")
        wanted.add(state)
    return frozenset(wanted)


# -- Stories -----------------------------------------------------------------------------------------------------------

HOLDERS_NAMED_MAX = 3
"""The most holders that the summary of `Explain` lists by name."""
NOBODY_CLEANS = ", so nobody will clean it"
"""The end of the summary of a forgotten resource. It is not true of a file in a place."""
ONLY_PROTECTS = "the resource only protects the file, and has no cleanup"


def build_explain_response(
    story: Story, view: ReadView, missing: Obstacle | None, question: Question | None = None
) -> resource_pb2.ExplainResponse:
    """Build the `Explain` response from a resource's record, leases and events, and its obstacles."""
    machine = view.machine
    if isinstance(story.record, Resource) and story.record.erasure_id:
        story = replace(story, kept_ms=None, kept_targets=())  # Its keeps are on record, but no longer protect it.
    leases = [lease_message(each, machine) for each in story.leases]
    summary = summarize_resource_status(story, view)
    is_permanent = any(each.kind in PERMANENT for each in story.obstacles)
    if question is not None and not is_permanent:
        summary += f"; {question.describe()}"
    return resource_pb2.ExplainResponse(
        resource=None if story.record is None else resource_message(story.record, view, leases, missing, question),
        summary=summary,
        obstacles=[
            build_message(
                resource_pb2.Obstacle, each, kind=_name_reason(each, question), description=describe_obstacle(each)
            )
            for each in story.obstacles
        ],
        history=[event_message(each, machine) for each in story.events],
        ended_leases=[lease_message(each, machine) for each in story.ended_leases],
        embargo_until_ms=story.embargo_until_ms,
        kept=story.kept_ms is not None,
        kept_wall_ms=0 if story.kept_ms is None else machine.time_of_day(_kept_at_ms(story, view)),
    )


def summarize_resource_status(story: Story, view: ReadView) -> str:
    """Summarize in one sentence what has happened or will happen to the resource, and why."""
    record = story.record
    left_ms = story.embargo_until_ms - view.clock_ms
    summary = (
        _summarize_tracked_resource(record, story, view)
        if isinstance(record, Resource)
        else _summarize_untracked_resource(story, view)
    )
    was_name_kept = story.kept_ms is not None and not (story.kept_targets or story.kept_by)
    if was_name_kept and record is not None and record.cleanup:
        ago = _format_age(_kept_at_ms(story, view), view)
        if isinstance(record, Tombstone) and view.machine.is_kept(record.cleanup.target):
            return (
                f"kept {ago} ago, so it is not cleaned unless you make it temporary again with `lease acquire"
                f" --unkeep`; before it was kept: {summary}"
            )
        summary += f"; another resource with this name was kept {ago} ago"
    order = _find_last_order(story)
    if order is not None and order.type is EventType.GRACE_RESTORED:
        ago = _format_age(order.at_ms, view)
        summary += f"; a lease of {order.holder} cancelled an operator's `cleanup now` {ago} ago"
    if record is None and story.events and (until_ms := story.events[-1].trash_until_ms):
        summary += f"; what was removed is {_format_trash_period(until_ms)}"
    if left_ms > 0 and not isinstance(record, Resource):
        summary += (
            f"; the name is blocked for {_format_time_span(left_ms)} more, because a late deletion may still arrive"
        )
    return summary


def _summarize_untracked_resource(story: Story, view: ReadView) -> str:
    """Summarize what happened to a resource that was cleaned, kept or forgotten."""
    last = story.events[-1] if story.events else None
    if last and last.type is EventType.FILE_BROUGHT_BACK:
        return f"deleted, and brought back {_format_age(last.at_ms, view)} ago"
    if isinstance(story.record, Tombstone):
        summary = _summarize_cleaned_resource(story.record, story, view)
        return "; ".join([summary, *_find_handler_notes(story)])
    if last and story.kept_ms is None and sentences.is_left_to_rows(last.detail):
        # The event says why a row held it then. Only the last survey knows whether one still does.
        return f"no longer tracked for {_format_age(last.at_ms, view)}, because it was left to the rows"
    if story.kept_ms is not None or (last and KEPT in last.outcomes):
        return _summarize_kept_resource(story, last, view)
    if last is None:
        return "no longer tracked, and the cluster has no further record of it"
    ago = _format_age(last.at_ms, view)
    if last.type is EventType.CLEANUP_DONE:  # The cleaned resource's record is gone, but this event remains.
        outcome = last.outcome.replace("_", " ") or "cleaned"
        return f"{outcome} {ago} ago{_describe_why_use_ended(story, 'because')} ({last.detail})"
    return f"no longer tracked for {ago} ({last.detail}){NOBODY_CLEANS}"


def _summarize_cleaned_resource(cleaned: Tombstone, story: Story, view: ReadView) -> str:
    """Summarize how, when and why the resource's cleanup ended."""
    ago = _format_age(cleaned.cleaned_ms, view)
    if not cleaned.claim_token:
        details = [each.detail for each in story.events if each.type is EventType.CLEANUP_DONE]
        detail = details[-1] if details else "by an operator"
        return f"settled by hand {ago} ago ({detail}); no handler finished the cleanup"
    when = f"{ago} ago{_describe_why_use_ended(story, 'because')}"
    if cleaned.erasure_id:
        return f"erased {when}: {_describe_all_cleanup_outcomes(cleaned)}"
    if cleaned.outcomes:
        return f"all its cleanups were done {when}: {_describe_all_cleanup_outcomes(cleaned)}"
    ending = describe_cleanup_outcome(cleaned)
    if cleaned.steps is not None:
        earlier = ", ".join(each.target for each in cleaned.steps.cleanups[:-1])
        return f"all its cleanups were done {when}: first {earlier}; then {ending}"
    if cleaned.outcome is CleanupOutcome.ALREADY_GONE:
        if cleaned.attempts == 1 and DRAWN_NAME.search(cleaned.name) and not _find_handler_notes(story):
            return f"already gone, as is normal after keep_as or a rename: {cleaned.cleanup.target}; checked {when}"
        return f"{ending}; checked {when}"
    if cleaned.outcome is CleanupOutcome.DELETED:
        return f"{ending}; moved there {when}" if cleaned.trash else f"{ending} {when}"
    return f"cleaned {when}"


def summarize_finished_cleanup(cleaned: Tombstone, view: ReadView) -> str:
    """Summarize one finished cleanup, of whose resource nothing else is remembered."""
    return f"its cleanup ended {_format_age(cleaned.cleaned_ms, view)} ago: {describe_cleanup_outcome(cleaned)}"


def _find_handler_notes(story: Story) -> list[str]:
    """Return what the handlers have said of the cleanups of a cleaned resource, such as what remains of it."""
    assert isinstance(story.record, Tombstone), "the resource must be cleaned"
    generation = story.record.generation
    endings = (EventType.CLEANUP_STEP_DONE, EventType.CLEANUP_DONE)
    done = (each for each in story.events if each.type in endings and each.token >= generation)
    return [note for each in done if (note := sentences.get_report_text(each.detail))]


def _summarize_kept_resource(story: Story, last: Event | None, view: ReadView) -> str:
    """Summarize what happened to a resource that is no longer tracked because its target was made permanent."""
    ended = ""
    # If a program only leased the permanent file to read it, the end of that lease is not worth reporting.
    if last and (KEPT in last.outcomes or last.holder):
        how = last.detail if KEPT in last.outcomes else f"forgotten {last.detail}"
        ended = f"its last use ended {_format_age(last.at_ms, view)} ago: {how}"
        if len(set(last.outcomes)) > 1:
            ended += f" (its cleanups: {', '.join(each.replace('_', ' ') or 'done' for each in last.outcomes)})"
    if story.kept_ms is None:
        return f"{ended}; the cluster remembers no keep under this name"
    kept = (
        f"kept {_format_age(_kept_at_ms(story, view), view)} ago, so it is not cleaned unless you make it temporary"
        " again with `lease acquire --unkeep`"
    )
    return f"{kept}; {ended}" if ended else kept


def _kept_at_ms(story: Story, view: ReadView) -> int:
    """Return the cluster time at which the resource's target was made permanent.

    The state stores this time only in whole seconds. If the resource has an event in that second, return the event's
    more precise time.
    """
    last_ms = min((story.kept_ms or 0) + 999, view.clock_ms)
    return max((each.at_ms for each in story.events if each.at_ms // 1_000 == last_ms // 1_000), default=last_ms)


def _find_last_order(story: Story) -> Event | None:
    """Return the last event in which an operator ordered the resource's deletion, or in which such an order was undone.

    A cancelled erasure leaves no trace here, so an earlier `cleanup now` counts again.
    """
    last = before_erasure = None
    for each in story.events:
        if each.type in (EventType.GRACE_ENDED, EventType.GRACE_RESTORED):
            last = each
        elif each.type is EventType.ERASURE_REQUESTED:
            before_erasure = last
            last = each
        elif each.type is EventType.ERASURE_CANCELLED:
            last = before_erasure
    return last


def _describe_why_use_ended(story: Story, conjunction: str) -> str:
    """Return a clause, starting with `conjunction`, that says what ended the resource's use, or "" if unknown."""
    last = story.ended_leases[-1] if story.ended_leases else None
    order = _find_last_order(story)
    if order and order.type is EventType.ERASURE_REQUESTED:
        return f", {conjunction} {order.holder or 'an operator'} asked for its erasure ({order.detail})"
    if order and order.type is EventType.GRACE_RESTORED:
        order = None
    ordered = order and f"{order.holder or 'an operator'} ordered its cleanup ({order.detail})"
    if order and order.at_ms >= (last.ended_ms if last else 0):
        return f", {conjunction} {ordered}"
    if last is None:
        return ""
    if last.end_reason == EndReason.SESSION_CLOSED.value:  # The holder or an operator may have closed it.
        return f", {conjunction} the session of {last.holder} was closed"
    details = {each.lease_id: each.detail for each in story.events if each.type is EventType.LEASE_RELEASED}
    how = "expired" if last.state is LeaseState.EXPIRED else "was released"
    by = details.get(last.id, "").removeprefix(last.end_reason)
    lease = "its ticket" if last.kind == TICKET else f"the lease of {last.holder}"
    after_order = f" after {ordered}" if ordered else ""
    return f", {conjunction} {lease} {how}{by}{after_order}"


def _format_age(at_ms: int, view: ReadView) -> str:
    """Format the time that has passed since the cluster time `at_ms`.

    Wall-clock time is used if it is known, because cluster time stops during an outage.
    """
    then_ms = view.machine.time_of_day(at_ms)
    if then_ms:
        return _format_time_span(view.machine.time_of_day(view.clock_ms) - then_ms)
    return _format_time_span(view.clock_ms - at_ms)


def _describe_future_cleanup(resource: Resource, story: Story, machine: Queries) -> str:
    """Return the clause that says what will happen to a live resource after its last lease ends."""
    if resource.cleanup is None:
        return "" if story.kept_ms is None else "; it was kept, so it is not cleaned"
    if resource.only_protects:
        return f"; {ONLY_PROTECTS}"
    if other := next((each for each in story.obstacles if each.kind.row.ended_by is not EndedBy.HOLDER), None):
        return f"; after the last lease ends, it is not cleaned, because {describe_obstacle(other)}"
    grace = _format_time_span(machine.grace_ms(resource))
    grace_after_release = _format_time_span(machine.grace_ms(copy_as_if_released(resource)))
    ordered = ""
    if resource.grace_ended:
        when = "as soon as the last lease ends"
        ordered = ", by an operator's order"
    elif grace_after_release == grace:
        when = f"{grace} after the last lease ends"
    else:
        when = f"{grace_after_release} after a release ({grace} after expiry)"
    if story.kept_targets:
        return f"; it is partly cleaned {when}{ordered}; kept: {', '.join(story.kept_targets)}"
    return f"; it is cleaned {when}{ordered}"


def _summarize_tracked_resource(resource: Resource, story: Story, view: ReadView) -> str:
    """Summarize the state of a resource that is still tracked, and what its cleanup is waiting for."""
    if erasure := view.machine.erasure(resource):
        return _summarize_erasure(erasure, resource, story, view)
    kept = f"; {story.kept_by} made it permanent, so it is never cleaned" if story.kept_by else ""
    if resource.state is ResourceState.LIVE:
        after = kept or _describe_future_cleanup(resource, story, view.machine)
        return f"in use: {_describe_leases(resource, story.leases)}{after}"
    since = f"an orphan for {_format_age(resource.orphaned_ms, view)}{_describe_why_use_ended(story, 'since')}"
    if kept:
        return since + kept
    if resource.only_protects:
        return f"{'held' if resource.holds else 'no longer in use'}; {ONLY_PROTECTS}"
    if resource.moved_away and resource.kept_as:
        since = f"keep_as has moved it away, and its old name has been {since}"
    return _add_state_of_cleanup(since, resource, story, view)


def _describe_leases(resource: Resource, sample: Sequence[LeaseView]) -> str:
    """Say how many leases protect the resource, and name the holders of some."""
    names = list(dict.fromkeys(each.holder for each in sample))
    more = ", ..." if len(names) > HOLDERS_NAMED_MAX or len(sample) < len(resource.leases) else ""
    return f"{counted(len(resource.leases), 'lease')} of {', '.join(names[:HOLDERS_NAMED_MAX])}{more}"


def _summarize_erasure(erasure: Erasure, resource: Resource, story: Story, view: ReadView) -> str:
    """Summarize who has marked the resource for erasure, and what the erasure waits for."""
    since = f"{_describe_erasure(erasure)} for {_format_age(erasure.requested_ms, view)}"
    if erasure.set_aside:
        since += f", with {counted(len(erasure.set_aside), 'lease')} set aside"
    if resource.state is not ResourceState.LIVE:
        return _add_state_of_cleanup(since, resource, story, view)
    protecting = frozenset(resource.leases)
    leases = _describe_leases(resource, [each for each in story.leases if each.id in protecting])
    other = next((each for each in story.obstacles if each.kind.row.ended_by is not EndedBy.HOLDER), None)
    also = f", and also because {describe_obstacle(other)}" if other else ""
    return f"{since}; not erased yet because it is in use: {leases}{also}"


def _add_state_of_cleanup(since: str, resource: Resource, story: Story, view: ReadView) -> str:
    """Continue the summary `since` of a resource without leases: how far its cleanup is, and what that waits for."""
    clock_ms = view.clock_ms
    if resource.steps is not None and resource.steps.done:
        since += f", with {resource.steps.done} of {len(resource.steps.cleanups)} cleanups done"
    if resource.interrupted is not None:
        done = counted(resource.interrupted.step, "cleanup")
        since += f"; it had finished {done} before a restore, and now starts again from its first cleanup"
    progress = _describe_last_handler_result(resource, story.answer, clock_ms)
    deleted = _describe_partial_deletion(resource, view.machine)
    partly = f"; {deleted}" if deleted else ""
    if resource.state is ResourceState.CLAIMED and resource.claim is not None:
        before = f"; before that: {progress}" if progress else ""
        claim = resource.claim
        return f"{since}, and being cleaned by {claim.executor} (attempt {claim.attempt}){partly}{before}"
    since += partly
    if resource.state is ResourceState.DEAD_LETTER:
        return f"{since}; {counted(resource.failures, 'attempt')} to clean it failed, and it waits for an operator"
    found = [each for each in story.obstacles if each.kind not in REPEATED]  # `progress` covers the REPEATED kinds.
    first = max(found, key=_rank_obstacle, default=None)
    if first is None:
        return f"{since}; {progress or 'its cleanup is due and waits for its turn'}"
    if progress:
        since = f"{since}; {_describe_last_handler_result(resource, story.answer, None)}"
    until = f" ({_format_time_span(first.until_ms - clock_ms)} left)" if first.until_ms > clock_ms else ""
    not_cleaned = "not cleaned" if first.kind is Wait.KEPT else "not cleaned yet"
    return f"{since}; {not_cleaned} because {describe_obstacle(first)}{until}"


def _rank_obstacle(obstacle: Obstacle) -> tuple[bool, bool, bool, int]:
    """Return a key that is highest for what a summary names: what needs a person, or else what lasts longest."""
    row = obstacle.kind.row
    return row.ended_by is EndedBy.PERSON, not row.is_passing, not obstacle.ends_ms, obstacle.ends_ms


def _format_time_span(span_ms: int) -> str:
    return format_remaining(max(0, span_ms))
