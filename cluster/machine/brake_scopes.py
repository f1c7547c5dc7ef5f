"""One way to read and store a brake, whether it is a namespace's or the fleet's.

A brake's *scope* is the name of its namespace, or `FLEET`. The two kinds have different records in the state.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from garbagetruck.base.roots import TEMPORARY_HOLDER
from garbagetruck.cluster.machine.model import BrakeSettings, FleetBrake, FleetSettings, HolderKey, Namespace
from garbagetruck.cluster.machine.state import State

FLEET = ""
FLEET_WINDOW_MS = 60_000
"""Losses this long after the fleet's brake engaged count as new, and may restart its time limit."""
AWAITED_MAX = 1_000_000
"""Missing holders that an engaged brake records. Holders that take a new name at each start would pile up."""

Settings = BrakeSettings | FleetSettings


# -- Thresholds --------------------------------------------------------------------------------------------------------


def settings(state: State, scope: str) -> Settings:
    if scope == FLEET:
        return (state.fleet or FleetBrake()).settings
    return state.namespaces[scope].brake


def window_ms(state: State, scope: str) -> int:
    """The time within which losses belong to one mass loss."""
    if scope == FLEET:
        return FLEET_WINDOW_MS
    return state.namespaces[scope].brake.window_ms


def too_many(thresholds: Settings, missing: int, known: int) -> bool:
    """Whether so many of the known holders are missing that a brake is needed."""
    return missing >= thresholds.holders_min and missing > thresholds.share * known


def count_sources(holders: Iterable[HolderKey]) -> int:
    """Count holders for `holders_min`. Under grants, a host has several holders of temporary things: they are one."""
    return len({_source(each) for each in holders})


def _source(key: HolderKey) -> HolderKey:
    _, holder = key
    _, is_temporary, host = holder.partition(TEMPORARY_HOLDER)
    return ("", host) if is_temporary else key


def counted_namespaces(state: State, scope: str) -> list[Namespace]:
    """The namespaces whose holders the brake counts."""
    if scope == FLEET:
        return [each for each in state.namespaces.values() if is_armed(each)]
    return [state.namespaces[scope]]


def is_armed(namespace: Namespace) -> bool:
    """Whether the namespace's brake is enabled and not engaged. The fleet's brake counts only such namespaces."""
    return namespace.brake.enabled and not namespace.brake_engaged


# -- An engaged brake --------------------------------------------------------------------------------------------------


def engaged_since_ms(state: State, scope: str) -> int | None:
    """When the brake last engaged, or None if it is not engaged."""
    if scope == FLEET:
        fleet = state.fleet
        return fleet.since_ms if fleet is not None and fleet.engaged else None
    namespace = state.namespaces[scope]
    return namespace.brake_since_ms if namespace.brake_engaged else None


def known_holders(state: State, scope: str) -> int:
    """How many holders there were when the brake engaged. 0: it waits for every missing one."""
    if scope == FLEET:
        return _fleet(state).known_holders
    return state.namespaces[scope].brake_known_holders


def awaited(state: State, scope: str) -> Iterable[HolderKey]:
    """The missing holders that the engaged brake waits for."""
    if scope == FLEET:
        return state.fleet_missing
    return ((scope, holder) for holder in state.brake_missing.get(scope, ()))


def awaits(state: State, scope: str, key: HolderKey) -> bool:
    if scope == FLEET:
        return key in state.fleet_missing
    _, holder = key
    return holder in state.brake_missing.get(scope, ())


def count_awaited(state: State, scope: str) -> int:
    if scope == FLEET:
        return len(state.fleet_missing)
    return len(state.brake_missing.get(scope, ()))


def store_engaged(state: State, scope: str, reason: str, known: int) -> None:
    now_ms = state.clock_ms
    if scope == FLEET:
        state.fleet = replace(
            _fleet(state), engaged=True, since_ms=now_ms, checked_ms=now_ms, reason=reason, known_holders=known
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


def store_released(state: State, scope: str, cleanups_not_before_ms: int) -> None:
    if scope == FLEET:
        fleet = _fleet(state)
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


def _fleet(state: State) -> FleetBrake:
    assert state.fleet is not None, "only an existing brake engages"
    return state.fleet
