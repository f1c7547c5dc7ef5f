"""Stores a handler's answer that a cleanup is not over, such as "not yet", and decides when to ask again."""

from msgspec.structs import replace

from garbagetruck.cluster.machine import erasure_marks
from garbagetruck.cluster.machine.holders import PAUSE_MS_PER_LOCK
from garbagetruck.cluster.machine.records import (
    AGAIN_MS_MAX,
    AnswerKind,
    Claim,
    CleanupOutcome,
    EventType,
    HandlerAnswer,
    ReportResult,
    Resource,
    ResourceState,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import KeepCleanup, PostponeCleanup
from garbagetruck.cluster.machine.records.outcomes import CleanupReported, Reason, Refused
from garbagetruck.cluster.machine.records.validation import ERROR_BYTES_MAX
from garbagetruck.cluster.machine.state import State, transitions

NO_CLEANUP_LEFT = CleanupReported(ResourceState.CLEANED, 0)
"""The response to an attempt's report if the resource has no further cleanup to run."""
PROGRESS = {
    ReportResult.GOES_ON: (AnswerKind.GOES_ON, EventType.CLEANUP_GOES_ON),
    ReportResult.ACCEPTED: (AnswerKind.ACCEPTED, EventType.CLEANUP_ACCEPTED),
}


def schedule_unfinished_cleanup(
    state: State, resource: Resource, result: ReportResult, because: str, again_in_ms: int, *, begun: bool
) -> CleanupReported:
    """Schedule the next attempt of a cleanup that did not fail, but whose target is not known to be gone yet.

    If the attempt made partial progress, the failure count is reset.

    If the handler's backend accepted the delete request to carry it out later, the request is assumed to stay pending
    for at least the delay that the backend specified. No decision of an operator shortens that time.
    """
    current_claim = resource.claim
    kind, event = PROGRESS[result]
    assert current_claim is not None, "a resource must have a claim when its attempt is reported"
    if resource.key in state.pending_verdicts:
        return record_report_with_pending_verdict(state, resource, current_claim, event, because)
    is_first_answer, due_ms = store_handler_answer(state, resource, kind, because, again_in_ms, begun=begun)
    if begun and state.features.lost_reports:
        resource = transitions.mark_possibly_deleted(state, resource, CleanupOutcome.DELETED)
    failures = 0 if kind is AnswerKind.GOES_ON else resource.failures
    changed = transitions.retry_later(state, resource, due_ms=due_ms, failures=failures, error=sentences.NOTHING)
    emit_progress_event(state, resource, current_claim, event, because, is_first=is_first_answer)
    return CleanupReported(changed.state, changed.due_ms)


def emit_progress_event(
    state: State, resource: Resource, current_claim: Claim, event: EventType, text: str, *, is_first: bool
) -> None:
    """Emit an event about a cleanup's progress.

    Only the first of a series of such events is also stored with the resource, for `explain` to show.
    """
    detail = sentences.describe_report(current_claim, text)
    if is_first:
        state.emit_and_store_resource_event(event, resource, detail, token=current_claim.token)
    else:
        state.emit(event, *resource.key, token=current_claim.token, detail=detail)


def record_report_with_pending_verdict(
    state: State, resource: Resource, current_claim: Claim, kind: EventType, error: str
) -> CleanupReported:
    """Record an attempt's report that arrives after an operator has declared the cleanup done or abandoned.

    The claim stays in place until its deadline, because the attempt may still take effect.
    """
    state.emit_and_store_resource_event(
        kind, resource, sentences.describe_report_without_retry(current_claim, error), token=current_claim.token
    )
    return CleanupReported(resource.state, current_claim.deadline_ms + 1)


def postpone(state: State, operation: PostponeCleanup, resource: Resource) -> CleanupReported | Refused:
    """Postpone a cleanup because its handler responded "not yet".

    This deletes nothing, so a resource that could be leased before still can be.
    """
    if refusal := refuse_if_resource_changed(state, operation, resource):
        return refusal
    because = truncate_error(operation.because)
    if resource.key in state.answers.locked and not operation.is_locked:
        # The cleanup no longer waits for a file lock. Drop the stored response, so that the new wait (for writes to the
        # file to stop) is timed from now.
        state.answers.pop(resource.key)
    is_first_answer, due_ms = store_handler_answer(
        state, resource, AnswerKind.NOT_YET, because, clamp_delay_ms(operation.again_in_ms)
    )
    if operation.is_timed:
        state.answers.put(resource.key, replace(state.answers[resource.key], is_timed=True))
    if operation.is_undo_window:
        state.answers.put(resource.key, replace(state.answers[resource.key], is_undo_window=True))
    if operation.is_locked:
        state.answers.put(resource.key, replace(state.answers[resource.key], is_locked=True))
        due_ms = max(due_ms, state.clock_ms + len(state.answers.locked) * PAUSE_MS_PER_LOCK)
    # Like a grace, an undo window makes no cleanup late.
    transitions.postpone(state, resource, due_ms, is_grace=operation.is_undo_window)
    if is_first_answer:  # record only the first response, because the handler may repeat it for years
        state.emit_and_store_resource_event(EventType.CLEANUP_POSTPONED, resource, sentences.from_operation(because))
    return CleanupReported(ResourceState.DUE, due_ms)


def refuse_if_resource_changed(
    state: State, operation: PostponeCleanup | KeepCleanup, resource: Resource
) -> Refused | None:
    """Return a refusal if the resource has changed since the leader read it, or its cleanup is not due. Else None."""
    is_unchanged = (resource.generation, resource.revision) == (operation.generation, operation.revision)
    if is_unchanged and resource.state is ResourceState.DUE and resource.due_ms <= state.clock_ms:
        return None
    return Refused(
        Reason.CLEANUP_NOT_DUE, f"resource {resource.name!r} has changed since the leader read it, or is not due"
    )


def store_handler_answer(
    state: State, resource: Resource, kind: AnswerKind, because: str, again_in_ms: int, *, begun: bool = False
) -> tuple[bool, int]:
    """Store a handler's response about an unfinished cleanup, and compute when the cleanup is due again.

    Return (is_first, due time), where `is_first` is False if the previous response was of the same kind.

    After partial progress, the cleanup is due immediately. In other cases, the handler's backend may specify the delay.
    If it does not, each delay doubles the total time waited, within the namespace's limits for retry delays.
    """
    key = resource.key
    previous = state.answers.get(key)
    is_first_answer = previous is None or previous.kind is not kind
    since_ms = state.clock_ms if previous is None or is_first_answer else previous.since_ms
    has_begun = begun or (previous is not None and previous.begun)
    state.answers.put(key, HandlerAnswer(*key, kind, because, since_ms, has_begun))
    if kind is AnswerKind.GOES_ON:
        return is_first_answer, state.clock_ms
    settings = state.namespaces[resource.namespace].cleanup
    wait_ms = again_in_ms or min(state.clock_ms - since_ms, settings.retry_delay_ms_max)
    if resource.erasure_id and not again_in_ms:
        wait_ms = erasure_marks.ask_again_in_ms(state, state.clock_ms - since_ms)
    return is_first_answer, state.clock_ms + max(wait_ms, settings.retry_delay_ms_min)


def truncate_error(text: str) -> str:
    return text.encode()[:ERROR_BYTES_MAX].decode("utf-8", "ignore")


def clamp_delay_ms(again_in_ms: int) -> int:
    return min(max(0, again_in_ms), AGAIN_MS_MAX)
