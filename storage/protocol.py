"""The interface of every storage backend, and the checks that are built on it alone.

`tests/contract/storage` holds every backend to these promises:

- **One cluster.** A storage is opened for one cluster id, and neither sees nor changes another cluster's data.
- **Durable on return.** A write is as durable as its backend when the call returns. If the call raises StorageFailed or
  is cancelled, the outcome is unknown (`errors`).
- **Fenced.** A writer names its incarnation, and for the archive its term. Once a higher incarnation is reserved, or a
  higher term has resumed the archive, the earlier writer gets only `Fenced`.
- **Never an authority.** The storage decides nothing about the cluster (I10). It uses no clock of its own: the writer
  supplies all times.
- **Bounded memory.** A snapshot is moved in chunks, and the archive in pages.

Bytes that are passed in are neither copied nor changed. A storage belongs to one event loop. Calls may overlap, but a
sink or an iterator is for one task.

Every method may raise StorageFailed and StorageDamaged. Its docstring lists any other errors.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Protocol, Self

from garbagetruck.storage.errors import StillWriting
from garbagetruck.storage.history import PAGE_ROWS_MAX, Cursor, Extent, Gap, HistoryRow, Page, Position, Search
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


class SnapshotSink(Protocol):
    """A snapshot being written. `write` its chunks in order, then `finish` or `abandon` it."""

    async def write(self, chunk: bytes) -> None:
        """Add the next chunk, of 1 to CHUNK_BYTES_MAX bytes. The backend may buffer a group of chunks.

        Raises Fenced, and SnapshotUnknown if the snapshot was deleted meanwhile.
        """

    async def finish(self) -> StoredSnapshot:
        """Complete the snapshot, which is listed from now on.

        Raises the errors of `write`. The snapshot is then incomplete, except that StorageFailed leaves this unknown.
        """

    async def abandon(self) -> None:
        """Delete the unfinished snapshot. If the storage does not answer, a later `begin` or `prune` does.

        Idempotent, and raises no StorageError. A complete snapshot stays, even if its `finish` seemed to fail.
        """


class SnapshotStorage(Protocol):
    """The snapshots of all nodes and incarnations of one cluster. An unfinished one is never listed or read."""

    async def begin(self, header: SnapshotHeader) -> SnapshotSink:
        """Begin a snapshot, and delete this node's unfinished ones of the same incarnation.

        Raises SnapshotTaken, and Fenced if `header.incarnation` is not the highest reserved one.
        """

    async def whole(self) -> Sequence[StoredSnapshot]:
        """List the complete snapshots, the latest first: by incarnation, then by index."""

    def read(self, snapshot_id: str) -> AsyncIterator[bytes]:
        """Yield the chunks in order. Each is verified first, and the whole snapshot before the iterator ends.

        So the data is valid only once the iterator has ended. Raises SnapshotDamaged, and SnapshotUnknown, also if the
        snapshot is deleted meanwhile.
        """

    async def delete(self, snapshot_id: str) -> bool:
        """Delete a snapshot, complete or not; False if there was none. For operators: ignores fence and retention."""

    async def prune(self, incarnation: Incarnation, retention: Retention, now_ms: int) -> Sequence[str]:
        """Delete the snapshots that `retention` does not keep, and return their ids. Raises Fenced.

        An unfinished snapshot is deleted once `count_min` complete ones are later. `now_ms` is the caller's wall clock.
        """


class ArchiveStorage(Protocol):
    """Committed entries after the snapshots, in spans without a gap, for each incarnation.

    An entry is there exactly once, in order; none ever changes. Only the last span of the highest incarnation grows.
    """

    async def resume(self, writer: Writer) -> Span | None:
        """Take the archive over for `writer`, and return its last span; None if this incarnation has none yet.

        From now on no write of a lower term succeeds, not even one in flight. A new leader must call this, and so must
        any leader after StorageFailed. Raises Fenced.
        """

    async def begin_span(self, writer: Writer, first_index: int) -> Span:
        """Begin a new, empty span at `first_index`, which leaves a gap behind what is there, or is the first.

        Index 1 needs nothing before it; any other needs a whole snapshot of this incarnation that reaches up to
        `first_index - 1` or further. Raises SpanUncovered and Fenced.
        """

    async def append(self, writer: Writer, entries: Sequence[ArchivedEntry]) -> Span:
        """Append one contiguous run atomically, and return the grown span.

        A run has at most RUN_ENTRIES_MAX entries and RUN_BYTES_MAX bytes. Its terms never fall, and do not exceed the
        writer's. Raises Fenced. Raises ArchiveMoved unless the run directly follows the last span, even for a repeat.
        """

    async def spans(self, incarnation: int) -> Sequence[Span]:
        """The spans of an incarnation, ascending. A restore can get as far as the last one ends."""

    def read(self, incarnation: int, from_index: int, to_index: int | None = None) -> AsyncIterator[ArchivedEntry]:
        """Yield every entry from `from_index` to `to_index` inclusive, or to the end of their span.

        The index right after a span yields nothing. Any other index outside the spans raises EntriesMissing. Raises
        ArchiveDamaged at the first entry that is damaged or lost.
        """

    async def trim(self, writer: Writer, below_index: int) -> Sequence[Span]:
        """Delete the entries below `below_index` that no complete snapshot needs. Raises Fenced.

        Once this incarnation has a complete snapshot, entries of earlier incarnations go, too, unless their snapshots
        need them. A backend may keep more. Returns this incarnation's remaining spans; the last stays even if it is
        empty.
        """


class HistoryStorage(Protocol):
    """How each cleanup ended, through all incarnations. Any node may write, and each row is there once.

    It never holds up snapshots or the archive: it has its own locks, and leaves them threads and connections. Its
    writes do not count as `activity`. A reservation does not wait for a running append, which may therefore still
    succeed, but never after an append of the new incarnation.
    """

    async def extent(self) -> Extent | None:
        """Where the history begins, how far it reaches, and its gaps; None before the first append.

        Ask before a search: the search then finds every row up to this position.
        """

    async def append(
        self,
        incarnation: Incarnation,
        seen: Position | None,
        reached: Position,
        rows: Sequence[HistoryRow],
        gap: Gap | None = None,
    ) -> Extent:
        """Add the rows and the gap, and move the position from `seen` to `reached`, all atomically.

        Raises Fenced, and HistoryMoved unless the position is still `seen`. So it is safe to repeat a call that failed.
        The first append has `seen=None`, and the history begins at the earliest time in it. The writer bounds the
        rows: about a thousand keep a call short.
        """

    async def search(self, search: Search, after: Cursor | None = None, rows_max: int = PAGE_ROWS_MAX) -> Page:
        """Find up to `rows_max` rows, the latest first. The work is bounded, so go on until `next_after` is None."""

    async def expire(self, incarnation: Incarnation, before_ms: int) -> bool:
        """Delete some of the rows before `before_ms`, and return whether more are left. Raises Fenced.

        The history then begins later. A folder deletes only whole UTC days.
        """


class IncarnationStorage(Protocol):
    """The incarnations of one cluster."""

    async def reserve(self, incarnation: Incarnation, *, by: str) -> None:
        """Reserve an incarnation above all reserved ones, for ever. Repeating it with the same id succeeds.

        If callers race for one number, one wins. After the call no write of a lower incarnation succeeds. Every
        incarnation, including the first, is reserved before it writes. Raises IncarnationTaken.
        """

    async def reserved(self) -> Sequence[Reservation]:
        """All reserved, ascending. A cluster that finds a higher one than its own pauses its cleanups (I10)."""

    async def activity(self) -> Activity:
        """Return a mark that changes with every write, except those of the history. See `watch`."""


class Storage(Protocol):
    """The storage of one cluster. It is entered once; entering does not need the storage to answer."""

    cluster_id: str
    snapshots: SnapshotStorage
    archive: ArchiveStorage
    history: HistoryStorage
    incarnations: IncarnationStorage

    async def cluster_ids(self) -> Sequence[str]:
        """The sorted ids of all clusters in this storage, for an operator to choose from. No other call sees them."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        return None


# -- Detecting a live cluster ------------------------------------------------------------------------------------------
# A restore must refuse while the old cluster is alive. A live cluster archives at least its clock, about once a second.
# A leader that is cut off for longer than the watch is missed, so a restore pauses cleanups anyway (I9).

LOOKS = 5
"""How often a watch checks, so that it ends early when it finds a write."""


async def watch(storage: Storage, watch_ms: int, sleep: Callable[[float], Awaitable[None]]) -> Activity:
    """Check that nothing is written for `watch_ms`, by the local clock. Returns the mark for `look_again`.

    `sleep` takes seconds. Raises StillWriting and StorageFailed.
    """
    first = await storage.incarnations.activity()
    for _ in range(LOOKS):
        await sleep(watch_ms / LOOKS / 1_000)
        await look_again(storage, first)
    return first


async def look_again(storage: Storage, seen: Activity) -> None:
    """Raises StillWriting when anything was written since `seen`, and StorageFailed."""
    if (await storage.incarnations.activity()).mark != seen.mark:
        raise StillWriting(
            f"cluster {storage.cluster_id} wrote while it was watched: it is alive. Stop all of its nodes, or say that"
            " it is dead if you are sure"
        )


# -- Verifying ---------------------------------------------------------------------------------------------------------


async def verify_snapshot(storage: Storage, snapshot_id: str) -> int:
    """Verify the checksums of a snapshot, but not its state. Returns its size in bytes. Raises as `read` does."""
    size_bytes = 0
    async for chunk in storage.snapshots.read(snapshot_id):
        size_bytes += len(chunk)
    return size_bytes
