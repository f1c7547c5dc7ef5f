"""Cancels an erasure, and gives the resource back what the mark has taken from it."""

from msgspec.structs import replace

from garbagetruck.cluster.machine import cleaning, lost_writes, refusals, resources
from garbagetruck.cluster.machine.erasing import checks
from garbagetruck.cluster.machine.records import (
    PLACE_ENDED_HOLD,
    Erasure,
    ErasureEnd,
    EventType,
    LeaseEnds,
    Resource,
    endings,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import CancelErasure
from garbagetruck.cluster.machine.records.outcomes import ErasureChanged, Reason, Refused
from garbagetruck.cluster.machine.state import State, transitions


def check_cancellation(state: State, operation: CancelErasure) -> Refused | None:
    """Return the refusal of this cancellation, or None if it would be accepted. This changes nothing."""
    resource = state.resources.get(checks.get_key(operation))
    if resource is None or not resource.erasure_id:
        return Refused(Reason.RESOURCE_NOT_FOUND, f"no erasure of {operation.resource!r} is waiting", "thing")
    if resource.erasure_id != operation.erasure_id:
        return Refused(Reason.RESOURCE_CHANGED, f"resource {resource.name!r} has changed; look again", "resource")
    if resource.claim is not None:
        return Refused(
            Reason.RESOURCE_BEING_CLEANED,
            f"an attempt to erase {resource.name!r} is running, and cannot be stopped; if it fails, cancel again",
            "resource",
            refusals.BEING_CLEANED_RETRY_MS_MIN,
            metadata=(("erasure", "yes"), ("state", resource.state.value)),
        )
    return None


def cancel(state: State, operation: CancelErasure) -> ErasureChanged | Refused:
    """Remove a resource's mark. If a part may be deleted already, leave a dead letter for an operator to decide."""
    if refusal := check_cancellation(state, operation):
        return refusal
    resource = state.resources[checks.get_key(operation)]
    detail = sentences.from_operation(operation.reason)
    state.emit_and_store_resource_event(EventType.ERASURE_CANCELLED, resource, detail, holder=operation.actor)
    if resource.is_intact:
        _give_back(state, resource, cleaning.end_erasure(state, resource, ErasureEnd.CANCELLED))
    else:
        cleaning.end_erasure_with_leases(state, resource, ErasureEnd.CANCELLED)
        error = sentences.describe_erasure_cancelled_late()
        state.answers.discard(resource.key)
        lost_writes.update_index(state, transitions.cancel_begun_erasure(state, resource, error))
        state.emit_and_store_resource_event(EventType.CLEANUP_DEAD_LETTER, resource, error)
    return ErasureChanged(operation.erasure_id, resource.name)


def _give_back(state: State, resource: Resource, erasure: Erasure) -> None:
    """Make an intact resource what it would be now if it had never been marked."""
    state.answers.discard(resource.key)
    if erasure.kept is not None:
        state.kept.put(resource.key, erasure.kept)
    if any(each.id == PLACE_ENDED_HOLD for each in resource.holds):
        others = tuple(each for each in resource.holds if each.id != PLACE_ENDED_HOLD)
        resource = transitions.change_holds(state, resource, others)
    unmarked = _copy_without_mark(state, resource, erasure)
    resource = lost_writes.update_index(state, transitions.cancel_erasure(state, resource, unmarked))
    if resource.leases or resource.holds or state.will_be_cleaned(resource):
        return
    if resource.only_protects:
        resources.forget_if_unused(state, resource)
    elif erasure.kept is not None:
        resources.forget_kept_resource(state, resource, sentences.describe_kept(erasure.kept.holder), endings.KEPT)
    else:
        resources.forget(state, resource, sentences.describe_no_cleanup())
        if (tombstone := state.deletions.get(erasure.earlier_deletion)) is not None:
            state.tombstones.put_and_evict(resource.key, tombstone, state.bounds.tombstones_max)


def _copy_without_mark(state: State, resource: Resource, erasure: Erasure) -> Resource:
    """Return the resource with everything that the mark has taken from it, and without what the mark has given."""
    leases = sorted((*resource.leases, *erasure.set_aside), key=lambda each: state.leases[each].token)
    unmarked = replace(
        resource,
        erasure_id=0,
        leases=tuple(leases),
        only_protects=erasure.only_protected and erasure.kept is None,
        erased_in=erasure.erased_in,
    )
    if erasure.has_given_cleanups:
        unmarked = replace(unmarked, cleanup=None, steps=None)
    if erasure.aside_ends is not None:
        unmarked = _add_ends_of_set_aside(unmarked, erasure, erasure.aside_ends)
    if leases:
        return replace(unmarked, orphaned_ms=0, due_ms=0, why=unmarked.why if unmarked.grace_ended else None)
    grace_ends_ms = resources.grace_ends_ms(state, unmarked, max(unmarked.orphaned_ms, unmarked.held_until_ms))
    if unmarked.only_protects:
        is_waiting = resources.may_still_be_read(state, unmarked, unmarked.ends)
    else:
        is_waiting = state.will_be_cleaned(unmarked)
    return replace(unmarked, due_ms=max(grace_ends_ms, state.clock_ms) if is_waiting else 0)


def _add_ends_of_set_aside(resource: Resource, erasure: Erasure, aside: LeaseEnds) -> Resource:
    """Return the resource as if it had seen the ends of the leases that were set aside."""
    own = resource.ends or LeaseEnds()
    was_last = erasure.aside_ended_ms >= resource.orphaned_ms
    ends = LeaseEnds(
        aside.last_holder if was_last else own.last_holder,
        own.expired or aside.expired,
        max(own.relied_until_ms, aside.relied_until_ms),
    )
    return replace(
        resource,
        ends=ends,
        why=erasure.aside_why if was_last and not resource.grace_ended else resource.why,
        orphaned_ms=max(resource.orphaned_ms, erasure.aside_ended_ms),
        in_use_until_ms=resource.relied_on_by_program_until_ms,
    )
