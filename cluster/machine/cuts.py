"""Whether holders went silent in such numbers that the network may be cut.

The brakes count losses, which come only after the silence wait. By then the fleet may have grown or shrunk. So a
silence is judged as its wait begins, and the brakes later go by that `CutVerdict`. Nothing here engages a brake.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable

from msgspec.structs import replace

from garbagetruck.cluster.machine import brakes, departures
from garbagetruck.cluster.machine.brakes import FLEET
from garbagetruck.cluster.machine.model import CutVerdict, FleetBrake, Overdue, Session
from garbagetruck.cluster.machine.state import State


def judge(state: State, session: Session) -> None:
    """Call it as a wait begins. It reads every overdue session, and so judges all of about that time at once."""
    if _verdict(state, session.id).in_namespace is not None:
        return
    heard_ms = state.heard_ms(session)
    silent = _by_scope(state, (each for each in state.overdue.values() if each.id in state.leases_by_session))
    for scope, field in ((session.namespace, "in_namespace"), (FLEET, "in_fleet")):
        window_ms = _window_ms(state, scope)
        near = [each for each in silent[scope] if abs(each.heard_ms - heard_ms) <= window_ms]
        _, known = _cut(state, scope, near, silent[scope])
        for each in near:
            if each.id in state.streams and not (verdict := _verdict(state, each.id)).known(scope):
                state.streams.put(each.id, replace(state.streams[each.id], verdict=replace(verdict, **{field: known})))


def count(state: State, silent: Iterable[Overdue]) -> dict[str, int]:
    """For each scope that may be cut, how many of these holders went silent at once. Its own brake may be off."""
    found = {}
    for scope, some in _by_scope(state, silent).items():
        suspects = [each for each in some if _verdict(state, each.id).known(scope) != 0]
        found[scope], _ = _cut(state, scope, suspects, some)
    return {scope: number for scope, number in found.items() if number}


def _cut(state: State, scope: str, suspects: list[Overdue], silent: list[Overdue]) -> tuple[int, int]:
    """The most holders of `suspects` that went silent within a window, and of how many. Zeros: too few to brake."""
    latest = sorted({(each.namespace, each.holder): each for each in suspects}.values(), key=_age)
    times_ms, window_ms = [each.heard_ms for each in latest], _window_ms(state, scope)
    windows = ((bisect_right(times_ms, ms + window_ms) - at, at) for at, ms in enumerate(times_ms))
    number, first = max(windows, default=(0, 0))
    together, names = latest[first : first + number], _names(state, scope)
    settings = (state.fleet or FleetBrake()).settings if scope == FLEET else state.namespaces[scope].brake
    if len({brakes.source_of((each.namespace, each.holder)) for each in together}) < settings.holders_min:
        return 0, 0
    apart = len({(each.namespace, each.holder) for each in silent}) - number
    known = sum(state.renewers_with_leases.get(each, 0) for each in names) - apart
    known -= min(number, departures.newcomers(state, names))
    known = max(number, brakes.without_growth(known, scope, (_verdict(state, each.id) for each in together)))
    return (number, known) if brakes.too_many(settings, number, known) else (0, 0)


def _by_scope(state: State, silent: Iterable[Overdue]) -> dict[str, list[Overdue]]:
    scopes = defaultdict(list)
    for each in sorted(silent, key=_age):
        scopes[each.namespace].append(each)
        if state.namespaces[each.namespace].brake.enabled:
            scopes[FLEET].append(each)
    return scopes


def _age(silent: Overdue) -> tuple[int, str]:
    return silent.heard_ms, silent.id


def _verdict(state: State, session_id: str) -> CutVerdict:
    return (stream.verdict if (stream := state.streams.get(session_id)) else None) or CutVerdict()


def _names(state: State, scope: str) -> list[str]:
    return [each.name for each in state.namespaces.values() if each.brake.enabled] if scope == FLEET else [scope]


def _window_ms(state: State, scope: str) -> int:
    return max((state.namespaces[each].brake.window_ms for each in _names(state, scope)), default=0)
