"""The lock of an open block, by which the kernel tells a handler that a thing is in use (I18).

FORMAT. A lock is a shared lock on one byte of the root's id file: a hash of the path, and a random slot. So it takes no
room and no right beyond reading, and no two blocks share one. It belongs to the open file, and so outlives `exec`, and
a parent that has forked.

It can only delay a cleanup. Where it cannot be taken or seen, the lease decides alone. All of this blocks.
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
from garbagetruck.base.mounts import of_device, views
from garbagetruck.base.platforms import F_OFD_GETLK, F_OFD_SETLK, IS_LINUX, fcntl

SLOTS = 1 << 22
"""With 40 bits of the hash, an offset has 62 bits."""
OWN_DESCRIPTORS_MAX = 16
"""Further blocks share the latest of their root. A child that `os.system` starts can then inherit later locks."""
UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP})
"""How a kernel says that it has no open file description (OFD) locks, which is the kind that blocks take."""
_FLOCK = struct.Struct("hhqqi4x")


@lru_cache(maxsize=64)
def is_local(folder: str, device: int) -> bool:
    """Whether locks count there. NFS hides them under delegations, drops them in a cut, or keeps a dead host's.

    The answer is remembered for as long as the folder has that device.
    """
    if not IS_LINUX:
        return False
    if found := views(Path(folder).resolve()):
        _, mount = found[0]
        return mount.is_local
    return any(each.is_local for each in of_device(device))  # this kernel does not tell the mount of a path


def lacks_locks(folder: str) -> bool:
    """Whether locks would count in this folder, but the kernel does not support them. Tries one on the folder."""
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    except OSError:
        return False
    try:
        if is_local(folder, os.fstat(descriptor).st_dev):
            for command in (F_OFD_GETLK, F_OFD_SETLK):
                _control(descriptor, command, fcntl.F_RDLCK, path="", slot=0, length=1)
    except OSError as error:
        return error.errno in UNSUPPORTED
    finally:
        os.close(descriptor)
    return False


def is_locked(id_file: int, path: str) -> bool:
    """Whether any process has a lock for this path, which is relative to the root of that open id file."""
    with suppress(OSError):
        return _control(id_file, F_OFD_GETLK, fcntl.F_WRLCK, path, 0, SLOTS) != fcntl.F_UNLCK
    return False


def _control(id_file: int, command: int, kind: int, path: str, slot: int, length: int) -> int:
    start = int.from_bytes(hashlib.blake2b(os.fsencode(path), digest_size=5).digest()) * SLOTS + slot
    return int(_FLOCK.unpack(fcntl.fcntl(id_file, command, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0)))[0])


class _IdFile:
    """A descriptor, which is closed with the last block that uses it."""

    def __init__(self, name: str) -> None:
        _watch_forks()
        self.descriptor = os.open(name, os.O_RDONLY | os.O_NONBLOCK)
        self.pid = os.getpid()
        os.set_inheritable(self.descriptor, True)
        mark = os.lseek(self.descriptor, 1 + int.from_bytes(os.urandom(3)), os.SEEK_SET)
        weakref.finalize(self, _close, self.descriptor, mark).atexit = False


def _close(descriptor: int, mark: int) -> None:
    """A daemon may have closed it, and used its number again. Another file is not at the position `mark`."""
    with suppress(OSError):
        if os.lseek(descriptor, 0, os.SEEK_CUR) == mark:
            os.close(descriptor)


_FILES: weakref.WeakValueDictionary[tuple[str, int], _IdFile] = weakref.WeakValueDictionary()
"""The latest of each root, unless a fork has followed."""
_OPEN: weakref.WeakSet[_IdFile] = weakref.WeakSet()


@cache
def _watch_forks() -> None:
    at_fork(ForkStep.LOCKS, before=_FILES.clear, in_parent=_FILES.clear, in_child=_FILES.clear)


class Lock:
    """The lock of one block on some paths of a root. Nothing raises."""

    def __init__(self, id_file: str, paths: Iterable[str]) -> None:
        self._name = id_file
        self._paths = tuple(paths)
        self._slot = int.from_bytes(os.urandom(3)) % SLOTS
        self._key = (id_file, 0)
        self._file: _IdFile | None = None
        self.refusal = ""
        """Why the kernel has refused the lock, if it has."""

    @property
    def descriptor(self) -> int | None:
        """The descriptor through which a child inherits the lock. It is closed with this object. None: no lock."""
        return None if self._file is None else self._file.descriptor

    def take(self) -> None:
        with suppress(OSError):
            status = os.stat(self._name)  # noqa: PTH116
            if is_local(os.path.dirname(self._name), status.st_dev):  # noqa: PTH120
                self._key = (self._name, status.st_ino)
                shared = _FILES.get(self._key) if len(_OPEN) >= OWN_DESCRIPTORS_MAX else None
                self._file = _FILES[self._key] = shared or _IdFile(self._name)
                _OPEN.add(self._file)
                try:
                    self._set(self._file, fcntl.F_RDLCK)
                except OSError as error:
                    self.refusal = "the kernel has no OFD locks" if error.errno in UNSUPPORTED else str(error)

    def release(self, *, is_exit: bool = False) -> None:
        """A parent that exits after a fork leaves the lock to its child. A child leaves it to its parent."""
        file = self._file
        self._file = None
        if file and file.pid == os.getpid() and not (is_exit and _FILES.get(self._key) is not file):
            with suppress(OSError):
                self._set(file, fcntl.F_UNLCK)

    def _set(self, file: _IdFile, kind: int) -> None:
        for path in self._paths:
            _control(file.descriptor, F_OFD_SETLK, kind, path, self._slot, 1)
