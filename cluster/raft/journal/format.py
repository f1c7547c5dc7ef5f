"""The bytes of the journal, and the rules by which its records make a log.

A segment is a header page, then groups. A group is what one sync makes durable: a mark, then records::

    segment  = header page (4,096 bytes), group, group, ... zeros or nothing
    header   = magic (8), format (4), body length (4), body (MessagePack of `SegmentHeader`), CRC32 of all before (4)
    group    = magic (8), number (8), offset (8), chain (4), CRC32 (4), then records
    record   = CRC32 (4), payload length (4), kind (1), index (8), term (8), payload

Numbers are little-endian and unsigned. Each checksum is seeded with the previous one (the *chain*). The chain starts
with the header's checksum, which covers a random nonce. So a record is valid only after exactly the records that
preceded it. Leftovers of a reused block, another file or an earlier write never are.

A mark is verified by the header's checksum and its own offset alone, so it can be found after a hole. It is written
only when everything before it is durable. So a bad record before a mark is damaged, not torn (see `recovery`).

Recovery and the writer both pass every record through `Tip`, which checks these invariants: entries have no gaps; their
terms never fall and never exceed the node's term; that term never falls; a vote never changes within a term.

Pure: no I/O. Must not know: what an entry means.
"""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from zlib import crc32

import msgspec

from garbagetruck.cluster.raft.wire import Natural

FORMAT = 1
"""Written into every segment; a higher one is refused."""

HEADER_BYTES = 4_096
GROUP_MAGIC = b"\xf3GTgrp\r\n"
RECORD_PAYLOAD_BYTES_MAX = 16 * 1024 * 1024
"""A greater length means that the length field is damaged."""

SEGMENT_MAGIC = b"\xf3GTseg\r\n"
_PREFIX = struct.Struct("<8sII")
_CRC = struct.Struct("<I")
_MARK = struct.Struct("<8sQQI")
_RECORD = struct.Struct("<IBQQ")
RECORD_HEAD = struct.Struct("<IIBQQ")
MARK_BYTES = _MARK.size + _CRC.size


class RecordKind(IntEnum):
    """What a record does to the log. 0 marks unwritten space."""

    ENTRY = 1
    """Append the payload as entry `index` of `term`."""
    TRUNCATE = 2
    """Remove the entries from `index` on. `term` is that of the entry before."""
    METADATA = 3
    """This node is in `term`, its vote there is the payload, and entries up to `index`, at least, are committed."""
    RESET = 4
    """Remove everything; the next entry is `index`, and the one before it had `term`."""
    SEAL = 5
    """Nothing follows in this segment, and the segment numbered `index` exists."""


ENTRY, METADATA = int(RecordKind.ENTRY), int(RecordKind.METADATA)
"""Plain integers for hot loops, where looking up an enum member would dominate."""


class Record(msgspec.Struct, frozen=True):
    kind: int
    index: int
    term: int
    payload: bytes = b""


class Metadata(msgspec.Struct, frozen=True):
    """A node's term and vote, and the commit index that it knew."""

    term: int = 0
    vote: str | None = None
    commit_index: int = 0

    def to_record(self) -> Record:
        return Record(METADATA, self.commit_index, self.term, (self.vote or "").encode())

    def with_proven_commit(self, changes: Sequence[int]) -> "Metadata":
        """Raise the commit index to the last but one of `changes`, the indexes of the log's voter changes.

        A leader proposes a change only after applying the previous one, so the later entry proves that commit. The
        stored commit index may lag. Without this, a restarted node could count votes by a configuration that is two
        changes old, whose majorities need not overlap with the current ones.
        """
        if len(changes) < 2:  # noqa: PLR2004  # the last but one
            return self
        return Metadata(self.term, self.vote, max(self.commit_index, changes[-2]))


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True):
    """A segment's owner, and its link to the previous segment."""

    cluster_id: str
    disk_id: str
    sequence: Natural
    """1 for a journal's first segment, then one more each."""
    first_index: Natural
    """The next index when the segment was created. After a truncation, a later segment can have a lower one."""
    previous_term: Natural
    """Term of the entry before it; 0 when there is none."""
    previous_end: Natural
    """The end offset of the previous segment, without its seal; 0 in the first segment."""
    previous_chain: Natural
    """The last checksum there."""
    nonce: bytes
    """Random, so that no two segments ever have the same chain."""


class ForeignFormat(Exception):
    """The header is intact, but its format is unknown."""

    def __init__(self, found: int) -> None:
        super().__init__(f"format {found}")
        self.found = found


_header_decoder: msgspec.msgpack.Decoder[SegmentHeader] = msgspec.msgpack.Decoder(SegmentHeader)


def encode_header(header: SegmentHeader) -> tuple[bytes, int]:
    """The header page, and the chain that its groups begin with."""
    body = msgspec.msgpack.encode(header)
    page = _PREFIX.pack(SEGMENT_MAGIC, FORMAT, len(body)) + body
    seed = crc32(page)
    page += _CRC.pack(seed)
    assert len(page) <= HEADER_BYTES, "cluster and disk id do not fit into a header"
    return page.ljust(HEADER_BYTES, b"\0"), seed


def decode_header(page: bytes) -> tuple[SegmentHeader, int]:
    """The header, and the chain that its groups begin with. Raises ValueError, and ForeignFormat."""
    if len(page) < HEADER_BYTES:
        raise ValueError(f"it ends after {len(page)} bytes, within its header")
    magic, found, length = _PREFIX.unpack_from(page)
    if magic != SEGMENT_MAGIC:
        raise ValueError("its header does not begin as a segment's does")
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
    """The group's bytes, to be written at `offset`, and the chain after it."""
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
    number: int
    chain_before: int
    chain: int


def decode_mark(data: bytes, at: int, *, offset: int, seed: int) -> GroupMark | None:
    """The mark at `data[at:]`; None unless it was written at `offset` of this segment."""
    if len(data) - at < MARK_BYTES:
        return None
    magic, number, own_offset, chain_before = _MARK.unpack_from(data, at)
    (chain,) = _CRC.unpack_from(data, at + _MARK.size)
    if magic != GROUP_MAGIC or own_offset != offset or crc32(data[at : at + _MARK.size], seed) != chain:
        return None
    return GroupMark(number, chain_before, chain)


# -- From records to a log ---------------------------------------------------------------------------------------------

LogTuple = tuple[bytes, int, int]
"""(command, index, term), in pysyncobj's own order."""


class InvalidRecord(Exception):
    """A record that cannot follow what came before it."""


class Tip:
    """The end of the log, and the metadata: enough to check the next record and to begin a segment."""

    def __init__(self, *, next_index: int = 1, previous_term: int = 0, metadata: Metadata | None = None) -> None:
        self.next_index = next_index
        self.previous_term = previous_term
        """Term of the entry before `next_index`; 0 when there is none."""
        self.metadata = metadata or Metadata()

    def apply(self, kind: int, index: int, term: int, payload: bytes) -> None:
        """Apply the next record. Raises InvalidRecord without changing anything."""
        match kind:
            case RecordKind.ENTRY:
                if index != self.next_index or term < self.previous_term or term > self.metadata.term:
                    raise InvalidRecord(
                        f"entry {index} of term {term} follows entry {self.next_index - 1} of term "
                        f"{self.previous_term}, in term {self.metadata.term}"
                    )
                self.next_index = index + 1
                self.previous_term = term
            case RecordKind.METADATA:
                self.metadata = self._check_metadata(index, term, payload)
            case RecordKind.TRUNCATE:
                if index > self.next_index or term > self.previous_term:
                    raise InvalidRecord(f"a cut at entry {index} of a log that ends with entry {self.next_index - 1}")
                self.next_index = index
                self.previous_term = term
            case RecordKind.RESET:
                self.next_index = index
                self.previous_term = term
            case RecordKind.SEAL:
                pass
            case _:
                raise InvalidRecord(f"a record of unknown kind {kind}")

    def _check_metadata(self, commit_index: int, term: int, payload: bytes) -> Metadata:
        try:
            metadata = Metadata(term, payload.decode() or None, commit_index)
        except UnicodeDecodeError as error:
            raise InvalidRecord(f"a vote is not UTF-8: {error}") from error
        former = self.metadata
        if term < former.term or (term == former.term and former.vote not in (None, metadata.vote)):
            raise InvalidRecord(
                f"a vote for {metadata.vote} in term {term} follows a vote for {former.vote} in term {former.term}"
            )
        return metadata


class Replay:
    """Rebuilds the log's entries from the remaining records."""

    def __init__(self, tip: Tip, keep_from: int) -> None:
        self.tip = tip
        self.keep_from = keep_from
        """Entries below this index are checked, but not kept."""
        self.entries: list[LogTuple] = []
        self.base_term = tip.previous_term
        """Term of the entry before the first that is kept."""
        self.highest_index = 0
        """An upper bound on the indexes in the current segment, including truncated entries."""
        self.is_sealed = False
        """Whether the current segment has a `SEAL` record."""

    @property
    def first_index(self) -> int:
        """Index of the first entry kept, or of the next when there is none."""
        return self.tip.next_index - len(self.entries)

    def apply(self, kind: int, index: int, term: int, payload: bytes) -> None:
        """Take the next record. Raises InvalidRecord."""
        tip = self.tip
        if kind == ENTRY and index == tip.next_index and tip.previous_term <= term <= tip.metadata.term:
            tip.next_index, tip.previous_term = index + 1, term  # what `Tip.apply` does, without the call
            if index >= self.keep_from:
                self.entries.append((payload, index, term))
            else:
                self.base_term = term
            return
        self.note_highest()
        tip.apply(kind, index, term, payload)
        if kind == RecordKind.TRUNCATE and self.entries:
            del self.entries[max(0, index - self.entries[0][1]) :]
        elif kind == RecordKind.RESET:
            self.entries.clear()
        elif kind == RecordKind.SEAL:
            self.is_sealed = True
        if not self.entries:
            self.base_term = tip.previous_term

    def begin_segment(self, first_index: int) -> None:
        self.highest_index = first_index - 1
        self.is_sealed = False

    def note_highest(self) -> None:
        self.highest_index = max(self.highest_index, self.tip.next_index - 1)
