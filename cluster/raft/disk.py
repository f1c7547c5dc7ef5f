"""The disk interface, and its implementations for the operating system.

The interface has few operations, so that a simulated disk can lose power between any two of them
(`garbagetruck.chaos.simulator.disk`).

Callers may rely only on this:

- Written bytes survive a power loss once `sync` or `sync_all` has returned.
- A created, renamed or removed name survives a power loss once `sync_folder` has returned.
- Before that, any subset of the sectors may be on the disk.
- Durable bytes in a sector survive when that sector is written again (SQLite's "powersafe overwrite").

Every failure is an OSError, and is never retried: after a failed sync the kernel may have dropped the unwritten pages,
and a second sync would succeed.

Any thread may use a file, but only one thread at a time.
"""

import errno
import os
import shutil
from pathlib import Path
from typing import Protocol

from garbagetruck.base.files import PRIVATE, path_is_folder, sync_folder
from garbagetruck.base.platforms import IS_LINUX

_UNSUPPORTED_ERRNOS = frozenset({errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP})


class DiskFile(Protocol):
    """An open file. Offsets and lengths are in bytes."""

    @property
    def path(self) -> Path:
        """The path at which the file was opened, even after a rename."""

    def size(self) -> int: ...

    def read(self, length: int, offset: int) -> bytes:
        """Read `length` bytes at `offset`. Fewer bytes are returned only at the end of the file."""

    def write(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`, extending the file if necessary."""

    def write_durably(self, data: bytes, offset: int) -> None:
        """Write `data` and make it durable, in one blocking call. Earlier writes may still need a `sync`."""

    def allocate(self, size: int) -> None:
        """Preallocate the file up to `size`, so that writes there cannot run out of space. New bytes read as zeros."""

    def truncate(self, size: int) -> None:
        """Shorten the file to `size`. If the file grows again, the removed bytes read as zeros."""

    def sync(self) -> None:
        """Flush the written data to disk, along with the metadata that is needed to read it back (`fdatasync`)."""

    def sync_all(self) -> None:
        """Flush the written data and all metadata to disk, including the size after a `truncate` (`fsync`)."""

    def close(self) -> None: ...


class Disk(Protocol):
    """The file system operations that the Raft log needs."""

    def make_folder(self, path: Path) -> bool:
        """Create a folder and its parents. Return False if it already exists.

        Raises FileExistsError if `path` is a file.
        """

    def list_names(self, folder: Path) -> list[str]:
        """Return the sorted names of the entries in `folder`."""

    def create(self, path: Path) -> DiskFile:
        """Create and open an empty file. Raises FileExistsError if the file exists."""

    def open(self, path: Path) -> DiskFile:
        """Open an existing file for reading and writing. Raises FileNotFoundError if it is missing."""

    def rename(self, source: Path, target: Path) -> None:
        """Rename `source` atomically, replacing any `target`."""

    def unlink(self, path: Path) -> None: ...

    def sync_folder(self, folder: Path) -> None:
        """Sync `folder`, so that files created, renamed or removed in it stay that way after a power loss."""

    def free_bytes(self, folder: Path) -> int:
        """Return the free space on the file system of `folder`, excluding the space that is reserved for root."""


class RealFile:
    """The `DiskFile` implementation for real files, on top of a file descriptor."""

    def __init__(self, path: Path, flags: int, *, access: int = os.O_RDWR) -> None:
        self.path = path
        self._supports_dsync = hasattr(os, "RWF_DSYNC")  # conda-forge builds Python without it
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
        # Writing and syncing in one system call means that the thread waits for the GIL once instead of twice.
        if self._pwrite_durably(data, offset) < len(data):
            self.write(data, offset)
            self.sync()

    def _pwrite_durably(self, data: bytes, offset: int) -> int:
        """Write and sync `data` in one system call, and return the number of bytes written.

        Returns 0 if Python or the kernel (gVisor, for example) does not support RWF_DSYNC.
        """
        if not self._supports_dsync:
            return 0
        try:
            return os.pwritev(self._fd, [data], offset, os.RWF_DSYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED_ERRNOS:
                raise
            self._supports_dsync = False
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
    """The `Disk` implementation for the real file system."""

    def make_folder(self, path: Path) -> bool:
        if path_is_folder(path):
            return False
        path.mkdir(mode=0o700, parents=True)
        return True

    def list_names(self, folder: Path) -> list[str]:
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
        if IS_LINUX:
            stats = os.statvfs(folder)
            is_out_of_inodes = stats.f_files > 0 and stats.f_favail == 0
            if is_out_of_inodes:
                return 0
        return shutil.disk_usage(folder).free


class ReadOnlyDisk:
    """A read-only view of the real file system. Any attempt to modify it raises OSError."""

    def make_folder(self, path: Path) -> bool:
        if path_is_folder(path):
            return False
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)

    def list_names(self, folder: Path) -> list[str]:
        return REAL_DISK.list_names(folder)

    def create(self, path: Path) -> DiskFile:
        raise _build_read_only_error(path)

    def open(self, path: Path) -> DiskFile:
        return RealFile(path, 0, access=os.O_RDONLY)

    def rename(self, source: Path, target: Path) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS), source, None, target)

    def unlink(self, path: Path) -> None:
        raise _build_read_only_error(path)

    def sync_folder(self, folder: Path) -> None:
        raise _build_read_only_error(folder)

    def free_bytes(self, folder: Path) -> int:
        return REAL_DISK.free_bytes(folder)


def _build_read_only_error(path: Path) -> OSError:
    return OSError(errno.EROFS, os.strerror(errno.EROFS), path)


REAL_DISK = RealDisk()
READ_ONLY_DISK = ReadOnlyDisk()
