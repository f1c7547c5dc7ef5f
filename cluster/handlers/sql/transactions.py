"""Runs work in a transaction, and repeats that from its beginning after a conflict with another one."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeVar

from garbagetruck.base.backoff import Backoff
from garbagetruck.cluster.handlers import STOPPED, AttemptError
from garbagetruck.cluster.handlers.interface import CleanupCall, Keep, NotYet
from garbagetruck.cluster.handlers.sql import advice
from garbagetruck.cluster.handlers.sql.errors import ConflictError, with_advice
from garbagetruck.cluster.handlers.sql.options import Statement

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.sql.connections import Connections, Transaction

CONFLICTS_MAX = 50
"""How often a transaction is repeated after a serialization failure, a deadlock or a table's rewrite."""
REPEATS_S_MAX = 0.5
"""No further repeat begins once the repeats have changed rows for this long, all in vain."""
LARGE_ROWS_MIN = 10_000
LARGE_REPEATS_S_MAX = 0.1
"""Likewise, if a step may touch that many rows. It writes WAL all the time, where a small one mostly waits."""
CONFLICT_PAUSE_S_MIN = 0.005
CONFLICT_PAUSE_S_MAX = 0.25
"""The pause before a repeat is random, below a bound that doubles from the first of these to the second."""

AnswerT = TypeVar("AnswerT")


async def transact(
    connections: Connections,
    statement: Statement,
    work: Callable[[Transaction], Awaitable[AnswerT]],
    call: CleanupCall | None = None,
    before_commit: Callable[[AnswerT], None] = lambda _: None,
) -> AnswerT:
    """Run `work` in a transaction, which is read-only without a `call`. `before_commit` may raise to roll it back."""
    backoff = Backoff(CONFLICT_PAUSE_S_MIN, CONFLICT_PAUSE_S_MAX)
    database_id = connections.database_id
    tries: list[Transaction] = []
    while True:
        try:
            async with connections.transaction(
                statement.parameters, readonly=call is None, database_id=database_id
            ) as transaction:
                tries.append(transaction)
                answer = await _with_snapshot_check(work, transaction)
                if call is not None:
                    proceed(call)
                before_commit(answer)
                return answer
        except ConflictError as error:
            if not _may_repeat(statement, tries, call):
                is_about_rows = error.of_target and call is not None
                raise (with_advice(error, advice.LOCK_FIRST) if is_about_rows else error) from None
        await asyncio.sleep(random.uniform(0, backoff.next_s()))  # the whole range spreads rival transactions best


async def _with_snapshot_check(work: Callable[[Transaction], Awaitable[AnswerT]], transaction: Transaction) -> AnswerT:
    try:
        answer = await work(transaction)
    except (AttemptError, Keep, NotYet):  # these are conclusions from the snapshot, too
        await transaction.check_snapshot()
        raise
    await transaction.check_snapshot()
    return answer


def _may_repeat(statement: Statement, tries: list[Transaction], call: CleanupCall | None) -> bool:
    if call is not None and call.remaining_s() < 2 * CONFLICT_PAUSE_S_MAX:
        return False
    repeats = tries[1:]
    wasted_s = sum(each.changing_s for each in repeats)
    is_large = any(step.rows_max >= LARGE_ROWS_MIN for step in statement.steps)
    wasted_s_max = LARGE_REPEATS_S_MAX if is_large else REPEATS_S_MAX
    return len(repeats) < CONFLICTS_MAX and wasted_s < wasted_s_max


def proceed(call: CleanupCall) -> None:
    """Raise unless the attempt may still start an effect."""
    if not call.may_proceed():
        raise AttemptError(STOPPED)
