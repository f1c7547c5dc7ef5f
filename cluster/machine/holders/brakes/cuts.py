"""Detects a *cut*: so many holders going silent at the same time that the network has probably failed.

A silent holder's leases expire only after the silence wait. A brake engages only when a lease expires, so it notices a
silence only after that wait, when the number of holders may have grown or shrunk. This module therefore evaluates each
silence when its wait begins, and stores a `CutVerdict` that the brakes use later. It never engages a brake itself.

A *busy* holder has leases, unlike an idle one.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from garbagetruck.cluster.machine.holders.brakes import brake_scopes, idle_holders, mass_losses, replacements
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.records import CutVerdict, HolderKey, Overdue, Session
from garbagetruck.cluster.machine.state import State

NO_CUT = 0
"""The value that means "no network failure was found" in a `CutVerdict`.

If a failure was found, the same field stores the total number of holders instead.
"""


class Cut(NamedTuple):
    """A cut: the number of holders that went silent together, and the total number of holders."""

    silent: int
    known: int


class _Silent(NamedTuple):
    """A silent holder.

    It either has leases in an overdue session, or has no leases at all. Instances sort by the time of their last
    heartbeat.
    """

    heard_ms: int
    session_id: str
    """The id of the session whose heartbeats have stopped.

    It is empty for a holder without leases, because such a holder's session has already expired.
    """
    namespace: str
    holder: str


# -- Verdicts ----------------------------------------------------------------------------------------------------------


def on_silence_wait_begun(state: State, session: Session) -> None:
    """Record whether this session stopped renewing as part of a network failure.

    This reads every session that has outlived its TTL, and records the same result for all holders that went silent at
    about the same time.
    """
    is_judged = (
        _get_network_failure_verdict(state, _silent_holder_from_session(state.overdue[session.id])).in_namespace
        is not None
    )
    if not is_judged:
        _classify_silences_around_time(state, session.namespace, state.last_heartbeat_ms(session))


def evaluate_idle_silences(state: State, name: str) -> None:
    """Record whether a network failure is the reason why idle holders went silent in this namespace.

    This covers the holders whose sessions have just expired, in the current sweep.
    """
    for loss in reversed(state.idle_losses.rows.values()):
        if loss.lost_ms < state.clock_ms:
            return
        if loss.is_silent and loss.namespace == name:
            _classify_silences_around_time(state, name, loss.heard_ms)
            return


def _classify_silences_around_time(state: State, name: str, heard_ms: int) -> None:
    """Decide whether the holders that went silent around `heard_ms` did so in a network failure, and store the result.

    This covers every holder whose last heartbeat was within the brake's `window_ms` of `heard_ms`. The decision is made
    twice: for the namespace `name`, and for the whole cluster.
    """
    silent = _group_by_scope(state, _iter_silent_holders(state))
    for scope in (name, FLEET):
        window_ms = _window_ms(state, scope)
        nearby = [each for each in silent[scope] if abs(each.heard_ms - heard_ms) <= window_ms]
        cut = _detect_network_failure(state, scope, nearby, silent[scope])
        for each in nearby:
            _record_network_failure_verdict(state, scope, each, cut)


def _record_network_failure_verdict(state: State, scope: str, silent: _Silent, cut: Cut | None) -> None:
    """Store whether this holder went silent because of a network failure. A stored "yes" is never changed.

    The answer is stored for `scope`.
    """
    verdict = _get_network_failure_verdict(state, silent)
    if verdict.known_holders(scope):
        return
    known = NO_CUT if cut is None else cut.known
    verdict = replace(verdict, in_fleet=known) if scope == FLEET else replace(verdict, in_namespace=known)
    if not silent.session_id:
        key = (silent.namespace, silent.holder)
        state.idle_losses.put(key, replace(state.idle_losses[key], verdict=verdict))
    elif stream := state.streams.get(silent.session_id):
        state.streams.put(stream.id, replace(stream, verdict=verdict))


def _get_network_failure_verdict(state: State, silent: _Silent) -> CutVerdict:
    """Return the stored decision on whether this holder went silent in a network failure, or an empty `CutVerdict`."""
    if not silent.session_id:
        return state.idle_losses[silent.namespace, silent.holder].verdict
    stream = state.streams.get(silent.session_id)
    if stream is None or stream.verdict is None:
        return CutVerdict()
    return stream.verdict


# -- Queries -----------------------------------------------------------------------------------------------------------


def count_silent_by_scope(state: State, sessions: Iterable[Overdue]) -> dict[str, int]:
    """Return how many holders went silent together, for each namespace in which a network failure is suspected.

    The key `FLEET` stands for the whole cluster. The counts cover the holders of `sessions`, and the silent idle
    holders. Namespaces whose brake is disabled are included.
    """
    silent_counts = {}
    silences = [*map(_silent_holder_from_session, sessions), *_iter_silent_idle_holders(state)]
    for scope, silent in _group_by_scope(state, silences).items():
        candidates = [
            each for each in silent if _get_network_failure_verdict(state, each).known_holders(scope) != NO_CUT
        ]
        if cut := _detect_network_failure(state, scope, candidates, silent):
            silent_counts[scope] = cut.silent
    return silent_counts


def has_ongoing_network_failure(state: State, scope: str) -> bool:
    """Return True if the cluster is still waiting for holders that went silent in a network failure.

    Only the holders in `scope` count.
    """
    in_scope = (each for each in _iter_silent_holders(state) if scope in (FLEET, each.namespace))
    verdicts = (_get_network_failure_verdict(state, each) for each in in_scope)
    return any(each.in_namespace or each.in_fleet for each in verdicts)


# -- Counting ----------------------------------------------------------------------------------------------------------


def _detect_network_failure(state: State, scope: str, candidates: list[_Silent], silent: list[_Silent]) -> Cut | None:
    """Return a suspected network failure if enough `candidates` went silent together to engage the brake, else None.

    `silent` lists all silent holders of the scope, including the candidates.
    """
    settings = brake_scopes.get_brake_settings(state, scope)
    together = _largest_group_in_window(candidates, _window_ms(state, scope))
    if len(together) < settings.holders_min:
        return None
    busy = _holders_with_leases(together)
    idle = idle_holders.count_idle_holders(
        state, set(_namespaces_in_scope(state, scope)), (each.heard_ms for each in together)
    )
    if brake_scopes.count_distinct_holders([*busy, *idle.silent]) < settings.holders_min:
        return None
    missing = len(busy) + len(idle.silent)
    known_busy = _count_holders_with_leases(state, scope, len(busy), silent)
    known = known_busy + len(idle.silent) + idle.present
    known = mass_losses.cap_at_earlier_holder_count(
        known, scope, (_get_network_failure_verdict(state, each) for each in together)
    )
    cut = Cut(missing, max(missing, known))
    return cut if brake_scopes.are_too_many_holders_missing(settings, cut.silent, cut.known) else None


def _largest_group_in_window(silent: list[_Silent], window_ms: int) -> list[_Silent]:
    """Return the largest group of holders whose last heartbeats are all within `window_ms` of each other.

    A holder with several sessions is represented by its latest one. If two groups are equally large, the later group is
    returned.
    """
    by_holder = {(each.namespace, each.holder): each for each in silent}
    latest = sorted(by_holder.values())
    times_ms = [each.heard_ms for each in latest]
    largest = range(0)
    for first, heard_ms in enumerate(times_ms):
        group = range(first, bisect_right(times_ms, heard_ms + window_ms))
        if len(group) >= len(largest):
            largest = group
    return latest[largest.start : largest.stop]


def _count_holders_with_leases(state: State, scope: str, missing: int, silent: list[_Silent]) -> int:
    """Return how many holders had leases at the time when `missing` of them went silent together.

    Only the holders in `scope` count.
    """
    names = _namespaces_in_scope(state, scope)
    with_leases = sum(state.renewers_with_leases.get(each, 0) for each in names)
    silent_at_other_times = len(_holders_with_leases(silent)) - missing
    known = with_leases - silent_at_other_times
    return mass_losses.subtract_replacement_holders(known, missing, replacements.count_newcomers(state, names))


def _holders_with_leases(silent: Iterable[_Silent]) -> set[HolderKey]:
    return {(each.namespace, each.holder) for each in silent if each.session_id}


def _iter_silent_holders(state: State) -> Iterator[_Silent]:
    """Yield all silent holders: first those with leases, whose sessions have outlived their TTL, then those without."""
    yield from (
        _silent_holder_from_session(each) for each in state.overdue.values() if each.id in state.leases_by_session
    )
    yield from _iter_silent_idle_holders(state)


def _silent_holder_from_session(session: Overdue) -> _Silent:
    return _Silent(session.heard_ms, session.id, session.namespace, session.holder)


def _iter_silent_idle_holders(state: State) -> Iterator[_Silent]:
    return (
        _Silent(each.heard_ms, "", each.namespace, each.holder) for each in idle_holders.awaited_silent_holders(state)
    )


def _group_by_scope(state: State, silent: Iterable[_Silent]) -> dict[str, list[_Silent]]:
    """Group silent holders by namespace, ordered by their last heartbeat.

    An extra group, `FLEET`, stands for the whole cluster. It has the holders of all namespaces whose brake is enabled.
    """
    scopes = defaultdict(list)
    for each in sorted(silent):
        scopes[each.namespace].append(each)
        if state.namespaces[each.namespace].brake.enabled:
            scopes[FLEET].append(each)
    return scopes


def _namespaces_in_scope(state: State, scope: str) -> list[str]:
    """Return the names of the namespaces in `scope`.

    For `FLEET`, the result has every namespace whose brake is enabled. Unlike `brake_scopes.counted_namespaces`, it
    includes namespaces whose own brake is already engaged.
    """
    if scope == FLEET:
        return [each.name for each in state.namespaces.values() if each.brake.enabled]
    return [scope]


def _window_ms(state: State, scope: str) -> int:
    """Return the longest `brake.window_ms` setting in `scope`."""
    return max((state.namespaces[each].brake.window_ms for each in _namespaces_in_scope(state, scope)), default=0)
