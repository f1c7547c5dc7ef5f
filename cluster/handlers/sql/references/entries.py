"""The statements that move entries through their stages (see `tables.py`), and that purge what is no longer needed.

Of several entries of one value, the newest decides. An entry is *void* if a newer one holds the file, if a row holds
it, or if the declaration no longer covers its value. A void entry is deleted when it is met: whatever holds the file
now will make, or is, another entry.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from garbagetruck.base.references import TOMBSTONE_MS, Declaration
from garbagetruck.base.units import DAY_MS, MINUTE_MS
from garbagetruck.cluster.handlers.references import Drop
from garbagetruck.cluster.handlers.sql.references import fragments, marks
from garbagetruck.cluster.handlers.sql.references.fragments import (
    HANDED_OVER,
    HOLDING,
    NOW,
    TAKEN,
    to_interval,
    to_time,
)
from garbagetruck.cluster.handlers.sql.references.quoting import quote_text
from garbagetruck.cluster.handlers.sql.references.rows_max import Span, find_gaps
from garbagetruck.cluster.handlers.sql.references.tables import DROPPED, EXCESSES, HELD, TOMBSTONES, hash_value

ROWS_PER_STATEMENT_MAX = 10_000
"""The number of entries or tombstones that one statement examines or changes. The caller repeats it for the rest."""


def is_void(declaration: Declaration, entry: str) -> str:
    """Return the condition that the entry with the alias `entry` is void."""
    value = f"{entry}.value"
    is_holding = fragments.is_entry_of(declaration, "gt_newer", value, f"gt_newer.stage = {HOLDING}")
    # The ids are compared together with the hash, so that only the index of values can serve.
    is_newer = f"(pg_catalog.hashtextextended(gt_newer.value, 0), gt_newer.id) > ({hash_value(value)}, {entry}.id)"
    reasons = [
        f"NOT {fragments.names_a_file(declaration, value)}",
        f"EXISTS (SELECT FROM {DROPPED} gt_newer WHERE {is_holding} AND {is_newer} OFFSET 0)",
        *(fragments.has_holding_row(declaration, column, value) for column in declaration.columns),
    ]
    return f"({' OR '.join(reasons)})"


def count_changed(status: str) -> int:
    """Return the number of rows in the status of a statement, such as `DELETE 3`."""
    return int(status.rsplit(maxsplit=1)[-1])


class Entries:
    """The entries of one place, in one transaction."""

    def __init__(self, connection: Any, declaration: Declaration) -> None:
        self._connection = connection
        self._declaration = declaration
        self._place = quote_text(declaration.name)

    async def count(self) -> int:
        """Return the number of entries that hold a file, or are being handed over."""
        sql = f"SELECT pg_catalog.count(*) FROM {DROPPED} WHERE place = {self._place} AND stage IN ({HOLDING}, {TAKEN})"
        return int(await self._connection.fetchval(sql))

    async def take(self, count: int, now_ms: int, snapshot: str, spans: Sequence[Span]) -> tuple[list[Drop], bool]:
        """Examine the `count` entries that have been due for longest. Return those taken, and whether any was void.

        `spans` are beyond `rows_max`, by a count at `now_ms` of the entries in `snapshot`. No other entry is taken.
        """
        due = await self._connection.fetch(self._select_due(count, now_ms, spans), snapshot)
        void_ids = [entry["id"] for entry in due if entry["is_void"]]
        ids_by_value = defaultdict[str, list[int]](list)
        for entry in due:
            if not entry["is_void"]:
                ids_by_value[entry["value"]].append(entry["id"])
        drops = [Drop(value, tuple(ids)) for value, ids in ids_by_value.items()]
        if due:
            await self._connection.execute(self._mark_as_taken(), _list_ids(drops), void_ids)
        return drops, bool(void_ids)

    async def defer(self, drops: Sequence[Drop], wait_ms: int) -> None:
        await self._update_taken(drops, f"retry_at = {NOW} + {to_interval(wait_ms)}")

    async def finish(self, drops: Sequence[Drop]) -> None:
        await self._update_taken(drops, f"stage = {HANDED_OVER}, retry_at = NULL")
        if without_file := [drop.value for drop in drops if drop.has_no_file]:
            await self._connection.execute(self._remove_unused_marks(), without_file)

    async def purge(self) -> bool:
        """Delete some of the tombstones, entries and spans that are no longer needed. Return True if more are left."""
        here = f"place = {self._place}"
        is_waiting = f"{here} AND stage = {HOLDING} AND NOT is_approved"
        # An entry that was handed over counts together with those that were dropped within a day of it.
        oldest_waiting = f"LEAST({NOW}, (SELECT pg_catalog.min(dropped_at) FROM {DROPPED} WHERE {is_waiting}))"
        counted_since = f"{oldest_waiting} - {to_interval(DAY_MS + MINUTE_MS)}"
        is_in_span = "dropped_at >= starts_at AND dropped_at < ends_at"
        is_empty = f"NOT EXISTS (SELECT FROM {DROPPED} WHERE {is_waiting} AND {is_in_span})"
        purges = (
            (DROPPED, f"{here} AND stage = {HANDED_OVER} AND is_approved"),
            (DROPPED, f"{here} AND stage = {HANDED_OVER} AND NOT is_approved AND dropped_at < {counted_since}"),
            (EXCESSES, f"{here} AND is_closed AND ends_at < {NOW} - {to_interval(DAY_MS)} AND {is_empty}"),
            # IS TRUE hides the place from the planner, which might else read the whole index of values.
            (TOMBSTONES, f"({here}) IS TRUE AND deleted_at < {NOW} - {to_interval(TOMBSTONE_MS)}"),
        )
        deleted = []
        for table, condition in purges:
            some = f"SELECT ctid FROM {table} WHERE {condition} LIMIT {ROWS_PER_STATEMENT_MAX} FOR UPDATE SKIP LOCKED"
            status = await self._connection.execute(f"DELETE FROM {table} WHERE ctid = ANY (ARRAY({some}))")
            deleted.append(count_changed(status))
        return ROWS_PER_STATEMENT_MAX in deleted

    async def age(self, by_ms: int) -> None:
        by = to_interval(by_ms)
        await self._connection.execute(
            f"""UPDATE {DROPPED} SET dropped_at = dropped_at - {by}, retry_at = retry_at - {by}
                WHERE place = {self._place};
            UPDATE {EXCESSES} SET starts_at = starts_at - {by}, ends_at = ends_at - {by} WHERE place = {self._place};
            UPDATE {TOMBSTONES} SET deleted_at = deleted_at - {by} WHERE place = {self._place}"""
        )

    def _select_due(self, count: int, now_ms: int, spans: Sequence[Span]) -> str:
        window_ms = self._declaration.undo_window_ms
        due_before_ms = now_ms + 1 - window_ms
        conditions = [f"is_approved AND dropped_at < {to_time(due_before_ms)}"]
        for start_ms, end_ms in find_gaps(spans, due_before_ms):
            conditions.append(
                f"NOT is_approved AND dropped_at >= {to_time(start_ms)} AND dropped_at < {to_time(end_ms)}"
                f" AND {fragments.was_committed_in('gt_entry', '(SELECT snapshot FROM gt_counted)')}"
            )
        queues = [
            f"""(SELECT id, value, dropped_at + {to_interval(window_ms)} AS due_at FROM {DROPPED} gt_entry
            WHERE place = {self._place} AND stage = {HOLDING} AND {condition} ORDER BY dropped_at, id LIMIT {count})"""
            for condition in conditions
        ]
        queues.append(
            f"""(SELECT id, value, retry_at FROM {DROPPED}
            WHERE place = {self._place} AND retry_at <= {NOW} ORDER BY retry_at LIMIT {count})"""
        )
        return f"""WITH gt_counted AS (SELECT $1::text AS snapshot)
            SELECT id, value, {is_void(self._declaration, "gt_due")} AS is_void
            FROM ({" UNION ALL ".join(queues)} ORDER BY due_at, id LIMIT {count}) gt_due"""

    def _mark_as_taken(self) -> str:
        """Return the statement that takes the entries $1, and deletes their values' older entries and those in $2."""
        is_left_behind = "gt_older.id < gt_taken.id AND gt_older.id <> ALL ($1)"
        is_older = fragments.is_entry_of(self._declaration, "gt_older", "gt_taken.value", is_left_behind)
        due_at = f"dropped_at + {to_interval(self._declaration.undo_window_ms)}"
        return f"""WITH gt_taken AS (
                UPDATE {DROPPED} SET stage = {TAKEN}, retry_at = LEAST({NOW}, {due_at})
                WHERE id = ANY ($1::bigint[]) AND (stage = {HOLDING}) IS TRUE RETURNING id, value
            )
            DELETE FROM {DROPPED} WHERE id = ANY ($2::bigint[] || ARRAY(
                SELECT gt_found.id FROM gt_taken, LATERAL (
                    SELECT id FROM {DROPPED} gt_older WHERE {is_older} OFFSET 0
                ) gt_found
            ))"""

    def _remove_unused_marks(self) -> str:
        """Return the statement that deletes the marks of those values in $1 that no row has."""
        value = "gt_given.gt_value"
        has_row = " OR ".join(fragments.has_row(column, value, "true") for column in self._declaration.columns)
        return f"""DELETE FROM {HELD} WHERE ctid = ANY (ARRAY(
            SELECT gt_found.ctid FROM pg_catalog.unnest($1::text[]) gt_given (gt_value), LATERAL (
                SELECT ctid FROM {HELD} gt_mark WHERE {marks.is_mark_of(self._place, value)} OFFSET 0
            ) gt_found WHERE NOT ({has_row})))"""

    async def _update_taken(self, drops: Sequence[Drop], change: str) -> None:
        is_taken = f"(place = {self._place} AND stage = {TAKEN}) IS TRUE"
        sql = f"UPDATE {DROPPED} SET {change} WHERE id = ANY ($1::bigint[]) AND {is_taken}"
        await self._connection.execute(sql, _list_ids(drops))


def _list_ids(drops: Sequence[Drop]) -> list[int]:
    return [entry_id for drop in drops for entry_id in drop.entry_ids]
