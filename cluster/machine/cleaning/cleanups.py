"""Applies the operations in a cleanup's life: claims, reports, retries, dead letters and operators' verdicts.

A *claim* gives the leader's executor the right to make one attempt at a cleanup, until a deadline. A *report* states
the attempt's result. A *dead letter* is a cleanup that failed and is no longer retried. A *verdict* is an operator's
decision about a cleanup, such as "retry", "done" or "abandoned".

Invariants (I1, I4, I5):
- A claim is granted only if the resource has not changed since the leader read it, and `obstacles` finds no obstacle.
- A report must carry the claim's token. Without a report, no other claim is granted until the deadline has passed.
- An operator cannot free a resource's name while an attempt may still take effect. On a claimed resource, the verdict
  "done" or "abandoned" stays pending until the claim's deadline, unless the executor reports that the target is gone or
  must be kept. In the meantime the resource can be neither claimed nor leased.
- If a resource has several cleanups, only the current one can be claimed or marked as done. Abandoning or discarding
  it ends all remaining cleanups.
- A resource with a hold can be neither finished nor forgotten by an operator. The hold must be removed first.
- A kept (permanent) target is never claimed (I14). If any step of a resource was skipped because of a keep, the
  resource finally ends as forgotten, and never as cleaned.
- A resource that is marked for erasure is claimed although it is kept, and waits where another would be kept (I20).
- If a target is found to be gone, the outcome depends on what is known about earlier attempts (I13): see
  `_record_possible_deletion`.
- The size of a cleanup is the sum of the bytes that its attempts reported. If a report is missing, it is the size that
  was observed for a claim, or unknown.
"""

from itertools import chain

import xxhash
from msgspec.structs import replace

from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine import erasure_marks
from garbagetruck.cluster.machine.cleaning import breakers, erasure_ends, obstacles, row_batches
from garbagetruck.cluster.machine.holders.witnesses import PAUSE_MS_PER_LOCK
from garbagetruck.cluster.machine.keeping import keeps
from garbagetruck.cluster.machine.leasing import leases
from garbagetruck.cluster.machine.lost_writes import quarantine
from garbagetruck.cluster.machine.records import (
    AGAIN_MS_MAX,
    ALREADY_GONE,
    BYTES_MAX,
    KEPT,
    RECENT_MAX,
    TRASH_UNTIL_MS_MAX,
    AnswerKind,
    BatchReport,
    Cause,
    Claim,
    Cleaned,
    CleanupOutcome,
    EndReason,
    ErasureEnd,
    Event,
    EventType,
    HandlerAnswer,
    Outcomes,
    Removed,
    ReportResult,
    Resource,
    ResourceState,
    Revival,
    Steps,
    Tombstone,
    TrashTimes,
    Why,
    endings,
    overall_outcome,
    sentences,
    was_target_found,
)
from garbagetruck.cluster.machine.records.endings import End, Ending
from garbagetruck.cluster.machine.records.operations import (
    ClaimCleanup,
    ForgetResource,
    KeepCleanup,
    OperatorVerdict,
    PendingVerdict,
    PostponeCleanup,
    ReportCleanup,
    SettleCleanup,
)
from garbagetruck.cluster.machine.records.outcomes import (
    CleanupClaimed,
    CleanupReported,
    Reason,
    Refused,
    ResourceChanged,
)
from garbagetruck.cluster.machine.records.sentences import Sentence
from garbagetruck.cluster.machine.records.validation import ERROR_BYTES_MAX
from garbagetruck.cluster.machine.references import places
from garbagetruck.cluster.machine.resources import protections, resources
from garbagetruck.cluster.machine.state import State, transitions

# -- Claims and reports ------------------------------------------------------------------------------------------------

REVIVED_PER_SUCCESS_MAX = 8
"""The maximum number of a handler's dead letters that are retried automatically after one successful cleanup."""
GONE_OUTCOMES = {ReportResult.DONE: CleanupOutcome.DELETED, ReportResult.ALREADY_GONE: CleanupOutcome.ALREADY_GONE}
"""Maps each reported result which means that the target is gone to the cleanup outcome that is recorded for it."""
_DELETED_NOTHING = frozenset({CleanupOutcome.ALREADY_GONE, KEPT})
_NO_CLEANUP_LEFT = CleanupReported(ResourceState.CLEANED, 0)
"""The response to an attempt's report if the resource has no further cleanup to run."""
_BETWEEN_BATCHES = (ReportResult.GOES_ON, ReportResult.NOT_ATTEMPTED)
_PROGRESS = {
    ReportResult.GOES_ON: (AnswerKind.GOES_ON, EventType.CLEANUP_GOES_ON),
    ReportResult.ACCEPTED: (AnswerKind.ACCEPTED, EventType.CLEANUP_ACCEPTED),
}


def grant_claim(state: State, operation: ClaimCleanup, *, sweep_behind: bool) -> CleanupClaimed | Refused:
    """Grant the leader the exclusive right to attempt a resource's cleanup until a deadline, or return a refusal."""
    key = (operation.namespace, operation.resource)
    resource = state.resources.get(key)
    if refusal := _check_claim(state, operation, resource, sweep_behind=sweep_behind):
        return refusal
    assert resource is not None, "checked above"
    assert resource.cleanup is not None, "checked above"
    current_claim = Claim(
        state.issue_fencing_token(),
        resource.attempts + 1,
        state.epoch,
        operation.executor,
        state.clock_ms + operation.duration_ms,
        operation.identity,
    )
    claimed = transitions.claim(state, resource, current_claim, operation.size_bytes)
    answer = state.answers.rows.get(key)
    has_begun = answer and answer.begun and state.features.lost_reports
    has_deleted_rows = key in state.batch_progress.rows and row_batches.has_committed_batch(state, resource)
    # An earlier attempt has started deleting the target. So if the target is later found gone, the outcome must be
    # "deleted", even if the target looks unchanged at this claim.
    if has_begun or has_deleted_rows:
        transitions.mark_possibly_deleted(state, claimed, CleanupOutcome.DELETED)
    if answer and answer.kind is AnswerKind.NOT_YET:
        state.answers.pop(key)
    if operation.batches:
        row_batches.reserve_batches(state, resource, operation.batches)
    if operation.embargo_ms is not None:
        token = current_claim.token if state.features.lifted_embargoes else 0
        resources.extend_embargo(state, resource, current_claim.deadline_ms + 1 + operation.embargo_ms, token)
    if state.breakers.rows:
        breakers.begin_trial(state, resource.cleanup.handler, current_claim.token)
    state.emit(
        EventType.CLEANUP_CLAIMED,
        operation.namespace,
        operation.resource,
        token=current_claim.token,
        detail=sentences.describe_attempt(current_claim),
    )
    return CleanupClaimed(current_claim.token, current_claim.attempt, current_claim.deadline_ms)


def _check_claim(
    state: State, operation: ClaimCleanup, resource: Resource | None, *, sweep_behind: bool
) -> Refused | None:
    """Return a refusal if the resource is missing, has changed, or may not be cleaned now. Otherwise return None."""
    if resource is None:
        return resources.not_found_refusal(operation.namespace, operation.resource)
    if resource.generation != operation.generation or resource.revision != operation.revision:
        return Refused(Reason.CLEANUP_NOT_DUE, f"resource {resource.name!r} changed since the claim was proposed")
    if state.guests and protections.has_guests(state, resource):
        return Refused(Reason.CLEANUP_NOT_DUE, f"another resource protects the target of {resource.name!r}")
    return obstacles.refuse_if_not_claimable(state, operation, resource, sweep_behind=sweep_behind)


def apply_report(state: State, operation: ReportCleanup) -> CleanupReported | Refused:
    """Apply the reported result of a cleanup attempt. Refuse the report if the attempt's claim is no longer current."""
    resource = state.resources.get((operation.namespace, operation.resource))
    if resource is None or resource.claim is None or resource.claim.token != operation.token:
        return Refused(
            Reason.CLAIM_NOT_CURRENT,
            f"claim {operation.token} on {operation.resource!r} is no longer current, "
            "so the report of its attempt is ignored",
        )
    assert resource.cleanup is not None, "a claimed resource must have a cleanup"
    current_claim = resource.claim
    result = operation.result
    breakers.end_trial(state, resource, result, of_target=operation.of_target)
    if operation.lifts_embargo:
        resources.lift_embargo(state, resource, current_claim.token)
    if state.batch_progress.rows and (between := _apply_batch_report(state, operation, resource, current_claim)):
        reported = between
    elif result in GONE_OUTCOMES:
        _shorten_embargo(state, resource, current_claim)
        reported = _apply_target_gone_report(state, operation, resource, current_claim)
    else:
        reported = _apply_report_without_deletion(state, operation, resource, current_claim)
    if state.kept.rows and places.finish_keep_after_claim(state, resource.key):
        return _NO_CLEANUP_LEFT
    return reported


def _apply_report_without_deletion(
    state: State, operation: ReportCleanup, resource: Resource, current_claim: Claim
) -> CleanupReported:
    """Apply a report that does not confirm the deletion: a failure, partial progress, a skipped attempt, or a keep."""
    result = operation.result
    error = sentences.from_operation(_truncate_error(operation.error))
    again_in_ms = _clamp_delay_ms(operation.again_in_ms)
    untouched = state.features.untouched_claims and _attempt_deleted_nothing(operation)
    is_keep_without_batches = result is ReportResult.KEEP and operation.batches is None
    if untouched or is_keep_without_batches:
        resources.lift_embargo(state, resource, current_claim.token)
    elif result in _PROGRESS:
        resource = transitions.add_removed_bytes(state, resource, operation.removed_bytes)
    else:
        resource = _record_possible_deletion(
            state, resource, current_claim, operation.removed_bytes, unanswered=operation.unanswered
        )
    if result is ReportResult.KEEP and resource.erasure_id:
        return _put_off_erasure(state, resource, error, is_untouched=untouched)
    if result is ReportResult.KEEP:
        # The handler has decided to keep the resource. That overrides any operator's decision ("done" or "abandoned")
        # that was waiting for this attempt to end.
        state.pending_verdicts.discard(resource.key)
        if operation.is_referenced:
            return _apply_reference_report(state, resource, current_claim, error)
        return _keep_whole_resource(state, resource, error)
    if untouched and resource.key not in state.pending_verdicts:
        resource = transitions.mark_nothing_deleted(state, resource)
    if result in _PROGRESS:
        if not untouched:
            resources.record_late_attempt(state, resource, current_claim, until_ms=state.deadline_after_ms(again_in_ms))
        return _schedule_unfinished_cleanup(state, resource, result, error, again_in_ms, begun=not operation.put_off)
    if resource.key in state.pending_verdicts:
        return _record_report_with_pending_verdict(state, resource, current_claim, EventType.CLEANUP_FAILED, error)
    if result is ReportResult.NOT_ATTEMPTED:
        changed = _schedule_retry(state, resource, current_claim, error, failed=False)
        return CleanupReported(changed.state, changed.due_ms)
    return _apply_failure_report(state, operation, resource, current_claim, error)


def _apply_batch_report(
    state: State, operation: ReportCleanup, resource: Resource, current_claim: Claim
) -> CleanupReported | None:
    """Record the batches of database rows that the attempt deleted, and schedule the next batch if one should follow.

    Return None if no further batch is scheduled. The caller then handles the report like any other.
    """
    batches = operation.batches
    if batches is None or not row_batches.is_deleting_in_batches(state, resource):
        row_batches.record_batches_used_by_claim(
            state, resource, BatchReport() if _attempt_deleted_nothing(operation) else None
        )
        return None
    is_first = not row_batches.has_committed_batch(state, resource)
    row_batches.record_batches_used_by_claim(state, resource, batches)
    # Making the resource permanent removes its record, which is not allowed while it has a hold. So if the handler
    # wants to keep a held resource, the handler is called again after the hold ends.
    is_keep_deferred = operation.result is ReportResult.KEEP and bool(resource.holds)
    goes_on = operation.result in _BETWEEN_BATCHES or is_keep_deferred
    if not goes_on or resource.key in state.pending_verdicts:
        return None
    if batches.batches:
        rows = sentences.describe_deleted_rows(state.batch_progress[resource.key])
        _emit_progress_event(state, resource, current_claim, EventType.CLEANUP_GOES_ON, rows, is_first=is_first)
    return _schedule_next_batch(state, resource, current_claim, batches)


def _schedule_next_batch(
    state: State, resource: Resource, current_claim: Claim, batches: BatchReport
) -> CleanupReported:
    """End the current claim between two batches of rows, and make the cleanup due again immediately.

    If the attempt committed at least one batch, the failure count is reset.
    """
    if batches.is_untouched:
        resources.lift_embargo(state, resource, current_claim.token)
        resource = transitions.mark_nothing_deleted(state, resource)
    else:
        resource = transitions.add_removed_bytes(state, resource, None)
        resource = transitions.mark_possibly_deleted(state, resource, CleanupOutcome.DELETED)
    if not batches.is_exact:
        resources.record_late_attempt(state, resource, current_claim)
    state.answers.discard(resource.key)
    failures = 0 if batches.batches else resource.failures
    changed = transitions.retry_later(
        state, resource, due_ms=state.clock_ms, failures=failures, error=sentences.NOTHING
    )
    return CleanupReported(changed.state, changed.due_ms)


def _shorten_embargo(state: State, resource: Resource, current_claim: Claim) -> None:
    """Move the end of the resource's embargo earlier, if a long attempt succeeded well before its deadline.

    The embargo is the period in which the resource's name cannot be leased again. That period was counted from the
    claim's deadline. Since the attempt is over, the period is counted from now instead.
    """
    embargo = state.embargoes.rows.get(resource.key)
    unused_claim_ms = current_claim.deadline_ms - state.clock_ms
    if not embargo or embargo.token != current_claim.token:
        return
    if state.features.long_claims and unused_claim_ms > state.bounds.claim_ms_max:
        resources.lift_embargo(state, resource, current_claim.token)
        resources.extend_embargo(state, resource, embargo.until_ms - unused_claim_ms, current_claim.token)


def _apply_failure_report(
    state: State, operation: ReportCleanup, resource: Resource, current_claim: Claim, error: Sentence
) -> CleanupReported:
    """Apply the report of a failed attempt: schedule a retry, or make the cleanup a dead letter."""
    result = operation.result
    not_before_ms = state.clock_ms + _clamp_delay_ms(operation.again_in_ms)
    are_commits_known = operation.batches is not None and operation.batches.is_exact
    if not (operation.untouched or are_commits_known):
        resources.record_late_attempt(state, resource, current_claim)
    if result is ReportResult.FAILED_FOR_GOOD:
        changed = _make_dead_letter(state, resource, error)
    elif resource.erasure_id:  # An erasure outlasts any outage of its store.
        state.answers.discard(resource.key)
        changed = _schedule_retry(state, resource, current_claim, error, failed=True, not_before_ms=not_before_ms)
    else:
        changed = _retry_or_dead_letter(state, resource, current_claim, error, not_before_ms=not_before_ms)
    if not operation.of_target and (result is ReportResult.FAILED or operation.last):
        _mark_for_auto_retry(state, changed)
    return CleanupReported(changed.state, changed.due_ms)


def _apply_target_gone_report(
    state: State, operation: ReportCleanup, resource: Resource, current_claim: Claim
) -> CleanupReported:
    """Apply a report that the target was deleted, moved to a trash, or already gone."""
    outcome = GONE_OUTCOMES[operation.result] if operation.detailed else CleanupOutcome.UNREPORTED
    is_trashed = operation.trash_until_ms > 0 and operation.result is ReportResult.DONE
    until_ms = min(operation.trash_until_ms, TRASH_UNTIL_MS_MAX) if is_trashed else 0
    earlier_trash_until_ms = resource.trash[-1] if len(resource.trash) > resource.step else 0
    must_erase = resource.grace_ended and state.features.waiting_erasures and resource.key not in state.pending_verdicts
    if erasure_ends.is_made_for_erasure(resource, current_claim):
        if unfinished := _apply_erasure_report(state, resource, current_claim, outcome, is_trashed=is_trashed):
            return unfinished
        earlier_trash_until_ms = 0
    elif must_erase and until_ms and not earlier_trash_until_ms:
        return _schedule_erase_from_trash(state, resource, until_ms)
    if outcome is ALREADY_GONE:
        removed_bytes = None if earlier_trash_until_ms else 0
        because = _truncate_error(operation.error) if state.features.cleanup_notes else ""
        reported = _record_target_gone(
            state, resource, current_claim, outcome, earlier_trash_until_ms, removed_bytes, because=because
        )
    else:
        because = _truncate_error(operation.error) if state.features.trash_bypasses else ""
        reported = _record_target_gone(
            state, resource, current_claim, outcome, until_ms, operation.removed_bytes, because=because
        )
    if state.awaiting_revival and resource.cleanup is not None:
        _auto_retry_dead_letters(state, resource.cleanup.handler)
    return reported


def _schedule_erase_from_trash(state: State, resource: Resource, until_ms: int) -> CleanupReported:
    """Schedule another attempt, to permanently delete a target that the handler has just moved to its trash.

    This is needed if an operator ran `cleanup now` while the attempt was already running, because that command must not
    leave the target in the trash.
    """
    resource = transitions.mark_possibly_deleted(
        state, resource, CleanupOutcome.DELETED, _trash_expiry_times(resource, until_ms)
    )
    return _schedule_unfinished_cleanup(
        state, resource, ReportResult.GOES_ON, sentences.describe_trashed_before_erasure(), 0, begun=True
    )


def _trash_expiry_times(resource: Resource, until_ms: int) -> TrashTimes:
    """Return, for each of the resource's cleanups so far, the time until which its target stays in a trash.

    `until_ms` is that time for the current cleanup. Return an empty tuple if none of the targets is in a trash.
    """
    earlier_times = resource.trash[: resource.step] or (0,) * resource.step
    times = (*earlier_times, until_ms)
    return times if any(times) else ()


def _record_possible_deletion(
    state: State, resource: Resource, current_claim: Claim, removed_bytes: int | None = None, *, unanswered: bool
) -> Resource:
    """Record that an attempt may have deleted the target, in case a later attempt finds the target gone.

    The outcome of the cleanup will then be:

    - "deleted", if the target existed at the time of the claim and the handler never responded.
    - "unreported", if the handler does not inspect its targets before a claim, or responded with a failure.

    If the target was already missing at the time of the claim, this attempt had nothing to delete.
    """
    if not state.features.lost_reports:
        return resource
    # Count the removed bytes even if the target was missing at the time of the claim. An earlier attempt may have
    # renamed a folder before deleting it, and this attempt may have deleted more of the renamed folder.
    if current_claim.identity or removed_bytes or resource.if_gone is not ALREADY_GONE:
        resource = transitions.add_removed_bytes(state, resource, removed_bytes)
    if unanswered and was_target_found(current_claim.identity):
        return transitions.mark_possibly_deleted(state, resource, CleanupOutcome.DELETED)
    if current_claim.identity and resource.if_gone is ALREADY_GONE:
        return transitions.mark_possibly_deleted(state, resource, CleanupOutcome.UNREPORTED)
    return resource


def _attempt_deleted_nothing(report: ReportCleanup) -> bool:
    """Return True if the report guarantees that its attempt deleted nothing, and cannot take effect later."""
    if report.batches is not None:
        return report.batches.is_untouched
    if report.is_referenced and report.result is ReportResult.KEEP:
        return True
    if report.result is ReportResult.NOT_ATTEMPTED:
        # Reports in the old format, without details, also use NOT_ATTEMPTED for an attempt that made progress.
        return report.detailed
    only_asked_to_wait = report.result is ReportResult.ACCEPTED and report.put_off
    return report.untouched and (only_asked_to_wait or report.result not in _PROGRESS)


def _mark_for_auto_retry(state: State, resource: Resource) -> None:
    """Mark a new dead letter for one automatic retry, which happens when its handler works again.

    The cleanup may have failed only because of an outage.
    """
    is_new_dead_letter = resource.state is ResourceState.DEAD_LETTER and resource.revival is Revival.NONE
    if is_new_dead_letter and state.features.revivals:
        transitions.mark_for_automatic_retry(state, resource)


def _auto_retry_dead_letters(state: State, handler: str) -> None:
    """Retry a few dead letters of a handler that has just succeeded. Each retry that succeeds triggers more retries."""
    for generation in state.awaiting_revival.get(handler, [])[:REVIVED_PER_SUCCESS_MAX]:
        dead = state.resources.get_by_generation(generation)
        _recheck_first_step_if_restored(state, transitions.retry_dead_letter(state, dead))
        state.emit_and_store_resource_event(EventType.CLEANUP_RETRIED, dead, sentences.describe_automatic_retry())


def _schedule_unfinished_cleanup(
    state: State, resource: Resource, result: ReportResult, because: str, again_in_ms: int, *, begun: bool
) -> CleanupReported:
    """Schedule the next attempt of a cleanup that did not fail, but whose target is not known to be gone yet.

    If the attempt made partial progress, the failure count is reset.

    If the handler's backend accepted the delete request to carry it out later, the request is assumed to stay pending
    for at least the delay that the backend specified. No decision of an operator shortens that time.
    """
    current_claim = resource.claim
    kind, event = _PROGRESS[result]
    assert current_claim is not None, "a resource must have a claim when its attempt is reported"
    if resource.key in state.pending_verdicts:
        return _record_report_with_pending_verdict(state, resource, current_claim, event, because)
    is_first_answer, due_ms = _store_handler_answer(state, resource, kind, because, again_in_ms, begun=begun)
    if begun and state.features.lost_reports:
        resource = transitions.mark_possibly_deleted(state, resource, CleanupOutcome.DELETED)
    failures = 0 if kind is AnswerKind.GOES_ON else resource.failures
    changed = transitions.retry_later(state, resource, due_ms=due_ms, failures=failures, error=sentences.NOTHING)
    _emit_progress_event(state, resource, current_claim, event, because, is_first=is_first_answer)
    return CleanupReported(changed.state, changed.due_ms)


def _emit_progress_event(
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


def postpone(state: State, operation: PostponeCleanup, resource: Resource) -> CleanupReported | Refused:
    """Postpone a cleanup because its handler responded "not yet".

    This deletes nothing, so a resource that could be leased before still can be.
    """
    if refusal := _refuse_if_resource_changed(state, operation, resource):
        return refusal
    because = _truncate_error(operation.because)
    if resource.key in state.answers.locked and not operation.is_locked:
        # The cleanup no longer waits for a file lock. Drop the stored response, so that the new wait (for writes to the
        # file to stop) is timed from now.
        state.answers.pop(resource.key)
    is_first_answer, due_ms = _store_handler_answer(
        state, resource, AnswerKind.NOT_YET, because, _clamp_delay_ms(operation.again_in_ms)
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


def _refuse_if_resource_changed(
    state: State, operation: PostponeCleanup | KeepCleanup, resource: Resource
) -> Refused | None:
    """Return a refusal if the resource has changed since the leader read it, or its cleanup is not due. Else None."""
    is_unchanged = (resource.generation, resource.revision) == (operation.generation, operation.revision)
    if is_unchanged and resource.state is ResourceState.DUE and resource.due_ms <= state.clock_ms:
        return None
    return Refused(
        Reason.CLEANUP_NOT_DUE, f"resource {resource.name!r} has changed since the leader read it, or is not due"
    )


def _store_handler_answer(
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


def _truncate_error(text: str) -> str:
    return text.encode()[:ERROR_BYTES_MAX].decode("utf-8", "ignore")


def _clamp_delay_ms(again_in_ms: int) -> int:
    return min(max(0, again_in_ms), AGAIN_MS_MAX)


def expire_claim(state: State, resource: Resource) -> None:
    """End a claim whose deadline has passed without a reported result. The attempt must have been stopped by now."""
    current_claim = resource.claim
    assert current_claim is not None, "a resource must have a claim for that claim to expire"
    # The timeout counts as a failure even if the leader has changed. Otherwise a cleanup that crashes its node on
    # every attempt would never become a dead letter.
    error = sentences.describe_expired_claim(current_claim, still_leads=current_claim.epoch == state.epoch)
    breakers.end_trial(state, resource, ReportResult.FAILED)
    row_batches.record_batches_used_by_claim(state, resource, None)
    if pending := state.pending_verdicts.discard(resource.key):
        _apply_done_or_abandoned(state, resource, pending)
    else:
        resource = _record_possible_deletion(state, resource, current_claim, unanswered=True)
        _mark_for_auto_retry(state, _retry_or_dead_letter(state, resource, current_claim, error))
    places.finish_keep_after_claim(state, resource.key)


def cancel_claim_after_restore(state: State, resource: Resource) -> None:
    """End a claim that was restored from a backup.

    The attempt counts as failed. The old cluster may still be running it, so no new claim is granted before the claim's
    deadline.

    If an operator's decision ("done" or "abandoned") was waiting for the claim to end, the operator must repeat that
    decision. Until then the cleanup is a dead letter, so that an abandoned target is not deleted after all.
    """
    current_claim = resource.claim
    assert current_claim is not None, "a resource must have a claim for a restore to cancel that claim"
    breakers.end_trial(state, resource, ReportResult.NOT_ATTEMPTED)
    row_batches.record_batches_used_by_claim(state, resource, None)
    resource = _record_possible_deletion(state, resource, current_claim, unanswered=True)
    pending = state.pending_verdicts.discard(resource.key)
    if pending is None:
        _retry_or_dead_letter(
            state,
            resource,
            current_claim,
            sentences.describe_claim_cancelled_by_restore(current_claim),
            not_before_ms=current_claim.deadline_ms + 1,
        )
    else:
        _make_dead_letter(
            state,
            resource,
            sentences.describe_cancelled_claim_with_verdict(current_claim, pending.actor, pending.verdict),
        )
    if resource.key in state.kept.rows:
        resources.record_late_attempt(state, resource, current_claim)
        places.finish_keep_after_claim(state, resource.key)


def _record_target_gone(
    state: State,
    resource: Resource,
    current_claim: Claim,
    outcome: CleanupOutcome,
    trash_until_ms: int,
    last_bytes: int | None,
    *,
    because: str = "",
) -> CleanupReported:
    """Complete the current cleanup because its target is gone, and update the namespace's counters.

    A target that was not found counts as deleted if an earlier attempt removed a part of it, or if the backend accepted
    an earlier delete request.
    """
    key = resource.key
    detail = sentences.describe_report(current_claim, because) if because else sentences.describe_attempt(current_claim)
    if key in state.batch_progress.rows:
        detail = sentences.describe_report(current_claim, sentences.describe_deleted_rows(state.batch_progress[key]))
    pending = state.pending_verdicts.discard(key) if state.pending_verdicts.rows else None
    if outcome is ALREADY_GONE:
        answer = state.answers.rows.get(key)
        had_begun = answer is not None and answer.begun
        outcome = CleanupOutcome.DELETED if had_begun else resource.if_gone
    if outcome and resource.interrupted is None:
        _update_outcome_counters(state, resource, outcome)
        if outcome is ALREADY_GONE:
            detail = sentences.describe_target_already_gone(current_claim, because)
    if trash_until_ms:
        previous = state.cleaned.rows.get(resource.namespace) or Cleaned(resource.namespace)
        state.cleaned.put(resource.namespace, replace(previous, trashed=previous.trashed + 1))
    size_bytes = _total_removed_bytes(resource, last_bytes) if outcome is CleanupOutcome.DELETED else None
    ending = endings.build_ending_for_current_cleanup(
        resource,
        state.clock_ms,
        End.from_outcome(outcome),
        erasure_ends.describe_cause(state, resource) if resource.erasure_id else endings.cause_of_cleanup(resource),
        trash_until_ms,
        size_bytes,
    )
    if because and not ending.reason:
        ending = replace(ending, reason=because)
    elif because and state.features.cleanup_notes:
        ending = replace(ending, reason=f"{ending.reason}; {because}")
    if outcome is not ALREADY_GONE and state.features.sizes:
        _update_byte_counters(state, ending)
    remaining = _complete_current_cleanup(state, resource, outcome, ending, detail, token=current_claim.token)
    if remaining is None:
        return _NO_CLEANUP_LEFT
    if pending is not None and pending.verdict is OperatorVerdict.ABANDONED:
        _apply_done_or_abandoned(state, remaining, pending)
    return CleanupReported(remaining.state, remaining.due_ms)


def _total_removed_bytes(resource: Resource, last_bytes: int | None) -> int | None:
    """Return the total bytes that all attempts at the current cleanup removed.

    If the amount of any attempt is unknown, return the size of the target before the attempts instead.
    """
    if resource.removed_bytes is None or last_bytes is None:
        return resource.seen_bytes
    return min(resource.removed_bytes + last_bytes, BYTES_MAX)


def _update_byte_counters(state: State, ending: Ending) -> None:
    """Add a finished cleanup's size to the deleted or trashed bytes of its namespace and handler."""
    key = (ending.namespace, ending.handler)
    previous = state.removed.rows.get(key) or Removed(*key)
    if ending.removed_bytes is None:
        updated = replace(previous, unknown_sizes=previous.unknown_sizes + 1)
    elif ending.trash_until_ms:
        updated = replace(previous, trashed_bytes=min(previous.trashed_bytes + ending.removed_bytes, BYTES_MAX))
    else:
        updated = replace(previous, deleted_bytes=min(previous.deleted_bytes + ending.removed_bytes, BYTES_MAX))
    state.removed.put(key, updated)


def _update_outcome_counters(state: State, resource: Resource, outcome: CleanupOutcome) -> None:
    """Add the outcome of the current cleanup to the namespace's counters.

    A resource with several cleanups is counted only once. That happens when the first of them deletes something, or
    after the last one if none found anything to delete. However, each cleanup that is skipped because of a keep is
    counted separately.
    """
    if state.features.step_outcomes and resource.steps is not None and outcome is not KEPT:
        before = resources.finished_step_outcomes(resource)
        found_nothing = (
            not resource.steps.later_cleanups and overall_outcome((*before, outcome)) is CleanupOutcome.ALREADY_GONE
        )
        was_counted = CleanupOutcome.DELETED in before
        if was_counted or not (outcome is CleanupOutcome.DELETED or found_nothing):
            return
    previous = state.cleaned.rows.get(resource.namespace) or Cleaned(resource.namespace)
    was_gone = outcome is ALREADY_GONE
    if outcome is KEPT:
        updated = replace(previous, kept=previous.kept + 1)
    elif was_gone and resource.moved_away:
        updated = replace(previous, already_gone=previous.already_gone + 1, moved_away=previous.moved_away + 1)
    else:
        # `recent` has one bit for each of the latest cleanups. A set bit means that the target was already gone.
        recent = (previous.recent << 1) & ((1 << RECENT_MAX) - 1)
        if was_gone:
            updated = replace(
                previous, already_gone=previous.already_gone + 1, recent=recent | 1, example=resource.name
            )
        else:
            updated = replace(previous, deleted=previous.deleted + 1, recent=recent)
    state.cleaned.put(resource.namespace, updated)


def _complete_current_cleanup(
    state: State, resource: Resource, outcome: CleanupOutcome, ending: Ending, detail: Sentence, *, token: int = 0
) -> Resource | None:
    """Record the resource's current cleanup as done.

    Return the resource with its next cleanup due, or None if this was the last cleanup and the resource was removed.
    """
    actor = ending.actor if ending.cause is Cause.FINISHED else ""
    trash_until_ms = ending.trash_until_ms
    # A file that `keep_as` renamed is not listed as a deletion, because the history lists the keep of its new name.
    is_listed = not (resource.kept_as and resource.moved_away and outcome is ALREADY_GONE)
    if state.batch_progress.rows and resource.interrupted is None:
        ending = row_batches.append_deleted_row_count(state, resource, ending)
        state.batch_progress.discard(resource.key)
    if (resource.interrupted is None and is_listed) or outcome is CleanupOutcome.DELETED:
        state.endings.append(ending)
    if resource.interrupted is not None:
        state.answers.discard(resource.key)
        return transitions.resume_step(state, resource)
    trash = _trash_expiry_times(resource, trash_until_ms) if resource.trash or trash_until_ms else ()
    steps = resource.steps
    later = () if steps is None else steps.later_cleanups
    outcomes: Outcomes = ()
    if state.features.step_outcomes and (steps is not None or outcome is KEPT):
        outcomes = (*resources.finished_step_outcomes(resource), outcome)
    if steps is not None:
        # Count at least one claim, even if an operator did this cleanup by hand. The claim count prevents new leases on
        # a resource that has been partly deleted.
        claims = max(1, resource.claims)
        steps = replace(steps, done=steps.done + 1, claims_before=claims if later else 0)
        detail = sentences.append_step_number(detail, steps.done, len(steps.cleanups))
    must_repeat = not later and resource.erasure_id > 0 and not erasure_ends.is_complete(state, resource)
    is_cleaned = not (later or must_repeat) and KEPT not in outcomes
    if outcome is not KEPT:
        kind = EventType.CLEANUP_DONE if is_cleaned else EventType.CLEANUP_STEP_DONE
        all_outcomes = outcomes if is_cleaned else ()
        event_outcome = overall_outcome(all_outcomes) if all_outcomes else outcome
        until_ms = max(trash) if is_cleaned and trash else trash_until_ms
        done_event = state.emit_and_store_resource_event(
            kind,
            resource,
            detail,
            token=token,
            holder=actor,
            outcome=event_outcome,
            outcomes=all_outcomes,
            trash_until_ms=until_ms,
        )
        tombstone = _build_tombstone(state, resource, done_event, outcome, steps=steps, outcomes=outcomes, trash=trash)
        if tombstone.number and is_listed:
            state.deletions.put_and_evict(tombstone.number, tombstone, state.bounds.tombstones_max)
        if is_cleaned:
            _replace_with_tombstone(state, resource, tombstone)
            return None
    state.answers.discard(resource.key)
    if must_repeat:
        return transitions.repeat_cleanups(state, resource)
    if steps is None or not later:
        resources.forget(state, resource, sentences.describe_target_kept(), outcomes=outcomes, trash=trash)
        return None
    return transitions.advance_to_next_step(state, resource, steps, outcomes, trash)


def _replace_with_tombstone(state: State, resource: Resource, tombstone: Tombstone) -> None:
    if resource.erasure_id:
        erasure_ends.end_with_leases(state, resource, ErasureEnd.ERASED)
    transitions.remove(state, "cleaned", resource)
    state.tombstones.put_and_evict(resource.key, tombstone, state.bounds.tombstones_max)


def _build_tombstone(
    state: State,
    resource: Resource,
    done_event: Event,
    outcome: CleanupOutcome,
    *,
    steps: Steps | None,
    outcomes: Outcomes,
    trash: TrashTimes,
) -> Tombstone:
    assert resource.cleanup is not None, "a cleaned resource must have a cleanup"
    return Tombstone(
        namespace=resource.namespace,
        name=resource.name,
        generation=resource.generation,
        cleanup=resource.cleanup,
        labels=resource.labels,
        fencing_token=resource.fencing_token,
        claim_token=done_event.token,
        attempts=resource.attempts,
        cleaned_ms=state.clock_ms,
        outcome=outcome,
        last_holder=resource.last_holder,
        number=done_event.index if state.features.deletion_record else 0,
        steps=steps,
        outcomes=outcomes,
        trash=trash,
        erasure_id=resource.erasure_id if done_event.type is EventType.CLEANUP_DONE else 0,
    )


def _record_report_with_pending_verdict(
    state: State, resource: Resource, current_claim: Claim, kind: EventType, error: str
) -> CleanupReported:
    """Record an attempt's report that arrives after an operator has declared the cleanup done or abandoned.

    The claim stays in place until its deadline, because the attempt may still take effect.
    """
    state.emit_and_store_resource_event(
        kind, resource, sentences.describe_report_without_retry(current_claim, error), token=current_claim.token
    )
    return CleanupReported(resource.state, current_claim.deadline_ms + 1)


def _retry_or_dead_letter(
    state: State, resource: Resource, current_claim: Claim, error: Sentence, *, not_before_ms: int = 0
) -> Resource:
    """Count a failed attempt. Schedule a retry, or make the cleanup a dead letter if it has no attempts left."""
    state.answers.discard(resource.key)
    if resource.failures + 1 >= state.namespaces[resource.namespace].cleanup.attempts_max:
        return _make_dead_letter(state, resource, error)
    return _schedule_retry(state, resource, current_claim, error, failed=True, not_before_ms=not_before_ms)


def _schedule_retry(
    state: State, resource: Resource, current_claim: Claim, error: Sentence, *, failed: bool, not_before_ms: int = 0
) -> Resource:
    """End the claim, and make the cleanup due again after a backoff delay.

    If `failed` is set, the attempt counts as a failure.
    """
    failures = resource.failures + (1 if failed else 0)
    delay_ms = retry_delay_ms(state, resource.namespace, max(1, failures), current_claim.token)
    delay_ms = max(delay_ms, not_before_ms - state.clock_ms)
    changed = transitions.retry_later(state, resource, due_ms=state.clock_ms + delay_ms, failures=failures, error=error)
    detail = sentences.describe_report_with_retry(current_claim, error, delay_ms)
    state.emit_and_store_resource_event(EventType.CLEANUP_FAILED, resource, detail, token=current_claim.token)
    return changed


def retry_delay_ms(state: State, namespace: str, failures: int, token: int) -> int:
    """Return the delay before the next attempt: capped exponential backoff, reduced by a jitter of up to 50%.

    The jitter is derived from the claim's token, so that every node computes the same delay.
    """
    settings = state.namespaces[namespace].cleanup
    doublings = min(failures - 1, 40)
    delay_ms = min(settings.retry_delay_ms_max, settings.retry_delay_ms_min << doublings)
    fixed_ms = delay_ms // 2
    jitter_ms_max = delay_ms - fixed_ms
    jitter = xxhash.xxh3_64_intdigest(token.to_bytes(8, "big")) % 1_024
    return fixed_ms + jitter_ms_max * jitter // 1_023


def _make_dead_letter(state: State, resource: Resource, error: Sentence) -> Resource:
    """Stop retrying the resource's cleanup, and record `error` as the reason."""
    state.answers.discard(resource.key)
    changed = transitions.make_dead_letter(state, resource, error)
    state.emit_and_store_resource_event(EventType.CLEANUP_DEAD_LETTER, resource, error)
    return changed


# -- Keeps (I14) -------------------------------------------------------------------------------------------------------


def skip_kept_cleanup(state: State, operation: KeepCleanup, resource: Resource) -> CleanupReported | Refused:
    """End a due cleanup without deleting anything.

    There are four possible causes: the target was made permanent, a row refers to it, the handler asks to keep the
    whole resource, or the cluster was restored from a backup and the cleanup had already been done before the restore.
    """
    if refusal := _refuse_if_resource_changed(state, operation, resource) or _refuse_if_held(resource):
        return refusal
    assert resource.cleanup is not None, "a resource that is due must have a cleanup"
    if resource.erasure_id and (operation.is_referenced or operation.whole):
        seen = (resource.generation, resource.revision)
        return postpone(state, PostponeCleanup(*resource.key, *seen, operation.because, 0), resource)
    if operation.is_referenced:
        return _leave_to_rows(state, resource, _truncate_error(operation.because))
    if operation.whole:
        return _keep_whole_resource(state, resource, _truncate_error(operation.because))
    if resource.interrupted is None:
        if resource.erasure_id or not keeps.is_kept(state, resource.cleanup.target):
            return Refused(
                Reason.CLEANUP_NOT_DUE, f"the target of {resource.name!r} is not kept, so its cleanup cannot be skipped"
            )
        _update_outcome_counters(state, resource, KEPT)
    ending = endings.build_ending_for_current_cleanup(resource, state.clock_ms, End.KEPT, endings.KEPT)
    remaining = _complete_current_cleanup(state, resource, KEPT, ending, sentences.NOTHING)
    return _NO_CLEANUP_LEFT if remaining is None else CleanupReported(remaining.state, remaining.due_ms)


def _keep_whole_resource(state: State, resource: Resource, because: str) -> CleanupReported:
    """Make the resource permanent at its handler's request, and skip all of its remaining cleanups.

    If a part of the resource was already deleted, make the cleanup a dead letter instead, for an operator to decide.
    """
    assert resource.cleanup is not None, "a resource that its handler asks to keep must have a cleanup"
    if _is_partly_deleted(state, resource):
        dead_letter = _make_dead_letter(state, resource, sentences.describe_keep_after_partial_deletion(because))
        return CleanupReported(dead_letter.state, 0)
    keeps.remember(state, resource)
    for _ in resource.cleanups_left:
        _update_outcome_counters(state, resource, KEPT)
    detail = sentences.describe_kept_by_handler(resource.cleanup.handler, because)
    resources.forget_kept_resource(state, resource, detail, Why(Cause.KEPT, reason=because))
    return _NO_CLEANUP_LEFT


def _is_partly_deleted(state: State, resource: Resource) -> bool:
    """Return True if an earlier cleanup of the resource has deleted its target, or the current one has begun to."""
    answer = state.answers.get(resource.key)
    has_begun = (answer is not None and answer.begun) or resource.key in state.batch_progress
    return has_begun or not set(resources.finished_step_outcomes(resource)) <= _DELETED_NOTHING


# -- References (I19) --------------------------------------------------------------------------------------------------


def _apply_reference_report(state: State, resource: Resource, current_claim: Claim, because: str) -> CleanupReported:
    """Apply the report that an attempt deleted nothing, because a row refers to one of the resource's targets."""
    if resource.key in state.kept.rows or resource.holds:
        # The keep or the hold came during the claim, and must go on protecting the file if the row is dropped.
        untouched = transitions.mark_nothing_deleted(state, resource)
        detail = sentences.describe_referenced(because)
        changed = _schedule_retry(state, untouched, current_claim, detail, failed=False)
        return CleanupReported(changed.state, changed.due_ms)
    return _leave_to_rows(state, resource, because)


def _leave_to_rows(state: State, resource: Resource, because: str) -> CleanupReported:
    """End all remaining cleanups of a resource, because a row refers to one of its targets.

    If a part of the resource is known to be deleted, make the cleanup a dead letter instead, so that an operator learns
    of it. An attempt that failed or got no answer is no such knowledge: every change of the leader can leave one.
    """
    if _is_partly_deleted(state, resource):
        dead_letter = _make_dead_letter(state, resource, sentences.describe_reference_after_partial_deletion(because))
        return CleanupReported(dead_letter.state, 0)
    places.forget_referenced(state, resource, because)
    return _NO_CLEANUP_LEFT


# -- Erasures (I20) ----------------------------------------------------------------------------------------------------


def _apply_erasure_report(
    state: State, resource: Resource, current_claim: Claim, outcome: CleanupOutcome, *, is_trashed: bool
) -> CleanupReported | None:
    """Count a successful attempt for an erasure. Return None if its cleanup is done, and else what became of it."""
    if is_trashed:
        resource = transitions.mark_possibly_deleted(state, resource, CleanupOutcome.DELETED)
        return CleanupReported(_make_dead_letter(state, resource, sentences.describe_trashed_not_erased()).state, 0)
    if outcome is ALREADY_GONE and erasure_ends.has_found_nothing(state, resource, current_claim):
        erasure_ends.end_with_leases(state, resource, ErasureEnd.NOT_FOUND)
        resources.forget(state, resource, sentences.describe_nothing_to_erase())
        return _NO_CLEANUP_LEFT
    if not erasure_ends.remove_keeps_if_last_step(state, resource):
        because = sentences.describe_keeps_left()
        has_deleted = outcome is CleanupOutcome.DELETED
        return _schedule_unfinished_cleanup(state, resource, ReportResult.GOES_ON, because, 0, begun=has_deleted)
    erasure_ends.count_step(state, resource)
    return None


def _put_off_erasure(state: State, resource: Resource, because: Sentence, *, is_untouched: bool) -> CleanupReported:
    """End the claim of a marked resource that a row or its handler holds, and ask again later."""
    if is_untouched:
        resource = transitions.mark_nothing_deleted(state, resource)
    is_first_answer, due_ms = _store_handler_answer(state, resource, AnswerKind.NOT_YET, because, 0)
    changed = transitions.retry_later(
        state, resource, due_ms=due_ms, failures=resource.failures, error=sentences.NOTHING
    )
    if is_first_answer:
        state.emit_and_store_resource_event(EventType.CLEANUP_POSTPONED, resource, because)
    return CleanupReported(changed.state, due_ms)


# -- After a restore (I9) ----------------------------------------------------------------------------------------------
# After the backup was taken, the old cluster may have finished cleaning a resource, and a holder may have created a
# new resource with the same name. If the restored resource's cleanup had already begun, that holder cannot lease it. So
# the holder's data is protected in two other ways:
#
# - Before a later cleanup runs, the first cleanup's handler is consulted again, because it may keep or postpone the
#   whole resource.
# - If the executor finds a target that differs from what the earlier attempts left, the cleanup becomes a dead letter.
#   An operator who retries that dead letter consents to the deletion.


def mark_restored(state: State) -> None:
    """Flag the restored resources whose cleanups had already begun, so that their targets are checked again.

    This does nothing unless cleanups are still suspended after a restore (the quarantine).
    """
    if not state.features.restored_steps or quarantine.wait_left_ms(state) is None:
        return
    states = (ResourceState.DUE, ResourceState.DEAD_LETTER)
    waiting = (state.generations.after((name, each), 0) for name in state.namespaces for each in states)
    for resource in map(state.resources.get_by_generation, sorted(chain.from_iterable(waiting))):
        if resource.claims:
            # None, because the backup does not show how many batches of rows were deleted after it.
            row_batches.record_batches_used_by_claim(state, resource, None)
            _recheck_first_step_if_restored(state, transitions.mark_restored(state, resource, restored=True))


def _recheck_first_step_if_restored(state: State, resource: Resource) -> Resource:
    """Return a resource that was restored from a backup to its first cleanup, before any later cleanup runs.

    The reason is that the first cleanup's handler may decide to keep or postpone the whole resource. The resource is
    reset only while it is due, so a dead letter stays at its failed cleanup until it is retried.
    """
    if not (resource.restored and resource.step and resource.state is ResourceState.DUE):
        return resource
    state.answers.discard(resource.key)
    return transitions.restart_at_first_step(state, resource)


# -- Operators' verdicts -----------------------------------------------------------------------------------------------


def apply_operator_decision(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Apply an operator's decision about a cleanup.

    Refuse it if the resource has changed since the operator read it.
    """
    if operation.generation not in (0, resource.generation) or operation.revision not in (0, resource.revision):
        return Refused(
            Reason.RESOURCE_CHANGED,
            f"resource {resource.name!r} has changed since it was read: it is {resource.state}; "
            "check it again before you retry",
            "resource",
            metadata=(("generation", str(resource.generation)), ("revision", str(resource.revision))),
        )
    if resource.erasure_id and operation.verdict not in (OperatorVerdict.RETRY, OperatorVerdict.NOW):
        return erasure_marks.build_cancel_first_refusal(resource)
    if operation.target is not None:
        return _retry_with_new_target(state, operation, resource, operation.target)
    match operation.verdict:
        case OperatorVerdict.RETRY:
            return _retry_now(state, resource, operation.actor, operation.reason)
        case OperatorVerdict.NOW:
            return resources.end_grace(state, operation, resource)
        case OperatorVerdict.DISCARD:
            return _discard_dead_letter(state, operation, resource)
        case OperatorVerdict.DONE | OperatorVerdict.ABANDONED:
            return _mark_done_or_abandoned(state, operation, resource)


def _discard_dead_letter(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Give up a failed cleanup, and forget its resource without deleting anything."""
    if resource.state is not ResourceState.DEAD_LETTER:
        return _build_not_dead_letter_refusal(resource)
    if refusal := _check_operator_may_remove(state, resource):
        return refusal
    state.emit_and_store_resource_event(
        EventType.CLEANUP_DISCARDED, resource, sentences.from_operation(operation.reason), holder=operation.actor
    )
    resources.record_abandoned_cleanups(state, resource, Why(Cause.DISCARDED, operation.actor, operation.reason))
    resources.forget(state, resource, sentences.describe_discarded(operation.actor))
    return ResourceChanged(resource.revision + 1, ResourceState.DEAD_LETTER)


def _retry_with_new_target(
    state: State, operation: SettleCleanup, resource: Resource, target: str
) -> ResourceChanged | Refused:
    """Point the cleanup at a new target and retry it.

    Refuse while an earlier attempt may still affect the old target.
    """
    old = resource.cleanup
    if old is None or old.target == target or not _can_retry(state, resource):
        return _retry_now(state, resource, operation.actor, operation.reason)
    if resource.erasure_id:  # The old target would stay, and be called erased.
        return erasure_marks.build_cancel_first_refusal(resource)
    embargo = state.embargoes.get(resource.key)
    embargo_until_ms = 0 if embargo is None else embargo.until_ms
    late_until_ms = max(resources.late_attempts_end_ms(state, resource), embargo_until_ms)
    if late_until_ms:
        why = (
            f"an earlier attempt may still delete {old.target!r}; retarget the cleanup once that is no longer possible"
        )
        return Refused(Reason.RESOURCE_BEING_CLEANED, why, "resource", max(1, late_until_ms - state.clock_ms))
    if refusal := _check_operator_may_remove(state, resource) or resources.check_target_available(state, target):
        return refusal
    if keeps.contains_kept(state, target):
        why = f"the new target {target!r} contains something that was kept; discard the cleanup instead"
        return Refused(Reason.CLEANUP_CONFLICT, why, "resource")
    moved = transitions.retarget(state, resource, replace(old, target=target))
    state.answers.discard(resource.key)
    reason = _truncate_error(sentences.describe_retargeted(old.target, target, operation.reason))
    return _retry_now(state, moved, operation.actor, reason)


def _can_retry(state: State, resource: Resource) -> bool:
    """Return True if the cleanup is a dead letter, or is waiting after an earlier attempt or a postponement."""
    is_waiting = resource.state is ResourceState.DUE and (resource.claims > 0 or resource.due_ms > state.clock_ms)
    return is_waiting or resource.state is ResourceState.DEAD_LETTER


def _retry_now(state: State, resource: Resource, actor: str, reason: str) -> ResourceChanged | Refused:
    """Retry a cleanup at an operator's request.

    A dead letter gets its full number of attempts again. A failed or postponed cleanup skips its remaining delay.
    """
    if not _can_retry(state, resource):
        return _build_not_dead_letter_refusal(resource)
    if resource.erasure_id and resource.was_renamed_to_keep:
        return erasure_marks.build_cancel_first_refusal(resource)
    changed = make_due_now(state, resource)
    state.emit_and_store_resource_event(
        EventType.CLEANUP_RETRIED, resource, sentences.from_operation(reason), holder=actor
    )
    return ResourceChanged(changed.revision, changed.state)


def make_due_now(state: State, resource: Resource) -> Resource:
    """Make a dead letter or a waiting cleanup due at once, because an operator wants it to run."""
    if resource.restored and sentences.is_recreated_error(resource.last_error):
        resource = transitions.mark_restored(state, resource, restored=False)
    return _recheck_first_step_if_restored(state, transitions.retry_now(state, resource))


def _build_not_dead_letter_refusal(resource: Resource) -> Refused:
    return Refused(
        Reason.NOT_DEAD_LETTER,
        f"the cleanup of {resource.name!r} is {resource.state}; only a dead letter can be retried or discarded",
        "resource",
        metadata=(("state", resource.state.value),),
    )


def _mark_done_or_abandoned(state: State, operation: SettleCleanup, resource: Resource) -> ResourceChanged | Refused:
    """Mark a cleanup as DONE or ABANDONED. If an attempt is running, defer the marking until the attempt's claim ends.

    The response reports the state CLAIMED as long as any attempt may still take effect, even an attempt that was
    reported as failed. However, if the marking makes the resource's next cleanup due at once, the response reports DUE.
    """
    if refusal := _check_operator_may_finish(state, resource):
        return refusal
    pending = PendingVerdict(resource.namespace, resource.name, operation.verdict, operation.actor, operation.reason)
    if resource.claim is None:
        reported_state = ResourceState.CLEANED if pending.verdict is OperatorVerdict.DONE else resource.state
        if resources.late_attempts_end_ms(state, resource):
            reported_state = ResourceState.CLAIMED
        detail = sentences.describe_verdict_given(pending.verdict, pending.reason)
        state.emit_and_store_resource_event(EventType.CLEANUP_FINISHED, resource, detail, holder=pending.actor)
        _apply_done_or_abandoned(state, resource, pending)
        if resource.key in state.resources:  # the resource has a further cleanup, which is due now
            reported_state = ResourceState.DUE
        return ResourceChanged(resource.revision + 1, reported_state)
    key = resource.key
    if state.pending_verdicts.get(key) == pending:
        return ResourceChanged(resource.revision, resource.state)  # repeating a decision changes nothing
    changed = transitions.await_verdict(state, resource)
    state.pending_verdicts.put(key, pending)
    detail = sentences.describe_verdict_pending(pending.verdict, pending.reason, resource.claim)
    state.emit_and_store_resource_event(EventType.CLEANUP_FINISHED, resource, detail, holder=pending.actor)
    return ResourceChanged(changed.revision, changed.state)


def _check_operator_may_finish(state: State, resource: Resource) -> Refused | None:
    """Return a refusal if an operator may not mark this resource's cleanup as done or abandoned, otherwise None."""
    if resource.state is ResourceState.LIVE:
        return Refused(
            Reason.RESOURCE_IN_USE,
            f"resource {resource.name!r} has {counted(len(resource.leases), 'lease')}: there is no cleanup to finish",
            "resource",
            metadata=(("leases", str(len(resource.leases))),),
        )
    if resource.state is ResourceState.ORPHANED:
        return Refused(
            Reason.NOT_DEAD_LETTER,
            f"the cleanup of {resource.name!r} is not due yet, and its holders may come back; "
            "to cancel the cleanup, forget the resource",
            "resource",
            metadata=(("state", resource.state.value),),
        )
    return _refuse_if_held(resource) or _refuse_if_attempted_before_restore(state, resource)


def _check_operator_may_remove(state: State, resource: Resource) -> Refused | None:
    """Return a refusal if an operator may not remove this unclaimed resource yet, otherwise None."""
    if not state.features.guarded_drops:
        return None
    return _refuse_if_held(resource) or _refuse_if_attempted_before_restore(state, resource)


def _refuse_if_held(resource: Resource, action: str = "finishing its cleanup") -> Refused | None:
    if not resource.holds:
        return None
    return Refused(
        Reason.HOLD_CONFLICT,
        f"resource {resource.name!r} is held ({resource.holds[0].id!r}); remove the hold before {action}",
        "resource",
    )


def _refuse_if_attempted_before_restore(state: State, resource: Resource) -> Refused | None:
    """Return a refusal if a cleanup attempt from before a recent restore may still be running, otherwise None.

    A restore cancels the claims, but cannot stop the attempts that the old cluster is running. So the refusal lasts
    until the wait after the restore (the quarantine) has ended.
    """
    left_ms = quarantine.wait_left_ms(state)
    if left_ms is None or not resource.claims or resource.drawn_in == state.incarnation:
        return None
    return Refused(
        Reason.RESOURCE_BEING_CLEANED,
        f"the cluster was restored, and an earlier attempt may still delete {resource.name!r}; finish it only after "
        "cleanups have been resumed and the wait after the restore is over",
        "resource",
        max(resources.BEING_CLEANED_RETRY_MS_MIN, left_ms),
        metadata=(("state", resource.state.value),),
    )


def _apply_done_or_abandoned(state: State, resource: Resource, pending: PendingVerdict) -> None:
    """Apply an operator's decision: forget the resource for "abandoned", or complete its current cleanup for "done"."""
    detail = sentences.describe_verdict_carried_out(pending.verdict, pending.reason, pending.actor)
    why = Why(Cause.FINISHED, pending.actor, pending.reason)
    if pending.verdict is OperatorVerdict.ABANDONED:
        resources.record_abandoned_cleanups(state, resource, why)
        resources.forget(state, resource, detail, actor=pending.actor)
        return
    outcome = CleanupOutcome.SETTLED if state.features.cleanup_outcomes else CleanupOutcome.UNREPORTED
    resources.extend_embargo_for_late_attempts(state, resource)
    ending = endings.build_ending_for_current_cleanup(resource, state.clock_ms, End.from_outcome(outcome), why)
    _complete_current_cleanup(state, resource, outcome, ending, detail)


# -- Forgetting --------------------------------------------------------------------------------------------------------
# An operator can remove a resource without cleaning it. If it has leases, this requires `force`, because the holders
# find out only at their next renewal. Any claim must end first, even a claim that a restore cancelled, because its
# attempt could delete the target of the next resource with this name.


def forget(state: State, operation: ForgetResource, resource: Resource) -> ResourceChanged | Refused:
    """Remove a resource from the cluster's records and end its leases, without deleting its target."""
    if refusal := _check_resource_may_be_forgotten(state, operation, resource):
        return refusal
    holder = state.leases[resource.leases[-1]].holder if resource.leases else ""
    resources.record_abandoned_cleanups(
        state, resource, Why(Cause.FORGOTTEN, operation.actor, operation.reason), holder=holder
    )
    for lease in [state.leases[lease_id] for lease_id in resource.leases]:
        if leases.has_session_ended(state, lease):
            ended = leases.build_ended_lease_from_session(state, lease)
            leases.remove_lease(state, lease, ended.reason, ended_ms=ended.ended_ms)
        else:
            leases.remove_lease(state, lease, EndReason.RESOURCE_FORGOTTEN)
    resources.forget(
        state, resource, sentences.describe_forgotten(operation.actor, operation.reason), actor=operation.actor
    )
    return ResourceChanged(resource.revision + 1, resource.state)


def _check_resource_may_be_forgotten(state: State, operation: ForgetResource, resource: Resource) -> Refused | None:
    """Return a refusal if the resource may not be forgotten now, otherwise None."""
    if operation.generation not in (0, resource.generation):
        return Refused(
            Reason.RESOURCE_NOT_FOUND,
            f"resource {resource.name!r} is in generation {resource.generation}, not {operation.generation}",
            "generation",
            metadata=(("generation", str(resource.generation)),),
        )
    if resource.erasure_id:
        return erasure_marks.build_cancel_first_refusal(resource)
    if resource.claim is not None:
        return Refused(
            Reason.RESOURCE_BEING_CLEANED,
            f"resource {resource.name!r} is being cleaned by {resource.claim.executor} "
            f"(attempt {resource.claim.attempt}); forget it after that attempt has ended",
            "resource",
            max(resources.BEING_CLEANED_RETRY_MS_MIN, resource.claim.deadline_ms - state.clock_ms),
            metadata=(("state", ResourceState.CLAIMED.value),),
        )
    if refusal := _refuse_if_held(resource, "forgetting it"):
        return refusal
    if resource.leases and not operation.force:
        return Refused(
            Reason.RESOURCE_IN_USE,
            f"resource {resource.name!r} has {counted(len(resource.leases), 'lease')}; "
            "use force to end its leases and forget it anyway",
            "force",
            metadata=(("leases", str(len(resource.leases))),),
        )
    return _check_operator_may_remove(state, resource)
