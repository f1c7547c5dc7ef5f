"""Reads all rows of one table, in short transactions, while the application goes on writing.

The table is read in ranges of pages, each in its own transaction. That needs no key, and reads the disk in order. But
an UPDATE may move a row from a page that lies ahead to one that has been read. Such a row carries the id of a
transaction that had not ended when the reading began, so a last pass reads all rows that do. That pass must see the
whole table in one snapshot, or a row could evade it again. It is brief, because it looks only at the rows' headers, and
it releases its lock after each range. It is left out if no transaction has written anything.

Only a rewrite, as by VACUUM FULL, moves rows and keeps their ids. It replaces the table's file, which raises
`TableChangedError`.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import asyncpg

from garbagetruck.survey.databases.postgres.background import Outlet
from garbagetruck.survey.databases.postgres.catalog import Table
from garbagetruck.survey.databases.postgres.server import FOR_OWN_STATEMENTS, Server, retry_conflicts
from garbagetruck.survey.databases.postgres.statements import Statements
from garbagetruck.survey.databases.postgres.values import join_values, split_into_texts
from garbagetruck.survey.rules.columns import Text

RANGE_PAGES = 512
"""How many pages one transaction reads."""
SMALL_TABLE_PAGES_MAX = 16
SMALL_TABLES_MAX = RANGE_PAGES // SMALL_TABLE_PAGES_MAX
"""How many small tables one transaction reads."""
MEMBER_PAGES_MIN = 8
"""The least that it reads of each partition, since each costs time to plan."""
LAST_PASS_RANGE_PAGES = 16_384
"""How many pages the last pass looks at before it releases its lock."""
GROUP_BYTES = 4 << 20
"""Rows that are read by their positions are grouped up to this size. A single row may be larger."""
CHANGES_MAX = 20_000
"""The most positions of changed rows that are fetched at once."""
PLAIN_ROW_BYTES_MAX = 16 << 10
PLAIN_ROWS_MAX = 1_000
"""Without positions, so many rows of up to `PLAIN_ROW_BYTES_MAX` are fetched at once, and larger ones singly."""


class TableChangedError(Exception):
    """The table has been rewritten or replaced, or it has other partitions than it had."""


class State(NamedTuple):
    """What a statement has seen of the table, and of the server's transactions."""

    pages: list[int]
    """The size of each member, measured after the snapshot was taken."""
    running: set[int]
    """The transactions before `horizon` that had not ended. A standby tells only the oldest."""
    horizon: int
    """No transaction from this one on had ended."""
    lists_all_running: bool

    def find_oldest_ended(self, later: State) -> int:
        """Return an id that no transaction precedes that has ended between this state and a later one.

        A subtransaction's id is higher than its parent's. Leaving out those that still run keeps one forgotten
        transaction from making the last pass repeat all rows since its beginning.
        """
        ended = self.running - later.running if self.lists_all_running else self.running
        return min(ended, default=self.horizon)


class TableReader:
    """Puts the values of a table's fields into an outlet. A row that is written meanwhile may come twice."""

    def __init__(self, server: Server, table: Table, outlet: Outlet[Text]) -> None:
        self._server = server
        self._table = table
        self._outlet = outlet
        self._statements = Statements(server, table)

    def take_glance(self, record: Any) -> bool:
        """Take this table's result of `glance`, and return True, if that has seen the whole table."""
        try:
            state = self._check_state(record)
        except TableChangedError:
            return False
        large_rows, *aggregates = record[3:]
        if large_rows or max(state.pages) > SMALL_TABLE_PAGES_MAX:
            return False
        self._put_aggregates(aggregates)
        return True

    async def read(self) -> None:
        """Raise `TableChangedError`, or an error of the driver."""
        if not self._table.is_populated:
            return
        if not self._table.has_positions:
            await retry_conflicts(self._read_in_one_transaction)
            return
        head = _choose_step(RANGE_PAGES, len(self._table.members))
        begun, has_large_rows = await self._read_pages(0, head)
        if max(begun.pages) <= head and not has_large_rows:
            return  # one snapshot has seen it all
        for first, end in _list_ranges(begun.pages, RANGE_PAGES, start=head):
            await self._read_pages(first, end)
        await retry_conflicts(partial(self._read_changes, begun))

    async def _read_pages(self, first: int, end: int) -> tuple[State, bool]:
        """Read the rows in these pages. Return True if some were so large that they took further transactions."""
        (row,) = await self._fetch(self._statements.write_pages(first, end))
        state = self._check_state(row)
        large_rows, *aggregates = row[3:]
        self._put_aggregates(aggregates)
        for group in _group_rows(large_rows or ()):
            self._put_aggregates(await self._fetch(self._statements.write_rows(), *group))
        return state, bool(large_rows)

    async def _fetch(self, sql: str, *parameters: object) -> Any:
        (row,) = await retry_conflicts(partial(_fetch_rows, self._server, self._outlet, sql, *parameters))
        return row

    async def _read_changes(self, begun: State) -> None:
        await self._outlet.wait_for_room()
        async with self._server.transaction(FOR_OWN_STATEMENTS, isolation="snapshot") as connection:
            await connection.execute("SAVEPOINT unlocked")
            state = await self._lock(connection)
            since = begun.find_oldest_ended(state)
            if since == state.horizon:
                return
            has_ranges = self._statements.has_page_ranges
            for first, end in _list_ranges(state.pages, LAST_PASS_RANGE_PAGES) if has_ranges else [(0, 0)]:
                changes = await connection.cursor(self._statements.write_changes(first, end, since))
                while rows := await changes.fetch(CHANGES_MAX):
                    for group in _group_rows(row[0] for row in rows):
                        await self._outlet.wait_for_room()
                        self._put_aggregates(await connection.fetchrow(self._statements.write_rows(), *group))
                await connection.execute("ROLLBACK TO unlocked")  # which lets a waiting migration go first
                await self._lock(connection)

    async def _read_in_one_transaction(self) -> None:
        await self._outlet.wait_for_room()
        async with self._server.transaction(FOR_OWN_STATEMENTS, isolation="snapshot") as connection:
            await self._lock(connection)
            for sizes, count in ((f"<= {PLAIN_ROW_BYTES_MAX}", PLAIN_ROWS_MAX), (f"> {PLAIN_ROW_BYTES_MAX}", 1)):
                cursor = await connection.cursor(self._statements.write_plain(sizes))
                while rows := await cursor.fetch(count):
                    self._put(zip(*rows, strict=True))
                    await self._outlet.wait_for_room()

    async def _lock(self, connection: Any) -> State:
        return self._check_state(await connection.fetchrow(self._statements.write_state()))

    def _check_state(self, row: Any) -> State:
        is_same, sizes, snapshot = row[:3]
        if not is_same:
            raise TableChangedError
        oldest, horizon, listed = snapshot.split(":")
        running = {int(each) for each in (listed or oldest).split(",") if each != horizon}
        pages = [int(size) // self._server.page_bytes for size in sizes.split()]
        return State(pages, running, int(horizon), lists_all_running=bool(listed))

    def _put_aggregates(self, aggregates: Iterable[bytes | None]) -> None:
        self._put([each] for each in aggregates)

    def _put(self, values_by_field: Iterable[Iterable[bytes | None]]) -> None:
        for field, values in zip(self._table.fields, values_by_field, strict=True):
            joined = join_values(field.form, values, self._server.encoding)
            self._outlet.put(split_into_texts(field.column, joined), len(joined))


async def glance(server: Server, tables: Sequence[Table], outlet: Outlet[Text]) -> dict[int, Any]:
    """Read those of the tables that seem small in one statement, which saves most of their cost.

    Return the results by oid, for `TableReader.take_glance`. There are none if a table is locked or has changed.
    """
    parts = [
        Statements(server, table).write_glance(SMALL_TABLE_PAGES_MAX)
        for table in tables
        if table.has_positions and len(table.members) == 1 and table.pages <= SMALL_TABLE_PAGES_MAX
    ]
    if len(parts) > 1:
        with suppress(asyncpg.PostgresError):  # it comes again when the table that causes it is read by itself
            return dict(await _fetch_rows(server, outlet, " UNION ALL ".join(parts)))
    return {}


async def _fetch_rows(server: Server, outlet: Outlet[Text], sql: str, *parameters: object) -> Any:
    await outlet.wait_for_room()
    async with server.transaction(FOR_OWN_STATEMENTS) as connection:
        statement = await connection.prepare(sql, name="")
        outlet.offer()
        return await statement.fetch(*parameters)


def _choose_step(pages: int, members: int) -> int:
    """Return how many pages to read of each member, so that they are about `pages` in all."""
    return max(MEMBER_PAGES_MIN, pages // members)


def _list_ranges(sizes: Sequence[int], pages: int, start: int = 0) -> Iterator[tuple[int, int]]:
    while members := sum(size > start for size in sizes):
        end = start + _choose_step(pages, members)
        yield start, end
        start = end


def _group_rows(rows: Iterable[str]) -> Iterator[tuple[int, list[str]]]:
    """Yield the parameters of `Statements.write_rows` for rows that are given as their member, position and size."""
    group: list[str] = []
    group_member = ""
    group_bytes = 0
    for member, position, size in map(str.split, rows):
        if group and (member != group_member or group_bytes + int(size) > GROUP_BYTES):
            yield int(group_member), group
            group = []
            group_bytes = 0
        group.append(position)
        group_member = member
        group_bytes += int(size)
    if group:
        yield int(group_member), group
