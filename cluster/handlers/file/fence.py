"""A root's lock file, and the table of fencing tokens that is stored in it.

Only one attempt at a time, across all processes of a cluster, may compare and rename files below a root. An attempt is
refused if a later claim on the same target has already been there.

Tokens alone are not enough, because a leader can be paused for an hour between comparing a file and renaming it. It
holds the lock during that pause, so nobody can finish the cleanup and re-create the file under a new lease, and the
rename still affects the old file. A leader that is paused before it takes the lock finds a higher token when it
resumes, and stops. The lock is an `flock`, so it is released when its process exits. The exception is NFS, whose server
keeps the lock if the lock holder's whole machine dies.

Tokens are stored per target, because claims on different targets finish in any order. The table is nevertheless a
fixed-size hash table. Each bucket stores the latest token of up to `ENTRIES_PER_BUCKET` targets, and a *floor*, which
is the highest token that it has evicted. For a target without an entry, any token below the floor is refused. That is
safe, and the refused attempt is retried with a new, higher token. An attempt is refused needlessly only
if so many later claims have used its bucket in the meantime that they did not all fit into the bucket.

The table is not synced to disk. It protects against paused processes, and no process survives a power loss.

The file is fully allocated when a node or worker starts, so that cleanups also work on a full disk.

Each cluster has a separate table, because tokens of different clusters cannot be compared, and a new cluster starts
with low tokens. A cluster that is founded again with the same id uses the same file, so its first attempt empties
the table.

This module does not deal with how files are removed.
"""

import contextlib
import errno
import hashlib
import os
import re
import struct
import threading
import time
from collections.abc import Collection
from typing import Any

from garbagetruck.base.commands import format_inline
from garbagetruck.base.in_use import UNSUPPORTED
from garbagetruck.base.nfs import get_remote_fs_type, refresh_cached_name
from garbagetruck.base.platforms import F_OFD_SETLK, fcntl
from garbagetruck.base.privileged import open_regular_file, pin_folder
from garbagetruck.base.reasons import WarningReason
from garbagetruck.cluster.handlers import RESERVED_PREFIX, AttemptError
from garbagetruck.cluster.handlers.file.walk import FINGERPRINT_BYTES, UnusableRootError, closing
from garbagetruck.cluster.handlers.problems import HandlerProblem

BUCKETS = 8_192
ENTRIES_PER_BUCKET = 5
LOCAL_WAIT_S_MAX = 1.0
"""How long an attempt waits for another thread of this process to release the lock.

This is far longer than the few file system calls for which the lock is held.
"""
IDLE_S_MAX = 3.0
"""The idle time after which the lock file is closed. An open file prevents unmounting or a read-only remount."""

LOCK_NAME = re.compile(rf"{re.escape(RESERVED_PREFIX)}fence-[0-9a-f]{{12}}")
NOT_OURS = "if a node or worker wrote this file, make it a regular file that this user owns; otherwise remove it"

_MAGIC = b"garbagetruck fence 1\n".ljust(64, b"\0")
_FOUNDED = struct.Struct("<q")
"""The lock file's second header field: when the cluster that wrote the tokens was founded, or 0 if unknown."""
_TABLE_OFFSET = 4_096
_BLOCK_BYTES = 4_096
_BUCKET = struct.Struct("<Q" + "QQ8s" * ENTRIES_PER_BUCKET)
_FILE_BYTES = _TABLE_OFFSET + BUCKETS * _BUCKET.size
_NO_FINGERPRINT = b"\0" * FINGERPRINT_BYTES
_ALL_BYTES = struct.Struct("h30x")
"""A `struct flock` with only the lock type set, so that it covers the whole file."""
_FS_IOC_SETFLAGS = 0x40086602
_FS_NOCOW_FL = 0x00800000


class FenceBusyError(Exception):
    """Raised when a lock is unavailable. Retry soon. If the error persists, a stopped process is holding the lock."""


class LockHeldError(FenceBusyError):
    """Raised when another process holds the lock file at `path`."""

    def __init__(self, path: str) -> None:
        super().__init__(f"another process holds the lock {path}")
        self.path = path


class FenceUnusableError(OSError):
    """Raised when a root's lock file cannot be opened, is not trusted, or is damaged."""


class OvertakenError(AttemptError):
    """Raised when a claim with a higher token has, or may have, reached the target first. The attempt must stop."""

    def __init__(self, token: int, seen: int) -> None:
        super().__init__(
            f"claim {token} was overtaken: token {seen} is newer, and has already been used in this root",
            of_target=True,
        )


def try_lock(descriptor: int, device: int) -> bool:
    """Try to lock a file exclusively without waiting. If this returns False, the caller must close the file.

    This takes both an `flock` and a byte-range lock, because NFS clients do not see an `flock` that is taken on the
    server's local disk.
    """
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        _set_byte_range_lock(descriptor, device, fcntl.F_WRLCK)
    except BlockingIOError:
        return False
    return True


def _set_byte_range_lock(descriptor: int, device: int, kind: int) -> None:
    """Set or release a byte-range (OFD) lock on the whole of a local file.

    If the kernel lacks such locks, the file is protected only by its separate `flock` lock, and the node reports a
    warning about the root.
    """
    if not get_remote_fs_type(device):
        try:
            fcntl.fcntl(descriptor, F_OFD_SETLK, _ALL_BYTES.pack(kind))
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise


def require_unlocked(path: str) -> None:
    """Raise `RootChangedError` if any process holds the lock file at `path`, in a root or in its trash. Blocks."""
    with contextlib.suppress(OSError), closing(open_regular_file(path, os.O_RDWR)) as file:
        if not try_lock(file, os.fstat(file).st_dev):
            problem = (
                "a node that is stopped or dead holds a lock; resume or kill its process. NFS 3 keeps the lock until "
                f"a dead machine boots; if that machine is off, run {format_inline('rm', path)} as the nodes' user"
            )
            raise UnusableRootError(HandlerProblem(problem, WarningReason.ROOT_LOCKED))


class FenceTable:
    """The fencing tokens of a root's targets. Use it only while holding the root's lock.

    `admit_token` only buffers a token. The token is written by the next `record_fingerprint`, `flush` or `admit_token`,
    and at the latest before the lock is released. Nobody else can read it before then, and the delay lets a token and a
    fingerprint share one write.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._target: str | None = None
        """The target of the latest `admit_token` call."""
        self._offset = 0
        self._bucket: list[Any] = []
        """The hash table bucket that contains the current target, as a flat list.

        The first item is the highest token that was ever evicted from the bucket. The key, token and fingerprint of
        each entry follow. An unused entry is all zeros.
        """
        self._entry = 0
        """The index of the current target's key in `_bucket`."""
        self._changed = False

    def admit_token(self, target: str, token: int) -> bytes | None:
        """Record `token` for `target`, and return the file fingerprint that an earlier attempt recorded, if any.

        Raises `OvertakenError` if a higher token was, or may have been, recorded for the target.
        """
        self.flush()
        key = int.from_bytes(hashlib.blake2b(target.encode(), digest_size=8).digest(), "little") or 1
        offset = _TABLE_OFFSET + (key % BUCKETS) * _BUCKET.size
        bucket = [*_BUCKET.unpack(os.pread(self._descriptor, _BUCKET.size, offset).ljust(_BUCKET.size, b"\0"))]
        keys = bucket[1::3]
        tokens = bucket[2::3]
        if key in keys:
            entry = 1 + 3 * keys.index(key)
            seen, noted = bucket[entry + 1 : entry + 3]
        else:
            lowest = min(tokens)  # Take an unused entry (token 0), or else evict the lowest token.
            entry = 1 + 3 * tokens.index(lowest)
            seen = bucket[0]
            noted = _NO_FINGERPRINT
            bucket[0] = max(seen, lowest)
        if token < seen:
            raise OvertakenError(token, seen)
        self._changed = token > seen or key not in keys
        bucket[entry : entry + 3] = key, token, noted
        self._target = target
        self._offset = offset
        self._bucket = bucket
        self._entry = entry
        return None if noted == _NO_FINGERPRINT else noted

    def record_fingerprint(self, target: str, fingerprint: bytes) -> None:
        """Record the fingerprint of the file about to be renamed, so that a later attempt can recognize the file."""
        assert self._target == target, "the fencing token for this target must be checked first, under the same lock"
        self._bucket[self._entry + 2] = fingerprint
        self._changed = True
        self.flush()

    def flush(self) -> None:
        """Write the buffered fencing token to the lock file.

        An attempt must call this method or `record_fingerprint` before it changes any file.
        """
        if self._changed:
            self._changed = False
            if os.pwrite(self._descriptor, _BUCKET.pack(*self._bucket), self._offset) != _BUCKET.size:
                raise OSError(errno.ENOSPC, "the fence's table could not be written in full")


class Fence:
    """The lock and the fencing token table of one root, for one cluster. Thread-safe, and created without disk access.

    A `with` block holds the lock, and should last for only a few file system calls. Entering it raises
    `FenceBusyError`, `FenceUnusableError` or `OSError`.
    """

    def __init__(self, root: str, cluster_id: str, owners: Collection[int] = (), founded_ms: int = 0) -> None:
        """Create the fence for the root at the real path `root`, which must contain no symbolic links.

        `owners` are the user ids that may own the lock file (empty means any). `founded_ms` is when the cluster was
        founded.
        """
        self._root = root
        self._owners = owners
        self._founded_ms = founded_ms
        self._name = f"{RESERVED_PREFIX}fence-{hashlib.blake2b(cluster_id.encode(), digest_size=6).hexdigest()}"
        self._path = f"{root}/{self._name}"
        self._mutex = threading.Lock()
        self._descriptor = -1
        self._file = (0, 0)
        """The device and inode of the open lock file."""
        self._checked = False
        """True if the lock file's header has been validated since the file was opened. A valid header never changes."""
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
        self._table = FenceTable(self._descriptor)
        self._used_s = time.monotonic()
        return self._table

    def __exit__(self, *_: object) -> None:
        try:
            try:
                self._table.flush()
            finally:
                _set_byte_range_lock(self._descriptor, self._file[0], fcntl.F_UNLCK)
                fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        finally:
            self._mutex.release()

    def prepare(self) -> None:
        """Create the lock file, allocate all its blocks (a copied file may be sparse), and close this `Fence` object.

        Raises `FenceBusyError`, `FenceUnusableError` or `OSError`.
        """
        with contextlib.closing(self), self:
            os.posix_fallocate(self._descriptor, 0, _FILE_BYTES)

    def close_if_idle(self) -> None:
        """Close the lock file if it has been unused for `IDLE_S_MAX`. The next `with` block reopens it."""
        if time.monotonic() - self._used_s > IDLE_S_MAX and self._mutex.acquire(blocking=False):
            try:
                self._close_file()
            finally:
                self._mutex.release()

    def close(self) -> None:
        """Wait until no thread holds the lock, then close the file. Any later `with` block raises `FenceBusyError`."""
        with self._mutex:
            self._closed = True
            self._close_file()

    def _lock(self) -> None:
        if self._closed:
            raise FenceBusyError("the handler has been stopped")
        try:
            while not self._lock_and_verify_file():
                self._close_file()
            if not self._checked:
                self._check_format()
                self._clear_earlier_cluster_tokens()
                self._checked = True
        except BaseException:
            self._close_file()  # Closing the file releases the lock, for which another node may be waiting.
            raise

    def _lock_and_verify_file(self) -> bool:
        """Lock the open lock file, and return True if it has not been removed or replaced since it was opened.

        Without this check, two processes could each lock a different file, and both believe that they hold the lock.
        """
        if self._descriptor < 0:
            self._open()
        if not try_lock(self._descriptor, self._file[0]):
            raise LockHeldError(self._path)
        if get_remote_fs_type(self._file[0]):
            refresh_cached_name(self._path)
        try:
            at_path = os.lstat(self._path)
        except FileNotFoundError:
            return False
        return self._file == (at_path.st_dev, at_path.st_ino)

    def _open(self) -> None:
        try:
            with pin_folder(self._root) as folder:
                self._descriptor = open_regular_file(folder / self._name, os.O_RDWR | os.O_CREAT, self._owners)
        except OSError as error:
            remedy = f"; {NOT_OURS}" if self._owners and os.path.lexists(self._path) else ""
            message = f"the lock {self._path} cannot be opened: {error.strerror}{remedy}"
            raise FenceUnusableError(error.errno, message) from error
        status = os.fstat(self._descriptor)
        self._file = (status.st_dev, status.st_ino)
        self._checked = False

    def _check_format(self) -> None:
        """Validate the lock file's header, or initialize the file if its header is empty."""
        found = os.pread(self._descriptor, len(_MAGIC), 0)
        if found == _MAGIC:
            return
        if found.strip(b"\0"):
            message = (
                f"{self._path} was not written by this version; stop all nodes, inspect the file, and move it away"
            )
            raise FenceUnusableError(errno.EINVAL, message)
        # The lock file is new, or a power loss zeroed it. Starting with no tokens is safe, because the tokens only
        # guard against paused processes, and those do not survive a power loss.
        os.ftruncate(self._descriptor, 0)
        if os.major(self._file[0]) == 0:
            # Disable copy-on-write, like `chattr +C`. Otherwise btrfs needs free blocks for every write.
            with contextlib.suppress(OSError):
                fcntl.ioctl(self._descriptor, _FS_IOC_SETFLAGS, struct.pack("l", _FS_NOCOW_FL))
        os.posix_fallocate(self._descriptor, 0, _FILE_BYTES)
        os.pwrite(self._descriptor, _MAGIC, 0)

    def _clear_earlier_cluster_tokens(self) -> None:
        """Empty the table of fencing tokens if it was written by an earlier cluster with the same id.

        The earlier cluster's higher tokens would otherwise cause every new claim to be refused.
        """
        stored = os.pread(self._descriptor, _FOUNDED.size, len(_MAGIC))
        (stored_ms,) = _FOUNDED.unpack(stored.ljust(_FOUNDED.size, b"\0"))
        if stored_ms >= self._founded_ms:
            return
        # Skip blocks that are already zero. They may be unallocated, and writing them would fail on a full disk.
        for offset in range(_TABLE_OFFSET, _FILE_BYTES, _BLOCK_BYTES):
            block = os.pread(self._descriptor, _BLOCK_BYTES, offset)
            if block.strip(b"\0"):
                os.pwrite(self._descriptor, bytes(len(block)), offset)
        os.pwrite(self._descriptor, _FOUNDED.pack(self._founded_ms), len(_MAGIC))

    def _close_file(self) -> None:
        if self._descriptor >= 0:
            descriptor = self._descriptor
            self._descriptor = -1
            os.close(descriptor)  # On NFS, `close` may raise even though it has closed the file.
