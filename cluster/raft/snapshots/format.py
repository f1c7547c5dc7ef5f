"""The format of a snapshot file, and the interface to the state machine that provides its content.

The layout is::

    file  = header page (4,096 bytes: magic, format, body length, `SnapshotHeader`, CRC32), chunk, chunk, ..., end
    chunk = length (4), CRC32 (4), bytes; each checksum is seeded with the previous one, the first with the header's
    end   = a chunk of no bytes

A damaged or truncated file is always refused. This module does not deal with the content or compression of chunks.
"""

import struct
from collections.abc import AsyncGenerator, Callable, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol
from zlib import crc32

import msgspec

from garbagetruck.cluster.raft.disk import DiskFile
from garbagetruck.cluster.raft.errors import JournalTooNew, SnapshotDamaged
from garbagetruck.cluster.raft.journal.format import LogTuple
from garbagetruck.cluster.raft.voters import Disks
from garbagetruck.cluster.raft.wire import Natural

FORMAT = 2
"""The newest snapshot format.

A snapshot without a list of voting nodes is written in format 1.
"""
MAGIC = b"\xf3GTsnp\r\n"
HEADER_BYTES = 4_096
CHUNK_BYTES_MAX = 4 * 1024 * 1024
"""The maximum size of a chunk. A larger value on disk means that the length field is damaged."""

_PREFIX = struct.Struct("<8sII")
_CHUNK = struct.Struct("<II")
_LENGTH = struct.Struct("<I")


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot's identity, and its position in the log."""

    cluster_id: str
    incarnation: Natural
    snapshot_id: str
    """A random id, by which a transfer avoids mixing the parts of different snapshots.

    The log index would not do, because two snapshots at the same index may differ in their bytes.
    """
    index: Natural
    """The index of the last log entry that the snapshot includes."""
    term: Natural
    """The term of the entry at `index`."""
    previous_term: Natural
    """The term of the entry at `index - 1`, which pysyncobj needs in order to load a snapshot."""
    voters: Disks | None = None
    """The voters as of `index`. None means that they are still the initial voters, and the file has format 1."""


COMMAND = b"\1"
"""The command of a placeholder log entry, which stands in for an entry that only a snapshot contains.

It is the same as pysyncobj's no-op command.
"""


def build_placeholder_entries(header: SnapshotHeader) -> tuple[LogTuple, LogTuple]:
    """Return placeholder log entries for the last two indexes that a snapshot covers."""
    return (COMMAND, header.index - 1, header.previous_term), (COMMAND, header.index, header.term)


def is_placeholder(entry: LogTuple, previous_term: int | None) -> bool:
    """Return True if the log entry may be a placeholder for a real entry that only a snapshot contains.

    A placeholder looks like the no-op entry with which a leader starts its term, so only its position tells them apart.
    A no-op at the start of a term is a real entry, and any other no-op is a placeholder.
    """
    command, index, term = entry
    if command != COMMAND:
        return False
    return index > 1 and (previous_term is None or previous_term == term)


class Framing:
    """Adds a length and a chained checksum to each chunk of a snapshot. Write the header `page` before the chunks."""

    def __init__(self, header: SnapshotHeader) -> None:
        self.page, self._chain = encode_header(header)

    def frame(self, chunk: bytes) -> bytes:
        """Return the next chunk, prefixed with its length and checksum. An empty chunk marks the end of the file."""
        self._chain = crc32(chunk, crc32(_LENGTH.pack(len(chunk)), self._chain))
        return _CHUNK.pack(len(chunk), self._chain) + chunk


def encode_header(header: SnapshotHeader) -> tuple[bytes, int]:
    """Encode a snapshot's header page. Return the page and its checksum, which seeds the chunks' checksums."""
    body = msgspec.msgpack.encode(header)
    version = 1 if header.voters is None else FORMAT
    page = _PREFIX.pack(MAGIC, version, len(body)) + body
    seed = crc32(page)
    page += _LENGTH.pack(seed)
    assert len(page) <= HEADER_BYTES
    return page.ljust(HEADER_BYTES, b"\0"), seed


def decode_header(path: Path, page: bytes) -> tuple[SnapshotHeader, int]:
    """Decode a snapshot's header page, and return the header and its checksum.

    Raises SnapshotDamaged, JournalTooNew.
    """
    if len(page) < HEADER_BYTES:
        raise SnapshotDamaged(path, f"it ends after {len(page)} bytes", 0)
    magic, found, length = _PREFIX.unpack_from(page)
    end = _PREFIX.size + length
    if magic != MAGIC or end > HEADER_BYTES - _LENGTH.size or crc32(page[:end]) != _LENGTH.unpack_from(page, end)[0]:
        raise SnapshotDamaged(path, "its header is not what was written", 0)
    if not 1 <= found <= FORMAT:
        raise JournalTooNew(path, found=found, known=FORMAT)
    try:
        return msgspec.msgpack.decode(page[_PREFIX.size : end], type=SnapshotHeader), crc32(page[:end])
    except msgspec.MsgspecError as error:
        raise SnapshotDamaged(path, f"its header cannot be decoded: {error}", 0) from error


def read_chunks(file: DiskFile, chain: int) -> Iterator[bytes]:
    """Yield a snapshot's chunks, verifying each.

    Raises SnapshotDamaged if a chunk is corrupt or the file is truncated.
    """
    offset = HEADER_BYTES
    while True:
        head = file.read(_CHUNK.size, offset)
        if len(head) != _CHUNK.size:
            raise SnapshotDamaged(file.path, "a chunk is not what was written", offset)
        length, expected = _CHUNK.unpack(head)
        if length > CHUNK_BYTES_MAX:
            raise SnapshotDamaged(file.path, "a chunk is not what was written", offset)
        chunk = file.read(length, offset + _CHUNK.size)
        chain = crc32(chunk, crc32(_LENGTH.pack(length), chain))
        if len(chunk) < length or chain != expected:
            raise SnapshotDamaged(file.path, "a chunk is not what was written", offset)
        offset += _CHUNK.size + length
        if not chunk:
            return
        yield chunk


# -- The state machine's side ------------------------------------------------------------------------------------------


class Background(Protocol):
    """Runs blocking jobs on a background thread, one at a time, so that they do not block the Raft thread."""

    def __call__[ResultT](self, job: Callable[[], ResultT], done: Callable[[ResultT], None], /) -> None:
        """Run `job` in the background, then pass its result to `done` on the Raft thread. Any exception is fatal."""


@dataclass(frozen=True, slots=True)
class Capture:
    """A frozen view of the state at `index`. Entries that are applied while `chunks` is being read do not affect it."""

    index: int
    chunks: AsyncGenerator[bytes]
    """The serialised state, in chunks of 1 byte to 4 MiB. Iterate over it on the main loop."""
    close: Callable[[], None] = lambda: None
    """A callback that releases the capture. It must be called afterwards, even if `chunks` was not read to the end."""


@dataclass(frozen=True, slots=True)
class Restored:
    """A state that was loaded from a durable snapshot, and is to replace the node's current state."""

    header: SnapshotHeader
    state: object
    """The object that `StateMachine.decode` returned for the snapshot."""


class StateMachine(Protocol):
    """The operations that the log needs from the state machine in order to take and load snapshots."""

    def capture(self) -> Capture:
        """Return a frozen view of the current state. This runs on the main loop, and must take less than 50 ms."""

    def decode(self, chunks: Iterator[bytes]) -> object:
        """Decode and verify a snapshot's chunks. This may run on any thread, and must not modify the machine.

        Raises SnapshotUnfit, or its subclass StateTooNew for an intact state of a newer format.
        """


@dataclass(frozen=True, slots=True)
class Snapshots:
    """The dependencies for taking snapshots: the state machine, and a single-threaded executor for file I/O."""

    machine: StateMachine
    executor: Executor
