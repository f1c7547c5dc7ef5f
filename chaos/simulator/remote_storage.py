"""The backup storage as a simulated node sees it: the in-memory backend behind an unreliable network.

Until the faults end, a call may fail, arrive late (even after its caller has timed out), or take effect without a
response. The backend itself is correct.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.world import Process, RandomStream
from garbagetruck.storage.errors import StorageError, StorageTimedOut, StorageUnreachable
from garbagetruck.storage.history import PAGE_ROWS_MAX, Cursor, Extent, Gap, HistoryRow, Page, Position, Search
from garbagetruck.storage.memory import MemoryStorage
from garbagetruck.storage.protocol import (
    ArchiveStorage,
    HistoryStorage,
    IncarnationStorage,
    SnapshotSink,
    SnapshotStorage,
    Storage,
)
from garbagetruck.storage.records import (
    Activity,
    ArchivedEntry,
    Incarnation,
    Reservation,
    Retention,
    SnapshotHeader,
    Span,
    StoredSnapshot,
    Writer,
)

REMOTE_STORAGE = "depot"
CALL_S_MAX = 1.0
LATE_SHARE = 0.05
"""The share of calls that take effect late, possibly after the caller has timed out."""
UNANSWERED_SHARE = 0.05
"""The share of calls whose response is lost."""
DELAY_MS = (0.2, 3.0)
LATE_MS = (500.0, 6_000.0)


def run_without_loop[ResultT](call: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Run a coroutine of the in-memory backend without an event loop, and return its result. It must never suspend."""
    try:
        call.send(None)
    except StopIteration as done:
        result: ResultT = done.value
        return result
    raise AssertionError("a call to the in-memory backend was suspended, which must never happen")


class StorageLink:
    """The unreliable connection between one node's process and the backup storage."""

    def __init__(self, network: Network, process: Process, chance: RandomStream, calm_from_ms: int) -> None:
        self._network = network
        self._process = process
        self._chance = chance
        self._calm_from_ns = calm_from_ms * NS_PER_MS

    async def send_call[ResultT](self, call: Callable[[], Coroutine[Any, Any, ResultT]]) -> ResultT:
        """Send one call to the storage, and return its result. Raise `StorageError` if it fails or times out."""
        process = self._process
        world = self._process.world
        name = self._process.name
        answered: asyncio.Future[ResultT] = asyncio.get_running_loop().create_future()

        def execute_at_storage() -> None:
            try:
                answer: Callable[[], None] = partial(answered.set_result, run_without_loop(call()))
            except StorageError as error:
                answer = partial(answered.set_exception, error)
            if self._network.can_reach(REMOTE_STORAGE, name) and not self._should_inject_fault(UNANSWERED_SHARE):
                process.post(NS_PER_MS, lambda: process.loop.call_soon(deliver_response, answer))

        def deliver_response(answer: Callable[[], None]) -> None:
            if not answered.done():
                answer()

        if not self._network.can_reach(name, REMOTE_STORAGE):
            await asyncio.sleep(CALL_S_MAX)
            raise StorageUnreachable("nobody is there")
        delay_range_ms = LATE_MS if self._should_inject_fault(LATE_SHARE) else DELAY_MS
        delay_ms = self._chance.uniform(*delay_range_ms)
        world.after(int(delay_ms * NS_PER_MS), execute_at_storage)
        try:
            async with asyncio.timeout(CALL_S_MAX):
                return await answered
        except TimeoutError as error:
            raise StorageTimedOut("there was no answer") from error

    def _should_inject_fault(self, share: float) -> bool:
        """Return True with probability `share` while faults are being injected, and False afterwards."""
        return self._process.world.now_ns < self._calm_from_ns and self._chance.happens(share)


class RemoteSink(SnapshotSink):
    def __init__(self, link: StorageLink, sink: SnapshotSink) -> None:
        self._link = link
        self._sink = sink

    @override
    async def write(self, chunk: bytes) -> None:
        await self._link.send_call(lambda: self._sink.write(chunk))

    @override
    async def finish(self) -> StoredSnapshot:
        return await self._link.send_call(self._sink.finish)

    @override
    async def abandon(self) -> None:
        """Do nothing, like a broken connection: the partial snapshot stays until a later connection removes it."""


class RemoteSnapshots(SnapshotStorage):
    def __init__(self, link: StorageLink, snapshots: SnapshotStorage) -> None:
        self._link = link
        self._snapshots = snapshots

    @override
    async def begin(self, header: SnapshotHeader) -> SnapshotSink:
        return RemoteSink(self._link, await self._link.send_call(lambda: self._snapshots.begin(header)))

    @override
    async def list_complete(self) -> Sequence[StoredSnapshot]:
        return await self._link.send_call(self._snapshots.list_complete)

    @override
    def read(self, snapshot_id: str) -> AsyncIterator[bytes]:
        raise NotImplementedError("a running node must never read a snapshot from the storage")

    @override
    async def delete(self, snapshot_id: str) -> bool:
        return await self._link.send_call(lambda: self._snapshots.delete(snapshot_id))

    @override
    async def prune(self, incarnation: Incarnation, retention: Retention, now_ms: int) -> Sequence[str]:
        return await self._link.send_call(lambda: self._snapshots.prune(incarnation, retention, now_ms))


class RemoteArchive(ArchiveStorage):
    def __init__(self, link: StorageLink, archive: ArchiveStorage) -> None:
        self._link = link
        self._archive = archive

    @override
    async def resume(self, writer: Writer) -> Span | None:
        return await self._link.send_call(lambda: self._archive.resume(writer))

    @override
    async def begin_span(self, writer: Writer, first_index: int) -> Span:
        return await self._link.send_call(lambda: self._archive.begin_span(writer, first_index))

    @override
    async def append(self, writer: Writer, entries: Sequence[ArchivedEntry]) -> Span:
        return await self._link.send_call(lambda: self._archive.append(writer, entries))

    @override
    async def spans(self, incarnation: int) -> Sequence[Span]:
        return await self._link.send_call(lambda: self._archive.spans(incarnation))

    @override
    async def read(
        self, incarnation: int, from_index: int, to_index: int | None = None
    ) -> AsyncIterator[ArchivedEntry]:
        """Fetch all requested entries in one call, which is enough because a running node reads only single entries."""

        async def read_entries() -> list[ArchivedEntry]:
            return [entry async for entry in self._archive.read(incarnation, from_index, to_index)]

        for entry in await self._link.send_call(read_entries):
            yield entry

    @override
    async def trim(self, writer: Writer, below_index: int) -> Sequence[Span]:
        return await self._link.send_call(lambda: self._archive.trim(writer, below_index))


class RemoteHistory(HistoryStorage):
    def __init__(self, link: StorageLink, history: HistoryStorage) -> None:
        self._link = link
        self._history = history

    @override
    async def extent(self) -> Extent | None:
        return await self._link.send_call(self._history.extent)

    @override
    async def append(
        self,
        incarnation: Incarnation,
        seen: Position | None,
        reached: Position,
        rows: Sequence[HistoryRow],
        gap: Gap | None = None,
    ) -> Extent:
        return await self._link.send_call(lambda: self._history.append(incarnation, seen, reached, rows, gap))

    @override
    async def search(self, search: Search, after: Cursor | None = None, rows_max: int = PAGE_ROWS_MAX) -> Page:
        return await self._link.send_call(lambda: self._history.search(search, after, rows_max))

    @override
    async def expire(self, incarnation: Incarnation, before_ms: int) -> bool:
        return await self._link.send_call(lambda: self._history.expire(incarnation, before_ms))


class RemoteIncarnations(IncarnationStorage):
    def __init__(self, link: StorageLink, incarnations: IncarnationStorage) -> None:
        self._link = link
        self._incarnations = incarnations

    @override
    async def reserve(self, incarnation: Incarnation, *, by: str) -> None:
        await self._link.send_call(lambda: self._incarnations.reserve(incarnation, by=by))

    @override
    async def list_reservations(self) -> Sequence[Reservation]:
        return await self._link.send_call(self._incarnations.list_reservations)

    @override
    async def activity(self) -> Activity:
        return await self._link.send_call(self._incarnations.activity)


class RemoteStorage(Storage):
    """A view of `storage` whose calls go over the simulated network from one node's process.

    After `calm_from_ms`, calls are lost only if the network is cut.
    """

    def __init__(
        self, storage: MemoryStorage, network: Network, process: Process, chance: RandomStream, calm_from_ms: int
    ) -> None:
        link = StorageLink(network, process, chance, calm_from_ms)
        self._storage = storage
        self._link = link
        self.cluster_id = storage.cluster_id
        self.snapshots = RemoteSnapshots(link, storage.snapshots)
        self.archive = RemoteArchive(link, storage.archive)
        self.history = RemoteHistory(link, storage.history)
        self.incarnations = RemoteIncarnations(link, storage.incarnations)

    @override
    async def cluster_ids(self) -> Sequence[str]:
        return await self._link.send_call(self._storage.cluster_ids)
