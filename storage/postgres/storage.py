"""The PostgreSQL storage backend, which has a row for each incarnation, snapshot, chunk, span and log entry.

An *incarnation* is the cluster's life from its founding or a restore until the next restore. A restore *reserves* a
higher incarnation number, which stops the lower ones from writing. The *archive* is the stored copy of the log, and a
*span* is an unbroken run of its entries. A *chunk* is a piece of a snapshot.

Invariants:

- A writer of snapshots or the archive locks its incarnation's row, and the reservation of a higher incarnation waits
  for that lock. The writer then checks for a higher incarnation in a separate statement. So such a write either commits
  before a reservation, or is refused after it. `delete` and `abandon` skip the lock and the check.
- The same lock serializes the writers of the archive, so each sees everything that the previous writer committed.
- Entries and their span are written in one transaction.
- Chunks are written in groups, which limits memory use and transaction size. Each group is one COPY, in a transaction
  that also updates the counts in the snapshot's row.
- A snapshot is complete once it has its content digest, which is set in the same transaction as its last chunks.
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Self, override

from garbagetruck.storage import rules
from garbagetruck.storage.errors import (
    ArchiveDamaged,
    SnapshotDamaged,
    SnapshotTaken,
    SnapshotUnknown,
    StorageError,
)
from garbagetruck.storage.postgres.connections import Connections, Schema, Session
from garbagetruck.storage.postgres.history import HistorySchema, PostgresHistory
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.protocol import ArchiveStorage, IncarnationStorage, SnapshotSink, SnapshotStorage, Storage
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

# -- Incarnations and the fence ----------------------------------------------------------------------------------------


@dataclass
class PostgresIncarnations(IncarnationStorage):
    _connections: Connections
    _cluster_id: str

    @override
    async def reserve(self, incarnation: Incarnation, *, by: str) -> None:
        cluster_id = self._cluster_id
        number = incarnation.number
        async with self._connections.transaction("reserving an incarnation") as session:
            await session.execute("cluster_add", cluster_id)
            await session.fetch_rows("cluster_lock", cluster_id)
            await session.fetch_rows("incarnation_lock_highest", cluster_id)
            reserved_id, highest = await _fetch_reserved_id_and_highest_number(session, cluster_id, incarnation)
            if rules.may_reserve(incarnation, reserved_id, highest):
                await session.execute("incarnation_insert", cluster_id, number, incarnation.id, by)

    @override
    async def list_reservations(self) -> Sequence[Reservation]:
        async with self._connections.transaction("listing incarnations") as session:
            rows = await session.fetch_rows("incarnation_list", self._cluster_id)
        return [Reservation(Incarnation(row["incarnation"], row["incarnation_id"]), row["reserved_by"]) for row in rows]

    @override
    async def activity(self) -> Activity:
        async with self._connections.transaction("looking for activity") as session:
            row = await session.fetch_row("activity", self._cluster_id)
        return Activity(row["mark"], row["written_at_ms"])


async def _lock_for_snapshot_write(session: Session, cluster_id: str, incarnation: Incarnation) -> None:
    """Keep a restore from starting a new incarnation of the cluster until the transaction ends.

    An incarnation is the cluster's life from its founding or a restore until the next restore. Raise Fenced if a
    restore has already replaced `incarnation`.
    """
    await session.fetch_rows("incarnation_lock_for_snapshot", cluster_id, incarnation.number)
    rules.require_current_incarnation(
        incarnation, *await _fetch_reserved_id_and_highest_number(session, cluster_id, incarnation)
    )


async def _lock_for_archive_write(session: Session, cluster_id: str, writer: Writer) -> None:
    """Until the transaction ends, lock out other writers of the archive, and any restore that would replace `writer`.

    Raise Fenced if a newer leader or a restore has already replaced `writer`.
    """
    term = await session.fetch_value("incarnation_lock_for_archive", cluster_id, writer.incarnation.number)
    rules.require_current_incarnation(
        writer.incarnation, *await _fetch_reserved_id_and_highest_number(session, cluster_id, writer.incarnation)
    )
    rules.require_current_term(writer, term)


async def _fetch_reserved_id_and_highest_number(
    session: Session, cluster_id: str, incarnation: Incarnation
) -> tuple[str | None, int]:
    """Return two values that show whether an incarnation may still write.

    The first is the id that is recorded for this incarnation's number, or None. The second is the highest incarnation
    number that has been taken.
    """
    row = await session.fetch_row("incarnation_fence", cluster_id, incarnation.number)
    return row["reserved_id"], row["highest"]


# -- Snapshots ---------------------------------------------------------------------------------------------------------

GROUP_BYTES = 4 * 1024 * 1024
"""How many bytes of chunks are buffered before they are sent in one COPY."""
PAGE_BYTES = 4 * 1024 * 1024
"""The size at which a query for chunks or entries stops returning more rows."""
PAGE_CHUNKS_MAX = 1_000

_CHUNK_COLUMNS = ("cluster_id", "snapshot_id", "number", "checksum", "chunk")


class PostgresSink(SnapshotSink):
    def __init__(self, connections: Connections, cluster_id: str, header: SnapshotHeader) -> None:
        self._connections = connections
        self._cluster_id = cluster_id
        self._header = header
        self._digest = ContentDigest(header.snapshot_id)
        self._group: list[tuple[object, ...]] = []
        self._group_bytes = 0
        self._is_closed = False

    @override
    async def write(self, chunk: bytes) -> None:
        assert not self._is_closed
        snapshot_id = self._header.snapshot_id
        number = self._digest.chunks
        self._group.append((self._cluster_id, snapshot_id, number, self._digest.add(chunk), chunk))
        self._group_bytes += len(chunk)
        if self._group_bytes >= GROUP_BYTES:
            async with self._connections.transaction("writing a snapshot") as session:
                await self._flush_chunks(session)
            self._group = []
            self._group_bytes = 0

    @override
    async def finish(self) -> StoredSnapshot:
        assert not self._is_closed
        digest = self._digest
        header = self._header
        async with self._connections.transaction("finishing a snapshot") as session:
            await self._flush_chunks(session)
            finished = await session.execute(
                "snapshot_finish", self._cluster_id, header.snapshot_id, digest.chunks, digest.digest()
            )
            if not finished:
                raise SnapshotUnknown(header.snapshot_id)
        self._is_closed = True
        return StoredSnapshot(header, digest.chunks, digest.size_bytes)

    @override
    async def abandon(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._group = []
        try:
            async with self._connections.transaction("abandoning a snapshot") as session:
                # Delete the snapshot only if it is unfinished. `finish` may have committed although its response was
                # lost, and other nodes may already rely on the snapshot.
                await session.execute("snapshot_delete_unfinished", self._cluster_id, self._header.snapshot_id)
        except StorageError:
            return  # a later `begin` or `prune` deletes the snapshot

    async def _flush_chunks(self, session: Session) -> None:
        """Write the snapshot's buffered chunks, if there are any.

        Raises Fenced if a restore has replaced the cluster that is writing. Raises SnapshotUnknown if there are chunks
        to write but the snapshot is gone.
        """
        await _lock_for_snapshot_write(session, self._cluster_id, self._header.incarnation)
        if not self._group:
            return
        before = self._digest.chunks - len(self._group)
        grown = await session.execute(
            "snapshot_grow", self._cluster_id, self._header.snapshot_id, before, len(self._group), self._group_bytes
        )
        if not grown:
            raise SnapshotUnknown(self._header.snapshot_id)
        await session.copy("snapshot_chunks", _CHUNK_COLUMNS, self._group)


@dataclass
class PostgresSnapshots(SnapshotStorage):
    _connections: Connections
    _cluster_id: str

    @override
    async def begin(self, header: SnapshotHeader) -> SnapshotSink:
        rules.check_header(header)
        number = header.incarnation.number
        async with self._connections.transaction("beginning a snapshot") as session:
            await _lock_for_snapshot_write(session, self._cluster_id, header.incarnation)
            begun = await session.execute(
                "snapshot_insert",
                self._cluster_id,
                header.snapshot_id,
                number,
                header.node_id,
                header.index,
                header.term,
                header.clock_ms,
                header.format,
                header.digest,
                header.taken_at_ms,
            )
            if not begun:
                raise SnapshotTaken(header.snapshot_id)
            await session.execute(
                "snapshot_delete_unfinished_of_node", self._cluster_id, number, header.node_id, header.snapshot_id
            )
        return PostgresSink(self._connections, self._cluster_id, header)

    @override
    async def list_complete(self) -> Sequence[StoredSnapshot]:
        async with self._connections.transaction("listing snapshots") as session:
            return await _list_complete_snapshots(session, self._cluster_id)

    @override
    async def read(self, snapshot_id: str) -> AsyncIterator[bytes]:
        known = await self._fetch_complete_snapshot(snapshot_id)
        seen = ContentDigest(snapshot_id)
        while seen.chunks < known["chunks"]:
            async with self._connections.transaction("reading a snapshot") as session:
                rows = await session.fetch_rows(
                    "snapshot_chunks", self._cluster_id, snapshot_id, seen.chunks, PAGE_CHUNKS_MAX, PAGE_BYTES
                )
            for row in rows or [None]:
                if row is None or row["number"] != seen.chunks:
                    await self._fetch_complete_snapshot(snapshot_id)  # raises if the snapshot was deleted meanwhile
                    raise SnapshotDamaged(snapshot_id, "the chunk is missing", seen.chunks)
                yield seen.verify_chunk(row["chunk"], row["checksum"])
        seen.verify_end((known["chunks"], known["size_bytes"], known["content_digest"]))

    @override
    async def delete(self, snapshot_id: str) -> bool:
        async with self._connections.transaction("deleting a snapshot") as session:
            return await session.execute("snapshot_delete", self._cluster_id, snapshot_id) > 0

    @override
    async def prune(self, incarnation: Incarnation, retention: Retention, now_ms: int) -> Sequence[str]:
        deleted: list[str] = []
        async with self._connections.transaction("pruning snapshots") as session:
            complete = await _list_complete_snapshots(session, self._cluster_id)
        # Use one transaction for each snapshot: deleting many chunks is slow, and holds locks meanwhile.
        for snapshot_id in rules.select_snapshots_to_delete(complete, retention, now_ms):
            async with self._connections.transaction("pruning snapshots") as session:
                await _lock_for_snapshot_write(session, self._cluster_id, incarnation)
                if await session.execute("snapshot_delete", self._cluster_id, snapshot_id):
                    deleted.append(snapshot_id)
        async with self._connections.transaction("pruning snapshots") as session:
            await _lock_for_snapshot_write(session, self._cluster_id, incarnation)
            below = rules.find_obsolete_cutoff(complete, retention)
            rows = await session.fetch_rows("snapshot_delete_overtaken", self._cluster_id, *below)
            deleted += [row["snapshot_id"] for row in rows]
        return deleted

    async def _fetch_complete_snapshot(self, snapshot_id: str) -> Any:
        """Return the row of a complete snapshot. Raise SnapshotUnknown if there is none with this id."""
        async with self._connections.transaction("reading a snapshot") as session:
            row = await session.fetch_row("snapshot_get", self._cluster_id, snapshot_id)
        if row is None:
            raise SnapshotUnknown(snapshot_id)
        return row


async def _list_complete_snapshots(session: Session, cluster_id: str) -> list[StoredSnapshot]:
    """List the complete snapshots, newest first, within the caller's transaction."""
    return [
        StoredSnapshot(
            SnapshotHeader(
                snapshot_id=row["snapshot_id"],
                incarnation=Incarnation(row["incarnation"], row["incarnation_id"]),
                node_id=row["node_id"],
                index=row["index"],
                term=row["term"],
                clock_ms=row["clock_ms"],
                format=row["format"],
                digest=row["digest"],
                taken_at_ms=row["taken_at_ms"],
            ),
            row["chunks"],
            row["size_bytes"],
        )
        for row in await session.fetch_rows("snapshot_list", cluster_id)
    ]


# -- Archive -----------------------------------------------------------------------------------------------------------

PAGE_ENTRIES_MAX = 2_000
TRIM_ENTRIES_MAX = 5_000
"""The most entries that one transaction deletes. Appends are blocked while that transaction runs."""

_COLUMNS = ("cluster_id", "incarnation", "index", "term", "archived_at_ms", "checksum", "payload")


@dataclass
class PostgresArchive(ArchiveStorage):
    _connections: Connections
    _cluster_id: str

    @override
    async def resume(self, writer: Writer) -> Span | None:
        async with self._connections.transaction("resuming the archive") as session:
            await _lock_for_archive_write(session, self._cluster_id, writer)
            await self._record_write(session, writer, None)
            _, span = await self._fetch_last_span(session, writer)
        return span

    @override
    async def begin_span(self, writer: Writer, first_index: int) -> Span:
        number = writer.incarnation.number
        async with self._connections.transaction("starting a new range of archived entries") as session:
            await _lock_for_archive_write(session, self._cluster_id, writer)
            span_number, span = await self._fetch_last_span(session, writer)
            furthest = await session.fetch_value("snapshot_furthest", self._cluster_id, number)
            rules.require_valid_span_start(first_index, span, furthest)
            await session.execute("span_insert", self._cluster_id, number, span_number + 1, first_index)
            await self._record_write(session, writer, None)
        return Span(first_index, first_index - 1, 0)

    @override
    async def append(self, writer: Writer, entries: Sequence[ArchivedEntry]) -> Span:
        rules.check_entry_batch(writer, entries)
        cluster_id = self._cluster_id
        number = writer.incarnation.number
        last = entries[-1]
        records: list[tuple[object, ...]] = [
            (cluster_id, number, each.index, each.term, each.archived_at_ms, entry_checksum(number, each), each.payload)
            for each in entries
        ]
        async with self._connections.transaction("archiving entries") as session:
            await _lock_for_archive_write(session, cluster_id, writer)
            span_number, span = await self._fetch_last_span(session, writer)
            rules.require_entries_follow_span(writer, span, entries)
            assert span is not None
            await session.copy("archive_entries", _COLUMNS, records)
            await session.execute("span_grow", cluster_id, number, span_number, last.index, last.term)
            await self._record_write(session, writer, last.archived_at_ms)
        return Span(span.first_index, last.index, last.term)

    @override
    async def spans(self, incarnation: int) -> Sequence[Span]:
        async with self._connections.transaction("listing the archive's contents") as session:
            return [_span_from_row(row) for row in await session.fetch_rows("span_list", self._cluster_id, incarnation)]

    @override
    async def read(
        self, incarnation: int, from_index: int, to_index: int | None = None
    ) -> AsyncIterator[ArchivedEntry]:
        last = rules.find_last_index_to_read(await self.spans(incarnation), incarnation, from_index, to_index)
        index = from_index
        while index <= last:
            async with self._connections.transaction("reading the archive") as session:
                rows = await session.fetch_rows(
                    "entry_page", self._cluster_id, incarnation, index, last, PAGE_ENTRIES_MAX, PAGE_BYTES
                )
            for row in rows or [None]:
                if row is None or row["index"] != index:
                    # This raises EntriesMissing if the entry was trimmed meanwhile, which is not damage.
                    rules.find_last_index_to_read(await self.spans(incarnation), incarnation, index)
                    next_index = index + PAGE_ENTRIES_MAX if row is None else row["index"]
                    raise ArchiveDamaged(incarnation, index, "the entry is missing", next_index=next_index)
                entry = ArchivedEntry(index, row["term"], row["payload"], row["archived_at_ms"])
                yield rules.verify_entry(incarnation, entry, row["checksum"])
                index += 1

    @override
    async def trim(self, writer: Writer, below_index: int) -> Sequence[Span]:
        own = writer.incarnation.number
        async with self._connections.transaction("trimming the archive") as session:
            await _lock_for_archive_write(session, self._cluster_id, writer)
            spans = defaultdict(list)
            for row in await session.fetch_rows("span_list_all", self._cluster_id):
                spans[row["incarnation"]].append(_span_from_row(row))
            snapshots = await _list_complete_snapshots(session, self._cluster_id)
        for number, index in rules.find_first_indexes_to_keep(
            spans, snapshots, own=own, below_index=below_index
        ).items():
            while await self._delete_batch_of_old_entries(writer, number, index):
                pass
        return await self.spans(own)

    async def _delete_batch_of_old_entries(self, writer: Writer, number: int, needed_index: int) -> bool:
        """Delete some of the archived entries below `needed_index`, and return True if there may be more to delete.

        A snapshot that finishes concurrently may need the deleted entries. Losing them is harmless, because a newer
        snapshot exists.
        """
        cluster_id = self._cluster_id
        async with self._connections.transaction("trimming the archive") as session:
            await _lock_for_archive_write(session, cluster_id, writer)
            first = await session.fetch_value("entry_first", cluster_id, number)
            index = needed_index if first is None else min(needed_index, first + TRIM_ENTRIES_MAX)
            await session.execute("span_trim", cluster_id, number, index)
            await session.execute("span_delete_empty", cluster_id, number, number == writer.incarnation.number)
            await session.execute("entry_delete_below", cluster_id, number, index)
            await self._record_write(session, writer, None)
        return index < needed_index

    async def _fetch_last_span(self, session: Session, writer: Writer) -> tuple[int, Span | None]:
        """Return the number and the range of the last span in the archive.

        Only the writer's incarnation counts. Return (0, None) if it has no span.
        """
        row = await session.fetch_row("span_last", self._cluster_id, writer.incarnation.number)
        return (0, None) if row is None else (row["span"], _span_from_row(row))

    async def _record_write(self, session: Session, writer: Writer, at_ms: int | None) -> None:
        """Store the writer's Raft term, and increase the write counter that `activity` reports.

        If the write appended log entries, `at_ms` is the time of that append.
        """
        await session.execute("incarnation_written", self._cluster_id, writer.incarnation.number, writer.term, at_ms)


def _span_from_row(row: Any) -> Span:
    return Span(row["first_index"], row["last_index"], row["last_term"])


# -- Storage -----------------------------------------------------------------------------------------------------------


class PostgresStorage(Storage):
    """A storage backend that keeps one cluster's data in PostgreSQL.

    Entering the context does not connect. The first call connects, and migrates the schema if the settings allow it.
    """

    def __init__(self, settings: PostgresSettings, cluster_id: str) -> None:
        assert is_valid_id(cluster_id)
        self.cluster_id = cluster_id
        self.connections = Connections(settings, Schema(settings).prepare)
        self.snapshots = PostgresSnapshots(self.connections, cluster_id)
        self.archive = PostgresArchive(self.connections, cluster_id)
        self.history = PostgresHistory(self.connections, settings, cluster_id)
        self.incarnations = PostgresIncarnations(self.connections, cluster_id)

    @override
    async def cluster_ids(self) -> Sequence[str]:
        async with self.connections.transaction("listing clusters") as session:
            return [row["cluster_id"] for row in await session.fetch_rows("cluster_ids")]

    @override
    async def __aenter__(self) -> Self:
        await self.connections.open()
        return self

    @override
    async def __aexit__(self, *_: object) -> None:
        await self.connections.close()


async def check_storage_writable(settings: PostgresSettings) -> None:
    """Raise StorageFailed if a node with these settings could not write its backups. Connects, but changes nothing."""
    await _connect_and_check(settings, Schema(settings).check, "checking the storage")


async def check_history_writable(settings: PostgresSettings) -> None:
    """Raise StorageFailed if a node with these settings could not write the history. Connects, but changes nothing.

    A node that fails this check can still write snapshots and the archive.
    """
    await _connect_and_check(settings, HistorySchema(settings).check, "checking the history")


async def _connect_and_check(
    settings: PostgresSettings, prepare: Callable[[Session], Awaitable[None]], action: str
) -> None:
    connections = Connections(settings, prepare)
    await connections.open()
    try:
        async with connections.transaction(action):
            pass  # `prepare` runs before the first transaction
    finally:
        await connections.close()
