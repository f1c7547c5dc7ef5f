"""Opens a journal: reads all of it, truncates a torn end, and refuses damage.

Recovery returns exactly the records that were written, at least up to the last durable one, and leaves the journal
ready for appending. See `format` for the terms *segment*, *group* and *mark*.

A group is written only when everything before it is durable. So a bad record in the last group of the last segment is
*torn*: it was never acknowledged. A bad record before a later mark, like any other mismatch, is *damage* to durable
data. One case cannot be detected: damage to the very last group after it was acknowledged. The writer adds a group in
every second in which anything changed.

The data is synced before it is used, because after a crash it may be only in the page cache. The last group is
rewritten first: after a failed sync the kernel treats its pages as clean, and another sync would do nothing
(https://wiki.postgresql.org/wiki/Fsync_Errors). All earlier groups were synced.

Invariants: a journal that is refused is not modified. An interrupted recovery can be repeated with the same result.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from zlib import crc32

import structlog

from garbagetruck.cluster.raft.disk import DiskFile
from garbagetruck.cluster.raft.errors import JournalDamaged, JournalForeign, JournalTooNew
from garbagetruck.cluster.raft.journal.format import (
    FORMAT,
    GROUP_MAGIC,
    HEADER_BYTES,
    MARK_BYTES,
    RECORD_HEAD,
    RECORD_PAYLOAD_BYTES_MAX,
    ForeignFormat,
    InvalidRecord,
    Replay,
    SegmentHeader,
    Tip,
    decode_group_mark,
    decode_header,
)
from garbagetruck.cluster.raft.journal.writer import (
    SUFFIX,
    UNFINISHED,
    Active,
    Owner,
    Segment,
    Segments,
    Site,
    begin_segment,
    convert_disk_errors,
    segment_file_name,
)

_log = structlog.get_logger(__name__)


# -- Reading one segment -----------------------------------------------------------------------------------------------

WINDOW_BYTES = 1024 * 1024
"""The size of each read from a segment file."""

OnRecord = Callable[[int, int, int, bytes], None]
"""A callback that receives each journal record as (kind, index, term, payload)."""


@dataclass(frozen=True, slots=True)
class SegmentEnd:
    """The offset at which the valid records of a journal file end, and the checksum of the last valid record."""

    offset: int
    chain: int
    groups: int
    """The number of record groups that were read."""
    last_group: int
    """The file offset at which the last group of records starts."""


@dataclass(frozen=True, slots=True)
class Remainder:
    """The result of scanning the part of a segment file that follows its last valid record."""

    is_empty: bool
    """True if the rest of the file is empty, or contains only zeros."""
    later_mark: int | None
    """The offset of the next valid group header after the bad record, or None if the rest of the file has none.

    Records are written in groups, and a group is written only after all earlier data is durable. So a later group's
    header proves that the bad record was damaged on disk, and is not an incomplete write.
    """


def read_records(file: DiskFile, seed: int, on_record: OnRecord, *, until: int | None = None) -> SegmentEnd:
    """Pass each valid record of a segment to `on_record`, stopping at the first bad record or at the offset `until`.

    Memory use is limited to the read buffer and one record, even if the file's length fields are damaged.
    """
    window = _Window(file)
    offset = HEADER_BYTES
    chain = seed
    groups = 0
    last_group = HEADER_BYTES
    end = file.size() if until is None else until
    head_bytes = RECORD_HEAD.size
    unpack = RECORD_HEAD.unpack_from
    while offset < end:
        at = window.locate(offset, MARK_BYTES)
        data = window.data
        # All complete records in the buffer are parsed inline, which saves a function call for each record.
        limit = min(len(data), at + end - offset)
        view = memoryview(data)
        first_at = at
        while at + head_bytes <= limit:
            found, length, kind, index, term = unpack(data, at)
            record_end = at + head_bytes + length
            if record_end > limit or crc32(view[at + 4 : record_end], chain) != found or not kind or not groups:
                break
            on_record(kind, index, term, data[at + head_bytes : record_end])
            chain = found
            at = record_end
        offset += at - first_at
        if offset >= end:
            break
        if window.needs_refill(offset, MARK_BYTES):
            continue  # the record may continue in the next window
        mark = decode_group_mark(data, at, offset=offset, seed=seed)
        if mark is not None and mark.chain_before == chain and mark.number == groups:
            last_group = offset
            offset = offset + MARK_BYTES
            chain = mark.chain
            groups = groups + 1
        elif not window.load_whole_record(offset):
            break
    return SegmentEnd(offset, chain, groups, last_group)


def scan_remainder(file: DiskFile, end: SegmentEnd, seed: int) -> Remainder:
    """Scan a segment file after its last valid record, looking for non-zero bytes and for valid group headers."""
    is_empty = True
    later_mark = None
    offset = end.offset
    size = file.size()
    zeros = bytes(WINDOW_BYTES + MARK_BYTES)
    while offset < size and later_mark is None:
        data = file.read(WINDOW_BYTES + MARK_BYTES - 1, offset)  # a group header may start at the window's last byte
        is_empty = is_empty and data == zeros[: len(data)]
        at = data.find(GROUP_MAGIC)
        while at >= 0 and later_mark is None:
            if decode_group_mark(data, at, offset=offset + at, seed=seed) is not None:
                later_mark = offset + at
            at = data.find(GROUP_MAGIC, at + 1)
        offset += WINDOW_BYTES
    return Remainder(is_empty, later_mark)


class _Window:
    """A read buffer that holds one part of a segment file at a time."""

    def __init__(self, file: DiskFile) -> None:
        self._file = file
        self._begin = 0
        self._requested_bytes = 0
        self.data = b""

    def locate(self, offset: int, length: int) -> int:
        """Return the position of the file `offset` within `data`, reading from the file if necessary.

        Afterwards `data` holds at least `length` bytes from that position, unless the file ends earlier.
        """
        if not self._begin <= offset <= self._begin + len(self.data) - length:
            self._read(offset, WINDOW_BYTES)
        return offset - self._begin

    def needs_refill(self, offset: int, length: int) -> bool:
        """Return True if the buffer has fewer than `length` bytes at `offset`, and a read from there may get more."""
        return offset != self._begin and offset + length > self._begin + len(self.data)

    def load_whole_record(self, offset: int) -> bool:
        """Reload the buffer so that it holds the whole record at `offset`.

        Returns False if this was already tried, or if the record's length is invalid.
        """
        at = offset - self._begin
        has_head = len(self.data) - at >= RECORD_HEAD.size
        length = RECORD_HEAD.unpack_from(self.data, at)[1] if has_head else 0
        needed = max(WINDOW_BYTES, RECORD_HEAD.size + length)
        if length > RECORD_PAYLOAD_BYTES_MAX or (self._begin == offset and self._requested_bytes >= needed):
            return False
        self._read(offset, needed)
        return True

    def _read(self, offset: int, length: int) -> None:
        self._begin = offset
        self._requested_bytes = length
        self.data = self._file.read(length, offset)


# -- Recovering the journal --------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _OpenSegment:
    """An open segment file whose header has been read and verified."""

    path: Path
    file: DiskFile
    header: SegmentHeader
    seed: int


def recover(site: Site, *, keep_from: int) -> tuple[Replay, Segments]:
    """Open the journal at `site`, or create it if there is none. Entries below `keep_from` are not kept in memory.

    Raises StorageRefused if the journal is unsafe to use, and DiskFailed.
    """
    with ExitStack() as opened, convert_disk_errors("reading", site.folder):
        try:
            if site.disk.make_folder(site.folder):
                site.disk.sync_folder(site.folder.parent)
        except FileExistsError as error:
            raise JournalDamaged(site.folder, "it is a file, but should be a folder of journal segments") from error
        names = site.disk.list_names(site.folder)
        found = _open_segments(site, names, opened)
        replay, sealed, end = _replay_all_segments(found, keep_from)
        # Nothing is changed until everything has been verified.
        for name in names:
            if name.endswith(UNFINISHED):
                site.disk.unlink(site.folder / name)
        site.disk.sync_folder(site.folder)
        if end is None:
            header = SegmentHeader(site.owner.cluster_id, site.owner.disk_id, 1, 1, 0, 0, 0, site.make_nonce())
            return replay, Segments(site, tip=replay.tip, sealed=sealed, active=begin_segment(site, header, replay.tip))
        _truncate_torn_tail(found[-1], end, replay, site.owner)
    last = found[-1]
    with convert_disk_errors("opening", last.path):
        file = site.disk.open(last.path)
        segment = Segment(last.path, last.header.sequence, end.offset, replay.highest_index)
        active = Active(segment, file, last.seed, end.chain, end.groups, file.size())
        return replay, Segments(site, tip=replay.tip, sealed=sealed, active=active)


def read(site: Site, *, keep_from: int) -> Replay:
    """Read and verify a journal that is not in use, without modifying it. An incomplete last write is ignored.

    `keep_from` and the exceptions are the same as for `recover`.
    """
    with ExitStack() as opened, convert_disk_errors("reading", site.folder):
        return _replay_all_segments(_open_segments(site, site.disk.list_names(site.folder), opened), keep_from)[0]


def build_missing_entries_error(folder: Path, first_index: int, snapshot_index: int) -> JournalDamaged:
    """Build the error for a gap between the snapshot and the journal's first entry.

    A `snapshot_index` of 0 means that there is no snapshot.
    """
    if first_index == snapshot_index + 1:
        problem = f"should also contain the snapshot's last entry, {snapshot_index}"
    else:
        problem = "no snapshot covers the entries before that"
        if snapshot_index:
            problem += f" (the snapshot ends with entry {snapshot_index})"
    return JournalDamaged(folder, f"it begins with entry {first_index}, and {problem}")


def _open_segments(site: Site, names: Sequence[str], opened: ExitStack) -> list[_OpenSegment]:
    """Open all segment files in order, and verify their headers. The exit stack `opened` closes the files."""
    found: list[_OpenSegment] = []
    for name in names:
        if name.endswith(SUFFIX):
            file = site.disk.open(site.folder / name)
            opened.callback(file.close)
            found.append(_read_header(file, site.owner))
    _check_segment_sequence(site.folder, found)
    return found


def _replay_all_segments(
    found: Sequence[_OpenSegment], keep_from: int
) -> tuple[Replay, list[Segment], SegmentEnd | None]:
    """Replay all segments. Return the log, the completed segments, and the end of the last segment if there is one."""
    if not found:
        return Replay(Tip(), keep_from), [], None
    first = found[0].header
    replay = Replay(Tip(next_index=first.first_index, previous_term=first.previous_term), keep_from)
    sealed = [_replay_completed_segment(each, successor.header, replay) for each, successor in pairwise(found)]
    return replay, sealed, _replay_last_segment(found[-1], replay)


def _read_header(file: DiskFile, owner: Owner) -> _OpenSegment:
    path = file.path
    try:
        header, seed = decode_header(file.read(HEADER_BYTES, 0))
    except ValueError as error:
        raise JournalDamaged(path, str(error), 0) from error
    except ForeignFormat as error:
        raise JournalTooNew(path, found=error.found, known=FORMAT) from error
    if path.name != segment_file_name(header.sequence, header.first_index):
        raise JournalDamaged(
            path, f"its header says that its name should be {segment_file_name(header.sequence, header.first_index)}", 0
        )
    if (header.cluster_id, header.disk_id) != (owner.cluster_id, owner.disk_id):
        raise JournalForeign(
            path,
            found=f"cluster {header.cluster_id}, disk {header.disk_id}",
            expected=f"cluster {owner.cluster_id}, disk {owner.disk_id}",
        )
    return _OpenSegment(path, file, header, seed)


def _check_segment_sequence(folder: Path, found: Sequence[_OpenSegment]) -> None:
    for one, other in pairwise(found):
        if other.header.sequence != one.header.sequence + 1:
            raise JournalDamaged(folder, f"segment {one.header.sequence + 1} is missing, before {other.path.name}")
    if found and found[0].header.sequence == 1 and found[0].header.first_index != 1:
        raise JournalDamaged(found[0].path, "it is the first segment, and does not begin with the first entry", 0)


def _replay_completed_segment(found: _OpenSegment, successor: SegmentHeader, replay: Replay) -> Segment:
    """Replay a completed segment, and check that it ends exactly where the next segment's header says."""
    end = _replay_segment(found, replay, until=successor.previous_end)
    if (end.offset, end.chain) != (successor.previous_end, successor.previous_chain):
        raise JournalDamaged(found.path, "a record is corrupt, and later data follows it", end.offset)
    if (replay.tip.next_index, replay.tip.previous_term) != (successor.first_index, successor.previous_term):
        raise JournalDamaged(
            found.path,
            f"it ends with entry {replay.tip.next_index - 1}, but the next segment begins with {successor.first_index}",
        )
    return Segment(found.path, found.header.sequence, end.offset, replay.highest_index)


def _replay_last_segment(found: _OpenSegment, replay: Replay) -> SegmentEnd:
    """Replay the newest segment. An incomplete last write is accepted; any other defect raises JournalDamaged."""
    end = _replay_segment(found, replay)
    if end.offset <= HEADER_BYTES + MARK_BYTES:
        # This cannot be a torn write, because the first record is synced before the file gets its final name.
        raise JournalDamaged(found.path, "its first record is corrupt", HEADER_BYTES)
    later_mark = scan_remainder(found.file, end, found.seed).later_mark
    if later_mark is not None:
        raise JournalDamaged(
            found.path,
            f"a record is corrupt, and later data follows it at offset {later_mark}",
            end.offset,
        )
    if replay.is_sealed:
        raise JournalDamaged(
            found.path.parent,
            f"segment {found.header.sequence + 1} is missing: {found.path.name} records that it was created",
        )
    return end


def _truncate_torn_tail(found: _OpenSegment, end: SegmentEnd, replay: Replay, owner: Owner) -> None:
    """Truncate an incomplete write at the end of the journal's last file.

    Then write the last group of records again, and sync the file.
    """
    if not scan_remainder(found.file, end, found.seed).is_empty:
        _log.warning(
            "journal_tail_cut",
            file=str(found.path),
            offset=end.offset,
            last_index=replay.tip.next_index - 1,
            disk_id=owner.disk_id,
            why="a write was under way when the node ended; nothing in it had been acknowledged",
        )
        found.file.truncate(end.offset)
    last_group = found.file.read(end.offset - end.last_group, end.last_group)
    found.file.write(last_group, end.last_group)
    found.file.sync_all()


def _replay_segment(found: _OpenSegment, replay: Replay, *, until: int | None = None) -> SegmentEnd:
    """Apply a segment's records to `replay`, and return the position at which the valid records end."""
    replay.begin_segment(found.header.first_index)
    try:
        end = read_records(found.file, found.seed, replay.apply, until=until)
    except InvalidRecord as error:
        raise JournalDamaged(found.path, f"its records contradict each other: {error}") from error
    replay.update_highest_index()
    return end
