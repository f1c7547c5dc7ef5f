"""Applies `erase` and its cancellation (I20).

An erasure is a *mark* on a resource. A thing that has no resource, because it is kept, untracked or in a trash, gets
one for the purpose. The marked resource is cleaned like any other, except that it has no grace, that keeps, tickets and
long timers do not protect it, and that its handlers are told to leave no copy.

`erasure_marks` has what the mark means for other calls, and `erasure_ends` decides when the erasure is complete.

Invariants:
- A marked resource ends only as erased, or as not found. Whatever would keep or forget it is refused, or makes it wait.
- A mark removes nothing from the state. So as long as the resource is intact, a cancellation leaves what there would
  have been without the erasure.
- An erasure never ends a keep of another namespace, or one that its caller cannot have meant.
"""

from msgspec.structs import replace

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine import erasure_marks
from garbagetruck.cluster.machine.cleaning import cleanups, erasure_ends, obstacles
from garbagetruck.cluster.machine.cleaning.obstacles import Obstacle
from garbagetruck.cluster.machine.holders import lockouts
from garbagetruck.cluster.machine.keeping import keeps
from garbagetruck.cluster.machine.lost_writes import doubts
from garbagetruck.cluster.machine.records import (
    DEAD_LETTER,
    DUE,
    LIVE,
    ORPHANED,
    PLACE_ENDED_HOLD,
    AnswerKind,
    CleanupSpec,
    Erasure,
    ErasureEnd,
    EventType,
    LeaseEnds,
    Resource,
    ResourceKey,
    Tombstone,
    endings,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import CancelErasure, EraseResource
from garbagetruck.cluster.machine.records.outcomes import ErasureChanged, Reason, Refused
from garbagetruck.cluster.machine.resources import protections, resources
from garbagetruck.cluster.machine.state import State, transitions
from garbagetruck.cluster.machine.targets import stores

_ENDED_BY_MARK = frozenset({Wait.KEPT, Wait.CONTAINS_KEPT, Wait.NO_CLEANUP, Wait.SWEEP})
"""The reasons to wait that a dry run leaves out, because they pass, or do not apply to a marked resource."""


def _get_key(operation: EraseResource | CancelErasure) -> ResourceKey:
    return (operation.namespace, operation.resource)


# -- Checking a request ------------------------------------------------------------------------------------------------


def check_erasure(state: State, operation: EraseResource) -> Refused | None:
    """Return the refusal of this erasure, or None if it would be accepted. This changes nothing."""
    resource = state.resources.get(_get_key(operation))
    if operation.generation != (0 if resource is None else resource.generation):
        return Refused(Reason.RESOURCE_CHANGED, f"resource {operation.resource!r} has changed; look again", "resource")
    if resource is not None and (refusal := _check_resource(state, resource)):
        return refusal
    if resource is not None and resource.erasure_id:
        return None
    own = () if resource is None else resource.cleanups
    if not (own or operation.cleanups):
        why = f"resource {operation.resource!r} has no cleanup, so the cluster cannot erase it; name its path or URL"
        return Refused(Reason.CLEANUP_CONFLICT, why, "resource")
    if operation.is_listed and (resource is None or not _is_plainly_temporary(state, resource)):
        why = f"resource {operation.resource!r} is permanent, or may be, at least in part; to erase it, name it"
        return Refused(Reason.CLEANUP_CONFLICT, why, "resource", metadata=(("kept", "yes"),))
    lacks_targets = resource is None or not own or resource.is_guest
    if lacks_targets and (refusal := _check_new_targets(state, operation, own or operation.cleanups)):
        return refusal
    of_any_name = operation.is_by_path and (resource is None or not own or resource.only_protects)
    return keeps.check_erasure(state, _get_key(operation), own or operation.cleanups, of_any_name=of_any_name)


def _check_resource(state: State, resource: Resource) -> Refused | None:
    if resource.was_renamed_to_keep:
        why = f"`keep_as` has given resource {resource.name!r} another path, so erase that path"
        return Refused(Reason.CLEANUP_CONFLICT, why, "resource", metadata=(("kept", "yes"),))
    if resource.key in state.pending_verdicts:
        assert resource.claim is not None, "a verdict is pending only during a claim"
        why = f"an operator has finished the cleanup of {resource.name!r}; erase it once its last attempt is over"
        return Refused(
            Reason.RESOURCE_BEING_CLEANED, why, "resource", max(1, resource.claim.deadline_ms - state.clock_ms)
        )
    return None


def _is_plainly_temporary(state: State, resource: Resource) -> bool:
    """Return True if the resource's cleanups would delete all of its targets anyway, once its leases and holds end."""
    if not state.will_be_cleaned(resource) or doubts.is_in_doubt(state, resource):
        return False
    return not keeps.list_kept_fingerprints(state, resource.cleanups)


def _check_new_targets(state: State, operation: EraseResource, wanted: tuple[CleanupSpec, ...]) -> Refused | None:
    """Return a refusal unless the resource may come to own these targets. An embargo does not stand in its way."""
    for each in wanted:
        has_only_reader = protections.find_protecting_owner(state, each.target) is not None
        if not has_only_reader and (refusal := resources.check_target_unowned(state, each.target)):
            return refusal
        if keeps.namespaces_keeping(state, each.target) - {operation.namespace}:
            return keeps.build_other_namespace_refusal(each.target)
    return None


def foresee_obstacles(state: State, operation: EraseResource) -> list[Obstacle]:
    """Return what the erasure would wait for, as far as the state knows. `check_erasure` must have accepted it."""
    resource = state.resources.get(_get_key(operation))
    if resource is not None and resource.erasure_id:
        return list(obstacles.explain_obstacles(state, resource, sweep_behind=False))
    if resource is None:
        resource = transitions.build_orphan(state, _get_key(operation), operation.cleanups, generation=0)
    first = _list_leases_that_finish_first(state, resource)
    marked = replace(
        resource,
        state=LIVE if first else DUE,
        leases=first,
        due_ms=0,
        ends=resource.ends or LeaseEnds(),
        only_protects=False,
        erased_in=state.incarnation,
        erasure_id=1,
    )
    found = obstacles.explain_obstacles(state, marked, sweep_behind=False)
    return [each for each in found if each.kind not in _ENDED_BY_MARK]


def _list_leases_that_finish_first(state: State, resource: Resource) -> tuple[str, ...]:
    return tuple(each for each in resource.leases if erasure_marks.finishes_first(state, state.leases[each]))


# -- Marking -----------------------------------------------------------------------------------------------------------


def erase(state: State, operation: EraseResource) -> ErasureChanged | Refused:
    """Mark a resource for erasure. If it is marked already, ask again at once for whatever the erasure waits for."""
    if refusal := check_erasure(state, operation):
        return refusal
    key = _get_key(operation)
    if key not in state.erasures:
        _mark(state, operation)
    resource = doubts.approve_cleanup_if_in_doubt(state, state.resources[key])
    if resource.state is DEAD_LETTER or (resource.state is DUE and resource.due_ms > state.clock_ms):
        cleanups.make_due_now(state, resource)
    elif resource.state is ORPHANED and resource.due_ms <= state.clock_ms:
        resources.make_orphan_due(state, resource)
    return ErasureChanged(resource.erasure_id, resource.name)


def _mark(state: State, operation: EraseResource) -> None:
    key = _get_key(operation)
    earlier = state.resources.get(key) or state.tombstones.get(key)
    resource = earlier if isinstance(earlier, Resource) else transitions.create_for_erasure(state, key)
    given = () if resource.cleanups else operation.cleanups
    protections.make_guests_of_other_owners(state, key, resource.cleanups or given)
    if resource.is_guest:
        resource = transitions.set_guest(state, resource, is_guest=False)
    first = _list_leases_that_finish_first(state, resource)
    finishing = frozenset(first)
    erasure = Erasure(
        id=state.issue_fencing_token(),
        namespace=resource.namespace,
        name=resource.name,
        actor=operation.actor,
        reason=operation.reason,
        requested_ms=state.clock_ms,
        may_be_folder=operation.may_be_folder or not given,
        must_find=operation.must_find and not isinstance(earlier, Resource),
        kept_fingerprints=keeps.list_kept_fingerprints(state, resource.cleanups or given),
        set_aside=tuple(each for each in resource.leases if each not in finishing),
        has_given_cleanups=bool(given),
        kept=state.kept.discard(key),
        only_protected=resource.only_protects,
        erased_in=resource.erased_in,
        earlier_deletion=earlier.number if isinstance(earlier, Tombstone) else 0,
    )
    state.erasures.put(key, erasure)
    state.blocked.discard(key)
    _drop_wait_for_handler(state, key)
    due_ms = resources.grace_ends_ms(state, replace(resource, erasure_id=erasure.id), state.clock_ms)
    marked = transitions.mark_for_erasure(state, resource, erasure.id, given, first, due_ms)
    detail = sentences.from_operation(operation.reason)
    state.emit_and_store_resource_event(EventType.ERASURE_REQUESTED, marked, detail, holder=operation.actor)
    stores.record_handler_use(state, given)
    lockouts.place_awaited_hold(state, key)


def _drop_wait_for_handler(state: State, key: ResourceKey) -> None:
    """Drop a handler's "not yet", which was the answer to another question than the one that is asked next."""
    answer = state.answers.get(key)
    if answer is not None and answer.kind is AnswerKind.NOT_YET and not answer.begun:
        state.answers.pop(key)


# -- Cancelling --------------------------------------------------------------------------------------------------------


def check_cancellation(state: State, operation: CancelErasure) -> Refused | None:
    """Return the refusal of this cancellation, or None if it would be accepted. This changes nothing."""
    resource = state.resources.get(_get_key(operation))
    if resource is None or not resource.erasure_id:
        return Refused(Reason.RESOURCE_NOT_FOUND, f"no erasure of {operation.resource!r} is waiting", "thing")
    if resource.erasure_id != operation.erasure_id:
        return Refused(Reason.RESOURCE_CHANGED, f"resource {resource.name!r} has changed; look again", "resource")
    if resource.claim is not None:
        return Refused(
            Reason.RESOURCE_BEING_CLEANED,
            f"an attempt to erase {resource.name!r} is running, and cannot be stopped; if it fails, cancel again",
            "resource",
            resources.BEING_CLEANED_RETRY_MS_MIN,
            metadata=(("erasure", "yes"), ("state", resource.state.value)),
        )
    return None


def cancel(state: State, operation: CancelErasure) -> ErasureChanged | Refused:
    """Remove a resource's mark. If a part may be deleted already, leave a dead letter for an operator to decide."""
    if refusal := check_cancellation(state, operation):
        return refusal
    resource = state.resources[_get_key(operation)]
    detail = sentences.from_operation(operation.reason)
    state.emit_and_store_resource_event(EventType.ERASURE_CANCELLED, resource, detail, holder=operation.actor)
    if resource.is_intact:
        _give_back(state, resource, erasure_ends.end(state, resource, ErasureEnd.CANCELLED))
    else:
        erasure_ends.end_with_leases(state, resource, ErasureEnd.CANCELLED)
        error = sentences.describe_erasure_cancelled_late()
        state.answers.discard(resource.key)
        doubts.update_index(state, transitions.cancel_begun_erasure(state, resource, error))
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
    resource = doubts.update_index(state, transitions.cancel_erasure(state, resource, unmarked))
    if resource.leases or resource.holds or state.will_be_cleaned(resource):
        return
    if resource.only_protects:
        protections.forget_if_unused(state, resource)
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
        is_waiting = protections.may_still_be_read(state, unmarked, unmarked.ends)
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
