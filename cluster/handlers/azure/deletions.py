"""Sends deletions, and gathers those of blobs into batch requests, also across cleanups.

Invariants:

- `may_proceed` is asked immediately before each request (I8), and a cancelled deletion is never sent.
- A deletion is sent again only after Azure has refused it in a batch request, so that it is known not to have run.

Its code runs on the connection's event loop.
"""

import asyncio
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from garbagetruck.cluster.handlers import STOPPED
from garbagetruck.cluster.handlers.azure.answers import Deleted
from garbagetruck.cluster.handlers.azure.contents import Entry, Kind
from garbagetruck.cluster.handlers.azure.errors import BLOB_NOT_FOUND, AzureError
lazy from garbagetruck.cluster.handlers.azure.connection import Connection

BATCH_MAX = 256
"""Azure's limit for one batch request."""
FIRST_BATCH_SIZE = 64
"""The size with which batch requests begin. They grow from it while they are quick, and never shrink below it."""
BATCH_S = 1.0
BATCH_MIN = 3
"""Fewer deletions are sent one by one."""
GATHER_S = 0.005
"""How long a deletion waits for others that can share its request."""
BATCH_PAUSE_S = 600.0
"""How long no batch request is sent to a container that has refused one, as for some shared access signatures."""
REQUESTS_MAX = 16
"""How many single deletions may be under way. The others wait here, where `may_proceed` can still stop them."""


class StoppedError(AzureError):
    """A deletion was not sent, because its attempt may no longer proceed."""

    def __init__(self) -> None:
        super().__init__(STOPPED, had_no_effect=True)


@dataclass(frozen=True, slots=True)
class _Waiting:
    blob: Entry
    may_proceed: Callable[[], bool]
    outcome: asyncio.Future[Deleted | AzureError | None]
    """The result is None if the blob is to be deleted with a request of its own."""

    def settle(self, outcome: Deleted | AzureError | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(outcome)


class Deletions:
    """Sends the deletions of one account."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._waiting: defaultdict[str, deque[_Waiting]] = defaultdict(deque)
        self._batch_size = FIRST_BATCH_SIZE
        self._senders: set[asyncio.Task[None]] = set()
        self._paused_until_s: dict[str, float] = {}
        self._requests = asyncio.Semaphore(REQUESTS_MAX)

    async def delete(
        self, container: str, entry: Entry, may_proceed: Callable[[], bool], *, with_snapshots: bool = False
    ) -> Deleted:
        """Delete one entry. Raise `AzureError` unless Azure confirms that."""
        if entry.kind is Kind.BLOB and not (with_snapshots or self._is_paused(container)):
            outcome = await self._join_batch(container, entry, may_proceed)
            if isinstance(outcome, AzureError):
                raise outcome
            if outcome is not None:
                return outcome
        async with self._requests:
            if not may_proceed():
                raise StoppedError
            return await self._connection.delete(container, entry, with_snapshots=with_snapshots)

    def _is_paused(self, container: str) -> bool:
        return time.monotonic() < self._paused_until_s.get(container, 0.0)

    async def _join_batch(
        self, container: str, blob: Entry, may_proceed: Callable[[], bool]
    ) -> Deleted | AzureError | None:
        if container not in self._waiting:
            sender = asyncio.create_task(self._send_gathered(container))
            self._senders.add(sender)
            sender.add_done_callback(self._senders.discard)
        waiting = _Waiting(blob, may_proceed, asyncio.get_running_loop().create_future())
        self._waiting[container].append(waiting)
        return await waiting.outcome

    async def _send_gathered(self, container: str) -> None:
        """Send one batch request after the other, until no deletion waits."""
        await asyncio.sleep(GATHER_S)
        waiting = self._waiting[container]
        while waiting:
            batch = self._take_batch(waiting)
            began_s = time.monotonic()
            outcomes = await self._delete_together(container, [each.blob for each in batch])
            self._adapt_batch_size(len(batch), time.monotonic() - began_s)
            for each, outcome in zip(batch, outcomes, strict=True):
                each.settle(outcome)
        del self._waiting[container]

    def _take_batch(self, waiting: deque[_Waiting]) -> list[_Waiting]:
        batch: list[_Waiting] = []
        while waiting and len(batch) < self._batch_size:
            each = waiting.popleft()
            if not each.may_proceed():
                each.settle(StoppedError())
            elif not each.outcome.cancelled():
                batch.append(each)
        return batch

    def _adapt_batch_size(self, sent: int, took_s: float) -> None:
        """Aim at `BATCH_S` for a batch request, because a store may answer nothing else while it works through one."""
        if took_s > BATCH_S:
            self._batch_size = max(FIRST_BATCH_SIZE, sent // 2)
        elif took_s < BATCH_S / 2 and sent == self._batch_size:
            self._batch_size = min(BATCH_MAX, 2 * sent)

    async def _delete_together(self, container: str, blobs: Sequence[Entry]) -> Sequence[Deleted | AzureError | None]:
        if len(blobs) < BATCH_MIN or self._is_paused(container):
            return [None] * len(blobs)
        try:
            outcomes = await self._connection.delete_blobs(container, blobs)
        except AzureError as error:
            if not error.is_refusal:
                return [error] * len(blobs)
            self._paused_until_s[container] = time.monotonic() + BATCH_PAUSE_S
            return [None] * len(blobs)
        return [None if isinstance(each, AzureError) and _may_work_alone(each) else each for each in outcomes]


def _may_work_alone(error: AzureError) -> bool:
    """Return True if Azure has refused a deletion for a reason that may concern only batch requests."""
    is_about_the_blob = error.of_target or error.code == BLOB_NOT_FOUND
    return error.is_refusal and not is_about_the_blob
