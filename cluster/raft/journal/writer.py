"""Makes the records of the Raft log on disk (the journal) durable: entries, terms and votes.

The journal is stored in files called *segments*. `JournalWriter` collects the records that arrive during one sync into
the next group. `Segments.append` writes and syncs that group.

Invariants:

- Records become durable in order, so a term and a vote are durable before any later entry.
- `durable` rises only after a sync has returned. Every OSError becomes DiskFailed, and nothing is written after it.
- A new segment gets its file name only once its header and the node's metadata are durable in it. Further records are
  written to it only once that name is durable. So every segment is readable, and deleting old ones loses no term or
  vote.
- A group is written only when everything before it is durable. Nothing is overwritten.
- Segments are deleted whole, the oldest first, each durably before the next. So there is never a hole.

`JournalWriter.run` has its own thread, and the Raft thread calls the other methods. A simulator calls `write_pending`
instead of `run`.

This module does not deal with the meaning of entries, or with pysyncobj.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue

from garbagetruck.cluster.raft.disk import Disk, DiskFile
from garbagetruck.cluster.raft.errors import DiskFailed
from garbagetruck.cluster.raft.journal.format import (
    HEADER_BYTES,
    Metadata,
    Record,
    RecordKind,
    SegmentHeader,
    Tip,
    encode_group,
    encode_header,
)

SUFFIX = ".seg"
UNFINISHED = ".tmp"
NONCE_BYTES = 16


@dataclass(frozen=True, slots=True)
class Owner:
    """The cluster and disk that a journal belongs to.

    Both ids are written into every segment and checked at start-up.
    """

    cluster_id: str
    disk_id: str


@dataclass(frozen=True, slots=True)
class Site:
    """The configuration of a journal: where it is stored, who owns it, and how its segment files are created."""

    disk: Disk
    folder: Path
    owner: Owner
    segment_bytes: int
    """The size at which a segment file is full and a new one is started. Each file is preallocated to this size."""
    make_nonce: Callable[[], bytes]
    """A function that returns `NONCE_BYTES` random bytes for a new segment's header."""


@dataclass(slots=True)
class Segment:
    """One file of the journal, with the offset at which its data ends and the highest log index ever written to it."""

    path: Path
    sequence: int
    end: int
    highest_index: int


@dataclass(slots=True)
class Active:
    """The journal's newest segment, which is open for appending, and the state needed to append to it."""

    segment: Segment
    file: DiskFile
    seed: int
    chain: int
    groups: int
    allocated: int
    """The number of bytes that have been preallocated for the file."""


def segment_file_name(sequence: int, first_index: int) -> str:
    """Return a segment's file name. The sequence number comes first, because a truncation can lower `first_index`."""
    return f"{sequence:010d}-{first_index:020d}{SUFFIX}"


def build_first_segment_record(metadata: Metadata) -> Record:
    """Return the first record of a new segment, which repeats the current term, vote and commit index."""
    return metadata.to_record()


@contextmanager
def convert_disk_errors(doing: str, path: Path) -> Iterator[None]:
    """Turn an OSError into a DiskFailed that names the action and the path."""
    try:
        yield
    except OSError as error:
        raise DiskFailed(path, doing, error) from error


class Segments:
    """The segment files of a journal. Only one thread at a time may use this object.

    `active` is the segment that is being written, and `sealed` are the completed segments before it, oldest first.
    """

    def __init__(self, site: Site, *, tip: Tip, sealed: Sequence[Segment], active: Active) -> None:
        self._site = site
        self._tip = tip
        self._sealed = list(sealed)
        self._active = active

    @property
    def size_bytes(self) -> int:
        """The size of all segments, without preallocated space."""
        return sum(each.end for each in self._sealed) + self._active.segment.end

    def append(self, records: Sequence[Record]) -> None:
        """Write and sync `records` as one group. If this raises DiskFailed, none of the records counts as durable."""
        if self._active.segment.end >= self._site.segment_bytes:
            self._start_next_segment()
        active = self._active
        segment = active.segment
        data, chain = encode_group(
            records, number=active.groups, offset=segment.end, chain=active.chain, seed=active.seed
        )
        with convert_disk_errors("writing to", segment.path):
            if segment.end + len(data) > active.allocated:
                active.allocated = max(self._site.segment_bytes, segment.end + len(data))
                active.file.allocate(active.allocated)
            active.file.write_durably(data, segment.end)
        active.chain = chain
        active.groups += 1
        segment.end += len(data)
        for record in records:
            if record.kind != RecordKind.ENTRY:
                segment.highest_index = max(segment.highest_index, self._tip.next_index - 1)
            self._tip.apply(record.kind, record.index, record.term, record.payload)
        segment.highest_index = max(segment.highest_index, self._tip.next_index - 1)

    def delete_segments_below(self, index: int) -> None:
        """Delete the segments that hold only entries below `index`. Raises DiskFailed."""
        while self._sealed and self._sealed[0].highest_index < index:
            with convert_disk_errors("deleting", self._sealed[0].path):
                self._site.disk.unlink(self._sealed[0].path)
                self._site.disk.sync_folder(self._site.folder)
            del self._sealed[0]

    def free_bytes(self) -> int:
        """Return the free space on the journal's file system. Raises DiskFailed."""
        with convert_disk_errors("measuring the free space of", self._site.folder):
            return self._site.disk.free_bytes(self._site.folder)

    def close(self) -> None:
        self._active.file.close()

    def _start_next_segment(self) -> None:
        """Create the next segment durably, and only then seal the current one."""
        former = self._active
        header = SegmentHeader(
            cluster_id=self._site.owner.cluster_id,
            disk_id=self._site.owner.disk_id,
            sequence=former.segment.sequence + 1,
            first_index=self._tip.next_index,
            previous_term=self._tip.previous_term,
            previous_end=former.segment.end,
            previous_chain=former.chain,
            nonce=self._site.make_nonce(),
        )
        self._active = begin_segment(self._site, header, self._tip)
        self._sealed.append(former.segment)
        seal = Record(int(RecordKind.SEAL), header.sequence, 0)
        data, _ = encode_group(
            [seal], number=former.groups, offset=former.segment.end, chain=former.chain, seed=former.seed
        )
        with convert_disk_errors("sealing", former.segment.path):
            former.file.write(data, former.segment.end)
            former.file.truncate(former.segment.end + len(data))
            former.file.sync_all()
            former.file.close()


def begin_segment(site: Site, header: SegmentHeader, tip: Tip) -> Active:
    """Create and sync a new segment file. Raises DiskFailed.

    The segment starts with the term, vote and commit index from `tip`, so that earlier segments can be deleted.
    """
    page, seed = encode_header(header)
    group, chain = encode_group(
        [build_first_segment_record(tip.metadata)], number=0, offset=HEADER_BYTES, chain=seed, seed=seed
    )
    path = site.folder / segment_file_name(header.sequence, header.first_index)
    unfinished = path.with_name(path.name + UNFINISHED)
    end = HEADER_BYTES + len(group)
    allocated = max(site.segment_bytes, end)
    with convert_disk_errors("creating", path):
        file = site.disk.create(unfinished)
        try:
            file.allocate(allocated)
            file.write(page + group, 0)
            file.sync_all()
            site.disk.rename(unfinished, path)
            site.disk.sync_folder(site.folder)
        except BaseException:
            file.close()
            raise
    segment = Segment(path, header.sequence, end, header.first_index - 1)
    return Active(segment, file, seed, chain, 1, allocated)


# -- Group commit ------------------------------------------------------------------------------------------------------

GROUP_BYTES_MAX = 4 * 1024 * 1024
"""The maximum payload that is written with one sync. A larger backlog is split into several groups."""

WAITING_BYTES_MAX = 64 * 1024 * 1024
"""The maximum payload that may be queued for the disk. Beyond this the Raft thread blocks, which slows its peers."""

ThreadFactory = Callable[[Callable[[], None], str], threading.Thread]
"""A function that creates a thread from a target function and a name. The caller starts and joins the thread."""


class JournalWriter:
    """Writes queued journal records on a background thread, and syncs them in groups.

    `on_progress` is called on the writing thread whenever `durable` has increased or `failure` has been set.
    """

    def __init__(self, segments: Segments, *, on_progress: Callable[[], None]) -> None:
        self._segments = segments
        self._on_progress = on_progress
        self._writing = threading.Lock()
        """The lock that guards `_segments`, since both the writer's thread and the Raft thread may write."""
        self._wake: SimpleQueue[None] = SimpleQueue()
        self._waiting: deque[Record] = deque()
        self._deletions: deque[int] = deque()
        self._put_bytes = self._taken_bytes = 0
        self._measure = True
        self._stopping = False
        self._thread: threading.Thread | None = None
        self.put_count = 0
        """The number of records queued so far.

        Records are numbered from 1, so this is also the last record's number.
        """
        self.durable = 0
        """The number of records that have been synced to disk. Records become durable in the order they were queued."""
        self.failure: BaseException | None = None
        self.free_bytes: int | None = None
        """The free disk space at the last measurement; None before the first."""
        self.size_bytes = segments.size_bytes

    # -- The Raft thread -----------------------------------------------------------------------------------------------

    def start(self, thread_factory: ThreadFactory, name: str) -> None:
        """Start the thread that calls `run`."""
        assert self._thread is None
        self._thread = thread_factory(self.run, name)
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread, write the remaining records, and close the file. Re-raises any error from writing."""
        self._stopping = True
        self._wake.put(None)
        if self._thread is not None:
            self._thread.join()
        try:
            while self.write_pending():
                pass
        finally:
            self._segments.close()

    def raise_if_write_failed(self) -> None:
        if self.failure is not None:
            raise self.failure

    def put(self, record: Record) -> int:
        """Queue `record` for writing, and return its number.

        Blocks while the queue is full. If an earlier write has failed, this raises that error.
        """
        if self._put_bytes - self._taken_bytes > WAITING_BYTES_MAX:
            self.wait_durable(self.put_count)
        self.raise_if_write_failed()
        self._put_bytes += len(record.payload)
        self.put_count += 1
        self._waiting.append(record)
        self._wake_writer()
        return self.put_count

    def delete_segments_below(self, index: int) -> None:
        """Schedule the deletion of all segment files that contain only entries below `index`."""
        self._deletions.append(index)
        self._wake_writer()

    def measure_space(self) -> None:
        """Ask the writer's thread to measure the free disk space and update `free_bytes`."""
        self._measure = True
        self._wake_writer()

    def wait_durable(self, number: int) -> None:
        """Write pending records on the calling thread until record `number` is durable. Re-raises any write error."""
        while self.durable < number:
            self.write_pending()

    def _wake_writer(self) -> None:
        """Wake the writer's thread, unless a wake-up is already pending.

        Call this after queuing the work, so that a pending wake-up covers that work too.
        """
        if self._wake.empty():
            self._wake.put(None)

    # -- The writer's thread -------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Write queued records until `stop` is called or a write fails. The error is left in `failure`."""
        with suppress(BaseException):
            while not self._stopping:
                self.write_pending()
                if not self._waiting:
                    self._wake.get()

    def write_pending(self) -> bool:
        """Write at most one group of queued records, then do any pending deletions and measurement of free space.

        Returns False if there was nothing to do. An error is stored in `failure`, and raised by this and every later
        call.
        """
        with self._writing:
            self.raise_if_write_failed()
            try:
                # Count the pending deletions before taking the records to write. Each deletion then runs after the
                # records that were queued before it, except for any that do not fit into this write.
                deletions = len(self._deletions)
                if group := self._dequeue_records_for_one_sync():
                    self._segments.append(group)
                    self.durable += len(group)
                    self._on_progress()
                for _ in range(deletions):
                    self._segments.delete_segments_below(self._deletions.popleft())
                if measure := self._measure:
                    self._measure = False
                    self.free_bytes = self._segments.free_bytes()
                self.size_bytes = self._segments.size_bytes
            except BaseException as error:
                self.failure = error
                self._on_progress()
                raise
        return bool(group or deletions or measure)

    def _dequeue_records_for_one_sync(self) -> list[Record]:
        """Dequeue records up to `GROUP_BYTES_MAX` of payload. The first record is taken even if it is larger."""
        group: list[Record] = []
        end = self._taken_bytes + GROUP_BYTES_MAX
        while self._waiting and (not group or self._taken_bytes + len(self._waiting[0].payload) <= end):
            group.append(self._waiting.popleft())
            self._taken_bytes += len(group[-1].payload)
        return group
