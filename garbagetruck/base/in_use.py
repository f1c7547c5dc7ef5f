"""File locks through which the kernel shows the `file` handler that a client is still using a path (I18).

A client holds such a lock while a *block* is open. A block is a `with` statement that leases the path.

FORMAT. The lock is a shared lock on one byte of the root folder's id file. The byte's offset consists of a hash of the
path and a random slot number. The lock therefore needs no disk space and only read permission, and two blocks are
very unlikely to use the same byte. It is an open file description (OFD) lock, so it survives `exec`, and the exit of a
parent that has forked.

A lock can only delay a cleanup. Where it cannot be taken or seen, the lease alone decides. All functions here block.
"""

import errno
import hashlib
import os
import struct
import weakref
from collections.abc import Iterable
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path

from garbagetruck.base.forking import ForkStep, at_fork
from garbagetruck.base.mounts import find_equivalent_paths, find_mounts_of_device
from garbagetruck.base.platforms import F_OFD_GETLK, F_OFD_SETLK, IS_LINUX, fcntl

SLOTS = 1 << 22
"""The number of bytes in a root's id file that stand for one path. Locking any of them marks the path as in use.

Each client locks one of these bytes at random. A byte's offset combines this 22-bit choice with a 40-bit hash of the
path, and so has 62 bits.
"""
OWN_DESCRIPTORS_MAX = 16
"""How many `with` blocks can each have their own file descriptor for the lock that marks their path as in use.

Any further blocks share the newest descriptor of their root folder. Sharing has a drawback: a child process that
`os.system` has started also holds the locks that are later taken on a descriptor that it inherited.
"""
UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP})
"""The error numbers with which a kernel reports that it does not support open file description (OFD) locks."""
_FLOCK = struct.Struct("hhqqi4x")


@lru_cache(maxsize=64)
def is_local(folder: str, device: int) -> bool:
    """Return True if the folder is on a local Linux file system, where file locks are reliable.

    They are not reliable on NFS, which hides locks under delegations, drops them in a network partition, and keeps
    those of a dead host. The result is cached by folder and device.
    """
    if not IS_LINUX:
        return False
    if found := find_equivalent_paths(Path(folder).resolve()):
        _, mount = found[0]
        return mount.is_local
    # This kernel does not report which mount a path belongs to, so the device's mounts are checked instead.
    return any(each.is_local for each in find_mounts_of_device(device))


def lacks_file_lock_support(folder: str) -> bool:
    """Return True if the folder is on a local file system, but the kernel does not support OFD locks there.

    This is tested by taking a lock on the folder.
    """
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    except OSError:
        return False
    try:
        if is_local(folder, os.fstat(descriptor).st_dev):
            for command in (F_OFD_GETLK, F_OFD_SETLK):
                _run_lock_command(descriptor, command, fcntl.F_RDLCK, path="", slot=0, length=1)
    except OSError as error:
        return error.errno in UNSUPPORTED
    finally:
        os.close(descriptor)
    return False


def is_locked(id_file: int, path: str) -> bool:
    """Return True if any process holds the in-use lock for `path`.

    `id_file` is a descriptor of a root folder's id file, and `path` is relative to that root.
    """
    with suppress(OSError):
        return _run_lock_command(id_file, F_OFD_GETLK, fcntl.F_WRLCK, path, 0, SLOTS) != fcntl.F_UNLCK
    return False


def _run_lock_command(id_file: int, command: int, kind: int, path: str, slot: int, length: int) -> int:
    """Run an `fcntl` lock command on the byte range of `id_file` that represents `path`.

    Returns the lock type from the kernel's reply.
    """
    path_hash = int.from_bytes(hashlib.blake2b(os.fsencode(path), digest_size=5).digest())
    start = path_hash * SLOTS + slot
    request = _FLOCK.pack(kind, os.SEEK_SET, start, length, 0)
    reply = _FLOCK.unpack(fcntl.fcntl(id_file, command, request))
    return int(reply[0])


class _IdFile:
    """An open descriptor of a root folder's id file, which is the file on which clients take their in-use locks.

    The descriptor is closed when the last lock that uses it drops its reference.
    """

    def __init__(self, name: str) -> None:
        _register_fork_hooks()
        self.descriptor = os.open(name, os.O_RDONLY | os.O_NONBLOCK)
        self.pid = os.getpid()
        os.set_inheritable(self.descriptor, True)
        # A random file position lets `_close_if_still_ours` recognize this descriptor later.
        mark = os.lseek(self.descriptor, 1 + int.from_bytes(os.urandom(3)), os.SEEK_SET)
        weakref.finalize(self, _close_if_still_ours, self.descriptor, mark).atexit = False


def _close_if_still_ours(descriptor: int, mark: int) -> None:
    """Close the descriptor, but only if its file position is still `mark`.

    A program that daemonizes may have closed the descriptor, and reused its number for another file.
    """
    with suppress(OSError):
        if os.lseek(descriptor, 0, os.SEEK_CUR) == mark:
            os.close(descriptor)


_FILES: weakref.WeakValueDictionary[tuple[str, int], _IdFile] = weakref.WeakValueDictionary()
"""For each root folder, the most recently opened file on which in-use locks are taken (the root's id file).

The key is the file's path and inode. The dictionary is cleared at every fork.
"""
_OPEN: weakref.WeakSet[_IdFile] = weakref.WeakSet()


@cache
def _register_fork_hooks() -> None:
    at_fork(ForkStep.LOCKS, before=_FILES.clear, in_parent=_FILES.clear, in_child=_FILES.clear)


class Lock:
    """An advisory file lock that marks some paths in a root folder as in use. No method raises an exception."""

    def __init__(self, id_file: str, paths: Iterable[str]) -> None:
        self._name = id_file
        self._paths = tuple(paths)
        self._slot = int.from_bytes(os.urandom(3)) % SLOTS
        self._key = (id_file, 0)
        self._file: _IdFile | None = None
        self.refusal = ""
        """The reason why the kernel refused the lock. Empty if it did not."""

    @property
    def descriptor(self) -> int | None:
        """The file descriptor through which a child process can inherit the lock, or None if none is open.

        The descriptor stays open as long as this object uses it, even if the kernel has refused the lock.
        """
        return None if self._file is None else self._file.descriptor

    @property
    def may_be_inherited(self) -> bool:
        """True if this process may have forked since it took the lock."""
        return self._file is not None and _FILES.get(self._key) is not self._file

    def take(self) -> None:
        """Acquire the lock if the folder is on a local file system. If the kernel refuses, set `refusal`."""
        with suppress(OSError):
            status = os.stat(self._name)  # noqa: PTH116
            if is_local(os.path.dirname(self._name), status.st_dev):  # noqa: PTH120
                self._key = (self._name, status.st_ino)
                shared = _FILES.get(self._key) if len(_OPEN) >= OWN_DESCRIPTORS_MAX else None
                self._file = _FILES[self._key] = shared or _IdFile(self._name)
                _OPEN.add(self._file)
                try:
                    self._set_lock_type(self._file, fcntl.F_RDLCK)
                except OSError as error:
                    self.refusal = "the kernel has no OFD locks" if error.errno in UNSUPPORTED else str(error)

    def release(self, *, is_exit: bool = False) -> None:
        """Release the lock, unless another process still needs it.

        A forked child never releases its parent's lock. A parent that exits (`is_exit`) after a fork leaves the lock to
        its child.
        """
        is_left_to_child = is_exit and self.may_be_inherited
        file = self._file
        self._file = None
        if not file or file.pid != os.getpid() or is_left_to_child:
            return
        with suppress(OSError):
            self._set_lock_type(file, fcntl.F_UNLCK)

    def _set_lock_type(self, file: _IdFile, kind: int) -> None:
        for path in self._paths:
            _run_lock_command(file.descriptor, F_OFD_SETLK, kind, path, self._slot, 1)
