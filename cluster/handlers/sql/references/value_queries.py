"""The statements about a list of values in one transaction. `decisions.py` says in which order they run.

A node may freeze at any moment, and the server must then end its session, since writers may wait for its locks. The
server does so only between statements, and not between the preparing and the running of one. So the values are bound
once, to a setting of the transaction, before any lock is taken. All later statements are sent in one piece, name the
values by their positions, and return their rows through COPY.
"""

from collections.abc import Collection, Sequence
from typing import Any

from garbagetruck.base.references import Column, Declaration, Holding
from garbagetruck.cluster.handlers.sql.references import fragments, marks, tables
from garbagetruck.cluster.handlers.sql.references.entries import count_changed
from garbagetruck.cluster.handlers.sql.references.fragments import HANDED_OVER, HOLDING, NOW, TAKEN
from garbagetruck.cluster.handlers.sql.references.quoting import quote_name, quote_table, quote_text
from garbagetruck.cluster.handlers.sql.references.tables import DROPPED, EXCESSES, HELD, TOMBSTONES

ROW_LOCK_MS_MAX = 10
"""How long the deletion of pending rows waits for a lock."""
STATEMENT_MS_MAX = 5_000
"""How long a statement may take once pending rows are being deleted."""

_VALUES_SETTING = "garbagetruck.values"
_VALUE = "gt_asked.gt_value"
_TRUE = "t"
_NULL = "\\N"


class ValueQueries:
    """Values that one transaction asks about. `bind` must be called first."""

    def __init__(self, connection: Any, declaration: Declaration, values: Sequence[str]) -> None:
        self._connection = connection
        self._declaration = declaration
        self._place = quote_text(declaration.name)
        self.values = list(dict.fromkeys(values))
        self._positions = {value: position for position, value in enumerate(self.values, start=1)}

    async def bind(self) -> None:
        sql = f"SELECT pg_catalog.set_config('{_VALUES_SETTING}', $1::text[]::text, true) IS NULL"
        await self._connection.execute(sql, self.values)

    async def try_locks(self) -> set[str]:
        """Try to lock the place and each value against writers, and return the values for which that failed."""
        place_key = tables.place_lock_key(self._place)
        value_key = tables.value_lock_key(self._place, _VALUE)
        rows = await self._fetch(
            f"""SELECT gt_position FROM {self._select(self.values)} WHERE CASE
            WHEN (SELECT pg_catalog.pg_try_advisory_xact_lock({place_key}))
            THEN NOT pg_catalog.pg_try_advisory_xact_lock({value_key}) ELSE true END"""
        )
        return {value for value, _ in rows}

    async def look(self, values: Collection[str], *, counts_taken: bool = False) -> dict[str, Holding]:
        """Return what holds each value. An entry that was taken for its handover is left out, unless `counts_taken`."""
        declaration = self._declaration
        aliases = [f"gt_rows_{number}" for number in range(len(declaration.columns))]
        lookups = [
            f"LATERAL ({self._select_rows(column)}) {alias}"
            for column, alias in zip(declaration.columns, aliases, strict=True)
        ]
        has_rows = [f"{alias}.{kind}" for kind in ("is_holding", "is_pending", "is_doubtful") for alias in aliases]
        rows = await self._fetch(
            f"""SELECT gt_position, gt_newest.left_ms, gt_newest.awaits_approval,
                {fragments.has_tombstone(declaration, _VALUE)}, {", ".join(has_rows)}
            FROM {self._select(values)}
            LEFT JOIN LATERAL ({self._select_newest_entry(counts_taken=counts_taken)}) gt_newest ON true,
            {", ".join(lookups)}"""
        )
        return {value: self._read_holding(value, fields) for value, fields in rows}

    async def find_marked(self, values: Collection[str]) -> set[str]:
        is_marked = marks.has_mark(self._place, _VALUE)
        rows = await self._fetch(f"SELECT gt_position FROM {self._select(values)} WHERE {is_marked}")
        return {value for value, _ in rows}

    async def delete_pending_rows(self, values: Collection[str], timeout_ms: int) -> None:
        """Set a savepoint, and delete these values' pending rows. Then call `keep_deletion` or `undo_deletion`."""
        declaration = self._declaration
        deletions = [
            f"""DELETE FROM {quote_table(column)}
            WHERE {quote_name(column.name)} = ANY (ARRAY(SELECT gt_value FROM {self._select(values)}))
                AND {fragments.is_pending(declaration, column)}"""
            for column in declaration.columns
            if column.qualified_table in declaration.pending
        ]
        await self._run(
            "SAVEPOINT deletion",
            f"SET LOCAL lock_timeout = {ROW_LOCK_MS_MAX}",
            f"SET LOCAL statement_timeout = {timeout_ms}",
            "SET CONSTRAINTS ALL DEFERRED",
            *deletions,
            "SET CONSTRAINTS ALL IMMEDIATE",  # at the commit, a deferred constraint would fail every file
            f"SET LOCAL lock_timeout = {STATEMENT_MS_MAX}",
            f"SET LOCAL statement_timeout = {STATEMENT_MS_MAX}",
        )

    async def keep_deletion(self) -> None:
        await self._run("RELEASE SAVEPOINT deletion")

    async def undo_deletion(self) -> None:
        await self._run("ROLLBACK TO SAVEPOINT deletion", "RELEASE SAVEPOINT deletion")

    async def remove_own_entries(self, values: Collection[str]) -> None:
        """Remove the entries of these values that this transaction's deletions have made."""
        is_own = (
            "gt_entry.dropped_in = pg_catalog.pg_current_xact_id()"
            " AND gt_entry.dropped_at >= pg_catalog.transaction_timestamp()"
        )
        await self._run(f"DELETE FROM {DROPPED} WHERE id = ANY ({self._lock_entries(values, is_own)})")

    async def try_entry_locks(self, values: Collection[str]) -> set[str]:
        """Try to lock all entries of these values, and return the values of which another transaction has one."""
        is_entry = fragments.is_entry_of(self._declaration, "gt_entry", _VALUE)
        entries = f"SELECT id FROM {DROPPED} gt_entry WHERE {is_entry}"
        rows = await self._fetch(
            f"""SELECT gt_position FROM {self._select(values)}
            WHERE NOT ARRAY({entries} FOR UPDATE SKIP LOCKED) OPERATOR(pg_catalog.@>) ARRAY({entries})"""
        )
        return {value for value, _ in rows}

    async def remove_entries(self, values: Collection[str]) -> None:
        """Remove the entries of these values, whatever their stage. Call `try_entry_locks` first."""
        await self._run(f"DELETE FROM {DROPPED} WHERE id = ANY ({self._lock_entries(values, 'true')})")

    async def has_partitions(self) -> bool:
        """Return True if a declared table is partitioned."""
        names = ", ".join(f"{quote_text(quote_table(each))}::regclass" for each in self._declaration.columns)
        sql = f"SELECT FROM pg_catalog.pg_partitioned_table WHERE partrelid IN ({names})"
        return count_changed(await self._connection.execute(sql)) > 0

    async def write_tombstones(self, values: Collection[str]) -> None:
        await self._run(
            f"""INSERT INTO {TOMBSTONES} (place, value)
            SELECT DISTINCT ON ({tables.hash_value(_VALUE)}) {self._place}, gt_value FROM {self._select(values)}
            ON CONFLICT ({tables.TOMBSTONE_KEY}) DO UPDATE SET deleted_at = excluded.deleted_at"""
        )

    async def remove_marks(self, values: Collection[str]) -> None:
        await self._run(
            f"""DELETE FROM {HELD} WHERE ctid = ANY (ARRAY(SELECT gt_found.ctid FROM {self._select(values)}, LATERAL (
                SELECT ctid FROM {HELD} gt_mark WHERE {marks.is_mark_of(self._place, _VALUE)} OFFSET 0) gt_found))"""
        )

    async def finish_taken_entries(self, values: Collection[str]) -> None:
        """End the handover of these values, whose files are about to go."""
        taken = self._lock_entries(values, f"gt_entry.stage = {TAKEN}")
        await self._run(f"UPDATE {DROPPED} SET stage = {HANDED_OVER}, retry_at = NULL WHERE id = ANY ({taken})")

    def _select(self, values: Collection[str]) -> str:
        """Return a FROM item with the columns `gt_position` and `gt_value`."""
        positions = ",".join(str(self._positions[value]) for value in values)
        return f"""(SELECT gt_position, gt_value
            FROM pg_catalog.unnest(pg_catalog.current_setting('{_VALUES_SETTING}')::text[])
                WITH ORDINALITY AS gt_bound (gt_value, gt_position)
            WHERE gt_position = ANY ('{{{positions}}}'::bigint[]) OFFSET 0) gt_asked"""

    def _select_rows(self, column: Column) -> str:
        """Return a query that says whether a value has a holding, a pending and a doubtful row in this column."""
        declaration = self._declaration
        has_any = fragments.has_row(column, _VALUE, "true")
        has_holding = fragments.has_holding_row(declaration, column, _VALUE)
        has_pending = fragments.has_row(column, _VALUE, fragments.is_pending(declaration, column))
        has_doubtful = fragments.has_row(column, _VALUE, fragments.is_doubtful(declaration, column))
        # The condition is costly. Without a holding row, every row is pending, because a doubtful row holds.
        return f"""SELECT gt_holds AS is_holding,
                CASE WHEN gt_holds THEN {has_pending} ELSE {has_any} END AS is_pending,
                CASE WHEN gt_holds THEN {has_doubtful} ELSE false END AS is_doubtful
            FROM (SELECT {has_holding} AS gt_holds OFFSET 0) gt_first"""

    def _select_newest_entry(self, *, counts_taken: bool) -> str:
        stages = f"{HOLDING}, {TAKEN}" if counts_taken else HOLDING
        is_wanted = fragments.is_entry_of(self._declaration, "gt_entry", _VALUE, f"gt_entry.stage IN ({stages})")
        left_ms = f"{fragments.to_ms('dropped_at')} + {self._declaration.undo_window_ms} - {fragments.to_ms(NOW)}"
        # OFFSET keeps the planner from going through all entries in the order of their ids.
        return f"""SELECT GREATEST(0, {left_ms}) AS left_ms, stage = {HOLDING} AND NOT is_approved AND EXISTS (
                SELECT FROM {EXCESSES} gt_span
                WHERE gt_span.place = gt_entry.place AND starts_at <= dropped_at AND dropped_at < ends_at
            ) AS awaits_approval
            FROM (SELECT * FROM {DROPPED} gt_entry WHERE {is_wanted} OFFSET 0) gt_entry ORDER BY id DESC LIMIT 1"""

    def _lock_entries(self, values: Collection[str], condition: str) -> str:
        """Return an array of the ids of these values' entries. It leaves out those that a handover is changing."""
        is_wanted = fragments.is_entry_of(self._declaration, "gt_entry", _VALUE, condition)
        return f"""ARRAY(SELECT gt_found.id FROM {self._select(values)},
            LATERAL (SELECT id FROM {DROPPED} gt_entry WHERE {is_wanted} FOR UPDATE SKIP LOCKED) gt_found)"""

    def _read_holding(self, value: str, fields: Sequence[str]) -> Holding:
        left_ms, awaits_approval, has_tombstone, *has_rows = fields
        count = len(self._declaration.columns)
        return Holding(
            columns=self._list_labels(has_rows[:count]),
            pending_columns=self._list_labels(has_rows[count : 2 * count]),
            doubtful_columns=self._list_labels(has_rows[2 * count :]),
            undo_left_ms=None if left_ms == _NULL else int(left_ms),
            awaits_approval=awaits_approval == _TRUE,
            is_excepted=self._declaration.is_excepted(value),
            has_tombstone=has_tombstone == _TRUE,
        )

    def _list_labels(self, has_rows: Sequence[str]) -> tuple[str, ...]:
        pairs = zip(self._declaration.columns, has_rows, strict=True)
        return tuple(column.label for column, has_row in pairs if has_row == _TRUE)

    async def _run(self, *statements: str) -> None:
        await self._connection.execute("; ".join(statements))

    async def _fetch(self, query: str) -> list[tuple[str, list[str]]]:
        """Run a query that selects a position and then numbers or booleans. Return each value with its fields."""
        received = bytearray()

        async def receive(part: bytes) -> None:
            received.extend(part)

        await self._connection.copy_from_query(query, output=receive)
        rows = [line.split("\t") for line in received.decode().splitlines()]
        return [(self.values[int(position) - 1], fields) for position, *fields in rows]
