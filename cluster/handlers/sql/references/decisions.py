"""Decides, in one transaction, whether files may be deleted (I19).

1. It tries the locks that writers' triggers share. Once it has a value's lock, every transaction that wrote the value
   has ended, and the next one waits for this commit.
2. It looks for rows and entries, with a snapshot that is younger than the locks.
3. It deletes the pending rows, and looks again: confirming a pending row changes no value, and so takes no such lock.
4. It writes the tombstones, which the writers that waited will find, and removes the marks.

An entry does not hold a file that is being erased (I20), so step 4 also removes the entries of such a file. An undo
that puts its row back is a writer like any other: either step 2 finds that row, or the undo finds the tombstone.

A partition can be truncated or dropped without any trigger, and nothing shows afterwards which rows it had. So if a
table is partitioned, a file of which step 2 finds no trace may have lost its row, and the caller may let it wait.
"""

import asyncio
import random
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from garbagetruck.base.references import Declaration, Holding
from garbagetruck.cluster.handlers.references import Answer, Decision
from garbagetruck.cluster.handlers.sql.references import spellings
from garbagetruck.cluster.handlers.sql.references.transactions import Verified, describe_failure
from garbagetruck.cluster.handlers.sql.references.value_queries import STATEMENT_MS_MAX, ValueQueries

LOCKS_MAX = 512
"""The number of values that one transaction locks. Further files are left to the next transaction."""
GROUP_DELETION_MS_MAX = 500
"""How long the pending rows of several files may take to delete. After that, they are deleted file by file."""
DELETING_S_MAX = 1.0
"""The time after which no further deletion of pending rows is begun. The files that are left are BUSY."""
ROW_REMAINS = "a trigger or a rule keeps the row, or writes its value again"
_NO_TRACE = Decision(Answer.FREE, Holding())
_MAY_BE_LOST = Decision(Answer.FREE, Holding(), may_have_lost_row=True)
_LOCK_NOT_AVAILABLE = "55P03"


class _File(NamedTuple):
    """The values of one resource, and their other spellings."""

    values: tuple[str, ...]
    similar: tuple[str, ...]
    is_erased: bool = False

    @property
    def spellings(self) -> tuple[str, ...]:
        return self.values + self.similar

    def combine(self, found: Mapping[str, Holding]) -> Holding:
        if self.is_erased:
            found = {each: found[each].without_entries() for each in self.spellings}
        return spellings.combine([found[each] for each in self.values], [found[each] for each in self.similar])


def split(files: Sequence[Sequence[str]]) -> Iterator[Sequence[Sequence[str]]]:
    """Yield the files in parts that each fit into one transaction."""
    part: list[Sequence[str]] = []
    locks = 0
    for values in files:
        needed = len(_spell(values).spellings)
        if part and locks + needed > LOCKS_MAX:
            yield part
            part = []
            locks = 0
        part.append(values)
        locks += needed
    if part:
        yield part


class Question:
    """A question about some files. Call one of its methods, once."""

    def __init__(
        self,
        transaction: Verified,
        declaration: Declaration,
        files: Sequence[Sequence[str]],
        erased: Collection[str] = (),
    ) -> None:
        self._files = [_spell(values, erased) for values in files]
        self._queries = ValueQueries(transaction.connection, declaration, _list_spellings(self._files))
        self._translate_error = transaction.translate_error

    async def look_up(self) -> list[Holding]:
        await self._queries.bind()
        found = await self._queries.look(self._queries.values, counts_taken=True)
        return [file.combine(found) for file in self._files]

    async def ask(self) -> list[Decision]:
        await self._queries.bind()
        busy = await self._queries.try_locks()
        found = await self._queries.look(self._queries.values)
        answers = [_answer(file.combine(found), is_busy=not busy.isdisjoint(file.spellings)) for file in self._files]
        if _NO_TRACE in answers and await self._queries.has_partitions():
            pairs = zip(self._files, answers, strict=True)
            return [_MAY_BE_LOST if each == _NO_TRACE and not file.is_erased else each for file, each in pairs]
        return answers

    async def decide(self, recent: Collection[str]) -> list[Decision]:
        decisions = dict(zip(self._files, await self.ask(), strict=True))
        for file, decision in decisions.items():
            if decision.may_have_lost_row and any(value in recent for value in file.values):
                decisions[file] = replace(decision, answer=Answer.BUSY)
        for file in await self._find_locked_entries(_list_free(decisions)):
            decisions[file] = replace(decisions[file], answer=Answer.BUSY)
        free = _list_free(decisions)
        cleared = [file for file in free if not decisions[file].holding.pending_columns]
        pending = [file for file in free if decisions[file].holding.pending_columns]
        problems = await self._delete_pending_rows(pending, cleared)
        if problems:
            found = await self._queries.look(_list_spellings(problems))
            for file, problem in problems.items():
                decisions[file] = _answer(file.combine(found), is_busy=True, problem=problem)
        going = [file for file in free if file not in problems]
        if values := _list_values(going):
            await self._queries.write_tombstones(values)
            await self._queries.remove_marks(values)
            await self._queries.finish_taken_entries(values)
        if erased := _list_values(file for file in going if file.is_erased):
            await self._queries.remove_entries(erased)
        return [decisions[file] for file in self._files]

    async def _find_locked_entries(self, files: Sequence[_File]) -> list[_File]:
        """Lock the entries of the erased ones among these files, and return the files for which that has failed."""
        erased = [file for file in files if file.is_erased]
        if not erased:
            return []
        locked = await self._queries.try_entry_locks(_list_values(erased))
        return [file for file in erased if not locked.isdisjoint(file.values)]

    async def _delete_pending_rows(self, files: Sequence[_File], cleared: Sequence[_File]) -> dict[_File, str]:
        """Delete the pending rows of `files`, and return those for which that failed or was not tried, with the reason.

        A group that fails is split, until the files at fault are found. `cleared` are the free files without such rows.
        """
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + DELETING_S_MAX
        problems: dict[_File, str] = {}
        # The order is random, so that a file that uses up the time does not come before the same others every time.
        groups = [random.sample(files, len(files))] if files else []
        while groups and now_s() < deadline_s:
            group = groups.pop()
            began_s = now_s()
            problem = await self._try_deletion(group, cleared)
            was_slow = now_s() - began_s >= GROUP_DELETION_MS_MAX / 1_000
            if problem is None:
                cleared = [*cleared, *group]
            elif len(group) == 1:
                problems[group[0]] = problem
            elif was_slow:
                groups += [[file] for file in group]
            else:
                middle = len(group) // 2
                groups += [group[:middle], group[middle:]]
        return problems | {file: "" for group in groups for file in group}

    async def _try_deletion(self, group: Sequence[_File], cleared: Sequence[_File]) -> str | None:
        """Delete the pending rows of a group of files. If that fails, undo it, and return the reason."""
        timeout_ms = STATEMENT_MS_MAX if len(group) == 1 else GROUP_DELETION_MS_MAX
        values = _list_values(group)
        marked_before = await self._queries.find_marked(values)
        try:
            await self._queries.delete_pending_rows(values, timeout_ms)
        except Exception as error:
            failure = self._translate_error(error)
            if failure is None:
                raise
            await self._queries.undo_deletion()
            is_row_locked = getattr(error, "sqlstate", None) == _LOCK_NOT_AVAILABLE
            return "" if is_row_locked else describe_failure(failure)
        # The application's own triggers may have written any value, so the files that were cleared are looked at, too.
        files = [*cleared, *group]
        await self._queries.remove_own_entries(_list_values(files))
        # A row that was saved and set back meanwhile is pending again, but the deletion could not see its new mark.
        was_held_meanwhile = await self._queries.find_marked(values) != marked_before
        if was_held_meanwhile or await self._is_any_referred_to(files):
            await self._queries.undo_deletion()
            return ROW_REMAINS
        await self._queries.keep_deletion()
        return None

    async def _is_any_referred_to(self, files: Sequence[_File]) -> bool:
        found = await self._queries.look(_list_spellings(files))
        holdings = (file.combine(found) for file in files)
        return any(holding.is_held or holding.pending_columns for holding in holdings)


def _answer(holding: Holding, *, is_busy: bool, problem: str = "") -> Decision:
    if holding.doubtful_columns:
        return Decision(Answer.BUSY, holding, _describe_doubt(holding))
    if holding.is_held:
        return Decision(Answer.HELD, holding)
    if is_busy:
        return Decision(Answer.BUSY, holding, problem)
    return Decision(Answer.FREE, holding)


def _describe_doubt(holding: Holding) -> str:
    return (
        f"the `pending` condition fails for a row that refers to the file in {', '.join(holding.doubtful_columns)};"
        " correct that row, or run the migration again if a column of the condition has another type"
    )


def _spell(values: Sequence[str], erased: Collection[str] = ()) -> _File:
    similar = [each for value in values for each in spellings.list_spellings(value)[1:]]
    return _File(tuple(values), tuple(similar), is_erased=all(each in erased for each in values))


def _list_free(decisions: Mapping[_File, Decision]) -> list[_File]:
    return [file for file, decision in decisions.items() if decision.answer is Answer.FREE]


def _list_values(files: Iterable[_File]) -> list[str]:
    return [value for file in files for value in file.values]


def _list_spellings(files: Iterable[_File]) -> list[str]:
    return [value for file in files for value in file.spellings]
