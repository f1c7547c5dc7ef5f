"""Decides when an erasure is complete, and records how it ended: see `erasures`.

Invariants (I20):
- A resource counts as erased only once each of its cleanups, in order, has succeeded under a claim that was made for
  the erasure. An ordinary attempt may have used the trash, or left old versions.
- The keeps, and the leases that were set aside, last until then.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine.keeping import keeps
from garbagetruck.cluster.machine.leasing import leases
from garbagetruck.cluster.machine.records import (
    ALREADY_GONE,
    Cause,
    Claim,
    EndedErasure,
    EndReason,
    Erasure,
    ErasureEnd,
    Resource,
    Why,
    was_target_found,
)
from garbagetruck.cluster.machine.state import State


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
    return not is_last or keeps.remove_some_for_erasure(state, resource)


def count_step(state: State, resource: Resource) -> None:
    """Record that the current cleanup has succeeded under a claim that was made for the erasure."""
    erasure = state.erasures[resource.key]
    if erasure.steps_erased == resource.step:
        state.erasures.put(erasure.key, replace(erasure, steps_erased=resource.step + 1, must_find=False))


def is_complete(state: State, resource: Resource) -> bool:
    return state.erasures[resource.key].steps_erased == len(resource.cleanups)


def end(state: State, resource: Resource, how: ErasureEnd) -> Erasure:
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


def end_with_leases(state: State, resource: Resource, how: ErasureEnd) -> None:
    """End an erasure after which nothing can be leased any more, and the leases that it has set aside."""
    reason = EndReason.ERASED if how is ErasureEnd.ERASED else EndReason.RESOURCE_FORGOTTEN
    for lease_id in end(state, resource, how).set_aside:
        leases.remove_lease(state, state.leases[lease_id], reason)
