"""An in-memory `Disk` that can fail or lose power at every operation that changes or syncs something.

Synced data survives a power loss. A random subset of a file's unsynced sectors and size changes survives too, and so
does a random subset of a folder's unsynced creates, renames and removals. Killing the process (`kill`) loses nothing,
but does not make its unsynced data durable.

The data of a failed sync is never written, even if the next sync succeeds. Linux behaves the same way, because it
reports an fsync error only once (https://wiki.postgresql.org/wiki/Fsync_Errors).
"""

import errno
import os
import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from garbagetruck.cluster.raft.disk import DiskFile


class PowerLoss(BaseException):
    """Raised by the operation during which power is lost, and by later changes and syncs until power is back."""


class _Inode:
    """A simulated file's content: `seen` is what reads return, and `durable` is what survives a power loss."""

    def __init__(self) -> None:
        self.seen = bytearray()
        self.durable = bytearray()
        self.changes: list[tuple[int, bytes | None]] = []
        """The changes since the last sync: (offset, data) for a write, and (new size, None) for a resize."""

    def change(self, at: int, data: bytes | None) -> None:
        """Write `data` at the offset `at`, or resize the file to `at` bytes if `data` is None, without syncing."""
        _apply_file_change(self.seen, at, data)
        self.changes.append((at, data))

    def make_durable(self) -> None:
        """Make all changes since the last sync durable."""
        for at, data in self.changes:
            _apply_file_change(self.durable, at, data)
        self.changes.clear()


def _apply_file_change(content: bytearray, at: int, data: bytes | None) -> None:
    """Write `data` into `content` at the offset `at`, or resize `content` to `at` bytes if `data` is None."""
    if data is None:
        if at < len(content):
            del content[at:]
        else:
            content.extend(bytes(at - len(content)))
    else:
        if at > len(content):
            content.extend(bytes(at - len(content)))
        content[at : at + len(data)] = data


class _Folder:
    """A simulated folder's entries: `seen` is what a listing returns, and `durable` is what survives a power loss."""

    def __init__(self) -> None:
        self.seen: dict[str, _Inode] = {}
        self.durable: dict[str, _Inode] = {}
        self.changes: list[dict[str, _Inode | None]] = []
        """The atomic changes since the last sync. Each maps names to their new inodes, or to None for a removal."""

    def change(self, step: dict[str, _Inode | None]) -> None:
        _apply_folder_change(self.seen, step)
        self.changes.append(step)

    def make_durable(self) -> None:
        for step in self.changes:
            _apply_folder_change(self.durable, step)
        self.changes.clear()


def _apply_folder_change(names: dict[str, _Inode], step: dict[str, _Inode | None]) -> None:
    for name, inode in step.items():
        if inode is None:
            names.pop(name, None)
        else:
            names[name] = inode


Fault = Callable[[str, Path], OSError | None]
"""A hook that takes (operation, path), and returns the error to inject or None.

An operation is the name of a method of `Disk` or `DiskFile`, except that `list_names` is called "names".
"""


class SimulatedDisk:
    """An in-memory disk. New folders are durable immediately, and all other changes must be synced.

    `steps` counts the operations that change or sync something. When it reaches `lose_power_at`, the disk loses power,
    randomly either just before or just after that operation takes effect.
    """

    def __init__(self, chance: random.Random, *, sector_bytes: int = 512, capacity_bytes: int = 1 << 40) -> None:
        self._chance = chance
        self._sector_bytes = sector_bytes
        self.capacity_bytes = capacity_bytes
        self._folders: dict[Path, _Folder] = {}
        self._boot = 0
        self._is_powered_off = False
        self.steps = 0
        self.lose_power_at: int | None = None
        self.on_power_loss: Callable[[], None] = lambda: None
        """The callback for the power loss at `lose_power_at`. It runs before the interrupted operation raises."""
        self.fault: Fault = lambda _operation, _path: None
        self.lies_about: frozenset[str] = frozenset()
        """The operations that report success but do nothing. Tests use this to plant a bug."""

    # --- fault injection --------------------------------------------------------------------------------------------

    def lose_power(self) -> None:
        """Drop a random part of the unsynced changes, and restore power. Open files become invalid."""
        share = self._chance.choice((0.0, 0.1, 0.5, 0.9, 1.0))

        def decide_if_change_survives() -> bool:
            return self._chance.random() < share

        for folder in self._folders.values():
            for step in folder.changes:
                if decide_if_change_survives():
                    _apply_folder_change(folder.durable, step)
            folder.changes.clear()
            for inode in {id(each): each for each in [*folder.seen.values(), *folder.durable.values()]}.values():
                self._tear_unsynced_writes(inode, decide_if_change_survives)
            folder.seen = dict(folder.durable)
        self.kill()

    def kill(self) -> None:
        """Simulate the death of the process that uses the disk: its open files become invalid, but no data is lost."""
        self._boot += 1
        self._is_powered_off = False
        self.lose_power_at = None

    def damage(self, path: Path, offset: int, data: bytes) -> None:
        """Corrupt a file by overwriting both its visible and its durable content at `offset`."""
        inode = self._get_inode(path)
        for content in (inode.seen, inode.durable):
            content[offset : offset + len(data)] = data

    def _tear_unsynced_writes(self, inode: _Inode, decide_if_change_survives: Callable[[], bool]) -> None:
        """Make a random subset of the file's unsynced sectors and resizes durable, and discard the rest."""
        for at, data in inode.changes:
            if data is None:
                if decide_if_change_survives():
                    _apply_file_change(inode.durable, at, None)
                continue
            begin = at
            while begin < at + len(data):
                end = min((begin // self._sector_bytes + 1) * self._sector_bytes, at + len(data))
                if decide_if_change_survives():
                    _apply_file_change(inode.durable, begin, data[begin - at : end - at])
                begin = end
        inode.changes.clear()
        inode.seen = bytearray(inode.durable)

    # --- Disk --------------------------------------------------------------------------------------------------------

    def make_folder(self, path: Path) -> bool:
        if path in self._folders:
            return False
        self._folders[path] = _Folder()
        return True

    def list_names(self, folder: Path) -> list[str]:
        self._raise_if_operation_must_fail("names", folder)
        return sorted(self._get_folder(folder).seen)

    def create(self, path: Path) -> DiskFile:
        folder = self._get_folder(path.parent)
        if path.name in folder.seen:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
        inode = _Inode()
        self.run_operation("create", path, lambda: folder.change({path.name: inode}))
        return SimulatedFile(self, path, inode, self._boot)

    def open(self, path: Path) -> DiskFile:
        self._raise_if_operation_must_fail("open", path)
        return SimulatedFile(self, path, self._get_inode(path), self._boot)

    def rename(self, source: Path, target: Path) -> None:
        inode = self._get_inode(source)
        folder = self._get_folder(source.parent)
        assert target.parent == source.parent
        self.run_operation("rename", source, lambda: folder.change({source.name: None, target.name: inode}))

    def unlink(self, path: Path) -> None:
        self._get_inode(path)
        self.run_operation("unlink", path, lambda: self._get_folder(path.parent).change({path.name: None}))

    def sync_folder(self, folder: Path) -> None:
        if folder in self._folders:  # Any other folder is an ancestor of the simulated ones, and always durable.
            self.run_operation("sync_folder", folder, self._get_folder(folder).make_durable)

    def free_bytes(self, folder: Path) -> int:
        self._raise_if_operation_must_fail("free_bytes", folder)
        used = sum(len(inode.seen) for each in self._folders.values() for inode in each.seen.values())
        return max(0, self.capacity_bytes - used)

    # --- for SimulatedFile -------------------------------------------------------------------------------------------

    def run_operation(self, operation: str, path: Path, do: Callable[[], None], *, boot: int | None = None) -> None:
        """Run an operation that changes or syncs the disk. Raise `PowerLoss` if power is lost during it."""
        self._raise_if_operation_must_fail(operation, path, boot=boot)
        if operation in self.lies_about:
            return
        self.steps += 1
        if self.steps == self.lose_power_at:
            self._is_powered_off = True
            self.on_power_loss()
            if self._chance.choice((False, True)):
                do()
            raise PowerLoss
        do()

    def require_space(self, path: Path, inode: _Inode, size: int) -> None:
        """Raise OSError (ENOSPC) if the disk has too little free space for the file to grow to `size` bytes."""
        if size - len(inode.seen) > self.free_bytes(path.parent):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))

    def _raise_if_operation_must_fail(self, operation: str, path: Path, *, boot: int | None = None) -> None:
        """Raise if the disk has no power, if the file was opened by a dead process, or if a fault is injected."""
        if self._is_powered_off:
            raise PowerLoss
        if boot is not None and boot != self._boot:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF), str(path))
        error = self.fault(operation, path)
        if error is not None:
            raise error

    def _get_folder(self, path: Path) -> _Folder:
        if path not in self._folders:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return self._folders[path]

    def _get_inode(self, path: Path) -> _Inode:
        inode = self._get_folder(path.parent).seen.get(path.name)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return inode


@dataclass(frozen=True)
class SimulatedFile:
    """An open file on a `SimulatedDisk`. It is valid until power is lost or the process dies."""

    disk: SimulatedDisk
    path: Path
    inode: _Inode
    boot: int

    def size(self) -> int:
        return len(self.inode.seen)

    def read(self, length: int, offset: int) -> bytes:
        return bytes(self.inode.seen[offset : offset + length])

    def write(self, data: bytes, offset: int) -> None:
        self.disk.require_space(self.path, self.inode, offset + len(data))
        self._run_operation("write", lambda: self.inode.change(offset, bytes(data)))

    def write_durably(self, data: bytes, offset: int) -> None:
        self.write(data, offset)
        self.sync()

    def allocate(self, size: int) -> None:
        if size > len(self.inode.seen):
            self.disk.require_space(self.path, self.inode, size)
            self._run_operation("allocate", lambda: self.inode.change(size, None))

    def truncate(self, size: int) -> None:
        self._run_operation("truncate", lambda: self.inode.change(size, None))

    def sync(self) -> None:
        self._sync("sync")

    def sync_all(self) -> None:
        self._sync("sync_all")

    def close(self) -> None:
        """Do nothing: closing a file neither loses data nor makes it durable."""

    def _sync(self, operation: str) -> None:
        try:
            self._run_operation(operation, self.inode.make_durable)
        except OSError:
            self.inode.changes.clear()
            raise

    def _run_operation(self, operation: str, do: Callable[[], None]) -> None:
        self.disk.run_operation(operation, self.path, do, boot=self.boot)
