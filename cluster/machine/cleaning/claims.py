"""Grants a claim, which is the decision to delete, and ends a claim whose attempt was never reported.

A claim is refused for the first of these reasons that applies:
1. The resource has changed since the leader read it, or a guest protects its target.
2. The resource is not due: it is leased, kept, in its grace, waiting for a retry, claimed, or a dead letter.
3. The resource has a hold.
4. The cleanup's target is kept, or contains something that is kept, and the resource is not marked for erasure.
5. A stop applies: see `stopping`.
6. The sweep has a backlog, and the cluster has not enabled `Features.fair_sweep`.
7. The circuit breaker of the resource's handler is open.
"""

from garbagetruck.cluster.machine import backlog, keeping, references, refusals, resources, targets
from garbagetruck.cluster.machine.cleaning import breakers, completion, reports, retries, row_batches, stopping
from garbagetruck.cluster.machine.records import (
    DUE,
    EMBARGO_MS_MAX,
    LONG_CLAIM_MS_MAX,
    AnswerKind,
    Claim,
    CleanupOutcome,
    EventType,
    ReportResult,
    Resource,
    ResourceKey,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import ClaimCleanup
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, Reason, Refused
from garbagetruck.cluster.machine.state import State, transitions


def grant_claim(state: State, operation: ClaimCleanup) -> CleanupClaimed | Refused:
    """Grant the leader the exclusive right to attempt a resource's cleanup until a deadline, or return a refusal."""
    if operation.namespace not in state.namespaces.rows:
        return refusals.namespace_not_found(operation.namespace)
    sweep_behind = backlog.blocks_all_claims(state)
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
    has_deleted_rows = key in state.row_batch_progress.rows and row_batches.has_committed_row_batch(state, resource)
    # An earlier attempt has started deleting the target. So if the target is later found gone, the outcome must be
    # "deleted", even if the target looks unchanged at this claim.
    if has_begun or has_deleted_rows:
        transitions.mark_possibly_deleted(state, claimed, CleanupOutcome.DELETED)
    if answer and answer.kind is AnswerKind.NOT_YET:
        state.answers.pop(key)
    if operation.batches:
        row_batches.reserve_batches(state, resource, operation.batches)
    if operation.embargo_ms is not None:
        targets.on_claim_granted(state, resource, current_claim, operation.embargo_ms)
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
        return refusals.resource_not_found(operation.namespace, operation.resource)
    if resource.generation != operation.generation or resource.revision != operation.revision:
        return Refused(Reason.CLEANUP_NOT_DUE, f"resource {resource.name!r} changed since the claim was proposed")
    if state.guests and resources.has_guests(state, resource):
        return Refused(Reason.CLEANUP_NOT_DUE, f"another resource protects the target of {resource.name!r}")
    return _refuse_if_not_claimable(state, operation, resource, sweep_behind=sweep_behind)


def _refuse_if_not_claimable(
    state: State, operation: ClaimCleanup, resource: Resource, *, sweep_behind: bool
) -> Refused | None:
    """Return the refusal of this claim, or None if the resource may be claimed now."""
    if resource.state is not DUE or resource.due_ms > state.clock_ms:
        return Refused(Reason.CLEANUP_NOT_DUE, f"resource {resource.name!r} is {resource.state}, not due")
    assert not resource.leases, "a resource that is due must have no lease"
    assert resource.cleanup is not None, "a resource that is due must have a cleanup"
    if resource.holds:
        return Refused(Reason.HOLD_CONFLICT, f"resource {resource.name!r} is held: {resource.holds[0].reason}")
    target = resource.cleanup.target
    may_be_kept = state.keeps.rows and not resource.erasure_id
    if may_be_kept and (keeping.is_kept(state, target) or keeping.contains_kept(state, target)):
        return Refused(Reason.CLEANUP_NOT_DUE, f"the target of {resource.name!r} is kept, or contains something kept")
    if stops := stopping.find_stops(state, resource):
        return stopping.build_blocked_claim_refusal(state, resource, stops)
    if sweep_behind:
        # The brakes have not counted all expiries yet, so a brake may still engage and protect this orphan.
        return Refused(Reason.SWEEP_BEHIND, "the cluster is still processing expired leases", retry_after_ms=0)
    claim_ms_max = LONG_CLAIM_MS_MAX if state.features.long_claims else state.bounds.claim_ms_max
    if not 0 < operation.duration_ms <= claim_ms_max:
        return Refused(Reason.INVALID_ARGUMENT, f"duration_ms: must be from 1 to {claim_ms_max}")
    if operation.embargo_ms is not None and not 0 < operation.embargo_ms <= EMBARGO_MS_MAX:
        return Refused(Reason.INVALID_ARGUMENT, f"embargo_ms: must be from 1 to {EMBARGO_MS_MAX}")
    return breakers.refuse_if_breaker_open(state, resource.cleanup.handler) if state.breakers.rows else None


def may_commit_row_batch(state: State, key: ResourceKey, token: int) -> bool:
    """Return True if the cleanup that was claimed with this token may commit another row batch.

    The claim must still be current. Also, nothing may have blocked the cleanup since the claim, such as a hold, a
    pause, a brake or an operator's decision.
    """
    resource = state.resources.get(key)
    if resource is None or resource.claim is None or resource.claim.token != token:
        return False
    return not (resource.holds or key in state.pending_verdicts or stopping.find_stops(state, resource))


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
        completion.apply_done_or_abandoned(state, resource, pending)
    else:
        resource = reports.record_possible_deletion(state, resource, current_claim, unanswered=True)
        retries.mark_for_auto_retry(state, retries.retry_or_dead_letter(state, resource, current_claim, error))
    references.finish_keep_after_claim(state, resource.key)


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
    resource = reports.record_possible_deletion(state, resource, current_claim, unanswered=True)
    pending = state.pending_verdicts.discard(resource.key)
    if pending is None:
        retries.retry_or_dead_letter(
            state,
            resource,
            current_claim,
            sentences.describe_claim_cancelled_by_restore(current_claim),
            not_before_ms=current_claim.deadline_ms + 1,
        )
    else:
        retries.make_dead_letter(
            state,
            resource,
            sentences.describe_cancelled_claim_with_verdict(current_claim, pending.actor, pending.verdict),
        )
    if resource.key in state.kept.rows:
        targets.on_attempt_unconfirmed(state, resource, current_claim)
        references.finish_keep_after_claim(state, resource.key)
