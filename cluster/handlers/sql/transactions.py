"""Runs a callback in a database transaction, and retries the whole transaction after a conflict."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable

from garbagetruck.base.backoff import Backoff
from garbagetruck.cluster.handlers import STOPPED, AttemptError
from garbagetruck.cluster.handlers.interface import CleanupCall, Keep, NotYet
from garbagetruck.cluster.handlers.sql import advice
from garbagetruck.cluster.handlers.sql.errors import ConflictError, copy_error_with_advice
from garbagetruck.cluster.handlers.sql.options import Statement
lazy from garbagetruck.cluster.handlers.sql.connections import Connections, Transaction

CONFLICTS_MAX = 50
"""The maximum number of retries of a transaction after a serialization failure, a deadlock or a table rewrite."""
REPEATS_S_MAX = 0.5
"""The limit on the time that a transaction may waste in retries. Large statements have `LARGE_REPEATS_S_MAX` instead.

The duration of each failed retry is added up, except for steps that only lock rows. At this limit, retrying stops.
"""
LARGE_ROWS_MIN = 10_000
LARGE_REPEATS_S_MAX = 0.1
"""A lower value of `REPEATS_S_MAX`, the time that failed retries may waste, for statements that change many rows.

It applies if a step may affect `LARGE_ROWS_MIN` rows or more. Such a step writes to PostgreSQL's write-ahead log the
whole time, whereas a small step mostly waits.
"""
CONFLICT_PAUSE_S_MIN = 0.005
CONFLICT_PAUSE_S_MAX = 0.25
"""The longest delay before a retry. Each delay is random, below a bound that doubles from `CONFLICT_PAUSE_S_MIN`."""


async def run_transaction_with_retries[ResultT](
    connections: Connections,
    statement: Statement,
    work: Callable[[Transaction], Awaitable[ResultT]],
    call: CleanupCall | None = None,
    before_commit: Callable[[ResultT], None] = lambda _: None,
) -> ResultT:
    """Run `work` in a transaction, retry it after conflicts, and return its result.

    The transaction is read-only if there is no `call`. `before_commit` receives the result, and may raise to roll the
    transaction back.
    """
    backoff = Backoff(CONFLICT_PAUSE_S_MIN, CONFLICT_PAUSE_S_MAX)
    database_id = connections.database_id
    tries: list[Transaction] = []
    while True:
        try:
            async with connections.transaction(
                statement.parameters, readonly=call is None, database_id=database_id
            ) as transaction:
                tries.append(transaction)
                result = await _run_and_check_snapshot(work, transaction)
                if call is not None:
                    check_may_proceed(call)
                before_commit(result)
                return result
        except ConflictError as error:
            if not _may_retry(statement, tries, call):
                if error.of_target and call is not None:
                    raise copy_error_with_advice(error, advice.LOCK_FIRST) from None
                raise error from None
        # A delay that is random over its whole range spreads out competing transactions best.
        await asyncio.sleep(random.uniform(0, backoff.next_s()))


async def _run_and_check_snapshot[ResultT](
    work: Callable[[Transaction], Awaitable[ResultT]], transaction: Transaction
) -> ResultT:
    """Run `work`, and then raise `ConflictError` if a table rewrite may have hidden rows from it."""
    try:
        result = await work(transaction)
    except AttemptError, Keep, NotYet:  # the cause may be rows that the transaction's snapshot hid
        await transaction.check_snapshot()
        raise
    await transaction.check_snapshot()
    return result


def _may_retry(statement: Statement, tries: list[Transaction], call: CleanupCall | None) -> bool:
    """Return True if a transaction that had a conflict still has the time and the retry budget to run again."""
    if call is not None and call.remaining_s() < 2 * CONFLICT_PAUSE_S_MAX:
        return False
    retries = tries[1:]
    wasted_s = sum(each.changing_s for each in retries)
    is_large = any(step.rows_max >= LARGE_ROWS_MIN for step in statement.steps)
    wasted_s_max = LARGE_REPEATS_S_MAX if is_large else REPEATS_S_MAX
    return len(retries) < CONFLICTS_MAX and wasted_s < wasted_s_max


def check_may_proceed(call: CleanupCall) -> None:
    """Raise `AttemptError` if the attempt has timed out or was cancelled, or this node has lost leadership."""
    if not call.may_proceed():
        raise AttemptError(STOPPED)
