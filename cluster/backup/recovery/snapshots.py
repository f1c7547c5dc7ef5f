"""Lists and verifies the snapshots on a node's disk or in a storage without a running cluster, and saves one.

The node may be serving: a snapshot never changes once it has its name, and one that is deleted meanwhile is left out.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO, TypeVar

from garbagetruck.base.files import PRIVATE, open_replacement_file
from garbagetruck.cluster.backup.recovery.errors import NothingToRestore, RecoveryError, SourceDamaged
from garbagetruck.cluster.backup.recovery.restore import opened, section_of
from garbagetruck.cluster.backup.recovery.sources import without_collector
from garbagetruck.cluster.backup.storage_setup import described
from garbagetruck.cluster.config.settings import StorageSection
from garbagetruck.cluster.machine.queries import Queries
from garbagetruck.cluster.raft.disk import READ_ONLY_DISK
from garbagetruck.cluster.raft.errors import SnapshotDamaged, SnapshotUnfit, StorageRefused
from garbagetruck.cluster.raft.snapshots.format import HEADER_BYTES, SnapshotHeader, decode_header, read_chunks
from garbagetruck.cluster.raft.snapshots.store import SUFFIX
from garbagetruck.cluster.raft.storage import Storage as RaftFolder
from garbagetruck.cluster.replication.machine_snapshots import InspectionInPieces, decode_state
from garbagetruck.storage import errors as storage_errors
from garbagetruck.storage.protocol import Storage
from garbagetruck.storage.records import StoredSnapshot, is_name

# -- On a node's disk --------------------------------------------------------------------------------------------------

RAFT = "raft"


@dataclass(frozen=True, slots=True)
class LocalSnapshot:
    """A snapshot file. `damage` describes the damage found so far, if any."""

    path: Path
    size_bytes: int
    written_s: float
    """Seconds since 1970, by the clock of that machine."""
    header: SnapshotHeader | None
    """None when it cannot be read."""
    damage: str = ""
    offset: int | None = None
    """The byte offset of the damage, if it has one."""
    clock_ms: int | None = None
    """The snapshot's cluster time. This and the next two fields are known once the whole file was read."""
    leases: int | None = None
    resources: int | None = None


def find(where: Path) -> Sequence[Path]:
    """The snapshot at `where`, or those in the data folder there, the newest first. Raises NothingToRestore."""
    if where.is_file():
        return [where]
    if not where.exists():
        raise NothingToRestore(f"{where} does not exist")
    folder = RaftFolder(where / RAFT, READ_ONLY_DISK).snapshots_folder
    if not folder.is_dir():
        raise NothingToRestore(
            f"{where} is neither a snapshot nor a node's data folder with {folder.relative_to(where)}"
        )
    return sorted(folder.glob(f"*{SUFFIX}"), reverse=True)


def read_header(path: Path) -> LocalSnapshot | None:
    """Read only the header. None if the file is gone. Raises OSError."""
    try:
        status, file = path.stat(), READ_ONLY_DISK.open(path)
    except FileNotFoundError:
        return None
    try:
        header = decode_header(path, file.read(HEADER_BYTES, 0))[0]
    except StorageRefused as error:
        return LocalSnapshot(path, status.st_size, status.st_mtime, None, _reason(error), error.offset)
    finally:
        file.close()
    return LocalSnapshot(path, status.st_size, status.st_mtime, header)


@without_collector()
def verify(path: Path) -> LocalSnapshot | None:
    """Check every checksum and the digest of the state. None if the file is gone. Raises OSError."""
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
            raise SnapshotDamaged(path, "more follows behind the end of the state")
    except SnapshotUnfit as error:
        return replace(seen, damage=str(error))
    except StorageRefused as error:
        return replace(seen, damage=_reason(error), offset=error.offset)
    finally:
        file.close()
    summary = Queries(state).summary()
    return replace(seen, clock_ms=state.clock_ms, leases=summary.leases, resources=summary.resources)


@contextmanager
def saving(path: Path) -> Iterator[BinaryIO]:
    """Yield a private file, which replaces `path` once it is durable and its checksums hold. Raises RecoveryError."""
    if path.exists() and not path.is_file():
        raise RecoveryError(f"{path} is not a regular file; name the file to write")
    try:
        with open_replacement_file(path, mode=PRIVATE, shared_folder=True) as file:
            yield file
            file.flush()
            with closing(READ_ONLY_DISK.open(Path(file.name))) as written:
                for _ in read_chunks(written, decode_header(path, written.read(HEADER_BYTES, 0))[1]):
                    pass
    except StorageRefused as error:
        raise SourceDamaged(
            f"the snapshot is unusable, and was not saved: {_reason(error)}; try another node"
        ) from error
    except OSError as error:
        raise RecoveryError(f"{path} cannot be written: {error.strerror}; check its folder") from error


def _reason(error: StorageRefused) -> str:
    return error.reason if isinstance(error, SnapshotDamaged) else str(error)


# -- In a storage ------------------------------------------------------------------------------------------------------
# Verifying checks each chunk, the digest of all chunks, and the digest of the state. Memory holds one chunk at a time.
# Only `migrate` changes anything.

NO_CLUSTER = "-"
"""A placeholder cluster id, for opening a storage only to list its clusters."""

ResultT = TypeVar("ResultT")


@dataclass(frozen=True, slots=True)
class StorageLocation:
    """A storage and a cluster in it. An empty `cluster_id` means the only cluster there."""

    section: StorageSection
    cluster_id: str = ""


@dataclass(frozen=True, slots=True)
class OutsideSnapshot:
    """A snapshot in the storage. `damage` describes the damage found so far, if any."""

    stored: StoredSnapshot
    cluster_id: str
    location: str
    """Where the storage is, for display."""
    chunks_verified: int = 0
    bytes_verified: int = 0
    damage: str = ""
    leases: int | None = None
    """`leases` and `resources` are known once the whole snapshot was read."""
    resources: int | None = None


def locate(source: str, section: StorageSection | None, cluster_id: str) -> StorageLocation:
    """The storage at `source`, an address or a folder. Other settings come from `section`. Raises RecoveryError."""
    if cluster_id and not is_name(cluster_id):
        raise NothingToRestore(f"{cluster_id!r} is no id of a cluster: 1 to 64 letters, digits, '.', '_' and '-'")
    return StorageLocation(section_of(section or StorageSection(), source), cluster_id)


def list_stored(place: StorageLocation) -> Sequence[OutsideSnapshot]:
    """List the complete snapshots, the latest first. Raises RecoveryError."""
    return asyncio.run(_run(place, lambda storage: _look(storage, place)))


def verify_stored(
    place: StorageLocation, snapshot_ids: Sequence[str], on_step: Callable[[OutsideSnapshot], None]
) -> Sequence[OutsideSnapshot]:
    """Verify the named snapshots, or all. `on_step` gets the progress after each chunk. Raises RecoveryError."""

    async def work(storage: Storage) -> Sequence[OutsideSnapshot]:
        found = {each.stored.header.snapshot_id: each for each in await _look(storage, place)}
        unknown = [each for each in snapshot_ids if each not in found]
        if unknown:
            raise NothingToRestore(f"the storage has no snapshot {', '.join(unknown)}; `snapshot list` shows the ids")
        return [await _verified(storage, found[each], on_step) for each in snapshot_ids or found]

    return asyncio.run(_run(place, work))


def migrate(source: str, section: StorageSection | None) -> tuple[str, str]:
    """Migrate the schema, for nodes whose role may not. Returns the displayable address and the schema's name.

    Other settings come from `section`, except for its password, which is another role's. Raises RecoveryError.
    """
    place = locate(source, replace(section or StorageSection(), password_file=None), "")
    if place.section.kind != "postgres":
        raise NothingToRestore(f"{source} is not a database; give an address like postgresql://...")

    async def first_query() -> None:
        async with opened(replace(place.section, migrate=True), NO_CLUSTER) as storage:
            await storage.history.extent()  # it needs all tables, and so migrates them

    asyncio.run(first_query())
    return described(place.section), place.section.schema


async def _look(storage: Storage, place: StorageLocation) -> list[OutsideSnapshot]:
    location = described(place.section)
    return [OutsideSnapshot(each, storage.cluster_id, location) for each in await storage.snapshots.whole()]


async def _verified(
    storage: Storage, snapshot: OutsideSnapshot, on_step: Callable[[OutsideSnapshot], None]
) -> OutsideSnapshot:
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
        return replace(so_far, damage=f"its state is that of cluster {header.cluster_id}")
    digest = f"{header.digest:016x}"
    said = snapshot.stored.header.digest
    if digest != said:
        return replace(so_far, damage=f"the digest of its state is not {said}, as it says, but {digest}")
    return replace(so_far, leases=found.holds.leases, resources=found.holds.resources)


async def _run(place: StorageLocation, work: Callable[[Storage], Awaitable[ResultT]]) -> ResultT:
    section = replace(place.section, migrate=False)
    ids = [place.cluster_id] if place.cluster_id else await _cluster_ids(section)
    if len(ids) != 1:
        others = f"clusters {', '.join(ids)}: name one with --cluster" if ids else "no cluster at all"
        raise NothingToRestore(f"the storage has {others}")
    async with opened(section, ids[0]) as storage:
        return await work(storage)


async def _cluster_ids(section: StorageSection) -> Sequence[str]:
    async with opened(section, NO_CLUSTER) as storage:
        return await storage.cluster_ids()
