"""Applies `rows_max` to the entries of a place, and records the spans of time that are beyond it.

No entry is marked, so a million of them are stopped as quickly as one. The entries are first counted as they are. Only
if that count is beyond the limit are they compared with the rows, in many short transactions.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from garbagetruck.base.references import Declaration, Excess
from garbagetruck.base.units import MINUTE_MS
from garbagetruck.cluster.handlers.sql.references import approvals, entries, fragments, rows_max
from garbagetruck.cluster.handlers.sql.references.fragments import HANDED_OVER, HOLDING, NOW, TAKEN, to_ms, to_time
from garbagetruck.cluster.handlers.sql.references.quoting import quote_name, quote_table, quote_text
from garbagetruck.cluster.handlers.sql.references.rows_max import Counts, Span
from garbagetruck.cluster.handlers.sql.references.tables import DROPPED, EXCESSES
from garbagetruck.cluster.handlers.sql.references.transactions import Transactions

EXAMPLES_MAX = 5

_STAGES = (HOLDING, TAKEN, HANDED_OVER)
"""In the order of an entry's life, so that one that moves on during a count is not missed."""
_MINUTE = f"{to_ms('dropped_at')} / {MINUTE_MS} * {MINUTE_MS}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Count:
    """The result of applying `rows_max` once. It says nothing of entries that were committed after `snapshot`."""

    tables: str
    now_ms: int
    snapshot: str
    entries: int
    """The number of entries that were counted, without those that turned out to be void."""
    spans: Sequence[Span]
    excess: Excess | None


class _Group(NamedTuple):
    """Entries of one minute that are alike. None of them is void or approved, so each has a value of its own."""

    minute_ms: int
    is_holding: bool
    is_in_closed_span: bool
    values: int
    first_ms: int
    last_ms: int
    examples: Sequence[str]


class Counting:
    """Applies `rows_max` to one place."""

    def __init__(self, transactions: Transactions, declaration: Declaration) -> None:
        self._transactions = transactions
        self._declaration = declaration
        self._place = quote_text(declaration.name)

    async def count(self, tables: str | None) -> Count:
        async with self._transactions.begin(tables) as (connection, found_tables, _):
            now_ms, snapshot = await connection.fetchrow(f"SELECT {to_ms(NOW)}, pg_catalog.pg_current_snapshot()::text")
            stored = await self._read_spans(connection)
            upper_bounds = await self._count_entries(connection)
            rows = await self._count_rows(connection, rows_max.find_peak(upper_bounds))
        closed = [span for span in stored.values() if span.is_closed]
        earlier = {span_id: span for span_id, span in stored.items() if not span.is_closed}

        def find_open_spans(counts: Counts) -> list[Span]:
            limit = self._declaration.rows_max
            if limit is None:
                limit = rows_max.compute_default(rows, rows_max.find_peak(counts))
            return rows_max.find_open_spans(counts, limit, list(earlier.values()))

        groups: list[_Group] = []
        is_compared = bool(find_open_spans(upper_bounds)) or any(_has_entries(span, upper_bounds) for span in closed)
        if is_compared:
            for stage in _STAGES:
                groups += await self._compare_with_rows(stage, found_tables, snapshot, closed)
        counts = Counter[int]()
        for group in groups:
            counts[group.minute_ms] += group.values
        opened = find_open_spans(counts)
        if opened != sorted(earlier.values()):
            await self._replace_spans(found_tables, list(earlier), opened)
        spans = opened + closed
        excess = self._describe_excess(groups, spans, snapshot)
        counted = counts.total() if is_compared else sum(upper_bounds.values())
        return Count(tables=found_tables, now_ms=now_ms, snapshot=snapshot, entries=counted, spans=spans, excess=excess)

    async def _read_spans(self, connection: Any) -> dict[int, Span]:
        rows = await connection.fetch(
            f"""SELECT id, {_round_to_ms("starts_at")}, {_round_to_ms("ends_at")}, rows_max, is_closed
            FROM {EXCESSES} WHERE place = {self._place}"""
        )
        return {span_id: Span(*fields) for span_id, *fields in rows}

    async def _count_entries(self, connection: Any) -> Counts:
        rows = await connection.fetch(
            f"""SELECT {_MINUTE}, pg_catalog.count(*) FROM {DROPPED}
            WHERE place = {self._place} AND stage IN ({", ".join(_STAGES)}) AND NOT is_approved GROUP BY 1"""
        )
        return dict(rows)

    async def _count_rows(self, connection: Any, peak: int) -> int:
        """Count the rows that name a file, but only as far as it matters for the default limit and this peak."""
        if self._declaration.rows_max is not None or peak <= rows_max.DEFAULT_ROWS_MAX_MIN:
            return 0
        declaration = self._declaration
        rows = " UNION ALL ".join(
            f"SELECT FROM {quote_table(column)} WHERE {fragments.names_a_file(declaration, quote_name(column.name))}"
            for column in declaration.columns
        )
        sql = f"SELECT pg_catalog.count(*) FROM ({rows} LIMIT {peak * rows_max.ROWS_PER_DROP}) gt_rows"
        return int(await connection.fetchval(sql))

    async def _compare_with_rows(self, stage: str, tables: str, snapshot: str, closed: Sequence[Span]) -> list[_Group]:
        """Delete the void entries of one stage, and count the others."""
        groups: list[_Group] = []
        sql = self._select_groups(stage, closed)
        after_time = None
        after_id = 0
        while True:
            async with self._transactions.begin(tables) as (connection, _, _):
                rows = await connection.fetch(sql, snapshot, after_time, after_id)
            groups += [_Group(*(row[name] for name in _Group._fields)) for row in rows if row["is_counted"]]
            if sum(row["values"] for row in rows) < entries.ROWS_PER_STATEMENT_MAX:
                return groups
            after_time = rows[0]["last_time"]
            after_id = rows[0]["last_id"]

    def _select_groups(self, stage: str, closed: Sequence[Span]) -> str:
        """Return the statement for the entries in the snapshot $1 that come next after the time $2 and the id $3."""
        in_closed_spans = [
            f"dropped_at >= {to_time(span.start_ms)} AND dropped_at < {to_time(span.end_ms)}" for span in closed
        ]
        return f"""WITH gt_part AS MATERIALIZED (
                SELECT id, value, dropped_at, {entries.is_void(self._declaration, "gt_entry")} AS is_void,
                    {fragments.was_committed_in("gt_entry", "$1")} AS was_committed
                FROM (
                    SELECT id, value, dropped_at, dropped_in FROM {DROPPED}
                    WHERE place = {self._place} AND stage = {stage} AND NOT is_approved
                        AND (dropped_at, id) > (COALESCE($2::timestamptz, '-infinity'), $3::bigint)
                    ORDER BY dropped_at, id LIMIT {entries.ROWS_PER_STATEMENT_MAX}
                ) gt_entry
            ), gt_deleted AS (
                DELETE FROM {DROPPED} WHERE id = ANY (ARRAY(SELECT id FROM gt_part WHERE is_void))
            ), gt_last AS (
                SELECT dropped_at, id FROM gt_part ORDER BY dropped_at DESC, id DESC LIMIT 1
            )
            SELECT {_MINUTE} AS minute_ms, was_committed AND NOT is_void AS is_counted,
                {" OR ".join(in_closed_spans) or "false"} AS is_in_closed_span, {stage} = {HOLDING} AS is_holding,
                pg_catalog.count(*) AS "values", (pg_catalog.array_agg(value))[1:{EXAMPLES_MAX}] AS examples,
                {to_ms("pg_catalog.min(dropped_at)")} AS first_ms, {to_ms("pg_catalog.max(dropped_at)")} AS last_ms,
                (SELECT dropped_at FROM gt_last) AS last_time, (SELECT id FROM gt_last) AS last_id
            FROM gt_part GROUP BY 1, 2, 3"""

    async def _replace_spans(self, tables: str, ids: Sequence[int], spans: Sequence[Span]) -> None:
        async with self._transactions.begin(tables) as (connection, _, _):
            await connection.execute(f"DELETE FROM {EXCESSES} WHERE id = ANY ($1::bigint[])", ids)
            await approvals.record_spans(connection, self._declaration, spans)

    def _describe_excess(self, groups: Sequence[_Group], spans: Sequence[Span], snapshot: str) -> Excess | None:
        opened = [span for span in spans if not span.is_closed]
        waiting = [
            group
            for group in sorted(groups)
            if group.is_holding and (group.is_in_closed_span or any(_contains(span, group) for span in opened))
        ]
        if not waiting:
            return None
        shown = [span for span in spans if any(_contains(span, group) for group in waiting)]
        examples = [example for group in waiting[:EXAMPLES_MAX] for example in group.examples]
        return Excess(
            values=sum(group.values for group in waiting),
            rows_max=min(span.rows_max for span in shown),
            first_wall_ms=min(group.first_ms for group in waiting),
            last_wall_ms=max(group.last_ms for group in waiting),
            examples=tuple(examples[:EXAMPLES_MAX]),
            token=approvals.write_token(self._declaration, snapshot, shown),
        )


def _has_entries(span: Span, counts: Counts) -> bool:
    return any(span.overlaps(minute_ms, minute_ms + MINUTE_MS) for minute_ms in counts)


def _contains(span: Span, group: _Group) -> bool:
    return span.overlaps(group.minute_ms, group.minute_ms + MINUTE_MS)


def _round_to_ms(time: str) -> str:
    """Return a time that was stored from milliseconds. Rounding it down could lose one of them."""
    return f"pg_catalog.round(pg_catalog.date_part('epoch', {time}) * 1000)::bigint"
