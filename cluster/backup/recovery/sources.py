"""Reads the source of a restore, without changing it: a node's data folder, a snapshot file, or the storage.

A data folder yields the state after the last entry of its log. Entries are applied whether or not they are known to be
committed (docs/decisions/0020). If the folder has a lock file, it is locked meanwhile, so that no node can start from
it.

The storage yields a snapshot and the archived entries after it, up to the end or to a requested point. Only verified
data is used: a snapshot must match its checksums and its state's digest, and an entry its checksum. Memory holds one
chunk or one page of entries at a time, never a whole state.

With either source, only the entries in `node.skip_entries` are skipped.
"""

import gc
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from zlib import crc32

import structlog

from garbagetruck.base.commands import PROGRAM, flag_words, format_inline
from garbagetruck.base.files import path_is_file, path_is_folder
from garbagetruck.cluster.backup.recovery.errors import (
    NothingToRestore,
    RestoreRefused,
    SourceDamaged,
    build_unreadable_file_error,
    to_source_error,
)
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.machine.lost_writes import lost_ttls
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Bounds
from garbagetruck.cluster.machine.records.codec import FormatTooNew, Unreadable, decode_batch, require_readable
from garbagetruck.cluster.machine.records.operations import CreateCluster
from garbagetruck.cluster.machine.snapshots import Inspection
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.members.identity import DataFolder, FolderServedError, IdentityError, NodeIdentity
from garbagetruck.cluster.raft.disk import READ_ONLY_DISK
from garbagetruck.cluster.raft.errors import DiskFailed, JournalForeign, SnapshotUnfit, StateTooNew, StorageRefused
from garbagetruck.cluster.raft.journal.writer import Owner
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore
from garbagetruck.cluster.raft.storage import SavedLog, read_log
from garbagetruck.cluster.replication.machine_snapshots import InspectionInPieces, decode_state
from garbagetruck.storage.errors import ArchiveDamaged, EntriesMissing, SnapshotDamaged, SnapshotUnknown
from garbagetruck.storage.protocol import Storage
from garbagetruck.storage.records import Reservation, SnapshotHeader, Span, StoredSnapshot

Skips = Mapping[int, int]
"""Maps the index of each entry in `node.skip_entries` to its checksum. A restore skips them, as a running node does."""


def get_entries_to_skip(settings: NodeSettings) -> Skips:
    return {each.index: each.checksum for each in settings.node.skip_entries}


def get_checksum_if_skipped(skips: Skips, index: int, payload: bytes) -> int | None:
    """Return the entry's checksum if `skips` lists this entry, or None if the entry should be applied."""
    wanted = skips.get(index)
    return wanted if wanted is not None and crc32(payload) == wanted else None


# -- From a data folder ------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Source:
    """What a restore read from a data folder or a snapshot file: the node's identity and the cluster's state."""

    folder: Path
    identity: NodeIdentity
    state: State
    """The cluster's state after entry `last_index`. The caller owns this object and may modify it."""
    last_index: int
    term: int
    """The highest Raft term that is recorded in the source."""
    commit_index: int
    """The highest commit index that is recorded in the source."""
    written_s: float
    """The latest modification time of the source's files, as a Unix timestamp. For display."""
    has_lost_journal: bool
    """True if the folder's journal is missing, so that the entries after its snapshot are lost."""

    @property
    def is_file(self) -> bool:
        """True if the source is a snapshot file rather than a data folder. A snapshot file has no node id."""
        return not self.identity.node_id

    @property
    def entries_beyond_commit(self) -> int:
        """The number of entries after the recorded commit index. They may still have been acknowledged to clients."""
        return max(0, self.last_index - self.commit_index)


@contextmanager
def read_source(path: Path, *, cluster_id: str, skips: Skips, level: int) -> Iterator[Source]:
    """Read a snapshot file or a data folder. A data folder stays locked during the block. Raises RecoveryError.

    `level` is the highest feature level to accept. `skips` lists the log entries to skip, as on a running node.
    """
    if path_is_file(path):
        yield _read_snapshot_file(path, cluster_id, level)
        return
    if not path_is_folder(path):
        raise NothingToRestore(
            f"{path} is not a folder or file; name the data folder of a node (node.data_dir), or a file that `snapshot"
            " save` wrote"
        )
    if not any(path.iterdir()):
        raise NothingToRestore(f"{path} is empty: no node ever served from it, or its disk was wiped")
    folder = DataFolder(path)
    try:
        identity = folder.lock_and_read_identity()
    except FolderServedError as error:
        raise RestoreRefused(
            f"{error}. A restore is only needed after a majority of the cluster's disks is lost: if this node is still"
            " part of a majority, there is nothing to restore"
        ) from error
    except IdentityError as error:
        raise NothingToRestore(str(error)) from error
    with folder:
        if identity.cluster_id != cluster_id:
            raise RestoreRefused(
                f"{path} belongs to cluster {identity.cluster_id}, and cluster.id is {cluster_id}; name the folder of a"
                " node of that cluster, or the right configuration"
            )
        yield _read_data_folder(folder, identity, skips, level)


def _read_snapshot_file(path: Path, cluster_id: str, level: int) -> Source:
    store = SnapshotStore(READ_ONLY_DISK, path.parent, cluster_id=cluster_id)
    try:
        with closing(READ_ONLY_DISK.open(path)) as file:
            header, state = store.verify(file, lambda chunks: decode_state(chunks, level))
    except JournalForeign as error:
        listing = format_inline(PROGRAM, "snapshot", "list", *flag_words("--from", str(path)), "-o", "wide")
        raise RestoreRefused(
            f"{path} does not belong to cluster {cluster_id}; set cluster.id to what {listing} shows"
        ) from error
    except StorageRefused as error:
        raise to_source_error(error) from error
    if not state.cluster_id:
        raise NothingToRestore(f"{path} was saved before its cluster was founded")
    identity = NodeIdentity(
        cluster_id=cluster_id, node_id="", disk_id="", incarnation=header.incarnation, has_journal=False
    )
    written_s = path.stat().st_mtime
    return Source(path, identity, state, header.index, header.term, header.index, written_s, has_lost_journal=False)


def _read_data_folder(folder: DataFolder, identity: NodeIdentity, skips: Skips, level: int) -> Source:
    path = folder.path
    raft = folder.raft
    if not path_is_folder(raft):
        raise NothingToRestore(f"{path} has no log: its node never started, or {raft} was deleted")
    try:
        log = read_log(raft, Owner(identity.cluster_id, identity.disk_id), lambda chunks: decode_state(chunks, level))
        written_s = max(each.stat().st_mtime for each in (raft, *raft.rglob("*")))
    except (StorageRefused, DiskFailed) as error:
        raise to_source_error(error) from error
    state = _replay_log(log, raft, skips, level)
    if not state.cluster_id:
        raise NothingToRestore(f"{path} has no cluster state in its log: its node never became part of a cluster")
    if state.cluster_id != identity.cluster_id:
        raise RestoreRefused(
            f"{path} is a folder of cluster {identity.cluster_id} with the log of cluster {state.cluster_id}: files"
            " of different clusters were mixed up"
        )
    return Source(
        path, identity, state, log.last_index, log.term, log.commit_index, written_s, folder.has_lost_journal(identity)
    )


def _replay_log(log: SavedLog[State], raft: Path, skips: Skips, level: int) -> State:
    """Apply all of the log's entries to its snapshot, and return the resulting state."""
    state = State() if log.state is None else log.state
    machine = Machine(state, level=level)
    for entry in log.entries:
        try:
            checksum = get_checksum_if_skipped(skips, entry.index, entry.payload)
            if checksum is not None:
                machine.skip(entry.index, checksum)
            else:
                machine.apply(entry.payload)
        except FormatTooNew as error:
            raise build_unreadable_file_error(
                raft / "journal", None, f"entry {entry.index}: {error}; {error.remedy}"
            ) from error
    return state


# -- From the storage --------------------------------------------------------------------------------------------------

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Point:
    """The point to restore to: a log index, a wall-clock time, or the end of the backup if neither is given.

    A time refers to the clocks of the nodes that wrote the backup.
    """

    index: int | None = None
    wall_ms: int | None = None

    def includes(self, index: int, wall_ms: int) -> bool:
        """Return True if an entry or snapshot with this index and time is at or before the restore point."""
        is_within_index = self.index is None or index <= self.index
        is_within_time = self.wall_ms is None or wall_ms <= self.wall_ms
        return is_within_index and is_within_time


@dataclass(frozen=True, slots=True)
class Plan:
    """The snapshots to restore from, newest first, and the ranges of archived entries that go with them.

    A snapshot of None means starting from the empty state, and replaying the archive from entry 1.
    """

    incarnation: int
    snapshots: Sequence[StoredSnapshot | None]
    spans: Sequence[Span]


@dataclass(frozen=True, slots=True)
class StoredSource:
    """What a restore found and verified in the storage."""

    location: str
    """The storage's address or folder, for display."""
    incarnation: int
    """The number of the incarnation that wrote the snapshot and the entries."""
    snapshot: StoredSnapshot | None
    """The snapshot that the restore starts from, or None if it replays the archive from entry 1."""
    found: Inspection | None
    """A summary of the snapshot's content, or None if there is no snapshot."""
    last_index: int
    term: int
    """The term of the entry at `last_index`."""
    written_ms: int | None
    """When the last restored entry was archived, or else when the snapshot was taken. It is only shown to the user."""
    archive_last_index: int
    """The index of the archive's last entry, or 0 if there is no archive."""
    later_entries: int
    """How many entries after the snapshot have a payload. The restored node applies them when it starts."""
    snapshots_damaged: tuple[str, ...] = ()
    """The ids of newer snapshots that were skipped because they are unusable."""


async def make_restore_plan(storage: Storage, reserved: Sequence[Reservation], point: Point) -> Plan:
    """Choose the newest incarnation that can be restored to `point`, and list the snapshots to start from.

    Raises NothingToRestore and StorageError.
    """
    complete = await storage.snapshots.list_complete()
    archived = {each.incarnation.number: await storage.archive.spans(each.incarnation.number) for each in reserved}
    snapshot_indexes = [each.header.index for each in complete]
    span_ends = [each.last_index for each in chain(*archived.values())]
    _require_index_exists(point, snapshot_indexes + span_ends)
    for reservation in reversed(reserved):
        number = reservation.incarnation.number
        spans = archived[number]
        found: list[StoredSnapshot | None] = [
            each
            for each in complete
            if each.header.incarnation == reservation.incarnation
            and point.includes(each.header.index, each.header.taken_at_ms)
        ]
        if spans and spans[0].first_index == 1 and spans[0].last_index >= 1:
            found.append(None)
        if found:
            return Plan(number, found, spans)
    raise NothingToRestore(
        f"cluster {storage.cluster_id} cannot be restored to that point: the storage holds neither a complete snapshot"
        " from before it, nor an archive that starts at the first log entry"
    )


def _require_index_exists(point: Point, known: Sequence[int]) -> None:
    """Raise NothingToRestore if `point.index` is beyond the last stored entry.

    That can happen if the user types a date without dashes, which is then read as a log index.
    """
    if point.index is not None and known and point.index > max(known):
        raise NothingToRestore(
            f"there is no entry {point.index}: the last is {max(known)}. Omit --at to restore everything; a date"
            " is written as in 2026-03-01"
        )


@dataclass(frozen=True, slots=True)
class BaseSnapshot:
    """The snapshot that a restore starts from. `snapshot` is None for a start at the first entry."""

    plan: Plan
    """The plan from whose candidates the snapshot was chosen."""
    snapshot: StoredSnapshot | None
    found: Inspection | None
    """A summary of the snapshot's content, or None if there is no snapshot."""
    damaged: tuple[str, ...]
    """The ids of newer snapshots that were skipped because they are unusable."""


async def find_base_snapshot(storage: Storage, plan: Plan, level: int) -> BaseSnapshot:
    """Find the latest snapshot that passes verification. Raises SourceDamaged, StorageError."""
    damaged: list[str] = []
    for snapshot in plan.snapshots:
        try:
            if snapshot is not None:
                await _require_snapshot_matches_archive(storage, plan, snapshot.header)
            found = None if snapshot is None else await _inspect_snapshot(storage, snapshot, level)
        except (SnapshotDamaged, SnapshotUnknown, SnapshotUnfit) as error:
            assert snapshot is not None
            _log.error("snapshot_done_without", snapshot=snapshot.header.snapshot_id, reason=str(error))
            damaged.append(snapshot.header.snapshot_id)
        else:
            return BaseSnapshot(plan, snapshot, found, tuple(damaged))
    raise SourceDamaged(f"every snapshot is damaged: {', '.join(damaged)}")


async def read_stored_source(
    storage: Storage,
    plan: Plan,
    point: Point,
    *,
    location: str,
    skips: Skips,
    level: int,
    base: BaseSnapshot | None = None,
) -> StoredSource:
    """Verify the snapshot and the archived entries up to `point`, and return a description of them.

    `level` is the highest feature level to accept. `skips` lists the log entries to skip, as on a running node. `base`
    is a snapshot that was verified earlier. It is reused if the plan still lists the same snapshots to start from.
    Raises SourceDamaged, NothingToRestore and StorageError.
    """
    if base is None or (base.plan.incarnation, base.plan.snapshots) != (plan.incarnation, plan.snapshots):
        base = await find_base_snapshot(storage, plan, level)
    snapshot = base.snapshot
    last_index = 0 if snapshot is None else snapshot.header.index
    term = 0 if snapshot is None else snapshot.header.term
    written_ms = None if snapshot is None else snapshot.header.taken_at_ms
    count = 0
    has_cluster = snapshot is not None
    if any(span.first_index <= last_index + 1 <= span.last_index for span in plan.spans):
        try:
            async for entry in storage.archive.read(plan.incarnation, last_index + 1, point.index):
                if not point.includes(entry.index, entry.archived_at_ms):
                    break
                if entry.payload:
                    count += 1
                    if get_checksum_if_skipped(skips, entry.index, entry.payload) is None:
                        require_readable(entry.payload, level)
                    has_cluster = has_cluster or _is_create_cluster_entry(entry.payload)
                last_index = entry.index
                term = entry.term
                written_ms = entry.archived_at_ms
        except ArchiveDamaged as error:
            raise SourceDamaged(_describe_damaged_archive(error, has_cluster=has_cluster)) from error
        except FormatTooNew as error:
            raise SourceDamaged(f"entry {last_index + 1}: {error}; {error.remedy}") from error
    if not has_cluster:
        raise NothingToRestore("the cluster did not exist yet at the point to restore to")
    return StoredSource(
        location,
        plan.incarnation,
        snapshot,
        base.found,
        last_index,
        term,
        written_ms,
        plan.spans[-1].last_index if plan.spans else 0,
        count,
        base.damaged,
    )


def _describe_damaged_archive(error: ArchiveDamaged, *, has_cluster: bool) -> str:
    """Return the error with its remedy. `has_cluster` is True if the cluster existed before the damaged entry."""
    if has_cluster:
        return f"{error}; restore to the entry before it with --at {error.index - 1}"
    return f"{error}; the storage has no earlier state of the cluster, so restore from another copy"


async def _require_snapshot_matches_archive(storage: Storage, plan: Plan, header: SnapshotHeader) -> None:
    """Raise SnapshotUnfit if the archived entry at the snapshot's index has a different term than the snapshot.

    That happens after the disks were rolled back to an earlier time. This check misses a rollback after which the same
    terms were used again. So the code that copies snapshots to the storage compares the entries themselves
    (`archiving.archiver.log_diverges_from_archive`).
    """
    if not any(span.first_index <= header.index <= span.last_index for span in plan.spans):
        return
    with suppress(ArchiveDamaged, EntriesMissing):  # the restore itself does not need this entry
        async for entry in storage.archive.read(plan.incarnation, header.index, header.index):
            if entry.term != header.term:
                raise SnapshotUnfit(
                    f"entry {header.index} has term {entry.term} in the archive, but term {header.term} in the snapshot"
                )


async def _inspect_snapshot(storage: Storage, snapshot: StoredSnapshot, level: int) -> Inspection:
    """Read and verify a stored snapshot, and return a summary of its content."""
    pieces = InspectionInPieces(level)
    try:
        async for piece in storage.snapshots.read(snapshot.header.snapshot_id):
            pieces.add(piece)
    except StateTooNew as error:
        raise SourceDamaged(f"snapshot {snapshot.header.snapshot_id}: {error}") from error
    return pieces.finish()


def _is_create_cluster_entry(payload: bytes) -> bool:
    """Return True if the log entry contains the `CreateCluster` operation."""
    try:
        return any(isinstance(each, CreateCluster) for each in decode_batch(payload).operations)
    except Unreadable, FormatTooNew:
        return False


async def find_longest_omitted_ttls(storage: Storage, plan: Plan, source: StoredSource) -> dict[str, int]:
    """Return each namespace's longest known TTL among the leases that the restore omits.

    Such a lease may still be held, and its holder need not renew it until most of the TTL has passed. The omitted
    leases include all those of later incarnations. The TTLs come from the requests in the archive. In case the archive
    was trimmed or has a gap, the leases in a later snapshot are counted too.
    """
    ttls = await _find_longest_ttls_in_snapshot(storage, plan.incarnation, source.last_index)
    bounds = Bounds() if source.found is None else source.found.header.bounds
    left_out = [
        (plan.incarnation, max(each.first_index, source.last_index + 1), each.last_index) for each in plan.spans
    ]
    for reservation in await storage.incarnations.list_reservations():
        number = reservation.incarnation.number
        if number > plan.incarnation:
            left_out += [(number, each.first_index, each.last_index) for each in await storage.archive.spans(number)]
            ttls |= await _find_longest_ttls_in_snapshot(storage, number, 0)
    for incarnation, first_index, last_index in left_out:
        async for payload in _iter_intact_payloads(storage, incarnation, first_index, last_index):
            with suppress(Unreadable, FormatTooNew):  # internal Raft entries cannot be decoded as batches
                asked = lost_ttls.ttls_in_operations(decode_batch(payload).operations)
                ttls.update(
                    lost_ttls.longest_ttl_by_namespace(each for each in asked if each[1] <= bounds.ttl_ms_max).items()
                )
    return lost_ttls.longest_ttl_by_namespace(ttls)


async def _find_longest_ttls_in_snapshot(storage: Storage, incarnation: int, after_index: int) -> set[lost_ttls.Ttl]:
    """Return the longest lease TTLs in the newest snapshot after `after_index`, if there is such a snapshot.

    Only the snapshots of `incarnation` are considered.
    """
    ttls: set[lost_ttls.Ttl] = set()
    for each in await storage.snapshots.list_complete():
        if each.header.incarnation.number != incarnation or each.header.index <= after_index:
            continue
        pieces = InspectionInPieces()
        try:
            async for piece in storage.snapshots.read(each.header.snapshot_id):
                pieces.add(piece)
            pieces.finish()
        except SnapshotDamaged, SnapshotUnknown, SnapshotUnfit:
            ttls.update(pieces.found.longest_ttls.items())  # this may be incomplete, so read another snapshot too
        else:
            return ttls.union(pieces.found.longest_ttls.items())
    return ttls


async def _iter_intact_payloads(
    storage: Storage, incarnation: int, first_index: int, last_index: int
) -> AsyncIterator[bytes]:
    """Yield the payloads of a range of archived entries, skipping the damaged ones.

    The caller needs the lease TTLs in all entries that a restore omits. If the restore stops at a damaged entry, those
    include the intact entries after it.
    """
    while first_index <= last_index:
        try:
            async for entry in storage.archive.read(incarnation, first_index, last_index):
                first_index = entry.index + 1
                yield entry.payload
        except ArchiveDamaged as error:
            # A backend that reads in pages may have dropped the intact entries just before the damaged one.
            async for payload in _iter_intact_payloads(storage, incarnation, first_index, error.index - 1):
                yield payload
            _log.warning(
                "archived_entries_unreadable",
                first_index=error.index,
                last_index=min(error.next_index - 1, last_index),
                risk="the wait after the restore does not cover the TTLs of leases that these entries granted",
            )
            first_index = error.next_index
        except EntriesMissing:
            return
        else:
            return


# -- Memory ------------------------------------------------------------------------------------------------------------


@contextmanager
def disable_gc() -> Iterator[None]:
    """Run Python's garbage collector once, and then disable it during the block. Also usable as a decorator.

    While a state is being loaded, the collector would scan it again and again, which takes a third of the time. The
    initial collection frees any state that was loaded before: it has reference cycles, and two large states may not fit
    in memory.
    """
    gc.collect()  # this takes about a second for a large state
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()
