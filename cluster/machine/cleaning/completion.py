"""Records the end of one cleanup, and goes on to the resource's next cleanup, or removes the resource.

Invariants:
- If any step of a resource was skipped because of a keep, the resource finally ends as forgotten, and never as cleaned.
- The size of a cleanup is the sum of the bytes that its attempts reported. If a report is missing, it is the size that
  was observed for a claim, or unknown.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine import resources, targets
from garbagetruck.cluster.machine.cleaning import counters, erasure_ends, row_batches
from garbagetruck.cluster.machine.cleaning.answers import NO_CLEANUP_LEFT
from garbagetruck.cluster.machine.records import (
    ALREADY_GONE,
    BYTES_MAX,
    KEPT,
    Cause,
    Claim,
    Cleaned,
    CleanupOutcome,
    ErasureEnd,
    Event,
    EventType,
    Outcomes,
    Resource,
    Steps,
    Tombstone,
    TrashTimes,
    Why,
    endings,
    overall_outcome,
    sentences,
)
from garbagetruck.cluster.machine.records.endings import End, Ending
from garbagetruck.cluster.machine.records.operations import OperatorVerdict, PendingVerdict
from garbagetruck.cluster.machine.records.outcomes import CleanupReported
from garbagetruck.cluster.machine.records.sentences import Sentence
from garbagetruck.cluster.machine.state import State, transitions


def record_target_gone(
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
    if key in state.row_batch_progress.rows:
        detail = sentences.describe_report(
            current_claim, sentences.describe_deleted_rows(state.row_batch_progress[key])
        )
    pending = state.pending_verdicts.discard(key) if state.pending_verdicts.rows else None
    if outcome is ALREADY_GONE:
        answer = state.answers.rows.get(key)
        had_begun = answer is not None and answer.begun
        outcome = CleanupOutcome.DELETED if had_begun else resource.if_gone
    if outcome and resource.interrupted is None:
        counters.update_outcome_counters(state, resource, outcome)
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
        counters.update_byte_counters(state, ending)
    remaining = complete_current_cleanup(state, resource, outcome, ending, detail, token=current_claim.token)
    if remaining is None:
        return NO_CLEANUP_LEFT
    if pending is not None and pending.verdict is OperatorVerdict.ABANDONED:
        apply_done_or_abandoned(state, remaining, pending)
    return CleanupReported(remaining.state, remaining.due_ms)


def _total_removed_bytes(resource: Resource, last_bytes: int | None) -> int | None:
    """Return the total bytes that all attempts at the current cleanup removed.

    If the amount of any attempt is unknown, return the size of the target before the attempts instead.
    """
    if resource.removed_bytes is None or last_bytes is None:
        return resource.seen_bytes
    return min(resource.removed_bytes + last_bytes, BYTES_MAX)


def trash_expiry_times(resource: Resource, until_ms: int) -> TrashTimes:
    """Return, for each of the resource's cleanups so far, the time until which its target stays in a trash.

    `until_ms` is that time for the current cleanup. Return an empty tuple if none of the targets is in a trash.
    """
    earlier_times = resource.trash[: resource.step] or (0,) * resource.step
    times = (*earlier_times, until_ms)
    return times if any(times) else ()


def complete_current_cleanup(
    state: State, resource: Resource, outcome: CleanupOutcome, ending: Ending, detail: Sentence, *, token: int = 0
) -> Resource | None:
    """Record the resource's current cleanup as done.

    Return the resource with its next cleanup due, or None if this was the last cleanup and the resource was removed.
    """
    actor = ending.actor if ending.cause is Cause.FINISHED else ""
    trash_until_ms = ending.trash_until_ms
    # A file that `keep_as` renamed is not listed as a deletion, because the history lists the keep of its new name.
    is_listed = not (resource.kept_as and resource.moved_away and outcome is ALREADY_GONE)
    if state.row_batch_progress.rows and resource.interrupted is None:
        ending = row_batches.append_deleted_row_count(state, resource, ending)
        state.row_batch_progress.discard(resource.key)
    if (resource.interrupted is None and is_listed) or outcome is CleanupOutcome.DELETED:
        state.endings.append(ending)
    if resource.interrupted is not None:
        state.answers.discard(resource.key)
        return transitions.resume_step(state, resource)
    trash = trash_expiry_times(resource, trash_until_ms) if resource.trash or trash_until_ms else ()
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
        erasure_ends.end_erasure_with_leases(state, resource, ErasureEnd.ERASED)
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


def apply_done_or_abandoned(state: State, resource: Resource, pending: PendingVerdict) -> None:
    """Apply an operator's decision: forget the resource for "abandoned", or complete its current cleanup for "done"."""
    detail = sentences.describe_verdict_carried_out(pending.verdict, pending.reason, pending.actor)
    why = Why(Cause.FINISHED, pending.actor, pending.reason)
    if pending.verdict is OperatorVerdict.ABANDONED:
        record_abandoned_cleanups(state, resource, why)
        resources.forget(state, resource, detail, actor=pending.actor)
        return
    outcome = CleanupOutcome.SETTLED if state.features.cleanup_outcomes else CleanupOutcome.UNREPORTED
    targets.on_cleanup_given_up(state, resource)
    ending = endings.build_ending_for_current_cleanup(resource, state.clock_ms, End.from_outcome(outcome), why)
    complete_current_cleanup(state, resource, outcome, ending, detail)


def record_abandoned_cleanups(state: State, resource: Resource, why: Why, *, holder: str = "") -> None:
    """Record in the history that an operator has abandoned the resource's remaining cleanups.

    If the resource is permanent, the cleanups are recorded as kept instead. One that only protects has none to record.
    """
    if resource.only_protects:
        return
    outcome = End.KEPT if resource.key in state.kept.rows else End.ABANDONED
    for ending in endings.build_endings_for_remaining_cleanups(resource, state.clock_ms, outcome, why, holder=holder):
        state.endings.append(row_batches.append_deleted_row_count(state, resource, ending))
