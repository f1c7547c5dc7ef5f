"""Limits the records of what has ended, by their age and by their memory.

Each history table has a maximum number of rows, and evicts its oldest rows first. The `BoundStories` operation adds a
maximum age. The age limit never evicts the chronicle of a resource that still exists. It also keeps an ended lease or
session for at least one more TTL, because the wait after a restore is computed from those records.
"""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.records import HISTORY_MIB_DEFAULT, Chronicle, EventType, Record, sentences
from garbagetruck.cluster.machine.records.operations import BoundStories
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.tables import ROW_BYTES, HistoryTable, Table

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


def evict_old_records(state: State) -> None:
    """Evict a limited number of the records that are too old, or exceed their table's memory."""
    if state.stories_ms_max:
        _evict_history_by_age(state)
    if state.ended_erasures.rows:
        _evict_ended_erasures(state)
    if state.recent_keeps.rows:
        _evict_recent_keeps(state)
    if state.features.history_by_weight:
        _evict_history_by_size(state)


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


def _evict_expired_rows[R: Record](state: State, table: Table[Any, R], kept_until_ms: Callable[[R], int]) -> None:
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
            # The resource still exists, and may for years. Move its chronicle to the end of the table, so that it does
            # not block eviction. Only one chronicle is moved per batch.
            table.put(*first)
            return
