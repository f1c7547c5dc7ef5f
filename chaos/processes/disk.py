"""A disk that fails on order: `full`, `read-only`, `sync-fails`, `hung` or `slow SECONDS`.

Without an order it is the real disk, with the threading rules of `RealDisk`. A full disk refuses only what needs more
space. A failed sync has synced nothing. Each refused or delayed call is recorded as proof.
"""

import errno
import os
import time
from pathlib import Path
from typing import Any

from typing_extensions import override

from garbagetruck.chaos.processes.orders import Orders
from garbagetruck.cluster.raft.disk import DiskFile, RealDisk

FULL = "full"
READ_ONLY = "read-only"
SYNC_FAILS = "sync-fails"
HUNG = "hung"
SLOW = "slow"
SYNC_ERRORS = {READ_ONLY: errno.EROFS, SYNC_FAILS: errno.EIO}


class DiskOrders:
    """Interprets orders for a disk."""

    def __init__(self, orders: Orders) -> None:
        self._orders = orders

    def room(self, path: Path) -> None:
        """Called before an operation that needs space. Raises OSError (ENOSPC)."""
        if self.full():
            self._orders.bit(f"{FULL}: {path}")
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)

    def full(self) -> bool:
        return self._orders.words()[:1] == [FULL]

    def sync(self, path: Path) -> None:
        """Called before a sync. May sleep, or raise OSError (`SYNC_ERRORS`)."""
        match self._orders.words():
            case [order] if order in SYNC_ERRORS:
                self._orders.bit(f"{order}: {path}")
                raise OSError(SYNC_ERRORS[order], os.strerror(SYNC_ERRORS[order]), path)
            case [order] if order == HUNG:
                self._orders.bit(f"{HUNG}: {path}")
                while self._orders.words() == [HUNG]:
                    time.sleep(0.05)
            case [order, seconds] if order == SLOW:
                self._orders.bit(f"{SLOW}: {path}")
                time.sleep(float(seconds))
            case _:
                pass


class UnreliableFile:
    """A `DiskFile` under orders."""

    def __init__(self, file: DiskFile, orders: DiskOrders) -> None:
        self._file = file
        self._orders = orders

    def __getattr__(self, name: str) -> Any:
        """No order concerns the other calls."""
        return getattr(self._file, name)

    def write(self, data: bytes, offset: int) -> None:
        self._grow(offset + len(data))
        self._file.write(data, offset)

    def write_durably(self, data: bytes, offset: int) -> None:
        self._grow(offset + len(data))
        self._orders.sync(self.path)
        self._file.write_durably(data, offset)

    def allocate(self, size: int) -> None:
        self._grow(size)
        self._file.allocate(size)

    def sync(self) -> None:
        self._orders.sync(self.path)
        self._file.sync()

    def sync_all(self) -> None:
        self._orders.sync(self.path)
        self._file.sync_all()

    def _grow(self, size: int) -> None:
        if self._orders.full() and size > self._file.size():
            self._orders.room(self.path)


class UnreliableDisk(RealDisk):
    """The `Disk` of the operating system, under orders."""

    def __init__(self, orders: Path) -> None:
        self._orders = DiskOrders(Orders(orders))

    @override
    def create(self, path: Path) -> DiskFile:
        return UnreliableFile(super().create(path), self._orders)

    @override
    def open(self, path: Path) -> DiskFile:
        return UnreliableFile(super().open(path), self._orders)

    @override
    def sync_folder(self, folder: Path) -> None:
        self._orders.sync(folder)
        super().sync_folder(folder)

    @override
    def free_bytes(self, folder: Path) -> int:
        return 0 if self._orders.full() else super().free_bytes(folder)
