"""Gathers the claims and reports of concurrent attempts into shared proposals.

What attempts propose in one turn of the loop goes to the ledger together, and their outcomes wake them in one turn. So
attempts that start together stay a batch: their calls reach the handler together, and their next proposals are shared
again. Nothing waits for company. An attempt that is slow only misses its batch, and joins a later one.

Must not know: what an operation means.
"""

import asyncio
from collections.abc import Callable, Coroutine

from garbagetruck.cluster.cleanup.ledger import Ledger, ProposalError
from garbagetruck.cluster.cleanup.settings import BATCH_MAX
from garbagetruck.cluster.machine.operations import ClaimCleanup, KeepCleanup, PostponeCleanup, ReportCleanup
from garbagetruck.cluster.machine.outcomes import Outcome

AttemptOperation = ClaimCleanup | ReportCleanup | PostponeCleanup | KeepCleanup
_Batch = list[tuple[AttemptOperation, asyncio.Future[Outcome]]]


class Proposals:
    """Runs on the executor's loop, for one leadership. `spawn` starts a task that ends with that leadership."""

    def __init__(self, ledger: Ledger, spawn: Callable[[Coroutine[None, None, None]], None]) -> None:
        self._ledger = ledger
        self._spawn = spawn
        self._open: dict[str, _Batch] = {}
        """By namespace, because the commit queue lets namespaces take turns."""

    def propose(self, operation: AttemptOperation) -> asyncio.Future[Outcome]:
        """The operation's own outcome, or the `ProposalError` of its batch."""
        batch = self._open.get(operation.namespace)
        if batch is None or len(batch) == BATCH_MAX:
            batch = self._open[operation.namespace] = []
            self._spawn(self._send(operation.namespace, batch))
        outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        batch.append((operation, outcome))
        return outcome

    async def _send(self, namespace: str, batch: _Batch) -> None:
        if self._open.get(namespace) is batch:
            del self._open[namespace]
        try:
            outcomes = await self._ledger.propose([operation for operation, _ in batch])
        except ProposalError as error:
            for _, waiter in batch:
                if not waiter.done():
                    waiter.set_exception(error)
        else:
            for (_, waiter), outcome in zip(batch, outcomes, strict=True):
                if not waiter.done():
                    waiter.set_result(outcome)
