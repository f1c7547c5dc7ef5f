"""Decides which cleanups a brake delays, and for how long at most. Nothing here changes the state."""

from garbagetruck.cluster.machine.holders.brakes import brake_scopes, departures, fleet, scale_ins
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.records import EndReason, Namespace, Resource
from garbagetruck.cluster.machine.state import State


def applies_to_orphan(state: State, orphan: Resource) -> bool:
    """Return True if an engaged brake would delay this orphan's cleanup. Whether a brake is engaged is not checked.

    Two conditions must hold: one of the orphan's leases expired, or may have expired, and the longest delay that brakes
    may impose on the orphan has not passed yet.
    """
    if not orphan.lost_a_lease:
        return False
    is_past_limit = 0 < latest_brake_delay_end_ms(state, orphan) <= state.clock_ms
    return not is_past_limit


def latest_brake_delay_end_ms(state: State, resource: Resource) -> int:
    """Return the time after which no brake may delay this orphan's cleanup, even if a brake engages again.

    Return 0 if there is no such time yet, for example because the resource still has leases.
    """
    if resource.ends is None or resource.leases:
        return 0
    return resource.orphaned_ms + state.grace_ms(resource) + state.namespaces[resource.namespace].brake_wait_ms_max


def delays_cleanups(state: State, namespace: Namespace, *, with_scale_ins: bool) -> bool:
    """Return True if the namespace's brake currently delays the cleanups of orphans on which a lease expired.

    Pass `with_scale_ins=False` for orphans that no missing holder can be using. A brake does not delay such orphans if
    it engaged because of a scale-in.
    """
    if namespace.cleanups_not_before_ms > state.clock_ms:
        return True
    if not namespace.brake_engaged:
        return False
    return with_scale_ins or not scale_ins.is_scaled_in(state, namespace.name, namespace.name)


def fleet_delays_cleanups(state: State, namespace: Namespace, *, with_scale_ins: bool) -> bool:
    """Return True if the cluster-wide brake currently delays cleanups in this namespace.

    Pass `with_scale_ins=False` for orphans that no missing holder can be using, as for `delays_cleanups`.
    """
    if not fleet.is_fleet_brake_active(state) or not namespace.brake.enabled:
        return False
    assert state.fleet is not None, "an active fleet brake must have a record in the state"
    if state.features.departures and not departures.get_loss_record(state, namespace.name).is_held:
        # A holder with a short TTL may have lost its lease here, and been forgotten, before the brake engaged.
        return with_scale_ins and state.fleet.engaged and state.features.lasting_losses
    if state.fleet.cleanups_not_before_ms > state.clock_ms:
        return True
    return with_scale_ins or not scale_ins.is_scaled_in(state, FLEET, namespace.name)


def may_engage(state: State, namespace: Namespace) -> bool:
    """Return True if expiries that are due but not yet processed could engage a brake on this namespace.

    The cluster-wide brake also counts holders that have stopped renewing but whose leases have not expired yet. So one
    more expiry, in any namespace that it covers, may be enough to engage it.
    """
    if not namespace.brake.enabled:
        return False
    name = namespace.name
    if state.fleet is not None and state.fleet.settings.enabled:
        unswept_names = {each for each, _ in state.timers.due_lanes(state.clock_ms)}.union(state.draining.ids)
        return any(_has_unprocessed_holder_expiry(state, each) for each in unswept_names)
    losses_max = len(state.expired_holders.get(name, ())) + state.renewers_with_leases.get(name, 0)
    losses_max += len(state.idle_losses)
    return losses_max >= namespace.brake.holders_min and _has_unprocessed_holder_expiry(state, name)


def _has_unprocessed_holder_expiry(state: State, name: str) -> bool:
    """Return True if the namespace has an unprocessed lease or session expiry that a brake could count."""
    if not state.renewers_with_leases.get(name) or not brake_scopes.can_brake_engage(state.namespaces[name]):
        return False
    # Only the oldest ended session has to be checked, because no further session expires until the leases of the
    # sessions that ended earlier have been removed.
    ended = state.draining.oldest(name)
    has_expired = ended is not None and ended.reason is EndReason.EXPIRED
    return has_expired or state.timers.next_due((name, True), state.clock_ms) is not None
