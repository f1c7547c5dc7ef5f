"""Runs a statement's steps within one transaction. Whatever is raised here rolls that transaction back."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from garbagetruck.cluster.handlers import AttemptError, changed
from garbagetruck.cluster.handlers.interface import ABSENT, NOT_OBSERVED, CleanupCall, CleanupResult
from garbagetruck.cluster.handlers.sql import advice, queries, syntax
from garbagetruck.cluster.handlers.sql.errors import LeftoverError
from garbagetruck.cluster.handlers.sql.leftovers import Leftovers, is_stuck
from garbagetruck.cluster.handlers.sql.options import Statement, Step
from garbagetruck.cluster.handlers.sql.parameters import built_in_values
from garbagetruck.cluster.handlers.sql.transactions import proceed

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.sql.connections import Touched, Transaction


@dataclass(frozen=True, slots=True)
class Unfinished:
    """A batched step has touched rows, so the steps after it have not run."""

    step: Step
    rows: int


async def run_steps(statement: Statement, call: CleanupCall, transaction: Transaction) -> CleanupResult | Unfinished:
    """Compare the target with the claim, and run the steps up to the first batched one that touches a row."""
    values = {**statement.values(call.parameters), **built_in_values(call)}
    identity = await queries.observe(statement, values, transaction)
    if identity != call.identity:
        raise changed(call.identity, identity)
    ran: dict[Step, Touched] = {}
    leftovers = Leftovers(transaction, values)
    for step in statement.steps:
        prepared = await transaction.prepare(step.sql, explained=step.sql.has_changing_parts)
        proceed(call)
        with transaction.timing(is_changing=not step.only_locks):
            touched = await prepared.change(values)
        _check_bounds(statement, step, touched)
        if step.batches_max is not None:
            if rows := _rows_of_batch(step, touched):
                return Unfinished(step, rows)
            if step is statement.batched_steps[-1]:
                await _check_batches_are_over(statement, values, transaction)
        ran[step] = touched
        await leftovers.note(step, touched)
    if (limited := await leftovers.find()) is not None:
        message = f"{limited.name} of {statement.name} stops at its LIMIT, and leaves rows"
        raise AttemptError(f"{message}; {_rolled_back(statement)}; {advice.REPEAT_IT}", of_target=True)
    if await queries.identity(transaction, statement, values) not in (ABSENT, NOT_OBSERVED):
        raise _rows_are_left(statement, call)
    return CleanupResult.done() if _was_there(identity, ran) else CleanupResult.already_gone()


def _rows_of_batch(step: Step, touched: Touched) -> int:
    """A part that keeps a count touches its rows even in the last batch. One that fills a batch has work of its own."""
    return touched.removed or sum(rows for _, rows in touched.parts if rows >= step.full_batch_rows)


async def _check_batches_are_over(statement: Statement, values: Mapping[str, str], transaction: Transaction) -> None:
    for step in statement.batched_steps:
        if await is_stuck(step, values, transaction):
            message = f"{step.name} of {statement.name} selects rows, but a condition, trigger or rule keeps them"
            raise AttemptError(f"{message}; {_rolled_back(statement)}; {advice.SELECT_WHAT_GOES}", of_target=True)


def _check_bounds(statement: Statement, step: Step, touched: Touched) -> None:
    most = max(touched.rows, *(rows for _, rows in touched.parts))
    is_too_many = most > step.rows_max
    if not is_too_many and touched.rows >= step.rows_min:
        return
    rows = most if is_too_many else touched.rows
    counted = "1 row" if rows == 1 else f"{rows} rows"
    message = f"{step.name} of {statement.name} touches {counted}, not {step.rows_min} to {step.rows_max}"
    message += f"; {_rolled_back(statement)}"
    if is_too_many and syntax.changes_rows(step.sql):
        message += f"; {advice.ALLOW_MORE_ROWS if step.batches_max is None else advice.LIMIT_THE_BATCH}"
    raise AttemptError(message, retryable=False, of_target=True)


def _rows_are_left(statement: Statement, call: CleanupCall) -> AttemptError:
    assert statement.observe is not None, "it has found rows"
    if syntax.always_finds_a_row(statement.observe):
        message = f"`observe` of {statement.name} is an aggregate, which finds a row even if nothing is left"
        return AttemptError(f"{message}; {_rolled_back(statement)}; {advice.OBSERVE_ONE_ROW}", of_target=True)
    message = (
        f"{statement.name} leaves rows that its `observe` still finds: their token may be NULL or"
        f" not lower than {call.fencing_token}, or a trigger keeps them; {_rolled_back(statement)}"
    )
    return LeftoverError(message, of_target=True)


def _rolled_back(statement: Statement) -> str:
    return "this batch was rolled back" if statement.batches_max else "nothing was changed"


def _was_there(identity: str, ran: Mapping[Step, Touched]) -> bool:
    """Whether the transaction found anything to remove, by what it observed and by the verb and rows of what it ran."""
    parts = [part for step, touched in ran.items() if not step.only_locks for part in touched.parts]
    if identity != NOT_OBSERVED:
        return identity != ABSENT or any(rows for verb, rows in parts if verb == "DELETE")
    # An INSERT beside other steps keeps a record. Alone, it is the cleanup.
    return any([rows for verb, rows in parts if verb != "INSERT"] or [rows for _, rows in parts])
