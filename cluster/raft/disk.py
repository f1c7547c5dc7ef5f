"""The disk interface, and its implementations for the operating system.

It has few operations, so that a simulated disk can lose power between any two (`garbagetruck.chaos.simulator.disk`).

Callers may rely only on this:

- Written bytes survive a power loss once `sync` or `sync_all` has returned.
- A created, renamed or removed name survives it once `sync_folder` has returned.
- Before that, any subset of the sectors may be on the disk.
- Durable bytes in a sector survive when that sector is written again (SQLite's "powersafe overwrite").

Every failure is an OSError, and is never retried: after a failed sync the kernel may have dropped the unwritten pages,
and a second sync would succeed.

Threads: any, one at a time for each file.
"""

import errno
import os
import shutil
from pathlib import Path
from typing import Protocol

from garbagetruck.base.files import PRIVATE, sync_folder
from garbagetruck.base.platforms import IS_LINUX

_NOT_TAKEN = frozenset({errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP})


class DiskFile(Protocol):
    """One open file. Offsets and lengths are bytes."""

    @property
    def path(self) -> Path:
        """The path at which the file was opened, even after a rename."""

    def size(self) -> int: ...

    def read(self, length: int, offset: int) -> bytes:
        """Read `length` bytes; fewer only at the end of the file."""

    def write(self, data: bytes, offset: int) -> None:
        """Write all of `data`. The file grows as needed."""

    def write_durably(self, data: bytes, offset: int) -> None:
        """Write `data` and make it durable, in one blocking call. Earlier writes may still need a `sync`."""

    def allocate(self, size: int) -> None:
        """Reserve room up to `size`, so that writing there cannot fail for lack of it. New bytes read as zeros."""

    def truncate(self, size: int) -> None:
        """Shorten the file to `size`. The removed bytes read as zeros if it grows again."""

    def sync(self) -> None:
        """Make what was written durable, and as much about the file as is needed to read it."""

    def sync_all(self) -> None:
        """Like `sync`, and also make the size after a `truncate` durable."""

    def close(self) -> None: ...


class Disk(Protocol):
    """One file system."""

    def make_folder(self, path: Path) -> bool:
        """Create `path` and its parents; False if it exists. Raises FileExistsError if it is a file."""

    def names(self, folder: Path) -> list[str]:
        """The names in `folder`, sorted."""

    def create(self, path: Path) -> DiskFile:
        """A new, empty file. Raises FileExistsError."""

    def open(self, path: Path) -> DiskFile:
        """An existing file, to read and to write. Raises FileNotFoundError."""

    def rename(self, source: Path, target: Path) -> None:
        """Rename `source` atomically, replacing any `target`."""

    def unlink(self, path: Path) -> None: ...

    def sync_folder(self, folder: Path) -> None:
        """Make the names in `folder` durable."""

    def free_bytes(self, folder: Path) -> int:
        """How much can still be written on the file system of `folder`, without the superuser's reserve."""


class RealFile:
    """A `DiskFile` of the operating system."""

    def __init__(self, path: Path, flags: int, *, access: int = os.O_RDWR) -> None:
        self.path = path
        self._takes_dsync = hasattr(os, "RWF_DSYNC")  # conda-forge builds Python without it
        self._fd = os.open(path, flags | access | os.O_CLOEXEC, PRIVATE)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def read(self, length: int, offset: int) -> bytes:
        parts = []
        while length > 0 and (part := os.pread(self._fd, length, offset)):
            parts.append(part)
            offset += len(part)
            length -= len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def write(self, data: bytes, offset: int) -> None:
        written = os.pwrite(self._fd, data, offset)
        while written < len(data):
            written += os.pwrite(self._fd, memoryview(data)[written:], offset + written)

    def write_durably(self, data: bytes, offset: int) -> None:
        # One system call, and so one wait for the interpreter's lock instead of two.
        if self._pwrite_durably(data, offset) < len(data):
            self.write(data, offset)
            self.sync()

    def _pwrite_durably(self, data: bytes, offset: int) -> int:
        """Return the bytes made durable: 0 if Python or the kernel (gVisor, for one) lacks RWF_DSYNC."""
        if not self._takes_dsync:
            return 0
        try:
            return os.pwritev(self._fd, [data], offset, os.RWF_DSYNC)
        except OSError as error:
            if error.errno not in _NOT_TAKEN:
                raise
            self._takes_dsync = False
            return 0

    def allocate(self, size: int) -> None:
        os.posix_fallocate(self._fd, 0, size)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def sync(self) -> None:
        os.fdatasync(self._fd)

    def sync_all(self) -> None:
        os.fsync(self._fd)

    def close(self) -> None:
        os.close(self._fd)


class RealDisk:
    """The `Disk` of the operating system."""

    def make_folder(self, path: Path) -> bool:
        if path.is_dir():
            return False
        path.mkdir(mode=0o700, parents=True)
        return True

    def names(self, folder: Path) -> list[str]:
        return sorted(entry.name for entry in folder.iterdir())

    def create(self, path: Path) -> DiskFile:
        return RealFile(path, os.O_CREAT | os.O_EXCL)

    def open(self, path: Path) -> DiskFile:
        return RealFile(path, 0)

    def rename(self, source: Path, target: Path) -> None:
        source.rename(target)

    def unlink(self, path: Path) -> None:
        path.unlink()

    def sync_folder(self, folder: Path) -> None:
        sync_folder(folder)

    def free_bytes(self, folder: Path) -> int:
        lacks_inodes = IS_LINUX and (found := os.statvfs(folder)).f_files > 0 and found.f_favail == 0
        return 0 if lacks_inodes else shutil.disk_usage(folder).free


class ReadOnlyDisk:
    """The real disk, read-only. Every change raises OSError (EROFS or EBADF)."""

    def make_folder(self, path: Path) -> bool:
        if path.is_dir():
            return False
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)

    def names(self, folder: Path) -> list[str]:
        return REAL_DISK.names(folder)

    def create(self, path: Path) -> DiskFile:
        raise _read_only(path)

    def open(self, path: Path) -> DiskFile:
        return RealFile(path, 0, access=os.O_RDONLY)

    def rename(self, source: Path, target: Path) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS), source, None, target)

    def unlink(self, path: Path) -> None:
        raise _read_only(path)

    def sync_folder(self, folder: Path) -> None:
        raise _read_only(folder)

    def free_bytes(self, folder: Path) -> int:
        return REAL_DISK.free_bytes(folder)


def _read_only(path: Path) -> OSError:
    return OSError(errno.EROFS, os.strerror(errno.EROFS), path)


REAL_DISK = RealDisk()
READ_ONLY_DISK = ReadOnlyDisk()
