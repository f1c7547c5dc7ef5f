"""A storage backend that keeps its data in a folder. Several processes on one machine may share the folder.

::

    FOLDER/cluster-ID/
      lock
      incarnations/00000000000000000002     one file for each incarnation (a restore starts a new one)
      snapshots/ID.snap                     a complete snapshot; ID.part is still being written, and is never read
      archive/00000000000000000002/         segment files, and `head`, which lists their committed content
      history/                              see `directory_history`

Invariants:

- A change becomes visible only under the folder's lock. After taking the lock, a writer checks that it has not been
  superseded, for example by a restored cluster. The wait for the lock has a timeout.
- A record or snapshot gets its final name only when it is durable, and the name is durable when the call returns.
- Entries are durable before the head lists them, and the head is replaced atomically. Bytes beyond what the head lists
  were never acknowledged, and the next append overwrites them.

Threads: callers are on the event loop. File operations run on the executor (`ClusterFolder.run`), except those of the
history, which has its own threads.
"""

import asyncio
import os
import struct
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, override
from zlib import crc32

import msgspec

from garbagetruck.base.files import UNFINISHED, list_folder, path_exists, replace_file, sync_folder
from garbagetruck.storage import rules
from garbagetruck.storage.directory_files import lock_folder, make_folder, translate_os_errors, write_all
from garbagetruck.storage.directory_history import DirectoryHistory
from garbagetruck.storage.errors import (
    ArchiveDamaged,
    SnapshotDamaged,
    SnapshotTaken,
    SnapshotUnknown,
    StorageDamaged,
    StorageError,
)
from garbagetruck.storage.protocol import ArchiveStorage, IncarnationStorage, SnapshotSink, SnapshotStorage, Storage
from garbagetruck.storage.records import (
    CHUNK_BYTES_MAX,
    ENTRY_BYTES_MAX,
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
from garbagetruck.storage.rules import CHECKSUM_BYTES, CONTENT_DIGEST_BYTES, ContentDigest, entry_checksum

# -- Records -----------------------------------------------------------------------------------------------------------

RECORD_BYTES_MAX = 16 * 1024 * 1024

_MAGIC = b"\xf3GTsto1\n"
_CRC_BYTES = 4


def write_record(path: Path, record: object) -> None:
    """Atomically replace the record file at `path`. A crash may leave a temporary `UNFINISHED` file beside it."""
    body = msgspec.msgpack.encode(record)
    replace_file(path, _MAGIC + body + crc32(body).to_bytes(_CRC_BYTES, "little"), shared_folder=True)


def read_record[RecordT](path: Path, kind: type[RecordT]) -> RecordT | None:
    """Read and decode the record at `path`, or return None if the file does not exist. Raises StorageDamaged."""
    try:
        with path.open("rb") as file:
            content = file.read(RECORD_BYTES_MAX)
    except FileNotFoundError:
        return None
    body = content[len(_MAGIC) : -_CRC_BYTES]
    if not content.startswith(_MAGIC) or crc32(body).to_bytes(_CRC_BYTES, "little") != content[-_CRC_BYTES:]:
        raise StorageDamaged(f"{path} is corrupt")
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except msgspec.MsgspecError as error:
        raise StorageDamaged(f"{path} cannot be decoded: {error}") from error


# -- A cluster's folder and its incarnations ---------------------------------------------------------------------------

PREFIX = "cluster-"


class ClusterFolder:
    """Gives access to one cluster's folder. Blocking calls run on `executor`, which may have any number of threads."""

    def __init__(self, folder: Path, executor: Executor) -> None:
        self.folder = folder
        self.snapshots = folder / "snapshots"
        self._executor = executor

    async def run[R](self, action: str, job: Callable[[], R], *, lock: bool = False) -> R:
        """Run a blocking job on the executor, under the folder's lock if `lock` is set.

        Raises StorageFailed. If an OSError caused it, its message starts with `action`. If the call is cancelled, the
        job may still take effect.
        """

        def run_job() -> R:
            folder_lock = lock_folder(self.folder) if lock else nullcontext()
            with translate_os_errors(action, self.folder), folder_lock:
                return job()

        return await asyncio.get_running_loop().run_in_executor(self._executor, run_job)

    def archive_folder(self, incarnation: int) -> Path:
        return self.folder / "archive" / f"{incarnation:020d}"

    def read_head(self, incarnation: int) -> Head:
        return read_record(self.archive_folder(incarnation) / "head", Head) or Head()

    def read_all_archive_heads(self) -> dict[int, Head]:
        numbers = sorted(int(path.name) for path in list_folder(self.folder / "archive", "[0-9]*"))
        return {number: self.read_head(number) for number in numbers}

    def list_complete(self) -> Sequence[StoredSnapshot]:
        """List the complete snapshots, newest first, skipping any whose header or trailer is damaged."""
        found = [_read_snapshot_metadata(path) for path in list_folder(self.snapshots, f"*{COMPLETE_SUFFIX}")]
        return sorted((each for each in found if each is not None), key=lambda each: each.age_sort_key, reverse=True)

    def read_reservations(self) -> Sequence[Reservation]:
        paths = sorted(path for path in list_folder(self.folder / "incarnations") if path.name.isdigit())
        return [found for path in paths if (found := read_record(path, Reservation))]

    def require_latest_incarnation(self, incarnation: Incarnation) -> None:
        """Raise Fenced unless `incarnation` is the latest one that the storage has on record, and so may write.

        Each restore of the cluster starts a new incarnation.
        """
        rules.require_current_incarnation(
            incarnation, *rules.look_up_reservation(incarnation, self.read_reservations())
        )


def _run_on_executor[**P, R](
    action: str, *, lock: bool = False
) -> Callable[[Callable[P, R]], Callable[P, Coroutine[Any, Any, R]]]:
    """Turn a blocking method into a coroutine that runs it through `self.cluster.run`."""

    def decorate(method: Callable[..., R]) -> Callable[..., Coroutine[Any, Any, R]]:
        async def run_method(self: Any, *args: object, **kwargs: object) -> R:
            cluster: ClusterFolder = self.cluster
            return await cluster.run(action, partial(method, self, *args, **kwargs), lock=lock)

        return run_method

    return decorate


@dataclass
class DirectoryIncarnations(IncarnationStorage):
    cluster: ClusterFolder

    @override
    @_run_on_executor("reserving an incarnation in", lock=True)
    def reserve(self, incarnation: Incarnation, *, by: str) -> None:
        if rules.may_reserve(incarnation, *rules.look_up_reservation(incarnation, self.cluster.read_reservations())):
            path = self.cluster.folder / "incarnations" / f"{incarnation.number:020d}"
            make_folder(path.parent)
            write_record(path, Reservation(incarnation, by))

    @override
    async def list_reservations(self) -> Sequence[Reservation]:
        return await self.cluster.run("listing incarnations in", self.cluster.read_reservations)

    @override
    @_run_on_executor("looking for activity in")
    def activity(self) -> Activity:
        highest = max((each.incarnation.number for each in self.cluster.read_reservations()), default=0)
        heads = self.cluster.read_all_archive_heads().values()
        sizes = []
        for path in list_folder(self.cluster.snapshots):
            with suppress(FileNotFoundError):  # the file may have been deleted since the listing
                sizes.append(path.stat().st_size)
        written_at_ms = max((head.written_at_ms for head in heads if head.written_at_ms is not None), default=None)
        writes = sum(head.writes for head in heads)
        return Activity(f"{highest}:{writes}:{len(sizes)}:{sum(sizes)}", written_at_ms)


# -- Snapshots ---------------------------------------------------------------------------------------------------------
# Each snapshot is one file:
#
#     ID.snap = length of the header (4 bytes), header, its CRC32 (4); chunks; trailer
#     chunk   = length (4 bytes), checksum (8), bytes
#     trailer = an empty chunk with a checksum of zeros; then number of chunks (8), their size (8),
#               content digest (16), CRC32 of these three (4)

COMPLETE_SUFFIX = ".snap"
PARTIAL_SUFFIX = ".part"
HEADER_BYTES_MAX = 4_096
GROUP_BYTES = 4 * 1024 * 1024
"""How many bytes of chunks are written between two syncs of a snapshot file."""

_LENGTH = struct.Struct("<I")
_CHUNK = struct.Struct(f"<I{CHECKSUM_BYTES}s")
_TRAILER = struct.Struct(f"<QQ{CONTENT_DIGEST_BYTES}s")


class DirectorySink(SnapshotSink):
    def __init__(self, cluster: ClusterFolder, header: SnapshotHeader) -> None:
        self.cluster = cluster
        self._header = header
        self._part = cluster.snapshots / f"{header.snapshot_id}{PARTIAL_SUFFIX}"
        self._digest = ContentDigest(header.snapshot_id)
        self._unsynced_bytes = 0
        self._is_closed = False

    @override
    @_run_on_executor("writing a snapshot to")
    def write(self, chunk: bytes) -> None:
        with self._open_for_append() as file:
            file.write(_CHUNK.pack(len(chunk), self._digest.add(chunk)))
            file.write(chunk)
            file.flush()
            self._unsynced_bytes += len(chunk)
            if self._unsynced_bytes >= GROUP_BYTES:
                os.fdatasync(file.fileno())  # syncing early keeps the final sync short
                # Stop writing the snapshot early if the cluster was restored elsewhere.
                self.cluster.require_latest_incarnation(self._header.incarnation)
                self._unsynced_bytes = 0

    @override
    @_run_on_executor("finishing a snapshot in", lock=True)
    def finish(self) -> StoredSnapshot:
        digest = self._digest
        self.cluster.require_latest_incarnation(self._header.incarnation)
        end = _TRAILER.pack(digest.chunks, digest.size_bytes, digest.digest())
        with self._open_for_append() as file:
            file.write(_CHUNK.pack(0, bytes(CHECKSUM_BYTES)) + end + _LENGTH.pack(crc32(end)))
            file.flush()
            os.fsync(file.fileno())
        self._part.rename(self._part.with_suffix(COMPLETE_SUFFIX))
        self._is_closed = True
        sync_folder(self._part.parent)
        return StoredSnapshot(self._header, digest.chunks, digest.size_bytes)

    @override
    async def abandon(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            with suppress(StorageError):  # a later `begin` or `prune` deletes the file
                await self.cluster.run("abandoning a snapshot in", self._part.unlink, lock=True)

    def _open_for_append(self) -> BinaryIO:
        """Open the unfinished file for appending. Raises SnapshotUnknown if it was deleted."""
        assert not self._is_closed
        try:
            fd = os.open(self._part, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        except FileNotFoundError:
            raise SnapshotUnknown(self._header.snapshot_id) from None
        return os.fdopen(fd, "ab")


@dataclass
class DirectorySnapshots(SnapshotStorage):
    cluster: ClusterFolder

    @override
    @_run_on_executor("beginning a snapshot in", lock=True)
    def begin(self, header: SnapshotHeader) -> SnapshotSink:
        rules.check_header(header)
        cluster = self.cluster
        cluster.require_latest_incarnation(header.incarnation)
        make_folder(cluster.snapshots)
        part = cluster.snapshots / f"{header.snapshot_id}{PARTIAL_SUFFIX}"
        if path_exists(part) or path_exists(part.with_suffix(COMPLETE_SUFFIX)):
            raise SnapshotTaken(header.snapshot_id)
        for path, other in self._iter_unfinished_snapshots():
            if other is None or (other.node_id, other.incarnation) == (header.node_id, header.incarnation):
                path.unlink()
        body = msgspec.msgpack.encode(header)
        part.write_bytes(_LENGTH.pack(len(body)) + body + _LENGTH.pack(crc32(body)))
        return DirectorySink(cluster, header)

    def _iter_unfinished_snapshots(self) -> Iterator[tuple[Path, SnapshotHeader | None]]:
        """Yield (path, header) for each unfinished snapshot file. The header is None if it is incomplete or corrupt."""
        for path in list_folder(self.cluster.snapshots, f"*{PARTIAL_SUFFIX}"):
            with path.open("rb") as file:
                yield path, _read_header(file)

    @override
    async def list_complete(self) -> Sequence[StoredSnapshot]:
        return await self.cluster.run("listing snapshots in", self.cluster.list_complete)

    @override
    async def read(self, snapshot_id: str) -> AsyncIterator[bytes]:
        with await self._open_snapshot(snapshot_id) as file:
            chunks = _read_chunks(snapshot_id, file)
            while chunk := await self.cluster.run("reading a snapshot in", lambda: next(chunks, b"")):
                yield chunk

    @_run_on_executor("reading a snapshot in")
    def _open_snapshot(self, snapshot_id: str) -> BinaryIO:
        try:
            return (self.cluster.snapshots / f"{snapshot_id}{COMPLETE_SUFFIX}").open("rb")
        except FileNotFoundError:
            raise SnapshotUnknown(snapshot_id) from None

    @override
    @_run_on_executor("deleting a snapshot in", lock=True)
    def delete(self, snapshot_id: str) -> bool:
        found = False
        for suffix in (COMPLETE_SUFFIX, PARTIAL_SUFFIX):
            path = self.cluster.snapshots / f"{snapshot_id}{suffix}"
            found |= path_exists(path)
            path.unlink(missing_ok=True)
        if found:
            sync_folder(self.cluster.snapshots)
        return found

    @override
    @_run_on_executor("pruning snapshots in", lock=True)
    def prune(self, incarnation: Incarnation, retention: Retention, now_ms: int) -> list[str]:
        cluster = self.cluster
        cluster.require_latest_incarnation(incarnation)
        complete = self.cluster.list_complete()
        to_delete = [
            cluster.snapshots / f"{each}{COMPLETE_SUFFIX}"
            for each in rules.select_snapshots_to_delete(complete, retention, now_ms)
        ]
        below = rules.find_obsolete_cutoff(complete, retention)
        for path, header in self._iter_unfinished_snapshots():
            if header is None or rules.is_snapshot_obsolete(header, below):
                to_delete.append(path)
        for path in to_delete:
            path.unlink(missing_ok=True)
        if to_delete:
            sync_folder(cluster.snapshots)
        return [path.stem for path in to_delete]


def _read_chunks(snapshot_id: str, file: BinaryIO) -> Iterator[bytes]:
    """Yield the verified chunks of a snapshot file. Raises SnapshotDamaged."""
    if _read_header(file) is None:
        raise SnapshotDamaged(snapshot_id, "the file's header is corrupt")
    seen = ContentDigest(snapshot_id)
    while len(head := file.read(_CHUNK.size)) == _CHUNK.size:
        length, checksum = _CHUNK.unpack(head)
        if length == 0:
            seen.verify_end(_read_trailer(file))
            return
        if length > CHUNK_BYTES_MAX:
            break
        yield seen.verify_chunk(file.read(length), checksum)
    raise SnapshotDamaged(snapshot_id, "the chunk is corrupt", seen.chunks)


def _read_header(file: BinaryIO) -> SnapshotHeader | None:
    """Read a snapshot file's header, or return None if it is truncated or corrupt."""
    head = file.read(_LENGTH.size)
    if len(head) != _LENGTH.size:
        return None
    length = _LENGTH.unpack(head)[0]
    if length > HEADER_BYTES_MAX:
        return None
    body = file.read(length)
    expected = file.read(_LENGTH.size)
    if len(body) < length or expected != _LENGTH.pack(crc32(body)):
        return None
    try:
        return msgspec.msgpack.decode(body, type=SnapshotHeader)
    except msgspec.MsgspecError:
        return None


def _read_trailer(file: BinaryIO) -> tuple[int, int, bytes] | None:
    """Read the (chunk count, size, digest) at the end of a snapshot file, or return None if they are corrupt."""
    body = file.read(_TRAILER.size)
    if len(body) < _TRAILER.size or file.read(_LENGTH.size + 1) != _LENGTH.pack(crc32(body)):
        return None
    chunks, size_bytes, digest = _TRAILER.unpack(body)
    return chunks, size_bytes, digest


def _read_snapshot_metadata(path: Path) -> StoredSnapshot | None:
    """Read a snapshot file's header and trailer.

    Return None if the file is missing or misnamed, or if its header or trailer is damaged.
    """
    try:
        with path.open("rb") as file:
            header = _read_header(file)
            file.seek(max(0, path.stat().st_size - _TRAILER.size - _LENGTH.size))
            end = _read_trailer(file)
    except FileNotFoundError:
        return None  # the file was deleted since the listing
    if header is None or end is None or path.stem != header.snapshot_id:
        return None
    chunks, size_bytes, _ = end
    return StoredSnapshot(header, chunks, size_bytes)


# -- Archive -----------------------------------------------------------------------------------------------------------
# The archive of an incarnation is a head and the segment files that it lists:
#
#     FIRST-INDEX.seg = entries
#     entry           = index (8 bytes), term (8), archived at (8), length (4), checksum (8), payload

SEGMENT_BYTES = 16 * 1024 * 1024
"""The size at which a segment file is full, so that the next append starts a new file."""

_ENTRY = struct.Struct(f"<QQQI{CHECKSUM_BYTES}s")


@dataclass(frozen=True, slots=True)
class Segment:
    """One file of archived log entries. All of its entries belong to the same span."""

    first_index: int
    last_index: int
    size_bytes: int

    @property
    def name(self) -> str:
        return f"{self.first_index:020d}.seg"

    def overlaps(self, span: Span) -> bool:
        return self.first_index <= span.last_index and self.last_index >= span.first_index


@dataclass(frozen=True, slots=True)
class Head:
    """The index file of an archive of log entries, which lists the segment files and their committed content.

    Each restore of the cluster starts a new archive. The index is written after the entries are durable, and only what
    it lists counts as archived.
    """

    term: int = 0
    writes: int = 0
    written_at_ms: int | None = None
    spans: tuple[Span, ...] = ()
    segments: tuple[Segment, ...] = ()


def _append_to_segments(
    folder: Path, incarnation: int, head: Head, entries: Sequence[ArchivedEntry]
) -> tuple[Segment, ...]:
    """Durably append `entries` to the archive's segment files, and return the updated list of segments."""
    parts = []
    for entry in entries:
        checksum = entry_checksum(incarnation, entry)
        parts.append(_ENTRY.pack(entry.index, entry.term, entry.archived_at_ms, len(entry.payload), checksum))
        parts.append(entry.payload)
    content = b"".join(parts)
    first = entries[0].index
    last = entries[-1].index
    before = head.segments
    segment = Segment(first, last, len(content))
    newest = before[-1] if before else None
    offset = 0
    if newest is not None and newest.last_index == first - 1 and newest.size_bytes < SEGMENT_BYTES:
        before = before[:-1]
        offset = newest.size_bytes
        segment = Segment(newest.first_index, last, offset + len(content))
    path = folder / segment.name
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if os.fstat(fd).st_size < offset:
            raise ArchiveDamaged(incarnation, first - 1, f"{path} has been truncated")
        os.ftruncate(fd, offset)
        write_all(fd, content, offset)
        os.fdatasync(fd)
    finally:
        os.close(fd)
    if not offset:
        sync_folder(folder)
    return (*before, segment)


def _read_segments(
    cluster: ClusterFolder, incarnation: int, segments: Sequence[Segment], index: int, last: int
) -> Iterator[ArchivedEntry]:
    """Yield the entries from `index` to `last` inclusive.

    Raises ArchiveDamaged for a corrupt or lost entry, and EntriesMissing if the archive was trimmed meanwhile.
    """
    for segment in segments:
        if segment.last_index < index or segment.first_index > last:
            continue
        path = cluster.archive_folder(incarnation) / segment.name
        after_segment = segment.last_index + 1
        try:
            file = path.open("rb")
        except FileNotFoundError:
            # This raises EntriesMissing if the segment was trimmed meanwhile, which is not damage.
            rules.find_last_index_to_read(cluster.read_head(incarnation).spans, incarnation, index)
            raise ArchiveDamaged(incarnation, index, f"{path} is missing", next_index=after_segment) from None
        with file:
            for expected in range(segment.first_index, min(segment.last_index, last) + 1):
                head = file.read(_ENTRY.size)
                if len(head) == _ENTRY.size:
                    found, term, at_ms, length, checksum = _ENTRY.unpack(head)
                else:  # the file is truncated, so use values that fail the checks below
                    found, term, at_ms, length, checksum = 0, 0, 0, ENTRY_BYTES_MAX + 1, b""
                payload = file.read(length) if length <= ENTRY_BYTES_MAX else b""
                if found != expected:
                    # Without this entry's header, the later entries of the file cannot be located.
                    raise ArchiveDamaged(incarnation, max(index, expected), next_index=after_segment)
                if expected >= index:  # earlier entries were not requested, so their checksums are not verified
                    yield rules.verify_entry(incarnation, ArchivedEntry(found, term, payload, at_ms), checksum)
        index = after_segment
    if index <= last:
        raise ArchiveDamaged(incarnation, index, "the entry is missing", next_index=last + 1)


PAGE_ENTRIES_MAX = 64
"""How many entries one job on the executor reads."""


@dataclass
class DirectoryArchive(ArchiveStorage):
    cluster: ClusterFolder

    @override
    @_run_on_executor("resuming the archive in", lock=True)
    def resume(self, writer: Writer) -> Span | None:
        head = self._require_current_writer(writer)
        for left_by_a_crash in self.cluster.archive_folder(writer.incarnation.number).glob(f"*{UNFINISHED}"):
            left_by_a_crash.unlink(missing_ok=True)
        self._save_head(writer, head)
        return head.spans[-1] if head.spans else None

    @override
    @_run_on_executor("starting a new range of archived entries in", lock=True)
    def begin_span(self, writer: Writer, first_index: int) -> Span:
        head = self._require_current_writer(writer)
        complete = self.cluster.list_complete()
        snapshot_indexes = [each.header.index for each in complete if each.header.incarnation == writer.incarnation]
        last_span = head.spans[-1] if head.spans else None
        rules.require_valid_span_start(first_index, last_span, max(snapshot_indexes, default=None))
        span = Span(first_index, first_index - 1, 0)
        self._save_head(writer, replace(head, spans=(*head.spans, span)))
        return span

    @override
    @_run_on_executor("archiving entries in", lock=True)
    def append(self, writer: Writer, entries: Sequence[ArchivedEntry]) -> Span:
        rules.check_entry_batch(writer, entries)
        number = writer.incarnation.number
        last = entries[-1]
        head = self._require_current_writer(writer)
        last_span = head.spans[-1] if head.spans else None
        rules.require_entries_follow_span(writer, last_span, entries)
        grown = _append_to_segments(self.cluster.archive_folder(number), number, head, entries)
        span = Span(head.spans[-1].first_index, last.index, last.term)
        spans = (*head.spans[:-1], span)
        self._save_head(writer, replace(head, spans=spans, segments=grown, written_at_ms=last.archived_at_ms))
        return span

    @override
    @_run_on_executor("listing the archive's contents in")
    def spans(self, incarnation: int) -> Sequence[Span]:
        return list(self.cluster.read_head(incarnation).spans)

    @override
    async def read(
        self, incarnation: int, from_index: int, to_index: int | None = None
    ) -> AsyncIterator[ArchivedEntry]:
        head = await self.cluster.run("reading the archive in", lambda: self.cluster.read_head(incarnation))
        last = rules.find_last_index_to_read(head.spans, incarnation, from_index, to_index)
        entries = _read_segments(self.cluster, incarnation, head.segments, from_index, last)
        while page := await self.cluster.run("reading the archive in", lambda: list(islice(entries, PAGE_ENTRIES_MAX))):
            for entry in page:
                yield entry

    @override
    @_run_on_executor("trimming the archive in", lock=True)
    def trim(self, writer: Writer, below_index: int) -> Sequence[Span]:
        own = writer.incarnation.number
        self._save_head(writer, self._require_current_writer(writer))
        spans = {number: head.spans for number, head in self.cluster.read_all_archive_heads().items()}
        needed = rules.find_first_indexes_to_keep(spans, self.cluster.list_complete(), own=own, below_index=below_index)
        for number, index in needed.items():
            self._delete_segments_below(number, index, keep_last=number == own)
        return list(self.cluster.read_head(own).spans)

    def _delete_segments_below(self, number: int, needed_index: int, *, keep_last: bool) -> None:
        """Delete the segments that hold only entries below `needed_index`, after removing them from the index."""
        folder = self.cluster.archive_folder(number)
        head = self.cluster.read_head(number)
        spans = rules.trim_spans(head.spans, needed_index, keep_last=keep_last)
        kept = tuple(each for each in head.segments if any(each.overlaps(span) for span in spans))
        # Only whole files are deleted, so each span starts where its first remaining file starts.
        widened = []
        for span in spans:
            starts = [each.first_index for each in kept if each.overlaps(span)]
            widened.append(replace(span, first_index=min(starts, default=span.next_index)))
        write_record(folder / "head", replace(head, spans=tuple(widened), segments=kept))
        names = {each.name for each in kept}
        for path in folder.glob("*.seg"):
            if path.name not in names:
                path.unlink()
        sync_folder(folder)

    def _require_current_writer(self, writer: Writer) -> Head:
        """Return the `Head` that describes the log entries in the writer's archive.

        Raise Fenced if a restore or a newer leader has replaced `writer`.
        """
        self.cluster.require_latest_incarnation(writer.incarnation)
        folder = self.cluster.archive_folder(writer.incarnation.number)
        make_folder(folder)
        head = self.cluster.read_head(writer.incarnation.number)
        rules.require_current_term(writer, head.term)
        return head

    def _save_head(self, writer: Writer, head: Head) -> None:
        """Store the archive's index `head` with the writer's term, and increase the counter that `activity` reports."""
        head = replace(head, term=writer.term, writes=head.writes + 1)
        write_record(self.cluster.archive_folder(writer.incarnation.number) / "head", head)


class DirectoryStorage(Storage):
    """A storage backend that keeps one cluster's data in a folder under `root`.

    `executor` runs the blocking calls. The caller is responsible for shutting it down.
    """

    def __init__(self, root: Path, cluster_id: str, executor: Executor) -> None:
        assert is_valid_id(cluster_id)
        self.cluster_id = cluster_id
        self.cluster = ClusterFolder(root / f"{PREFIX}{cluster_id}", executor)
        self.snapshots = DirectorySnapshots(self.cluster)
        self.archive = DirectoryArchive(self.cluster)
        self.history = self._history = DirectoryHistory(
            self.cluster.folder / "history", self.cluster.require_latest_incarnation
        )
        self.incarnations = DirectoryIncarnations(self.cluster)

    @override
    async def __aexit__(self, *_: object) -> None:
        self._history.close()

    @override
    @_run_on_executor("listing clusters in")
    def cluster_ids(self) -> Sequence[str]:
        folders = list_folder(self.cluster.folder.parent, f"{PREFIX}*")
        return sorted(each.name.removeprefix(PREFIX) for each in folders if path_exists(each / "incarnations"))
