"""Decides when an erasure is complete, and records how it ended: see `erasing`.

Invariants (I20):
- A resource counts as erased only once each of its cleanups, in order, has succeeded under a claim that was made for
  the erasure. An ordinary attempt may have used the trash, or left old versions.
- The keeps, and the leases that were set aside, last until then.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine import keeping, leasing, resources
from garbagetruck.cluster.machine.cleaning import answers, retries
from garbagetruck.cluster.machine.cleaning.answers import NO_CLEANUP_LEFT
from garbagetruck.cluster.machine.records import (
    ALREADY_GONE,
    AnswerKind,
    Cause,
    Claim,
    CleanupOutcome,
    EndedErasure,
    EndReason,
    Erasure,
    ErasureEnd,
    EventType,
    ReportResult,
    Resource,
    Why,
    sentences,
    was_target_found,
)
from garbagetruck.cluster.machine.records.outcomes import CleanupReported
from garbagetruck.cluster.machine.records.sentences import Sentence
from garbagetruck.cluster.machine.state import State, transitions


def describe_cause(state: State, resource: Resource) -> Why:
    """Return what the history says about a cleanup of a marked resource."""
    erasure = state.erasures[resource.key]
    return Why(Cause.ERASED, erasure.actor, erasure.reason)


def is_made_for_erasure(resource: Resource, claim: Claim) -> bool:
    return 0 < resource.erasure_id < claim.token


def has_found_nothing(state: State, resource: Resource, claim: Claim) -> bool:
    """Return True if the target, which this attempt has found gone, has left no trace anywhere."""
    was_never_seen = resource.if_gone is ALREADY_GONE and not was_target_found(claim.identity)
    return state.erasures[resource.key].must_find and was_never_seen


def remove_keeps_if_last_step(state: State, resource: Resource) -> bool:
    """End the keeps if the current cleanup completes the erasure. Return False if there are too many for one entry."""
    is_last = state.erasures[resource.key].steps_erased == resource.step == len(resource.cleanups) - 1
    return not is_last or keeping.remove_some_for_erasure(state, resource)


def count_step(state: State, resource: Resource) -> None:
    """Record that the current cleanup has succeeded under a claim that was made for the erasure."""
    erasure = state.erasures[resource.key]
    if erasure.steps_erased == resource.step:
        state.erasures.put(erasure.key, replace(erasure, steps_erased=resource.step + 1, must_find=False))


def is_complete(state: State, resource: Resource) -> bool:
    return state.erasures[resource.key].steps_erased == len(resource.cleanups)


def end_erasure(state: State, resource: Resource, how: ErasureEnd) -> Erasure:
    """Remove the record of a standing erasure, and return it. The caller removes the resource, or its mark."""
    erasure = state.erasures.pop(resource.key)
    ended = EndedErasure(
        id=erasure.id,
        namespace=erasure.namespace,
        name=erasure.name,
        actor=erasure.actor,
        reason=erasure.reason,
        targets=tuple(each.target for each in resource.cleanups),
        end=how,
        ended_ms=state.clock_ms,
        had_begun=not resource.is_intact and how is not ErasureEnd.NOT_FOUND,
    )
    state.ended_erasures.put(ended.id, ended)
    return erasure


def end_erasure_with_leases(state: State, resource: Resource, how: ErasureEnd) -> None:
    """End an erasure after which nothing can be leased any more, and the leases that it has set aside."""
    reason = EndReason.ERASED if how is ErasureEnd.ERASED else EndReason.RESOURCE_FORGOTTEN
    for lease_id in end_erasure(state, resource, how).set_aside:
        leasing.remove_lease(state, state.leases[lease_id], reason)


def apply_erasure_report(
    state: State, resource: Resource, current_claim: Claim, outcome: CleanupOutcome, *, is_trashed: bool
) -> CleanupReported | None:
    """Count a successful attempt for an erasure. Return None if its cleanup is done, and else what became of it."""
    if is_trashed:
        resource = transitions.mark_possibly_deleted(state, resource, CleanupOutcome.DELETED)
        return CleanupReported(
            retries.make_dead_letter(state, resource, sentences.describe_trashed_not_erased()).state, 0
        )
    if outcome is ALREADY_GONE and has_found_nothing(state, resource, current_claim):
        end_erasure_with_leases(state, resource, ErasureEnd.NOT_FOUND)
        resources.forget(state, resource, sentences.describe_nothing_to_erase())
        return NO_CLEANUP_LEFT
    if not remove_keeps_if_last_step(state, resource):
        because = sentences.describe_keeps_left()
        has_deleted = outcome is CleanupOutcome.DELETED
        return answers.schedule_unfinished_cleanup(state, resource, ReportResult.GOES_ON, because, 0, begun=has_deleted)
    count_step(state, resource)
    return None


def put_off_erasure(state: State, resource: Resource, because: Sentence, *, is_untouched: bool) -> CleanupReported:
    """End the claim of a marked resource that a row or its handler holds, and ask again later."""
    if is_untouched:
        resource = transitions.mark_nothing_deleted(state, resource)
    is_first_answer, due_ms = answers.store_handler_answer(state, resource, AnswerKind.NOT_YET, because, 0)
    changed = transitions.retry_later(
        state, resource, due_ms=due_ms, failures=resource.failures, error=sentences.NOTHING
    )
    if is_first_answer:
        state.emit_and_store_resource_event(EventType.CLEANUP_POSTPONED, resource, because)
    return CleanupReported(changed.state, due_ms)
