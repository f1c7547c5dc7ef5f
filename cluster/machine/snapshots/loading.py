"""Loads a snapshot into a new state, rebuilds its indexes and timers, and verifies its digest."""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from operator import ge

import msgspec
from msgspec.structs import force_setattr

from garbagetruck.cluster.machine import lost_writes
from garbagetruck.cluster.machine.records import (
    UNRENEWED,
    Embargo,
    EndedLease,
    HolderKey,
    Lease,
    Resource,
    ResourceState,
    Session,
    Tombstone,
)
from garbagetruck.cluster.machine.records.codec import Unreadable
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.snapshots import chunk_format
from garbagetruck.cluster.machine.snapshots.chunk_format import NAMES, SCALARS, ChunkKind, Header, Row
from garbagetruck.cluster.machine.state import State, compute_digest
from garbagetruck.cluster.machine.state.indexes import TimerKey, TimerKind
from garbagetruck.cluster.machine.state.tables import PlainTable


def read(chunks: Iterable[bytes], level: int = LEVEL_NEWEST) -> tuple[Header, State]:
    """Load a snapshot, and return its header and state.

    Raises `Unreadable` if the snapshot is damaged or truncated, and `FormatTooNew` if it needs a feature level above
    `level`.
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
    header = chunk_format.decode_header(next(chunks, b""), level)
    state = State()
    load_header(state, header)
    tables = Loader(state)
    count = 1
    for chunk in chunks:
        kind, rows = chunk_format.decode_chunk(chunk, level)
        if kind == ChunkKind.END:
            chunk_format.require_chunk_count(rows, count)
            break
        tables.load(kind, rows)
        state.digest.flush_if_needed()
        count += 1
    else:
        raise Unreadable("the snapshot is truncated: its end marker is missing")
    tables.finish()
    require_digest(state, header)
    state.rebuild_delay_index()
    lost_writes.build_index(state)
    return header, state


def require_digest(state: State, header: Header) -> None:
    """Raise `Unreadable` unless the state's digest matches the digest in the snapshot's header."""
    if compute_digest(state) != header.digest:
        raise Unreadable("the snapshot's content does not match the digest in its header")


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
        """Load a chunk's rows into their table. Raises `Unreadable` if it is misplaced or its rows are inconsistent."""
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
        """Return the resource names and fencing tokens of the leases loaded so far, as two dicts for interning.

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
    if numbers[0] <= last or any(map(ge, numbers, successors, strict=False)):
        raise Unreadable("a snapshot's rows are not in the order of their creation")
