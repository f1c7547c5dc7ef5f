"""Snapshots: capture a state as checksummed, compressed chunks; load or inspect them.

Local files, followers that are behind, and storage all use one format. Each chunk is self-contained: 4 bytes length, 4
bytes CRC32 (both big-endian, of the compressed body), then the zlib body, `[kind, rows]` in msgpack. The first chunk is
the header. The last is the end marker, with the number of chunks before it.

Indexes and timers are not written: they follow from the tables. A kind's number is never reused, because old
snapshots contain it. This module does no I/O.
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

from garbagetruck.cluster.machine import doubts, quarantine
from garbagetruck.cluster.machine.codec import FormatTooNew, Unreadable
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.indexes import TimerKey, TimerKind
from garbagetruck.cluster.machine.model import (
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
from garbagetruck.cluster.machine.queries import Holdings, Queries
from garbagetruck.cluster.machine.state import State, digest_of
from garbagetruck.cluster.machine.tables import DIGEST_MASK, PlainTable


class ChunkKind(IntEnum):
    """What a chunk holds, unless it holds rows of a table. Then its kind is the table's number."""

    HEADER = 0
    EXPIRED_HOLDERS = 11
    BRAKE_MISSING = 12
    EVENTS = 13
    FLEET_MISSING = 21
    LATER_ENTRIES = 40
    RENEWERS = 50
    END = 99


class Header(msgspec.Struct, frozen=True):
    """The snapshot's position and the state's scalars. Fields are named, so a later version may add some."""

    format: int
    """The feature level that its content needs."""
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
    """If set, another snapshot follows, from which the next incarnation begins: see `restoring`."""
    time_notes: tuple[TimeNote, ...] = ()
    history_mib_max: int = HISTORY_MIB_DEFAULT
    keeping: Keeping | None = None


SCALARS = frozenset(Header.__struct_fields__) - {"format", "applied_index", "term", "digest", "succession"}
"""The fields that `State` has under the same names."""

Row = Any  # a row's type is its chunk's kind; it is checked when decoded
_TABLES = State().tables()
NAMES = {each.value: each.name for each in ChunkKind} | {table.number: name.upper() for name, table in _TABLES.items()}
"""Every kind of chunk."""
assert len(NAMES) == len(ChunkKind) + len(_TABLES), "each kind of chunk has a number of its own"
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


# -- Chunks ------------------------------------------------------------------------------------------------------------

ROWS_PER_CHUNK_MAX = 1_000
CHUNK_BYTES_MAX = 64 * 1024 * 1024
COMPRESSION_LEVEL = 1
PREFIX = struct.Struct(">II")

_NotCompressed: type[Exception] = isal_zlib.error  # type: ignore[assignment]  # its types call the class an instance
_encoder = msgspec.msgpack.Encoder()
_kind_decoder = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])
_row_decoders: dict[int, msgspec.msgpack.Decoder[list[Row]]] = {
    kind: msgspec.msgpack.Decoder(types.GenericAlias(list, (row_type,))) for kind, row_type in ROW_TYPES.items()
}


def frame(kind: int, rows: list[Row]) -> bytes:
    plain = _encoder.encode((int(kind), rows))
    assert len(plain) <= CHUNK_BYTES_MAX, f"{NAMES[kind]}: the log would be cut behind a snapshot that nobody can read"
    body = isal_zlib.compress(plain, COMPRESSION_LEVEL)
    return PREFIX.pack(len(body), isal_zlib.crc32(body)) + body


def read(chunks: Iterable[bytes], level: int = LEVEL_NEWEST) -> tuple[Header, State]:
    """Load a state. Raises `Unreadable` if it is damaged or cut short, `FormatTooNew` for a later format."""
    chunks = iter(chunks)
    found = read_one(chunks, level)
    for _ in chunks:
        raise Unreadable("a snapshot goes on after its end marker")
    return found


def read_one(chunks: Iterator[bytes], level: int = LEVEL_NEWEST) -> tuple[Header, State]:
    """Like `read`, but leave the chunks after the end marker in the iterator."""
    header = header_in(next(chunks, b""), level)
    state = State()
    load_header(state, header)
    tables = Loader(state)
    count = 1
    for chunk in chunks:
        kind, rows = open_chunk(chunk, level)
        if kind == ChunkKind.END:
            require_all(rows, count)
            break
        tables.load(kind, rows)
        state.digest.keep_up()
        count += 1
    else:
        raise Unreadable("a snapshot is cut short")
    tables.finish()
    require_digest(state, header)
    state.index_delays()
    doubts.index(state)
    return header, state


def require_all(end: list[Row], count: int) -> None:
    """Raises `Unreadable` unless the end marker counts `count` chunks."""
    if end != [count]:
        raise Unreadable(f"a snapshot of {end} chunks has {count}")


def require_digest(state: State, header: Header) -> None:
    """Raises `Unreadable` unless it is the state that the header was written for."""
    if digest_of(state) != header.digest:
        raise Unreadable("a snapshot's content does not have the digest that its header tells")


def header_in(chunk: bytes, level: int = LEVEL_NEWEST) -> Header:
    """The header, from the first chunk. Raises `Unreadable` and `FormatTooNew`."""
    kind, rows = open_chunk(chunk, level)
    if kind != ChunkKind.HEADER:
        raise Unreadable("a snapshot begins with its header")
    if len(rows) != 1:
        raise Unreadable(f"a snapshot has one header, not {len(rows)}")
    header: Header = rows[0]
    return header


def open_chunk(chunk: bytes, level: int) -> tuple[int, list[Row]]:
    if len(chunk) < PREFIX.size:
        raise Unreadable("a chunk is shorter than its prefix")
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
            _refuse_newer(raw, level)
        if kind not in NAMES:
            raise Unreadable(f"a chunk cannot be decoded: there is no kind {kind}")
        return kind, _row_decoders[kind].decode(raw)
    except (_NotCompressed, msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Unreadable(f"a chunk cannot be decoded: {error}") from error


def _refuse_newer(raw: msgspec.Raw, level: int) -> None:
    for header in msgspec.msgpack.decode(raw, type=list[dict[str, Any]]):
        written = header.get("format")
        if isinstance(written, int) and written > level:
            raise FormatTooNew("snapshot", written, level)


# -- Capturing ---------------------------------------------------------------------------------------------------------
# A capture reads the state of one applied index in parts, while the machine keeps applying. What is no table is copied
# at once. In a table, an unread row is set aside at its first change (`TableView`). So a part costs only its rows, and
# memory grows with the rows that changed before they were read.


RESOURCES_BYTES_MAX = CHUNK_BYTES_MAX // 4
"""Bytes of resources in one part. A few hundred of the largest would exceed `CHUNK_BYTES_MAX`, and be unreadable."""
HOLDERS_PER_ROW_MAX = 100
"""A network cut can take a million holders from one namespace."""


class Part(NamedTuple):
    """Some rows of a snapshot. They are immutable, so any thread may encode them."""

    kind: int
    rows: list[Row]

    def encoded(self) -> bytes:
        """Encode a chunk. A thousand rows take a millisecond or two, mostly in compression, which frees the GIL."""
        return frame(self.kind, self.rows)


class Capture:
    """A snapshot of the moment of its creation; one at a time for each state. Take all its parts, or call `end`."""

    def __init__(self, state: State, applied_index: int, term: int) -> None:
        self._resources = state.resources
        self._tables = list(state.tables().values())
        self._views = deque((table, table.view()) for table in self._tables)
        copied = (
            Part(ChunkKind.HEADER, [header_of(state, applied_index, term)]),
            Part(
                ChunkKind.EXPIRED_HOLDERS,
                _holder_rows({name: each.items() for name, each in state.expired_holders.items()}),
            ),
            Part(ChunkKind.BRAKE_MISSING, _holder_rows(state.brake_missing)),
            Part(ChunkKind.RENEWERS, _holder_rows({name: each for name, each in state.renewers.items() if each})),
            Part(ChunkKind.EVENTS, [each.written() for each in state.events]),
            Part(ChunkKind.FLEET_MISSING, list(state.fleet_missing)),
        )
        self._small = deque(copied)
        self._count = 0

    def part(self, rows_max: int = ROWS_PER_CHUNK_MAX) -> Part | None:
        """The next part, or None after the last. Call it on the loop that applies."""
        while self._tables:
            part = self._next(rows_max)
            if part.rows:
                self._count += 1
                return part
        return None

    def __iter__(self) -> Iterator[bytes]:
        """The chunks that are left."""
        return (part.encoded() for part in iter(self.part, None))

    def end(self) -> None:
        """Stop setting rows aside. Needed when the capture is abandoned; harmless otherwise."""
        while self._tables:
            self._tables.pop().forget_view()
        self._small.clear()
        self._views.clear()

    def _next(self, rows_max: int) -> Part:
        """The next part, which may be empty at the end of a kind."""
        if self._small:
            part = self._small.popleft()
            if len(part.rows) > rows_max:
                self._small.appendleft(Part(part.kind, part.rows[rows_max:]))
            return Part(part.kind, part.rows[:rows_max])
        if not self._views:
            self.end()
            return Part(ChunkKind.END, [self._count])
        table, view = self._views[0]
        kind = table.number
        rows_max = min(rows_max, table.ROWS_PER_PART_MAX or rows_max)
        rows = view.read(rows_max)
        if not table.VIEW_IS_WRITTEN:
            rows = [each.written() for each in rows]
        if len(rows) < rows_max:
            self._views.popleft()
        if table is self._resources and sum(map(len, rows)) > RESOURCES_BYTES_MAX:
            first, *others = _split_by_bytes(rows)
            self._small.extend(Part(kind, some) for some in others)
            return Part(kind, first)
        return Part(kind, rows)


def _holder_rows(by_namespace: Mapping[str, Iterable[object]]) -> list[Row]:
    """Split holders into rows. Each namespace gets at least one, because an empty list is part of the state, too."""
    rows = []
    for name, each in by_namespace.items():
        holders = list(each)
        starts = range(0, max(1, len(holders)), HOLDERS_PER_ROW_MAX)
        rows += [(name, holders[start : start + HOLDERS_PER_ROW_MAX]) for start in starts]
    return rows


def _split_by_bytes(rows: list[Row]) -> list[list[Row]]:
    """Split encoded rows, in order, into lists of at most `RESOURCES_BYTES_MAX` plus one row."""
    lists: dict[int, list[Row]] = {}
    for row, bytes_so_far in zip(rows, accumulate(map(len, rows)), strict=True):
        lists.setdefault(bytes_so_far // RESOURCES_BYTES_MAX, []).append(row)
    return list(lists.values())


def write(state: State, applied_index: int, term: int) -> Iterator[bytes]:
    """Yield a snapshot's chunks. The state may change meanwhile. Call `close` to stop early."""
    capture = Capture(state, applied_index, term)
    try:
        yield from capture
    finally:
        capture.end()


def header_of(state: State, applied_index: int, term: int) -> Header:
    scalars = {name: getattr(state, name) for name in SCALARS}
    return Header(format=state.level_used, applied_index=applied_index, term=term, digest=digest_of(state), **scalars)


# -- Loading -----------------------------------------------------------------------------------------------------------


class _OutlineOfCleanup(msgspec.Struct, array_like=True, gc=False):
    handler: msgspec.Raw
    parameters: msgspec.Raw
    target: str


class _Outline(msgspec.Struct, array_like=True, gc=False):
    """The leading fields of a `Resource`, which suffice to index a live one. They decode in half the time."""

    namespace: str
    name: str
    generation: int
    state: ResourceState
    revision: int
    cleanup: _OutlineOfCleanup | None


_SHORTEST_WITH_STEPS = b"\xdc" + (Resource.__struct_fields__.index("steps") + 1).to_bytes(2)
"""How MessagePack begins a row that ends with `steps`. A longer row sorts after it, and a shorter one before."""
_decode_outline = msgspec.msgpack.Decoder(_Outline).decode
_decode_resource = msgspec.msgpack.Decoder(Resource).decode


def load_header(state: State, header: Header) -> None:
    state.use_level(header.format)
    for name in SCALARS:
        setattr(state, name, getattr(header, name))


class Loader:
    """Puts rows into the tables and indexes of one state. Records share equal strings.

    The rows are untrusted: do not rely on the state before its digest is checked.
    """

    def __init__(self, state: State) -> None:
        self.state = state
        self._tables = {table.number: table for table in state.tables().values()}
        self._texts: dict[str, str] = {}
        """Interned names of namespaces, holders and sessions."""
        self._lease_chunks: deque[tuple[Sequence[int], Sequence[str]]] = deque()
        """Each lease chunk's tokens and resource names, so that a resource can share both objects with its first lease.
        A chunk is dropped once the loaded resources have passed it.
        """

    def load(self, kind: int, rows: list[Row]) -> None:
        """Put one chunk's rows into their table. Raises `Unreadable` for misplaced or inconsistent rows."""
        state = self.state
        table = self._tables.get(kind)
        special: dict[int, Callable[[list[Row]], None]] = {
            state.leases.number: self._load_leases,
            state.sessions.number: self._load_sessions,
            state.resources.number: self._load_resources,
            state.ended_leases.number: self._load_ended_leases,
            state.deletions.number: self._load_deletions,
            state.requests.number: state.requests.fill,
            state.embargoes.number: self._load_embargoes,
            state.keeps.number: state.keeps.fill,
            ChunkKind.EXPIRED_HOLDERS: self._load_expired_holders,
            ChunkKind.BRAKE_MISSING: self._load_brake_missing,
            ChunkKind.EVENTS: state.events.extend,
            ChunkKind.RENEWERS: self._load_renewers,
            ChunkKind.FLEET_MISSING: lambda missing: state.fleet_missing.update(dict.fromkeys(missing)),
        }
        if kind not in special and table is None:
            raise Unreadable(f"a second {NAMES[kind]} chunk")
        if not rows:
            raise Unreadable(f"a {NAMES[kind]} chunk without rows")
        if kind not in special:
            assert isinstance(table, PlainTable), "a table of another class has a loader of its own"
            for row in rows:
                table.put(table.key_of(row), row)
            return
        try:
            special[kind](rows)
        except ValueError as error:
            raise Unreadable(f"a snapshot contradicts itself: {error}") from error

    def finish(self) -> None:
        """Finish after the last row. Raises `Unreadable` for duplicate targets or requests."""
        try:
            self.state.targets.settle()
            self.state.requests.settle()
            self.state.resources.settle()
            self.state.keeps.settle()
        except ValueError as error:
            raise Unreadable(f"a snapshot contradicts itself: {error}") from error

    def _load_leases(self, rows: list[Lease]) -> None:
        leases = self.state.leases
        share = self._texts.setdefault
        tokens = [row.token for row in rows]
        _check_rising(leases.last(), tokens)
        for row in rows:
            force_setattr(row, "namespace", share(row.namespace, row.namespace))  # the row is not shared yet
            force_setattr(row, "holder", share(row.holder, row.holder))
            if row.session_id:
                force_setattr(row, "session_id", share(row.session_id, row.session_id))
        _share_times(rows)
        leases.fill([row.id for row in rows], tokens, rows)
        self._lease_chunks.append((tokens, [row.resource for row in rows]))
        _index_leases(self.state, rows)

    def _load_sessions(self, rows: list[Session]) -> None:
        sessions = self.state.sessions
        share = self._texts.setdefault
        tokens = [row.token for row in rows]
        _check_rising(sessions.last(), tokens)
        for row in rows:
            force_setattr(row, "namespace", share(row.namespace, row.namespace))
            force_setattr(row, "holder", share(row.holder, row.holder))
        sessions.fill([share(row.id, row.id) for row in rows], tokens, rows)
        for row in rows:
            self.state.index_session(row)

    def _load_resources(self, rows: list[msgspec.Raw]) -> None:
        """The rows stay encoded: the table holds the same bytes as a snapshot."""
        state = self.state
        share = self._texts.setdefault
        encoded = [bytes(row) for row in rows]
        outlines, others = _outlined(encoded)
        generations = [each.generation for each in outlines]
        _check_rising(state.resources.last(), generations)
        names, numbers = self._known_between(generations)
        keys = [(share(each.namespace, each.namespace), names.get(each.name, each.name)) for each in outlines]
        generations = [numbers.get(each, each) for each in generations]
        state.resources.fill(keys, generations, encoded)
        owned = [(each.cleanup.target, each.generation) for each in outlines if each.cleanup is not None]
        owned += [(step.target, each.generation) for each in others for step in each.cleanups if step != each.cleanup]
        state.targets.fill(owned)
        live: dict[str, list[int]] = defaultdict(list)
        for each, generation in zip(outlines, generations, strict=True):
            if each.state is ResourceState.LIVE:
                live[each.namespace].append(generation)
        state.index_resources(live, [each for each in others if each.state is not ResourceState.LIVE])
        for resource in others:
            state.schedule_hold(resource)

    def _known_between(self, generations: Sequence[int]) -> tuple[dict[str, str], dict[int, int]]:
        """Interning maps of the resource names and tokens of the leases in this range."""
        names = dict[str, str]()
        numbers = dict[int, int]()
        while self._lease_chunks and self._lease_chunks[0][0][-1] < generations[0]:
            self._lease_chunks.popleft()
        for tokens, resources in self._lease_chunks:
            if tokens[0] > generations[-1]:
                break
            names.update(zip(resources, resources, strict=True))
            numbers.update(zip(tokens, tokens, strict=True))
        return names, numbers

    def _load_ended_leases(self, rows: list[EndedLease]) -> None:
        share = self._texts.setdefault
        for row in rows:
            force_setattr(row, "namespace", share(row.namespace, row.namespace))
            force_setattr(row, "holder", share(row.holder, row.holder))
            self.state.ended_leases.put(row.id, row)

    def _load_deletions(self, rows: list[Tombstone]) -> None:
        """Runs after the tombstones, so that both tables can share their equal rows."""
        _check_rising(self.state.deletions.last(), [row.number for row in rows])
        for row in rows:
            known = self.state.tombstones.get((row.namespace, row.name))
            self.state.deletions.put(row.number, known if known is not None and known == row else row)

    def _load_embargoes(self, rows: list[Embargo]) -> None:
        """Runs after the resources, which come earlier in a snapshot."""
        state = self.state
        for row in rows:
            key = (row.namespace, row.name)
            if key in state.embargoes or any(state.embargoes.targets.owner(each) is not None for each in row.targets):
                raise ValueError(f"two embargoes are on {row.target!r}")
            state.embargoes.put(key, row)
            state.timers.schedule(row.until_ms, TimerKind.EMBARGO, key, row.namespace)
            if key not in state.resources:
                state.embargoes.outlive(*key)

    def _load_expired_holders(self, rows: list[tuple[str, list[tuple[str, int]]]]) -> None:
        for name, recent in rows:
            self.state.expired_holders.setdefault(name, {}).update(recent)

    def _load_brake_missing(self, rows: list[tuple[str, list[str]]]) -> None:
        for name, missing in rows:
            self.state.brake_missing.setdefault(name, {}).update(dict.fromkeys(missing))

    def _load_renewers(self, rows: list[tuple[str, list[str]]]) -> None:
        """They come before the leases, whose loader counts those that hold one."""
        for name, renewers in rows:
            self.state.renewers.setdefault(name, {}).update(dict.fromkeys(renewers))


def _share_times(leases: Sequence[Lease]) -> None:
    """Let neighbouring leases share equal integers, which take 32 bytes each."""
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
    """Bulk indexing as in `State.add_lease`, with one lookup for each holder, session and deadline."""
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
            state.count_renewed(*key, renewed)
    for namespace, tokens in by_namespace.items():
        state.lease_tokens.extend(namespace, tokens)
    for session_id, ids in by_session.items():
        state.leases_by_session.extend(session_id, ids)
    for (namespace, deadline_ms), keys in by_deadline.items():
        state.timers.schedule_all(deadline_ms + 1, TimerKind.LEASE, keys, namespace)


def _outlined(rows: list[bytes]) -> tuple[list[_Outline], list[Resource]]:
    """Decode an outline of every row, and the whole record of each resource that is not live or has later fields."""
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
        raise Unreadable("a resource is claimed without a claim, or has one without being claimed")
    return outlines, others


def _check_rising(last: int, numbers: list[int]) -> None:
    """Check the order, which the digest cannot: it is a sum."""
    if numbers and (numbers[0] <= last or any(map(ge, numbers, islice(numbers, 1, None)))):
        raise Unreadable("a snapshot's rows are not in the order of their creation")


# -- Inspecting --------------------------------------------------------------------------------------------------------
# An inspection holds one chunk in memory at a time. It counts the rows, finds the longest TTL, and checks the digest,
# which is a sum over rows. Only loading finds conflicts between chunks, such as two resources of one name.

BESIDE_TABLES = frozenset(
    {ChunkKind.EVENTS, ChunkKind.EXPIRED_HOLDERS, ChunkKind.BRAKE_MISSING, ChunkKind.FLEET_MISSING, ChunkKind.RENEWERS}
)
"""Kinds that stay in memory until the end, because they are not summed row by row."""


class Inspection:
    """Call `add` for each chunk, then `finish`. The results are unverified until then."""

    def __init__(self, level: int = LEVEL_NEWEST) -> None:
        """`level` is the highest feature level whose content is read."""
        self._level = level
        self._rest = State()
        """The state without its tables."""
        self._header: Header | None = None
        self._sum = 0
        self._seen = 0
        self._is_over = False
        self.holds = Holdings()
        """Counts over the chunks added so far."""
        self.longest_ttls: dict[str, int] = {}
        """The `quarantine.longest` of the chunks added so far."""

    @property
    def header(self) -> Header:
        assert self._header is not None, "there was no chunk yet"
        return self._header

    def add(self, chunk: bytes) -> None:
        """Raises `Unreadable` and `FormatTooNew`."""
        if self._is_over:
            raise Unreadable("a snapshot goes on after its end marker")
        if self._header is None:
            self._header = header_in(chunk, self._level)
            load_header(self._rest, self._header)
            _without_timers(self._rest)
        else:
            self._look_into(*open_chunk(chunk, self._level))
        self._seen += 1

    def finish(self) -> None:
        """Verify the whole. Raises `Unreadable`."""
        if not self._is_over:
            raise Unreadable("a snapshot is cut short")
        self._rest.digest.total = self._sum
        require_digest(self._rest, self.header)

    def _look_into(self, kind: int, rows: list[Row]) -> None:
        if kind == ChunkKind.END:
            require_all(rows, self._seen)
            self._is_over = True
        elif kind in BESIDE_TABLES:
            Loader(self._rest).load(kind, rows)
        else:
            state = State()
            state.clock_ms = self.header.clock_ms
            Loader(state).load(kind, rows)
            self._count(_without_timers(state))

    def _count(self, state: State) -> None:
        """`state` has the rows of one chunk."""
        self._sum = (self._sum + state.digest.value) & DIGEST_MASK
        self.longest_ttls = quarantine.longest(chain(self.longest_ttls.items(), quarantine.ttls_in(state)))
        self.holds = Holdings(*map(add, self.holds, Queries(state).holdings()))


def _without_timers(state: State) -> State:
    """Break the state's reference cycle through its timers, so that it is freed without Python's collector."""
    del state.timers
    return state
