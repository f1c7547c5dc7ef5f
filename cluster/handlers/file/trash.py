"""The trash of a root: its layout on disk, and the operations that add and remove entries.

    ROOT/.garbagetruck-trash/      mode 0700
      clock                        see `RunningClock`
      3f/                          a *shard*: the entries whose idempotency key begins with these two characters
        lock
        KEY                        the *note*: metadata such as the original path; renamed to KEY.restored on a restore
        KEY.DUE                    the trashed file or folder; a folder is renamed to KEY.purging before it is emptied

Invariants:

- A file is in the trash exactly while KEY.DUE exists. One rename moves it in, and one rename moves it out.
- The note is written before the file arrives, and removed after the file has left. The note is stored as a symbolic
  link, because file systems journal links in order with renames, whereas a file's content would need an fsync.
- A purge needs no free space. If there is no room to rename a folder, the mtime of its note is set to
  `PARTLY_PURGED_MTIME_S`, and the folder is emptied in place.
- Notes and entries change under their shard's lock, so nodes and commands can work concurrently. The exception is a
  folder that is marked as being purged, which is emptied and removed without the lock.
- No symbolic link is followed, and no folder of another user is trusted.

All functions block.
This module does not deal with the cluster's claims on cleanups, and does not decide when an entry is purged.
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

from garbagetruck.base import pods
from garbagetruck.base.platforms import IS_LINUX
from garbagetruck.base.privileged import open_regular_file
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.fence import FenceBusyError, LockHeldError, try_lock
from garbagetruck.cluster.handlers.file.permissions import add_trash_permission_advice
from garbagetruck.cluster.handlers.file.walk import (
    NO_ROOM,
    OnRemoved,
    closing,
    device_of,
    empty_tree,
    lstat_at,
    open_directory,
    read_descriptor_path,
    rename_no_replace,
)

TRASH = f"{RESERVED_PREFIX}trash"
RESTORED = "restored"
PURGING = "purging"
NAME = re.compile(r"(?P<key>[0-9a-f]{32})(?:\.(?P<part>[0-9]{1,18}|restored|purging))?")
"""Matches the names of trashed files and their notes (metadata) within a shard of the trash."""
NOTE_BYTES_MAX = 65_536
PARTLY_PURGED_MTIME_S = 1_000_000_000
"""A special mtime which, on a trash entry's metadata file, means that the trashed folder is partly purged.

It is used when the disk is too full to mark the folder by renaming it. The value is a time in 2001, which any file
system can store, and to which no tool resets timestamps.
"""
LOCK_POLL_S = 0.001
LOCK_WAIT_S = 0.02
"""How long a node waits for the lock of a trash subfolder (shard), which is normally held for a few system calls."""

_SHARD = re.compile(r"[0-9a-f]{2}")
_NOTE_PREFIX = b"note/"
"""The text that precedes a trash entry's metadata, which is stored as the target of a symbolic link.

No folder `note/` exists, so a tool that follows the link finds nothing, whatever the metadata contains.
"""
_NO_LINK = frozenset({errno.ENAMETOOLONG, errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS})
_FILE_FLAGS = os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK if IS_LINUX else 0


class UntrustedTrashError(OSError):
    """Raised when the trash is a symbolic link, a file, a mount point or another user's folder."""


class Note(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The metadata of a trashed file or folder. It is stored as JSON, so fields may only be added, with defaults."""

    path: str
    """The original path, relative to the root."""
    namespace: str
    resource: str
    token: int
    trashed_ms: int
    until_ms: int
    """The time until which the entry is promised to stay in the trash, in milliseconds since 1970."""
    due_ms: int
    """When the entry may be purged, on the trash's own clock (`RunningClock`), which is not the wall clock."""
    fingerprint: bytes
    parents: tuple[tuple[int, int, int], ...]
    """The mode, owner and group of each original parent folder below the root, outermost first."""
    is_undo: bool = False
    """True if a place relies on this entry (I19). Only an erasure or `trash purge` then removes it early."""


def has_note(root: int, key: str, owner: int | None) -> bool:
    """Return True if the trash may contain a note (an entry's metadata) for this idempotency key.

    No lock is needed, although restoring an entry renames its note from `KEY` to `KEY.restored`. The two names are
    checked in that same order, so a concurrent rename cannot hide the note.
    """
    try:
        with (
            closing(open_directory(root, TRASH.encode())) as top,
            closing(open_directory(top, key[:2].encode())) as shard,
        ):
            return (
                lstat_at(shard, key.encode()) is not None or lstat_at(shard, f"{key}.{RESTORED}".encode()) is not None
            )
    except OSError as error:
        is_missing = error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EXDEV)
        if is_missing or (error.errno == errno.EACCES and _is_foreign_trash(root, key, owner)):
            return False  # The trash is missing or untrusted, so the handler cannot have moved the file there.
        raise


def _is_foreign_trash(root: int, key: str, owner: int | None) -> bool:
    """Return True if the trash, or its subfolder for `key`, is not a folder that belongs to `owner`.

    Raises `OSError` if the trash belongs to `owner` but cannot be entered.
    """
    owner = os.geteuid() if owner is None else owner
    device = device_of(os.fstat(root))
    statuses = (lstat_at(root, each.encode()) for each in (TRASH, f"{TRASH}/{key[:2]}"))
    return any(each is None or _explain_if_untrusted(each, owner, device) for each in statuses)


class Trash:
    """An open trash folder. Its methods raise `OSError`."""

    def __init__(self, descriptor: int, owner: int, lock_wait_s: float) -> None:
        self.descriptor = descriptor
        self._owner = owner
        self._lock_wait_s = lock_wait_s

    def shards(self) -> list[str]:
        """Return the sorted names of the trash's shards, the subfolders that hold its entries."""
        return sorted(filter(_SHARD.fullmatch, os.listdir(self.descriptor)))  # noqa: PTH208 - by descriptor

    @contextlib.contextmanager
    def shard(self, key: str, *, create: bool = False) -> Iterator[Shard]:
        """Open the shard (subfolder) for `key`, which is an idempotency key, an entry's name or a shard's name."""
        with _open_private_folder(self.descriptor, key[:2], self._owner, create=create) as folder:
            yield Shard(folder, self._owner, self._lock_wait_s)

    def remove_if_empty(self, name: str) -> None:
        """Remove a subfolder of the trash if it contains only its lock file, which frees two inodes.

        Errors are ignored, and a subfolder that is locked is left alone.
        """
        with contextlib.suppress(OSError, FenceBusyError):
            with self.shard(name) as shard:
                if shard.contains_only_lock_file():
                    with shard.locked():
                        if shard.contains_only_lock_file():
                            os.unlink("lock", dir_fd=shard.descriptor)
            os.rmdir(name, dir_fd=self.descriptor)


@contextlib.contextmanager
def open_trash(
    root: int, *, create: bool = False, owner: int | None = None, lock_wait_s: float = LOCK_WAIT_S
) -> Iterator[Trash]:
    """Open the trash in the open folder `root`. The trash must belong to `owner`, which defaults to this user.

    Raises `FileNotFoundError` if there is no trash, `UntrustedTrashError`, or another `OSError`.
    """
    owner = os.geteuid() if owner is None else owner
    with _open_private_folder(root, TRASH, owner, create=create) as folder:
        yield Trash(folder, owner, lock_wait_s)


def find_trash_problem(root: str, owner: int | None = None) -> str | None:
    """Return why the existing trash of a root cannot be used, or None.

    The trash must belong to `owner`, which defaults to this user.
    """
    owner = os.geteuid() if owner is None else owner
    with contextlib.suppress(OSError):
        if problem := _explain_if_untrusted(Path(root, TRASH).lstat(), owner, device_of(Path(root).stat())):
            return _format_untrusted_error(f"{root}/{TRASH}", problem)
    return None


def _explain_if_untrusted(status: os.stat_result, owner: int, device: int) -> str | None:
    """Return why a folder with this status cannot be trusted as part of the trash, or None if it can."""
    if not stat.S_ISDIR(status.st_mode):
        return "is a link or a file"
    if status.st_uid != owner:
        return f"belongs to user {status.st_uid}, not to user {owner}"
    return "is a mount point" if device_of(status) != device else None


def _format_untrusted_error(name: str, problem: str) -> str:
    remedy = pods.choose_remedy(
        "run every node of this root under one user id",
        in_pod="give every pod that cleans this root that `runAsUser`, or change it with the chart's `previousUser`",
    )
    return f"{name} {problem}, so it is not used as a trash; {remedy}; if no node created this path, move it away"


@contextlib.contextmanager
def _open_private_folder(above: int, name: str, owner: int, *, create: bool) -> Iterator[int]:
    """Open a folder of the trash, check that it belongs to `owner`, and make it private if it is not."""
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
        found = lstat_at(above, name.encode())
        if found is not None and (problem := _explain_if_untrusted(found, owner, device_of(os.fstat(above)))):
            raise UntrustedTrashError(error.errno, _format_untrusted_error(name, problem)) from error
        raise
    with closing(descriptor):
        status = os.fstat(descriptor)
        if problem := _explain_if_untrusted(status, owner, device_of(status)):
            raise UntrustedTrashError(errno.EPERM, _format_untrusted_error(name, problem))
        if status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):  # `chmod -R` or a pod's `fsGroup` may have opened it up.
            with contextlib.suppress(OSError):  # A trash on a read-only mount must still be listable.
                os.fchmod(descriptor, stat.S_IRWXU)
        yield descriptor


class Shard:
    """An open shard: one subfolder of the trash, with its own lock.

    Its methods raise `OSError`. Methods that take the lock also raise `FenceBusyError`.
    """

    def __init__(self, descriptor: int, owner: int, lock_wait_s: float) -> None:
        self.descriptor = descriptor
        self._owner = owner
        self._lock_wait_s = lock_wait_s

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock of this subfolder of the trash during the block.

        Raises `FenceBusyError` if the lock stays busy, or if the subfolder has just been removed.
        """
        with closing(open_regular_file("lock", os.O_RDWR | os.O_CREAT, dir_fd=self.descriptor)) as lock:
            if os.geteuid() == 0 and self._owner != 0:
                _chown_lock_file(lock, self._owner)
            until_s = time.monotonic() + self._lock_wait_s
            opened = os.fstat(lock)
            while not try_lock(lock, opened.st_dev):
                if time.monotonic() >= until_s:
                    raise LockHeldError(read_descriptor_path(lock))
                time.sleep(LOCK_POLL_S)
            current = self.lstat("lock")
            if current is None or current.st_ino != opened.st_ino:
                raise FenceBusyError(f"an empty folder in {TRASH} has just been removed")
            yield

    def contains_only_lock_file(self) -> bool:
        with os.scandir(self.descriptor) as entries:
            return [each.name for each in islice(entries, 2)] == ["lock"]

    def is_partly_purged(self, key: str) -> bool:
        """Return True if the trashed folder with this key is being purged under its unchanged name.

        Normally a folder is renamed before it is purged.
        """
        found = self.lstat(key) or self.lstat(f"{key}.{RESTORED}")
        return found is not None and found.st_mtime == PARTLY_PURGED_MTIME_S

    def list_names(self) -> list[str]:
        return os.listdir(self.descriptor)  # noqa: PTH208 - by descriptor

    def lstat(self, name: str) -> os.stat_result | None:
        return lstat_at(self.descriptor, name.encode())

    def read_note(self, key: str) -> Note | None:
        """Return the metadata stored for `key`, or None if it is missing or damaged."""
        for name in (key, f"{key}.{RESTORED}"):
            try:
                return msgspec.json.decode(self._read_note_bytes(name).removeprefix(_NOTE_PREFIX), type=Note)
            except FileNotFoundError:
                continue
            except ValueError, msgspec.MsgspecError:
                break
        return None

    def put(self, key: str, note: Note, parent: int, name: bytes) -> os.stat_result | None:
        """Move the file `name` from `parent` into this subfolder of the trash, and return its new `stat` result.

        Call this with the subfolder's lock held, and only for a key that has no trashed file yet.
        """
        text = _NOTE_PREFIX + msgspec.json.encode(note)
        try:
            try:
                self._write_note(key, text)
            except FileExistsError:  # An earlier attempt wrote the metadata, but did not move the file.
                os.unlink(key, dir_fd=self.descriptor)
                self._write_note(key, text)
            move(parent, name, self.descriptor, trash_entry_name(key, note).encode())
        except OSError:
            with contextlib.suppress(OSError):
                self.remove_unused_metadata(key)
            raise
        return self.lstat(trash_entry_name(key, note))

    def move_to_random_key(self, key: str, note: Note) -> None:
        """Move an entry to a new random key, so that `key` can be used again. Call this under the shard's lock.

        The entry stays in the trash until it is due.
        """
        other = key[:2] + secrets.token_hex(15)
        for part in (note.due_ms, PURGING):
            if self.lstat(f"{key}.{part}") is not None:
                self._write_note(other, _NOTE_PREFIX + msgspec.json.encode(note))
                if self.is_partly_purged(key):
                    self._mark_partly_purged(other)
                rename_no_replace(self.descriptor, f"{key}.{part}".encode(), f"{other}.{part}".encode())
        self.remove_unused_metadata(key, restored_too=True)

    def remove_unused_metadata(self, key: str, *, restored_too: bool = False) -> None:
        """Remove the metadata for `key`, unless the trashed file exists. The subfolder's lock must be held."""
        note = self.read_note(key)
        if note is not None and (self.lstat(trash_entry_name(key, note)) or self.lstat(f"{key}.{PURGING}")):
            return
        names = (key, f"{key}.{RESTORED}") if restored_too else (key,)
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(name, dir_fd=self.descriptor)

    def purge(
        self, name: str, may_proceed: Callable[[], bool] = lambda: True, on_removed: OnRemoved = lambda _: None
    ) -> bool:
        """Permanently delete the entry `name` and its metadata. Returns False if it was already restored or purged.

        Errors from `empty_tree` are propagated. A folder is marked as partly purged before it is emptied, so that after
        such an error, a restore does not mistake the remains for the whole folder.
        """
        key = name.partition(".")[0]
        status = self.begin_purge(name, on_removed)
        if status is None or not stat.S_ISDIR(status.st_mode):
            return status is not None
        remains = name if self.lstat(name) is not None else f"{key}.{PURGING}"
        with contextlib.suppress(FileNotFoundError):  # Another process may have finished the purge.
            device = device_of(os.fstat(self.descriptor))
            try:
                empty_tree(self.descriptor, remains.encode(), status.st_ino, device, may_proceed, on_removed=on_removed)
            except PermissionError as error:
                problem = add_trash_permission_advice(
                    str(error.strerror), f"{read_descriptor_path(self.descriptor)}/{remains}"
                )
                raise PermissionError(error.errno, problem) from error
            os.rmdir(remains, dir_fd=self.descriptor)
        if self.lstat(remains) or self.lstat(f"{key}.{PURGING}"):
            raise FenceBusyError("another process is still purging this trash entry")
        with self.locked():
            self.remove_unused_metadata(key)
        return True

    def begin_purge(self, name: str, on_removed: OnRemoved) -> os.stat_result | None:
        """Delete a trashed file, or mark a trashed folder as partly purged.

        Returns the entry's status from before the change, or None if the entry does not exist.
        """
        key = name.partition(".")[0]
        with self.locked():
            status = self.lstat(name)
            if status is not None and not stat.S_ISDIR(status.st_mode):
                os.unlink(name, dir_fd=self.descriptor)
                on_removed(status)
                self.remove_unused_metadata(key)
            elif status is not None and not name.endswith(PURGING):
                try:
                    rename_no_replace(self.descriptor, name.encode(), f"{key}.{PURGING}".encode())
                except OSError as error:
                    if error.errno not in NO_ROOM:
                        raise
                    self._mark_partly_purged(key)
        return status

    def _mark_partly_purged(self, key: str) -> None:
        for name in (key, f"{key}.{RESTORED}"):
            with contextlib.suppress(FileNotFoundError):
                os.utime(
                    name, (PARTLY_PURGED_MTIME_S, PARTLY_PURGED_MTIME_S), dir_fd=self.descriptor, follow_symlinks=False
                )

    def _write_note(self, name: str, text: bytes) -> None:
        """Store a trash entry's metadata as the target of a symbolic link, or in a file if no link can be created."""
        try:
            os.symlink(text, name, dir_fd=self.descriptor)
        except OSError as error:
            if error.errno not in _NO_LINK:  # XFS limits links to 1,023 bytes, and some file systems have no links.
                raise
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | _FILE_FLAGS
            with os.fdopen(os.open(name, flags, 0o600, dir_fd=self.descriptor), "wb") as file:
                file.write(text)
                file.flush()
                os.fsync(file.fileno())

    def _read_note_bytes(self, name: str) -> bytes:
        try:
            return os.readlink(name.encode(), dir_fd=self.descriptor)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
        with closing(os.open(name, os.O_RDONLY | _FILE_FLAGS, dir_fd=self.descriptor)) as file:
            return os.read(file, NOTE_BYTES_MAX)


def trash_entry_path(root: str, name: str) -> str:
    """Return the absolute path of the trash entry `name` in the root at the path `root`."""
    return f"{root}/{TRASH}/{name[:2]}/{name}"


def trash_entry_name(key: str, note: Note) -> str:
    """Return the name under which a file is stored in the trash: its key, a dot, and its due time."""
    return f"{key}.{note.due_ms}"


def move(source: int, old: bytes, destination: int, new: bytes, *, by_link: bool = False) -> None:
    """Move a file or folder between two open folders, without overwriting anything.

    `by_link` allows the move to use a hard link (see `rename_no_replace`). Set it only if nobody else can replace
    `old`.
    """
    try:
        rename_no_replace(source, old, new, into=destination, by_link=by_link)
    except PermissionError:
        status = lstat_at(source, old)
        if status is None or not stat.S_ISDIR(status.st_mode) or status.st_mode & stat.S_IWUSR:
            raise
        # Moving a folder rewrites its `..` entry, so make a read-only folder writable briefly. Only its owner can.
        with closing(open_directory(source, old)) as folder:
            itself = Path(f"/proc/self/fd/{folder}")
            itself.chmod(stat.S_IMODE(status.st_mode) | stat.S_IWUSR)
            try:
                rename_no_replace(source, old, new, into=destination)
            finally:
                itself.chmod(stat.S_IMODE(status.st_mode))


def _chown_lock_file(lock: int, owner: int) -> None:
    """Change the owner of a lock file, which the superuser may just have created, to the trash's owner.

    The checks make sure that the file is really a lock file, and not a hard link to some other file.
    """
    status = os.fstat(lock)
    if (
        status.st_uid != owner
        and status.st_size == 0
        and status.st_nlink == 1
        and read_descriptor_path(lock).endswith("/lock")
    ):
        os.fchown(lock, owner, -1)
