"""Common accessors for the two kinds of brake: a namespace's brake, and the fleet brake.

The state stores the two kinds in different records, and this module hides that difference.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from garbagetruck.base.roots import TEMPORARY_HOLDER
from garbagetruck.cluster.machine.records import BrakeSettings, FleetBrake, FleetSettings, HolderKey, Namespace
from garbagetruck.cluster.machine.state import State

FLEET = ""
"""The value of a `scope` argument that selects the fleet brake instead of one namespace's brake."""
FLEET_WINDOW_MS = 60_000
"""The period after the cluster-wide brake engages in which further lease expiries belong to the same incident.

Later expiries count as a new incident, and may restart the brake's time limit.
"""
AWAITED_MAX = 1_000_000
"""The maximum number of missing holders that an engaged brake records.

Without a limit, holders that use a new name at each start would accumulate forever.
"""

Settings = BrakeSettings | FleetSettings


# -- Thresholds --------------------------------------------------------------------------------------------------------


def get_brake_settings(state: State, scope: str) -> Settings:
    """Return the brake settings of a namespace, or of the whole cluster if `scope` is `FLEET`."""
    if scope == FLEET:
        return (state.fleet or FleetBrake()).settings
    return state.namespaces[scope].brake


def window_ms(state: State, scope: str) -> int:
    """Return the length of the time window within which the brake counts lease expiries as one incident."""
    if scope == FLEET:
        return FLEET_WINDOW_MS
    return state.namespaces[scope].brake.window_ms


def are_too_many_holders_missing(thresholds: Settings, missing: int, known: int) -> bool:
    """Return True if `missing` out of `known` holders is enough to engage a brake with these thresholds."""
    return missing >= thresholds.holders_min and missing > thresholds.share * known


def count_distinct_holders(holders: Iterable[HolderKey]) -> int:
    """Count distinct holders, for comparison with `holders_min`, the fewest missing holders that engage a brake.

    With access control, one host uses several holder names for its temporary files. Those names count as one holder.
    """
    return len({_key_for_counting_holder(each) for each in holders})


def _key_for_counting_holder(key: HolderKey) -> HolderKey:
    """Return the key under which a brake counts this holder.

    All holders of one host's temporary files share the host's key. Any other holder is counted under its own key.
    """
    _, holder = key
    _, is_temporary, host = holder.partition(TEMPORARY_HOLDER)
    return ("", host) if is_temporary else key


def counted_namespaces(state: State, scope: str) -> list[Namespace]:
    """Return the namespaces whose holders the brake counts.

    For the cluster-wide brake (`FLEET`), these are the namespaces whose own brake is enabled and not engaged.
    """
    if scope == FLEET:
        return [each for each in state.namespaces.values() if can_brake_engage(each)]
    return [state.namespaces[scope]]


def can_brake_engage(namespace: Namespace) -> bool:
    """Return True if the namespace's brake is enabled and not engaged.

    The cluster-wide brake counts the holders of such namespaces only.
    """
    return namespace.brake.enabled and not namespace.brake_engaged


# -- An engaged brake --------------------------------------------------------------------------------------------------


def engaged_since_ms(state: State, scope: str) -> int | None:
    """Return when the brake last engaged, or None if it is not engaged."""
    if scope == FLEET:
        fleet = state.fleet
        return fleet.since_ms if fleet is not None and fleet.engaged else None
    namespace = state.namespaces[scope]
    return namespace.brake_since_ms if namespace.brake_engaged else None


def holder_count_when_engaged(state: State, scope: str) -> int:
    """Return the total number of holders at the time when the brake engaged.

    0 means that no total was recorded, so the brake waits for every missing holder to return.
    """
    if scope == FLEET:
        return _require_fleet_brake(state).known_holders
    return state.namespaces[scope].brake_known_holders


def awaited_holders(state: State, scope: str) -> Iterable[HolderKey]:
    """Return the missing holders that the engaged brake is waiting for."""
    if scope == FLEET:
        return state.fleet_missing
    return ((scope, holder) for holder in state.brake_missing.get(scope, ()))


def is_waiting_for(state: State, scope: str, key: HolderKey) -> bool:
    """Return True if the brake of `scope` is waiting for this holder to return."""
    if scope == FLEET:
        return key in state.fleet_missing
    _, holder = key
    return holder in state.brake_missing.get(scope, ())


def count_awaited_holders(state: State, scope: str) -> int:
    """Return how many missing holders the brake of `scope` is waiting for."""
    if scope == FLEET:
        return len(state.fleet_missing)
    return len(state.brake_missing.get(scope, ()))


def mark_engaged(state: State, scope: str, reason: str, known: int) -> None:
    """Mark the brake as engaged from now on. `known` is the total number of holders, including the missing ones."""
    now_ms = state.clock_ms
    if scope == FLEET:
        state.fleet = replace(
            _require_fleet_brake(state),
            engaged=True,
            since_ms=now_ms,
            checked_ms=now_ms,
            reason=reason,
            known_holders=known,
        )
        return
    engaged = replace(
        state.namespaces[scope],
        brake_engaged=True,
        brake_since_ms=now_ms,
        brake_reason=reason,
        brake_known_holders=known,
    )
    state.namespaces.put(scope, engaged)


def mark_released(state: State, scope: str, cleanups_not_before_ms: int) -> None:
    """Mark the brake as released. It keeps delaying cleanups until `cleanups_not_before_ms`."""
    if scope == FLEET:
        fleet = _require_fleet_brake(state)
        state.fleet = FleetBrake(fleet.settings, fleet.revision, cleanups_not_before_ms=cleanups_not_before_ms)
        return
    released = replace(
        state.namespaces[scope],
        brake_engaged=False,
        brake_since_ms=0,
        brake_reason="",
        brake_known_holders=0,
        cleanups_not_before_ms=cleanups_not_before_ms,
    )
    state.namespaces.put(scope, released)


def _require_fleet_brake(state: State) -> FleetBrake:
    assert state.fleet is not None, "the fleet's brake must exist before it is engaged or released"
    return state.fleet
