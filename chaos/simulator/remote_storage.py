"""The storage as a simulated node sees it: the memory backend behind an unreliable network.

Until faults end, a call may fail, arrive late (even after its caller gave up), or take effect without an answer. The
backend itself is correct.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, TypeVar

from typing_extensions import override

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
LATE, UNANSWERED = 0.05, 0.05
"""The shares of calls that take effect late, possibly after the caller gave up, and whose answer is lost."""
DELAY_MS = (0.2, 3.0)
LATE_MS = (500.0, 6_000.0)

ResultT = TypeVar("ResultT")


def at_once(call: Coroutine[Any, Any, ResultT]) -> ResultT:
    """Return the result of a call to the memory backend, which never waits."""
    try:
        call.send(None)
    except StopIteration as done:
        result: ResultT = done.value
        return result
    raise AssertionError("the memory backend waits for something")


class StorageLink:
    """From one node's process to the storage and back."""

    def __init__(self, network: Network, process: Process, chance: RandomStream, calm_from_ms: int) -> None:
        self._network = network
        self._process = process
        self._chance = chance
        self._calm_from_ns = calm_from_ms * NS_PER_MS

    async def go(self, call: Callable[[], Coroutine[Any, Any, ResultT]]) -> ResultT:
        """Send one call to the storage. Raises StorageError."""
        process = self._process
        world = self._process.world
        name = self._process.name
        answered: asyncio.Future[ResultT] = asyncio.get_running_loop().create_future()

        def arrive() -> None:
            try:
                answer: Callable[[], None] = partial(answered.set_result, at_once(call()))
            except StorageError as error:
                answer = partial(answered.set_exception, error)
            if self._network.passes(REMOTE_STORAGE, name) and not self._goes_wrong(UNANSWERED):
                process.post(NS_PER_MS, lambda: process.loop.call_soon(hear, answer))

        def hear(answer: Callable[[], None]) -> None:
            if not answered.done():
                answer()

        if not self._network.passes(name, REMOTE_STORAGE):
            await asyncio.sleep(CALL_S_MAX)
            raise StorageUnreachable("nobody is there")
        delay_ms = self._chance.uniform(*(LATE_MS if self._goes_wrong(LATE) else DELAY_MS))
        world.after(int(delay_ms * NS_PER_MS), arrive)
        try:
            async with asyncio.timeout(CALL_S_MAX):
                return await answered
        except TimeoutError as error:
            raise StorageTimedOut("there was no answer") from error

    def _goes_wrong(self, share: float) -> bool:
        return self._process.world.now_ns < self._calm_from_ns and self._chance.happens(share)


class RemoteSink(SnapshotSink):
    def __init__(self, way: StorageLink, sink: SnapshotSink) -> None:
        self._way = way
        self._sink = sink

    @override
    async def write(self, chunk: bytes) -> None:
        await self._way.go(lambda: self._sink.write(chunk))

    @override
    async def finish(self) -> StoredSnapshot:
        return await self._way.go(self._sink.finish)

    @override
    async def abandon(self) -> None:
        """A broken connection leaves what was begun where it is; a later one clears it away."""


class RemoteSnapshots(SnapshotStorage):
    def __init__(self, way: StorageLink, snapshots: SnapshotStorage) -> None:
        self._way = way
        self._snapshots = snapshots

    @override
    async def begin(self, header: SnapshotHeader) -> SnapshotSink:
        return RemoteSink(self._way, await self._way.go(lambda: self._snapshots.begin(header)))

    @override
    async def whole(self) -> Sequence[StoredSnapshot]:
        return await self._way.go(self._snapshots.whole)

    @override
    def read(self, snapshot_id: str) -> AsyncIterator[bytes]:
        raise NotImplementedError("a node that serves reads no snapshot")

    @override
    async def delete(self, snapshot_id: str) -> bool:
        return await self._way.go(lambda: self._snapshots.delete(snapshot_id))

    @override
    async def prune(self, incarnation: Incarnation, retention: Retention, now_ms: int) -> Sequence[str]:
        return await self._way.go(lambda: self._snapshots.prune(incarnation, retention, now_ms))


class RemoteArchive(ArchiveStorage):
    def __init__(self, way: StorageLink, archive: ArchiveStorage) -> None:
        self._way = way
        self._archive = archive

    @override
    async def resume(self, writer: Writer) -> Span | None:
        return await self._way.go(lambda: self._archive.resume(writer))

    @override
    async def begin_span(self, writer: Writer, first_index: int) -> Span:
        return await self._way.go(lambda: self._archive.begin_span(writer, first_index))

    @override
    async def append(self, writer: Writer, entries: Sequence[ArchivedEntry]) -> Span:
        return await self._way.go(lambda: self._archive.append(writer, entries))

    @override
    async def spans(self, incarnation: int) -> Sequence[Span]:
        return await self._way.go(lambda: self._archive.spans(incarnation))

    @override
    async def read(
        self, incarnation: int, from_index: int, to_index: int | None = None
    ) -> AsyncIterator[ArchivedEntry]:
        """In one page: a node that serves reads single entries."""

        async def page() -> list[ArchivedEntry]:
            return [entry async for entry in self._archive.read(incarnation, from_index, to_index)]

        for entry in await self._way.go(page):
            yield entry

    @override
    async def trim(self, writer: Writer, below_index: int) -> Sequence[Span]:
        return await self._way.go(lambda: self._archive.trim(writer, below_index))


class RemoteHistory(HistoryStorage):
    def __init__(self, way: StorageLink, history: HistoryStorage) -> None:
        self._way = way
        self._history = history

    @override
    async def extent(self) -> Extent | None:
        return await self._way.go(self._history.extent)

    @override
    async def append(
        self,
        incarnation: Incarnation,
        seen: Position | None,
        reached: Position,
        rows: Sequence[HistoryRow],
        gap: Gap | None = None,
    ) -> Extent:
        return await self._way.go(lambda: self._history.append(incarnation, seen, reached, rows, gap))

    @override
    async def search(self, search: Search, after: Cursor | None = None, rows_max: int = PAGE_ROWS_MAX) -> Page:
        return await self._way.go(lambda: self._history.search(search, after, rows_max))

    @override
    async def expire(self, incarnation: Incarnation, before_ms: int) -> bool:
        return await self._way.go(lambda: self._history.expire(incarnation, before_ms))


class RemoteIncarnations(IncarnationStorage):
    def __init__(self, way: StorageLink, incarnations: IncarnationStorage) -> None:
        self._way = way
        self._incarnations = incarnations

    @override
    async def reserve(self, incarnation: Incarnation, *, by: str) -> None:
        await self._way.go(lambda: self._incarnations.reserve(incarnation, by=by))

    @override
    async def reserved(self) -> Sequence[Reservation]:
        return await self._way.go(self._incarnations.reserved)

    @override
    async def activity(self) -> Activity:
        return await self._way.go(self._incarnations.activity)


class RemoteStorage(Storage):
    """`storage`, from one node's process. From `calm_from_ms` on, calls go wrong only where the network does."""

    def __init__(
        self, storage: MemoryStorage, network: Network, process: Process, chance: RandomStream, calm_from_ms: int
    ) -> None:
        way = StorageLink(network, process, chance, calm_from_ms)
        self._storage = storage
        self._way = way
        self.cluster_id = storage.cluster_id
        self.snapshots = RemoteSnapshots(way, storage.snapshots)
        self.archive = RemoteArchive(way, storage.archive)
        self.history = RemoteHistory(way, storage.history)
        self.incarnations = RemoteIncarnations(way, storage.incarnations)

    @override
    async def cluster_ids(self) -> Sequence[str]:
        return await self._way.go(self._storage.cluster_ids)
