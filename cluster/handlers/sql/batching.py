"""One attempt at a statement with `batches_max`: it commits one batch after another.

Invariants:

- Each batch is a transaction of its own, which asks `keep_if` and `unless`, and compares the claim's identity (I5).
- No step commits more batches than the claim has reserved for it.
- No commit is sent once the leader knows of a pause or a hold.
- A batch enters the tally before its commit is sent. So the tally is true wherever the attempt is cancelled (I13).
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from garbagetruck.base.plurals import counted
from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.batches import NotStarted
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Keep, NotYet, WrongStore
from garbagetruck.cluster.handlers.row_batches import Batch, BatchedCall, Tally
from garbagetruck.cluster.handlers.sql import advice
from garbagetruck.cluster.handlers.sql.errors import CommitUnknownError
from garbagetruck.cluster.handlers.sql.options import Statement
from garbagetruck.cluster.handlers.sql.steps import Unfinished, run_steps
from garbagetruck.cluster.handlers.sql.transactions import transact

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.sql.connections import Connections

TURN_S_MAX = 0.5
"""After this time an attempt begins no further batch. Its progress is reported, and other cleanups get its slot."""
HELD_BACK = "a pause, a hold or a brake has stopped it before its next batch"


class BatchedAttempt:
    """Runs on the node's loop. A call without a tally, as from a test of the handler alone, gets one batch."""

    def __init__(self, connections: Connections, statement: Statement, call: CleanupCall) -> None:
        self._connections = connections
        self._statement = statement
        self._call = call
        self._tally = call.tally if isinstance(call, BatchedCall) else Tally((1,) * len(statement.batches_max))

    async def run(self) -> CleanupResult:
        """Commit batches until the statement is done, or this attempt's turn is over."""
        at_first_s = self._call.remaining_s()
        turn_s = min(TURN_S_MAX, at_first_s / 2)
        while True:
            answer = await self._commit_batch()
            if not isinstance(answer, Unfinished):
                return CleanupResult.done() if self._tally.rows else answer
            is_turn_over = at_first_s - self._call.remaining_s() >= turn_s
            if is_turn_over or not self._tally.may_commit(self._position_of(answer)):
                return CleanupResult.goes_on(f"{counted(self._tally.rows, 'row')} in this attempt")

    async def _commit_batch(self) -> CleanupResult | Unfinished:
        work = partial(run_steps, self._statement, self._call)
        try:
            answer = await transact(self._connections, self._statement, work, self._call, self._before_commit)
        except CommitUnknownError:
            raise
        except (AttemptError, Keep, NotStarted, NotYet, WrongStore):
            self._tally.unconfirmed = None  # if a commit was sent, the database has refused it
            raise
        self._tally.confirm()
        return answer

    def _before_commit(self, answer: CleanupResult | Unfinished) -> None:
        if self._tally.is_held_back():
            raise NotStarted(HELD_BACK)
        if not isinstance(answer, Unfinished):
            self._tally.unconfirmed = Batch(step=None)
            return
        position = self._position_of(answer)
        if not self._tally.may_commit(position):
            self._tally.is_at_limit = True
            step = answer.step
            message = (
                f"{step.name} of {self._statement.name} still finds rows after its batches_max of {step.batches_max}"
            )
            raise AttemptError(f"{message}; {advice.ALLOW_MORE_BATCHES}", retryable=False, of_target=True)
        self._tally.unconfirmed = Batch(position, answer.rows)

    def _position_of(self, answer: Unfinished) -> int:
        return self._statement.batched_steps.index(answer.step)
