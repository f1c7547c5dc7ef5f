"""Lists, verifies and saves snapshots, on a node's disk or in a storage. No running cluster is needed.

Reading the disk of a running node is safe: a snapshot file never changes once it has its final name, and a file that is
deleted meanwhile is skipped.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO

from garbagetruck.base.files import (
    PRIVATE,
    list_folder,
    open_replacement_file,
    path_exists,
    path_is_file,
    path_is_folder,
)
from garbagetruck.cluster.backup.recovery.errors import NothingToRestore, RecoveryError, SourceDamaged
from garbagetruck.cluster.backup.recovery.restore import build_storage_section, open_for_recovery
from garbagetruck.cluster.backup.recovery.sources import disable_gc
from garbagetruck.cluster.backup.storage_setup import format_storage_location
from garbagetruck.cluster.config.settings import StorageSection
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.raft.disk import READ_ONLY_DISK
from garbagetruck.cluster.raft.errors import SnapshotDamaged, SnapshotUnfit, StorageRefused
from garbagetruck.cluster.raft.snapshots.format import HEADER_BYTES, SnapshotHeader, decode_header, read_chunks
from garbagetruck.cluster.raft.snapshots.store import SUFFIX
from garbagetruck.cluster.raft.storage import Storage as RaftFolder
from garbagetruck.cluster.replication.machine_snapshots import InspectionInPieces, decode_state
from garbagetruck.storage import errors as storage_errors
from garbagetruck.storage.protocol import Storage
from garbagetruck.storage.records import StoredSnapshot, is_valid_id

# -- On a node's disk --------------------------------------------------------------------------------------------------

RAFT = "raft"


@dataclass(frozen=True, slots=True)
class LocalSnapshot:
    """What is known about a snapshot file on disk. `damage` describes any damage that was found so far."""

    path: Path
    size_bytes: int
    written_s: float
    """The file's modification time, as a Unix timestamp."""
    header: SnapshotHeader | None
    """The file's header, or None if it is unreadable."""
    damage: str = ""
    offset: int | None = None
    """The byte offset of the damage, if that is known."""
    clock_ms: int | None = None
    """The snapshot's cluster time. Like `leases` and `resources`, it is set only after the whole file was read."""
    leases: int | None = None
    resources: int | None = None


def find_snapshot_files(where: Path) -> Sequence[Path]:
    """Return the snapshot files in the data folder `where`, newest first, or `where` itself if it is a file.

    Raises NothingToRestore if `where` is neither a file nor a data folder.
    """
    if path_is_file(where):
        return [where]
    if not path_exists(where):
        raise NothingToRestore(f"{where} does not exist")
    folder = RaftFolder(where / RAFT, READ_ONLY_DISK).snapshots_folder
    if not path_is_folder(folder):
        raise NothingToRestore(
            f"{where} is neither a snapshot nor a node's data folder with {folder.relative_to(where)}"
        )
    return sorted(list_folder(folder, f"*{SUFFIX}"), reverse=True)


def read_header(path: Path) -> LocalSnapshot | None:
    """Describe a snapshot file by reading only its header. Return None if the file is gone. Raises OSError."""
    try:
        status = path.stat()
        file = READ_ONLY_DISK.open(path)
    except FileNotFoundError:
        return None
    try:
        header = decode_header(path, file.read(HEADER_BYTES, 0))[0]
    except StorageRefused as error:
        return LocalSnapshot(path, status.st_size, status.st_mtime, None, _describe_damage(error), error.offset)
    finally:
        file.close()
    return LocalSnapshot(path, status.st_size, status.st_mtime, header)


@disable_gc()
def verify(path: Path) -> LocalSnapshot | None:
    """Verify a snapshot file's checksums and state digest. Return None if the file is gone. Raises OSError."""
    seen = read_header(path)
    if seen is None or seen.header is None:
        return seen
    try:
        file = READ_ONLY_DISK.open(path)
    except FileNotFoundError:
        return None
    try:
        _, seed = decode_header(path, file.read(HEADER_BYTES, 0))
        chunks = read_chunks(file, seed)
        state = decode_state(chunks)
        for _ in chunks:
            raise SnapshotDamaged(path, "there is extra data after the end of the state")
    except SnapshotUnfit as error:
        return replace(seen, damage=str(error))
    except StorageRefused as error:
        return replace(seen, damage=_describe_damage(error), offset=error.offset)
    finally:
        file.close()
    summary = Queries(state).summary()
    return replace(seen, clock_ms=state.clock_ms, leases=summary.leases, resources=summary.resources)


@contextmanager
def save_snapshot_file(path: Path) -> Iterator[BinaryIO]:
    """Yield a private temporary file to write a snapshot into. Raises RecoveryError.

    When the block ends, the file's checksums are verified. It is then made durable, and renamed to `path`.
    """
    if path_exists(path) and not path_is_file(path):
        raise RecoveryError(f"{path} is not a regular file; give the path of the file to write")
    try:
        with open_replacement_file(path, mode=PRIVATE, shared_folder=True) as file:
            yield file
            file.flush()
            with closing(READ_ONLY_DISK.open(Path(file.name))) as written:
                _, seed = decode_header(path, written.read(HEADER_BYTES, 0))
                for _ in read_chunks(written, seed):
                    pass  # reading a chunk verifies its checksum
    except StorageRefused as error:
        raise SourceDamaged(
            f"the snapshot is unusable, and was not saved: {_describe_damage(error)}; try another node"
        ) from error
    except OSError as error:
        raise RecoveryError(f"{path} cannot be written: {error.strerror}; check its folder") from error


def _describe_damage(error: StorageRefused) -> str:
    return error.reason if isinstance(error, SnapshotDamaged) else str(error)


# -- In a storage ------------------------------------------------------------------------------------------------------
# Verifying checks each chunk, the digest of all chunks, and the digest of the state. Memory holds one chunk at a time.
# Only `migrate` changes anything.

NO_CLUSTER = "-"
"""A placeholder cluster id, for opening a storage only to list its clusters."""


@dataclass(frozen=True, slots=True)
class StorageLocation:
    """Identifies a storage and one cluster in it. An empty `cluster_id` selects the storage's only cluster."""

    section: StorageSection
    cluster_id: str = ""


@dataclass(frozen=True, slots=True)
class OutsideSnapshot:
    """What is known about a snapshot in the storage. `damage` describes any damage that was found so far."""

    stored: StoredSnapshot
    cluster_id: str
    location: str
    """The storage's address or folder, for display."""
    chunks_verified: int = 0
    bytes_verified: int = 0
    damage: str = ""
    leases: int | None = None
    """The number of leases in the snapshot. Like `resources`, it is set only after the whole snapshot was read."""
    resources: int | None = None


def locate_storage(source: str, section: StorageSection | None, cluster_id: str) -> StorageLocation:
    """Return the location of the storage at `source`, which is a database address or a folder.

    The other storage settings come from `section`. Raises RecoveryError.
    """
    if cluster_id and not is_valid_id(cluster_id):
        raise NothingToRestore(
            f"{cluster_id!r} is not a valid cluster id: use 1 to 64 letters, digits, '.', '_' and '-'"
        )
    return StorageLocation(build_storage_section(section or StorageSection(), source), cluster_id)


def list_stored_snapshots(place: StorageLocation) -> Sequence[OutsideSnapshot]:
    """List the complete snapshots in the storage, newest first. Raises RecoveryError."""
    return asyncio.run(_run_with_storage(place, lambda storage: _list_snapshots(storage, place)))


def verify_stored_snapshots(
    place: StorageLocation, snapshot_ids: Sequence[str], on_step: Callable[[OutsideSnapshot], None]
) -> Sequence[OutsideSnapshot]:
    """Verify the stored snapshots with the given ids, or all of them if no id is given. Raises RecoveryError.

    `on_step` is called with the progress after each chunk.
    """

    async def verify_selected(storage: Storage) -> Sequence[OutsideSnapshot]:
        found = {each.stored.header.snapshot_id: each for each in await _list_snapshots(storage, place)}
        unknown = [each for each in snapshot_ids if each not in found]
        if unknown:
            raise NothingToRestore(f"the storage has no snapshot {', '.join(unknown)}; `snapshot list` shows the ids")
        return [await _verify_stored_snapshot(storage, found[each], on_step) for each in snapshot_ids or found]

    return asyncio.run(_run_with_storage(place, verify_selected))


def migrate(source: str, section: StorageSection | None) -> tuple[str, str]:
    """Migrate the PostgreSQL schema at `source`, for clusters whose nodes lack the privilege to do so.

    Returns the address for display, and the schema's name. The other settings come from `section`, except for its
    password, which belongs to the nodes' role. Raises RecoveryError.
    """
    place = locate_storage(source, replace(section or StorageSection(), password_file=None), "")
    if place.section.kind != "postgres":
        raise NothingToRestore(f"{source} is not a database; give an address like postgresql://...")

    async def run_migrations() -> None:
        async with open_for_recovery(replace(place.section, migrate=True), NO_CLUSTER) as storage:
            await storage.history.extent()  # this query needs all tables, so it triggers every migration

    asyncio.run(run_migrations())
    return format_storage_location(place.section), place.section.schema


async def _list_snapshots(storage: Storage, place: StorageLocation) -> list[OutsideSnapshot]:
    location = format_storage_location(place.section)
    return [OutsideSnapshot(each, storage.cluster_id, location) for each in await storage.snapshots.list_complete()]


async def _verify_stored_snapshot(
    storage: Storage, snapshot: OutsideSnapshot, on_step: Callable[[OutsideSnapshot], None]
) -> OutsideSnapshot:
    """Read a stored snapshot, and return its description with either its counts or the damage that was found."""
    pieces = InspectionInPieces()
    so_far = snapshot
    try:
        async for chunk in storage.snapshots.read(snapshot.stored.header.snapshot_id):
            pieces.add(chunk)
            so_far = replace(
                so_far,
                chunks_verified=so_far.chunks_verified + 1,
                bytes_verified=so_far.bytes_verified + len(chunk),
            )
            on_step(so_far)
        found = pieces.finish()
    except (storage_errors.SnapshotDamaged, storage_errors.SnapshotUnknown, SnapshotUnfit) as error:
        return replace(so_far, damage=str(error))
    header = found.header
    if header.cluster_id != storage.cluster_id:
        return replace(so_far, damage=f"the snapshot belongs to cluster {header.cluster_id}")
    digest = f"{header.digest:016x}"
    recorded_digest = snapshot.stored.header.digest
    if digest != recorded_digest:
        return replace(
            so_far, damage=f"the state has the digest {digest}, but the snapshot's header records {recorded_digest}"
        )
    return replace(so_far, leases=found.holds.leases, resources=found.holds.resources)


async def _run_with_storage[ResultT](place: StorageLocation, work: Callable[[Storage], Awaitable[ResultT]]) -> ResultT:
    """Open the storage of the selected cluster without migrating it, and return the result of `work(storage)`."""
    section = replace(place.section, migrate=False)
    ids = [place.cluster_id] if place.cluster_id else await _list_cluster_ids(section)
    if len(ids) != 1:
        others = f"clusters {', '.join(ids)}: name one with --cluster" if ids else "no cluster at all"
        raise NothingToRestore(f"the storage has {others}")
    async with open_for_recovery(section, ids[0]) as storage:
        return await work(storage)


async def _list_cluster_ids(section: StorageSection) -> Sequence[str]:
    async with open_for_recovery(section, NO_CLUSTER) as storage:
        return await storage.cluster_ids()
