"""The rules for resources that *only protect*: those that a reader creates for a file that only rows hold (I19).

Such a resource owns its target, so that a dropped row has to wait for the reader: see `references/dropped_rows.py`. If
another resource has the target already, as a reader's of another tenant may, the new one is a *guest*, and does not own
it.

Invariants:
- Its cleanup never runs. It never becomes due, and it ends without a fingerprint or a row in the history.
- A lease that only protects never changes what an existing resource would delete.
- It becomes an ordinary resource only through a keep, or an acquire that names its cleanup in the ordinary way.
- It is forgotten when its last lease and hold end, unless a holder may still be reading (I1). That is so if a renewed
  lease has expired, or somebody else has released a lease. It then stays for as long as an ordinary orphan would be
  left alone: for its grace, and while a brake applies. Its `due_ms` is the end of that wait, or 0 without one.
- While a target has a guest, no cleanup that overlaps it is claimed, and no resource takes a target that overlaps it.
- One exception is a writer whose lease a restore has lost. It takes its own target back, and the resources that
  only protect that target are its guests from then on.
- An erasure takes its target in the same way. It ignores the tickets and long timers of guests in its own namespace.
- A guest never has a cleanup that runs. No guest comes once a cleanup may have deleted the target.
"""

from collections.abc import Collection

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine import erasure_marks, targets
from garbagetruck.cluster.machine.records import (
    ORPHANED,
    CleanupSpec,
    EventType,
    Lapse,
    LeaseEnds,
    Resource,
    ResourceKey,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.machine.state import State, transitions

BRAKE_CHECK_MS = 60_000
"""How often a resource that only protects, and stays because of a brake, checks whether the brake still applies."""
_WAITS_FOR_HOLDERS = frozenset({Wait.BRAKE, Wait.FLEET_BRAKE, Wait.SWEEP})

Cleanups = tuple[CleanupSpec, ...]


def needs_guest(state: State, operation: AcquireLease) -> bool:
    """Return True if a new resource for this acquire, which only protects, would be a guest."""
    assert operation.cleanup is not None, "an acquire that only protects must name its target"
    target = operation.cleanup.target
    if target in state.guests:
        return True
    owner = _find_owner(state, target)
    return owner is not None and owner.is_intact


def _find_owner(state: State, target: str) -> Resource | None:
    generation = state.targets.owner(target)
    return None if generation is None else state.resources.get_by_generation(generation)


def find_protecting_owner(state: State, target: str) -> Resource | None:
    """Return the resource that owns this target, if that resource only protects."""
    owner = _find_owner(state, target)
    return owner if owner is not None and owner.only_protects else None


def make_guests_of_other_owners(state: State, key: ResourceKey, cleanups: Cleanups) -> None:
    """Make guests of the resources, other than `key`, that own one of these targets and only protect it."""
    for each in cleanups:
        owner = find_protecting_owner(state, each.target)
        if owner is not None and owner.key != key:
            transitions.set_guest(state, owner, is_guest=True)


def has_guests(state: State, resource: Resource) -> bool:
    """Return True if a guest protects something that the resource's remaining cleanups would delete."""
    targets = (each.target for each in resource.cleanups_left if state.overlaps_guest(each.target))
    if not resource.erasure_id:
        return any(targets)
    return any(
        target not in state.guests or any(_delays_erasure(state, each, resource) for each in list_guests(state, target))
        for target in targets
    )


def _delays_erasure(state: State, guest: Resource, marked: Resource) -> bool:
    """Return False only for a guest in the erasure's namespace that has nothing but tickets and long timers."""
    if guest.namespace != marked.namespace or guest.holds or not guest.leases:
        return True
    if guest.relied_on_by_program_until_ms > state.clock_ms:
        return True
    return any(erasure_marks.finishes_first(state, state.leases[each]) for each in guest.leases)


def list_guests(state: State, target: str) -> list[Resource]:
    return [state.resources[key] for key in sorted(state.guests.get(target, ()))]


def list_holding(state: State, target: str) -> list[Resource]:
    """Return the resources through which a target is held: its owner and its guests, if they have holds."""
    owner = targets.find_ownership(state, target).owner
    return [each for each in (owner, *list_guests(state, target)) if each is not None and each.holds]


def may_take_back(state: State, operation: AcquireLease, target: str) -> bool:
    """Return True if the acquire replaces a writer's lost lease, and only readers or holds have its target."""
    if not operation.lost_generation or operation.only_protects or state.places.find_around(target) is None:
        return False
    owner = _find_owner(state, target)
    return target in state.guests if owner is None else owner.only_protects


def clear_way_for_writer(state: State, operation: AcquireLease, requested: Cleanups) -> None:
    """Make guests of the other resources whose targets the acquire takes back. Its own resource is then no guest."""
    key = (operation.namespace, operation.resource)
    for target in (each.target for each in requested if may_take_back(state, operation, each.target)):
        owner = _find_owner(state, target)
        if owner is not None and owner.key != key:
            transitions.set_guest(state, owner, is_guest=True)
        if key in state.guests.get(target, ()):
            transitions.set_guest(state, state.resources[key], is_guest=False)


def covers_same_target(operation: AcquireLease, resource: Resource, requested: Cleanups) -> bool:
    """Return True if either the request or the resource only protects a target, and the other one has that target.

    Their cleanups then do not conflict, however else they differ.
    """
    if operation.only_protects:
        return _has_target_of(resource.cleanups, requested[0])
    return resource.only_protects and _has_target_of(requested, resource.cleanups[0])


def _has_target_of(cleanups: Cleanups, other: CleanupSpec) -> bool:
    return any(each.target == other.target for each in cleanups)


def choose_new_cleanups(state: State, operation: AcquireLease, resource: Resource, requested: Cleanups) -> Cleanups:
    """Return the cleanups that an acquire gives to an existing resource, if one of the two only protects.

    The result is empty if the resource stays as it is. Otherwise the request decides whether it only protects.
    """
    if operation.only_protects:
        lacks_target = resource.cleanup is None and resource.key not in state.kept
        return requested if lacks_target else ()
    if requested and not _has_target_of(requested, resource.cleanups[0]):
        return resource.cleanups  # The root has moved, and the resource goes on with its old target, like any other.
    return requested


def end_last_lease(state: State, resource: Resource, ends: LeaseEnds | None, grace_ends_ms: int) -> None:
    """End the last lease of a resource that only protects, and forget the resource unless it is still needed."""
    due_ms = grace_ends_ms if may_still_be_read(state, resource, ends) else 0
    orphan = transitions.end_last_lease(state, resource, ends, None, grace_ms=resource.grace_ms, due_ms=due_ms)
    forget_if_unused(state, orphan)


def may_still_be_read(state: State, resource: Resource, ends: LeaseEnds | None) -> bool:
    """Return True if a holder whose lease has ended in one of these ways may be reading the file all the same."""
    is_relied_on = ends is not None and ends.relied_until_ms > state.clock_ms
    return is_relied_on or resource.lapse > Lapse.TIMER


def end_protection(state: State, orphan: Resource, stops: Collection[Wait]) -> None:
    """End the wait for a holder that may still be reading, or prolong it if one of the `stops` is a brake."""
    if not orphan.first_due_ms:
        # The brakes decide only after all timers of this batch, so look again in a later one.
        transitions.prolong_protection(state, orphan, state.clock_ms + 1)
    elif not _WAITS_FOR_HOLDERS.isdisjoint(stops):
        transitions.prolong_protection(state, orphan, state.clock_ms + BRAKE_CHECK_MS)
    else:
        transitions.set_grace_end(state, orphan, 0)
        forget_if_unused(state, state.resources[orphan.key])


def forget_if_unused(state: State, resource: Resource) -> None:
    """Forget a resource that only protects, if it has no lease and no hold, and waits for no holder."""
    if resource.state is ORPHANED and not resource.holds and not resource.due_ms:
        transitions.remove(state, "forget", resource)
        state.emit(EventType.RESOURCE_FORGOTTEN, *resource.key, detail=sentences.describe_only_protected())
