"""The sweep: expire and advance a bounded part of what is due, in the same order on every node.

Each namespace has two lanes: the ends of its leases, and the timers of its resources. The lanes that have work share
the budget equally, so nothing waits for the backlog of another lane (I4).

The budget counts only changes of records, never the upkeep of timers. Timers are derived, and differ between a node
that applied the whole log and one that loaded a snapshot.
"""

from collections.abc import Callable
from itertools import islice
from typing import Any, TypeVar

import xxhash
from msgspec.structs import replace

from garbagetruck.cluster.machine import (
    brakes,
    cleanups,
    cuts,
    endings,
    idle_holders,
    keeps,
    leases,
    overdue,
    resources,
    scale_ins,
    sentences,
)
from garbagetruck.cluster.machine.indexes import Lane, TimerKind
from garbagetruck.cluster.machine.model import (
    HISTORY_MIB_DEFAULT,
    ORPHANED,
    Chronicle,
    EndReason,
    EventType,
    Record,
    ResourceKey,
)
from garbagetruck.cluster.machine.operations import BoundStories
from garbagetruck.cluster.machine.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.tables import ROW_BYTES, HistoryTable, Table

R = TypeVar("R", bound=Record)

# Python 3.11 takes as long to look up an enum's member as to call a function.
_LEASE = TimerKind.LEASE
_CLEANUP_DUE = TimerKind.CLEANUP_DUE
_EXPIRED = EndReason.EXPIRED


def sweep(state: State) -> bool:
    """End and advance what the clock has reached, up to `expirations_per_batch_max`. Return whether some is left."""
    touched: set[str] = set()
    fell_due = False
    if state.retimings.rows:
        resources.retime(state, next(state.retimings.values()))
    if keeps.has_work(state):
        keeps.sweep(state)
    budget = state.bounds.expirations_per_batch_max
    while (lanes := _lanes_in_turn(state)) and budget > 0:
        share = max(1, budget // len(lanes))
        for lane in lanes[:budget]:
            left, ended_grace = _sweep_lane(state, lane, share, touched)
            budget -= share - left
            fell_due |= ended_grace
    for namespace in sorted(touched):
        cuts.judge_idle(state, namespace)
        brakes.judge(state, namespace)
    for namespace in list(state.brake_missing):
        brakes.end_if_over(state, namespace)
        scale_ins.review_if_due(state, namespace)
    brakes.judge_fleet(state, alarmed=bool(touched) or fell_due)
    if state.stories_ms_max:
        _forget_old(state)
    if state.features.history_by_weight:
        _forget_heavy(state)
    state.timers.tidy(
        len(state.leases.rows) + len(state.sessions.rows) + len(state.resources) + len(state.embargoes.rows)
    )
    return bool(lanes)


def _lanes_in_turn(state: State) -> list[Lane]:
    """The lanes that have work. They may outnumber the budget, so the clock chooses which is first."""
    lanes = {lane for lane in state.timers.lanes(state.clock_ms) if _has_change(state, lane)}
    lanes.update(state.timers.lane(namespace, "") for namespace in state.draining.ids)
    return sorted(lanes, key=lambda lane: (xxhash.xxh3_64_intdigest(lane[0].encode(), state.clock_ms), lane))


def _sweep_lane(state: State, lane: Lane, budget: int, touched: set[str]) -> tuple[int, bool]:
    """Return what is left of the budget, and whether a grace has ended."""
    (namespace, of_leases), fell_due = lane, False
    if of_leases:
        budget = _drain_sessions(state, namespace, budget, touched)
    while budget > 0 and (due := state.timers.take(lane, state.clock_ms)) is not None:
        _, kind, key = due
        if kind is _CLEANUP_DUE and _end_retry_wait(state, key):
            continue
        budget -= 1
        if not isinstance(key, str):
            fell_due |= _advance(state, kind, key)
        elif kind is _LEASE:
            lease = state.leases.rows[key]
            touched.add(lease.namespace)
            leases.end(state, lease, _EXPIRED, endings.EXPIRED)
        elif overdue.outlives(state, state.sessions[key]):
            touched.add(state.sessions[key].namespace)
        else:
            if idle_holders.note_expiry(state, state.sessions[key]):
                touched.add(state.sessions[key].namespace)
            leases.end_session(state, state.sessions[key], EndReason.EXPIRED)
            budget = _drain_sessions(state, namespace, budget, touched)
    return budget, fell_due


def _advance(state: State, kind: TimerKind, key: ResourceKey) -> bool:
    """End a grace, a claim, a hold or an embargo. Return whether it was a grace."""
    if kind is _CLEANUP_DUE:
        resources.fall_due(state, state.resources[key])
        return True
    if kind is TimerKind.CLAIM:
        cleanups.lapse(state, state.resources[key])
    elif kind is TimerKind.HOLD:
        resources.end_holds(state, state.resources[key])
    else:
        state.embargoes.pop(key)
    return False


def behind(state: State) -> bool:
    """Whether something that is due still waits to be swept."""
    return bool(_lanes_in_turn(state))


def blocks_all(state: State) -> bool:
    """Whether every claim waits for the sweep. With a fair sweep, `brakes.may_engage` says which do."""
    return not state.features.fair_sweep and behind(state)


def _has_change(state: State, lane: Lane) -> bool:
    """Whether the lane has a due timer that changes a record. That of a cleanup which is made ready is obsolete."""
    while (due := state.timers.next_due(lane, state.clock_ms)) is not None:
        if due[0] is not _CLEANUP_DUE or not _end_retry_wait(state, due[1]):
            return True
    return False


def _end_retry_wait(state: State, key: Any) -> bool:
    """Make a cleanup ready if it only waited for a retry, and return whether it did.

    That changes no record. A node that loaded a snapshot did it while loading, so neither the budget nor `behind` may
    depend on it.
    """
    resource = state.resources[key]
    if resource.state is ORPHANED:
        return False
    state.make_ready(resource)
    return True


def _drain_sessions(state: State, namespace: str, budget: int, touched: set[str]) -> int:
    """End leases of sessions that are over, oldest session first. Return what is left of the budget."""
    while budget > 0 and (ended := state.draining.oldest(namespace)) is not None:
        chosen = list(islice(state.leases_by_session.values(ended.id), budget))
        if ended.reason is EndReason.EXPIRED:
            touched.add(ended.namespace)
        for lease_id in chosen:
            leases.end_with_session(state, state.leases[lease_id])
        budget -= len(chosen)
        if not state.leases_by_session.count(ended.id):
            leases.retire_session(state, ended)
    return budget


# -- Records of what has ended -----------------------------------------------------------------------------------------
# Each kind is bounded by number, and the oldest go first. `BoundStories` adds a bound by age. Age never drops the
# chronicle of an existing resource. Nor does it drop a lease or session before its TTL has run once more: a quarantine
# relies on that.

HISTORY_BYTES_MAX = {"ended_leases": 16 << 20, "chronicles": 16 << 20, "tombstones": 32 << 20, "deletions": 32 << 20}
"""The default memory of each table whose rows clients can make large. The last two share their records."""
HEAVY_PER_BATCH_MAX = 5_000
"""More than a batch adds, and few enough for the first sweeps after an upgrade."""


def bound_stories(state: State, operation: BoundStories) -> Acknowledged:
    if operation.first and state.stories_ms_max:
        return Acknowledged()
    state.stories_ms_max = operation.age_ms
    state.emit(EventType.STORIES_BOUNDED, holder=operation.actor, detail=sentences.stories_bounded(operation.age_ms))
    return Acknowledged()


def bound_history(state: State, mib_max: int) -> None:
    """Scale the bounds in bytes, and make room for as many deletions as fit.

    Their number is never lowered, because one operation would drop the whole surplus. That of ended leases stays,
    because an explanation scans them all.
    """
    state.history_mib_max = mib_max
    fitting = _bytes_max(state, "deletions") // ROW_BYTES
    state.bounds = replace(state.bounds, tombstones_max=max(fitting, state.bounds.tombstones_max))


def _bytes_max(state: State, table_name: str) -> int:
    return HISTORY_BYTES_MAX[table_name] * state.history_mib_max // HISTORY_MIB_DEFAULT


def _forget_heavy(state: State) -> None:
    for name in HISTORY_BYTES_MAX:
        table: HistoryTable[Any, Any] = getattr(state, name)
        if table.size_bytes > (bytes_max := _bytes_max(state, name)):
            table.shrink(bytes_max, HEAVY_PER_BATCH_MAX)


def _forget_old(state: State) -> None:
    age_ms = state.stories_ms_max
    _forget(state, state.tombstones, lambda each: each.cleaned_ms + age_ms)
    _forget(state, state.deletions, lambda each: each.cleaned_ms + age_ms)
    _forget(state, state.ended_leases, lambda each: each.ended_ms + max(age_ms, each.ttl_ms))
    _forget(state, state.ended_sessions, lambda each: each.ended_ms + max(age_ms, each.ttl_ms))
    _forget(state, state.chronicles, lambda each: each.events[-1].at_ms + age_ms)


def _forget(state: State, table: Table[Any, R], kept_until_ms: Callable[[R], int]) -> None:
    """Drop a bounded number of old records from the front of a table."""
    for _ in range(state.bounds.expirations_per_batch_max):
        first = table.first()
        if first is None or kept_until_ms(first[1]) >= state.clock_ms:
            return
        key, record = first
        table.pop(key)
        if isinstance(record, Chronicle) and key in state.resources:
            table.put(*first)  # the resource may exist for years, so move it to the end; one a batch
            return
