"""Runs the SQL steps of a cleanup statement in one transaction.

Any exception raised here rolls the transaction back.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from garbagetruck.cluster.handlers import AttemptError, build_identity_changed_error
from garbagetruck.cluster.handlers.interface import ABSENT, NOT_OBSERVED, CleanupCall, CleanupResult
from garbagetruck.cluster.handlers.sql import advice, queries, syntax
from garbagetruck.cluster.handlers.sql.errors import LeftoverError
from garbagetruck.cluster.handlers.sql.leftovers import Leftovers, is_row_batch_stuck
from garbagetruck.cluster.handlers.sql.missing_parents import MissingParent, find_missing_parents, leaves_rows_of
from garbagetruck.cluster.handlers.sql.options import Statement, Step
from garbagetruck.cluster.handlers.sql.parameters import get_built_in_parameter_values
from garbagetruck.cluster.handlers.sql.transactions import check_may_proceed
lazy from garbagetruck.cluster.handlers.sql.connections import Touched, Transaction


@dataclass(frozen=True, slots=True)
class Unfinished:
    """The outcome of a transaction that stopped after a batched step changed rows. The later steps have not run yet."""

    step: Step
    rows: int


async def run_steps(statement: Statement, call: CleanupCall, transaction: Transaction) -> CleanupResult | Unfinished:
    """Check that the target is unchanged since the claim, and run the statement's steps in order.

    If a step that works in row batches changes any rows, stop and return `Unfinished`. If all steps have run, return
    the cleanup's result.
    """
    values = {**statement.normalize_values(call.parameters), **get_built_in_parameter_values(call)}
    identity = await queries.observe_target(statement, values, transaction)
    if identity != call.identity:
        raise build_identity_changed_error(call.identity, identity)
    may_be_gone = identity in (ABSENT, NOT_OBSERVED)
    missing_parents = await find_missing_parents(statement, values, transaction) if may_be_gone else []
    ran: dict[Step, Touched] = {}
    leftovers = Leftovers(transaction, values)
    for step in statement.steps:
        touched = await _run_step(statement, step, values, call, transaction)
        _check_row_bounds(statement, step, touched)
        if step.batches_max is not None:
            if rows := _count_rows_of_row_batch(step, touched):
                return Unfinished(step, rows)
            if step is statement.batched_steps[-1]:
                await _check_no_row_batch_is_stuck(statement, values, transaction)
        ran[step] = touched
        await leftovers.record_step(step, touched)
    limited = await leftovers.find_incomplete_step()
    if limited is not None:
        message = f"{limited.name} of {statement.name} stops at its LIMIT, and leaves rows"
        raise AttemptError(f"{message}; {_describe_rollback(statement)}; {advice.REPEAT_IT}", of_target=True)
    if await queries.read_identity(transaction, statement, values) not in (ABSENT, NOT_OBSERVED):
        raise _build_leftover_error(statement, call)
    idle_steps = [step for step, touched in ran.items() if not touched.removed_rows]
    for parent in missing_parents:
        await _check_no_rows_are_left(statement, parent, idle_steps, values, transaction)
    return CleanupResult.done() if _did_target_exist(identity, ran) else CleanupResult.already_gone()


async def _run_step(
    statement: Statement, step: Step, values: Mapping[str, str], call: CleanupCall, transaction: Transaction
) -> Touched:
    subject = f"{step.name} of {statement.name}"
    await transaction.check_row_addresses(step.sql, subject)
    prepared = await transaction.prepare(step.sql, explained=step.sql.has_changing_parts)
    check_may_proceed(call)
    with transaction.measure_step_time(is_changing=not step.only_locks):
        touched = await prepared.execute_step(values)
    # The transaction's locks do not keep a table from getting a child between the first check and the step.
    await transaction.check_row_addresses(step.sql, subject)
    return touched


async def _check_no_rows_are_left(
    statement: Statement,
    parent: MissingParent,
    idle_steps: Sequence[Step],
    values: Mapping[str, str],
    transaction: Transaction,
) -> None:
    """Raise `AttemptError` if one of these steps has changed nothing only because this parent is gone."""
    for step in idle_steps:
        if await leaves_rows_of(parent, step, values, transaction):
            message = f"{step.name} of {statement.name} leaves rows whose parent is gone"
            raise AttemptError(
                f"{message}; {_describe_rollback(statement)}; {advice.RESTORE_THE_PARENT}", of_target=True
            )


def _count_rows_of_row_batch(step: Step, touched: Touched) -> int:
    """Return the number of rows that one run of a batched step cleaned up. Zero means that the step is finished.

    If the step removed no rows, changed rows are counted instead, but only for the parts of its SQL that changed a full
    row batch. A part that changed fewer rows may just be updating a counter, which it would do even when nothing is
    left to clean up.
    """
    return touched.removed_rows or sum(rows for _, rows in touched.parts if rows >= step.full_row_batch_size)


async def _check_no_row_batch_is_stuck(
    statement: Statement, values: Mapping[str, str], transaction: Transaction
) -> None:
    """Raise `AttemptError` if a batched step still selects rows that it fails to change."""
    for step in statement.batched_steps:
        if await is_row_batch_stuck(step, values, transaction):
            message = f"{step.name} of {statement.name} selects rows, but a condition, trigger or rule keeps them"
            raise AttemptError(f"{message}; {_describe_rollback(statement)}; {advice.SELECT_WHAT_GOES}", of_target=True)


def _check_row_bounds(statement: Statement, step: Step, touched: Touched) -> None:
    """Raise `AttemptError` if the step affected fewer rows than its `rows_min`, or more than its `rows_max`."""
    most = max(touched.rows, *(rows for _, rows in touched.parts))
    is_too_many = most > step.rows_max
    if not is_too_many and touched.rows >= step.rows_min:
        return
    rows = most if is_too_many else touched.rows
    counted = "1 row" if rows == 1 else f"{rows} rows"
    message = f"{step.name} of {statement.name} touches {counted}, not {step.rows_min} to {step.rows_max}"
    message += f"; {_describe_rollback(statement)}"
    if is_too_many and syntax.changes_rows(step.sql):
        remedy = advice.ALLOW_MORE_ROWS if step.batches_max is None else advice.LIMIT_THE_BATCH
        message += f"; {remedy}"
    raise AttemptError(message, retryable=False, of_target=True)


def _build_leftover_error(statement: Statement, call: CleanupCall) -> AttemptError:
    """Build the error for a statement whose `observe` query still finds rows after all steps have run."""
    assert statement.observe is not None, "the statement must have an `observe` query"
    if syntax.always_finds_a_row(statement.observe):
        message = f"`observe` of {statement.name} is an aggregate, which finds a row even if nothing is left"
        return AttemptError(f"{message}; {_describe_rollback(statement)}; {advice.OBSERVE_ONE_ROW}", of_target=True)
    message = (
        f"{statement.name} leaves rows that its `observe` still finds: their token may be NULL or"
        f" not lower than {call.fencing_token}, or a trigger keeps them; {_describe_rollback(statement)}"
    )
    return LeftoverError(message, of_target=True)


def _describe_rollback(statement: Statement) -> str:
    return "this batch was rolled back" if statement.batches_max else "nothing was changed"


def _did_target_exist(identity: str, ran: Mapping[Step, Touched]) -> bool:
    """Return True if the target existed, judging by its observed identity and by the rows that the steps affected."""
    parts = [part for step, touched in ran.items() if not step.only_locks for part in touched.parts]
    if identity != NOT_OBSERVED:
        return identity != ABSENT or any(rows for verb, rows in parts if verb == "DELETE")
    # An INSERT usually just logs the cleanup, so its rows do not show that the target existed. They count only if the
    # cleanup consists of nothing but INSERTs.
    non_insert_rows = [rows for verb, rows in parts if verb != "INSERT"]
    if non_insert_rows:
        return any(non_insert_rows)
    return any(rows for _, rows in parts)
