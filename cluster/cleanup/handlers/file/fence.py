"""The lock of a root, and its table of fencing tokens.

One attempt at a time, in any process, may compare and rename below a root. An attempt is refused if a later claim on
the same target has overtaken it.

Tokens alone are not enough, because a leader can be paused for an hour between comparing a file and renaming it. It
holds the lock then, so nobody can finish the cleanup and re-create the file under a new lease: the rename still hits
the old file. A leader that is paused before it has the lock finds a higher token when it resumes, and stops. The lock
is `flock`, so it ends with its process.

Tokens are stored by target, because claims on different targets end in any order. The table still has a fixed size.
Each bucket stores the latest token of up to `ENTRIES_PER_BUCKET` targets, and a floor: the highest token that it has
evicted. For a target without an entry, a token below the floor is refused. That is safe, and the refused attempt is
retried under a new, higher token. A needless refusal takes more later claims at once in one bucket than the bucket has
entries.

The table is not synced to disk. It protects against paused processes, and none of those survives a power loss.

Each cluster has its own table: tokens of different clusters cannot be compared, and a new cluster begins with low ones.

Must not know: how things are removed.
"""

import contextlib
import errno
import fcntl
import hashlib
import os
import re
import struct
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from garbagetruck.cluster.cleanup.handlers import RESERVED_PREFIX, AttemptError
from garbagetruck.cluster.cleanup.handlers.file.walk import FINGERPRINT_BYTES

BUCKETS = 8_192
ENTRIES_PER_BUCKET = 5
LOCAL_WAIT_S_MAX = 1.0
"""How long an attempt waits for another of the same process: far longer than a few file system calls take."""

LOCK_NAME = re.compile(rf"{re.escape(RESERVED_PREFIX)}fence-[0-9a-f]{{12}}")

_MAGIC = b"garbagetruck fence 1\n".ljust(64, b"\0")
_TABLE_AT = 4_096
_BUCKET = struct.Struct("<Q" + "QQ8s" * ENTRIES_PER_BUCKET)
_NOTHING = b"\0" * FINGERPRINT_BYTES


class FenceBusyError(Exception):
    """Somebody else holds the lock. Try again soon; if it stays so, a process was stopped while it held it."""


class FenceUnusableError(OSError):
    """The fence's file cannot be opened, is not one of ours, or is damaged."""


class OvertakenError(AttemptError):
    """A later claim has been at this target, or may have been: the attempt must not touch it."""

    def __init__(self, token: int, seen: int) -> None:
        super().__init__(f"claim {token} was overtaken: token {seen} has been seen", of_target=True)


@dataclass(slots=True)
class _Entry:
    key: int
    token: int
    fingerprint: bytes


@dataclass(slots=True)
class _Bucket:
    offset: int
    floor: int
    entries: list[_Entry]


class FenceTable:
    """The tokens of a root, to be used while its lock is held."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._admitted: tuple[str, _Bucket, _Entry] | None = None

    def admit(self, target: str, token: int) -> bytes | None:
        """Record `token` for `target`, and return the fingerprint that an earlier attempt noted, if any.

        Raises `OvertakenError` if a higher token was, or may have been, recorded for it.
        """
        key = int.from_bytes(hashlib.blake2b(target.encode(), digest_size=8).digest(), "little") or 1
        bucket = self._read(key)
        entry = next((each for each in bucket.entries if each.key == key), None)
        seen = bucket.floor if entry is None else entry.token
        if token < seen:
            raise OvertakenError(token, seen)
        if entry is None:
            entry = _Entry(key, token, _NOTHING)
            if len(bucket.entries) == ENTRIES_PER_BUCKET:
                oldest = min(bucket.entries, key=lambda each: each.token)
                bucket.entries.remove(oldest)
                bucket.floor = max(bucket.floor, oldest.token)
            bucket.entries.append(entry)
            self._write(bucket)
        elif token > entry.token:
            entry.token = token
            self._write(bucket)
        self._admitted = (target, bucket, entry)
        return entry.fingerprint if entry.fingerprint != _NOTHING else None

    def note(self, target: str, fingerprint: bytes) -> None:
        """Remember what is about to be renamed, for the attempt that finds it renamed."""
        assert self._admitted is not None, "a target is noted after it was admitted, under the same lock"
        admitted, bucket, entry = self._admitted
        assert admitted == target, "what was admitted last is noted"
        entry.fingerprint = fingerprint
        self._write(bucket)

    def _read(self, key: int) -> _Bucket:
        offset = _TABLE_AT + (key % BUCKETS) * _BUCKET.size
        raw = os.pread(self._descriptor, _BUCKET.size, offset).ljust(_BUCKET.size, b"\0")
        floor, *fields = _BUCKET.unpack(raw)
        entries = [_Entry(*fields[at : at + 3]) for at in range(0, len(fields), 3) if fields[at] != 0]
        return _Bucket(offset, floor, entries)

    def _write(self, bucket: _Bucket) -> None:
        fields: list[int | bytes] = [bucket.floor]
        for entry in bucket.entries:
            fields += (entry.key, entry.token, entry.fingerprint)
        fields += (0, 0, _NOTHING) * (ENTRIES_PER_BUCKET - len(bucket.entries))
        written = os.pwrite(self._descriptor, _BUCKET.pack(*fields), bucket.offset)
        if written != _BUCKET.size:
            raise OSError(errno.ENOSPC, "the fence's table could not be written in full")


class Fence:
    """One root's lock and table, for one cluster. Used from any thread; made without touching the disk."""

    def __init__(self, root: str, cluster_id: str) -> None:
        name = hashlib.blake2b(cluster_id.encode(), digest_size=6).hexdigest()
        self._path = Path(root, f"{RESERVED_PREFIX}fence-{name}")
        self._mutex = threading.Lock()
        self._descriptor = -1
        self._file = (0, 0)
        """(device, inode) of what the descriptor was opened on."""
        self._checked = False
        """Whether the format has been checked since the file was opened. Nobody rewrites a valid header."""
        self._closed = False

    @contextlib.contextmanager
    def held(self) -> Iterator[FenceTable]:
        """Hold the lock for a few file system calls. Raises `FenceBusyError`, `FenceUnusableError`, `OSError`."""
        if not self._mutex.acquire(timeout=LOCAL_WAIT_S_MAX):
            raise FenceBusyError("another attempt of this process holds the lock of the root")
        try:
            self._lock()
            try:
                yield FenceTable(self._descriptor)
            finally:
                fcntl.flock(self._descriptor, fcntl.LOCK_UN)
        finally:
            self._mutex.release()

    def close(self) -> None:
        """Wait until no thread of this process holds the lock, and close. `held` raises from then on."""
        with self._mutex:
            self._closed = True
            self._drop()

    def _lock(self) -> None:
        if self._closed:
            raise FenceBusyError("the handler has been stopped")
        while True:
            if self._descriptor < 0:
                self._open()
            try:
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise FenceBusyError(f"another process holds the lock {self._path}") from None
            # If the file was removed under a running node, two processes could hold one lock each.
            try:
                current = self._is_current()
            except OSError:
                self._drop()  # releases the lock, for which another node may be waiting
                raise
            if current:
                break
            self._drop()
        if not self._checked:
            try:
                self._check_format()
            except BaseException:
                self._drop()
                raise
            self._checked = True

    def _open(self) -> None:
        try:
            self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise FenceUnusableError(
                error.errno, f"the lock {self._path} cannot be opened: {error.strerror}"
            ) from error
        status = os.fstat(self._descriptor)
        self._file = (status.st_dev, status.st_ino)
        self._checked = False

    def _is_current(self) -> bool:
        try:
            named = self._path.lstat()
        except FileNotFoundError:
            return False
        return self._file == (named.st_dev, named.st_ino)

    def _check_format(self) -> None:
        found = os.pread(self._descriptor, len(_MAGIC), 0)
        if found == _MAGIC:
            return
        if found.strip(b"\0"):
            message = f"{self._path} was not written by this version; stop all nodes, look at it, and move it away"
            raise FenceUnusableError(errno.EINVAL, message)
        # The file is new, or a power loss emptied it. No paused process needs the table then.
        os.ftruncate(self._descriptor, 0)
        # Allocate all of it now: cleanups must still work when the disk is full.
        os.posix_fallocate(self._descriptor, 0, _TABLE_AT + BUCKETS * _BUCKET.size)
        os.pwrite(self._descriptor, _MAGIC, 0)

    def _drop(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
