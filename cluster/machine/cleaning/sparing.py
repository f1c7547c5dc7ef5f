"""Ends cleanups without deleting, because their target is kept (I14) or a row refers to it (I19)."""

from garbagetruck.cluster.machine import keeping, references, resources
from garbagetruck.cluster.machine.cleaning import answers, completion, counters, retries, verdicts
from garbagetruck.cluster.machine.cleaning.answers import NO_CLEANUP_LEFT
from garbagetruck.cluster.machine.records import KEPT, Cause, Claim, CleanupOutcome, Resource, Why, endings, sentences
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.operations import KeepCleanup, PostponeCleanup
from garbagetruck.cluster.machine.records.outcomes import CleanupReported, Reason, Refused
from garbagetruck.cluster.machine.state import State, transitions

_DELETED_NOTHING = frozenset({CleanupOutcome.ALREADY_GONE, KEPT})


def skip_kept_cleanup(state: State, operation: KeepCleanup, resource: Resource) -> CleanupReported | Refused:
    """End a due cleanup without deleting anything.

    There are four possible causes: the target was made permanent, a row refers to it, the handler asks to keep the
    whole resource, or the cluster was restored from a backup and the cleanup had already been done before the restore.
    """
    if refusal := answers.refuse_if_resource_changed(state, operation, resource) or verdicts.refuse_if_held(resource):
        return refusal
    assert resource.cleanup is not None, "a resource that is due must have a cleanup"
    if resource.erasure_id and (operation.is_referenced or operation.whole):
        seen = (resource.generation, resource.revision)
        return answers.postpone(state, PostponeCleanup(*resource.key, *seen, operation.because, 0), resource)
    if operation.is_referenced:
        return _leave_to_rows(state, resource, answers.truncate_error(operation.because))
    if operation.whole:
        return keep_whole_resource(state, resource, answers.truncate_error(operation.because))
    if resource.interrupted is None:
        if resource.erasure_id or not keeping.is_kept(state, resource.cleanup.target):
            return Refused(
                Reason.CLEANUP_NOT_DUE, f"the target of {resource.name!r} is not kept, so its cleanup cannot be skipped"
            )
        counters.update_outcome_counters(state, resource, KEPT)
    ending = endings.build_ending_for_current_cleanup(resource, state.clock_ms, End.KEPT, endings.KEPT)
    remaining = completion.complete_current_cleanup(state, resource, KEPT, ending, sentences.NOTHING)
    return NO_CLEANUP_LEFT if remaining is None else CleanupReported(remaining.state, remaining.due_ms)


def keep_whole_resource(state: State, resource: Resource, because: str) -> CleanupReported:
    """Make the resource permanent at its handler's request, and skip all of its remaining cleanups.

    If a part of the resource was already deleted, make the cleanup a dead letter instead, for an operator to decide.
    """
    assert resource.cleanup is not None, "a resource that its handler asks to keep must have a cleanup"
    if _is_partly_deleted(state, resource):
        dead_letter = retries.make_dead_letter(state, resource, sentences.describe_keep_after_partial_deletion(because))
        return CleanupReported(dead_letter.state, 0)
    keeping.remember(state, resource, is_by_handler=True)
    for _ in resource.cleanups_left:
        counters.update_outcome_counters(state, resource, KEPT)
    detail = sentences.describe_kept_by_handler(resource.cleanup.handler, because)
    resources.forget_kept_resource(state, resource, detail, Why(Cause.KEPT, reason=because))
    return NO_CLEANUP_LEFT


def _is_partly_deleted(state: State, resource: Resource) -> bool:
    """Return True if an earlier cleanup of the resource has deleted its target, or the current one has begun to."""
    answer = state.answers.get(resource.key)
    has_begun = (answer is not None and answer.begun) or resource.key in state.row_batch_progress
    return has_begun or not set(resources.finished_step_outcomes(resource)) <= _DELETED_NOTHING


def apply_reference_report(state: State, resource: Resource, current_claim: Claim, because: str) -> CleanupReported:
    """Apply the report that an attempt deleted nothing, because a row refers to one of the resource's targets."""
    if resource.key in state.kept.rows or resource.holds:
        # The keep or the hold came during the claim, and must go on protecting the file if the row is dropped.
        untouched = transitions.mark_nothing_deleted(state, resource)
        detail = sentences.describe_referenced(because)
        changed = retries.schedule_retry(state, untouched, current_claim, detail, failed=False)
        return CleanupReported(changed.state, changed.due_ms)
    return _leave_to_rows(state, resource, because)


def _leave_to_rows(state: State, resource: Resource, because: str) -> CleanupReported:
    """End all remaining cleanups of a resource, because a row refers to one of its targets.

    If a part of the resource is known to be deleted, make the cleanup a dead letter instead, so that an operator learns
    of it. An attempt that failed or got no answer is no such knowledge: every change of the leader can leave one.
    """
    if _is_partly_deleted(state, resource):
        dead_letter = retries.make_dead_letter(
            state, resource, sentences.describe_reference_after_partial_deletion(because)
        )
        return CleanupReported(dead_letter.state, 0)
    references.forget_referenced(state, resource, because)
    return NO_CLEANUP_LEFT
