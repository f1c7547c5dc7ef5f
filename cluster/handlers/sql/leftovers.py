"""Finds the rows that a step leaves because it has a LIMIT and no `batches_max`, so they are not called deleted (I13).

A trial run of the step shows whether it has stopped early. That is no error yet, since a later step or its cascade may
delete the rest. So the step is tried again at the end. But if it finds its rows by their parent, it is blind once that
is gone. The database's counters then show whether any later step has deleted from its tables.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from garbagetruck.cluster.handlers.sql.options import Step

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.sql.connections import Touched, Transaction


class Leftovers:
    """The steps of one transaction that have stopped at their LIMIT."""

    def __init__(self, transaction: Transaction, values: Mapping[str, str]) -> None:
        self._transaction = transaction
        self._values = values
        self._suspects: dict[Step, dict[int, int]] = {}
        """For each of them, the tables in which it has left rows, with their `deletion_counters` at that time."""

    async def note(self, step: Step, touched: Touched) -> None:
        """Look at a step that has just run."""
        if step.single_limit is None or touched.removed < max(1, step.single_limit):
            return
        before = await self._transaction.deletion_counters()
        if await self._finds_more(step):
            after = await self._transaction.deletion_counters()
            self._suspects[step] = {table: count for table, count in after.items() if count > before.get(table, 0)}

    async def find(self) -> Step | None:
        """After the last step, return one whose rows are still there."""
        for step, counters in self._suspects.items():
            now = await self._transaction.deletion_counters()
            is_unchanged = bool(counters) and counters.items() <= now.items()
            if is_unchanged or await self._finds_more(step):
                return step
        return None

    async def _finds_more(self, step: Step) -> bool:
        touched = await self._transaction.try_out(step.sql, self._values)
        return touched.removed > 0
