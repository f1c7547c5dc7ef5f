"""FORMAT: the chunks of a snapshot.

Each chunk is self-contained. It has a 4-byte length and a 4-byte CRC32 of the compressed body (both big-endian),
followed by the body: `[kind, rows]` in MessagePack, compressed with zlib. The first chunk is the header. The last chunk
is the end marker, which contains the number of chunks before it.

The number of a chunk kind is never reused, because old snapshots contain it.
"""

import struct
import types
from enum import IntEnum
from typing import Any

import msgspec
from isal import isal_zlib

from garbagetruck.cluster.machine.records import (
    HISTORY_MIB_DEFAULT,
    Bounds,
    Event,
    FleetBrake,
    Keeping,
    LaterEntry,
    Quarantine,
    Succession,
    TimeNote,
)
from garbagetruck.cluster.machine.records.codec import FormatTooNew, Unreadable
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.state import State


class ChunkKind(IntEnum):
    """The kinds of chunks that contain no table rows. A table's chunks use the table's number as their kind."""

    HEADER = 0
    EXPIRED_HOLDERS = 11
    BRAKE_MISSING = 12
    EVENTS = 13
    FLEET_MISSING = 21
    LATER_ENTRIES = 40
    RENEWERS = 50
    END = 99


class Header(msgspec.Struct, frozen=True):
    """A snapshot's first chunk, with its position in the log and the state's scalar fields.

    The fields are encoded by name, so a later version can add more.
    """

    format: int
    """The feature level that a node must support to read this snapshot."""
    cluster_id: str
    incarnation: int
    applied_index: int
    term: int
    clock_ms: int
    digest: int
    epoch: int
    leader: str
    token_counter: int
    event_index: int
    cleanups_paused: bool
    cleanups_pause_reason: str
    bounds: Bounds
    skipped: tuple[tuple[int, int], ...] = ()
    quarantine: Quarantine | None = None
    incarnation_id: str = ""
    fleet: FleetBrake | None = None
    stories_ms_max: int = 0
    succession: Succession | None = None
    """The settings of the restored cluster if a restore wrote this snapshot, and otherwise None.

    If it is set, the backup's snapshot follows this header: see `restoring`.
    """
    time_notes: tuple[TimeNote, ...] = ()
    history_mib_max: int = HISTORY_MIB_DEFAULT
    keeping: Keeping | None = None


SCALARS = frozenset(Header.__struct_fields__) - {"format", "applied_index", "term", "digest", "succession"}
"""The names of the header fields that are copied to and from the `State` attributes of the same names."""
Row = Any  # The type of a row depends on its chunk's kind, and is checked when the chunk is decoded.
_TABLES = State().tables()
NAMES = {each.value: each.name for each in ChunkKind} | {table.number: name.upper() for name, table in _TABLES.items()}
"""The name of every kind of chunk, by its number."""
assert len(NAMES) == len(ChunkKind) + len(_TABLES), "each kind of chunk must have a unique number"
ROW_TYPES: dict[int, Any] = {
    ChunkKind.HEADER: Header,
    ChunkKind.EXPIRED_HOLDERS: tuple[str, list[tuple[str, int]]],
    ChunkKind.BRAKE_MISSING: tuple[str, list[str]],
    ChunkKind.EVENTS: Event,
    ChunkKind.FLEET_MISSING: tuple[str, str],
    ChunkKind.LATER_ENTRIES: LaterEntry,
    ChunkKind.RENEWERS: tuple[str, list[str]],
    ChunkKind.END: int,
    **{table.number: table.row_type for table in _TABLES.values()},
}
"""The type as which the rows of each kind of chunk are decoded."""
ROWS_PER_CHUNK_MAX = 1_000
CHUNK_BYTES_MAX = 64 * 1024 * 1024
COMPRESSION_LEVEL = 1
PREFIX = struct.Struct(">II")
# The type stubs of `isal` wrongly declare this exception class as an instance.
_DecompressionError: type[Exception] = isal_zlib.error  # type: ignore[assignment]
_encoder = msgspec.msgpack.Encoder()
_kind_decoder = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])
_row_decoders: dict[int, msgspec.msgpack.Decoder[list[Row]]] = {
    kind: msgspec.msgpack.Decoder(types.GenericAlias(list, (row_type,))) for kind, row_type in ROW_TYPES.items()
}


def encode_chunk(kind: int, rows: list[Row]) -> bytes:
    """Encode rows as one compressed chunk, prefixed with its length and checksum.

    An oversized chunk fails an assertion. Otherwise the node would write an unreadable snapshot, and then delete the
    log entries that the snapshot replaces.
    """
    plain = _encoder.encode((int(kind), rows))
    assert len(plain) <= CHUNK_BYTES_MAX, f"a {NAMES[kind]} chunk is too large, and would make the snapshot unreadable"
    body = isal_zlib.compress(plain, COMPRESSION_LEVEL)
    return PREFIX.pack(len(body), isal_zlib.crc32(body)) + body


def require_chunk_count(end: list[Row], count: int) -> None:
    """Raise `Unreadable` unless the rows of the end marker, `end`, state that the snapshot has `count` chunks."""
    if end != [count]:
        raise Unreadable(f"the snapshot has {count} chunks, but its end marker expects {end}")


def decode_header(chunk: bytes, level: int = LEVEL_NEWEST) -> Header:
    """Decode the header from a snapshot's first chunk. Raises `Unreadable` or `FormatTooNew`."""
    kind, rows = decode_chunk(chunk, level)
    if kind != ChunkKind.HEADER:
        raise Unreadable("the snapshot does not begin with a header")
    if len(rows) != 1:
        raise Unreadable(f"the snapshot has {len(rows)} headers, but must have exactly one")
    header: Header = rows[0]
    return header


def decode_chunk(chunk: bytes, level: int) -> tuple[int, list[Row]]:
    """Verify, decompress and decode a chunk, and return its kind and rows. Raises `Unreadable` or `FormatTooNew`."""
    if len(chunk) < PREFIX.size:
        raise Unreadable("a snapshot chunk is too short to contain its length and checksum")
    length, checksum = PREFIX.unpack_from(chunk)
    body = memoryview(chunk)[PREFIX.size :]
    if length != len(body) or isal_zlib.crc32(body) != checksum:
        raise Unreadable("a chunk's length or checksum is wrong")
    try:
        unpacker = isal_zlib.decompressobj()
        plain = unpacker.decompress(body, CHUNK_BYTES_MAX)
        if unpacker.unconsumed_tail or not unpacker.eof:
            raise Unreadable(f"a chunk is larger than {CHUNK_BYTES_MAX} bytes")
        kind, raw = _kind_decoder.decode(plain)
        if kind == ChunkKind.HEADER:
            _require_supported_format(raw, level)
        if kind not in NAMES:
            raise Unreadable(f"a chunk cannot be decoded: its kind, {kind}, is unknown")
        return kind, _row_decoders[kind].decode(raw)
    except (_DecompressionError, msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Unreadable(f"a chunk cannot be decoded: {error}") from error


def _require_supported_format(raw: msgspec.Raw, level: int) -> None:
    """Raise `FormatTooNew` if an encoded header needs a feature level above `level`."""
    for header in msgspec.msgpack.decode(raw, type=list[dict[str, Any]]):
        written = header.get("format")
        if isinstance(written, int) and written > level:
            raise FormatTooNew("snapshot", written, level)
