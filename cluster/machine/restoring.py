"""Restores: turn a recovered state into the first state of the next incarnation, which deletes nothing (I9).

The recovered state may lack the latest entries. Therefore:
- Tokens begin at `incarnation * 2^40`, above every token of an earlier incarnation.
- Every lease and session gets its full TTL again. Ended ones stay ended, and a late renewal is refused.
- All cleanups are paused until an operator resumes, and then wait out a quarantine (see `quarantine`).
- Whatever the state knows is in doubt, because its keep may be lost (see `doubts`).
- An open claim is void, and counts as an attempt. Its resource is not claimed again before its deadline.
- A cleanup that had begun does not take a later thing of its name for its own: see `cleanups.mark_restored`.
- Only the founding members are members, whatever other nodes have on their disks. Noted digests are dropped.

The request table stays, so a retry after the disaster is still one operation (I6). Holds, brakes, pauses and settings
stay, too. The clock continues from the last stamp.

A restore is pure and deterministic, but it is no operation: it happens between two logs.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import TypeVar

from isal import isal_zlib
from msgspec.structs import replace

from garbagetruck.base.batching import batched
from garbagetruck.cluster.machine import cleanups, doubts, kinds, migrations, overdue, quarantine, sentences, snapshot
from garbagetruck.cluster.machine.codec import FormatTooNew, Unreadable
from garbagetruck.cluster.machine.features import LEVEL_NEWEST, Features
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import (
    INCARNATION_MAX,
    TOKEN_COUNTER_BITS,
    EventType,
    LaterEntry,
    Lease,
    Resource,
    ResourceState,
    Restore,
    Session,
    Succession,
)
from garbagetruck.cluster.machine.snapshot import ChunkKind, Header
from garbagetruck.cluster.machine.state import State, lose_time_of_day
from garbagetruck.cluster.machine.tables import DeadlineTable

PROLONGED_AT_ONCE = 10_000

D = TypeVar("D", Lease, Session)


def begin_incarnation(state: State, succession: Succession) -> None:
    """Begin the next incarnation in `state`. Its number must be higher, and at most `INCARNATION_MAX`."""
    incarnation = succession.incarnation
    incarnation_id = succession.incarnation_id
    assert state.incarnation < incarnation <= INCARNATION_MAX, "a restored cluster has a higher incarnation"
    assert succession.members, "somebody begins it"
    state.use_level((Features.incarnation_ids if incarnation_id else Features.restores).level)
    for feature in Features.namespace_waits, Features.doubts:
        if min(each.feature_level for each in succession.members) >= feature.level:
            migrations.migrate(state, feature.level)  # the founder would adopt it at once anyway
    if state.features.target_keeps:
        last_token = (state.incarnation << TOKEN_COUNTER_BITS) + state.token_counter
        state.restores.put(incarnation, Restore(incarnation, state.clock_ms, last_token))
    state.incarnation = incarnation
    state.incarnation_id = incarnation_id
    state.token_counter = 0
    state.leader = ""
    for member_id in list(state.members):
        state.members.pop(member_id)
    for index in list(state.digest_notes):
        state.digest_notes.pop(index)
    for root_id in list(state.root_conflicts):
        state.root_conflicts.pop(root_id)
    for host in list(state.absent_hosts):  # it may have come back after the backup
        state.absent_hosts.pop(host)
    for member in succession.members:
        state.members.put(member.id, member)
    lose_time_of_day(state)
    state.emit(EventType.CLUSTER_RESTORED, detail=sentences.restored(incarnation, succession.source))
    claimed = _claimed(state)
    if state.features.lease_kinds:
        kinds.migrate_all(state)
    left_out = ((quarantine.CLUSTER, succession.left_out_ttl_ms), *succession.left_out_ttls)
    quarantine.begin(state, [each.claim for each in claimed if each.claim is not None], left_out)
    _prolong(state)
    for resource in claimed:
        cleanups.void(state, resource)
    cleanups.mark_restored(state)
    if state.features.doubts:
        doubts.begin(state, state.namespaces)
    _pause(state, succession.source)


def _claimed(state: State) -> list[Resource]:
    """The claimed resources, in order of creation."""
    claimed = (state.generations.after((name, ResourceState.CLAIMED), 0) for name in state.namespaces)
    return [state.resources.of_generation(each) for each in sorted(chain.from_iterable(claimed))]


def _prolong(state: State) -> None:
    """Restart all TTLs. The old timers fire early and find the new deadlines, except those of silent sessions."""
    overdue.reconsider(state, state.overdue)
    _restart_ttls(state.sessions, list(state.sessions), state.clock_ms)
    _restart_ttls(state.leases, [each.id for each in state.leases.values() if not each.session_id], state.clock_ms)


def _restart_ttls(table: DeadlineTable[str, D], ids: Sequence[str], clock_ms: int) -> None:
    """Restart the TTLs of these rows in slices, so that the table is never in memory twice."""
    for batch in batched(ids, PROLONGED_AT_ONCE):
        rows = [table[each] for each in batch]
        table.prolong({each.id: replace(each, deadline_ms=clock_ms + each.ttl_ms) for each in rows})


def _pause(state: State, source: str) -> None:
    assert state.quarantine is not None, "a restore begins one"
    before = state.cleanups_pause_reason if state.cleanups_paused else ""
    reason = sentences.paused_by_restore(state.incarnation, source, state.quarantine.wait_ms, before)
    state.cleanups_paused = True
    state.cleanups_pause_reason = reason
    state.emit(EventType.CLEANUPS_PAUSED, detail=reason)


# -- Snapshots with a succession ---------------------------------------------------------------------------------------
# The state may be large, so the restoring command does not load it. It writes the ingredients, and the node builds the
# state when it starts. The format is: a header with a `Succession`; the whole former snapshot; `LATER_ENTRIES` chunks;
# an end marker with the number of those chunks. The former snapshot may have this format itself.


def opening(former: Header, index: int, term: int, succession: Succession) -> bytes:
    """The first chunk, before those of `former`. The state will be the one after the entry at `index`."""
    written = succession.written()
    header = replace(former, format=Features.successions.level, applied_index=index, term=term, succession=written)
    return snapshot.frame(ChunkKind.HEADER, [header])


def later(entries: Sequence[LaterEntry]) -> bytes:
    """A chunk of entries that follow the former snapshot, by rising index."""
    return snapshot.frame(ChunkKind.LATER_ENTRIES, list(entries))


def closing(count: int) -> bytes:
    """The last chunk, after `count` chunks from `later`."""
    return snapshot.frame(ChunkKind.END, [count])


def read(chunks: Iterable[bytes], level: int = LEVEL_NEWEST) -> State:
    """Load a snapshot, with or without a succession. Raises `Unreadable` and `FormatTooNew`."""
    former, succession = read_former(chunks, level)
    if succession is not None:
        _succeed(former, succession)
    return former


def read_former(chunks: Iterable[bytes], level: int = LEVEL_NEWEST) -> tuple[State, Succession | None]:
    """Like `read`, but return the succession, if any, instead of applying it."""
    chunks = iter(chunks)
    found = _read_one(chunks, level)
    for _ in chunks:
        raise Unreadable("a snapshot goes on after its end marker")
    return found


def _read_one(chunks: Iterator[bytes], level: int) -> tuple[State, Succession | None]:
    first = next(chunks, b"")
    succession = snapshot.header_in(first, level).succession
    if succession is None:
        return snapshot.read_one(chain((first,), chunks), level)[1], None
    state, before = _read_one(chunks, level)
    if before is not None:
        _succeed(state, before)
    machine = Machine(state, level=level)
    for count, chunk in enumerate(chunks):
        kind, rows = snapshot.open_chunk(chunk, level)
        if kind == ChunkKind.END:
            snapshot.require_all(rows, count)
            return state, succession
        if kind != ChunkKind.LATER_ENTRIES:
            raise Unreadable(f"{snapshot.NAMES[kind]} chunk found where log entries must follow a snapshot")
        for entry in rows:
            _apply(machine, entry)
    raise Unreadable("a snapshot is cut short")


def _apply(machine: Machine, entry: LaterEntry) -> None:
    if entry.skipped is not None:
        machine.skip(entry.index, entry.skipped)
        return
    try:
        machine.apply(entry.payload)
    except (FormatTooNew, MemoryError):  # neither is the entry's fault: to skip it would lose what it did
        raise
    except Exception as error:
        known_as = f"{entry.index}:{isal_zlib.crc32(entry.payload):08x}"
        raise Unreadable(
            f"entry {known_as} behind it cannot be applied ({error!r}); restore once more with it in node.skip_entries"
        ) from error


def _succeed(state: State, succession: Succession) -> None:
    if not state.cluster_id or succession.incarnation <= state.incarnation:
        raise Unreadable(
            f"incarnation {succession.incarnation} cannot follow {state.incarnation} of {state.cluster_id!r}"
        )
    begin_incarnation(state, succession)
