"""Finds rows that a step has left behind its LIMIT, so that they are not called deleted (I13).

It runs the step once more as a trial, which is rolled back. A trial that fails proves nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from garbagetruck.cluster.handlers.sql.options import Step

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.sql.connections import Touched, Transaction


async def is_stuck(step: Step, values: Mapping[str, str], transaction: Transaction) -> bool:
    """Whether a batched step that has touched no row still selects some. They would hide the rows behind them."""
    trial = await transaction.try_out(step.sql, values)
    if trial is None:
        return False
    is_limit_full = len(step.limits) == 1 and trial.limited_rows >= step.full_batch_rows
    return is_limit_full or trial.removed > 0


class Leftovers:
    """The steps without `batches_max` that have stopped at their LIMIT, in one transaction.

    That is no error yet, since a later step or its cascade may delete the rest. So such a step is tried again at the
    end. But if it finds its rows by their parent, it is blind once that is gone. The database's counters then show
    whether the later steps have changed enough rows in its tables.
    """

    def __init__(self, transaction: Transaction, values: Mapping[str, str]) -> None:
        self._transaction = transaction
        self._values = values
        self._suspects: dict[Step, dict[int, int]] = {}
        """For each such step, what the `change_counters` of its tables reach if the rows of its trial really go."""

    async def note(self, step: Step, touched: Touched) -> None:
        """Look at a step that has just run."""
        if step.single_limit is None or touched.removed < max(1, step.single_limit):
            return
        before = await self._transaction.change_counters()
        if await self._finds_more(step):
            after = await self._transaction.change_counters()
            self._suspects[step] = {table: after[table] + rows for table, rows in (after - before).items()}

    async def find(self) -> Step | None:
        """After the last step, return one whose rows are still there."""
        for step, needed in self._suspects.items():
            now = await self._transaction.change_counters()
            have_too_few_gone = bool(needed) and all(now[table] < count for table, count in needed.items())
            if have_too_few_gone or await self._finds_more(step):
                return step
        return None

    async def _finds_more(self, step: Step) -> bool:
        trial = await self._transaction.try_out(step.sql, self._values)
        return trial is not None and trial.removed > 0
