"""The lock of a root, and its table of fencing tokens.

One attempt at a time, in any process, may compare and rename below a root. An attempt is refused if a later claim on
the same target has overtaken it.

Tokens alone are not enough, because a leader can be paused for an hour between comparing a file and renaming it. It
holds the lock then, so nobody can finish the cleanup and re-create the file under a new lease: the rename still hits
the old file. A leader that is paused before it has the lock finds a higher token when it resumes, and stops. The lock
is `flock`, so it ends with its process. Only an NFS server keeps it when the holder's whole machine dies.

Tokens are stored by target, because claims on different targets end in any order. The table still has a fixed size.
Each bucket stores the latest token of up to `ENTRIES_PER_BUCKET` targets, and a floor: the highest token that it has
evicted. For a target without an entry, a token below the floor is refused. That is safe, and the refused attempt is
retried under a new, higher token. A needless refusal takes more later claims at once in one bucket than the bucket has
entries.

The table is not synced to disk. It protects against paused processes, and none of those survives a power loss.

The file gets all its blocks when a node or worker starts, so that a full disk can be cleaned.

Each cluster has its own table: tokens of different clusters cannot be compared, and a new cluster begins with low ones.
A cluster that is founded again has the same id, and so the same file. Its first attempt empties the table.

Must not know: how things are removed.
"""

import contextlib
import errno
import hashlib
import os
import re
import shlex
import struct
import threading
import time
from collections.abc import Collection
from typing import Any

from garbagetruck.base.in_use import UNSUPPORTED
from garbagetruck.base.nfs import refresh_name, share_kind
from garbagetruck.base.platforms import F_OFD_SETLK, fcntl
from garbagetruck.base.privileged import open_plain, pinned
from garbagetruck.base.reasons import WarningReason, with_reason
from garbagetruck.cluster.handlers import RESERVED_PREFIX, AttemptError
from garbagetruck.cluster.handlers.file.walk import FINGERPRINT_BYTES, RootChangedError, closing

BUCKETS = 8_192
ENTRIES_PER_BUCKET = 5
LOCAL_WAIT_S_MAX = 1.0
"""How long an attempt waits for another of the same process: far longer than a few file system calls take."""
IDLE_S_MAX = 3.0
"""After this, the file is closed. While it is open, its volume can be neither unmounted nor made read-only."""

LOCK_NAME = re.compile(rf"{re.escape(RESERVED_PREFIX)}fence-[0-9a-f]{{12}}")
NOT_OURS = "if a node or worker wrote it, make it a plain file of this user; otherwise remove it"

_MAGIC = b"garbagetruck fence 1\n".ljust(64, b"\0")
_FOUNDED = struct.Struct("<q")
"""Follows `_MAGIC`: when the cluster was founded whose tokens the table holds. 0: not known."""
_TABLE_AT = 4_096
_BLOCK_BYTES = 4_096
_BUCKET = struct.Struct("<Q" + "QQ8s" * ENTRIES_PER_BUCKET)
_FILE_BYTES = _TABLE_AT + BUCKETS * _BUCKET.size
_NOTHING = b"\0" * FINGERPRINT_BYTES
_ALL_BYTES = struct.Struct("h30x")
"""A `struct flock` with only its kind set."""
_FS_IOC_SETFLAGS = 0x40086602
_FS_NOCOW_FL = 0x00800000


class FenceBusyError(Exception):
    """Somebody else holds the lock. Try again soon; if it stays so, a process was stopped while it held it."""


class LockHeldError(FenceBusyError):
    """The holder is another process."""

    def __init__(self, path: str) -> None:
        super().__init__(f"another process holds the lock {path}")
        self.path = path


class FenceUnusableError(OSError):
    """The fence's file cannot be opened, is not one of ours, or is damaged."""


class OvertakenError(AttemptError):
    """A later claim has been at this target, or may have been: the attempt must not touch it."""

    def __init__(self, token: int, seen: int) -> None:
        super().__init__(f"claim {token} was overtaken: token {seen} has been seen", of_target=True)


def try_lock(descriptor: int, device: int) -> bool:
    """After False, close the file. NFS clients see no `flock` on the server's own disk, but a lock on all bytes."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        _lock_bytes(descriptor, device, fcntl.F_WRLCK)
    except BlockingIOError:
        return False
    return True


def _lock_bytes(descriptor: int, device: int, kind: int) -> None:
    """Lock or unlock all bytes of a local file. If the kernel cannot, `flock` has to do, and the node warns."""
    if not share_kind(device):
        try:
            fcntl.fcntl(descriptor, F_OFD_SETLK, _ALL_BYTES.pack(kind))
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise


def require_free(path: str) -> None:
    """Raise `RootChangedError` while a process holds this lock of a root, or of its trash. Blocks."""
    with contextlib.suppress(OSError), closing(open_plain(path, os.O_RDWR)) as file:
        if not try_lock(file, os.fstat(file).st_dev):
            problem = (
                "a node that is stopped or dead holds a lock; continue it, or end it. NFS 3 keeps the lock until a dead"
                f" machine boots; if that is off, run `rm {shlex.quote(path)}` as the nodes' user"
            )
            raise RootChangedError(with_reason(problem, WarningReason.ROOT_LOCKED))


class FenceTable:
    """The tokens of a root, to be used while its lock is held.

    An admitted token is written by the next `note`, `store` or `admit`, and at the latest before the lock is released.
    Nobody can read it sooner, and so token and fingerprint take one write.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._target: str | None = None
        """What was admitted last."""
        self._offset = 0
        self._bucket: list[Any] = []
        """The target's bucket: the floor, then key, token and fingerprint of each entry. An unused entry is zero."""
        self._entry = 0
        """The index of the target's key in the bucket."""
        self._changed = False

    def admit(self, target: str, token: int) -> bytes | None:
        """Record `token` for `target`, and return the fingerprint that an earlier attempt noted, if any.

        Raises `OvertakenError` if a higher token was, or may have been, recorded for it.
        """
        self.store()
        key = int.from_bytes(hashlib.blake2b(target.encode(), digest_size=8).digest(), "little") or 1
        offset = _TABLE_AT + (key % BUCKETS) * _BUCKET.size
        bucket = [*_BUCKET.unpack(os.pread(self._descriptor, _BUCKET.size, offset).ljust(_BUCKET.size, b"\0"))]
        keys = bucket[1::3]
        tokens = bucket[2::3]
        if key in keys:
            entry = 1 + 3 * keys.index(key)
            seen, noted = bucket[entry + 1 : entry + 3]
        else:
            lowest = min(tokens)  # an unused entry, or else the one to evict
            entry = 1 + 3 * tokens.index(lowest)
            seen = bucket[0]
            noted = _NOTHING
            bucket[0] = max(seen, lowest)
        if token < seen:
            raise OvertakenError(token, seen)
        self._changed = token > seen or key not in keys
        bucket[entry : entry + 3] = key, token, noted
        self._target = target
        self._offset = offset
        self._bucket = bucket
        self._entry = entry
        return None if noted == _NOTHING else noted

    def note(self, target: str, fingerprint: bytes) -> None:
        """Remember what is about to be renamed, for the attempt that finds it renamed."""
        assert self._target == target, "a target is noted after it was admitted, under the same lock"
        self._bucket[self._entry + 2] = fingerprint
        self._changed = True
        self.store()

    def store(self) -> None:
        """Write the admitted token now. An attempt does so, or calls `note`, before its first effect."""
        if self._changed:
            self._changed = False
            if os.pwrite(self._descriptor, _BUCKET.pack(*self._bucket), self._offset) != _BUCKET.size:
                raise OSError(errno.ENOSPC, "the fence's table could not be written in full")


class Fence:
    """One root's lock and table, for one cluster. Used from any thread; made without touching the disk.

    `with` holds the lock, for a few file system calls. It raises `FenceBusyError`, `FenceUnusableError`, `OSError`.
    """

    def __init__(self, root: str, cluster_id: str, owners: Collection[int] = (), founded_ms: int = 0) -> None:
        """`root` has no links. `owners` is as for `open_plain`, and `founded_ms` as in `CleanupCall`."""
        self._root = root
        self._owners = owners
        self._founded_ms = founded_ms
        self._name = f"{RESERVED_PREFIX}fence-{hashlib.blake2b(cluster_id.encode(), digest_size=6).hexdigest()}"
        self._path = f"{root}/{self._name}"
        self._mutex = threading.Lock()
        self._descriptor = -1
        self._file = (0, 0)
        """(device, inode) of what the descriptor was opened on."""
        self._checked = False
        """Whether the format has been checked since the file was opened. Nobody rewrites a valid header."""
        self._closed = False
        self._used_s = 0.0
        self._table = FenceTable(-1)

    def __enter__(self) -> FenceTable:
        if not self._mutex.acquire(timeout=LOCAL_WAIT_S_MAX):
            raise FenceBusyError("another attempt of this process holds the lock of the root")
        try:
            self._lock()
        except BaseException:
            self._mutex.release()
            raise
        self._table, self._used_s = FenceTable(self._descriptor), time.monotonic()
        return self._table

    def __exit__(self, *_: object) -> None:
        try:
            try:
                self._table.store()
            finally:
                _lock_bytes(self._descriptor, self._file[0], fcntl.F_UNLCK)
                fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        finally:
            self._mutex.release()

    def prepare(self) -> None:
        """Create the file, or fill the holes that a copy has left in it, and close. Raises as `with` does."""
        with contextlib.closing(self), self:
            os.posix_fallocate(self._descriptor, 0, _FILE_BYTES)

    def close_if_idle(self) -> None:
        """The next `with` opens the file again."""
        if time.monotonic() - self._used_s > IDLE_S_MAX and self._mutex.acquire(blocking=False):
            try:
                self._drop()
            finally:
                self._mutex.release()

    def close(self) -> None:
        """Wait until no thread of this process holds the lock, and close. `with` raises from then on."""
        with self._mutex:
            self._closed = True
            self._drop()

    def _lock(self) -> None:
        if self._closed:
            raise FenceBusyError("the handler has been stopped")
        try:
            while not self._lock_current_file():
                self._drop()
            if not self._checked:
                self._check_format()
                self._forget_earlier_cluster()
                self._checked = True
        except BaseException:
            self._drop()  # releases the lock, for which another node may be waiting
            raise

    def _lock_current_file(self) -> bool:
        """If the file was removed under a running node, two processes could hold one lock each."""
        if self._descriptor < 0:
            self._open()
        if not try_lock(self._descriptor, self._file[0]):
            raise LockHeldError(self._path)
        if share_kind(self._file[0]):
            refresh_name(self._path)
        try:
            named = os.lstat(self._path)
        except FileNotFoundError:
            return False
        return self._file == (named.st_dev, named.st_ino)

    def _open(self) -> None:
        try:
            with pinned(self._root) as folder:
                self._descriptor = open_plain(folder / self._name, os.O_RDWR | os.O_CREAT, self._owners)
        except OSError as error:
            remedy = f"; {NOT_OURS}" if self._owners and os.path.lexists(self._path) else ""
            message = f"the lock {self._path} cannot be opened: {error.strerror}{remedy}"
            raise FenceUnusableError(error.errno, message) from error
        status = os.fstat(self._descriptor)
        self._file = (status.st_dev, status.st_ino)
        self._checked = False

    def _check_format(self) -> None:
        found = os.pread(self._descriptor, len(_MAGIC), 0)
        if found == _MAGIC:
            return
        if found.strip(b"\0"):
            message = f"{self._path} was not written by this version; stop all nodes, look at it, and move it away"
            raise FenceUnusableError(errno.EINVAL, message)
        # The file is new, or a power loss emptied it. No paused process needs the table then.
        os.ftruncate(self._descriptor, 0)
        if os.major(self._file[0]) == 0:
            with contextlib.suppress(OSError):  # as `chattr +C`: otherwise btrfs needs new blocks for every write
                fcntl.ioctl(self._descriptor, _FS_IOC_SETFLAGS, struct.pack("l", _FS_NOCOW_FL))
        os.posix_fallocate(self._descriptor, 0, _FILE_BYTES)
        os.pwrite(self._descriptor, _MAGIC, 0)

    def _forget_earlier_cluster(self) -> None:
        """Empty the table if its tokens are from before this cluster's founding. They would overtake every claim."""
        (stored_ms,) = _FOUNDED.unpack(
            os.pread(self._descriptor, _FOUNDED.size, len(_MAGIC)).ljust(_FOUNDED.size, b"\0")
        )
        if stored_ms >= self._founded_ms:
            return
        # Unused parts are not written, because a full disk may have no blocks for them.
        for offset in range(_TABLE_AT, _FILE_BYTES, _BLOCK_BYTES):
            block = os.pread(self._descriptor, _BLOCK_BYTES, offset)
            if block.strip(b"\0"):
                os.pwrite(self._descriptor, bytes(len(block)), offset)
        os.pwrite(self._descriptor, _FOUNDED.pack(self._founded_ms), len(_MAGIC))

    def _drop(self) -> None:
        if self._descriptor >= 0:
            descriptor = self._descriptor
            self._descriptor = -1
            os.close(descriptor)  # on NFS it may raise, and has closed the file all the same
