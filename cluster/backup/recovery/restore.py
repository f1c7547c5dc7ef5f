"""Restores a cluster from a data folder, a snapshot file or the storage, into a new data folder.

The node that starts from the new folder is the *founder*: the only member of the restored cluster until others join.
The folder has one snapshot and no journal. The node creates the journal at its first start, as a follower does after
receiving a snapshot.

Invariants:

- The old folder is not changed, and nothing is overwritten.
- No node can start from the new folder until all of it is durable and has been read back.
- The restored cluster deletes nothing until an operator resumes cleanups (I9; `machine.restoring`).
"""

import asyncio
import os
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random, SystemRandom
from typing import Any

from garbagetruck.base.files import path_exists, path_is_folder
from garbagetruck.cluster.backup.recovery.errors import (
    NothingToRestore,
    RecoveryError,
    RestoreRefused,
    SourceAway,
    SourceDamaged,
    to_source_error,
)
from garbagetruck.cluster.backup.recovery.sources import (
    BaseSnapshot,
    Plan,
    Point,
    Skips,
    Source,
    StoredSource,
    disable_gc,
    find_base_snapshot,
    find_longest_omitted_ttls,
    get_checksum_if_skipped,
    get_entries_to_skip,
    make_restore_plan,
    read_source,
    read_stored_source,
)
from garbagetruck.cluster.backup.storage_setup import StorageNotInstalled, format_storage_location, open_storage
from garbagetruck.cluster.config.settings import NodeSettings, StorageSection
from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.lost_writes import lost_ttls
from garbagetruck.cluster.machine.reads import Holdings, Queries
from garbagetruck.cluster.machine.records import INCARNATION_MAX, LaterEntry, MemberRecord, Succession
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.machine.snapshots import build_header
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.members.identity import (
    LOST_AND_FOUND,
    DataFolder,
    FolderTakenError,
    IdentityError,
    NodeIdentity,
)
from garbagetruck.cluster.raft.disk import REAL_DISK
from garbagetruck.cluster.raft.errors import DiskFailed, StorageRefused
from garbagetruck.cluster.raft.snapshots.format import SnapshotHeader
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore, snapshot_file_name
from garbagetruck.cluster.raft.storage import Storage as RaftFolder
from garbagetruck.cluster.replication.machine_snapshots import encode_as_pieces, pop_full_pieces
from garbagetruck.cluster.secret import Secret
from garbagetruck.storage import errors as storage_errors
from garbagetruck.storage.directory import PREFIX
from garbagetruck.storage.errors import EntriesMissing
from garbagetruck.storage.postgres.address import SCHEMES, Address
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.postgres.tls_mode import require_tls_mode
from garbagetruck.storage.protocol import Storage, require_no_writes_since, watch_for_writes
from garbagetruck.storage.records import Incarnation, Reservation

# -- Writing the new folder --------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Beginning:
    """The first snapshot of a restored cluster. The log continues after `index`, in a term later than `term`."""

    pieces: Iterable[bytes]
    snapshot_id: str
    """A random id for the snapshot."""
    index: int
    term: int


def require_empty_destination(path: Path, *, source: Path | None) -> None:
    """Raise RestoreRefused unless `path` is missing or empty, and lies outside the folder `source`."""
    if source is not None and path.resolve().is_relative_to(source.resolve()):
        raise RestoreRefused(
            f"{path} lies within {source}, which the restore must not change; choose a folder outside it"
        )
    if not path_exists(path):
        return
    if not path_is_folder(path) or any(each.name != LOST_AND_FOUND for each in path.iterdir()):
        raise RestoreRefused(
            f"{path} is not empty, and a restore never overwrites files; choose another folder with --data-dir. The"
            " remains of an interrupted restore have no node.json, and can be deleted"
        )


def write_restored_data_folder(path: Path, identity: NodeIdentity, beginning: Beginning) -> None:
    """Create the restored node's data folder, with its identity and first snapshot. Raises RecoveryError."""
    try:
        DataFolder(path).create(identity, lambda raft: _write_first_snapshot(raft, identity, beginning))
    except FolderTakenError as error:
        raise RestoreRefused(str(error)) from error
    except IdentityError as error:
        raise RecoveryError(str(error)) from error
    except DiskFailed as error:
        raise RecoveryError(
            f"{path} cannot be written ({error.__cause__}); delete what is there, and make room or name another folder"
            " with --data-dir"
        ) from error
    except StorageRefused as error:
        raise to_source_error(error) from error


def _write_first_snapshot(raft: Path, identity: NodeIdentity, beginning: Beginning) -> None:
    store = SnapshotStore(REAL_DISK, RaftFolder(raft, REAL_DISK).snapshots_folder, cluster_id=identity.cluster_id)
    store.open()  # opening the store creates its folder
    header = _build_snapshot_header(identity, beginning)
    writer = store.create_writer(header)
    for piece in beginning.pieces:
        writer.write(piece)
    writer.finish()
    # Verify the checksums only. Rebuilding the state would take as long as the node's start, which does it anyway.
    store.load(RaftFolder(raft, REAL_DISK).snapshots_folder / snapshot_file_name(header), lambda _: None)


def _build_snapshot_header(identity: NodeIdentity, beginning: Beginning) -> SnapshotHeader:
    """Build the first snapshot's header, which makes this node the only voter. All other nodes must join again."""
    return SnapshotHeader(
        identity.cluster_id,
        identity.incarnation,
        beginning.snapshot_id,
        beginning.index,
        beginning.term,
        beginning.term,
        voters={identity.node_id: identity.disk_id},
    )


# -- From a data folder ------------------------------------------------------------------------------------------------

ID_BYTES = 16


@dataclass(frozen=True, slots=True)
class Restored[SourceT: (Source, StoredSource)]:
    """The result of a restore."""

    identity: NodeIdentity
    """The identity of the restored cluster's first node."""
    data_dir: Path
    source: SourceT
    holds: Holdings
    """The counts of leases, resources and so on in the restored state.

    They are taken before the restore cancels the running cleanups, which adds one attempt to each of those cleanups.
    For a restore from the storage, the counts cover only the snapshot, if there is one, and not the archived entries
    after it.
    """
    wait_ms: int | None
    """The longest time that cleanups wait after an operator resumes them. None if unknown until the node starts."""

    @property
    def incarnation(self) -> int:
        return self.identity.incarnation


@disable_gc()
def restore(
    settings: NodeSettings,
    source: Path,
    *,
    random: Random,
    data_dir: Path | None = None,
    incarnation: int | None = None,
) -> Restored[Source]:
    """Restore a cluster from the data folder or snapshot file `source`. The node in `settings` becomes its first node.

    `data_dir` overrides `node.data_dir`. `incarnation` is the cluster's sequence number, which increases with each
    restore, and defaults to the next number. `random` should be a `SystemRandom`.

    The restore takes about as long as starting a node from `source` would. Raises RecoveryError.
    """
    folder = settings.node.data_dir if data_dir is None else data_dir
    require_empty_destination(folder, source=source)
    with read_source(
        source, cluster_id=settings.cluster.id, skips=get_entries_to_skip(settings), level=settings.node.feature_level
    ) as found:
        highest = max(found.identity.incarnation, found.state.incarnation)
        # The source has no record of later restores, but `cluster.incarnation` in the configuration may reflect them.
        next_number = max(highest, settings.cluster.incarnation) + 1
        number = choose_incarnation(incarnation or next_number, highest)
        new = Incarnation(number, random.randbytes(ID_BYTES).hex())
        place = "a snapshot file" if found.is_file else f"the disk of {found.identity.node_id}"
        origin = f"{place} at entry {found.last_index}"
        identity, succession = build_identity_and_restore_record(settings, new, origin=origin, random=random)
        state = found.state
        holds = Queries(found.state).count_totals()
        begin_incarnation(state, succession)
        assert state.quarantine is not None, "a restored state must have a quarantine"
        wait_ms = max([state.quarantine.wait_ms, *(each.wait_ms for each in state.namespace_waits.values())])
        # The restore changes the state, so it uses the next index. The same index must not name two different states.
        index = found.last_index + 1
        snapshot_id = random.randbytes(ID_BYTES).hex()
        write_restored_data_folder(
            folder, identity, Beginning(encode_as_pieces(state, index, found.term), snapshot_id, index, found.term)
        )
        return Restored(identity, folder, found, holds, wait_ms)


def build_identity_and_restore_record(
    settings: NodeSettings, new: Incarnation, *, origin: str, random: Random, left_out: Mapping[str, int] | None = None
) -> tuple[NodeIdentity, Succession]:
    """Return the identity of the restored cluster's first node, and the `Succession` record that describes the restore.

    `new` identifies the restored cluster, as distinct from the cluster before the restore. `origin` describes what it
    is restored from. `left_out` maps each namespace to the longest TTL among the leases that the restore omits.
    """
    identity = NodeIdentity(
        cluster_id=settings.cluster.id,
        node_id=settings.node.id,
        disk_id=random.randbytes(ID_BYTES).hex(),
        incarnation=new.number,
        has_journal=False,
    )
    founder = _build_founder_record(settings, identity)
    ttls = dict(left_out or {})
    for_all_ms = ttls.pop(lost_ttls.CLUSTER, 0)
    return identity, Succession(new.number, (founder,), origin, new.id, for_all_ms, tuple(sorted(ttls.items())))


def choose_incarnation(wanted: int | None, highest: int) -> int:
    """Return the restored cluster's incarnation number.

    The result is `wanted`, or by default one more than `highest`, the highest number in the source. Raises
    RestoreRefused if the result is not above `highest`, or is too large.
    """
    chosen = highest + 1 if wanted is None else wanted
    if chosen <= highest:
        raise RestoreRefused(
            f"incarnation {chosen} is not above {highest}, the highest in the source; choose a higher number"
        )
    if chosen > INCARNATION_MAX:
        raise RestoreRefused(f"incarnation {chosen} is above the maximum of {INCARNATION_MAX}")
    return chosen


def _build_founder_record(settings: NodeSettings, identity: NodeIdentity) -> MemberRecord:
    """Build the member record of the restored cluster's first node, as that node will report it when it starts.

    The cluster admits the node because the record has the node's disk id.
    """
    own = settings.member
    level = settings.node.feature_level
    return MemberRecord(own.id, str(own.api), str(own.http), str(own.raft), "", identity.disk_id, level, str(own.peer))


# -- From storage ------------------------------------------------------------------------------------------------------
# Restores a cluster from its storage, when every disk is gone.
#
# `restore_from_storage` checks that the old cluster no longer writes (unless `old_cluster_is_dead` is set), reserves
# the next incarnation, reads the snapshot and the archive, and writes the founding node's folder.
#
# Invariants:
#
# - Of two concurrent restores that choose the same incarnation number, one reserves it and the other fails.
# - The old cluster's writes are blocked before the final read, so that this read sees everything that it wrote.
# - Everything that was found goes into the new snapshot, or the restore fails. The data is streamed piece by piece.


ENTRIES_BYTES = 512 * 1024
"""The payload size at which a chunk of archived entries is full, and the next chunk starts."""


async def stream_restored_snapshot(
    storage: Storage, source: StoredSource, succession: Succession, *, index: int, skips: Skips
) -> AsyncIterator[bytes]:
    """Yield the restored cluster's first snapshot, which is at `index`, in pieces. Raises StorageError.

    That snapshot wraps the stored snapshot and the archived entries after it, in the format of `machine.restoring`.
    """
    former = build_header(State(), 0, 0) if source.found is None else source.found.header
    yield restoring.encode_header(former, index, source.term, succession)
    if source.snapshot is None:
        for piece in encode_as_pieces(State(), 0, 0):
            yield piece
    else:
        async for piece in storage.snapshots.read(source.snapshot.header.snapshot_id):
            yield piece
    count = 0
    buffer = bytearray()
    async for chunk in _encode_later_entries(storage, source, skips):
        count += 1
        buffer += chunk
        for piece in pop_full_pieces(buffer):
            yield piece
    yield bytes(buffer + restoring.encode_end_marker(count))


async def _encode_later_entries(storage: Storage, source: StoredSource, skips: Skips) -> AsyncIterator[bytes]:
    """Yield the archived entries after the snapshot as encoded chunks. Raises EntriesMissing if some have vanished."""
    if not source.later_entries:
        return
    entries = list[LaterEntry]()
    size_bytes = 0
    count = 0
    first_index = 1 if source.snapshot is None else source.snapshot.header.index + 1
    async for entry in storage.archive.read(source.incarnation, first_index, source.last_index):
        if not entry.payload:
            continue
        count += 1
        checksum = get_checksum_if_skipped(skips, entry.index, entry.payload)
        payload = entry.payload if checksum is None else b""
        entries.append(LaterEntry(entry.index, payload, checksum))
        size_bytes += len(entry.payload)
        if size_bytes >= ENTRIES_BYTES:
            yield restoring.encode_later_entries(entries)
            entries = []
            size_bytes = 0
    if count != source.later_entries:  # this happens if the database failed over to a lagging replica
        raise EntriesMissing(source.incarnation, source.last_index)
    if entries:
        yield restoring.encode_later_entries(entries)


def to_blocking_iterator(pieces: AsyncIterator[bytes]) -> Iterator[bytes]:
    """Wrap `pieces` in a blocking iterator for use on another thread. The calling task's loop must keep running.

    Once the calling task is cancelled or done, as after Ctrl-C, the iterator raises CancelledError. The event loop
    closes `pieces` at that point, so without the error the reader would think that the data had ended normally.
    """
    loop = asyncio.get_running_loop()
    caller = asyncio.current_task()
    assert caller is not None, "this must be called from a task"

    async def next_piece() -> bytes | None:
        if caller.cancelling() or caller.done():
            raise asyncio.CancelledError
        return await anext(pieces, None)

    return iter(lambda: asyncio.run_coroutine_threadsafe(next_piece(), loop).result(), None)


WATCH_MS_MIN = 5_000
WATCH_INTERVALS = 3
"""How long a restore watches the storage for writes by the old cluster, as a multiple of `storage.archive_interval`.

A cluster that is still running shows up in that time: even when idle, it archives an entry once a second, or once per
`storage.archive_interval` if that is longer. The watch lasts at least `WATCH_MS_MIN`.
"""


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """The options of a restore: its source, and the point to restore to."""

    source: str
    """Where to restore from: a `postgresql://` address, a folder or a snapshot file."""
    point: Point
    old_cluster_is_dead: bool = False
    """Whether to skip the check that the old cluster has stopped writing to the storage."""
    incarnation: int | None = None


def is_storage_location(source: str) -> bool:
    """Return True if `source` is a PostgreSQL address or a storage folder, rather than a data folder or a file."""
    if source.partition("://")[0] in SCHEMES:
        return True
    return any(Path(source).glob(f"{PREFIX}*/incarnations"))


def restore_from(settings: NodeSettings, wanted: RestoreRequest, data_dir: Path | None) -> Restored[Any]:
    """Restore a cluster from `wanted.source`, which is a storage, a data folder or a file. Raises RecoveryError."""
    random = SystemRandom()
    if is_storage_location(wanted.source):
        return restore_from_storage(settings, wanted, random=random, data_dir=data_dir)
    return restore(settings, Path(wanted.source), random=random, data_dir=data_dir, incarnation=wanted.incarnation)


def restore_from_storage(
    settings: NodeSettings, wanted: RestoreRequest, *, random: Random, data_dir: Path | None = None
) -> Restored[StoredSource]:
    """Restore a cluster from a storage. The node in `settings` becomes its first node. Raises RecoveryError.

    The password file, schema and timeouts come from `settings`. See `restore` for `random` and `data_dir`.
    """
    folder = settings.node.data_dir if data_dir is None else data_dir
    section = build_storage_section(settings.storage, wanted.source)
    require_empty_destination(folder, source=section.folder)
    return asyncio.run(_run_storage_restore(settings, section, wanted, random, folder))


@asynccontextmanager
async def open_for_recovery(section: StorageSection, cluster_id: str, who: str = "snapshot") -> AsyncIterator[Storage]:
    """Open a storage for a CLI command, and translate its errors into RecoveryError."""
    with ThreadPoolExecutor(1, thread_name_prefix="storage") as executor:
        try:
            storage = open_storage(section, cluster_id, executor, who=who)
            assert storage is not None, "a restore from the storage requires a configured storage"
            async with storage:
                yield storage
        except storage_errors.StillWriting as error:
            raise RestoreRefused(f"{error} (--old-cluster-is-dead)") from error
        except storage_errors.IncarnationTaken as error:
            raise RestoreRefused(f"{error}: another restore of this cluster is running or has finished") from error
        except storage_errors.StorageDamaged as error:
            raise SourceDamaged(str(error)) from error
        except (storage_errors.StorageError, StorageNotInstalled) as error:
            raise SourceAway(str(error)) from error


def build_storage_section(section: StorageSection, source: str) -> StorageSection:
    """Return `section` with `source` as its address or folder. Raises RecoveryError for an invalid address."""
    if source.partition("://")[0] not in SCHEMES:
        return replace(section, kind="directory", folder=Path(source).absolute())
    # A disconnected writer keeps its locks until the statement timeout, so wait that long for a lock.
    lock_timeout_ms = section.statement_timeout_ms
    changed = replace(section, kind="postgres", dsn=Secret(source), folder=None, lock_timeout_ms=lock_timeout_ms)
    try:
        format_storage_location(changed)
        require_tls_mode(Address(source), os.environ)
    except ValueError as error:
        raise SourceAway(str(error)) from None
    return changed


def format_without_password(source: str) -> str:
    """Return `source` in a form that is safe to display, with any password removed."""
    if source.partition("://")[0] not in SCHEMES:
        return source
    try:
        return PostgresSettings(dsn=source).described
    except ValueError:
        return "that server"


async def _run_storage_restore(
    settings: NodeSettings, section: StorageSection, wanted: RestoreRequest, random: Random, folder: Path
) -> Restored[StoredSource]:
    async with open_for_recovery(section, settings.cluster.id, f"restore by {settings.node.id}") as storage:
        reserved, found = await _plan_restore(storage, wanted.point)
        base = None
        level = settings.node.feature_level
        skips = get_entries_to_skip(settings)
        read_up_to = partial(
            read_stored_source,
            storage,
            point=wanted.point,
            location=format_storage_location(section),
            skips=skips,
            level=level,
        )
        if found.snapshots[0] is None:
            await read_up_to(found)  # fail on too early a restore point before locking out the old cluster
        if not wanted.old_cluster_is_dead:
            watch_ms = max(WATCH_MS_MIN, WATCH_INTERVALS * section.archive_interval_ms)
            base = await find_snapshot_and_watch_for_writes(storage, found, level, watch_ms)
        highest = reserved[-1].incarnation.number
        # The configured number must rise, too, or the data folders from before this restore could still start.
        next_number = max(highest, settings.cluster.incarnation) + 1
        number = choose_incarnation(wanted.incarnation or next_number, highest)
        incarnation = Incarnation(number, random.randbytes(ID_BYTES).hex())
        await storage.incarnations.reserve(incarnation, by=f"a restore by {settings.node.id}")
        # The `reserve` call has blocked the old cluster's writes. Plan again, to include what it wrote until then.
        _, found = await _plan_restore(storage, wanted.point, before=incarnation.number)
        source = await read_up_to(found, base=base)
        origin = f"{source.location} at entry {source.last_index}"
        left_out = await find_longest_omitted_ttls(storage, found, source)
        identity, succession = build_identity_and_restore_record(
            settings, incarnation, origin=origin, random=random, left_out=left_out
        )
        # The restore changes the state, so it uses the next index. The same index must not name two different states.
        index = source.last_index + 1
        pieces = stream_restored_snapshot(storage, source, succession, index=index, skips=skips)
        beginning = Beginning(to_blocking_iterator(pieces), random.randbytes(ID_BYTES).hex(), index, source.term)
        await asyncio.to_thread(write_restored_data_folder, folder, identity, beginning)
        holds = Holdings() if source.found is None else source.found.holds
        return Restored(identity, folder, source, holds, None)


async def find_snapshot_and_watch_for_writes(storage: Storage, found: Plan, level: int, watch_ms: int) -> BaseSnapshot:
    """Find the snapshot to restore from, while concurrently checking that the old cluster has stopped writing.

    Both steps take seconds and change nothing. If either fails, the first error is raised.

    The storage is watched for `watch_ms`, but reading a large snapshot can take longer. So when both steps are done,
    the storage is checked for writes once more.
    """
    try:
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(watch_for_writes(storage, watch_ms, asyncio.sleep))
            finding = group.create_task(find_base_snapshot(storage, found, level))
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from errors  # callers expect a single error
    await require_no_writes_since(storage, watching.result())
    return finding.result()


async def _plan_restore(
    storage: Storage, point: Point, before: int = INCARNATION_MAX + 1
) -> tuple[list[Reservation], Plan]:
    """Plan a restore to `point`, using only the backups of incarnations that are numbered below `before`.

    An incarnation is a cluster's life from its founding or a restore until the next restore. Return the storage's
    records of those incarnations, and the plan.
    """
    reserved = [each for each in await storage.incarnations.list_reservations() if each.incarnation.number < before]
    if not reserved:
        others = ", ".join(await storage.cluster_ids()) or "no cluster at all"
        raise NothingToRestore(f"the storage has no backup of cluster {storage.cluster_id}; it has {others}")
    return reserved, await make_restore_plan(storage, reserved, point)
