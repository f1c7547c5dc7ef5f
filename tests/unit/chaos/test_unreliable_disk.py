"""A chaos node's disk fails only as ordered, and records each failure."""

import errno
import inspect
from collections.abc import Callable
from pathlib import Path

import pytest

from garbagetruck.chaos.processes.disk import FULL, SLOW, SYNC_FAILS, UnreliableDisk
from garbagetruck.chaos.processes.orders import Orders
from garbagetruck.cluster.node.__main__ import main
from garbagetruck.cluster.raft.disk import REAL_DISK, DiskFile


@pytest.fixture
def orders(tmp_path: Path) -> Path:
    return tmp_path / "n1.disk"


@pytest.fixture
def disk(orders: Path) -> UnreliableDisk:
    return UnreliableDisk(orders)


@pytest.fixture
def file(disk: UnreliableDisk, tmp_path: Path) -> DiskFile:
    """Eight bytes long."""
    made = disk.create(tmp_path / "file")
    made.write(b"12345678", 0)
    return made


def bites(orders: Path) -> list[str]:
    return Orders(orders).read_effects()


def test_disk_works_normally_without_fault(disk: UnreliableDisk, file: DiskFile, orders: Path) -> None:
    file.write_durably(b"90", 8)
    file.allocate(4_096)
    file.sync_all()
    disk.sync_folder(file.path.parent)
    assert file.read(10, 0) == b"1234567890"
    assert disk.free_bytes(file.path.parent) > 0
    assert bites(orders) == []


def test_full_disk_refuses_only_growth(disk: UnreliableDisk, file: DiskFile, orders: Path) -> None:
    orders.write_text(FULL)
    calls: list[Callable[[], None]] = [
        lambda: file.write(b"9", 8),
        lambda: file.write_durably(b"9", 8),
        lambda: file.allocate(9),
    ]
    for call in calls:
        with pytest.raises(OSError, match="No space left") as failed:
            call()
        assert failed.value.errno == errno.ENOSPC
    file.write_durably(b"abcd", 4)
    assert file.read(8, 0) == b"1234abcd"
    assert disk.free_bytes(file.path.parent) == 0
    assert bites(orders) == [f"{FULL}: {file.path}"] * 3


def test_failed_sync_is_recorded(disk: UnreliableDisk, file: DiskFile, orders: Path) -> None:
    orders.write_text(SYNC_FAILS)
    syncs = (file.sync, file.sync_all, lambda: file.write_durably(b"x", 0), lambda: disk.sync_folder(file.path.parent))
    for sync in syncs:
        with pytest.raises(OSError, match="Input/output error"):
            sync()
    assert len(bites(orders)) == len(syncs)
    assert file.read(1, 0) == b"1", "what could not be made durable was not written either"
    orders.unlink()
    file.sync()


def test_slow_sync_completes(file: DiskFile, orders: Path) -> None:
    orders.write_text(f"{SLOW} 0.001")
    file.sync()
    assert bites(orders) == [f"{SLOW}: {file.path}"]


def test_node_defaults_to_real_disk() -> None:
    assert inspect.signature(main).parameters["disk"].default is REAL_DISK
