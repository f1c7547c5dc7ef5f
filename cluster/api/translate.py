"""Translates between the API's messages and the machine's operations, outcomes and records.

All functions are pure. The messages of long lists are filled field by field, and only where there is a value: protobuf
takes as long for an empty field, and longer for a keyword argument.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, repeat
from typing import Any, TypeVar

from google.protobuf.message import Message

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.kinds import TICKET
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_moment
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.base.waits import REPEATED, EndedBy, Wait
from garbagetruck.cluster.api.errors import invalid
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine import sentences
from garbagetruck.cluster.machine.expectations import copy_as_if_released
from garbagetruck.cluster.machine.model import (
    KEPT,
    AnswerKind,
    CleanupOutcome,
    CleanupSpec,
    EndReason,
    Event,
    EventType,
    HandlerAnswer,
    Labels,
    LeaseState,
    Resource,
    ResourceState,
    Tombstone,
    overall_outcome,
)
from garbagetruck.cluster.machine.obstacles import Obstacle
from garbagetruck.cluster.machine.outcomes import LeaseView
from garbagetruck.cluster.machine.queries import Queries, Story
from garbagetruck.v1 import cleanup_pb2, cleanup_spec_pb2, event_pb2, lease_pb2, resource_pb2

M = TypeVar("M", bound=Message)

# -- Shared fields -----------------------------------------------------------------------------------------------------


def message_of(kind: type[M], *records: object, **given: Any) -> M:
    """Fill each field that is not given from the last record that has an attribute of its name. Not for long lists."""
    names = kind.DESCRIPTOR.fields_by_name
    return kind(**{name: getattr(each, name) for each in records for name in names if hasattr(each, name)} | given)


def labels(pairs: Mapping[str, str]) -> Labels:
    """A map of the wire as the machine keeps it: sorted pairs."""
    return tuple(sorted(pairs.items())) if pairs else ()


def remaining(remaining_ms: tuple[int, ...]) -> tuple[int, ...]:
    """Remaining times for the API. A refused item has -1 in the machine, and 0 here."""
    return remaining_ms if min(remaining_ms, default=0) >= 0 else tuple(max(0, each) for each in remaining_ms)


# -- Leases ------------------------------------------------------------------------------------------------------------

LEASE_STATES: Mapping[LeaseState, lease_pb2.LeaseState.ValueType] = {
    LeaseState.ACTIVE: lease_pb2.LEASE_STATE_ACTIVE,
    LeaseState.EXPIRED: lease_pb2.LEASE_STATE_EXPIRED,
    LeaseState.RELEASED: lease_pb2.LEASE_STATE_RELEASED,
}


def lease_message(view: LeaseView, machine: Queries | None = None) -> lease_pb2.Lease:
    """With `machine`, the message includes wall-clock times."""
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
        message.end_reason, message.ended_ms = view.end_reason, view.ended_ms
    if view.labels:
        message.labels.update(dict(view.labels))
    if machine is not None:
        message.created_wall_ms = machine.time_of_day(view.created_ms)
        message.ended_wall_ms = machine.time_of_day(view.ended_ms)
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


def event_types(numbers: Iterable[int]) -> frozenset[EventType]:
    """The types that a watch is filtered by; empty for none given. Unknown numbers are refused, not ignored."""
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
    AnswerKind.GOES_ON: (event_pb2.CLEANUP_OUTCOME_GOES_ON, "partly deleted, and it goes on:"),
    AnswerKind.ACCEPTED: (event_pb2.CLEANUP_OUTCOME_ACCEPTED, "accepted, and not done yet:"),
    AnswerKind.NOT_YET: (event_pb2.CLEANUP_OUTCOME_NOT_YET, "not yet, because"),
}
ENDINGS: Mapping[CleanupOutcome, str] = {
    CleanupOutcome.UNREPORTED: "deleted, or nothing was there:",
    CleanupOutcome.DELETED: "deleted",
    CleanupOutcome.ALREADY_GONE: "nothing was there:",
    CleanupOutcome.SETTLED: "an operator said that it is gone:",
}


def outcome_of(resource: Resource | Tombstone, machine: Queries) -> event_pb2.CleanupOutcome.ValueType:
    """The outcome of the resource's cleanup so far."""
    if isinstance(resource, Tombstone):
        return OUTCOMES[resource.outcome]
    if machine.batch_progress(resource) and resource.state is not ResourceState.DEAD_LETTER:
        return event_pb2.CLEANUP_OUTCOME_GOES_ON
    return _latest_outcome_of(resource, machine)


def outcomes_of(resource: Resource | Tombstone, machine: Queries) -> set[event_pb2.CleanupOutcome.ValueType]:
    """The outcomes by which a search finds it. A partly deleted one may also wait, or have failed."""
    if isinstance(resource, Resource) and machine.batch_progress(resource):
        return {event_pb2.CLEANUP_OUTCOME_GOES_ON, _latest_outcome_of(resource, machine)}
    return {outcome_of(resource, machine)}


def _latest_outcome_of(resource: Resource, machine: Queries) -> event_pb2.CleanupOutcome.ValueType:
    answer = machine.handler_answer(resource)
    if answer is not None:
        return ANSWERS[answer.kind][0]
    return event_pb2.CLEANUP_OUTCOME_FAILED if resource.last_error else event_pb2.CLEANUP_OUTCOME_UNSPECIFIED


def ending_of(cleaned: Tombstone) -> str:
    """How a cleanup ended, in a sentence that names its target."""
    outcome = cleaned.outcome if cleaned.claim_token else CleanupOutcome.SETTLED
    told = _ending(outcome, cleaned.cleanup.target, cleaned.trash[-1] if cleaned.trash else 0)
    if outcome is CleanupOutcome.ALREADY_GONE and cleaned.attempts > 1:
        return f"{told} (an earlier attempt may have deleted it)"
    return told


def _endings_of(cleaned: Tombstone) -> str:
    """How all of a resource's cleanups ended."""
    earlier = zip(
        cleaned.steps.cleanups if cleaned.steps else (), cleaned.outcomes[:-1], _trash_times(cleaned), strict=False
    )
    told = (_ending(outcome, each.target, until_ms) for each, outcome, until_ms in earlier)
    return "; ".join((*told, ending_of(cleaned)))


def _ending(outcome: CleanupOutcome, target: str, trash_until_ms: int) -> str:
    return f"{_in_trash(trash_until_ms)}: {target}" if trash_until_ms else f"{ENDINGS[outcome]} {target}"


def _in_trash(until_ms: int) -> str:
    return f"in the trash until {format_moment(until_ms)}"


def _trash_times(record: Resource | Tombstone) -> Iterator[int]:
    """One for each cleanup, and then zeros without end."""
    return chain(record.trash, repeat(0))


def progress_of(resource: Resource, machine: Queries, clock_ms: int | None = None) -> str:
    """How far its cleanup has come, as a sentence; empty at first. With `clock_ms`, it names the next attempt."""
    parts = (_deleted_part(resource, machine), _last_answer(resource, machine.handler_answer(resource), clock_ms))
    return "; ".join(filter(None, parts))


def _deleted_part(resource: Resource, machine: Queries) -> str:
    progress = machine.batch_progress(resource)
    if progress is None:
        answer = machine.handler_answer(resource)
        is_interrupted = answer is not None and answer.begun and answer.kind is AnswerKind.NOT_YET
        return "possibly partly deleted" if is_interrupted else ""
    if not progress.batches:
        return "possibly partly deleted: a batch of rows may have committed"
    return f"partly deleted: {sentences.describe_deleted_rows(progress)} so far"


def _last_answer(resource: Resource, answer: HandlerAnswer | None, clock_ms: int | None) -> str:
    if answer is None and not resource.last_error:
        return ""
    told = f"failed: {resource.last_error}" if answer is None else f"{ANSWERS[answer.kind][1]} {answer.because}"
    if clock_ms is not None and resource.state is ResourceState.DUE and resource.due_ms > clock_ms:
        return f"{told}; again in {format_remaining(resource.due_ms - clock_ms)}"
    return told


def description_of(obstacle: Obstacle) -> str:
    """A description may end in a reason that is empty."""
    return obstacle.description.removesuffix(": ")


def resource_message(
    resource: Resource | Tombstone, view: ReadView, leases: Iterable[lease_pb2.Lease], missing: Obstacle | None
) -> resource_pb2.Resource:
    """`missing`: why this node or the leader could not run its cleanup now."""
    machine = view.machine
    if isinstance(resource, Tombstone):
        return resource_pb2.Resource(
            namespace=resource.namespace,
            name=resource.name,
            generation=resource.generation,
            state=resource_pb2.RESOURCE_STATE_CLEANED,
            cleanup=cleanup_spec(resource.cleanup),
            target=resource.cleanup.target,
            fencing_token=max(resource.fencing_token, resource.claim_token),
            labels=dict(resource.labels),
            cleaned_ms=resource.cleaned_ms,
            attempts=resource.attempts,
            cleaned_wall_ms=machine.time_of_day(resource.cleaned_ms),
            cleanup_outcome=OUTCOMES[overall_outcome(resource.outcomes or (resource.outcome,))],
            outcome_detail=_endings_of(resource),
            steps=steps_of(resource),
            step_outcomes=[OUTCOMES[each] for each in resource.outcomes],
            trash_until_wall_ms=max(resource.trash, default=0),
        )
    message = resource_pb2.Resource()
    _write_shared(message, resource, view, missing)
    message.name = resource.name
    message.fencing_token = resource.fencing_token
    message.grace_ms = machine.grace_ms(resource)
    message.lease_count = len(resource.leases)
    message.created_ms, message.created_wall_ms = resource.created_ms, machine.time_of_day(resource.created_ms)
    if resource.cleanup is not None:
        _write_spec(message.cleanup, resource.cleanup)
    if resource.claim is not None:
        message.fencing_token = max(resource.fencing_token, resource.claim.token)
    if leases:
        message.leases.extend(leases)
    if resource.holds:
        message.holds.extend(_hold_messages(resource, machine))
    if kept_by := machine.kept_by(resource):
        message.kept_by = kept_by
    if resource.claims or resource.last_error or machine.handler_answer(resource):
        message.cleanup_outcome = outcome_of(resource, machine)
        message.outcome_detail = progress_of(resource, machine)
    if resource.trash:
        message.trash_until_wall_ms = max(resource.trash)
    return message


def cleanup_message(
    resource: Resource, view: ReadView, obstacle: Obstacle | None, missing: Obstacle | None
) -> cleanup_pb2.Cleanup:
    """`obstacle`: what keeps it from being cleaned, None for nothing. `missing`: as for `resource_message`."""
    message = cleanup_pb2.Cleanup()
    machine = view.machine
    clock_ms = view.clock_ms
    _write_shared(message, resource, view, missing)
    message.resource = resource.name
    message.due_in_ms = max(0, resource.due_ms - clock_ms)
    message.last_holder = resource.last_holder
    if resource.cleanup is not None:
        _write_spec(message.spec, resource.cleanup)
    if obstacle is not None:
        message.blocked_by, message.blocked_because = obstacle.kind, description_of(obstacle)
        message.blocked_advice.extend(obstacle.advice)
    if answer := machine.handler_answer(resource):
        message.locked = answer.is_locked
    if resource.claims or resource.last_error or answer:
        message.outcome = outcome_of(resource, machine)
        message.outcome_detail = progress_of(resource, machine, clock_ms)
    return message


def _write_shared(
    message: resource_pb2.Resource | cleanup_pb2.Cleanup, resource: Resource, view: ReadView, missing: Obstacle | None
) -> None:
    """Set the fields that both messages have."""
    machine = view.machine
    end = machine.expected_end(resource, missing)
    told = message.expected_end
    told.kind, told.description = end.kind, description_of(end)
    if end.until_ms:
        told.at_ms, told.at_wall_ms = end.until_ms, machine.time_of_day(end.until_ms)
        told.in_ms = max(0, end.until_ms - view.clock_ms)
    if resource.labels:
        message.labels.update(dict(resource.labels))
    message.namespace = resource.namespace
    message.generation = resource.generation
    message.state = RESOURCE_STATES[resource.state]
    message.revision = resource.revision
    if resource.cleanup is not None:
        message.target = resource.cleanup.target
    if resource.orphaned_ms:
        message.orphaned_ms, message.orphaned_wall_ms = resource.orphaned_ms, machine.time_of_day(resource.orphaned_ms)
    if resource.due_ms:
        message.due_ms, message.due_wall_ms = resource.due_ms, machine.time_of_day(resource.due_ms)
    if resource.claims:
        message.attempts = resource.attempts
    if resource.last_error:
        message.last_error = resource.last_error
    if resource.claim is not None:
        message.claim.CopyFrom(message_of(resource_pb2.Claim, resource.claim))
    if machine.is_in_doubt(resource):
        message.in_doubt = True
    _write_steps(message, resource)


def _write_steps(message: resource_pb2.Resource | cleanup_pb2.Cleanup, record: Resource | Tombstone) -> None:
    if record.steps is not None:
        message.steps.extend(steps_of(record) or ())
    if record.outcomes:
        message.step_outcomes.extend(OUTCOMES[each] for each in record.outcomes)


def done_message(cleaned: Tombstone, machine: Queries) -> cleanup_pb2.Cleanup:
    """A row of the record of deletions."""
    message = cleanup_pb2.Cleanup()
    message.namespace = cleaned.namespace
    message.resource = cleaned.name
    message.generation = cleaned.generation
    message.state = resource_pb2.RESOURCE_STATE_CLEANED
    message.target = cleaned.cleanup.target
    message.attempts = cleaned.attempts
    message.outcome, message.outcome_detail = OUTCOMES[cleaned.outcome], ending_of(cleaned)
    message.last_holder = cleaned.last_holder
    if cleaned.labels:
        message.labels.update(dict(cleaned.labels))
    message.fencing_token = cleaned.claim_token
    message.trash_until_wall_ms = cleaned.trash[-1] if cleaned.trash else 0
    message.cleaned_ms, message.cleaned_wall_ms = cleaned.cleaned_ms, machine.time_of_day(cleaned.cleaned_ms)
    _write_spec(message.spec, cleaned.cleanup)
    _write_steps(message, cleaned)
    return message


def cleanup_spec(spec: CleanupSpec) -> cleanup_spec_pb2.CleanupSpec:
    return cleanup_spec_pb2.CleanupSpec(handler=spec.handler, parameters=dict(spec.parameters))


def _write_spec(message: cleanup_spec_pb2.CleanupSpec, spec: CleanupSpec) -> None:
    message.handler = spec.handler
    for key, value in spec.parameters:
        message.parameters[key] = value


def steps_of(record: Resource | Tombstone) -> list[cleanup_spec_pb2.CleanupStep] | None:
    steps = record.steps
    if steps is None:
        return None
    # A client that does not know `step_outcomes` must not take a kept step for a deleted one.
    done = set(range(steps.done)) - {position for position, each in enumerate(record.outcomes) if each is KEPT}
    return [
        cleanup_spec_pb2.CleanupStep(
            spec=cleanup_spec(each), target=each.target, done=position in done, trash_until_wall_ms=until_ms
        )
        for position, (each, until_ms) in enumerate(zip(steps.cleanups, _trash_times(record), strict=False))
    ]


def _hold_messages(resource: Resource, machine: Queries) -> Iterator[resource_pb2.Hold]:
    ends = dict(resource.hold_ends)
    for hold in resource.holds:
        until_ms = ends.get(hold.id, 0)
        yield message_of(
            resource_pb2.Hold, hold, until_ms=until_ms, until_wall_ms=until_ms and machine.time_of_day(until_ms)
        )


def resource_states(numbers: Iterable[int], allowed: frozenset[ResourceState]) -> frozenset[ResourceState]:
    """The states that a list is filtered by; empty for none given."""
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
"""How many holders the summary names."""


def story_message(told: Story, view: ReadView, missing: Obstacle | None) -> resource_pb2.ExplainResponse:
    machine = view.machine
    leases = [lease_message(each, machine) for each in told.leases]
    return resource_pb2.ExplainResponse(
        resource=None if told.record is None else resource_message(told.record, view, leases, missing),
        summary=summary_of(told, view),
        obstacles=[
            message_of(resource_pb2.Obstacle, each, description=description_of(each)) for each in told.obstacles
        ],
        history=[event_message(each, machine) for each in told.events],
        ended_leases=[lease_message(each, machine) for each in told.ended_leases],
        embargo_until_ms=told.embargo_until_ms,
        kept=told.kept_ms is not None,
        kept_wall_ms=0 if told.kept_ms is None else machine.time_of_day(_kept_ms(told, view)),
    )


def summary_of(told: Story, view: ReadView) -> str:
    """The story in one sentence: what happened or will happen, and why."""
    record = told.record
    left_ms = told.embargo_until_ms - view.clock_ms
    summary = _summary_of_resource(record, told, view) if isinstance(record, Resource) else _summary_of_end(told, view)
    if told.kept_ms is not None and record is not None and record.cleanup and not (told.kept_targets or told.kept_by):
        ago = _since(_kept_ms(told, view), view)
        if isinstance(record, Tombstone) and view.machine.is_kept(record.cleanup.target):
            return f"kept {ago} ago, and not cleaned until `lease acquire --unkeep`; before that: {summary}"
        summary += f"; another thing of this name was kept {ago} ago"
    if record is None and told.events and (until_ms := told.events[-1].trash_until_ms):
        summary += f"; what was removed: {_in_trash(until_ms)}"
    if left_ms > 0 and not isinstance(record, Resource):
        summary += f"; the name is blocked for {_span(left_ms)} more, because a late deletion may still arrive"
    return summary


def _summary_of_end(told: Story, view: ReadView) -> str:
    last = told.events[-1] if told.events else None
    if isinstance(cleaned := told.record, Tombstone):
        ago = _since(cleaned.cleaned_ms, view)
        if not cleaned.claim_token:
            said = [each.detail for each in told.events if each.type is EventType.CLEANUP_DONE]
            return f"settled by hand {ago} ago ({said[-1] if said else 'by an operator'}); no handler ended it"
        when = f"{ago} ago{_cause(told, 'because')}"
        if cleaned.outcomes:
            return f"all its cleanups were done {when}: {_endings_of(cleaned)}"
        if cleaned.steps is not None:
            earlier = ", ".join(each.target for each in cleaned.steps.cleanups[:-1])
            return f"all its cleanups were done {when}: first {earlier}; then {ending_of(cleaned)}"
        if cleaned.outcome is CleanupOutcome.ALREADY_GONE and cleaned.attempts == 1 and DRAWN_NAME.search(cleaned.name):
            return f"already gone, as is normal after keep_as or a rename: {cleaned.cleanup.target}; checked {when}"
        return {
            CleanupOutcome.DELETED: f"{ending_of(cleaned)}{'; moved there' if cleaned.trash else ''} {when}",
            CleanupOutcome.ALREADY_GONE: f"{ending_of(cleaned)}; checked {when}",
        }.get(cleaned.outcome, f"cleaned {when}")
    if told.kept_ms is not None or (last and KEPT in last.outcomes):
        return _summary_of_keep(told, last, view)
    if last is None:
        return "no longer tracked, and nothing more is remembered of it"
    ago = _since(last.at_ms, view)
    if last.type is EventType.CLEANUP_DONE:  # the record of it was forgotten before the event
        return f"{last.outcome.replace('_', ' ') or 'cleaned'} {ago} ago{_cause(told, 'because')} ({last.detail})"
    return f"no longer tracked for {ago} ({last.detail}), so nobody will clean it"


def _summary_of_keep(told: Story, last: Event | None, view: ReadView) -> str:
    """Of a name without a resource, which was kept, or whose last generation met a kept target."""
    ended = ""
    if last and (KEPT in last.outcomes or last.holder):  # the end of a mere reader is no news
        how = last.detail if KEPT in last.outcomes else f"forgotten {last.detail}"
        ended = f"its last use ended {_since(last.at_ms, view)} ago: {how}"
        if len(set(last.outcomes)) > 1:
            ended += f" (its cleanups: {', '.join(each.replace('_', ' ') or 'done' for each in last.outcomes)})"
    if told.kept_ms is None:
        return f"{ended}; the cluster remembers no keep under this name"
    kept = f"kept {_since(_kept_ms(told, view), view)} ago, and not cleaned until `lease acquire --unkeep`"
    return f"{kept}; {ended}" if ended else kept


def _kept_ms(told: Story, view: ReadView) -> int:
    """A keep records only its second. An event within that second tells more."""
    last_ms = min((told.kept_ms or 0) + 999, view.clock_ms)
    return max((each.at_ms for each in told.events if each.at_ms // 1_000 == last_ms // 1_000), default=last_ms)


def _cause(told: Story, conjunction: str) -> str:
    """A clause that says what ended the resource's use. It is empty if that is no longer remembered."""
    last = told.ended_leases[-1] if told.ended_leases else None
    order = next((each for each in reversed(told.events) if each.type is EventType.GRACE_ENDED), None)
    ordered = order and f"{order.holder or 'an operator'} ordered its cleanup ({order.detail})"
    if order and order.at_ms >= (last.ended_ms if last else 0):
        return f", {conjunction} {ordered}"
    if last is None:
        return ""
    if last.end_reason == EndReason.SESSION_CLOSED.value:  # its holder may have done that, or an operator
        return f", {conjunction} the session of {last.holder} was closed"
    details = {each.lease_id: each.detail for each in told.events if each.type is EventType.LEASE_RELEASED}
    how = "expired" if last.state is LeaseState.EXPIRED else "was released"
    by = details.get(last.id, "").removeprefix(last.end_reason)
    lease = "its ticket" if last.kind == TICKET else f"the lease of {last.holder}"
    return f", {conjunction} {lease} {how}{by}{f' after {ordered}' if ordered else ''}"


def _since(at_ms: int, view: ReadView) -> str:
    """By the wall clock where that is known, because cluster time stands still during an outage."""
    then_ms = view.machine.time_of_day(at_ms)
    return _span(view.machine.time_of_day(view.clock_ms) - then_ms if then_ms else view.clock_ms - at_ms)


def _after_last_lease(resource: Resource, told: Story, machine: Queries) -> str:
    """What happens to a resource that is in use, as the end of a sentence."""
    if resource.cleanup is None:
        return "" if told.kept_ms is None else "; it was kept, so it is not cleaned"
    if other := next((each for each in told.obstacles if each.kind.ended_by is not EndedBy.HOLDER), None):
        return f"; after the last one it is not cleaned, because {description_of(other)}"
    grace, short = (_span(machine.grace_ms(each)) for each in (resource, copy_as_if_released(resource)))
    when = f"{grace} after the last one ends" if short == grace else f"{short} after a release ({grace} after expiry)"
    when, ordered = ("as soon as the last one ends", ", by an operator's order") if resource.grace_ended else (when, "")
    spared = f"; kept: {', '.join(told.kept_targets)}" if told.kept_targets else ""
    return f"; {when} it is {'partly ' if spared else ''}cleaned{ordered}{spared}"


def _summary_of_resource(resource: Resource, told: Story, view: ReadView) -> str:
    clock_ms = view.clock_ms
    kept = f"; {told.kept_by} made it permanent, so it is never cleaned" if told.kept_by else ""
    if resource.state is ResourceState.LIVE:
        names = list(dict.fromkeys(each.holder for each in told.leases))
        more = ", ..." if len(names) > HOLDERS_NAMED_MAX or len(told.leases) < len(resource.leases) else ""
        holders = ", ".join(names[:HOLDERS_NAMED_MAX]) + more
        after = kept or _after_last_lease(resource, told, view.machine)
        return f"in use: {counted(len(resource.leases), 'lease')} of {holders}{after}"
    since = f"an orphan for {_since(resource.orphaned_ms, view)}{_cause(told, 'since')}"
    if kept:
        return since + kept
    if resource.moved_away and resource.kept_as:
        since = f"keep_as has moved it away, and its old name has been {since}"
    if resource.steps is not None and resource.steps.done:
        since += f", with {resource.steps.done} of {len(resource.steps.cleanups)} cleanups done"
    if resource.interrupted is not None:
        done = counted(resource.interrupted.step, "cleanup")
        since += f", with {done} done before a restore; the first one runs again"
    progress = _last_answer(resource, told.answer, clock_ms)
    deleted = _deleted_part(resource, view.machine)
    partly = f"; {deleted}" if deleted else ""
    if resource.state is ResourceState.CLAIMED and resource.claim is not None:
        before = f"; before that: {progress}" if progress else ""
        return f"{since}, and being cleaned by {resource.claim.executor} (attempt {resource.claim.attempt}){partly}{before}"
    since += partly
    if resource.state is ResourceState.DEAD_LETTER:
        return f"{since}; {counted(resource.failures, 'attempt')} to clean it failed, and it waits for an operator"
    found = [each for each in told.obstacles if each.kind not in REPEATED]  # `progress` tells of those
    first = min(found, key=lambda each: each.kind.ended_by is not EndedBy.PERSON, default=None)
    if first is None:
        return f"{since}; {progress or 'its cleanup is due and waits for its turn'}"
    if progress:
        since = f"{since}; {_last_answer(resource, told.answer, None)}"
    until = f", for {_span(first.until_ms - clock_ms)} more" if first.until_ms > clock_ms else ""
    return f"{since}; not cleaned{'' if first.kind is Wait.KEPT else ' yet'} because {description_of(first)}{until}"


def _span(span_ms: int) -> str:
    return format_remaining(max(0, span_ms))
