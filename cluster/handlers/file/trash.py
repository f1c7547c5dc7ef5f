"""The trash of a root: its layout on disk, and the steps that put an entry in and take it out.

    ROOT/.garbagetruck-trash/      mode 0700
      clock                        see `RunningClock`
      3f/                          a shard: the entries whose idempotency key begins so
        lock
        KEY                        the note, with the thing's path; renamed to KEY.restored before a restore
        KEY.DUE                    the thing itself; a folder is renamed to KEY.purging before it is emptied

Invariants:

- A thing is in the trash exactly while KEY.DUE exists. One rename puts it there, and one takes it out.
- The note is written before the thing arrives, and removed after it has left. It is a symbolic link, because a file
  system journals those in order with renames; a file's content would need an fsync.
- A purge needs no room. If a folder cannot be renamed, its note gets the time `SPOILED_S`, and it is emptied in place.
- A note or a thing changes only under its shard's lock, so nodes and commands can work side by side.
- No link is followed, and no folder of another user is trusted.

All of this blocks. Must not know: claims, when an entry is purged.
"""

import contextlib
import errno
import os
import re
import secrets
import stat
import time
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path

import msgspec

from garbagetruck.base.platforms import IS_LINUX
from garbagetruck.base.privileged import open_plain
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.fence import FenceBusyError, LockHeldError, try_lock
from garbagetruck.cluster.handlers.file.permissions import with_trash_advice
from garbagetruck.cluster.handlers.file.walk import (
    NO_ROOM,
    OnRemoved,
    closing,
    device_of,
    empty_tree,
    look,
    open_directory,
    path_of,
    rename_no_replace,
)

TRASH = f"{RESERVED_PREFIX}trash"
RESTORED = "restored"
PURGING = "purging"
NAME = re.compile(r"(?P<key>[0-9a-f]{32})(?:\.(?P<part>[0-9]{1,18}|restored|purging))?")
"""The names in a shard that belong to entries."""
NOTE_BYTES_MAX = 65_536
SPOILED_S = 1_000_000_000
"""A time in 2001. Any file system can store it, and no tool resets times to it."""
LOCK_POLL_S = 0.001
LOCK_WAIT_S = 0.02
"""How long a node waits for a shard. A holder needs a few file system calls."""

_SHARD = re.compile(r"[0-9a-f]{2}")
_NOTE_PREFIX = b"note/"
"""No such folder exists, so a tool that follows the link finds nothing, whatever the note holds."""
_NO_LINK = frozenset({errno.ENAMETOOLONG, errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS})
_FILE_FLAGS = os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK if IS_LINUX else 0


class UntrustedTrashError(OSError):
    """The trash is a link, a mount point or another user's folder."""


class Note(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """What is known of a thing in the trash. Stored as JSON: fields may only be added, with defaults."""

    path: str
    """Relative to the root."""
    namespace: str
    resource: str
    token: int
    trashed_ms: int
    until_ms: int
    """The promised time. Like `trashed_ms`, it counts from 1970."""
    due_ms: int
    """The same moment on the trash's `RunningClock`."""
    fingerprint: bytes
    parents: tuple[tuple[int, int, int], ...]
    """Mode, owner and group of each folder above it, from the root down."""


def has_note(root: int, key: str, owner: int | None) -> bool:
    """Whether the trash may know this key. It takes no lock: a note is only renamed in the order of these looks."""
    try:
        with closing(open_directory(root, TRASH.encode())) as top, closing(open_directory(top, key[:2].encode())) as at:
            return look(at, key.encode()) is not None or look(at, f"{key}.{RESTORED}".encode()) is not None
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EXDEV) or (
            error.errno == errno.EACCES and _is_foreign(root, key, owner)
        ):
            return False  # it is not ours, and never held the key
        raise


def _is_foreign(root: int, key: str, owner: int | None) -> bool:
    """Whether the trash or the key's shard is no folder of our user. Raises `OSError` if our own trash is closed."""
    owner = os.geteuid() if owner is None else owner
    device = device_of(os.fstat(root))
    looks = (look(root, each.encode()) for each in (TRASH, f"{TRASH}/{key[:2]}"))
    return any(each is None or _distrust(each, owner, device) for each in looks)


class Trash:
    """An open trash. Its methods raise `OSError`."""

    def __init__(self, descriptor: int, owner: int, lock_wait_s: float) -> None:
        self.descriptor = descriptor
        self._owner = owner
        self._lock_wait_s = lock_wait_s

    def shards(self) -> list[str]:
        return sorted(filter(_SHARD.fullmatch, os.listdir(self.descriptor)))  # noqa: PTH208 - by descriptor

    @contextlib.contextmanager
    def shard(self, key: str, *, create: bool = False) -> Iterator["Shard"]:
        """Open the shard of a key, or the shard with this name."""
        with _own_folder(self.descriptor, key[:2], self._owner, create=create) as folder:
            yield Shard(folder, self._owner, self._lock_wait_s)

    def remove_if_empty(self, name: str) -> None:
        """Free the two inodes of a shard that holds nothing. Raises nothing: one that is in use stays."""
        with contextlib.suppress(OSError, FenceBusyError):
            with self.shard(name) as shard:
                if shard.has_only_its_lock():
                    with shard.locked():
                        if shard.has_only_its_lock():
                            os.unlink("lock", dir_fd=shard.descriptor)
            os.rmdir(name, dir_fd=self.descriptor)


@contextlib.contextmanager
def opened_trash(
    root: int, *, create: bool = False, owner: int | None = None, lock_wait_s: float = LOCK_WAIT_S
) -> Iterator[Trash]:
    """Open the trash of the open `root`. It must belong to `owner`, by default this user.

    Raises `FileNotFoundError` if there is none, `UntrustedTrashError`, `OSError`.
    """
    owner = os.geteuid() if owner is None else owner
    with _own_folder(root, TRASH, owner, create=create) as folder:
        yield Trash(folder, owner, lock_wait_s)


def trash_problem(root: str, owner: int | None = None) -> str | None:
    """Why this user could not use the trash that is in a root. `owner` is as for `opened_trash`."""
    owner = os.geteuid() if owner is None else owner
    with contextlib.suppress(OSError):
        if problem := _distrust(Path(root, TRASH).lstat(), owner, device_of(Path(root).stat())):
            return _refusal(f"{root}/{TRASH}", problem)
    return None


def _distrust(status: os.stat_result, owner: int, device: int) -> str | None:
    if not stat.S_ISDIR(status.st_mode):
        return "is a link or a file"
    if status.st_uid != owner:
        return f"belongs to user {status.st_uid}, not to user {owner}"
    return "is a mount point" if device_of(status) != device else None


def _refusal(name: str, problem: str) -> str:
    remedy = "run every node of this root under one user id; if no node made it, move it away"
    return f"{name} {problem}, so it is not used as a trash; {remedy}"


@contextlib.contextmanager
def _own_folder(above: int, name: str, owner: int, *, create: bool) -> Iterator[int]:
    try:
        try:
            descriptor = open_directory(above, name.encode(), to_list=True)
        except FileNotFoundError:
            if not create:
                raise
            with contextlib.suppress(FileExistsError):
                os.mkdir(name, stat.S_IRWXU, dir_fd=above)
            descriptor = open_directory(above, name.encode(), to_list=True)
    except OSError as error:
        found = look(above, name.encode())
        if found is not None and (problem := _distrust(found, owner, device_of(os.fstat(above)))):
            raise UntrustedTrashError(error.errno, _refusal(name, problem)) from error
        raise
    with closing(descriptor):
        status = os.fstat(descriptor)
        if problem := _distrust(status, owner, device_of(status)):
            raise UntrustedTrashError(errno.EPERM, _refusal(name, problem))
        if status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):  # as after `chmod -R`, or Kubernetes' `fsGroup`
            with contextlib.suppress(OSError):  # a read-only copy can still be listed
                os.fchmod(descriptor, stat.S_IRWXU)
        yield descriptor


class Shard:
    """An open shard. Its methods raise `OSError`, and those that take the lock also `FenceBusyError`."""

    def __init__(self, descriptor: int, owner: int, lock_wait_s: float) -> None:
        self.descriptor = descriptor
        self._owner = owner
        self._lock_wait_s = lock_wait_s

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        with closing(open_plain("lock", os.O_RDWR | os.O_CREAT, dir_fd=self.descriptor)) as lock:
            if os.geteuid() == 0 and self._owner != 0:
                _hand_over(lock, self._owner)
            until_s = time.monotonic() + self._lock_wait_s
            opened = os.fstat(lock)
            while not try_lock(lock, opened.st_dev):
                if time.monotonic() >= until_s:
                    raise LockHeldError(path_of(lock))
                time.sleep(LOCK_POLL_S)
            if (named := self.look("lock")) is None or named.st_ino != opened.st_ino:
                raise FenceBusyError(f"an empty folder in {TRASH} has just been removed")
            yield

    def has_only_its_lock(self) -> bool:
        with os.scandir(self.descriptor) as entries:
            return [each.name for each in islice(entries, 2)] == ["lock"]

    def is_spoiled(self, key: str) -> bool:
        """Whether the purge of the key's folder has begun under its own name."""
        found = self.look(key) or self.look(f"{key}.{RESTORED}")
        return found is not None and found.st_mtime == SPOILED_S

    def names(self) -> list[str]:
        return os.listdir(self.descriptor)  # noqa: PTH208 - by descriptor

    def look(self, name: str) -> os.stat_result | None:
        return look(self.descriptor, name.encode())

    def note(self, key: str) -> Note | None:
        """None if the key has no note, or a damaged one."""
        for name in (key, f"{key}.{RESTORED}"):
            try:
                return msgspec.json.decode(self._read(name).removeprefix(_NOTE_PREFIX), type=Note)
            except FileNotFoundError:
                continue
            except (ValueError, msgspec.MsgspecError):
                break
        return None

    def put(self, key: str, note: Note, parent: int, name: bytes) -> os.stat_result | None:
        """Move a thing in, and look at what has arrived. Call it under the lock, for a key that has no thing."""
        text = _NOTE_PREFIX + msgspec.json.encode(note)
        try:
            try:
                self._write(key, text)
            except FileExistsError:  # an earlier attempt came no further
                os.unlink(key, dir_fd=self.descriptor)
                self._write(key, text)
            move(parent, name, self.descriptor, thing_name(key, note).encode())
        except OSError:
            with contextlib.suppress(OSError):
                self.drop_note(key)
            raise
        return self.look(thing_name(key, note))

    def set_aside(self, key: str, note: Note) -> None:
        """Free a key. Its thing stays until its time, under a key that no cleanup has. Call it under the lock."""
        other = key[:2] + secrets.token_hex(15)
        for part in (note.due_ms, PURGING):
            if self.look(f"{key}.{part}") is not None:
                self._write(other, _NOTE_PREFIX + msgspec.json.encode(note))
                if self.is_spoiled(key):
                    self._spoil(other)
                rename_no_replace(self.descriptor, f"{key}.{part}".encode(), f"{other}.{part}".encode())
        self.drop_note(key, restored_too=True)

    def drop_note(self, key: str, *, restored_too: bool = False) -> None:
        """Remove a key's note, unless its thing is still here. Call it under the lock."""
        note = self.note(key)
        if note is not None and (self.look(thing_name(key, note)) or self.look(f"{key}.{PURGING}")):
            return
        for name in (key, f"{key}.{RESTORED}") if restored_too else (key,):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(name, dir_fd=self.descriptor)

    def purge(
        self, name: str, may_proceed: Callable[[], bool] = lambda: True, on_removed: OnRemoved = lambda _: None
    ) -> bool:
        """Delete the thing with this name, and its note. False if it was restored or purged meanwhile.

        Also raises what `empty_tree` raises. No restore then takes what is left of a folder for the whole.
        """
        key = name.partition(".")[0]
        status = self.begin_purge(name, on_removed)
        if status is None or not stat.S_ISDIR(status.st_mode):
            return status is not None
        remains = name if self.look(name) is not None else f"{key}.{PURGING}"
        with contextlib.suppress(FileNotFoundError):  # another process has finished it
            device = device_of(os.fstat(self.descriptor))
            try:
                empty_tree(self.descriptor, remains.encode(), status.st_ino, device, may_proceed, on_removed)
            except PermissionError as error:
                problem = with_trash_advice(str(error.strerror), f"{path_of(self.descriptor)}/{remains}")
                raise PermissionError(error.errno, problem) from error
            os.rmdir(remains, dir_fd=self.descriptor)
        if self.look(remains) or self.look(f"{key}.{PURGING}"):
            raise FenceBusyError("another process is still purging it")
        with self.locked():
            self.drop_note(key)
        return True

    def begin_purge(self, name: str, on_removed: OnRemoved) -> os.stat_result | None:
        """Delete a file, or mark a folder as partly purged. Return what was there."""
        key = name.partition(".")[0]
        with self.locked():
            status = self.look(name)
            if status is not None and not stat.S_ISDIR(status.st_mode):
                os.unlink(name, dir_fd=self.descriptor)
                on_removed(status)
                self.drop_note(key)
            elif status is not None and not name.endswith(PURGING):
                try:
                    rename_no_replace(self.descriptor, name.encode(), f"{key}.{PURGING}".encode())
                except OSError as error:
                    if error.errno not in NO_ROOM:
                        raise
                    self._spoil(key)
        return status

    def _spoil(self, key: str) -> None:
        for name in (key, f"{key}.{RESTORED}"):
            with contextlib.suppress(FileNotFoundError):
                os.utime(name, (SPOILED_S, SPOILED_S), dir_fd=self.descriptor, follow_symlinks=False)

    def _write(self, name: str, text: bytes) -> None:
        try:
            os.symlink(text, name, dir_fd=self.descriptor)
        except OSError as error:
            if error.errno not in _NO_LINK:  # XFS takes links of 1,023 bytes, and some file systems none
                raise
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | _FILE_FLAGS
            with os.fdopen(os.open(name, flags, 0o600, dir_fd=self.descriptor), "wb") as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())

    def _read(self, name: str) -> bytes:
        try:
            return os.readlink(name.encode(), dir_fd=self.descriptor)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
        with closing(os.open(name, os.O_RDONLY | _FILE_FLAGS, dir_fd=self.descriptor)) as file:
            return os.read(file, NOTE_BYTES_MAX)


def thing_path(root: str, name: str) -> str:
    return f"{root}/{TRASH}/{name[:2]}/{name}"


def thing_name(key: str, note: Note) -> str:
    return f"{key}.{note.due_ms}"


def move(source: int, old: bytes, destination: int, new: bytes, *, by_link: bool = False) -> None:
    """Move a thing to another folder, and replace nothing. `by_link` is as for `rename_no_replace`."""
    try:
        rename_no_replace(source, old, new, into=destination, by_link=by_link)
    except PermissionError:
        status = look(source, old)
        if status is None or not stat.S_ISDIR(status.st_mode) or status.st_mode & stat.S_IWUSR:
            raise
        # Moving a folder rewrites its `..`, so a read-only one must be writable for a moment, if it is this user's.
        with closing(open_directory(source, old)) as folder:
            itself = Path(f"/proc/self/fd/{folder}")
            itself.chmod(stat.S_IMODE(status.st_mode) | stat.S_IWUSR)
            try:
                rename_no_replace(source, old, new, into=destination)
            finally:
                itself.chmod(stat.S_IMODE(status.st_mode))


def _hand_over(lock: int, owner: int) -> None:
    """Give a lock that root may just have created to the trash's owner. A hard link to another file is none."""
    status = os.fstat(lock)
    if status.st_uid != owner and status.st_size == 0 and status.st_nlink == 1 and path_of(lock).endswith("/lock"):
        os.fchown(lock, owner, -1)
