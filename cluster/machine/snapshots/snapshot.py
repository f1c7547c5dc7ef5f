"""Snapshots: writing the state as compressed chunks with checksums, and loading or inspecting those chunks.

The same format is used for local files, for followers that have fallen behind, and for backups in the storage. Each
chunk is self-contained. It has a 4-byte length and a 4-byte CRC32 of the compressed body (both big-endian), followed by
the body: `[kind, rows]` in MessagePack, compressed with zlib. The first chunk is the header. The last chunk is the end
marker, which contains the number of chunks before it.

Indexes and timers are not written, because they are rebuilt from the tables. The number of a chunk kind is never
reused, because old snapshots contain it. This module does no I/O.
"""

import struct
import types
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from itertools import accumulate, chain, islice
from operator import add, ge
from typing import Any, NamedTuple

import msgspec
from isal import isal_zlib
from msgspec.structs import force_setattr

from garbagetruck.cluster.machine.lost_writes import doubts, quarantine
from garbagetruck.cluster.machine.reads.queries import Holdings, Queries
from garbagetruck.cluster.machine.records import (
    HISTORY_MIB_DEFAULT,
    UNRENEWED,
    Bounds,
    Embargo,
    EndedLease,
    Event,
    FleetBrake,
    HolderKey,
    Keeping,
    LaterEntry,
    Lease,
    Quarantine,
    Resource,
    ResourceState,
    Session,
    Succession,
    TimeNote,
    Tombstone,
)
from garbagetruck.cluster.machine.records.codec import FormatTooNew, Unreadable
from garbagetruck.cluster.machine.records.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.state import State, compute_digest
from garbagetruck.cluster.machine.state.indexes import TimerKey, TimerKind
from garbagetruck.cluster.machine.state.tables import DIGEST_MASK, PlainTable


class ChunkKind(IntEnum):
    """The kinds of snapshot chunks that do not contain table rows. A table's chunks use the table's number as their
    kind.
    """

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
    """The feature level (the data format version) that a node must support to read this snapshot."""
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


# -- Chunks ------------------------------------------------------------------------------------------------------------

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


def read(chunks: Iterable[bytes], level: int = LEVEL_NEWEST) -> tuple[Header, State]:
    """Load a snapshot, and return its header and state.

    Raises `Unreadable` if the snapshot is damaged or truncated, and `FormatTooNew` if it needs a feature level (a data
    format version) above `level`.
    """
    chunks = iter(chunks)
    found = read_until_end_marker(chunks, level)
    for _ in chunks:
        raise Unreadable("the snapshot has extra data after its end marker")
    return found


def read_until_end_marker(chunks: Iterator[bytes], level: int = LEVEL_NEWEST) -> tuple[Header, State]:
    """Load one snapshot from the iterator, and return its header and state.

    Chunks after its end marker are not read.
    """
    header = decode_header(next(chunks, b""), level)
    state = State()
    load_header(state, header)
    tables = Loader(state)
    count = 1
    for chunk in chunks:
        kind, rows = decode_chunk(chunk, level)
        if kind == ChunkKind.END:
            require_chunk_count(rows, count)
            break
        tables.load(kind, rows)
        state.digest.flush_if_needed()
        count += 1
    else:
        raise Unreadable("the snapshot is truncated: its end marker is missing")
    tables.finish()
    require_digest(state, header)
    state.rebuild_delay_index()
    doubts.build_index(state)
    return header, state


def require_chunk_count(end: list[Row], count: int) -> None:
    """Raise `Unreadable` unless the rows of the end marker, `end`, state that the snapshot has `count` chunks."""
    if end != [count]:
        raise Unreadable(f"the snapshot has {count} chunks, but its end marker expects {end}")


def require_digest(state: State, header: Header) -> None:
    """Raise `Unreadable` unless the state's digest matches the digest in the snapshot's header."""
    if compute_digest(state) != header.digest:
        raise Unreadable("the snapshot's content does not match the digest in its header")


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
    """Raise `FormatTooNew` if an encoded header needs a feature level (a data format version) above `level`."""
    for header in msgspec.msgpack.decode(raw, type=list[dict[str, Any]]):
        written = header.get("format")
        if isinstance(written, int) and written > level:
            raise FormatTooNew("snapshot", written, level)


# -- Capturing ---------------------------------------------------------------------------------------------------------
# A capture reads the state as of one applied index, in parts, while the machine keeps applying entries. Data outside
# the tables is copied immediately. Tables are copy-on-write: `TableView` saves an unread row before its first change.
# The time to read a part therefore depends only on its rows, and the extra memory on the rows that change while unread.


RESOURCES_BYTES_MAX = CHUNK_BYTES_MAX // 4
"""The size in bytes at which a list of encoded resources is split into several snapshot chunks.

Without this limit, a few hundred of the largest resources would exceed `CHUNK_BYTES_MAX`, and make the chunk
unreadable.
"""
HOLDERS_PER_ROW_MAX = 100
"""The maximum number of holders in one snapshot row.

The limit is needed because a network outage can make the state list a million holders that have stopped renewing.
"""


class Part(NamedTuple):
    """The rows of one snapshot chunk, before encoding. The rows are immutable, so any thread may encode them."""

    kind: int
    rows: list[Row]

    def encoded(self) -> bytes:
        """Return this part encoded as a chunk.

        A thousand rows take 1 to 2 ms. Most of that time is spent in compression, which releases the GIL.
        """
        return encode_chunk(self.kind, self.rows)


class Capture:
    """A point-in-time snapshot of the state, which is read in parts while the state keeps changing.

    A state can have only one capture at a time. The caller must either read all parts or call `end`.
    """

    def __init__(self, state: State, applied_index: int, term: int) -> None:
        self._resources = state.resources
        self._tables = list(state.tables().values())
        self._views = deque((table, table.view()) for table in self._tables)
        copied = (
            Part(ChunkKind.HEADER, [build_header(state, applied_index, term)]),
            Part(
                ChunkKind.EXPIRED_HOLDERS,
                _split_holders_into_rows({name: each.items() for name, each in state.expired_holders.items()}),
            ),
            Part(ChunkKind.BRAKE_MISSING, _split_holders_into_rows(state.brake_missing)),
            Part(
                ChunkKind.RENEWERS,
                _split_holders_into_rows({name: each for name, each in state.renewers.items() if each}),
            ),
            Part(ChunkKind.EVENTS, [each.fields_to_write() for each in state.events]),
            Part(ChunkKind.FLEET_MISSING, list(state.fleet_missing)),
        )
        self._queued_parts = deque(copied)
        self._count = 0

    def part(self, rows_max: int = ROWS_PER_CHUNK_MAX) -> Part | None:
        """Return the next part of the snapshot, or None after the last. Call this on the event loop that applies
        entries.
        """
        while self._tables:
            part = self._read_next_part(rows_max)
            if part.rows:
                self._count += 1
                return part
        return None

    def __iter__(self) -> Iterator[bytes]:
        """Iterate over the remaining parts, encoded as chunks."""
        return (part.encoded() for part in iter(self.part, None))

    def end(self) -> None:
        """Stop capturing the snapshot, so that the tables no longer save the old versions of changed rows for it.

        This must be called if the snapshot is abandoned, and is harmless after the last part.
        """
        while self._tables:
            self._tables.pop().close_view()
        self._queued_parts.clear()
        self._views.clear()

    def _read_next_part(self, rows_max: int) -> Part:
        """Return the next part, which may have no rows if its table or list is exhausted."""
        if self._queued_parts:
            part = self._queued_parts.popleft()
            if len(part.rows) > rows_max:
                self._queued_parts.appendleft(Part(part.kind, part.rows[rows_max:]))
            return Part(part.kind, part.rows[:rows_max])
        if not self._views:
            self.end()
            return Part(ChunkKind.END, [self._count])
        table, view = self._views[0]
        kind = table.number
        rows_max = min(rows_max, table.ROWS_PER_PART_MAX or rows_max)
        rows = view.read(rows_max)
        if not table.VIEW_IS_WRITTEN:
            rows = [each.fields_to_write() for each in rows]
        if len(rows) < rows_max:
            self._views.popleft()
        if table is self._resources and sum(map(len, rows)) > RESOURCES_BYTES_MAX:
            first, *others = _split_by_bytes(rows)
            self._queued_parts.extend(Part(kind, some) for some in others)
            return Part(kind, first)
        return Part(kind, rows)


def _split_holders_into_rows(by_namespace: Mapping[str, Iterable[object]]) -> list[Row]:
    """Split each namespace's holders into rows of at most `HOLDERS_PER_ROW_MAX`.

    Every namespace gets at least one row, because an empty list of holders is also part of the state.
    """
    rows = []
    for name, each in by_namespace.items():
        holders = list(each)
        starts = range(0, max(1, len(holders)), HOLDERS_PER_ROW_MAX)
        rows += [(name, holders[start : start + HOLDERS_PER_ROW_MAX]) for start in starts]
    return rows


def _split_by_bytes(rows: list[Row]) -> list[list[Row]]:
    """Split encoded rows into consecutive lists, each no larger than `RESOURCES_BYTES_MAX` plus one row."""
    lists: dict[int, list[Row]] = {}
    for row, bytes_so_far in zip(rows, accumulate(map(len, rows)), strict=True):
        lists.setdefault(bytes_so_far // RESOURCES_BYTES_MAX, []).append(row)
    return list(lists.values())


def write(state: State, applied_index: int, term: int) -> Iterator[bytes]:
    """Yield the chunks of a snapshot. The state may change between chunks. Close the generator to stop early."""
    capture = Capture(state, applied_index, term)
    try:
        yield from capture
    finally:
        capture.end()


def build_header(state: State, applied_index: int, term: int) -> Header:
    """Build the snapshot header for the current state."""
    scalars = {name: getattr(state, name) for name in SCALARS}
    return Header(
        format=state.level_used, applied_index=applied_index, term=term, digest=compute_digest(state), **scalars
    )


# -- Loading -----------------------------------------------------------------------------------------------------------


class _OutlineOfCleanup(msgspec.Struct, array_like=True, gc=False):
    """A `CleanupSpec` of which only the target is decoded."""

    handler: msgspec.Raw
    parameters: msgspec.Raw
    target: str


class _Outline(msgspec.Struct, array_like=True, gc=False):
    """The first fields of a `Resource`, which are enough to index a live resource.

    Decoding only these fields takes half as long as decoding the whole resource.
    """

    namespace: str
    name: str
    generation: int
    state: ResourceState
    revision: int
    cleanup: _OutlineOfCleanup | None


_SHORTEST_WITH_STEPS = b"\xdc" + (Resource.__struct_fields__.index("steps") + 1).to_bytes(2)
"""The first bytes (the MessagePack array header) of the shortest encoded resource that has the field `steps`.

An encoded resource that sorts before these bytes has too few fields to include `steps`. Comparing with these bytes thus
tests for the field without decoding the resource.
"""
_decode_outline = msgspec.msgpack.Decoder(_Outline).decode
_decode_resource = msgspec.msgpack.Decoder(Resource).decode


def load_header(state: State, header: Header) -> None:
    """Copy the feature level and the scalar fields from a snapshot's header into the state."""
    state.raise_feature_level(header.format)
    for name in SCALARS:
        setattr(state, name, getattr(header, name))


class Loader:
    """Loads snapshot rows into a state's tables and indexes, and interns equal strings to save memory.

    The rows are untrusted, so do not use the state until its digest has been verified.
    """

    def __init__(self, state: State) -> None:
        self.state = state
        self._tables = {table.number: table for table in state.tables().values()}
        self._texts: dict[str, str] = {}
        """The interned namespace names, holder names and session ids."""
        self._lease_chunks: deque[tuple[Sequence[int], Sequence[str]]] = deque()
        """The fencing tokens and resource names of each loaded chunk of leases.

        To save memory, a loaded resource shares the token and name objects of its first lease. Resources are loaded in
        order of that token, so a chunk's entry is dropped once the loading has passed its highest token.
        """

    def load(self, kind: int, rows: list[Row]) -> None:
        """Load one chunk's rows into their table. Raises `Unreadable` if the chunk is misplaced or its rows are
        inconsistent.
        """
        state = self.state
        table = self._tables.get(kind)
        custom_loaders: dict[int, Callable[[list[Row]], None]] = {
            state.leases.number: self._load_leases,
            state.sessions.number: self._load_sessions,
            state.resources.number: self._load_resources,
            state.ended_leases.number: self._load_ended_leases,
            state.deletions.number: self._load_deletions,
            state.requests.number: state.requests.bulk_load,
            state.embargoes.number: self._load_embargoes,
            state.keeps.number: state.keeps.bulk_load,
            ChunkKind.EXPIRED_HOLDERS: self._load_expired_holders,
            ChunkKind.BRAKE_MISSING: self._load_brake_missing,
            ChunkKind.EVENTS: state.events.extend,
            ChunkKind.RENEWERS: self._load_renewers,
            ChunkKind.FLEET_MISSING: lambda missing: state.fleet_missing.update(dict.fromkeys(missing)),
        }
        if kind not in custom_loaders and table is None:
            raise Unreadable(f"the snapshot has an unexpected {NAMES[kind]} chunk")
        if not rows:
            raise Unreadable(f"the snapshot has a {NAMES[kind]} chunk without rows")
        if kind not in custom_loaders:
            assert isinstance(table, PlainTable), "a table without a custom loader must be a PlainTable"
            for row in rows:
                table.put(table.key_of(row), row)
            return
        try:
            custom_loaders[kind](rows)
        except ValueError as error:
            raise Unreadable(f"a snapshot contradicts itself: {error}") from error

    def finish(self) -> None:
        """Complete the indexes after the last chunk. Raises `Unreadable` if a target or request appears twice."""
        try:
            self.state.targets.finish_loading()
            self.state.requests.finish_loading()
            self.state.resources.finish_loading()
            self.state.keeps.finish_loading()
        except ValueError as error:
            raise Unreadable(f"a snapshot contradicts itself: {error}") from error

    def _load_leases(self, rows: list[Lease]) -> None:
        leases = self.state.leases
        intern = self._texts.setdefault
        tokens = [row.token for row in rows]
        _require_increasing_numbers(leases.last(), tokens)
        # Modifying the frozen rows is safe, because nothing else refers to them yet.
        for row in rows:
            force_setattr(row, "namespace", intern(row.namespace, row.namespace))
            force_setattr(row, "holder", intern(row.holder, row.holder))
            if row.session_id:
                force_setattr(row, "session_id", intern(row.session_id, row.session_id))
        _intern_lease_times(rows)
        leases.bulk_load([row.id for row in rows], tokens, rows)
        self._lease_chunks.append((tokens, [row.resource for row in rows]))
        _index_leases(self.state, rows)

    def _load_sessions(self, rows: list[Session]) -> None:
        sessions = self.state.sessions
        intern = self._texts.setdefault
        tokens = [row.token for row in rows]
        _require_increasing_numbers(sessions.last(), tokens)
        for row in rows:
            force_setattr(row, "namespace", intern(row.namespace, row.namespace))
            force_setattr(row, "holder", intern(row.holder, row.holder))
        sessions.bulk_load([intern(row.id, row.id) for row in rows], tokens, rows)
        for row in rows:
            self.state.index_session(row)

    def _load_resources(self, rows: list[msgspec.Raw]) -> None:
        """Load and index a chunk of resources.

        The rows stay encoded, because the in-memory table of resources uses the same encoding as a snapshot.
        """
        state = self.state
        intern = self._texts.setdefault
        encoded = [bytes(row) for row in rows]
        outlines, others = _decode_resource_rows(encoded)
        generations = [each.generation for each in outlines]
        _require_increasing_numbers(state.resources.last(), generations)
        names, numbers = self._build_intern_maps(generations)
        keys = [(intern(each.namespace, each.namespace), names.get(each.name, each.name)) for each in outlines]
        generations = [numbers.get(each, each) for each in generations]
        state.resources.bulk_load(keys, generations, encoded)
        owned = [(each.cleanup.target, each.generation) for each in outlines if each.cleanup is not None]
        for resource in others:
            owned += [(step.target, resource.generation) for step in resource.cleanups if step != resource.cleanup]
        if guests := {each.generation: each for each in others if each.is_guest}:
            owned = [(target, generation) for target, generation in owned if generation not in guests]
            for guest in guests.values():
                state.index_guest(guest)
        state.targets.bulk_load(owned)
        live: dict[str, list[int]] = defaultdict(list)
        for each, generation in zip(outlines, generations, strict=True):
            if each.state is ResourceState.LIVE:
                live[each.namespace].append(generation)
        state.index_resources(live, [each for each in others if each.state is not ResourceState.LIVE])
        for resource in others:
            state.schedule_hold_expiry(resource)

    def _build_intern_maps(self, generations: Sequence[int]) -> tuple[dict[str, str], dict[int, int]]:
        """Return the resource names and the fencing tokens of leases that were already loaded, as two dicts for
        interning.

        The dicts cover only the leases that may have created the resources with these `generations`.
        """
        names = dict[str, str]()
        numbers = dict[int, int]()
        while self._lease_chunks:
            oldest_tokens, _ = self._lease_chunks[0]
            if oldest_tokens[-1] >= generations[0]:
                break
            self._lease_chunks.popleft()
        for tokens, resources in self._lease_chunks:
            if tokens[0] > generations[-1]:
                break
            names.update(zip(resources, resources, strict=True))
            numbers.update(zip(tokens, tokens, strict=True))
        return names, numbers

    def _load_ended_leases(self, rows: list[EndedLease]) -> None:
        intern = self._texts.setdefault
        for row in rows:
            force_setattr(row, "namespace", intern(row.namespace, row.namespace))
            force_setattr(row, "holder", intern(row.holder, row.holder))
            self.state.ended_leases.put(row.id, row)

    def _load_deletions(self, rows: list[Tombstone]) -> None:
        """Load a chunk of the table of recent deletions.

        If the table of cleaned resources (`tombstones`) has an equal record, share that object to save memory.
        """
        _require_increasing_numbers(self.state.deletions.last(), [row.number for row in rows])
        for row in rows:
            known = self.state.tombstones.get((row.namespace, row.name))
            shared = known if known is not None and known == row else row
            self.state.deletions.put(row.number, shared)

    def _load_embargoes(self, rows: list[Embargo]) -> None:
        """Load a chunk of embargoes, and schedule their timers. The resources must already be loaded."""
        state = self.state
        for row in rows:
            key = (row.namespace, row.name)
            shares_target = any(state.embargoes.targets.owner(each) is not None for each in row.targets)
            if key in state.embargoes or (shares_target and not state.features.erasures):
                raise ValueError(
                    f"two embargoes (bans on new leases after a deletion) cover the same name or target: {row.target!r}"
                )
            state.embargoes.put(key, row)
            state.timers.schedule(row.until_ms, TimerKind.EMBARGO, key, row.namespace)
            if key not in state.resources:
                state.embargoes.mark_resource_removed(*key)

    def _load_expired_holders(self, rows: list[tuple[str, list[tuple[str, int]]]]) -> None:
        for name, recent in rows:
            self.state.expired_holders.setdefault(name, {}).update(recent)

    def _load_brake_missing(self, rows: list[tuple[str, list[str]]]) -> None:
        for name, missing in rows:
            self.state.brake_missing.setdefault(name, {}).update(dict.fromkeys(missing))

    def _load_renewers(self, rows: list[tuple[str, list[str]]]) -> None:
        """Load the holders that are known to renew their leases.

        Call this before loading the leases, because that step counts how many of these holders have a lease.
        """
        for name, renewers in rows:
            self.state.renewers.setdefault(name, {}).update(dict.fromkeys(renewers))


def _intern_lease_times(leases: Sequence[Lease]) -> None:
    """Make consecutive leases share one integer object for equal TTLs or times. Each shared integer saves 32 bytes."""
    ttl_ms = deadline_ms = created_ms = 0
    for lease in leases:
        if lease.ttl_ms != ttl_ms:
            ttl_ms = lease.ttl_ms
        if lease.deadline_ms != deadline_ms:
            deadline_ms = lease.deadline_ms
        if lease.created_ms != created_ms:
            created_ms = lease.created_ms
        force_setattr(lease, "ttl_ms", ttl_ms)
        force_setattr(lease, "deadline_ms", deadline_ms)
        force_setattr(lease, "created_ms", created_ms)


def _index_leases(state: State, leases: Sequence[Lease]) -> None:
    """Add many leases to the state's indexes, as `State.add_lease` does for one lease.

    The leases are grouped first, so that each holder, session and deadline is looked up only once.
    """
    by_holder: dict[HolderKey, list[str]] = {}
    by_session: dict[str, list[str]] = {}
    by_deadline: dict[tuple[str, int], list[TimerKey]] = {}
    by_namespace: dict[str, list[int]] = defaultdict(list)
    for lease in leases:
        by_namespace[lease.namespace].append(lease.token)
        by_holder.setdefault((lease.namespace, lease.holder), []).append(lease.id)
        if lease.session_id:
            by_session.setdefault(lease.session_id, []).append(lease.id)
        else:
            by_deadline.setdefault((lease.namespace, lease.deadline_ms), []).append(lease.id)
    unrenewed = Counter([(each.namespace, each.holder) for each in leases if each.renewal is UNRENEWED])
    for key, ids in by_holder.items():
        if state.leases_by_holder.extend(key, ids):
            state.holders.add(*key)
        if renewed := len(ids) - unrenewed.get(key, 0):
            state.update_renewed_count(*key, renewed)
    for namespace, tokens in by_namespace.items():
        state.lease_tokens.extend(namespace, tokens)
    for session_id, ids in by_session.items():
        state.leases_by_session.extend(session_id, ids)
    for (namespace, deadline_ms), keys in by_deadline.items():
        state.timers.schedule_all(deadline_ms + 1, TimerKind.LEASE, keys, namespace)


def _decode_resource_rows(rows: list[bytes]) -> tuple[list[_Outline], list[Resource]]:
    """Decode as much of each encoded resource as indexing needs. Return (leading fields of all, full records of some).

    A resource is decoded in full if it is not live, or if its row is long enough to include `steps`.
    """
    try:
        outlines = [_decode_outline(row) for row in rows]
        others = [
            _decode_resource(row)
            for each, row in zip(outlines, rows, strict=True)
            if each.state is not ResourceState.LIVE or row >= _SHORTEST_WITH_STEPS
        ]
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Unreadable(f"a resource cannot be decoded: {error}") from error
    if any((each.state is ResourceState.CLAIMED) != (each.claim is not None) for each in others):
        raise Unreadable("a resource in the snapshot is inconsistent: its state and its claim do not match")
    return outlines, others


def _require_increasing_numbers(last: int, numbers: list[int]) -> None:
    """Raise `Unreadable` unless `numbers` are strictly increasing and above `last`.

    The snapshot's digest cannot detect rows in the wrong order, because the digest is a sum of the rows' hashes.
    """
    if not numbers:
        return
    successors = islice(numbers, 1, None)
    if numbers[0] <= last or any(map(ge, numbers, successors)):
        raise Unreadable("a snapshot's rows are not in the order of their creation")


# -- Inspecting --------------------------------------------------------------------------------------------------------
# An inspection keeps only one chunk of table rows in memory at a time. It counts the rows, finds the longest TTLs, and
# verifies the digest, which is a sum over the rows. It cannot detect conflicts between chunks, such as two resources
# with the same name: only a full load does that.

NON_TABLE_KINDS = frozenset(
    {ChunkKind.EVENTS, ChunkKind.EXPIRED_HOLDERS, ChunkKind.BRAKE_MISSING, ChunkKind.FLEET_MISSING, ChunkKind.RENEWERS}
)
"""The kinds of chunks that must stay in memory until an `Inspection` has read the whole snapshot.

Their contribution to the state's hash cannot be computed row by row, unlike that of a table.
"""


class Inspection:
    """Verifies a snapshot and counts its contents, without loading the whole state into memory.

    Call `add` for each chunk, and then `finish`. The results are not verified until `finish` returns.
    """

    def __init__(self, level: int = LEVEL_NEWEST) -> None:
        """Create an inspection that accepts snapshots whose feature level (data format version) is at most `level`."""
        self._level = level
        self._rest = State()
        """A state with the snapshot's scalars and other non-table data. Its tables stay empty."""
        self._header: Header | None = None
        self._sum = 0
        self._seen = 0
        self._is_over = False
        self.holds = Holdings()
        """The counts of leases, resources and other records in the chunks that were added so far."""
        self.longest_ttls: dict[str, int] = {}
        """The longest TTL per namespace in the chunks added so far. It determines how long cleanups wait after a
        restore.
        """

    @property
    def header(self) -> Header:
        assert self._header is not None, "the first chunk must be added before the header is read"
        return self._header

    def add(self, chunk: bytes) -> None:
        """Inspect the next chunk.

        Raises `Unreadable` if the chunk is damaged, or `FormatTooNew` if its data format is too new.
        """
        if self._is_over:
            raise Unreadable("the snapshot has extra data after its end marker")
        if self._header is None:
            self._header = decode_header(chunk, self._level)
            load_header(self._rest, self._header)
            _strip_timers(self._rest)
        else:
            self._inspect_rows(*decode_chunk(chunk, self._level))
        self._seen += 1

    def finish(self) -> None:
        """Verify that the snapshot is complete and matches its digest. Raises `Unreadable` if it does not."""
        if not self._is_over:
            raise Unreadable("the snapshot is truncated: its end marker is missing")
        self._rest.digest.total = self._sum
        require_digest(self._rest, self.header)

    def _inspect_rows(self, kind: int, rows: list[Row]) -> None:
        if kind == ChunkKind.END:
            require_chunk_count(rows, self._seen)
            self._is_over = True
        elif kind in NON_TABLE_KINDS:
            Loader(self._rest).load(kind, rows)
        else:
            state = State()
            state.clock_ms = self.header.clock_ms
            Loader(state).load(kind, rows)
            self._add_to_totals(_strip_timers(state))

    def _add_to_totals(self, state: State) -> None:
        """Add one chunk's hash, TTLs and counts to the running totals. `state` contains only that chunk's rows."""
        self._sum = (self._sum + state.digest.value) & DIGEST_MASK
        self.longest_ttls = quarantine.longest_ttl_by_namespace(
            chain(self.longest_ttls.items(), quarantine.ttls_in_state(state))
        )
        self.holds = Holdings(*map(add, self.holds, Queries(state).count_totals()))


def _strip_timers(state: State) -> State:
    """Delete the state's timers and return the state. This breaks a reference cycle, so the state is freed without the
    GC.
    """
    del state.timers
    return state
