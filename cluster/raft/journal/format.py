"""The journal's file format, and the rules for rebuilding the Raft log from its records.

A *segment* is one file of the journal: a header page, followed by groups. A *group* is the data that one sync makes
durable: a small header, called its *mark*, followed by records::

    segment  = header page (4,096 bytes), group, group, ... zeros or nothing
    header   = magic (8), format (4), body length (4), body (MessagePack of `SegmentHeader`), CRC32 of all before (4)
    group    = magic (8), number (8), offset (8), chain (4), CRC32 (4), then records
    record   = CRC32 (4), payload length (4), kind (1), index (8), term (8), payload

Numbers are little-endian and unsigned. Each checksum is seeded with the previous one (the *chain*). The chain starts
with the header's checksum, which covers a random nonce. So a record is valid only after exactly the records that
preceded it. Leftovers from a reused block, another file or an earlier write are never valid.

A mark is verified by the header's checksum and its own offset alone, so it can be found after a hole. It is written
only when everything before it is durable. So a bad record before a mark is damaged, not torn (see `recovery`).

Recovery and the writer both pass every record through `Tip`, which checks these invariants: entries have no gaps; their
terms never fall and never exceed the node's term; that term never falls; a vote never changes within a term.

This module does no I/O, and does not deal with what the log entries mean.
"""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from zlib import crc32

import msgspec

from garbagetruck.cluster.raft.wire import Natural

FORMAT = 1
"""The format version that is written into every journal file. A file with any other version is refused."""

HEADER_BYTES = 4_096
GROUP_MAGIC = b"\xf3GTgrp\r\n"
RECORD_PAYLOAD_BYTES_MAX = 16 * 1024 * 1024
"""The maximum size of a record's payload. A larger value on disk means that the length field is damaged."""

SEGMENT_MAGIC = b"\xf3GTseg\r\n"
_PREFIX = struct.Struct("<8sII")
_CRC = struct.Struct("<I")
_MARK = struct.Struct("<8sQQI")
_RECORD = struct.Struct("<IBQQ")
RECORD_HEAD = struct.Struct("<IIBQQ")
MARK_BYTES = _MARK.size + _CRC.size


class RecordKind(IntEnum):
    """The type of a journal record. The value 0 is reserved, because unwritten space reads as zeros."""

    ENTRY = 1
    """Append the payload to the log, as the entry with this `index` and `term`."""
    TRUNCATE = 2
    """Remove the log entries from `index` onwards. `term` is the term of the last remaining entry."""
    METADATA = 3
    """Store the node's current term (`term`), its vote in that term (the payload), and its commit index (`index`)."""
    RESET = 4
    """Remove all log entries. The log continues at `index`, and `term` is the term of the entry before that index."""
    SEAL = 5
    """Mark this journal file as complete. `index` is the sequence number of the next file, which already exists."""


ENTRY, METADATA = int(RecordKind.ENTRY), int(RecordKind.METADATA)
"""Two `RecordKind` values as plain integers, for hot loops in which looking up an enum member would be too slow."""


class Record(msgspec.Struct, frozen=True):
    kind: int
    index: int
    term: int
    payload: bytes = b""


class Metadata(msgspec.Struct, frozen=True):
    """The Raft state that a node persists besides its log: the current term, its vote, and its commit index."""

    term: int = 0
    vote: str | None = None
    commit_index: int = 0

    def to_record(self) -> Record:
        return Record(METADATA, self.commit_index, self.term, (self.vote or "").encode())

    def with_commit_implied_by_voter_changes(self, changes: Sequence[int]) -> Metadata:
        """Return a copy whose commit index is raised, if necessary, to the second-to-last voter change in the log.

        `changes` are the indexes of the log entries that change the set of voters. A leader proposes a change only
        after applying the previous one. So the last change proves that its predecessor was committed, even if the
        stored commit index is lower.

        Without this correction, a restarted node could hold an election among a set of voters that is two changes old.
        A majority of that set need not overlap with a current majority.
        """
        if len(changes) < 2:  # noqa: PLR2004  # there is no second-to-last change
            return self
        return Metadata(self.term, self.vote, max(self.commit_index, changes[-2]))


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True):
    """The header of one journal file (a segment).

    It names the cluster and disk that own the file, and links to the previous segment.
    """

    cluster_id: str
    disk_id: str
    sequence: Natural
    """The number of this journal file. A journal's files are numbered consecutively, starting at 1."""
    first_index: Natural
    """The index that the next log entry would get when this segment was created.

    After the log is truncated, a later segment may have a lower value.
    """
    previous_term: Natural
    """The term of the entry before `first_index`, or 0 if there is no such entry."""
    previous_end: Natural
    """The offset at which the previous journal file ends, excluding its final `SEAL` record. 0 in the first file."""
    previous_chain: Natural
    """The last checksum in the previous journal file, at the offset `previous_end`."""
    nonce: bytes
    """Random bytes that give every journal file a different sequence of checksums."""


class ForeignFormat(Exception):
    """A journal file's header is intact, but has a format version that this code cannot read."""

    def __init__(self, found: int) -> None:
        super().__init__(f"format {found}")
        self.found = found


_header_decoder: msgspec.msgpack.Decoder[SegmentHeader] = msgspec.msgpack.Decoder(SegmentHeader)


def encode_header(header: SegmentHeader) -> tuple[bytes, int]:
    """Encode a journal file's header page. Return the page and its checksum, which seeds the file's other checksums."""
    body = msgspec.msgpack.encode(header)
    page = _PREFIX.pack(SEGMENT_MAGIC, FORMAT, len(body)) + body
    seed = crc32(page)
    page += _CRC.pack(seed)
    assert len(page) <= HEADER_BYTES, "cluster and disk id do not fit into a header"
    return page.ljust(HEADER_BYTES, b"\0"), seed


def decode_header(page: bytes) -> tuple[SegmentHeader, int]:
    """Decode a journal file's header page. Return the header and its checksum, which seeds the file's other checksums.

    Raises ValueError if the page is damaged, and ForeignFormat if its format version is unknown.
    """
    if len(page) < HEADER_BYTES:
        raise ValueError(f"it ends after {len(page)} bytes, within its header")
    magic, found, length = _PREFIX.unpack_from(page)
    if magic != SEGMENT_MAGIC:
        raise ValueError("its header lacks the magic bytes of a journal segment")
    end = _PREFIX.size + length
    if end + _CRC.size > HEADER_BYTES or crc32(page[:end]) != _CRC.unpack_from(page, end)[0]:
        raise ValueError("the checksum of its header is wrong")
    if found != FORMAT:
        raise ForeignFormat(found)
    try:
        header = _header_decoder.decode(page[_PREFIX.size : end])
    except msgspec.MsgspecError as error:
        raise ValueError(f"its header cannot be decoded: {error}") from error
    return header, crc32(page[:end])


def encode_group(records: Iterable[Record], *, number: int, offset: int, chain: int, seed: int) -> tuple[bytes, int]:
    """Encode records as one group, to be written at `offset`.

    Return the bytes, and the checksum of the last record.
    """
    mark = _MARK.pack(GROUP_MAGIC, number, offset, chain)
    chain = crc32(mark, seed)
    parts = [mark, _CRC.pack(chain)]
    for record in records:
        head = _RECORD.pack(len(record.payload), record.kind, record.index, record.term)
        chain = crc32(record.payload, crc32(head, chain))
        parts += (_CRC.pack(chain), head, record.payload)
    return b"".join(parts), chain


@dataclass(frozen=True, slots=True)
class GroupMark:
    """The decoded header of a group.

    It holds the group's number, the checksum that precedes the header, and the header's own checksum.
    """

    number: int
    chain_before: int
    chain: int


def decode_group_mark(data: bytes, at: int, *, offset: int, seed: int) -> GroupMark | None:
    """Decode the header of a group at `data[at:]`.

    Return None unless the header is valid for this journal file, and for this `offset` in the file.
    """
    if len(data) - at < MARK_BYTES:
        return None
    magic, number, own_offset, chain_before = _MARK.unpack_from(data, at)
    (chain,) = _CRC.unpack_from(data, at + _MARK.size)
    if magic != GROUP_MAGIC or own_offset != offset or crc32(data[at : at + _MARK.size], seed) != chain:
        return None
    return GroupMark(number, chain_before, chain)


# -- From records to a log ---------------------------------------------------------------------------------------------

LogTuple = tuple[bytes, int, int]
"""A log entry as pysyncobj represents it: (command, index, term)."""


class InvalidRecord(Exception):
    """A journal record contradicts the records before it, for example by leaving a gap in the log."""


class Tip:
    """The position of the Raft log's end, and the current term, vote and commit index.

    This is all the state that is needed to validate the next journal record, or to start a new journal file.
    """

    def __init__(self, *, next_index: int = 1, previous_term: int = 0, metadata: Metadata | None = None) -> None:
        self.next_index = next_index
        self.previous_term = previous_term
        """The term of the entry before `next_index`, or 0 if there is no such entry."""
        self.metadata = metadata or Metadata()

    def apply(self, kind: int, index: int, term: int, payload: bytes) -> None:
        """Validate the next record and advance past it. If it is invalid, raise InvalidRecord and change nothing."""
        match kind:
            case RecordKind.ENTRY:
                if index != self.next_index or term < self.previous_term or term > self.metadata.term:
                    raise InvalidRecord(
                        f"entry {index} of term {term} follows entry {self.next_index - 1} of term"
                        f" {self.previous_term}, while the node's current term is {self.metadata.term}"
                    )
                self.next_index = index + 1
                self.previous_term = term
            case RecordKind.METADATA:
                self.metadata = self._decode_metadata(index, term, payload)
            case RecordKind.TRUNCATE:
                if index > self.next_index or term > self.previous_term:
                    raise InvalidRecord(
                        f"a truncation at entry {index} of a log that ends with entry {self.next_index - 1}"
                    )
                self.next_index = index
                self.previous_term = term
            case RecordKind.RESET:
                self.next_index = index
                self.previous_term = term
            case RecordKind.SEAL:
                pass
            case _:
                raise InvalidRecord(f"a record of unknown kind {kind}")

    def _decode_metadata(self, commit_index: int, term: int, payload: bytes) -> Metadata:
        """Decode a `METADATA` record. Raise InvalidRecord if it lowers the term, or changes the vote within a term."""
        try:
            metadata = Metadata(term, payload.decode() or None, commit_index)
        except UnicodeDecodeError as error:
            raise InvalidRecord(f"a vote is not UTF-8: {error}") from error
        former = self.metadata
        changes_vote = term == former.term and former.vote not in (None, metadata.vote)
        if term < former.term or changes_vote:
            raise InvalidRecord(
                f"a vote for {metadata.vote} in term {term} follows a vote for {former.vote} in term {former.term}"
            )
        return metadata


class Replay:
    """Rebuilds the log in memory by applying the journal's records in order."""

    def __init__(self, tip: Tip, keep_from: int) -> None:
        self.tip = tip
        self.keep_from = keep_from
        """The first index to keep in memory. Earlier entries are validated and then discarded."""
        self.entries: list[LogTuple] = []
        self.base_term = tip.previous_term
        """The term of the entry that precedes `entries`."""
        self.highest_index = 0
        """An upper bound on the log indexes in the journal file that is being replayed, including truncated entries."""
        self.is_sealed = False
        """True if the journal file that is being replayed has a `SEAL` record, which marks the file as complete."""

    @property
    def first_index(self) -> int:
        """The index of the first entry in `entries`, or the log's next index if `entries` is empty."""
        return self.tip.next_index - len(self.entries)

    def apply(self, kind: int, index: int, term: int, payload: bytes) -> None:
        """Apply the next journal record to the log. Raises InvalidRecord if it contradicts the earlier records."""
        tip = self.tip
        if kind == ENTRY and index == tip.next_index and tip.previous_term <= term <= tip.metadata.term:
            # This inlines `Tip.apply` for the common case, to save a function call for each entry.
            tip.next_index = index + 1
            tip.previous_term = term
            if index >= self.keep_from:
                self.entries.append((payload, index, term))
            else:
                self.base_term = term
            return
        self.update_highest_index()
        tip.apply(kind, index, term, payload)
        if kind == RecordKind.TRUNCATE and self.entries:
            first_kept_index = self.entries[0][1]
            del self.entries[max(0, index - first_kept_index) :]
        elif kind == RecordKind.RESET:
            self.entries.clear()
        elif kind == RecordKind.SEAL:
            self.is_sealed = True
        if not self.entries:
            self.base_term = tip.previous_term

    def begin_segment(self, first_index: int) -> None:
        self.highest_index = first_index - 1
        self.is_sealed = False

    def update_highest_index(self) -> None:
        self.highest_index = max(self.highest_index, self.tip.next_index - 1)
