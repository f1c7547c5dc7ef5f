"""Releases a brake when its holders have returned or been replaced, when its time is up, or for an operator."""

from msgspec.structs import replace

from garbagetruck.cluster.machine.holders.brakes import brake_scopes, departures, fleet, mass_losses, replacements
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.records import EventType, FleetBrake, sentences
from garbagetruck.cluster.machine.records.sentences import Sentence
from garbagetruck.cluster.machine.state import State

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
    if all_have_exited and replacements.are_missing_holders_replaced(state, scope, since_ms):
        state.losses.put(scope, replace(losses, checked_ms=state.clock_ms, replaced_ms=state.clock_ms))
        release(state, scope, sentences.describe_holders_replaced(missing), returning=True)
    else:
        state.losses.put(scope, replace(losses, checked_ms=state.clock_ms))


def release_if_holders_returned(state: State, name: str) -> None:
    """Release a namespace's brake if the holders that are still missing would be too few to engage it."""
    namespace = state.namespaces[name]
    missing = len(state.brake_missing[name])
    known = namespace.brake_known_holders
    is_needed = brake_scopes.are_too_many_holders_missing(namespace.brake, missing, known) if known else missing > 0
    if not is_needed:
        release(state, name, sentences.describe_holders_returned(missing, known), returning=True)


def release_fleet_brake_if_holders_returned(state: State, fleet: FleetBrake) -> None:
    """Release the cluster-wide brake if the holders that are still missing would be too few to engage it.

    The check has to sample sessions, so it runs at most once every `FLEET_CHECK_MS`.
    """
    if not fleet.engaged or state.clock_ms < fleet.checked_ms + FLEET_CHECK_MS:
        return
    missing = len(state.fleet_missing)
    silent = mass_losses.estimate_silent_holders(state)
    if brake_scopes.are_too_many_holders_missing(fleet.settings, missing + silent, fleet.known_holders):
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
        fleet.wait_for_forgotten_holders(state)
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


def migrate_time_limits(state: State) -> None:
    """Start the time limit of each engaged brake now, and cap the wait that follows each brake's release."""
    latest_ms = state.deadline_after_ms(RETURN_MS_MAX)
    for each in list(state.namespaces.values()):
        since_ms = state.clock_ms if each.brake_engaged else 0
        wait_ms = min(each.cleanups_not_before_ms, latest_ms)
        state.namespaces.put(each.name, replace(each, brake_since_ms=since_ms, cleanups_not_before_ms=wait_ms))
    if (fleet := state.fleet) is not None:
        since_ms = state.clock_ms if fleet.engaged else 0
        wait_ms = min(fleet.cleanups_not_before_ms, latest_ms)
        state.fleet = replace(fleet, since_ms=since_ms, cleanups_not_before_ms=wait_ms)
