"""Decides in which namespaces the fleet brake delays cleanups."""

from msgspec.structs import replace

from garbagetruck.base.kinds import HEARTBEAT_TTL_MS_MAX
from garbagetruck.cluster.machine.holders.brakes import brake_scopes, departures
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.state import State


def is_fleet_brake_active(state: State) -> bool:
    """Return True if the cluster-wide brake is engaged, or was released so recently that it still delays cleanups."""
    fleet = state.fleet
    return fleet is not None and (fleet.engaged or fleet.cleanups_not_before_ms > state.clock_ms)


def choose_namespaces_to_pause(state: State) -> None:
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
        is_still_held = losses.is_held and is_fleet_brake_active(state)
        set_held_by_fleet_brake(state, each.name, is_held=has_losses or is_still_held or each.brake_engaged)


def wait_for_forgotten_holders(state: State) -> None:
    """Apply the delay after the cluster-wide brake's release to namespaces that lost a holder shortly before the brake.

    Such a holder may have been cut off by the same failure, and may now be about to return.
    """
    engaged_ms = brake_scopes.engaged_since_ms(state, FLEET) or 0
    earliest_loss_ms = max(0, engaged_ms - HEARTBEAT_TTL_MS_MAX)
    for name in state.namespaces:
        if departures.get_loss_record(state, name).gone_ms > earliest_loss_ms:
            set_held_by_fleet_brake(state, name, is_held=True)


def set_held_by_fleet_brake(state: State, name: str, *, is_held: bool) -> None:
    if (losses := departures.get_loss_record(state, name)).is_held != is_held:
        state.losses.put(name, replace(losses, is_held=is_held))


def skip_fleet_release_delay(state: State, name: str) -> None:
    """Let a namespace resume cleanups without the usual delay after the release of the cluster-wide brake.

    Call this when an operator releases the namespace's own brake. It does nothing while the cluster-wide brake is
    engaged.
    """
    if brake_scopes.engaged_since_ms(state, FLEET) is None:
        set_held_by_fleet_brake(state, name, is_held=False)


def migrate_loss_records(state: State) -> None:
    """On upgrade, mark every namespace in which holders may have gone missing as subject to the cluster-wide brake.

    Older versions of the cluster did not record in which namespaces holders had gone missing.
    """
    for name in state.namespaces:
        if is_fleet_brake_active(state) or state.expired_holders.get(name):
            state.losses.put(
                name, replace(departures.get_loss_record(state, name), silent_ms=state.clock_ms, is_held=True)
            )
