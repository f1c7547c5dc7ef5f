"""Applies the report of an attempt: its target is gone, it has failed, it goes on, or it has deleted nothing.

If a target is found to be gone, the outcome depends on what is known about earlier attempts (I13): see
`record_possible_deletion`.
"""

from garbagetruck.cluster.machine import references, targets
from garbagetruck.cluster.machine.cleaning import (
    answers,
    breakers,
    completion,
    erasure_ends,
    retries,
    row_batches,
    sparing,
)
from garbagetruck.cluster.machine.cleaning.answers import NO_CLEANUP_LEFT, PROGRESS
from garbagetruck.cluster.machine.records import (
    ALREADY_GONE,
    TRASH_UNTIL_MS_MAX,
    Claim,
    CleanupOutcome,
    EventType,
    ReportResult,
    Resource,
    RowBatchReport,
    sentences,
    was_target_found,
)
from garbagetruck.cluster.machine.records.operations import ReportCleanup
from garbagetruck.cluster.machine.records.outcomes import CleanupReported, Reason, Refused
from garbagetruck.cluster.machine.records.sentences import Sentence
from garbagetruck.cluster.machine.state import State, transitions

GONE_OUTCOMES = {ReportResult.DONE: CleanupOutcome.DELETED, ReportResult.ALREADY_GONE: CleanupOutcome.ALREADY_GONE}
"""Maps each reported result which means that the target is gone to the cleanup outcome that is recorded for it."""
_BETWEEN_ROW_BATCHES = (ReportResult.GOES_ON, ReportResult.NOT_ATTEMPTED)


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
        targets.lift_embargo(state, resource, current_claim.token)
    if state.row_batch_progress.rows and (
        between := _apply_row_batch_report(state, operation, resource, current_claim)
    ):
        reported = between
    elif result in GONE_OUTCOMES:
        targets.on_attempt_succeeded(state, resource, current_claim)
        reported = _apply_target_gone_report(state, operation, resource, current_claim)
    else:
        reported = _apply_report_without_deletion(state, operation, resource, current_claim)
    if state.kept.rows and references.finish_keep_after_claim(state, resource.key):
        return NO_CLEANUP_LEFT
    return reported


def _apply_report_without_deletion(
    state: State, operation: ReportCleanup, resource: Resource, current_claim: Claim
) -> CleanupReported:
    """Apply a report that does not confirm the deletion: a failure, partial progress, a skipped attempt, or a keep."""
    result = operation.result
    error = sentences.from_operation(answers.truncate_error(operation.error))
    again_in_ms = answers.clamp_delay_ms(operation.again_in_ms)
    untouched = state.features.untouched_claims and _attempt_deleted_nothing(operation)
    is_keep_without_batches = result is ReportResult.KEEP and operation.batches is None
    if untouched or is_keep_without_batches:
        targets.lift_embargo(state, resource, current_claim.token)
    elif result in PROGRESS:
        resource = transitions.add_removed_bytes(state, resource, operation.removed_bytes)
    else:
        resource = record_possible_deletion(
            state, resource, current_claim, operation.removed_bytes, unanswered=operation.unanswered
        )
    if result is ReportResult.KEEP and resource.erasure_id:
        return erasure_ends.put_off_erasure(state, resource, error, is_untouched=untouched)
    if result is ReportResult.KEEP:
        # The handler has decided to keep the resource. That overrides any operator's decision ("done" or "abandoned")
        # that was waiting for this attempt to end.
        state.pending_verdicts.discard(resource.key)
        if operation.is_referenced:
            return sparing.apply_reference_report(state, resource, current_claim, error)
        return sparing.keep_whole_resource(state, resource, error)
    if untouched and resource.key not in state.pending_verdicts:
        resource = transitions.mark_nothing_deleted(state, resource)
    if result in PROGRESS:
        if not untouched:
            targets.on_attempt_unconfirmed(
                state, resource, current_claim, until_ms=state.deadline_after_ms(again_in_ms)
            )
        return answers.schedule_unfinished_cleanup(
            state, resource, result, error, again_in_ms, begun=not operation.put_off
        )
    if resource.key in state.pending_verdicts:
        return answers.record_report_with_pending_verdict(
            state, resource, current_claim, EventType.CLEANUP_FAILED, error
        )
    if result is ReportResult.NOT_ATTEMPTED:
        changed = retries.schedule_retry(state, resource, current_claim, error, failed=False)
        return CleanupReported(changed.state, changed.due_ms)
    return _apply_failure_report(state, operation, resource, current_claim, error)


def _apply_row_batch_report(
    state: State, operation: ReportCleanup, resource: Resource, current_claim: Claim
) -> CleanupReported | None:
    """Record the row batches that the attempt deleted, and schedule the next one if one should follow.

    Return None if no further row batch is scheduled. The caller then handles the report like any other.
    """
    batches = operation.batches
    if batches is None or not state.is_deleting_row_batches(resource):
        row_batches.record_batches_used_by_claim(
            state, resource, RowBatchReport() if _attempt_deleted_nothing(operation) else None
        )
        return None
    is_first = not row_batches.has_committed_row_batch(state, resource)
    row_batches.record_batches_used_by_claim(state, resource, batches)
    # Making the resource permanent removes its record, which is not allowed while it has a hold. So if the handler
    # wants to keep a held resource, the handler is called again after the hold ends.
    is_keep_deferred = operation.result is ReportResult.KEEP and bool(resource.holds)
    goes_on = operation.result in _BETWEEN_ROW_BATCHES or is_keep_deferred
    if not goes_on or resource.key in state.pending_verdicts:
        return None
    if batches.batches:
        rows = sentences.describe_deleted_rows(state.row_batch_progress[resource.key])
        answers.emit_progress_event(state, resource, current_claim, EventType.CLEANUP_GOES_ON, rows, is_first=is_first)
    return _schedule_next_row_batch(state, resource, current_claim, batches)


def _schedule_next_row_batch(
    state: State, resource: Resource, current_claim: Claim, batches: RowBatchReport
) -> CleanupReported:
    """End the current claim between two row batches, and make the cleanup due again immediately.

    If the attempt committed at least one row batch, the failure count is reset.
    """
    if batches.is_untouched:
        targets.lift_embargo(state, resource, current_claim.token)
        resource = transitions.mark_nothing_deleted(state, resource)
    else:
        resource = transitions.add_removed_bytes(state, resource, None)
        resource = transitions.mark_possibly_deleted(state, resource, CleanupOutcome.DELETED)
    if not batches.is_exact:
        targets.on_attempt_unconfirmed(state, resource, current_claim)
    state.answers.discard(resource.key)
    failures = 0 if batches.batches else resource.failures
    changed = transitions.retry_later(
        state, resource, due_ms=state.clock_ms, failures=failures, error=sentences.NOTHING
    )
    return CleanupReported(changed.state, changed.due_ms)


def _apply_failure_report(
    state: State, operation: ReportCleanup, resource: Resource, current_claim: Claim, error: Sentence
) -> CleanupReported:
    """Apply the report of a failed attempt: schedule a retry, or make the cleanup a dead letter."""
    result = operation.result
    not_before_ms = state.clock_ms + answers.clamp_delay_ms(operation.again_in_ms)
    are_commits_known = operation.batches is not None and operation.batches.is_exact
    if not (operation.untouched or are_commits_known):
        targets.on_attempt_unconfirmed(state, resource, current_claim)
    if result is ReportResult.FAILED_FOR_GOOD:
        changed = retries.make_dead_letter(state, resource, error)
    elif resource.erasure_id:  # An erasure outlasts any outage of its store.
        state.answers.discard(resource.key)
        changed = retries.schedule_retry(
            state, resource, current_claim, error, failed=True, not_before_ms=not_before_ms
        )
    else:
        changed = retries.retry_or_dead_letter(state, resource, current_claim, error, not_before_ms=not_before_ms)
    if not operation.of_target and (result is ReportResult.FAILED or operation.last):
        retries.mark_for_auto_retry(state, changed)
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
        if unfinished := erasure_ends.apply_erasure_report(
            state, resource, current_claim, outcome, is_trashed=is_trashed
        ):
            return unfinished
        earlier_trash_until_ms = 0
    elif must_erase and until_ms and not earlier_trash_until_ms and not _must_stay_in_trash(state, resource):
        return _schedule_erase_from_trash(state, resource, until_ms)
    if outcome is ALREADY_GONE:
        removed_bytes = None if earlier_trash_until_ms else 0
        because = answers.truncate_error(operation.error) if state.features.cleanup_notes else ""
        reported = completion.record_target_gone(
            state, resource, current_claim, outcome, earlier_trash_until_ms, removed_bytes, because=because
        )
    else:
        because = answers.truncate_error(operation.error) if state.features.trash_bypasses else ""
        reported = completion.record_target_gone(
            state, resource, current_claim, outcome, until_ms, operation.removed_bytes, because=because
        )
    if state.awaiting_revival and resource.cleanup is not None:
        retries.auto_retry_dead_letters(state, resource.cleanup.handler)
    return reported


def _must_stay_in_trash(state: State, resource: Resource) -> bool:
    """Return True if the current cleanup's target is in a place, where only an erasure skips the trash (I19)."""
    cleanup = resource.cleanup
    return state.features.undo_in_places and cleanup is not None and bool(state.places.find_around(cleanup.target))


def _schedule_erase_from_trash(state: State, resource: Resource, until_ms: int) -> CleanupReported:
    """Schedule another attempt, to permanently delete a target that the handler has just moved to its trash.

    This is needed if an operator ran `cleanup now` while the attempt was already running, because that command must not
    leave the target in the trash.
    """
    resource = transitions.mark_possibly_deleted(
        state, resource, CleanupOutcome.DELETED, completion.trash_expiry_times(resource, until_ms)
    )
    return answers.schedule_unfinished_cleanup(
        state, resource, ReportResult.GOES_ON, sentences.describe_trashed_before_erasure(), 0, begun=True
    )


def record_possible_deletion(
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
    return report.untouched and (only_asked_to_wait or report.result not in PROGRESS)
