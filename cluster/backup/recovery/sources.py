"""Reads the sources of a restore: a node's data folder, a snapshot file, or the storage. It changes none.

A data folder yields the state after the last entry of its log. Every entry is applied, whether it is known to be
committed or not (docs/decisions/0020). The folder is locked meanwhile, so that no node can serve it.

The storage yields a snapshot and the archived entries after it, up to the end or to a requested point. Only verified
data counts: a snapshot by its checksums and its state's digest, an entry by its checksum. No entry is left out. Memory
holds one chunk or one page of entries, never a state.
"""

import gc
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from zlib import crc32

import structlog

from garbagetruck.cluster.backup.recovery.errors import (
    NothingToRestore,
    RestoreRefused,
    SourceDamaged,
    unreadable,
    unreadable_file,
)
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.machine import quarantine
from garbagetruck.cluster.machine.codec import FormatTooNew, Unreadable, decode_batch, require_readable
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import Bounds
from garbagetruck.cluster.machine.operations import CreateCluster
from garbagetruck.cluster.machine.snapshot import Inspection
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
"""The checksums of `node.skip_entries` by index. A restore skips the same entries as a serving node."""


def skips_of(settings: NodeSettings) -> Skips:
    return {each.index: each.checksum for each in settings.node.skip_entries}


def checksum_to_skip(skips: Skips, index: int, payload: bytes) -> int | None:
    """The entry's checksum if the entry is to be skipped; None if it is to be applied."""
    wanted = skips.get(index)
    return wanted if wanted is not None and crc32(payload) == wanted else None


# -- From a data folder ------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Source:
    """A folder's identity, and the cluster's state as that folder has it."""

    folder: Path
    identity: NodeIdentity
    state: State
    """The caller owns it and may change it."""
    last_index: int
    term: int
    """The highest that this disk has seen."""
    commit_index: int
    """The highest commit index that this disk recorded."""
    written_s: float
    """The time of the last write, in seconds since 1970 by that machine's clock. For display."""
    has_lost_journal: bool
    """Whether the entries after the snapshot are lost."""

    @property
    def is_file(self) -> bool:
        """Whether `folder` is a snapshot file, which names no node."""
        return not self.identity.node_id

    @property
    def entries_beyond_commit(self) -> int:
        """Entries that this disk does not know to be committed. They may have been acknowledged all the same."""
        return max(0, self.last_index - self.commit_index)


@contextmanager
def reading(path: Path, *, cluster_id: str, skips: Skips, level: int) -> Iterator[Source]:
    """Read a snapshot file, or a data folder, which stays locked during the block. Raises RecoveryError.

    `level` is the highest feature level to read. It and `skips` mean the same as on a serving node.
    """
    if path.is_file():
        yield _read_file(path, cluster_id, level)
        return
    if not path.is_dir():
        raise NothingToRestore(
            f"{path} is no folder or file; name the data folder of a node (node.data_dir), or a file of `snapshot save`"
        )
    if not any(path.iterdir()):
        raise NothingToRestore(f"{path} is empty: no node ever served from it, or its disk was wiped")
    folder = DataFolder(path)
    try:
        identity = folder.look()
    except FolderServedError as error:
        raise RestoreRefused(
            f"{error}. A cluster is restored when a majority of its disks is gone: if this node still has one, there is"
            " nothing to restore"
        ) from error
    except IdentityError as error:
        raise NothingToRestore(str(error)) from error
    with folder:
        if identity.cluster_id != cluster_id:
            raise RestoreRefused(
                f"{path} belongs to cluster {identity.cluster_id}, and cluster.id is {cluster_id}; name the folder of a"
                " node of that cluster, or the right configuration"
            )
        yield _read(folder, identity, skips, level)


def _read_file(path: Path, cluster_id: str, level: int) -> Source:
    store = SnapshotStore(READ_ONLY_DISK, path.parent, cluster_id=cluster_id)
    try:
        with closing(READ_ONLY_DISK.open(path)) as file:
            header, state = store.verify(file, lambda chunks: decode_state(chunks, level))
    except JournalForeign as error:
        raise RestoreRefused(
            f"{path} is not of cluster {cluster_id}; set cluster.id to what `garbagetruck snapshot list --from {path}"
            " -o wide` shows"
        ) from error
    except StorageRefused as error:
        raise unreadable(error) from error
    if not state.cluster_id:
        raise NothingToRestore(f"{path} was saved before its cluster was founded")
    identity = NodeIdentity(
        cluster_id=cluster_id, node_id="", disk_id="", incarnation=header.incarnation, has_journal=False
    )
    written_s = path.stat().st_mtime
    return Source(path, identity, state, header.index, header.term, header.index, written_s, has_lost_journal=False)


def _read(folder: DataFolder, identity: NodeIdentity, skips: Skips, level: int) -> Source:
    path = folder.path
    raft = folder.raft
    if not raft.is_dir():
        raise NothingToRestore(f"{path} has no log: its node never began, or {raft} is gone")
    try:
        log = read_log(raft, Owner(identity.cluster_id, identity.disk_id), lambda chunks: decode_state(chunks, level))
        written_s = max(each.stat().st_mtime for each in (raft, *raft.rglob("*")))
    except (StorageRefused, DiskFailed) as error:
        raise unreadable(error) from error
    state = _replay(log, raft, skips, level)
    if not state.cluster_id:
        raise NothingToRestore(f"{path} has a log without a cluster in it: its node never became part of one")
    if state.cluster_id != identity.cluster_id:
        raise RestoreRefused(
            f"{path} is a folder of cluster {identity.cluster_id} with the log of cluster {state.cluster_id}: files"
            " were put there that do not belong to it"
        )
    return Source(
        path, identity, state, log.last_index, log.term, log.commit_index, written_s, folder.has_lost_journal(identity)
    )


def _replay(log: SavedLog[State], raft: Path, skips: Skips, level: int) -> State:
    state = State() if log.state is None else log.state
    machine = Machine(state, level=level)
    for entry in log.entries:
        try:
            if (checksum := checksum_to_skip(skips, entry.index, entry.payload)) is not None:
                machine.skip(entry.index, checksum)
            else:
                machine.apply(entry.payload)
        except FormatTooNew as error:
            raise unreadable_file(raft / "journal", None, f"entry {entry.index}: {error}; {error.remedy}") from error
    return state


# -- From the storage --------------------------------------------------------------------------------------------------

DAMAGED_MAX = 1_000
"""How many damaged entries the search for the longest TTL passes over."""

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Point:
    """How far to restore: to an index, to a time by the writers' wall clocks, or to the end if neither is given."""

    index: int | None = None
    wall_ms: int | None = None

    def reaches(self, index: int, wall_ms: int) -> bool:
        """Whether something with this index and time is within the point."""
        return (self.index is None or index <= self.index) and (self.wall_ms is None or wall_ms <= self.wall_ms)


@dataclass(frozen=True, slots=True)
class Plan:
    """The candidates for a restore, the latest first. A snapshot of None is the empty state before entry 1."""

    incarnation: int
    snapshots: Sequence[StoredSnapshot | None]
    spans: Sequence[Span]


@dataclass(frozen=True, slots=True)
class StoredSource:
    """What a restore found in the storage."""

    location: str
    """Where the storage is, for display."""
    incarnation: int
    """The incarnation that wrote it."""
    snapshot: StoredSnapshot | None
    """None when the archive goes back to the first entry, and was enough."""
    found: Inspection | None
    """What the snapshot holds."""
    last_index: int
    term: int
    """The term of the entry at `last_index`."""
    written_ms: int | None
    """When that entry was archived, or else the snapshot taken, by the writer's clock. For display."""
    archive_last_index: int
    """The archive's last index; 0 without an archive."""
    later_entries: int
    """How many entries after the snapshot have a payload. The restored node applies them when it starts."""
    snapshots_damaged: tuple[str, ...] = ()
    """The ids of later snapshots that are unusable."""


async def plan(storage: Storage, reserved: Sequence[Reservation], point: Point) -> Plan:
    """What to restore from. Raises NothingToRestore, StorageError."""
    whole = await storage.snapshots.whole()
    archived = {each.incarnation.number: await storage.archive.spans(each.incarnation.number) for each in reserved}
    _require_there(
        point, [each.header.index for each in whole] + [each.last_index for each in chain(*archived.values())]
    )
    for reservation in reversed(reserved):
        number = reservation.incarnation.number
        spans = archived[number]
        found: list[StoredSnapshot | None] = [
            each
            for each in whole
            if each.header.incarnation == reservation.incarnation
            and point.reaches(each.header.index, each.header.taken_at_ms)
        ]
        if spans and spans[0].first_index == 1 and spans[0].last_index >= 1:
            found.append(None)
        if found:
            return Plan(number, found, spans)
    raise NothingToRestore(
        f"the storage holds neither a whole snapshot of cluster {storage.cluster_id} nor an archive from its first"
        " entry on that reaches so far back"
    )


def _require_there(point: Point, known: Sequence[int]) -> None:
    """Raise NothingToRestore for an index beyond the last entry, such as a date written without dashes."""
    if point.index is not None and known and point.index > max(known):
        raise NothingToRestore(
            f"there is no entry {point.index}: the last is {max(known)}. Leave --at out to restore all there is; a day"
            " is written as in 2026-03-01"
        )


@dataclass(frozen=True, slots=True)
class BaseSnapshot:
    """The snapshot that a restore starts from. `snapshot` is None for a start at the first entry."""

    plan: Plan
    """What it was chosen from."""
    snapshot: StoredSnapshot | None
    found: Inspection | None
    """What it holds."""
    damaged: tuple[str, ...]
    """The ids of later snapshots that are unusable."""


async def find_base_snapshot(storage: Storage, plan: Plan, level: int) -> BaseSnapshot:
    """Find the latest snapshot that passes verification. Raises SourceDamaged, StorageError."""
    damaged: list[str] = []
    for snapshot in plan.snapshots:
        try:
            if snapshot is not None:
                await _require_one_history(storage, plan, snapshot.header)
            found = None if snapshot is None else await _inspect(storage, snapshot, level)
        except (SnapshotDamaged, SnapshotUnknown, SnapshotUnfit) as error:
            assert snapshot is not None
            _log.error("snapshot_done_without", snapshot=snapshot.header.snapshot_id, reason=str(error))
            damaged.append(snapshot.header.snapshot_id)
        else:
            return BaseSnapshot(plan, snapshot, found, tuple(damaged))
    raise SourceDamaged(f"every snapshot is damaged: {', '.join(damaged)}")


async def read(
    storage: Storage,
    plan: Plan,
    point: Point,
    *,
    location: str,
    skips: Skips,
    level: int,
    base: BaseSnapshot | None = None,
) -> StoredSource:
    """Verify the snapshot and the entries up to `point`. `skips` and `level` mean the same as on a serving node.

    An earlier `base` is reused if the snapshots have not changed. Raises SourceDamaged, NothingToRestore,
    StorageError.
    """
    if base is None or (base.plan.incarnation, base.plan.snapshots) != (plan.incarnation, plan.snapshots):
        base = await find_base_snapshot(storage, plan, level)
    snapshot = base.snapshot
    last_index = 0 if snapshot is None else snapshot.header.index
    term = 0 if snapshot is None else snapshot.header.term
    written_ms = None if snapshot is None else snapshot.header.taken_at_ms
    count = 0
    is_begun = snapshot is not None
    if any(span.first_index <= last_index + 1 <= span.last_index for span in plan.spans):
        try:
            async for entry in storage.archive.read(plan.incarnation, last_index + 1, point.index):
                if not point.reaches(entry.index, entry.archived_at_ms):
                    break
                if entry.payload:
                    count += 1
                    if checksum_to_skip(skips, entry.index, entry.payload) is None:
                        require_readable(entry.payload, level)
                    is_begun = is_begun or _founds_cluster(entry.payload)
                last_index, term, written_ms = entry.index, entry.term, entry.archived_at_ms
        except ArchiveDamaged as error:
            raise SourceDamaged(f"{error}; restore to the entry before it with --at {error.index - 1}") from error
        except FormatTooNew as error:
            raise SourceDamaged(f"entry {last_index + 1}: {error}; {error.remedy}") from error
    if not is_begun:
        raise NothingToRestore("there is no cluster yet at that point")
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


async def _require_one_history(storage: Storage, plan: Plan, header: SnapshotHeader) -> None:
    """Raise SnapshotUnfit if the archived entry at the snapshot's index has another term.

    That happens when disks were put back to an earlier time. They may also repeat the same terms, which a snapshot does
    not reveal. So the copier compares the entries themselves (`archiving.archiver.contradicts`).
    """
    if not any(span.first_index <= header.index <= span.last_index for span in plan.spans):
        return
    with suppress(ArchiveDamaged, EntriesMissing):  # the restore does not need that entry
        async for entry in storage.archive.read(plan.incarnation, header.index, header.index):
            if entry.term != header.term:
                raise SnapshotUnfit(f"the archive has entry {header.index} of term {entry.term}, not {header.term}")


async def _inspect(storage: Storage, snapshot: StoredSnapshot, level: int) -> Inspection:
    pieces = InspectionInPieces(level)
    try:
        async for piece in storage.snapshots.read(snapshot.header.snapshot_id):
            pieces.add(piece)
    except StateTooNew as error:
        raise SourceDamaged(f"snapshot {snapshot.header.snapshot_id}: {error}") from error
    return pieces.finish()


def _founds_cluster(payload: bytes) -> bool:
    """Whether this entry founds the cluster."""
    try:
        return any(isinstance(each, CreateCluster) for each in decode_batch(payload).operations)
    except (Unreadable, FormatTooNew):
        return False


async def longest_ttls_behind(storage: Storage, plan: Plan, source: StoredSource) -> dict[str, int]:
    """The `quarantine.longest_by_namespace` known TTLs among the leases that the restore leaves out.

    Such a lease may still be held, and its holder need not renew until most of the TTL has passed. That includes the
    leases of later incarnations, which are left out entirely. The archive shows the requested TTLs. Where it was
    trimmed or has a gap, a later snapshot shows the leases that were held.
    """
    ttls = await _longest_held(storage, plan.incarnation, source.last_index)
    most_ms = (Bounds() if source.found is None else source.found.header.bounds).ttl_ms_max
    left_out = [
        (plan.incarnation, max(each.first_index, source.last_index + 1), each.last_index) for each in plan.spans
    ]
    for reservation in await storage.incarnations.reserved():
        if (number := reservation.incarnation.number) > plan.incarnation:
            left_out += [(number, each.first_index, each.last_index) for each in await storage.archive.spans(number)]
            ttls |= await _longest_held(storage, number, 0)
    for incarnation, first_index, last_index in left_out:
        async for payload in _readable(storage, incarnation, first_index, last_index):
            with suppress(Unreadable, FormatTooNew):  # Raft's own entries are no batches
                asked = quarantine.ttls_in_operations(decode_batch(payload).operations)
                ttls.update(quarantine.longest_by_namespace(each for each in asked if each[1] <= most_ms).items())
    return quarantine.longest_by_namespace(ttls)


async def _longest_held(storage: Storage, incarnation: int, behind_index: int) -> set[quarantine.Ttl]:
    """The longest TTLs in the incarnation's latest snapshot after `behind_index`, if there is one."""
    ttls: set[quarantine.Ttl] = set()
    for each in await storage.snapshots.whole():
        if each.header.incarnation.number != incarnation or each.header.index <= behind_index:
            continue
        pieces = InspectionInPieces()
        try:
            async for piece in storage.snapshots.read(each.header.snapshot_id):
                pieces.add(piece)
            pieces.finish()
        except (SnapshotDamaged, SnapshotUnknown, SnapshotUnfit):
            ttls.update(pieces.found.longest_ttls.items())  # partial: also read the next snapshot
        else:
            return ttls.union(pieces.found.longest_ttls.items())
    return ttls


async def _readable(storage: Storage, incarnation: int, first_index: int, last_index: int) -> AsyncIterator[bytes]:
    """Yield the payloads, passing over damaged entries: a restore that stops at one omits the later ones, too."""
    for _ in range(DAMAGED_MAX):
        if first_index > last_index:
            return
        try:
            async for entry in storage.archive.read(incarnation, first_index, last_index):
                yield entry.payload
        except ArchiveDamaged as error:
            first_index = error.index + 1
        except EntriesMissing:
            return
        else:
            return


# -- Memory ------------------------------------------------------------------------------------------------------------


@contextmanager
def without_collector() -> Iterator[None]:
    """Collect garbage once, then disable the process's collector while a state is read. Also a decorator.

    The collector would scan the growing state again and again, which takes a third of the time. The first collection
    frees any state that was read before: it has reference cycles, and two large states may not fit in memory.
    """
    gc.collect()  # about a second for a large state
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_on:
            gc.enable()
