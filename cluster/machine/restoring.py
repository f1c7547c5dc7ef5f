"""Restoring from a backup: turns the recovered state into the first state of the cluster's next incarnation.

The restore itself deletes nothing (I9). The recovered state may lack the latest log entries, so the restore takes these
precautions:

- Fencing tokens begin at `incarnation * 2^40`, above every token of an earlier incarnation.
- Every active lease and session gets its full TTL again. Ended ones stay ended, and a late renewal is refused.
- All cleanups are paused until an operator resumes them. They then wait for lost holders (see
  `lost_writes/quarantine.py`).
- Every recovered resource is marked as "in doubt", because a request to keep it may have been lost (see
  `lost_writes/doubts.py`). This needs the feature `doubts`.
- An open claim is cancelled, and counts as an attempt. Its resource is not claimed again before the claim's deadline.
- A cleanup that had begun must not delete a newer thing of the same name (see `cleaning/restored.py`).
- The membership is replaced by the founding members, whatever other nodes have on their disks.
- The digests that were recorded for comparison between nodes are dropped.

The request table is preserved, so a request that is retried after the restore is still applied only once (I6). Holds,
brakes, pauses and settings are also preserved. Cluster time continues from the last entry's timestamp.

A restore is pure and deterministic. It is not an operation in the log: it happens between the old log and the new one.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched, chain

from isal import isal_zlib
from msgspec.structs import replace

from garbagetruck.cluster.machine import cleaning, holders, lost_writes, migrations, snapshots
from garbagetruck.cluster.machine.lost_writes import lost_ttls
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import (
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
    sentences,
)
from garbagetruck.cluster.machine.records.codec import FormatTooNew, Unreadable
from garbagetruck.cluster.machine.records.features import Features
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.snapshots import chunk_format
from garbagetruck.cluster.machine.snapshots.chunk_format import ChunkKind, Header
from garbagetruck.cluster.machine.state import State, kinds, mark_wall_clock_time_unknown
from garbagetruck.cluster.machine.state.tables import DeadlineTable

TTL_RESTART_BATCH_SIZE = 10_000


def begin_incarnation(state: State, succession: Succession) -> None:
    """Modify a state that was recovered from a backup, so that the restored cluster can start from it.

    The incarnation number in `succession` must be higher than the state's, and at most `INCARNATION_MAX`.
    """
    incarnation = succession.incarnation
    incarnation_id = succession.incarnation_id
    assert state.incarnation < incarnation <= INCARNATION_MAX, "a restored cluster must have a higher incarnation"
    assert succession.members, "a restored cluster must have at least one founding member"
    state.raise_feature_level((Features.incarnation_ids if incarnation_id else Features.restores).level)
    for feature in Features.namespace_waits, Features.doubts:
        if min(each.feature_level for each in succession.members) >= feature.level:
            migrations.migrate(state, feature.level)  # The first leader would enable this feature level anyway.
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
    for host in list(state.absent_hosts):  # An absent host may have reconnected after the backup was taken.
        state.absent_hosts.pop(host)
    for member in succession.members:
        state.members.put(member.id, member)
    mark_wall_clock_time_unknown(state)
    state.emit(EventType.CLUSTER_RESTORED, detail=sentences.describe_restored(incarnation, succession.source))
    claimed = _list_claimed_resources(state)
    if state.features.lease_kinds:
        kinds.store_kinds_of_legacy_leases(state)
    left_out = ((lost_ttls.CLUSTER, succession.left_out_ttl_ms), *succession.left_out_ttls)
    lost_writes.set_waits_after_restore(state, [each.claim for each in claimed if each.claim is not None], left_out)
    _restart_all_ttls(state)
    for resource in claimed:
        cleaning.cancel_claim_after_restore(state, resource)
    cleaning.mark_restored(state)
    if state.features.doubts:
        lost_writes.put_namespaces_in_doubt(state, state.namespaces)
    _pause_cleanups(state, succession.source)


def _list_claimed_resources(state: State) -> list[Resource]:
    """Return the claimed resources of all namespaces, in order of creation."""
    claimed = (state.generations.after((name, ResourceState.CLAIMED), 0) for name in state.namespaces)
    return [state.resources.get_by_generation(each) for each in sorted(chain.from_iterable(claimed))]


def _restart_all_ttls(state: State) -> None:
    """Give every session, and every lease without a session, its full TTL again.

    The expiry checks that are already scheduled are left in place: they run early, and are then rescheduled for the new
    deadlines. Only sessions that had missed their heartbeats need a new check.
    """
    holders.cap_deadlines_at_ttl(state, state.overdue)
    _restart_ttls(state.sessions, list(state.sessions), state.clock_ms)
    _restart_ttls(state.leases, [each.id for each in state.leases.values() if not each.session_id], state.clock_ms)


def _restart_ttls[D: (Lease, Session)](table: DeadlineTable[str, D], ids: Sequence[str], clock_ms: int) -> None:
    """Restart the TTLs of the given leases or sessions.

    They are updated in slices, to avoid copying the whole table.
    """
    for batch in batched(ids, TTL_RESTART_BATCH_SIZE):
        rows = [table[each] for each in batch]
        table.prolong({each.id: replace(each, deadline_ms=clock_ms + each.ttl_ms) for each in rows})


def _pause_cleanups(state: State, source: str) -> None:
    """Pause all cleanups, with a reason that names the restore and includes the reason of any earlier pause."""
    assert state.quarantine is not None, "the wait after the restore (the quarantine) must have begun"
    before = state.cleanups_pause_reason if state.cleanups_paused else ""
    reason = sentences.describe_paused_by_restore(state.incarnation, source, state.quarantine.wait_ms, before)
    state.cleanups_paused = True
    state.cleanups_pause_reason = reason
    state.emit(EventType.CLEANUPS_PAUSED, detail=reason)


# -- Snapshots with a succession ---------------------------------------------------------------------------------------
# The restore command does not load the state, which may be large. Instead it writes a snapshot with a `Succession`,
# from which the node builds the state when it starts. The format is:
#
# 1. A header that contains the `Succession`.
# 2. The whole snapshot from the backup, called the former snapshot. It may have this format itself.
# 3. `LATER_ENTRIES` chunks, with the log entries that follow the former snapshot.
# 4. An end marker with the number of `LATER_ENTRIES` chunks.


def encode_header(former: Header, index: int, term: int, succession: Succession) -> bytes:
    """Encode the header chunk of a restored snapshot, which precedes the chunks of the backup's snapshot.

    `former` is the header of the backup's snapshot. The restored state includes the log entries up to `index`.
    """
    written = succession.fields_to_write()
    header = replace(former, format=Features.successions.level, applied_index=index, term=term, succession=written)
    return chunk_format.encode_chunk(ChunkKind.HEADER, [header])


def encode_later_entries(entries: Sequence[LaterEntry]) -> bytes:
    """Encode a chunk of log entries that follow the backup's snapshot. The entries must be sorted by index."""
    return chunk_format.encode_chunk(ChunkKind.LATER_ENTRIES, list(entries))


def encode_end_marker(count: int) -> bytes:
    """Encode the end marker of a restored snapshot. `count` is the number of chunks of log entries before it."""
    return chunk_format.encode_chunk(ChunkKind.END, [count])


def read(chunks: Iterable[bytes], level: int = LEVEL_NEWEST) -> State:
    """Load a snapshot and return its state. If a restore wrote the snapshot, finish the restore (`begin_incarnation`).

    Raises `Unreadable` if the snapshot is damaged, and `FormatTooNew` if its feature level is above `level`.
    """
    former, succession = read_without_finishing_restore(chunks, level)
    if succession is not None:
        _finish_restore(former, succession)
    return former


def read_without_finishing_restore(
    chunks: Iterable[bytes], level: int = LEVEL_NEWEST
) -> tuple[State, Succession | None]:
    """Load a snapshot like `read`, but do not finish a pending restore. Return (state, succession).

    The succession has the settings of the restored cluster. It is None unless a restore wrote the snapshot.
    """
    chunks = iter(chunks)
    found = _read_until_end_marker(chunks, level)
    for _ in chunks:
        raise Unreadable("the snapshot has extra data after its end marker")
    return found


def _read_until_end_marker(chunks: Iterator[bytes], level: int) -> tuple[State, Succession | None]:
    """Load one snapshot, and apply the log entries that a restore has appended to it. Return (state, succession).

    The succession has the settings of the restored cluster, which the caller must still apply. It is None unless a
    restore wrote the snapshot. The chunks after the snapshot's end marker stay in the iterator.
    """
    first = next(chunks, b"")
    succession = chunk_format.decode_header(first, level).succession
    if succession is None:
        return snapshots.read_until_end_marker(chain((first,), chunks), level)[1], None
    state, earlier_succession = _read_until_end_marker(chunks, level)
    if earlier_succession is not None:
        _finish_restore(state, earlier_succession)
    machine = Machine(state, level=level)
    for count, chunk in enumerate(chunks):
        kind, rows = chunk_format.decode_chunk(chunk, level)
        if kind == ChunkKind.END:
            chunk_format.require_chunk_count(rows, count)
            return state, succession
        if kind != ChunkKind.LATER_ENTRIES:
            raise Unreadable(
                f"expected log entries after the backup's snapshot, but found a {chunk_format.NAMES[kind]} chunk"
            )
        for entry in rows:
            _replay_entry(machine, entry)
    raise Unreadable("the snapshot is truncated: its end marker is missing")


def _replay_entry(machine: Machine, entry: LaterEntry) -> None:
    """Apply a log entry from the backup, or skip it if the operator asked for that.

    Raise `Unreadable` if it fails. `FormatTooNew` and `MemoryError` are passed on unchanged.
    """
    if entry.skipped is not None:
        machine.skip(entry.index, entry.skipped)
        return
    try:
        machine.apply(entry.payload)
    except FormatTooNew, MemoryError:
        # The entry itself is valid, so do not advise skipping it: that would lose its changes.
        raise
    except Exception as error:
        entry_id = f"{entry.index}:{isal_zlib.crc32(entry.payload):08x}"
        raise Unreadable(
            f"the backup's log entry {entry_id} cannot be applied ({error!r}); to skip that entry, add it to "
            "node.skip_entries and run the restore again"
        ) from error


def _finish_restore(state: State, succession: Succession) -> None:
    """Finish a restore by applying `succession`, the settings of the restored cluster, to the recovered state.

    Raise `Unreadable` if the state has no cluster id, or if the incarnation number is not higher in `succession` than
    in the state.
    """
    if not state.cluster_id or succession.incarnation <= state.incarnation:
        raise Unreadable(
            f"cannot restore incarnation {state.incarnation} of cluster {state.cluster_id!r} as incarnation "
            f"{succession.incarnation}: the backup must have a cluster id, and the new number must be higher"
        )
    begin_incarnation(state, succession)
