"""Whether holders went silent in such numbers that the network may be cut.

The brakes count losses, which come only after the silence wait. By then the fleet may have grown or shrunk. So a
silence is judged as its wait begins, and the brakes later go by that `CutVerdict`. Nothing here engages a brake.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from garbagetruck.cluster.machine import brake_scopes, departures, idle_holders, mass_losses
from garbagetruck.cluster.machine.brake_scopes import FLEET
from garbagetruck.cluster.machine.model import CutVerdict, HolderKey, Overdue, Session
from garbagetruck.cluster.machine.state import State

NO_CUT = 0
"""In a `CutVerdict`, in place of the number of known holders."""


class Cut(NamedTuple):
    """How many holders went silent at once, and of how many."""

    silent: int
    known: int


class _Silent(NamedTuple):
    """An overdue session with leases, or an idle holder that went silent. They sort by their last heartbeat."""

    heard_ms: int
    session_id: str
    """Empty for an idle holder, whose session has expired."""
    namespace: str
    holder: str


# -- Verdicts ----------------------------------------------------------------------------------------------------------


def judge(state: State, session: Session) -> None:
    """Record whether this session's silence is part of a network cut. Call it as its silence wait begins.

    It reads every overdue session, and so gives its verdict to all that went silent at about the same time.
    """
    is_judged = _verdict(state, _of_session(state.overdue[session.id])).in_namespace is not None
    if not is_judged:
        _judge_silences_near(state, session.namespace, state.heard_ms(session))


def judge_idle(state: State, name: str) -> None:
    """Do the same for the idle holders of a namespace that this sweep has found silent."""
    for loss in reversed(state.idle_losses.rows.values()):
        if loss.lost_ms < state.clock_ms:
            return
        if loss.is_silent and loss.namespace == name:
            _judge_silences_near(state, name, loss.heard_ms)
            return


def _judge_silences_near(state: State, name: str, heard_ms: int) -> None:
    silent = _by_scope(state, _all_silent(state))
    for scope in (name, FLEET):
        window_ms = _window_ms(state, scope)
        near = [each for each in silent[scope] if abs(each.heard_ms - heard_ms) <= window_ms]
        cut = _find_cut(state, scope, near, silent[scope])
        for each in near:
            _record_verdict(state, scope, each, cut)


def _record_verdict(state: State, scope: str, silent: _Silent, cut: Cut | None) -> None:
    """Store the verdict for one scope. Once a silence is part of a cut, it stays so."""
    verdict = _verdict(state, silent)
    if verdict.known(scope):
        return
    known = NO_CUT if cut is None else cut.known
    verdict = replace(verdict, in_fleet=known) if scope == FLEET else replace(verdict, in_namespace=known)
    if not silent.session_id:
        key = (silent.namespace, silent.holder)
        state.idle_losses.put(key, replace(state.idle_losses[key], verdict=verdict))
    elif stream := state.streams.get(silent.session_id):
        state.streams.put(stream.id, replace(stream, verdict=verdict))


def _verdict(state: State, silent: _Silent) -> CutVerdict:
    if not silent.session_id:
        return state.idle_losses[silent.namespace, silent.holder].verdict
    stream = state.streams.get(silent.session_id)
    if stream is None or stream.verdict is None:
        return CutVerdict()
    return stream.verdict


# -- Questions ---------------------------------------------------------------------------------------------------------


def count(state: State, sessions: Iterable[Overdue]) -> dict[str, int]:
    """For each scope that may be cut, how many holders went silent at once: idle ones, and those of these sessions.

    The scope's own brake may be off.
    """
    found = {}
    for scope, silent in _by_scope(state, [*map(_of_session, sessions), *_idle(state)]).items():
        candidates = [each for each in silent if _verdict(state, each).known(scope) != NO_CUT]
        if cut := _find_cut(state, scope, candidates, silent):
            found[scope] = cut.silent
    return found


def is_pending(state: State, scope: str) -> bool:
    """Whether holders of the scope were found to be cut off, and their silence wait still runs."""
    in_scope = (each for each in _all_silent(state) if scope in (FLEET, each.namespace))
    verdicts = (_verdict(state, each) for each in in_scope)
    return any(each.in_namespace or each.in_fleet for each in verdicts)


# -- Counting ----------------------------------------------------------------------------------------------------------


def _find_cut(state: State, scope: str, candidates: list[_Silent], silent: list[_Silent]) -> Cut | None:
    """The cut among `candidates`, if it is large enough for the brake. `silent`: all silences of the scope."""
    settings = brake_scopes.settings(state, scope)
    together = _largest_group(candidates, _window_ms(state, scope))
    if len(together) < settings.holders_min:
        return None
    busy = _busy_holders(together)
    idle = idle_holders.count(state, set(_namespaces(state, scope)), (each.heard_ms for each in together))
    if brake_scopes.count_sources([*busy, *idle.silent]) < settings.holders_min:
        return None
    missing = len(busy) + len(idle.silent)
    known = _count_busy(state, scope, len(busy), silent) + len(idle.silent) + idle.present
    known = mass_losses.without_growth(known, scope, (_verdict(state, each) for each in together))
    cut = Cut(missing, max(missing, known))
    return cut if brake_scopes.too_many(settings, cut.silent, cut.known) else None


def _largest_group(silent: list[_Silent], window_ms: int) -> list[_Silent]:
    """The most holders that went silent within one window, each by its latest session. A tie goes to the later."""
    by_holder = {(each.namespace, each.holder): each for each in silent}
    latest = sorted(by_holder.values())
    times_ms = [each.heard_ms for each in latest]
    largest = range(0)
    for first, heard_ms in enumerate(times_ms):
        group = range(first, bisect_right(times_ms, heard_ms + window_ms))
        if len(group) >= len(largest):
            largest = group
    return latest[largest.start : largest.stop]


def _count_busy(state: State, scope: str, missing: int, silent: list[_Silent]) -> int:
    """Count the holders with leases that the scope had when `missing` of them went silent together."""
    names = _namespaces(state, scope)
    with_leases = sum(state.renewers_with_leases.get(each, 0) for each in names)
    silent_at_other_times = len(_busy_holders(silent)) - missing
    known = with_leases - silent_at_other_times
    return mass_losses.without_replacements(known, missing, departures.newcomers(state, names))


def _busy_holders(silent: Iterable[_Silent]) -> set[HolderKey]:
    return {(each.namespace, each.holder) for each in silent if each.session_id}


def _all_silent(state: State) -> Iterator[_Silent]:
    yield from (_of_session(each) for each in state.overdue.values() if each.id in state.leases_by_session)
    yield from _idle(state)


def _of_session(session: Overdue) -> _Silent:
    return _Silent(session.heard_ms, session.id, session.namespace, session.holder)


def _idle(state: State) -> Iterator[_Silent]:
    return (_Silent(each.heard_ms, "", each.namespace, each.holder) for each in idle_holders.awaited(state))


def _by_scope(state: State, silent: Iterable[_Silent]) -> dict[str, list[_Silent]]:
    """List each silence under its namespace and under the fleet, the earliest first."""
    scopes = defaultdict(list)
    for each in sorted(silent):
        scopes[each.namespace].append(each)
        if state.namespaces[each.namespace].brake.enabled:
            scopes[FLEET].append(each)
    return scopes


def _namespaces(state: State, scope: str) -> list[str]:
    """The namespaces of a scope. Unlike the fleet's brake, a verdict includes those whose own brake is engaged."""
    if scope == FLEET:
        return [each.name for each in state.namespaces.values() if each.brake.enabled]
    return [scope]


def _window_ms(state: State, scope: str) -> int:
    return max((state.namespaces[each].brake.window_ms for each in _namespaces(state, scope)), default=0)
