"""The sweep, which runs before each batch of operations, and processes expired leases and other timers that are due.

Each sweep has a limited budget of changes, and makes them in the same order on every node. The work is divided into
queues called lanes. Each namespace has two lanes: one for the expiry of its leases and sessions, and one for the timers
of its resources. The lanes that have work share the budget equally, so no lane waits for another lane's backlog (I4).
Without the `fair_sweep` feature, all namespaces share one queue.

Only changes to records count against the budget, and the maintenance of timers does not. Timers are derived data, and
differ between a node that applied the whole log and a node that loaded a snapshot.
"""

from collections.abc import Callable
from itertools import islice
from typing import Any, TypeVar

import xxhash
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.cleaning import cleanups, obstacles
from garbagetruck.cluster.machine.holders import overdue
from garbagetruck.cluster.machine.holders.brakes import brakes, cuts, idle_holders, scale_ins
from garbagetruck.cluster.machine.keeping import keeps
from garbagetruck.cluster.machine.leasing import leases
from garbagetruck.cluster.machine.records import (
    HISTORY_MIB_DEFAULT,
    ORPHANED,
    Chronicle,
    EndReason,
    EventType,
    Record,
    ResourceKey,
    endings,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import BoundStories
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.resources import protections, resources
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import Lane, TimerKind
from garbagetruck.cluster.machine.state.tables import ROW_BYTES, HistoryTable, Table

R = TypeVar("R", bound=Record)

# These aliases speed up hot paths: in Python 3.11, looking up an enum member is as slow as calling a function.
_LEASE = TimerKind.LEASE
_CLEANUP_DUE = TimerKind.CLEANUP_DUE
_EXPIRED = EndReason.EXPIRED


def sweep(state: State) -> bool:
    """Process the timers that are due, update the brakes, and evict old history. Return True if due work remains.

    One call processes at most `expirations_per_batch_max` expirations and other timers.
    """
    namespaces_to_check: set[str] = set()
    fell_due = False
    if state.retimings.rows:
        resources.apply_new_minimum_grace(state, next(state.retimings.values()))
    if keeps.has_sweep_work(state):
        keeps.sweep(state)
    budget = state.bounds.expirations_per_batch_max
    while (lanes := _list_lanes_with_work(state)) and budget > 0:
        share = max(1, budget // len(lanes))
        for lane in lanes[:budget]:
            left, ended_grace = _sweep_lane(state, lane, share, namespaces_to_check)
            budget -= share - left
            fell_due |= ended_grace
    for namespace in sorted(namespaces_to_check):
        cuts.evaluate_idle_silences(state, namespace)
        brakes.evaluate_namespace_brake(state, namespace)
    for namespace in list(state.brake_missing):
        brakes.release_if_timed_out_or_replaced(state, namespace)
        scale_ins.check_for_scale_in_if_due(state, namespace)
    brakes.evaluate_fleet_brake(state, alarmed=bool(namespaces_to_check) or fell_due)
    if state.stories_ms_max:
        _evict_history_by_age(state)
    if state.ended_erasures.rows:
        _evict_ended_erasures(state)
    if state.recent_keeps.rows:
        _evict_recent_keeps(state)
    if state.features.history_by_weight:
        _evict_history_by_size(state)
    state.timers.compact(
        len(state.leases.rows) + len(state.sessions.rows) + len(state.resources) + len(state.embargoes.rows)
    )
    return bool(lanes)


def _list_lanes_with_work(state: State) -> list[Lane]:
    """Return the lanes (per-namespace timer queues) that have due work, in a pseudo-random order seeded by the clock.

    One call of `sweep` may not get through all lanes, so the order must vary to let every lane have its turn.
    """
    lanes = {lane for lane in state.timers.due_lanes(state.clock_ms) if _has_state_changing_timer_due(state, lane)}
    lanes.update(state.timers.lane_for_timer(namespace, "") for namespace in state.draining.ids)
    return sorted(lanes, key=lambda lane: (xxhash.xxh3_64_intdigest(lane[0].encode(), state.clock_ms), lane))


def _sweep_lane(state: State, lane: Lane, budget: int, namespaces_to_check: set[str]) -> tuple[int, bool]:
    """Process up to `budget` due items of one lane (a namespace's timer queue).

    Return the remaining budget, and whether any orphan's grace ended. If a holder may have stopped renewing or lost a
    lease, its namespace is added to `namespaces_to_check`.
    """
    namespace, is_lease_lane = lane
    fell_due = False
    if is_lease_lane:
        budget = _end_leases_of_ended_sessions(state, namespace, budget, namespaces_to_check)
    while budget > 0 and (due := state.timers.take(lane, state.clock_ms)) is not None:
        _, kind, key = due
        if kind is _CLEANUP_DUE and _end_retry_wait(state, key):
            continue
        budget -= 1
        if not isinstance(key, str):
            fell_due |= _fire_resource_timer(state, kind, key)
        elif kind is _LEASE:
            lease = state.leases.rows[key]
            namespaces_to_check.add(lease.namespace)
            leases.end_lease(state, lease, _EXPIRED, endings.EXPIRED)
        elif overdue.extend_for_silence_wait(state, state.sessions[key]):
            namespaces_to_check.add(state.sessions[key].namespace)
        else:
            if idle_holders.record_session_expiry(state, state.sessions[key]):
                namespaces_to_check.add(state.sessions[key].namespace)
            leases.end_session(state, state.sessions[key], EndReason.EXPIRED)
            budget = _end_leases_of_ended_sessions(state, namespace, budget, namespaces_to_check)
    return budget, fell_due


def _fire_resource_timer(state: State, kind: TimerKind, key: ResourceKey) -> bool:
    """End the grace, claim, hold or embargo whose timer is due. Return True if it was a grace."""
    if kind is _CLEANUP_DUE:
        orphan = state.resources[key]
        if orphan.only_protects:
            protections.end_grace(state, orphan, obstacles.find_stops(state, orphan))
        else:
            resources.make_orphan_due(state, orphan)
        return True
    if kind is TimerKind.CLAIM:
        cleanups.expire_claim(state, state.resources[key])
    elif kind is TimerKind.HOLD:
        resources.remove_expired_holds(state, state.resources[key])
    else:
        state.embargoes.pop(key)
    return False


def has_backlog(state: State) -> bool:
    """Return True if some expiry or timer is due, but has not been processed yet."""
    return bool(_list_lanes_with_work(state))


def blocks_all_claims(state: State) -> bool:
    """Return True if no cleanup may be claimed until the backlog of due timers has been processed.

    If the `fair_sweep` feature is on, a backlog never blocks all claims, so the result is always False. In that case
    `brakes.may_engage` decides which claims must wait.
    """
    return not state.features.fair_sweep and has_backlog(state)


def _has_state_changing_timer_due(state: State, lane: Lane) -> bool:
    """Return True if the lane (a namespace's timer queue) has a due timer that would change the replicated state.

    A timer that only ends a cleanup's retry delay changes no record. This function processes such timers itself, and
    does not count them.
    """
    while (due := state.timers.next_due(lane, state.clock_ms)) is not None:
        if due[0] is not _CLEANUP_DUE or not _end_retry_wait(state, due[1]):
            return True
    return False


def _end_retry_wait(state: State, key: Any) -> bool:
    """If the resource was only waiting for a retry, add it to the ready queue and return True. Otherwise return False.

    The ready queue is only an index. A node that loaded a snapshot has already updated it while loading, and so skips
    this step. All nodes must still behave identically. The step must therefore count neither against the limit on work
    per batch, nor as a backlog.
    """
    resource = state.resources[key]
    if resource.state is ORPHANED:
        return False
    state.add_to_ready_queue(resource)
    return True


def _end_leases_of_ended_sessions(state: State, namespace: str, budget: int, namespaces_to_check: set[str]) -> int:
    """End up to `budget` leases of the namespace's ended sessions, oldest session first.

    Return the remaining budget.
    """
    while budget > 0 and (ended := state.draining.oldest(namespace)) is not None:
        chosen = list(islice(state.leases_by_session.values(ended.id), budget))
        if ended.reason is EndReason.EXPIRED:
            namespaces_to_check.add(ended.namespace)
        for lease_id in chosen:
            leases.end_lease_of_ended_session(state, state.leases[lease_id])
        budget -= len(chosen)
        if not state.leases_by_session.count(ended.id):
            leases.archive_ended_session(state, ended)
    return budget


# -- Records of what has ended -----------------------------------------------------------------------------------------
# Each history table has a maximum number of rows, and evicts its oldest rows first. The `BoundStories` operation adds a
# maximum age. The age limit never evicts the event history (chronicle) of a resource that still exists. It also keeps
# an ended lease or session for at least one more TTL, because the wait after a restore is computed from those records.

HISTORY_BYTES_MAX = {"ended_leases": 16 << 20, "chronicles": 16 << 20, "tombstones": 32 << 20, "deletions": 32 << 20}
"""The default memory limit of each history table whose row size depends on client input.

The tables `tombstones` and `deletions` share the same record objects.
"""
ENDED_ERASURES_BYTES_MAX = 64 << 20
"""The memory limit for how erasures ended. A caller that still waits for an evicted one hears that it is unknown."""
RECENT_KEEPS_BYTES_MAX = 8 << 20
"""The memory limit for the cleanups of recently kept names. For older keeps, `erase` reads the storage's history."""
ENDED_ERASURE_MS = DAY_MS
"""How long the end of an erasure is remembered. Only a caller that is still waiting for it needs the record."""
SIZE_EVICTIONS_PER_BATCH_MAX = 5_000
"""The most rows that are evicted, before each batch of operations, from a history table that is over its memory limit.

This is more rows than a batch adds. It is also few enough that eviction does not slow down the first batches after an
upgrade.
"""


def set_history_age_limit(state: State, operation: BoundStories) -> Acknowledged:
    """Set the maximum age of history records. If `operation.first` is set, leave an existing limit unchanged."""
    if operation.first and state.stories_ms_max:
        return Acknowledged()
    state.stories_ms_max = operation.age_ms
    state.emit(
        EventType.STORIES_BOUNDED, holder=operation.actor, detail=sentences.describe_history_age_limit(operation.age_ms)
    )
    return Acknowledged()


def set_history_size_limit(state: State, mib_max: int) -> None:
    """Set the memory budget of the history tables, and raise the row limit for cleaned resources to match.

    That row limit, `tombstones_max`, is raised to the number of records that fit into the budget. It is never lowered,
    because a single operation would then have to evict all surplus rows. The row limit for ended leases is not raised,
    because `explain` scans all of them.
    """
    state.history_mib_max = mib_max
    fitting = _history_table_bytes_max(state, "deletions") // ROW_BYTES
    state.bounds = replace(state.bounds, tombstones_max=max(fitting, state.bounds.tombstones_max))


def _history_table_bytes_max(state: State, table_name: str) -> int:
    """Return the memory limit of one history table, scaled to the cluster's configured history budget."""
    return HISTORY_BYTES_MAX[table_name] * state.history_mib_max // HISTORY_MIB_DEFAULT


def _evict_history_by_size(state: State) -> None:
    for name in HISTORY_BYTES_MAX:
        table: HistoryTable[Any, Any] = getattr(state, name)
        if table.size_bytes > (bytes_max := _history_table_bytes_max(state, name)):
            table.shrink(bytes_max, SIZE_EVICTIONS_PER_BATCH_MAX)


def _evict_ended_erasures(state: State) -> None:
    age_ms = min(ENDED_ERASURE_MS, state.stories_ms_max or ENDED_ERASURE_MS)
    _evict_expired_rows(state, state.ended_erasures, lambda each: each.ended_ms + age_ms)
    if state.ended_erasures.size_bytes > ENDED_ERASURES_BYTES_MAX:
        state.ended_erasures.shrink(ENDED_ERASURES_BYTES_MAX, SIZE_EVICTIONS_PER_BATCH_MAX)


def _evict_recent_keeps(state: State) -> None:
    if state.stories_ms_max:
        _evict_expired_rows(state, state.recent_keeps, lambda each: each.kept_ms + state.stories_ms_max)
    if state.recent_keeps.size_bytes > RECENT_KEEPS_BYTES_MAX:
        state.recent_keeps.shrink(RECENT_KEEPS_BYTES_MAX, SIZE_EVICTIONS_PER_BATCH_MAX)


def _evict_history_by_age(state: State) -> None:
    age_ms = state.stories_ms_max
    _evict_expired_rows(state, state.tombstones, lambda each: each.cleaned_ms + age_ms)
    _evict_expired_rows(state, state.deletions, lambda each: each.cleaned_ms + age_ms)
    _evict_expired_rows(state, state.ended_leases, lambda each: each.ended_ms + max(age_ms, each.ttl_ms))
    _evict_expired_rows(state, state.ended_sessions, lambda each: each.ended_ms + max(age_ms, each.ttl_ms))
    _evict_expired_rows(state, state.chronicles, lambda each: each.events[-1].at_ms + age_ms)


def _evict_expired_rows(state: State, table: Table[Any, R], kept_until_ms: Callable[[R], int]) -> None:
    """Remove a limited number of expired records from the start of a history table.

    `kept_until_ms` returns the time until which a record must be retained.
    """
    for _ in range(state.bounds.expirations_per_batch_max):
        first = table.first()
        if first is None or kept_until_ms(first[1]) >= state.clock_ms:
            return
        key, record = first
        table.pop(key)
        if isinstance(record, Chronicle) and key in state.resources:
            # The resource still exists, and may for years. Move its stored events (its chronicle) to the end
            # of the table, so that they do not block eviction. Only one chronicle is moved per batch.
            table.put(*first)
            return
