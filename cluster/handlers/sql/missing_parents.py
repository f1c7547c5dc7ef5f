"""Detects rows that a step cannot delete because their parent row is gone, so that they are not called gone (I13).

A step that compares the parent's fencing token touches nothing once the parent is missing. Without a foreign key, its
rows may still exist. So parts of the step are tried on their own, and rolled back. A part that cannot run on its own,
because it refers to the rest of the step, proves nothing and is ignored.

A *guard* is a condition of the form `EXISTS (SELECT … :fencing_token …)`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING

from garbagetruck.cluster.handlers.sql import syntax
from garbagetruck.cluster.handlers.sql.options import FENCING_TOKEN, Step
from garbagetruck.cluster.handlers.sql.parameters import INTEGER_MAX, SqlText, find_subqueries, read_sql

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.sql.connections import Transaction

_EXISTS = re.compile(r"(?P<negated>\bNOT\s+)?\bEXISTS\s*$", re.IGNORECASE)


async def leaves_rows_without_parent(
    step: Step, values: Mapping[str, str], transaction: Transaction, *, is_target_absent: bool
) -> bool:
    """Return True if a step that has changed nothing would have rows to remove if their parent existed.

    `is_target_absent` is True if the `observe` query finds nothing. Otherwise only a guard can show that the parent is
    gone.
    """
    if not syntax.selects_new_rows_each_run(step.sql):
        return False
    unguarded = await _remove_guards_without_parent(step.sql, values, transaction)
    has_lost_guard = unguarded != step.sql
    if not (is_target_absent or has_lost_guard):
        return False
    if has_lost_guard and not step.limits:
        trial = await transaction.run_and_roll_back(unguarded, values)
        return trial is not None and trial.removed_rows > 0
    for each in find_subqueries(unguarded):
        if syntax.selects_a_batch(each.sql) and await transaction.try_finding_a_row(each.sql, values):
            return True
    return False


async def _remove_guards_without_parent(sql: SqlText, values: Mapping[str, str], transaction: Transaction) -> SqlText:
    """Return the SQL with TRUE in place of each guard that finds no row, however high the claim's token is."""
    with_highest_token = {**values, FENCING_TOKEN: str(INTEGER_MAX)}
    written = sql.written
    unchanged_end = len(written)
    for each in reversed(find_subqueries(sql)):
        exists = _EXISTS.search(each.code_before)
        if exists is None or exists["negated"] or FENCING_TOKEN not in each.sql.names or each.end > unchanged_end:
            continue
        if await transaction.try_finding_a_row(each.sql, with_highest_token) is False:
            written = f"{written[: exists.start()]} TRUE {written[each.end :]}"
            unchanged_end = exists.start()
    return read_sql(written)
