"""An in-memory storage backend for development and tests. It is the simplest implementation of the protocol.

No method awaits between a check and a change, so each call is atomic. The data is lost when the process exits. All
calls must come from one event loop.
"""

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import override

from garbagetruck.storage import history, rules
from garbagetruck.storage.errors import (
    ArchiveDamaged,
    SnapshotTaken,
    SnapshotUnknown,
)
from garbagetruck.storage.history import PAGE_ROWS_MAX, Cursor, Extent, Gap, HistoryRow, Page, Position, Search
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
    is_valid_id,
)
from garbagetruck.storage.rules import ContentDigest, entry_checksum

EXPIRE_ROWS_MAX = 5_000


@dataclass(slots=True)
class KeptSnapshot:
    """A snapshot that is stored in memory."""

    header: SnapshotHeader
    chunks: list[tuple[bytes, bytes]] = field(default_factory=list)
    """The chunks written so far, as (chunk, checksum)."""
    whole: tuple[StoredSnapshot, bytes] | None = None
    """The snapshot's description and content digest, or None until the snapshot is finished."""


@dataclass(slots=True)
class KeptArchive:
    """The archived log entries of one incarnation."""

    term: int = 0
    spans: list[Span] = field(default_factory=list)
    entries: dict[int, tuple[ArchivedEntry, bytes]] = field(default_factory=dict)
    """Maps each log index to (entry, checksum)."""


@dataclass(slots=True)
class KeptCluster:
    """All the data that is stored for one cluster."""

    incarnations: dict[int, Reservation] = field(default_factory=dict)
    snapshots: dict[str, KeptSnapshot] = field(default_factory=dict)
    archives: defaultdict[int, KeptArchive] = field(default_factory=lambda: defaultdict(KeptArchive))
    extent: Extent | None = None
    rows: list[tuple[Cursor, HistoryRow]] = field(default_factory=list)
    """The history's rows as (cursor, row), sorted by time and then by insertion order."""
    rows_written: int = 0
    writes: int = 0
    written_at_ms: int | None = None

    def require_latest_incarnation(self, incarnation: Incarnation) -> None:
        """Raise Fenced unless `incarnation` is the highest one that is registered. Only that one may write."""
        rules.require_current_incarnation(
            incarnation, *rules.look_up_reservation(incarnation, self.incarnations.values())
        )

    def list_complete(self) -> list[StoredSnapshot]:
        """List the complete snapshots, newest first."""
        found = [kept.whole[0] for kept in self.snapshots.values() if kept.whole is not None]
        return sorted(found, key=lambda snapshot: snapshot.age_sort_key, reverse=True)


class Vault:
    """The data behind `MemoryStorage`. Several instances can share one vault, and it outlives them."""

    def __init__(self) -> None:
        self.clusters: defaultdict[str, KeptCluster] = defaultdict(KeptCluster)


class MemorySink(SnapshotSink):
    def __init__(self, cluster: KeptCluster, kept: KeptSnapshot) -> None:
        self._cluster = cluster
        self._kept = kept
        self._digest = ContentDigest(kept.header.snapshot_id)

    @override
    async def write(self, chunk: bytes) -> None:
        self._require_writable().chunks.append((chunk, self._digest.add(chunk)))
        self._cluster.writes += 1

    @override
    async def finish(self) -> StoredSnapshot:
        kept = self._require_writable()
        stored = StoredSnapshot(kept.header, self._digest.chunks, self._digest.size_bytes)
        kept.whole = stored, self._digest.digest()
        self._cluster.writes += 1
        return stored

    @override
    async def abandon(self) -> None:
        snapshot_id = self._kept.header.snapshot_id
        if self._kept.whole is None and self._cluster.snapshots.get(snapshot_id) is self._kept:
            del self._cluster.snapshots[snapshot_id]

    def _require_writable(self) -> KeptSnapshot:
        """Return the snapshot that is being written.

        Raise Fenced if a restored cluster has replaced the writer, and SnapshotUnknown if the snapshot was deleted.
        """
        assert self._kept.whole is None
        self._cluster.require_latest_incarnation(self._kept.header.incarnation)
        if self._cluster.snapshots.get(self._kept.header.snapshot_id) is not self._kept:
            raise SnapshotUnknown(self._kept.header.snapshot_id)
        return self._kept


class MemorySnapshots(SnapshotStorage):
    def __init__(self, cluster: KeptCluster) -> None:
        self._cluster = cluster

    @override
    async def begin(self, header: SnapshotHeader) -> SnapshotSink:
        rules.check_header(header)
        cluster = self._cluster
        cluster.require_latest_incarnation(header.incarnation)
        if header.snapshot_id in cluster.snapshots:
            raise SnapshotTaken(header.snapshot_id)
        for snapshot_id, kept in list(cluster.snapshots.items()):
            same_writer = (kept.header.node_id, kept.header.incarnation) == (header.node_id, header.incarnation)
            if kept.whole is None and same_writer:
                del cluster.snapshots[snapshot_id]
        kept = cluster.snapshots[header.snapshot_id] = KeptSnapshot(header)
        cluster.writes += 1
        return MemorySink(cluster, kept)

    @override
    async def list_complete(self) -> Sequence[StoredSnapshot]:
        return self._cluster.list_complete()

    @override
    async def read(self, snapshot_id: str) -> AsyncIterator[bytes]:
        kept = self._cluster.snapshots.get(snapshot_id)
        if kept is None or kept.whole is None:
            raise SnapshotUnknown(snapshot_id)
        seen = ContentDigest(snapshot_id)
        stored, digest = kept.whole
        for chunk, checksum in kept.chunks:
            yield seen.verify_chunk(chunk, checksum)
        seen.verify_end((stored.chunks, stored.size_bytes, digest))

    @override
    async def delete(self, snapshot_id: str) -> bool:
        return self._cluster.snapshots.pop(snapshot_id, None) is not None

    @override
    async def prune(self, incarnation: Incarnation, retention: Retention, now_ms: int) -> Sequence[str]:
        self._cluster.require_latest_incarnation(incarnation)
        complete = self._cluster.list_complete()
        to_delete = rules.select_snapshots_to_delete(complete, retention, now_ms)
        below = rules.find_obsolete_cutoff(complete, retention)
        for snapshot_id, kept in self._cluster.snapshots.items():
            if kept.whole is None and rules.is_snapshot_obsolete(kept.header, below):
                to_delete.append(snapshot_id)
        for snapshot_id in to_delete:
            del self._cluster.snapshots[snapshot_id]
        return to_delete


class MemoryArchive(ArchiveStorage):
    def __init__(self, cluster: KeptCluster) -> None:
        self._cluster = cluster

    def _require_current_writer(self, writer: Writer) -> KeptArchive:
        self._cluster.require_latest_incarnation(writer.incarnation)
        archive = self._cluster.archives[writer.incarnation.number]
        rules.require_current_term(writer, archive.term)
        return archive

    @override
    async def resume(self, writer: Writer) -> Span | None:
        archive = self._require_current_writer(writer)
        archive.term = writer.term
        self._cluster.writes += 1
        return archive.spans[-1] if archive.spans else None

    @override
    async def begin_span(self, writer: Writer, first_index: int) -> Span:
        archive = self._require_current_writer(writer)
        complete = self._cluster.list_complete()
        snapshot_indexes = [each.header.index for each in complete if each.header.incarnation == writer.incarnation]
        last_span = archive.spans[-1] if archive.spans else None
        rules.require_valid_span_start(first_index, last_span, max(snapshot_indexes, default=None))
        archive.term = writer.term
        archive.spans.append(Span(first_index, first_index - 1, 0))
        self._cluster.writes += 1
        return archive.spans[-1]

    @override
    async def append(self, writer: Writer, entries: Sequence[ArchivedEntry]) -> Span:
        rules.check_entry_batch(writer, entries)
        archive = self._require_current_writer(writer)
        last_span = archive.spans[-1] if archive.spans else None
        rules.require_entries_follow_span(writer, last_span, entries)
        number = writer.incarnation.number
        last = entries[-1]
        for entry in entries:
            archive.entries[entry.index] = entry, entry_checksum(number, entry)
        archive.term = writer.term
        archive.spans[-1] = Span(archive.spans[-1].first_index, last.index, last.term)
        self._cluster.writes += 1
        self._cluster.written_at_ms = last.archived_at_ms
        return archive.spans[-1]

    @override
    async def spans(self, incarnation: int) -> Sequence[Span]:
        return list(self._cluster.archives[incarnation].spans)

    @override
    async def read(
        self, incarnation: int, from_index: int, to_index: int | None = None
    ) -> AsyncIterator[ArchivedEntry]:
        archive = self._cluster.archives[incarnation]
        last_index = rules.find_last_index_to_read(archive.spans, incarnation, from_index, to_index)
        for index in range(from_index, last_index + 1):
            if index not in archive.entries:
                # This call raises EntriesMissing if the entry was trimmed meanwhile.
                rules.find_last_index_to_read(archive.spans, incarnation, index)
                raise ArchiveDamaged(incarnation, index, "the entry is missing")
            yield rules.verify_entry(incarnation, *archive.entries[index])

    @override
    async def trim(self, writer: Writer, below_index: int) -> Sequence[Span]:
        own = self._require_current_writer(writer)
        number = writer.incarnation.number
        spans = {each: archive.spans for each, archive in self._cluster.archives.items()}
        needed = rules.find_first_indexes_to_keep(
            spans, self._cluster.list_complete(), own=number, below_index=below_index
        )
        for each, index in needed.items():
            archive = self._cluster.archives[each]
            archive.spans = rules.trim_spans(archive.spans, index, keep_last=each == number)
            archive.entries = {at: entry for at, entry in archive.entries.items() if at >= index}
        self._cluster.writes += 1
        return list(own.spans)


class MemoryHistory(HistoryStorage):
    def __init__(self, cluster: KeptCluster) -> None:
        self._cluster = cluster

    @override
    async def extent(self) -> Extent | None:
        return self._cluster.extent

    @override
    async def append(
        self,
        incarnation: Incarnation,
        seen: Position | None,
        reached: Position,
        rows: Sequence[HistoryRow],
        gap: Gap | None = None,
    ) -> Extent:
        cluster = self._cluster
        cluster.require_latest_incarnation(incarnation)
        cluster.extent = history.extent_after_append(cluster.extent, incarnation, seen, reached, rows, gap)
        for row in map(history.sanitize_row, rows):
            cluster.rows_written += 1
            insort(cluster.rows, ((row.at_ms, cluster.rows_written), row))
        return cluster.extent

    @override
    async def search(self, search: Search, after: Cursor | None = None, rows_max: int = PAGE_ROWS_MAX) -> Page:
        search = history.sanitize_search(search)
        rows = self._cluster.rows
        end = len(rows) if after is None else bisect_left(rows, (after,))
        start = max(0, end - min(rows_max, PAGE_ROWS_MAX))
        found = [(cursor, row) for cursor, row in reversed(rows[start:end]) if search.matches(row)]
        next_after = rows[start][0] if start else None
        return Page(found, next_after)

    @override
    async def expire(self, incarnation: Incarnation, before_ms: int) -> bool:
        cluster = self._cluster
        cluster.require_latest_incarnation(incarnation)
        if cluster.extent is not None:
            cluster.extent = history.extent_after_expiry(cluster.extent, before_ms)
            cutoff_ms = min(before_ms, cluster.extent.begins_at_ms)
            expired_count = bisect_left(cluster.rows, ((cutoff_ms, 0),))
            del cluster.rows[: min(expired_count, EXPIRE_ROWS_MAX)]
            return expired_count > EXPIRE_ROWS_MAX
        return False


class MemoryIncarnations(IncarnationStorage):
    def __init__(self, cluster: KeptCluster) -> None:
        self._cluster = cluster

    @override
    async def reserve(self, incarnation: Incarnation, *, by: str) -> None:
        if rules.may_reserve(incarnation, *rules.look_up_reservation(incarnation, self._cluster.incarnations.values())):
            self._cluster.incarnations[incarnation.number] = Reservation(incarnation, by)

    @override
    async def list_reservations(self) -> Sequence[Reservation]:
        return [self._cluster.incarnations[number] for number in sorted(self._cluster.incarnations)]

    @override
    async def activity(self) -> Activity:
        cluster = self._cluster
        return Activity(f"{max(cluster.incarnations, default=0)}:{cluster.writes}", cluster.written_at_ms)


class MemoryStorage(Storage):
    """A storage backend that keeps the data of one cluster in an in-memory `Vault`."""

    def __init__(self, vault: Vault, cluster_id: str) -> None:
        assert is_valid_id(cluster_id)
        self._vault = vault
        self.cluster_id = cluster_id
        cluster = vault.clusters[cluster_id]
        self.snapshots = MemorySnapshots(cluster)
        self.archive = MemoryArchive(cluster)
        self.history = MemoryHistory(cluster)
        self.incarnations = MemoryIncarnations(cluster)

    @override
    async def cluster_ids(self) -> Sequence[str]:
        return sorted(name for name, cluster in self._vault.clusters.items() if cluster.incarnations)
