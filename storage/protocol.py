"""The interface of every storage backend, and helper functions that need only this interface.

An *incarnation* is the life of a cluster from its founding or a restore until the next restore. The *archive* is a copy
of the committed log entries, and a *span* is a contiguous range of entries in it.

`tests/contract/storage` checks these guarantees for every backend:

- **One cluster.** A storage is opened for one cluster id, and neither reads nor changes another cluster's data.
- **Durable on return.** A write is as durable as its backend when the call returns. If the call raises StorageFailed or
  is cancelled, the outcome is unknown (see `errors`).
- **Fenced.** Each write carries the writer's incarnation, and a write to the archive also its term. Once a higher
  incarnation is reserved, or a higher term has resumed the archive, the earlier writer's writes raise `Fenced`.
  Deleting or abandoning a snapshot is not fenced.
- **Never an authority.** The storage decides nothing about the cluster (I10). It reads no clock: the writer supplies
  all times.
- **Bounded memory.** A snapshot is transferred in chunks, and the archive in pages.

Bytes that are passed in are neither copied nor changed. A storage belongs to one event loop. Calls may be concurrent,
but only one task may use a given sink or iterator.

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
        """Add the next chunk, which has 1 to CHUNK_BYTES_MAX bytes. The backend may buffer several chunks.

        Raises Fenced if a restored cluster has superseded the writing one, and SnapshotUnknown if the snapshot was
        deleted meanwhile. A backend may not notice either until a later `write`, or until `finish`.
        """

    async def finish(self) -> StoredSnapshot:
        """Mark the snapshot as complete, so that it can be listed and read.

        Raises the same errors as `write`. After an error the snapshot is incomplete, except after StorageFailed, when
        it may or may not be complete.
        """

    async def abandon(self) -> None:
        """Delete the unfinished snapshot. If the storage is unreachable, a later `begin` or `prune` deletes it.

        This is idempotent, and raises no StorageError. A complete snapshot is kept, even if its `finish` seemed to
        fail.
        """


class SnapshotStorage(Protocol):
    """Stores the snapshots of all nodes of one cluster, including those from before a restore.

    Only complete snapshots can be listed or read.
    """

    async def begin(self, header: SnapshotHeader) -> SnapshotSink:
        """Start writing a snapshot, and delete this node's unfinished snapshots with the same `header.incarnation`.

        Each restore of the cluster begins a new incarnation. Raises Fenced if this one is not the latest that is
        reserved in the storage, and SnapshotTaken if the snapshot's id is in use.
        """

    async def list_complete(self) -> Sequence[StoredSnapshot]:
        """List the complete snapshots, newest first.

        They are ordered by incarnation, and then by log index.
        """

    def read(self, snapshot_id: str) -> AsyncIterator[bytes]:
        """Yield a snapshot's chunks in order, verifying each chunk first and the whole snapshot at the end.

        The data is known to be valid only once the iterator is exhausted. Raises SnapshotDamaged if verification fails,
        and SnapshotUnknown if the snapshot does not exist. If it is deleted during the read, the read either continues
        or raises SnapshotUnknown.
        """

    async def delete(self, snapshot_id: str) -> bool:
        """Delete a complete or unfinished snapshot, and return False if it did not exist.

        This method is for operators. It therefore ignores the retention policy, and works even if a restored cluster
        has taken over the right to write to the storage.
        """

    async def prune(self, incarnation: Incarnation, retention: Retention, now_ms: int) -> Sequence[str]:
        """Delete the snapshots that `retention` does not keep, and return their ids.

        An unfinished snapshot is deleted once there are `count_min` newer complete ones. `now_ms` is the caller's
        wall-clock time. Raises Fenced if a restored cluster has superseded the caller.
        """


class ArchiveStorage(Protocol):
    """Stores the committed log entries, in contiguous ranges called spans.

    Each incarnation has its own spans. Each entry is stored exactly once, in order, and never changes. Only the last
    span of the newest incarnation grows.
    """

    async def resume(self, writer: Writer) -> Span | None:
        """Make `writer` the only writer of the archived log, and return the last span.

        Return None if nothing was archived since the cluster's founding or its latest restore. Afterwards no write from
        a lower Raft term succeeds, not even one that is in flight. A new leader must call this, and so must any leader
        after StorageFailed. Raises Fenced if the writer has been superseded.
        """

    async def begin_span(self, writer: Writer, first_index: int) -> Span:
        """Start a new, empty span at `first_index`.

        Two conditions apply to the writer's incarnation. If it already has a span, the new one must leave a gap after
        it. And unless `first_index` is 1, it must have a complete snapshot at index `first_index - 1` or later.

        Raises SpanUncovered if a condition is not met, and Fenced if the writer has been superseded.
        """

    async def append(self, writer: Writer, entries: Sequence[ArchivedEntry]) -> Span:
        """Atomically append consecutive log entries to the last span, and return that span.

        One call takes at most RUN_ENTRIES_MAX entries and RUN_BYTES_MAX bytes. The entries' Raft terms must not
        decrease, and must not exceed the writer's term.

        Raises Fenced if the writer has been superseded. Raises ArchiveMoved unless the entries directly follow the last
        span, even if the call is a retry of one that succeeded.
        """

    async def spans(self, incarnation: int) -> Sequence[Span]:
        """Return the contiguous ranges of archived log entries, in ascending order.

        `incarnation` selects one period of the cluster's life, between two restores. A restore can recover the state up
        to the end of the last range.
        """

    def read(self, incarnation: int, from_index: int, to_index: int | None = None) -> AsyncIterator[ArchivedEntry]:
        """Yield the archived log entries from `from_index` to `to_index` inclusive.

        The archive consists of spans, and reading stops at the end of the span that contains `from_index`. If
        `from_index` directly follows a span, nothing is yielded. Any other index outside the spans raises
        EntriesMissing. Raises ArchiveDamaged at the first entry that is damaged or lost.
        """

    async def trim(self, writer: Writer, below_index: int) -> Sequence[Span]:
        """Delete the archived log entries below `below_index` that no complete snapshot needs.

        Once the writer's incarnation has a complete snapshot, the entries of earlier incarnations are also deleted,
        unless their snapshots need them. A backend may keep more than it must.

        Returns the remaining spans of the writer's incarnation. The last span is kept even if it is empty. Raises
        Fenced if the writer has been superseded.
        """


class HistoryStorage(Protocol):
    """Stores how each cleanup ended, across all restores of the cluster.

    Any node may write, and each row is stored once.

    The history never delays snapshots or the archived log: it uses separate locks, and leaves threads and connections
    free for them. Writes to the history do not change the marker that `activity` returns.

    Each restore starts a new *incarnation* of the cluster, which reserves its number in the storage. That reservation
    does not wait for a running append to the history. The append may therefore still succeed, but never after an append
    of the new incarnation.
    """

    async def extent(self) -> Extent | None:
        """Return the history's start, current position and gaps, or None before the first append.

        If this is called before a search, the search finds every row up to the returned position.
        """

    async def append(
        self,
        incarnation: Incarnation,
        seen: Position | None,
        reached: Position,
        rows: Sequence[HistoryRow],
        gap: Gap | None = None,
    ) -> Extent:
        """Atomically add rows to the history, and advance the history's position from `seen` to `reached`.

        If `gap` is given, also record it as a period for which rows may be missing. The first append passes
        `seen=None`, and its earliest time becomes the start of the history. The caller must limit the number of rows;
        about a thousand keep a call short.

        Raises HistoryMoved unless the position is still `seen`, so a failed call is safe to retry. Raises Fenced if a
        restored cluster has superseded the writer.
        """

    async def search(self, search: Search, after: Cursor | None = None, rows_max: int = PAGE_ROWS_MAX) -> Page:
        """Return a page of up to `rows_max` matching rows, newest first.

        Each call does a bounded amount of work, so keep requesting pages until `next_after` is None.
        """

    async def expire(self, incarnation: Incarnation, before_ms: int) -> bool:
        """Delete a batch of rows older than `before_ms`, and return True if more may be left. Raises Fenced.

        The start of the history moves forward accordingly. The directory backend deletes only whole UTC days.
        """


class IncarnationStorage(Protocol):
    """Stores which incarnations of one cluster are reserved.

    Only the highest reserved incarnation may write, so a restore locks the old cluster out of the storage.
    """

    async def reserve(self, incarnation: Incarnation, *, by: str) -> None:
        """Permanently reserve the number of a new incarnation.

        The number must be higher than all reserved ones. Every incarnation, including the first, is reserved before it
        writes. After the call, no write of a lower incarnation succeeds, except a write to the history that is already
        running.

        If callers race for one number, exactly one wins. Raises IncarnationTaken. Repeating the call with the same
        incarnation id is harmless.
        """

    async def list_reservations(self) -> Sequence[Reservation]:
        """List the reserved incarnation numbers in ascending order.

        A cluster reserves one when it is founded or restored.

        A cluster that finds a higher number than its own pauses its cleanups (I10).
        """

    async def activity(self) -> Activity:
        """Return a marker that changes when a cluster writes to the storage. See `watch_for_writes`.

        It changes when a new or restored cluster reserves its number, when log entries are archived, and when a
        snapshot is stored. Writes to the history do not change it. Deleting a snapshot may or may not change it.
        """


class Storage(Protocol):
    """The storage of one cluster, as an async context manager.

    Enter it only once. Entering succeeds even if the database or folder is unreachable.
    """

    cluster_id: str
    snapshots: SnapshotStorage
    archive: ArchiveStorage
    history: HistoryStorage
    incarnations: IncarnationStorage

    async def cluster_ids(self) -> Sequence[str]:
        """List the sorted ids of all clusters in this storage, for an operator to choose from.

        This is the only method that reads anything about other clusters.
        """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        return None


# -- Detecting a live cluster ------------------------------------------------------------------------------------------
# A restore must not run while the old cluster is alive. A live cluster archives an entry about once a second, even when
# idle. This check misses a leader that cannot reach the storage meanwhile, so a restore also pauses cleanups (I9).

POLLS_PER_WATCH = 5
"""How many times `watch_for_writes` polls the storage. Several polls let it fail early when there is a write."""


async def watch_for_writes(storage: Storage, watch_ms: int, sleep: Callable[[float], Awaitable[None]]) -> Activity:
    """Raise StillWriting if the cluster writes to the storage during the next `watch_ms`, by the local clock.

    Returns the activity marker to pass to `require_no_writes_since`. `sleep` takes seconds. Also raises StorageFailed.
    """
    first = await storage.incarnations.activity()
    for _ in range(POLLS_PER_WATCH):
        await sleep(watch_ms / POLLS_PER_WATCH / 1_000)
        await require_no_writes_since(storage, first)
    return first


async def require_no_writes_since(storage: Storage, seen: Activity) -> None:
    """Raise StillWriting if the cluster has written to the storage since the marker `seen` was read."""
    if (await storage.incarnations.activity()).mark != seen.mark:
        raise StillWriting(
            f"cluster {storage.cluster_id} is still writing to the storage, so it is alive. Stop all of its nodes, or"
            " skip this check if you are sure that it is dead"
        )


# -- Verifying ---------------------------------------------------------------------------------------------------------


async def verify_snapshot(storage: Storage, snapshot_id: str) -> int:
    """Verify a snapshot's checksums without decoding its state, and return its size in bytes.

    Raises the same errors as `SnapshotStorage.read`.
    """
    size_bytes = 0
    async for chunk in storage.snapshots.read(snapshot_id):
        size_bytes += len(chunk)
    return size_bytes
