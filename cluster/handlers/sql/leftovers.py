"""Detects rows that a step left undeleted because of its LIMIT, so that the cleanup is not reported as done (I13).

The step is run once more as a trial, which is rolled back. A trial that fails because of its data, as with a duplicate
key, proves nothing and is ignored.
"""

from __future__ import annotations

from collections.abc import Mapping

from garbagetruck.cluster.handlers.sql.options import Step
lazy from garbagetruck.cluster.handlers.sql.connections import Touched, Transaction


async def is_row_batch_stuck(step: Step, values: Mapping[str, str], transaction: Transaction) -> bool:
    """Return True if a batched step still selects rows, although its last run changed none.

    Such rows fill the step's LIMIT in every row batch, so the rows after them would never be reached.
    """
    trial = await transaction.run_and_roll_back(step.sql, values)
    if trial is None:
        return False
    is_limit_full = len(step.limits) == 1 and trial.limited_rows >= step.full_row_batch_size
    return is_limit_full or trial.removed_rows > 0


class Leftovers:
    """Tracks the SQL steps of one transaction that ran only once and reached their LIMIT, so may have left rows.

    Reaching the LIMIT is not yet an error, because a later step or a cascade may delete the remaining rows. So after
    the last step, each such step is run again as a trial, and rolled back.

    An empty trial is not enough proof. If the step selects its rows through a parent row that has since been deleted,
    the trial finds nothing even if rows remain. So PostgreSQL's counters of changed rows must also show that later
    steps changed enough rows in at least one of the step's tables.
    """

    def __init__(self, transaction: Transaction, values: Mapping[str, str]) -> None:
        self._transaction = transaction
        self._values = values
        self._suspects: dict[Step, dict[int, int]] = {}
        """The steps that left rows undeleted because of their LIMIT.

        Each step maps a table's OID to the value that PostgreSQL's count of changed rows in that table will reach once
        the remaining rows are deleted.
        """

    async def record_step(self, step: Step, touched: Touched) -> None:
        """Record that a SQL step has left rows, if it has just reached its LIMIT and a trial run finds more rows."""
        if step.unbatched_limit is None or touched.removed_rows < max(1, step.unbatched_limit):
            return
        before = await self._transaction.read_change_counters()
        if await self._has_more_rows(step):
            after = await self._transaction.read_change_counters()
            self._suspects[step] = {table: after[table] + rows for table, rows in (after - before).items()}

    async def find_incomplete_step(self) -> Step | None:
        """Return a SQL step that stopped at its LIMIT and whose remaining rows still exist, or None.

        Call this after the last step has run.
        """
        for step, needed in self._suspects.items():
            now = await self._transaction.read_change_counters()
            too_few_rows_changed = bool(needed) and all(now[table] < count for table, count in needed.items())
            if too_few_rows_changed or await self._has_more_rows(step):
                return step
        return None

    async def _has_more_rows(self, step: Step) -> bool:
        trial = await self._transaction.run_and_roll_back(step.sql, self._values)
        return trial is not None and trial.removed_rows > 0
