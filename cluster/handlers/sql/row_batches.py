"""Runs one cleanup attempt for a statement that has `batches_max`, by committing one row batch after another.

Invariants:

- Each row batch is a separate transaction. It runs the `keep_if` and `unless` queries, and checks that the target still
  has the identity that the claim recorded (I5).
- No step commits more row batches than the claim has reserved for it.
- No commit is sent once the leader has applied a pause or a hold.
- A row batch is recorded in the attempt's `Tally` before its commit is sent. The tally is therefore correct no matter
  when the attempt is cancelled (I13).
"""

from __future__ import annotations

from functools import partial

from garbagetruck.base.plurals import counted
from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.groups import NotStarted
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Keep, NotYet, WrongStore
from garbagetruck.cluster.handlers.row_batches import RowBatch, RowBatchCall, Tally
from garbagetruck.cluster.handlers.sql import advice
from garbagetruck.cluster.handlers.sql.errors import CommitUnknownError
from garbagetruck.cluster.handlers.sql.options import Statement
from garbagetruck.cluster.handlers.sql.steps import Unfinished, run_steps
from garbagetruck.cluster.handlers.sql.transactions import run_transaction_with_retries
lazy from garbagetruck.cluster.handlers.sql.connections import Connections

TURN_S_MAX = 0.5
"""The time after which an attempt starts no further row batch, so that other cleanups get their turn."""
HELD_BACK = "a pause, a hold or a brake stopped the cleanup before its next batch of rows"


class RowBatchAttempt:
    """One cleanup attempt that deletes rows in a series of row batches. It runs on the node's event loop.

    `call.tally` says how many row batches the claim allows each step. If the call has no tally, as when the handler
    is tested alone, each step may commit one row batch.
    """

    def __init__(self, connections: Connections, statement: Statement, call: CleanupCall) -> None:
        self._connections = connections
        self._statement = statement
        self._call = call
        self._tally = call.tally if isinstance(call, RowBatchCall) else Tally((1,) * len(statement.batches_max))

    async def run(self) -> CleanupResult:
        """Commit row batches until all are done, time runs out, or the claim allows no more."""
        initial_remaining_s = self._call.remaining_s()
        turn_s = min(TURN_S_MAX, initial_remaining_s / 2)
        while True:
            outcome = await self._commit_row_batch()
            if not isinstance(outcome, Unfinished):
                return CleanupResult.done() if self._tally.rows else outcome
            is_turn_over = initial_remaining_s - self._call.remaining_s() >= turn_s
            if is_turn_over or not self._tally.may_commit(self._get_batched_step_index(outcome)):
                return CleanupResult.goes_on(f"{counted(self._tally.rows, 'row')} in this attempt")

    async def _commit_row_batch(self) -> CleanupResult | Unfinished:
        """Run the statement's steps in one transaction, and count the row batch once its commit has succeeded."""
        work = partial(run_steps, self._statement, self._call)
        try:
            outcome = await run_transaction_with_retries(
                self._connections, self._statement, work, self._call, self._check_and_record_row_batch
            )
        except CommitUnknownError:
            raise
        except AttemptError, Keep, NotStarted, NotYet, WrongStore:
            self._tally.unconfirmed = None  # the row batch was not committed: no commit was sent, or it was rejected
            raise
        self._tally.confirm()
        return outcome

    def _check_and_record_row_batch(self, outcome: CleanupResult | Unfinished) -> None:
        """Record that a row batch has an unknown outcome. This runs just before its commit is sent.

        If the cleanup has been paused, or the step has reached `batches_max`, raise an exception instead, which rolls
        the row batch back.
        """
        if self._tally.is_held_back():
            raise NotStarted(HELD_BACK)
        if not isinstance(outcome, Unfinished):
            self._tally.unconfirmed = RowBatch(step=None)
            return
        position = self._get_batched_step_index(outcome)
        if not self._tally.may_commit(position):
            self._tally.is_at_limit = True
            step = outcome.step
            message = (
                f"{step.name} of {self._statement.name} still finds rows after its batches_max of {step.batches_max}"
            )
            raise AttemptError(f"{message}; {advice.ALLOW_MORE_BATCHES}", retryable=False, of_target=True)
        self._tally.unconfirmed = RowBatch(position, outcome.rows)

    def _get_batched_step_index(self, outcome: Unfinished) -> int:
        return self._statement.batched_steps.index(outcome.step)
