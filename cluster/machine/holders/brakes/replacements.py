"""Counts the new holders that may replace missing ones, as in a deployment. Nothing here changes the state.

A *newcomer* appeared so recently that it may be the replacement of a silent holder.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import takewhile
from math import ceil

from garbagetruck.cluster.machine.holders import streams
from garbagetruck.cluster.machine.holders.brakes import brake_scopes, departures
from garbagetruck.cluster.machine.holders.brakes.departures import ROLLOUT_MS
from garbagetruck.cluster.machine.records import HolderKey
from garbagetruck.cluster.machine.state import State

REPLACED_SHARE = 0.75
"""The fraction of the original number of holders that must be renewing before missing holders count as replaced."""


def count_newcomers(state: State, names: list[str]) -> int:
    """Count the new holders with leases, in these namespaces, that may be replacements for silent holders."""
    records = (departures.get_loss_record(state, name) for name in names)
    after_ms = {
        each.scope: each.newcomers_after_ms
        for each in records
        if departures.has_recent_silence(state, each) or each.scope in state.overdue.holders
    }
    first_ms = min(after_ms.values(), default=state.clock_ms)
    recent_arrivals = takewhile(lambda each: each.at_ms > first_ms, reversed(state.arrivals.rows.values()))
    return sum(
        each.at_ms > after_ms.get(each.namespace, state.clock_ms)
        and each.holder in state.renewed_leases[each.namespace]
        and each.holder not in state.expired_holders.get(each.namespace, ())
        and each.holder not in state.overdue.holders.get(each.namespace, ())
        for each in recent_arrivals
    )


def are_missing_holders_replaced(state: State, scope: str, since_ms: int) -> bool:
    """Return True if new holders have replaced a brake's missing holders, so about as many are renewing as before."""
    needed = brake_scopes.count_awaited_holders(state, scope)
    if known := brake_scopes.holder_count_when_engaged(state, scope):
        may_stay_away = known - ceil(REPLACED_SHARE * known)
        needed = min(needed, known) - may_stay_away
    return _count_replaced_holders(state, brake_scopes.awaited_holders(state, scope), since_ms) >= max(1, needed)


def _count_replaced_holders(state: State, missing: Iterable[HolderKey], since_ms: int) -> int:
    """Count the missing holders that can each be matched with a different replacement.

    A replacement is a holder that is renewing, that first appeared recently, and that is newer than the missing holder.
    An older holder does not count, because it may simply have kept its connection when a proxy crashed and cut off the
    missing holders.
    """
    arrivals_ms: dict[str, list[int]] = defaultdict(list)
    for key in missing:
        arrivals_ms[key[0]].append(max(departures.holder_first_seen_ms(state, key), since_ms - ROLLOUT_MS))
    count = 0
    for name, unmatched_ms in arrivals_ms.items():
        unmatched_ms.sort(reverse=True)
        for at_ms in sorted(
            departures.holder_first_seen_ms(state, (name, holder))
            for holder in _renewing_holders(state, name, since_ms)
        ):
            if unmatched_ms and unmatched_ms[-1] < at_ms:
                unmatched_ms.pop()
                count += 1
    return count


def _renewing_holders(state: State, name: str, since_ms: int) -> Iterator[str]:
    """Yield each holder of the namespace that has renewed a session after `since_ms` and is still renewing.

    Each holder is yielded once, whether or not it has leases.
    """
    seen: set[str] = set()
    for session in state.sessions_in(name):
        if session.holder not in seen and streams.is_renewing(state, session, since_ms):
            seen.add(session.holder)
            yield session.holder
