"""Records the holders that go missing, and those that return."""

from itertools import takewhile

from garbagetruck.base.kinds import HEARTBEAT, LeaseKind
from garbagetruck.cluster.machine.holders.brakes import brake_scopes, departures, fleet, idle_holders, releasing
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.records import TOKEN_COUNTER_BITS, EventType, Lease, Namespace, Session, sentences
from garbagetruck.cluster.machine.state import State, kinds


def is_timer(state: State, lease: Lease) -> bool:
    """Return True if the lease is meant to expire, so that its expiry does not indicate a missing holder."""
    return kinds.is_unrenewed(state, lease)


def record_lease_expiry(state: State, lease: Lease, kind: LeaseKind) -> None:
    """Record that one of a holder's leases just expired, so that the brakes count the holder as missing.

    The holder is not counted if it went silent on its own long ago, or if `_is_unrenewed_since_restore` applies.

    This function does not engage a brake. The sweep calls `engaging.evaluate_namespace_brake` afterwards, once for the
    whole group of expiries.
    """
    if state.doubts.rows and _is_unrenewed_since_restore(state, lease):
        return
    silent_since_ms = departures.record_lease_expiry(state, lease) if state.features.departures else None
    if silent_since_ms is not None:
        if kind is HEARTBEAT and _was_silent_holder_overlooked(state, lease, silent_since_ms):
            _reengage_for_overlooked_holder(state, lease.namespace)
        if departures.went_silent_alone(state, lease):
            return
    recent = state.expired_holders.setdefault(lease.namespace, {})
    recent.pop(lease.holder, None)  # reinsert the holder, to keep the dict ordered by expiry time
    recent[lease.holder] = state.clock_ms
    record_missing_holder(state, lease.namespace, lease.holder)


def _is_unrenewed_since_restore(state: State, lease: Lease) -> bool:
    """Return True if the lease was restored from a backup, and its holder has not renewed since the restore.

    While the cleanups of restored resources need an operator's approval, the brakes ignore the expiry of such a lease.
    The need for approval already protects the resources.
    """
    doubt = state.doubts.get(lease.namespace)
    if doubt is None or not state.features.doubt_replaces_brakes:
        return False
    is_from_backup = lease.token >> TOKEN_COUNTER_BITS < doubt.before_incarnation
    return is_from_backup and departures.has_no_contact_since_restore(state, departures.last_renewal_ms(state, lease))


def on_session_overdue(state: State, session: Session) -> None:
    """Record that a session just became overdue, so that the brakes count its holder as missing.

    The brakes are evaluated afterwards, by `after_missed_heartbeats` or by the sweep.
    """
    departures.record_silence(
        state, (session.namespace, session.holder), state.last_heartbeat_ms(session), has_stream=True
    )
    record_missing_holder(state, session.namespace, session.holder)


def record_missing_holder(state: State, name: str, holder: str) -> None:
    """Add this holder to the missing holders that the currently engaged brakes are waiting for."""
    if name in state.brake_missing:
        _add_awaited_holder(state, state.brake_missing[name], holder)
    if not fleet.is_fleet_brake_active(state):
        return
    is_fleet_engaged = brake_scopes.engaged_since_ms(state, FLEET) is not None
    if is_fleet_engaged and state.namespaces[name].brake.enabled:
        _add_awaited_holder(state, state.fleet_missing, (name, holder))
    if state.features.departures:
        fleet.set_held_by_fleet_brake(state, name, is_held=True)


def _add_awaited_holder[K](state: State, missing: dict[K, None], holder: K) -> None:
    """Add a holder to a brake's set of missing holders, unless the set has reached its size limit."""
    if len(missing) < brake_scopes.AWAITED_MAX or not state.features.missing_holders_bound:
        missing[holder] = None


def is_waiting_for_holders(state: State, namespace_name: str) -> bool:
    """Return True if the namespace's brake or the cluster-wide brake is waiting for missing holders to return.

    Only then does a renewal have to call `on_holder_returned`. Usually no brake is waiting.
    """
    return namespace_name in state.brake_missing or (bool(state.fleet_missing) and state.features.fleet_renewals)


def on_holder_returned(state: State, name: str, holder: str) -> None:
    """Record that a holder is alive, because it acquired or renewed a lease, or opened a session.

    The holder no longer counts as missing, which may release the namespace's brake.
    """
    if recent := state.expired_holders.get(name):
        recent.pop(holder, None)
    if state.fleet_missing:
        state.fleet_missing.pop((name, holder), None)
    if state.exits.rows:
        state.exits.discard((name, holder))
    if state.idle_losses.rows:
        state.idle_losses.discard((name, holder))
    if holder in state.brake_missing.get(name, ()):
        del state.brake_missing[name][holder]
        releasing.release_if_holders_returned(state, name)


def forget_old_expiries(state: State, namespace: Namespace) -> None:
    """Forget the lease expiries that are older than the time window of the namespace's brake."""
    recent = state.expired_holders.get(namespace.name, {})
    oldest_ms = state.clock_ms - namespace.brake.window_ms
    for holder in list(takewhile(lambda each: recent[each] <= oldest_ms, recent)):
        del recent[holder]
        departures.forget_exit(state, (namespace.name, holder))


def on_namespace_deleted(state: State, name: str) -> None:
    """Remove all of the brakes' records about a namespace that is being deleted."""
    for holder in state.renewers.get(name, ()):
        state.timer_renewers.discard((name, holder))
    for by_namespace in (state.expired_holders, state.brake_missing, state.renewers, state.renewers_with_leases):
        by_namespace.pop(name, None)
    state.lost_with_leases.pop(name, None)
    state.renewed_leases.pop(name, None)
    state.fleet_missing = {key: None for key in state.fleet_missing if key[0] != name}
    state.brake_reviews.discard(name)
    departures.forget_namespace(state, name)
    idle_holders.forget_namespace(state, name)


def _was_silent_holder_overlooked(state: State, lease: Lease, heard_ms: int) -> bool:
    """Return True if the lease's holder had already stopped renewing, unnoticed, when a brake was released.

    Only brakes that were released because new holders had replaced the missing ones are considered. Such a brake can
    overlook a holder whose long TTL has not expired yet. `heard_ms` is the time of the holder's last renewal.
    """
    replaced_ms = max(departures.get_loss_record(state, scope).replaced_ms for scope in (lease.namespace, FLEET))
    if not replaced_ms or heard_ms > replaced_ms:
        return False
    was_known_to_be_silent = state.features.silence_waits and heard_ms + lease.ttl_ms < replaced_ms
    return not was_known_to_be_silent


def _reengage_for_overlooked_holder(state: State, name: str) -> None:
    """Engage a namespace's brake again, because a silent holder was overlooked when a brake was last released.

    The brake then waits until every missing holder has returned, because there is no recorded total of holders to
    compare the missing ones with.
    """
    if not brake_scopes.can_brake_engage(state.namespaces[name]):
        return
    reason = sentences.describe_brake_engaged_again()
    state.brake_missing[name] = {}
    brake_scopes.mark_engaged(state, name, reason, known=0)
    state.emit(EventType.BRAKE_ENGAGED, name, detail=reason)
