"""Whether holders went silent in such numbers that the network may be cut.

The brakes count losses, which come only after the silence wait. By then the fleet may have grown or shrunk. So a
silence is judged as its wait begins, and the brakes later go by that `CutVerdict`. Nothing here engages a brake.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from garbagetruck.cluster.machine import brake_scopes, departures, mass_losses
from garbagetruck.cluster.machine.brake_scopes import FLEET
from garbagetruck.cluster.machine.model import CutVerdict, HolderKey, Overdue, Session
from garbagetruck.cluster.machine.state import State

NO_CUT = 0
"""In a `CutVerdict`, in place of the number of known holders."""


class Cut(NamedTuple):
    """How many holders went silent at once, and of how many."""

    silent: int
    known: int


def judge(state: State, session: Session) -> None:
    """Record whether this session's silence is part of a network cut. Call it as its silence wait begins.

    It reads every overdue session, and so gives its verdict to all that went silent at about the same time.
    """
    is_judged = _verdict(state, session.id).in_namespace is not None
    if not is_judged:
        _judge_silences_near(state, session.namespace, state.heard_ms(session))


def _judge_silences_near(state: State, name: str, heard_ms: int) -> None:
    with_leases = (each for each in state.overdue.values() if each.id in state.leases_by_session)
    silent = _by_scope(state, with_leases)
    for scope in (name, FLEET):
        window_ms = _window_ms(state, scope)
        near = [each for each in silent[scope] if abs(each.heard_ms - heard_ms) <= window_ms]
        cut = _find_cut(state, scope, near, silent[scope])
        for each in near:
            _record_verdict(state, scope, each.id, cut)


def _record_verdict(state: State, scope: str, session_id: str, cut: Cut | None) -> None:
    """Store a session's verdict for one scope. Once a silence is part of a cut, it stays so."""
    verdict = _verdict(state, session_id)
    if session_id not in state.streams or verdict.known(scope):
        return
    known = NO_CUT if cut is None else cut.known
    verdict = replace(verdict, in_fleet=known) if scope == FLEET else replace(verdict, in_namespace=known)
    state.streams.put(session_id, replace(state.streams[session_id], verdict=verdict))


def count(state: State, silent: Iterable[Overdue]) -> dict[str, int]:
    """For each scope that may be cut, how many of these holders went silent at once. Its own brake may be off."""
    found = {}
    for scope, sessions in _by_scope(state, silent).items():
        candidates = [each for each in sessions if _verdict(state, each.id).known(scope) != NO_CUT]
        if cut := _find_cut(state, scope, candidates, sessions):
            found[scope] = cut.silent
    return found


def _find_cut(state: State, scope: str, candidates: list[Overdue], silent: list[Overdue]) -> Cut | None:
    """The cut among `candidates`, if it is large enough for the brake. `silent`: all silent sessions of the scope."""
    settings = brake_scopes.settings(state, scope)
    together = _largest_group(candidates, _window_ms(state, scope))
    if brake_scopes.count_sources(_holders(together)) < settings.holders_min:
        return None
    cut = Cut(len(together), _count_known(state, scope, together, silent))
    return cut if brake_scopes.too_many(settings, cut.silent, cut.known) else None


def _largest_group(sessions: list[Overdue], window_ms: int) -> list[Overdue]:
    """The most holders that went silent within one window, each by its latest session. A tie goes to the later."""
    by_holder = {(each.namespace, each.holder): each for each in sessions}
    latest = sorted(by_holder.values(), key=_earliest_first)
    times_ms = [each.heard_ms for each in latest]
    largest = range(0)
    for first, heard_ms in enumerate(times_ms):
        group = range(first, bisect_right(times_ms, heard_ms + window_ms))
        if len(group) >= len(largest):
            largest = group
    return latest[largest.start : largest.stop]


def _count_known(state: State, scope: str, together: list[Overdue], silent: list[Overdue]) -> int:
    """Count the holders that the scope had when those of `together` went silent."""
    names = _namespaces(state, scope)
    missing = len(together)
    with_leases = sum(state.renewers_with_leases.get(each, 0) for each in names)
    silent_at_other_times = len(_holders(silent)) - missing
    known = with_leases - silent_at_other_times
    known = mass_losses.without_replacements(known, missing, departures.newcomers(state, names))
    known = mass_losses.without_growth(known, scope, (_verdict(state, each.id) for each in together))
    return max(missing, known)


def _by_scope(state: State, silent: Iterable[Overdue]) -> dict[str, list[Overdue]]:
    """List each session under its namespace and under the fleet, the earliest silence first."""
    scopes = defaultdict(list)
    for each in sorted(silent, key=_earliest_first):
        scopes[each.namespace].append(each)
        if state.namespaces[each.namespace].brake.enabled:
            scopes[FLEET].append(each)
    return scopes


def _earliest_first(silent: Overdue) -> tuple[int, str]:
    return silent.heard_ms, silent.id


def _holders(sessions: Iterable[Overdue]) -> set[HolderKey]:
    return {(each.namespace, each.holder) for each in sessions}


def _verdict(state: State, session_id: str) -> CutVerdict:
    stream = state.streams.get(session_id)
    if stream is None or stream.verdict is None:
        return CutVerdict()
    return stream.verdict


def _namespaces(state: State, scope: str) -> list[str]:
    """The namespaces of a scope. Unlike the fleet's brake, a verdict includes those whose own brake is engaged."""
    if scope == FLEET:
        return [each.name for each in state.namespaces.values() if each.brake.enabled]
    return [scope]


def _window_ms(state: State, scope: str) -> int:
    return max((state.namespaces[each].brake.window_ms for each in _namespaces(state, scope)), default=0)
