"""A disk for a chaos node, which the test can make fail by writing an "order" into a file (see the `orders` module).

The orders are `full`, `read-only`, `sync-fails`, `hung` and `slow SECONDS`. Without an order, this is the real disk,
with the threading rules of `RealDisk`. A full disk rejects only operations that need more space. A failed sync syncs
nothing. Each rejected or delayed call is recorded, to prove that the fault had an effect.
"""

import errno
import os
import time
from pathlib import Path
from typing import Any, override

from garbagetruck.chaos.processes.orders import Orders
from garbagetruck.cluster.raft.disk import DiskFile, RealDisk

FULL = "full"
READ_ONLY = "read-only"
SYNC_FAILS = "sync-fails"
HUNG = "hung"
SLOW = "slow"
SYNC_ERRORS = {READ_ONLY: errno.EROFS, SYNC_FAILS: errno.EIO}


class DiskOrders:
    """Reads which disk fault the test requests, and makes the node's disk operations fail or wait accordingly."""

    def __init__(self, orders: Orders) -> None:
        self._orders = orders

    def raise_if_full(self, path: Path) -> None:
        """Raise `OSError` (ENOSPC) if the disk is set to be full. Call this before an operation that needs space."""
        if self.is_full():
            self._orders.record_effect(f"{FULL}: {path}")
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)

    def is_full(self) -> bool:
        return self._orders.read_requested_fault()[:1] == [FULL]

    def apply_sync_fault(self, path: Path) -> None:
        """Block, sleep or raise `OSError` if the current disk fault affects syncs. Call this before every sync."""
        match self._orders.read_requested_fault():
            case [order] if order in SYNC_ERRORS:
                self._orders.record_effect(f"{order}: {path}")
                raise OSError(SYNC_ERRORS[order], os.strerror(SYNC_ERRORS[order]), path)
            case [order] if order == HUNG:
                self._orders.record_effect(f"{HUNG}: {path}")
                while self._orders.read_requested_fault() == [HUNG]:
                    time.sleep(0.05)
            case [order, seconds] if order == SLOW:
                self._orders.record_effect(f"{SLOW}: {path}")
                time.sleep(float(seconds))
            case _:
                pass


class UnreliableFile:
    """A wrapper around a `DiskFile` whose writes and syncs fail or wait while the test requests a disk fault."""

    def __init__(self, file: DiskFile, orders: DiskOrders) -> None:
        self._file = file
        self._orders = orders

    def __getattr__(self, name: str) -> Any:
        """Delegate all other attributes to the real file, because no fault affects them."""
        return getattr(self._file, name)

    def write(self, data: bytes, offset: int) -> None:
        self._check_space_for(offset + len(data))
        self._file.write(data, offset)

    def write_durably(self, data: bytes, offset: int) -> None:
        self._check_space_for(offset + len(data))
        self._orders.apply_sync_fault(self.path)
        self._file.write_durably(data, offset)

    def allocate(self, size: int) -> None:
        self._check_space_for(size)
        self._file.allocate(size)

    def sync(self) -> None:
        self._orders.apply_sync_fault(self.path)
        self._file.sync()

    def sync_all(self) -> None:
        self._orders.apply_sync_fault(self.path)
        self._file.sync_all()

    def _check_space_for(self, size: int) -> None:
        """Raise `OSError` (ENOSPC) if the disk is set to be full and the file would have to grow to `size`."""
        if self._orders.is_full() and size > self._file.size():
            self._orders.raise_if_full(self.path)


class UnreliableDisk(RealDisk):
    """The real disk, with injected faults. The test requests a fault by writing its name to the file `orders`."""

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
        self._orders.apply_sync_fault(folder)
        super().sync_folder(folder)

    @override
    def free_bytes(self, folder: Path) -> int:
        return 0 if self._orders.is_full() else super().free_bytes(folder)
