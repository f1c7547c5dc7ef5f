"""A node copies its newest snapshot, and says so when nobody needs that any more."""

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import cast

import pytest

from garbagetruck.cluster.backup.archiving.archiver import NothingToCopy, SnapshotCopier, format_rollback_message
from garbagetruck.cluster.backup.recovery import restore
from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.records import Succession
from garbagetruck.cluster.machine.snapshots.capturing import build_header
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.members.identity import NodeIdentity
from garbagetruck.cluster.raft.cursor import CommittedEntry, LogCursor, Run
from garbagetruck.cluster.raft.disk import READ_ONLY_DISK
from garbagetruck.cluster.raft.snapshots.format import HEADER_BYTES, SnapshotHeader, decode_header
from garbagetruck.cluster.replication.machine_snapshots import encode_as_pieces
from garbagetruck.storage.errors import StorageUnreachable
from garbagetruck.storage.memory import MemoryStorage, Vault
from garbagetruck.storage.protocol import SnapshotSink
from garbagetruck.storage.records import ArchivedEntry, Incarnation, Retention, Writer
from garbagetruck.storage.records import SnapshotHeader as StoredHeader

FIRST = Incarnation(1, "first")


@dataclass(frozen=True)
class Log:
    """Has one snapshot."""

    newest_snapshot: SnapshotHeader

    async def read(self, from_index: int) -> Run:
        """It ends where the snapshot was taken."""
        last_index = self.newest_snapshot.index
        entries = [CommittedEntry(from_index, 7, b"own")] if from_index <= last_index else []
        return Run(entries, from_index, last_index)


def newest_in(folder: Path) -> SnapshotHeader:
    path = next(folder.glob("*.snap"))
    file = READ_ONLY_DISK.open(path)
    try:
        return decode_header(path, file.read(HEADER_BYTES, 0))[0]
    finally:
        file.close()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Of the snapshots of a node that has one."""
    state = State()
    state.cluster_id, state.incarnation = "c", 1
    identity = NodeIdentity(cluster_id="c", node_id="n1", disk_id="d", incarnation=1, has_journal=False)
    restore.write_restored_data_folder(
        tmp_path / "n1", identity, restore.Beginning(encode_as_pieces(state, 41, 7), "5nap", 41, 7)
    )
    return tmp_path / "n1" / "raft" / "snapshots"


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as threads:
        yield threads


def copier_of(
    storage: MemoryStorage, folder: Path, executor: ThreadPoolExecutor, pause_reason: str = ""
) -> SnapshotCopier:
    return SnapshotCopier(
        node_id="n1",
        storage=storage,
        cursor=cast("LogCursor", Log(newest_in(folder))),
        folder=folder,
        executor=executor,
        retention=Retention(count_min=1, count_max=2, age_ms_max=0),
        random=random.Random(1),
        wall_ms=lambda: 7,
        pause_reason=lambda: pause_reason,
        disk=READ_ONLY_DISK,
    )


async def test_the_newest_snapshot_is_copied_once(folder: Path, executor: ThreadPoolExecutor) -> None:
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    copier = copier_of(storage, folder, executor)
    stored = await copier.copy(FIRST, fresh=False)
    assert (stored.header.index, stored.header.node_id) == (41, "n1")
    assert await copier.copy(FIRST, fresh=False) == stored
    assert await storage.snapshots.list_complete() == [stored]


async def test_snapshot_written_by_restore_is_not_copied(
    tmp_path: Path, executor: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It holds only the inputs of the state, including entries of the previous incarnation."""
    header = build_header(State(), 0, 0)
    opening = restoring.encode_header(header, 41, 7, Succession(2, (), "a test"))
    told = [opening, *encode_as_pieces(State(), 0, 0), restoring.encode_end_marker(0)]
    identity = NodeIdentity(cluster_id="c", node_id="n1", disk_id="d", incarnation=2, has_journal=False)
    restore.write_restored_data_folder(tmp_path / "n2", identity, restore.Beginning(told, "5nap", 41, 7))
    asked: list[Log] = []

    async def take_snapshot(log: Log) -> SnapshotHeader:
        asked.append(log)
        return log.newest_snapshot

    monkeypatch.setattr(Log, "take_snapshot", take_snapshot, raising=False)
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    with pytest.raises(NothingToCopy, match="no snapshot of its own yet"):
        await copier_of(storage, tmp_path / "n2" / "raft" / "snapshots", executor).copy(FIRST, fresh=False)
    assert len(asked) == 1
    assert await storage.snapshots.list_complete() == []


async def test_no_snapshot_is_taken_while_storage_is_down(
    folder: Path, executor: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise every retry would write the whole state, possibly for hours."""

    async def away(_incarnation: int) -> None:
        raise StorageUnreachable("the server is down")

    async def take_snapshot(_log: Log) -> None:
        pytest.fail("it was taken for nothing")

    storage = MemoryStorage(Vault(), "c")
    monkeypatch.setattr(storage.archive, "spans", away)
    monkeypatch.setattr(Log, "take_snapshot", take_snapshot, raising=False)
    with pytest.raises(StorageUnreachable):
        await copier_of(storage, folder, executor).copy(FIRST, fresh=True)


async def test_copy_pruned_by_other_node_can_be_retried(
    folder: Path, executor: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other nodes prune earlier snapshots, including unfinished ones."""
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    begin = storage.snapshots.begin

    async def begin_and_lose(header: StoredHeader) -> SnapshotSink:
        sink = await begin(header)
        assert await storage.snapshots.delete(header.snapshot_id)
        return sink

    monkeypatch.setattr(storage.snapshots, "begin", begin_and_lose)
    copier = copier_of(storage, folder, executor)
    with pytest.raises(NothingToCopy, match="try again"):
        await copier.copy(FIRST, fresh=False)
    monkeypatch.undo()
    assert (await copier.copy(FIRST, fresh=False)).header.index == 41


async def test_snapshot_lost_by_storage_is_copied_again(folder: Path, executor: ThreadPoolExecutor) -> None:
    """The server came back empty, or an operator deleted the copy. The archive needs it to begin a new span."""
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    copier = copier_of(storage, folder, executor)
    lost = await copier.copy(FIRST, fresh=False)
    assert await storage.snapshots.delete(lost.header.snapshot_id)
    stored = await copier.copy(FIRST, fresh=False)
    assert await storage.snapshots.list_complete() == [stored]


async def test_i3_no_copy_if_archive_has_diverged(folder: Path, executor: ThreadPoolExecutor) -> None:
    """Disks were put back. Their snapshot would be later than the entries that they forgot, and replace them."""
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    copier, writer = copier_of(storage, folder, executor), Writer(FIRST, 7)
    await storage.archive.begin_span(writer, 1)
    await storage.archive.append(writer, [ArchivedEntry(1, 7, b"own", 0)])
    stored = await copier.copy(FIRST, fresh=False)
    await storage.archive.append(writer, [ArchivedEntry(2, 7, b"forgotten", 0)])
    with pytest.raises(NothingToCopy, match="put back to an earlier time"):
        await copier.copy(FIRST, fresh=False)
    assert await storage.snapshots.list_complete() == [stored]


@pytest.mark.parametrize("is_forgotten", [True, False])
async def test_i3_older_snapshot_must_match_archive(
    folder: Path, executor: ThreadPoolExecutor, *, is_forgotten: bool
) -> None:
    """A follower may lag behind the archive. So do disks that were put back, and they repeat the same terms.

    A restore would replay the forgotten entries on top of their different history.
    """
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    copier, writer = copier_of(storage, folder, executor), Writer(FIRST, 7)
    taken_at = newest_in(folder).index
    await storage.archive.begin_span(writer, 1)
    await storage.archive.append(
        writer,
        [
            ArchivedEntry(n, 7, b"forgotten" if is_forgotten and n >= taken_at else b"own", 0)
            for n in range(1, taken_at + 5)
        ],
    )
    if is_forgotten:
        with pytest.raises(NothingToCopy, match="put back to an earlier time"):
            await copier.copy(FIRST, fresh=False)
    else:
        await copier.copy(FIRST, fresh=False)
    assert len(await storage.snapshots.list_complete()) == (not is_forgotten)


async def test_i3_recorded_rollback_still_blocks_copy(
    folder: Path, executor: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def gone(_log: Log, _from_index: int) -> Run:
        return Run((), 40, 41)

    monkeypatch.setattr(Log, "read", gone)
    storage = MemoryStorage(Vault(), "c")
    await storage.incarnations.reserve(FIRST, by="a test")
    writer = Writer(FIRST, 7)
    await storage.archive.begin_span(writer, 1)
    span = await storage.archive.append(writer, [ArchivedEntry(1, 7, b"forgotten", 0)])
    with pytest.raises(NothingToCopy, match="put back to an earlier time"):
        await copier_of(storage, folder, executor, f"{format_rollback_message(span)}; stop this cluster").copy(
            FIRST, fresh=False
        )
    await copier_of(storage, folder, executor, "maintenance").copy(FIRST, fresh=False)
