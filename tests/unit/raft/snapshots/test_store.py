"""After any power loss a snapshot is complete or absent. A damaged one is refused."""

import contextlib
import random
from pathlib import Path

import pytest

from garbagetruck.chaos.simulator.disk import PowerLoss, SimulatedDisk
from garbagetruck.cluster.raft.errors import JournalForeign, JournalTooNew, SnapshotDamaged
from garbagetruck.cluster.raft.snapshots.format import SnapshotHeader
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore, snapshot_file_name

ROOT = Path("/node")
FOLDER = ROOT / "snapshots"


def header(index: int, *, cluster_id: str = "c") -> SnapshotHeader:
    return SnapshotHeader(cluster_id, 1, f"id-{index}", index, 3, 2)


def chunks(index: int) -> list[bytes]:
    chance = random.Random(index)
    return [chance.randbytes(chance.choice((1, 100, 3_000))) for _ in range(chance.randint(0, 6))]


def store_on(disk: SimulatedDisk, *, cluster_id: str = "c") -> SnapshotStore:
    disk.make_folder(ROOT)
    return SnapshotStore(disk, FOLDER, cluster_id=cluster_id)


def write(store: SnapshotStore, index: int) -> None:
    writer = store.create_writer(header(index))
    for chunk in chunks(index):
        writer.write(chunk)
    writer.finish()


def test_store_keeps_last_two_and_reopens_newest() -> None:
    disk = SimulatedDisk(random.Random(0))
    store = store_on(disk)
    assert store.open() is None
    assert store.keep_from == 1
    for index in (5, 7, 9):
        write(store, index)
    assert store.load(store.list_files()[0], list)[1] == chunks(9)
    again = store_on(disk)
    assert again.open() == again.newest == header(9)
    assert again.load(again.list_files()[0], list)[1] == chunks(9)
    assert [int(name.partition(".")[0]) for name in disk.list_names(FOLDER)] == [7, 9]
    assert (store.keep_from, again.keep_from) == (6, 6)


def test_hazard_18_older_snapshot_cannot_replace_newer() -> None:
    store = store_on(SimulatedDisk(random.Random(0)))
    store.open()
    write(store, 9)
    for index in (8, 9):
        with pytest.raises(AssertionError, match="older snapshot"):
            store.create_writer(header(index))


def test_hazard_18_overtaken_snapshot_is_discarded() -> None:
    disk = SimulatedDisk(random.Random(0))
    store = store_on(disk)
    store.open()
    slow = store.create_writer(header(8))
    write(store, 9)
    slow.write(b"x")
    assert slow.finish() is False
    assert store.newest == header(9)
    assert disk.list_names(FOLDER) == [snapshot_file_name(header(9))]


def test_an_abandoned_snapshot_leaves_nothing() -> None:
    disk = SimulatedDisk(random.Random(0))
    store = store_on(disk)
    store.open()
    writer = store.create_writer(header(5))
    writer.write(b"x")
    writer.abandon()
    assert disk.list_names(FOLDER) == []
    write(store, 5)


def crash_at(step: int, seed: int, lies_about: frozenset[str]) -> bool:
    """Write two snapshots, and lose power at one operation. Return whether that operation was reached."""
    chance = random.Random(seed * 1_000 + step)
    disk = SimulatedDisk(chance, sector_bytes=chance.choice((512, 4_096)))
    disk.lies_about = lies_about
    disk.lose_power_at = step
    finished = 0
    came = True
    with contextlib.suppress(PowerLoss):
        store = store_on(disk)
        store.open()
        for index in (seed + 1, seed + 50):
            write(store, index)
            finished = index
        came = False
    disk.lose_power()
    for _ in range(2):  # the second after a crash in the first
        disk.lose_power_at = disk.steps + chance.randint(1, 4)
        with contextlib.suppress(PowerLoss):
            store_on(disk).open()
        disk.lose_power()
    store = store_on(disk)
    newest = store.open()
    assert (newest.index if newest else 0) >= finished, f"seed {seed}, step {step}: a finished snapshot is gone"
    if newest is not None:
        assert store.load(store.list_files()[0], list)[1] == chunks(newest.index)
    return came


def explore(lies_about: str = "") -> int:
    runs = 0
    for seed in range(25):
        step = 1
        while crash_at(step, seed, frozenset(filter(None, [lies_about]))):
            step += 1
        runs += step
    return runs


def test_snapshot_is_atomic_under_power_loss() -> None:
    """Hazards 2 and 4."""
    assert explore() > 400


def test_detects_missing_snapshot_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises((SnapshotDamaged, AssertionError)):
        explore("sync_folder")
    monkeypatch.setattr("garbagetruck.chaos.simulator.disk.SimulatedFile.sync", lambda _self: None)
    with pytest.raises((SnapshotDamaged, AssertionError)):
        explore("sync_all")


@pytest.mark.parametrize("seed", range(20))
def test_hazard_6_a_damaged_snapshot_is_refused(seed: int) -> None:
    chance = random.Random(seed)
    disk = SimulatedDisk(random.Random(0))
    store = store_on(disk)
    store.open()
    write(store, 4)
    (name,) = disk.list_names(FOLDER)
    file = disk.open(FOLDER / name)
    offset = chance.choice((chance.randrange(30), chance.randrange(4_096, file.size())))
    disk.damage(FOLDER / name, offset, bytes([file.read(1, offset)[0] ^ chance.randint(1, 255)]))
    with pytest.raises((SnapshotDamaged, JournalTooNew)):
        store_on(disk).open()


@pytest.mark.parametrize("kept", [0, 100, 4_096, 4_100, -8, -1])
def test_a_snapshot_that_was_cut_off_is_refused(kept: int) -> None:
    disk = SimulatedDisk(random.Random(0))
    store = store_on(disk)
    store.open()
    write(store, 4)
    (name,) = disk.list_names(FOLDER)
    file = disk.open(FOLDER / name)
    file.truncate(kept if kept >= 0 else file.size() + kept)
    with pytest.raises(SnapshotDamaged):
        store_on(disk).open()


def test_another_clusters_snapshot_is_refused() -> None:
    disk = SimulatedDisk(random.Random(0))
    store = store_on(disk)
    store.open()
    write(store, 4)
    with pytest.raises(JournalForeign):
        store_on(disk, cluster_id="other").open()
