"""Engages and releases brakes, which pause cleanups while many holders are missing.

When most holders seem to die at the same time, the cause is probably the cluster or the network, and the holders may
still be using their resources. `mass_losses` counts the missing holders. An engaged brake waits until they return, an
operator releases it, or its time limit passes. If all of them are known to have exited (see `departures`), it waits
only for their replacements, and may let the cleanups of tickets and timers continue (see `scale_ins`).

Each namespace has a brake. There is also a cluster-wide *fleet* brake. It detects a few losses in each of many
namespaces, and missing holders whose leases have not expired yet because their TTLs are long. It pauses the cleanups
that follow a loss, and in the namespaces with missing holders also those of tickets and timers. A *loss* is the expiry
of a lease that its holder was expected to renew.

Invariants:
- A brake is evaluated in each sweep (pass over the due deadlines) that expires a lease. The fleet brake is also
  evaluated in each sweep that ends a grace. So the brakes are always evaluated before an orphan's cleanup can start.
- A loss after a long silence does not count if `cuts` found that the silence was not part of a network failure.
- Replacement holders never release a brake that is waiting for a silent holder (one that may still be running).
- A brake applies only to orphans on which a lease expired, or may have. A holder that released its lease no longer
  needs the resource.
"""

from collections.abc import Container
from itertools import takewhile
from typing import TypeVar

from msgspec.structs import replace

from garbagetruck.base.kinds import HEARTBEAT, HEARTBEAT_TTL_MS_MAX, LeaseKind
from garbagetruck.cluster.machine.holders.brakes import brake_scopes, departures, idle_holders, mass_losses, scale_ins
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET, are_too_many_holders_missing
from garbagetruck.cluster.machine.holders.brakes.mass_losses import MassLoss
from garbagetruck.cluster.machine.records import (
    TOKEN_COUNTER_BITS,
    EndReason,
    EventType,
    FleetBrake,
    Lease,
    Marked,
    Namespace,
    Resource,
    Session,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import SetFleetBrake
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.records.sentences import Sentence
from garbagetruck.cluster.machine.state import State, kinds

K = TypeVar("K")

RETURN_MS_MAX = 60_000
"""The longest time for which cleanups stay delayed after a brake is released, so that holders can return.

This cap is needed because the delay is based on the grace period, which could be as long as a month.
"""
REPLACED_CHECK_MS = 5_000
"""How often an engaged brake checks whether new holders have replaced its missing ones, in cluster time.

The check is rate-limited because it may have to read every session.
"""
FLEET_CHECK_MS = 1_000
"""How often the engaged cluster-wide brake checks whether its missing holders have returned, in cluster time."""


# -- Which cleanups a brake delays -------------------------------------------------------------------------------------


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
    it engaged because holders were shut down on purpose (a scale-in).
    """
    if namespace.cleanups_not_before_ms > state.clock_ms:
        return True
    if not namespace.brake_engaged:
        return False
    return with_scale_ins or not scale_ins.is_scaled_in(state, namespace.name, namespace.name)


def fleet_delays_cleanups(state: State, namespace: Namespace, *, with_scale_ins: bool) -> bool:
    """Return True if the cluster-wide brake currently delays cleanups in this namespace.

    Pass `with_scale_ins=False` for orphans that no missing holder can be using, as for `brakes.delays_cleanups`.
    """
    if not _is_fleet_brake_active(state) or not namespace.brake.enabled:
        return False
    assert state.fleet is not None, "an active fleet brake must have a record in the state"
    if state.features.departures and not departures.get_loss_record(state, namespace.name).is_held:
        # A holder with a short TTL may have lost its lease here, and been forgotten, before the brake engaged.
        return with_scale_ins and state.fleet.engaged and state.features.lasting_losses
    if state.fleet.cleanups_not_before_ms > state.clock_ms:
        return True
    return with_scale_ins or not scale_ins.is_scaled_in(state, FLEET, namespace.name)


def _is_fleet_brake_active(state: State) -> bool:
    """Return True if the cluster-wide brake is engaged, or was released so recently that it still delays cleanups."""
    fleet = state.fleet
    return fleet is not None and (fleet.engaged or fleet.cleanups_not_before_ms > state.clock_ms)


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


# -- Holders that go missing, and return -------------------------------------------------------------------------------


def is_timer(state: State, lease: Lease) -> bool:
    """Return True if the lease is meant to expire, so that its expiry does not indicate a missing holder."""
    return kinds.is_unrenewed(state, lease)


def known_renewing_holders(state: State, namespace_name: str) -> Container[str] | None:
    """Return the namespace's holders that are known to renew their leases.

    Return None if the cluster's feature level (the version that all nodes support) is too old to record such holders.
    """
    return state.renewers.get(namespace_name, ()) if state.features.renewers else None


def record_lease_expiry(state: State, lease: Lease, kind: LeaseKind) -> None:
    """Record that one of a holder's leases just expired, so that the brakes count the holder as missing.

    The holder is not counted if it went silent on its own long ago, or if `_is_unrenewed_since_restore` applies.

    This function does not engage a brake. The code that expires leases calls `brakes.evaluate_namespace_brake`
    afterwards, once for the whole group of expiries.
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
    _record_missing_holder(state, lease.namespace, lease.holder)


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


def record_overdue_session(state: State, session: Session) -> None:
    """Record that a session's heartbeats just became overdue, so that the brakes count its holder as missing.

    The caller must evaluate the brakes afterwards, with `brakes.evaluate_namespace_brake` and `evaluate_fleet_brake`.
    """
    departures.record_silence(
        state, (session.namespace, session.holder), state.last_heartbeat_ms(session), has_stream=True
    )
    _record_missing_holder(state, session.namespace, session.holder)


def _record_missing_holder(state: State, name: str, holder: str) -> None:
    """Add this holder to the missing holders that the currently engaged brakes are waiting for."""
    if name in state.brake_missing:
        _add_awaited_holder(state, state.brake_missing[name], holder)
    if not _is_fleet_brake_active(state):
        return
    is_fleet_engaged = brake_scopes.engaged_since_ms(state, FLEET) is not None
    if is_fleet_engaged and state.namespaces[name].brake.enabled:
        _add_awaited_holder(state, state.fleet_missing, (name, holder))
    if state.features.departures:
        _set_held_by_fleet_brake(state, name, is_held=True)


def _add_awaited_holder(state: State, missing: dict[K, None], holder: K) -> None:
    """Add a holder to a brake's set of missing holders, unless the set has reached its size limit."""
    if len(missing) < brake_scopes.AWAITED_MAX or not state.features.missing_holders_bound:
        missing[holder] = None


def is_waiting_for_holders(state: State, namespace_name: str) -> bool:
    """Return True if the namespace's brake or the cluster-wide brake is waiting for missing holders to return.

    Only then does a renewal have to call `record_holder_return`. Usually no brake is waiting.
    """
    return namespace_name in state.brake_missing or (bool(state.fleet_missing) and state.features.fleet_renewals)


def record_holder_return(state: State, name: str, holder: str) -> None:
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
        _release_if_holders_returned(state, name)


def _forget_old_expiries(state: State, namespace: Namespace) -> None:
    """Forget the lease expiries that are older than the time window of the namespace's brake."""
    recent = state.expired_holders.get(namespace.name, {})
    oldest_ms = state.clock_ms - namespace.brake.window_ms
    for holder in list(takewhile(lambda each: recent[each] <= oldest_ms, recent)):
        del recent[holder]
        departures.forget_exit(state, (namespace.name, holder))


def forget_namespace(state: State, name: str) -> None:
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


# -- How a brake engages -----------------------------------------------------------------------------------------------


def evaluate_namespace_brake(state: State, namespace_name: str) -> None:
    """Engage the namespace's brake if too many of its holders are missing.

    Each call counts all recent expiries, so call it once after expiring a group of leases, and not once per lease.
    """
    namespace = state.namespaces[namespace_name]
    _forget_old_expiries(state, namespace)
    if not namespace.brake.enabled:
        return
    if loss := _find_new_mass_loss(state, namespace_name):
        _engage_namespace_brake(state, namespace, loss)


def evaluate_fleet_brake(state: State, *, alarmed: bool) -> None:
    """Engage or release the cluster-wide brake as needed. Call this once after each pass that processes expiries.

    `alarmed` is True if a holder may have gone missing, or a grace period has ended. Only then can the brake engage.
    """
    if state.fleet is None or not state.fleet.settings.enabled:
        return
    may_have_mass_loss = alarmed and state.expired_holders
    if may_have_mass_loss and (loss := _find_new_mass_loss(state, FLEET)):
        _engage_fleet_brake(state, loss)
    if state.fleet.engaged:
        release_if_timed_out_or_replaced(state, FLEET)
        _release_fleet_brake_if_holders_returned(state, state.fleet)
        scale_ins.check_for_scale_in_if_due(state, FLEET)


def _find_new_mass_loss(state: State, scope: str) -> MassLoss | None:
    """Return the group of missing holders that should engage the brake or restart its time limit, or None."""
    if not _should_check_for_mass_loss(state, scope):
        return None
    for namespace in brake_scopes.counted_namespaces(state, scope):
        _forget_old_expiries(state, namespace)
    return mass_losses.find_mass_loss(state, scope)


def _should_check_for_mass_loss(state: State, scope: str) -> bool:
    """Return True if the brake should count its missing holders now.

    An engaged brake counts again only after its `window_ms` has passed, so that it reacts only to holders that have
    newly gone missing.
    """
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    if since_ms is None:
        return True
    return state.features.brake_time_limits and state.clock_ms >= since_ms + brake_scopes.window_ms(state, scope)


def _engage_namespace_brake(state: State, namespace: Namespace, loss: MassLoss) -> None:
    name = namespace.name
    lost = len(loss.lost)
    if loss.unheard:
        reason = sentences.describe_brake_engaged_by_silence(
            lost, loss.known, namespace.brake.window_ms, len(loss.unheard)
        )
    else:
        reason = sentences.describe_brake_engaged(lost, loss.known, namespace.brake.window_ms)
    # If the brake is already engaged, `_record_missing_holder` has recorded the missing holders.
    if name not in state.brake_missing:
        state.brake_missing[name] = dict.fromkeys(holder for _, holder in loss.holders)
    _start_checking_for_scale_in(state, name, loss)
    brake_scopes.mark_engaged(state, name, reason, loss.known)
    state.emit(EventType.BRAKE_ENGAGED, name, detail=reason)


def _engage_fleet_brake(state: State, loss: MassLoss) -> None:
    lost = len(loss.lost)
    reason = sentences.describe_fleet_brake_engaged(lost, loss.known, loss.missing - lost)
    # If the brake is already engaged, `_record_missing_holder` has recorded the missing holders.
    if brake_scopes.engaged_since_ms(state, FLEET) is None:
        state.fleet_missing = dict.fromkeys(loss.holders)
        _choose_namespaces_to_pause(state)
    _start_checking_for_scale_in(state, FLEET, loss)
    brake_scopes.mark_engaged(state, FLEET, reason, loss.known)
    state.emit(EventType.FLEET_BRAKE_ENGAGED, detail=reason)


def _start_checking_for_scale_in(state: State, scope: str, loss: MassLoss) -> None:
    """Start the periodic check of whether these missing holders were shut down on purpose: see `scale_ins`.

    A brake that was already engaged may not be waiting for all of these holders yet, so they are first added to the
    holders that it waits for.
    """
    if not state.features.scale_ins:
        return
    for name, holder in loss.unheard:
        if not brake_scopes.is_waiting_for(state, scope, (name, holder)):
            _record_missing_holder(state, name, holder)
    for key in loss.idle_exits:
        state.exits.put(key, Marked(*key))
    scale_ins.begin_scale_in_review(state, scope, loss.holders)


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


# -- How a brake ends --------------------------------------------------------------------------------------------------


def timeout_at_ms(state: State, scope: str) -> int:
    """Return when the engaged brake times out, or 0 if it is not engaged or has no time limit.

    The cluster-wide brake uses the longest time limit among the namespaces whose brake is enabled.
    """
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    if since_ms is None or not state.features.brake_time_limits:
        return 0
    namespaces = state.namespaces.values() if scope == FLEET else [state.namespaces[scope]]
    return since_ms + max((each.brake_wait_ms_max for each in namespaces if each.brake.enabled), default=0)


def release_if_timed_out_or_replaced(state: State, scope: str) -> None:
    """Release a brake if it has timed out, or if its missing holders have all exited and been replaced."""
    since_ms = brake_scopes.engaged_since_ms(state, scope)
    if since_ms is None:
        return
    if 0 < timeout_at_ms(state, scope) <= state.clock_ms:
        release(
            state,
            scope,
            sentences.describe_brake_timed_out(brake_scopes.count_awaited_holders(state, scope)),
            waits=False,
        )
    else:
        _release_if_holders_replaced(state, scope, since_ms)


def _release_if_holders_replaced(state: State, scope: str, since_ms: int) -> None:
    """Release the brake if all of its missing holders have exited, and enough new holders have replaced them."""
    missing = brake_scopes.count_awaited_holders(state, scope)
    all_may_have_exited = 0 < missing <= len(state.exits) and missing < brake_scopes.AWAITED_MAX
    if not all_may_have_exited:
        return
    losses = departures.get_loss_record(state, scope)
    if state.clock_ms < losses.checked_ms + REPLACED_CHECK_MS:
        return
    all_have_exited = all(departures.has_exited(state, key) for key in brake_scopes.awaited_holders(state, scope))
    if all_have_exited and departures.are_missing_holders_replaced(state, scope, since_ms):
        state.losses.put(scope, replace(losses, checked_ms=state.clock_ms, replaced_ms=state.clock_ms))
        release(state, scope, sentences.describe_holders_replaced(missing), returning=True)
    else:
        state.losses.put(scope, replace(losses, checked_ms=state.clock_ms))


def _release_if_holders_returned(state: State, name: str) -> None:
    """Release a namespace's brake if the holders that are still missing would be too few to engage it."""
    namespace = state.namespaces[name]
    missing = len(state.brake_missing[name])
    known = namespace.brake_known_holders
    is_needed = are_too_many_holders_missing(namespace.brake, missing, known) if known else missing > 0
    if not is_needed:
        release(state, name, sentences.describe_holders_returned(missing, known), returning=True)


def _release_fleet_brake_if_holders_returned(state: State, fleet: FleetBrake) -> None:
    """Release the cluster-wide brake if the holders that are still missing would be too few to engage it.

    The check has to sample sessions, so it runs at most once every `FLEET_CHECK_MS`.
    """
    if not fleet.engaged or state.clock_ms < fleet.checked_ms + FLEET_CHECK_MS:
        return
    missing = len(state.fleet_missing)
    silent = mass_losses.estimate_silent_holders(state)
    if are_too_many_holders_missing(fleet.settings, missing + silent, fleet.known_holders):
        state.fleet = replace(fleet, checked_ms=state.clock_ms)
    else:
        release(
            state,
            FLEET,
            sentences.describe_fleet_holders_returned(missing, fleet.known_holders, silent),
            returning=True,
        )


def release(state: State, scope: str, reason: Sentence, *, waits: bool = True, returning: bool = False) -> None:
    """Release a brake.

    If `waits` is set, cleanups stay delayed for the minimum grace, so that holders can lease their orphans again.
    `returning` means that the first of the missing holders have just come back. The delay then lasts at least the
    brake's `window_ms`, so that the other holders can come back too. `RETURN_MS_MAX` limits both delays.
    """
    if scope == FLEET and state.features.lasting_losses:
        _wait_for_forgotten_holders(state)
    _forget_missing_holders(state, scope)
    state.brake_reviews.discard(scope)
    wait_ms = _wait_after_release_ms(state, scope, waits=waits, returning=returning)
    brake_scopes.mark_released(state, scope, state.deadline_after_ms(wait_ms))
    event_type = EventType.FLEET_BRAKE_RELEASED if scope == FLEET else EventType.BRAKE_RELEASED
    state.emit(event_type, scope, detail=reason)


def _forget_missing_holders(state: State, scope: str) -> None:
    """Forget the missing holders that engaged the brake, so that they do not engage it again."""
    for namespace in brake_scopes.counted_namespaces(state, scope):
        state.expired_holders.pop(namespace.name, None)
    if scope == FLEET:
        state.fleet_missing.clear()
    else:
        state.brake_missing.pop(scope, None)
    for name, holder in list(state.exits):
        if scope in (FLEET, name):
            departures.forget_exit(state, (name, holder))


def _wait_after_release_ms(state: State, scope: str, *, waits: bool, returning: bool) -> int:
    """Return how long cleanups stay delayed after the brake is released.

    See `release` for the meaning of `waits` and `returning`.
    """
    namespaces = brake_scopes.counted_namespaces(state, scope)
    wait_ms = 0
    if waits:
        wait_ms = max((each.cleanup.grace_ms_min for each in namespaces), default=0)
    if not state.features.brake_time_limits:
        return wait_ms
    if returning:
        window_ms = max((each.brake.window_ms for each in namespaces), default=RETURN_MS_MAX)
        wait_ms = max(wait_ms, window_ms)
    return min(wait_ms, RETURN_MS_MAX)


# -- The fleet's settings, and the namespaces that it holds ------------------------------------------------------------


def set_fleet_brake(state: State, operation: SetFleetBrake) -> Acknowledged:
    """Change the settings of the cluster-wide brake.

    The first call creates the brake, with defaults for the settings that are not given.
    """
    current = state.fleet
    fleet = FleetBrake() if current is None else current
    given = {name: getattr(operation.settings, name) for name in operation.given}
    if current is not None and not given:
        return Acknowledged(current.revision)
    revision = 1 if current is None else current.revision + 1
    state.fleet = replace(fleet, settings=replace(fleet.settings, **given), revision=revision)
    state.emit(EventType.FLEET_BRAKE_SET, holder=operation.actor, detail=sentences.describe_revision(revision))
    if state.fleet.engaged and not state.fleet.settings.enabled:
        release(state, FLEET, sentences.describe_brake_disabled(operation.actor))
    return Acknowledged(revision)


def _choose_namespaces_to_pause(state: State) -> None:
    """Decide in which namespaces the cluster-wide brake pauses cleanups. Call this when the brake engages."""
    if not state.features.departures:
        return
    with_missing_holders = {name for name, _ in state.fleet_missing}
    # After a network failure, leases with short TTLs expire first. So expiries from as long ago as the maximum TTL may
    # belong to the same failure.
    earliest_loss_ms = max(0, state.clock_ms - HEARTBEAT_TTL_MS_MAX)
    for each in state.namespaces.values():
        losses = departures.get_loss_record(state, each.name)
        has_losses = each.name in with_missing_holders or losses.silent_ms > earliest_loss_ms
        is_still_held = losses.is_held and _is_fleet_brake_active(state)
        _set_held_by_fleet_brake(state, each.name, is_held=has_losses or is_still_held or each.brake_engaged)


def _wait_for_forgotten_holders(state: State) -> None:
    """Apply the delay after the cluster-wide brake's release to namespaces that lost a holder shortly before the brake.

    Such a holder may have been cut off by the same failure, and may now be about to return.
    """
    engaged_ms = brake_scopes.engaged_since_ms(state, FLEET) or 0
    earliest_loss_ms = max(0, engaged_ms - HEARTBEAT_TTL_MS_MAX)
    for name in state.namespaces:
        if departures.get_loss_record(state, name).gone_ms > earliest_loss_ms:
            _set_held_by_fleet_brake(state, name, is_held=True)


def _set_held_by_fleet_brake(state: State, name: str, *, is_held: bool) -> None:
    if (losses := departures.get_loss_record(state, name)).is_held != is_held:
        state.losses.put(name, replace(losses, is_held=is_held))


def skip_fleet_release_delay(state: State, name: str) -> None:
    """Let a namespace resume cleanups without the usual delay after the release of the cluster-wide brake.

    Call this when an operator releases the namespace's own brake. It does nothing while the cluster-wide brake is
    engaged.
    """
    if brake_scopes.engaged_since_ms(state, FLEET) is None:
        _set_held_by_fleet_brake(state, name, is_held=False)


def migrate_loss_records(state: State) -> None:
    """On upgrade, mark every namespace in which holders may have gone missing as subject to the cluster-wide brake.

    Older versions of the cluster did not record in which namespaces holders had gone missing.
    """
    for name in state.namespaces:
        if _is_fleet_brake_active(state) or state.expired_holders.get(name):
            state.losses.put(
                name, replace(departures.get_loss_record(state, name), silent_ms=state.clock_ms, is_held=True)
            )
