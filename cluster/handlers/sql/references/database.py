"""`SqlRowDatabase`, the `RowDatabase` of PostgreSQL. It divides each call into transactions of a bounded size."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence

from garbagetruck.base.references import Declaration, Excess, Holding
from garbagetruck.cluster.handlers import STOPPED
from garbagetruck.cluster.handlers.references import (
    Answer,
    Decision,
    Drop,
    EndingValues,
    Entry,
    Review,
    RowsUnknownError,
)
from garbagetruck.cluster.handlers.sql.references import approvals, decisions, leftovers, outlook, sampling
from garbagetruck.cluster.handlers.sql.references.counting import Count, Counting
from garbagetruck.cluster.handlers.sql.references.decisions import Question
from garbagetruck.cluster.handlers.sql.references.entries import ROWS_PER_STATEMENT_MAX, Entries
from garbagetruck.cluster.handlers.sql.references.transactions import Transactions
lazy from garbagetruck.cluster.handlers.sql.connections import Connections

ROUNDS_MAX = 100
"""How often one call repeats a statement that finds more to purge, or more void entries. The next call goes on."""
MANY_ENTRIES = 10_000
REST_PER_COUNT = 10
"""A count of `MANY_ENTRIES` or more is used again for this many times as long as it took, to spare the database."""


class SqlRowDatabase:
    """The rows of one declaration. `get_connections` returns None while the handler is not running."""

    def __init__(self, declaration: Declaration, get_connections: Callable[[], Connections | None]) -> None:
        self._declaration = declaration
        self._transactions = Transactions(declaration, get_connections)
        self._counting = Counting(self._transactions, declaration)
        self._deciding = asyncio.Lock()
        """Two questions at once would find each other's locks, and take them for a writer's."""
        self._counting_or_taking = asyncio.Lock()
        self._count: Count | None = None
        self._count_again_at_s = 0.0

    @property
    def declaration(self) -> Declaration:
        return self._declaration

    async def identify_tables(self) -> str:
        async with self._transactions.begin() as transaction:
            return transaction.tables

    async def look_up(self, values: Sequence[str]) -> Mapping[str, Holding]:
        holdings: list[Holding] = []
        for files in decisions.split([[value] for value in values]):
            async with self._transactions.begin() as transaction:
                holdings += await Question(transaction, self._declaration, files).look_up()
        return dict(zip(values, holdings, strict=True))

    async def look_ahead(self, within_ms: int) -> EndingValues:
        async with self._transactions.begin() as transaction:
            return await outlook.look_ahead(transaction.connection, self._declaration, within_ms)

    async def sample(self, count: int) -> Sequence[str]:
        async with self._transactions.begin() as transaction:
            return await sampling.sample(transaction.connection, self._declaration, count)

    async def ask(
        self, files: Sequence[Sequence[str]], tables: str, erased: Collection[str] = ()
    ) -> Sequence[Decision]:
        answers: list[Decision] = []
        for part in decisions.split(files):
            async with self._deciding, self._transactions.begin(tables) as transaction:
                answers += await Question(transaction, self._declaration, part, erased).ask()
        return answers

    async def decide(
        self,
        files: Sequence[Sequence[str]],
        tables: str,
        may_commit: Callable[[], bool],
        recent: Collection[str] = (),
        erased: Collection[str] = (),
    ) -> Sequence[Decision]:
        committed: list[Decision] = []
        try:
            for part in decisions.split(files):
                async with self._deciding, self._transactions.begin(tables) as transaction:
                    decided = await Question(transaction, self._declaration, part, erased).decide(recent)
                    _check_may_commit(may_commit)
                committed += decided
        except RowsUnknownError as error:
            error.may_have_committed |= any(each.answer is Answer.FREE for each in committed)
            raise
        return committed

    async def review(self) -> Review:
        async with self._counting_or_taking:
            count = await self._get_recent_count(None)
        for _ in range(ROUNDS_MAX):
            async with self._transactions.begin() as transaction:
                is_more_left = await Entries(transaction.connection, self._declaration).purge()
            if not is_more_left:
                break
        async with self._transactions.begin() as transaction:
            return Review(await Entries(transaction.connection, self._declaration).count(), count.excess)

    async def take_due(self, count: int, tables: str) -> Sequence[Drop]:
        drops: list[Drop] = []
        page = min(count, ROWS_PER_STATEMENT_MAX)
        async with self._counting_or_taking:
            counted = await self._get_recent_count(tables)
            for _ in range(ROUNDS_MAX):
                async with self._transactions.begin(tables) as transaction:
                    entries = Entries(transaction.connection, self._declaration)
                    drops, was_any_void = await entries.take(page, counted.now_ms, counted.snapshot, counted.spans)
                if not was_any_void:
                    break
        return drops

    async def defer(self, drops: Sequence[Drop], wait_ms: int) -> None:
        if drops:
            async with self._transactions.begin() as transaction:
                await Entries(transaction.connection, self._declaration).defer(drops, wait_ms)

    async def remove(self, drops: Sequence[Drop]) -> None:
        if drops:
            async with self._transactions.begin() as transaction:
                await Entries(transaction.connection, self._declaration).finish(drops)

    async def find_excess(self) -> Excess | None:
        async with self._counting_or_taking:
            self._count = None
            return (await self._get_recent_count(None)).excess

    async def approve(self, token: str) -> int:
        async with self._counting_or_taking:
            self._count = None
            return await approvals.approve(self._transactions, self._declaration, token)

    async def age(self, by_ms: int) -> None:
        async with self._counting_or_taking, self._transactions.begin() as transaction:
            self._count = None
            await Entries(transaction.connection, self._declaration).age(by_ms)

    async def list_entries(self) -> Sequence[Entry]:
        async with self._transactions.begin() as transaction:
            return await leftovers.list_entries(transaction.connection, self._declaration)

    async def forget_entries(self, entries: Sequence[Entry]) -> None:
        async with self._transactions.begin() as transaction:
            await leftovers.forget_entries(transaction.connection, self._declaration, entries)

    async def forget_marks(self, earlier: Sequence[Entry]) -> None:
        async with self._transactions.begin() as transaction:
            await leftovers.forget_marks(transaction.connection, self._declaration, earlier)

    async def lift_tombstones(self) -> None:
        async with self._transactions.begin() as transaction:
            await leftovers.lift_tombstones(transaction.connection, self._declaration)

    async def _get_recent_count(self, tables: str | None) -> Count:
        """Apply `rows_max`, unless that was costly a moment ago. An older count is safe, as it covers no new entry."""
        now_s = asyncio.get_running_loop().time
        if self._count is not None and tables in (None, self._count.tables) and now_s() < self._count_again_at_s:
            return self._count
        began_s = now_s()
        count = await self._counting.count(tables)
        self._count = count if count.entries >= MANY_ENTRIES else None
        self._count_again_at_s = now_s() + (now_s() - began_s) * REST_PER_COUNT
        return count


def _check_may_commit(may_commit: Callable[[], bool]) -> None:
    if not may_commit():
        raise RowsUnknownError(STOPPED)
