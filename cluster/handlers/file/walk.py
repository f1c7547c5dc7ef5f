"""Descriptor-based file system access below a root: opening folders, identifying files, renaming, and emptying.

Invariants:

- No operation follows a symbolic link below the root.
- No operation leaves the root's device. If the kernel has `openat2`, none leaves the root's mount either.
- A folder that was checked is then used through its descriptor, so replacing its path has no effect.
- On NFS, the client's cache is bypassed for each folder in a path, and for each file that is found.
- Every descriptor is closed.

This module does not deal with the cluster's claims on cleanups, or with fencing tokens.
"""

import contextlib
import ctypes
import errno
import functools
import hashlib
import os
import re
import stat
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from pathlib import Path
from typing import Self

from garbagetruck.base import pods
from garbagetruck.base.files import path_exists
from garbagetruck.base.nfs import is_nfs, refresh_cached_name, refresh_cached_path
from garbagetruck.base.platforms import IS_LINUX, O_PATH
from garbagetruck.base.privileged import is_root, pin_folder
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.paths import Root
from garbagetruck.cluster.handlers.interface import ObservationError
from garbagetruck.cluster.handlers.problems import HandlerProblemError

# -- System calls that Python lacks ------------------------------------------------------------------------------------
# This section wraps `renameat2` with `RENAME_NOREPLACE` (Linux 3.15, glibc 2.28) and `openat2` with `RESOLVE_NO_XDEV`
# (Linux 5.6). Each has a fallback for a kernel, seccomp filter or file system that refuses it:
#
# - `rename_no_replace` checks that the new name is free, then renames. A file created in between is overwritten. Only
#   the handler uses the reserved names, under its lock, so this brief race matters only when a rename is undone, or a
#   trash entry is restored.
# - `open_directory` opens without `RESOLVE_NO_XDEV`. A different device is still detected by its number, but a bind
#   mount of the same device is not.

_RENAME_NOREPLACE = 1
_SYSCALL_OPENAT2 = 437  # This system call has the same number on all common architectures.
_RESOLVE_NO_XDEV = 0x01
_RESOLVE_NO_MAGICLINKS = 0x02
_RESOLVE_NO_SYMLINKS = 0x04
_RESOLVE_BENEATH = 0x08
_UNSUPPORTED = frozenset({errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP})

_AT_FDCWD = -100
_DIRECTORY_FLAGS = os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC if IS_LINUX else 0
_OPEN_HOW = struct.Struct("=QQQ")
"""The layout of `struct open_how` for openat2(2): flags, mode and resolve."""


@functools.cache
def _load_libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


@functools.cache
def _renameat2() -> Callable[..., int] | None:
    call: Callable[..., int] | None = getattr(_load_libc(), "renameat2", None)
    return call


def rename_no_replace(
    directory: int, old: bytes, new: bytes, *, into: int | None = None, by_link: bool = False
) -> None:
    """Rename `old` to `new` without overwriting. Raises `FileExistsError` or `FileNotFoundError`.

    Both names are single segments in the open folder `directory`. If the descriptor `into` is given, `new` is in that
    folder instead.

    On systems without `RENAME_NOREPLACE`, `by_link` allows a fallback to link and unlink, which cannot overwrite
    anything. Set it only if nobody else can replace `old`.
    """
    into = directory if into is None else into
    call = _renameat2()
    if call is not None:
        if call(directory, old, into, new, _RENAME_NOREPLACE) == 0:
            return
        number = ctypes.get_errno()
        if number not in _UNSUPPORTED:
            raise OSError(number, os.strerror(number), old, None, new)
    if by_link:
        try:
            os.link(old, new, src_dir_fd=directory, dst_dir_fd=into, follow_symlinks=False)
        except OSError as error:  # Linking fails for a folder, and on file systems without hard links.
            if not isinstance(error, PermissionError) and error.errno not in _UNSUPPORTED:
                raise
        else:
            os.unlink(old, dir_fd=directory)
            return
    if lstat_at(into, new) is not None:
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), old, None, new)
    os.rename(old, new, src_dir_fd=directory, dst_dir_fd=into)


@functools.cache
def has_openat2() -> bool:
    """Return True if this process can call openat2. Older kernels lack it, and a seccomp filter may forbid it."""
    descriptor = _openat2(_AT_FDCWD, b".", O_PATH | _DIRECTORY_FLAGS)
    if descriptor < 0:
        return False
    os.close(descriptor)
    return True


def _openat2(directory: int, name: bytes, flags: int) -> int:
    how = _OPEN_HOW.pack(flags, 0, _RESOLVE_NO_XDEV | _RESOLVE_NO_MAGICLINKS | _RESOLVE_NO_SYMLINKS | _RESOLVE_BENEATH)
    descriptor: int = _load_libc().syscall(_SYSCALL_OPENAT2, directory, name, how, len(how))
    return descriptor


def open_directory(directory: int, name: bytes, *, to_list: bool = False) -> int:
    """Open the subdirectory `name` of `directory`, and return a descriptor that the caller must close.

    Without `to_list`, the descriptor can only be used for path lookups, which needs no read permission. Raises
    `FileNotFoundError`, `NotADirectoryError` (also for a symbolic link), or `OSError` with `EXDEV` for a mount point.
    A mount point is detected only if the kernel has `openat2`.
    """
    flags = _DIRECTORY_FLAGS | (os.O_RDONLY if to_list else O_PATH)
    if not has_openat2():
        return os.open(name, flags, dir_fd=directory)
    descriptor = _openat2(directory, name, flags)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), name)
    return descriptor


# -- Identities and fingerprints ---------------------------------------------------------------------------------------

FINGERPRINT_BYTES = 8
_UNCHANGED_BY_RENAME = attrgetter("st_dev", "st_ino", "st_size", "st_mtime_ns")
_TYPES = {
    stat.S_IFREG: "file",
    stat.S_IFDIR: "directory",
    stat.S_IFLNK: "symbolic link",
    stat.S_IFIFO: "pipe",
    stat.S_IFSOCK: "socket",
    stat.S_IFBLK: "block device",
    stat.S_IFCHR: "character device",
}


def describe_file_type(status: os.stat_result) -> str:
    return _TYPES.get(stat.S_IFMT(status.st_mode), "unknown")


def identity(status: os.stat_result, ctime_ns: int | None = None) -> str:
    """Return a string that identifies this version of a file: `device:inode:size:mtime_ns:ctime_ns:type`.

    A claim records this string, so that the cleanup spares a file that was replaced later. The inode, size and mtime
    would not be enough, because inodes are reused and a copy can keep the size and mtime. The ctime closes that gap,
    because nobody can set it.
    """
    ctime_ns = status.st_ctime_ns if ctime_ns is None else ctime_ns
    return (
        f"{status.st_dev}:{status.st_ino}:{status.st_size}:{status.st_mtime_ns}:{ctime_ns}:{describe_file_type(status)}"
    )


def is_file_identity(identity: str) -> bool:
    """Return True if an identity string describes a regular file."""
    return identity.endswith(":file")


def is_folder_identity(identity: str) -> bool:
    """Return True if an identity string describes a directory."""
    return identity.endswith(":directory")


def is_same_after_rename(before: os.stat_result, after: os.stat_result) -> bool:
    """Return True if two statuses describe the same unmodified file. This ignores the ctime, which a rename changes."""
    return _UNCHANGED_BY_RENAME(before) == _UNCHANGED_BY_RENAME(after) and stat.S_IFMT(before.st_mode) == stat.S_IFMT(
        after.st_mode
    )


def fingerprint(status: os.stat_result, device: int = 0) -> bytes:
    """Return a short hash by which a later attempt can recognize the file or directory that an earlier attempt renamed.

    For a directory only the inode is hashed, because emptying a directory changes its size and mtime.

    `device` is normally left at 0, because device numbers differ between machines that share a disk. Pass it only to
    match the fingerprints of version 0.1, which included the device number.
    """
    content = "" if stat.S_ISDIR(status.st_mode) else f"{status.st_size}, {status.st_mtime_ns}, "
    # Other versions compare against the stored hash, so this format must not change.
    text = f"({device}, {status.st_ino}, {content}'{describe_file_type(status)}')"
    return hashlib.blake2b(text.encode(), digest_size=FINGERPRINT_BYTES).digest()


# -- Opening and emptying folders --------------------------------------------------------------------------------------

LISTED_MAX = 10_000
"""The maximum number of subfolder names to keep in memory while a folder is emptied.

Once those subfolders have been removed, the folder is listed again.
"""
SHOWN_CHARACTERS_MAX = 120
"""The maximum length of a path in an error message. Only the end of a longer path is shown."""

LABELS_PREFIX = f"{RESERVED_PREFIX}left-".encode()
"""The name prefix of the folders that label remnants (remnants.py).

They are removed after their neighbours, and not after a failure, so that a remnant that stays keeps its label.
"""

NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT})
_STILL_OPEN = re.compile(rb"\.(nfs|fuse_hidden)[0-9a-f]{16,}")
"""Matches the names under which NFS and FUSE keep a file that was deleted while it is still open.

NFS refuses to unlink such a file, and FUSE only renames it to another such name.
"""

RootIdentity = tuple[int, int]
"""The device and inode numbers of a root folder."""
OnRemoved = Callable[[os.stat_result], None]
"""A callback that is called after each removal, with the status that the removed entry had."""


class ForbiddenError(ObservationError):
    """Raised when the target, or a folder above it, must not be touched. A retry would not help."""

    def __init__(self, error: str) -> None:
        super().__init__(error, retryable=False, of_target=True)


class ForbiddenFolderError(ForbiddenError):
    """Raised when the target that must not be touched is a directory."""


class RootChangedError(ObservationError):
    """Raised when a root's path does not lead to the expected folder, or that folder cannot be used."""


class UnusableRootError(HandlerProblemError, RootChangedError):
    """Raised when a root has a known problem."""


class StoppedError(Exception):
    """Raised when an attempt must stop, because its time is up or this node has lost leadership."""


def device_of(status: os.stat_result) -> int:
    return status.st_dev


def read_root_device_and_inode(root: str | int) -> RootIdentity:
    """Return the device and inode of a root, given its path or descriptor. Raises `OSError`."""
    status = os.stat(root)  # noqa: PTH116 - it may be a descriptor
    return device_of(status), status.st_ino


class Folders:
    """Opens folders below a root, and caches the most recent one. Use it in one thread, as a context manager.

    Consecutive targets often share a folder, and opening the folder is half of the work. The cached folder may have
    been moved, so a caller that does not find its file there must reopen the folder and check again (see `fresh`).
    """

    __slots__ = ("_confirm", "_descriptor", "_expected", "_parents", "_root", "_top", "fresh")

    def __init__(self, root: Root, expected: RootIdentity, confirm: Callable[[int], None] | None = None) -> None:
        """Prepare to open folders below `root`, which must have the device and inode `expected`.

        If `confirm` is given, it is called with the open root before its first use, and may raise `RootChangedError`.
        """
        self._confirm = confirm
        self._root = root
        self._expected = expected
        self._parents: list[bytes] = []
        self._descriptor: int | None = None
        self._top: int | None = None
        self.fresh = False
        """True if the last call of `open_folder` opened its folder from the disk, and False if it used the cache."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear_cache()

    def is_cached(self, parents: list[bytes]) -> bool:
        """Return True if the folder with the path segments `parents` is already open in the cache."""
        return self._descriptor is not None and parents == self._parents

    def open_folder(self, parents: list[bytes]) -> int | None:
        """Return a descriptor of the folder that `parents` lead to from the root, or None if the folder does not exist.

        The descriptor is valid until the next call. Raises `RootChangedError`, `ForbiddenError` or `OSError`.
        """
        self.fresh = not self.is_cached(parents)
        if self.fresh:
            self.clear_cache()
            if is_nfs(self._expected[0]):
                refresh_cached_path(Path(self._root.configured, *map(os.fsdecode, parents)))
            self._descriptor = _open_below_root(self.root(), self._expected[0], parents)
            self._parents = parents
        return self._descriptor

    def root(self) -> int:
        """Return a descriptor of the root, which is valid until the cached folder is closed or replaced.

        Raises `RootChangedError` or `OSError`.
        """
        if self._top is None:
            self._top = _open_root(self._root, self._expected)
        if self._confirm is not None:
            self._confirm(self._top)
            self._confirm = None
        return self._top

    def clear_cache(self) -> None:
        """Close the cached folder and the root's descriptor."""
        descriptors = {self._descriptor, self._top}
        self._descriptor = None
        self._top = None
        for descriptor in descriptors:
            if descriptor is not None:
                os.close(descriptor)


def _open_root(root: Root, expected: RootIdentity) -> int:
    try:
        descriptor = os.open(root.real, O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise RootChangedError(f"the root {root.real} cannot be opened: {error.strerror}") from error
    try:
        _require_expected_root(descriptor, root, expected)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def _open_below_root(root: int, device: int, parents: list[bytes]) -> int | None:
    """Open the folder with the path segments `parents` below `root`, or return None if it does not exist.

    If `parents` is empty, `root` itself is returned.
    """
    if len(parents) > 1 and has_openat2():
        # Try the whole path in one call. The kernel refuses any link or mount point in it, and the loop below then
        # finds the segment that is responsible.
        with contextlib.suppress(OSError, ForbiddenError):
            if (folder := open_subfolder(root, b"/".join(parents), device)) is not None:
                return folder
    descriptor = root
    for name in parents:
        try:
            below = open_subfolder(descriptor, name, device)
        finally:
            if descriptor != root:
                os.close(descriptor)
        if below is None:
            return None
        descriptor = below
    return descriptor


def _require_expected_root(descriptor: int, root: Root, expected: RootIdentity) -> None:
    """Raise `RootChangedError` unless the open folder is the expected root, still at its configured path."""
    # The path that the kernel reports contains no links. If it equals the configured path, `realpath` can be skipped.
    has_no_links = root.configured == root.real and read_descriptor_path(descriptor) == root.real
    if read_root_device_and_inode(descriptor) != expected or not (
        has_no_links or os.path.realpath(root.configured) == root.real
    ):
        raise RootChangedError(f"the root is another folder now: {root.configured} has just changed")


def read_descriptor_path(descriptor: int) -> str:
    """Return the current path of an open descriptor, as the kernel reports it."""
    return os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115 - a Path costs more than the call


def has_moved(folder: int, real: Path) -> bool:
    """Return True if an open folder is no longer at the path `real`, for example because another NFS client moved it.

    The path that the local kernel reports for the descriptor does not show such a move.
    """
    refresh_cached_path(real)
    if real.resolve() != real or not path_exists(real):
        return True
    return not os.path.samestat(real.stat(), os.fstat(folder))


def open_subfolder(directory: int, name: bytes, device: int) -> int | None:
    """Open the subfolder `name` for path lookups, or return None if there is no such folder.

    Raises `ForbiddenError` if it is a symbolic link or a mount point.
    """
    try:
        below = open_directory(directory, name)
    except FileNotFoundError:
        return None
    except NotADirectoryError:
        found = lstat_at(directory, name)
        if found is not None and stat.S_ISLNK(found.st_mode):
            raise ForbiddenError(
                f"{_quote_name(name)} in the target's path is a symbolic link; links are never followed"
            ) from None
        return None  # `name` is a file, so no path below it exists.
    except OSError as error:
        if error.errno == errno.EXDEV:
            raise ForbiddenError(format_mount_error(name)) from None
        raise
    if device_of(os.fstat(below)) != device:
        os.close(below)
        raise ForbiddenError(format_mount_error(name))
    return below


def lstat_at(directory: int, name: bytes, *, refresh: bool = True) -> os.stat_result | None:
    """Return the `lstat` result of `name` in an open folder, or None if it does not exist.

    On NFS, the client's cache is bypassed unless `refresh` is False.
    """
    try:
        status = os.stat(name, dir_fd=directory, follow_symlinks=False)
        if not (refresh and is_nfs(status.st_dev)):
            return status
        refresh_cached_name(name, directory)
        return os.stat(name, dir_fd=directory, follow_symlinks=False)
    except FileNotFoundError:
        return None


def check_removable(status: os.stat_result, parent: int, name: bytes, device: int, *, directories: bool) -> None:
    """Raise `ForbiddenError` unless the target is a regular file, or is a directory and `directories` allows those.

    A link, pipe or socket may also be removed if it has a random temporary name (`DRAWN_NAME`). Such a name did not
    exist before its lease, so the holder's program must have created the entry. A mount point of another device is
    refused.
    """
    if device_of(status) != device and not _is_overlayfs_file(status, parent, name, device):
        error_type = ForbiddenFolderError if stat.S_ISDIR(status.st_mode) else ForbiddenError
        raise error_type(format_mount_error(name))
    if stat.S_ISDIR(status.st_mode):
        if not directories:
            remedy = (
                "to remove directories and their contents, set the handler's option `directories` to true, and retry"
            )
            message = f"{_quote_name(name)} is a directory, and this handler removes files only; {remedy}"
            raise ForbiddenFolderError(message)
    elif not (stat.S_ISREG(status.st_mode) or DRAWN_NAME.search(os.fsdecode(name))):
        raise ForbiddenError(
            f"{_quote_name(name)} is a {describe_file_type(status)}; only files and directories are removed"
        )


def _is_overlayfs_file(status: os.stat_result, parent: int, name: bytes, device: int) -> bool:
    """Return True if an entry's device differs from the root's only because it is a file on overlayfs.

    overlayfs reports the device of the underlying layer for a file. This returns False for a real mount point.
    """
    if os.major(device) != 0 or stat.S_ISDIR(status.st_mode):
        return False
    if not has_openat2():
        return True  # A mount point cannot be ruled out here, but the kernel would refuse to rename one anyway.
    descriptor = _openat2(parent, name, O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    if descriptor < 0:
        return ctypes.get_errno() != errno.EXDEV
    os.close(descriptor)
    return True


def find_subvolume(directory: str, device: int, should_continue: Callable[[], bool]) -> str | None:
    """Return a folder below `directory` that is on a different device, or None if none is found in time.

    This finds btrfs subvolumes, which the mount table does not list. The search ends when `should_continue` is False.
    """
    folders = [directory]
    while folders and should_continue():
        folder = folders.pop()
        with contextlib.suppress(OSError), pin_folder(folder) as held, os.scandir(held) as entries:
            for entry in entries:
                if not entry.is_dir(follow_symlinks=False):
                    continue
                if device_of(entry.stat(follow_symlinks=False)) != device:
                    return f"{folder}/{entry.name}"
                folders.append(f"{folder}/{entry.name}")
    return None


def empty_tree(
    directory: int,
    name: bytes,
    inode: int,
    device: int,
    may_proceed: Callable[[], bool],
    *,
    on_removed: OnRemoved,
    within: str = "",
) -> None:
    """Remove the contents of the directory `name`, but not the directory. Symbolic links are removed, not followed.

    Nothing is removed unless the directory has the given `inode`. `may_proceed` is called before each removal, and
    `on_removed` after it. An entry that cannot be removed is skipped, and an `OSError` at the end names the first such
    entry. Also raises `StoppedError` and `ForbiddenError`. Nothing is rolled back after an error.

    When running as the superuser, the removal stops if a user moves the folder that is being emptied to a place outside
    `within`. `within` is a path without symbolic links, and defaults to the path of `directory`.
    """
    with _enter_subfolder(directory, name, device) as top:
        if os.fstat(top).st_ino == inode:
            required_prefix = f"{within or read_descriptor_path(directory)}/" if is_root() else ""
            _TreeRemover(device, may_proceed, on_removed, required_prefix).run(top)


@dataclass(slots=True)
class Descent:
    """Counts the steps that a time slice of `empty_tree` takes before its first removal.

    Each slice begins at the top of the tree, and so repeats those steps. A slice should therefore go on until it has
    removed as many entries. Otherwise the time to empty a deep tree would grow with the square of its depth.
    """

    steps: int = 0
    removals: int = 0

    def record_step(self) -> None:
        """Record a call of `may_proceed`."""
        if not self.removals:
            self.steps += 1

    def record_removal(self) -> None:
        self.removals += 1

    def is_repaid(self) -> bool:
        return self.removals >= self.steps


@dataclass(slots=True)
class _Level:
    """The traversal state of one folder on the path from the top directory down to the folder being emptied."""

    name: bytes
    inode: int
    listed: bool = False
    """True once the folder has been listed completely."""
    subfolders: list[bytes] = field(default_factory=list)
    """The subfolders that have been listed, but not yet entered."""
    unremovable: set[bytes] = field(default_factory=set)
    """The subfolders that could not be removed."""


class _TreeRemover:
    """A depth-first traversal that removes the contents of one directory.

    Only the current folder is kept open, so any depth works. The traversal returns to a parent through `..`, and checks
    that it has reached the expected folder.
    """

    def __init__(self, device: int, may_proceed: Callable[[], bool], on_removed: OnRemoved, within: str) -> None:
        self._within = within
        self._device = device
        self._may_proceed = may_proceed
        self._on_removed = on_removed
        self._levels: list[_Level] = []
        self._current = -1
        self._first_error: OSError | None = None

    def run(self, top: int) -> None:
        self._current = _open_folder_for_emptying(top)
        try:
            self._levels.append(_Level(b"", os.fstat(top).st_ino))
            while True:
                level = self._levels[-1]
                if level.subfolders:
                    self._descend(level.subfolders.pop())
                elif not level.listed:
                    self._remove_files_and_list_subfolders(level)
                elif len(self._levels) > 1:
                    self._ascend()
                else:
                    break
        finally:
            os.close(self._current)
        if self._first_error is not None:
            raise self._first_error

    def _remove_files_and_list_subfolders(self, level: _Level) -> None:
        """Remove the files in the current folder, and add its subfolders to `level`."""
        with os.scandir(self._current) as entries:
            for entry in entries:
                name = os.fsencode(entry.name)
                if not entry.is_dir(follow_symlinks=False):
                    self._remove(name, os.unlink)
                    if _STILL_OPEN.fullmatch(name):
                        problem = (
                            f"{self._format_path(name)} was still open when it was deleted; let its program close it"
                        )
                        self._first_error = OSError(errno.EBUSY, problem)
                elif name not in level.unremovable:
                    position = 0 if name.startswith(LABELS_PREFIX) else len(level.subfolders)
                    level.subfolders.insert(position, name)
                    if len(level.subfolders) == LISTED_MAX:
                        return
        level.listed = True

    def _descend(self, name: bytes) -> None:
        if self._first_error is not None and name.startswith(LABELS_PREFIX):
            self._levels[-1].unremovable.add(name)
            return
        self._check_may_proceed()
        try:
            with _enter_subfolder(self._current, name, self._device) as below:
                self._set_current_folder(_open_folder_for_emptying(below))
        except OSError as error:
            self._remove_folder(name, error)  # An empty folder can be removed even if it cannot be opened.
        else:
            self._levels.append(_Level(name, os.fstat(self._current).st_ino))

    def _ascend(self) -> None:
        name = self._levels.pop().name
        self._set_current_folder(os.open("..", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=self._current))
        status = os.fstat(self._current)
        if (device_of(status), status.st_ino) != (self._device, self._levels[-1].inode):
            raise OSError(errno.EBUSY, f"{self._format_path(name)} was moved while it was being emptied")
        self._remove_folder(name)

    def _check_may_proceed(self) -> None:
        if not self._may_proceed():
            raise StoppedError
        with contextlib.suppress(OSError):  # The kernel cannot report a path that is longer than 4,095 bytes.
            if self._within and not read_descriptor_path(self._current).startswith(self._within):
                raise ForbiddenError("a folder was moved out of the root while it was being emptied")

    def _set_current_folder(self, descriptor: int) -> None:
        former = self._current
        self._current = descriptor
        os.close(former)

    def _remove_folder(self, name: bytes, cause: OSError | None = None) -> None:
        if not self._remove(name, os.rmdir, cause):
            self._levels[-1].unremovable.add(name)

    def _remove(self, name: bytes, remove: Callable[..., None], cause: OSError | None = None) -> bool:
        """Remove an entry of the current folder by calling `remove`, and return True if the entry is gone.

        The first failure is saved for `run` to raise. If `cause` is given, it is reported instead of the error from
        `remove`.
        """
        try:
            status = os.stat(name, dir_fd=self._current, follow_symlinks=False)
            self._check_may_proceed()
            remove(name, dir_fd=self._current)
        except FileNotFoundError:
            return True  # An earlier attempt that is still running may have removed the entry.
        except OSError as error:
            if self._first_error is None:
                cause = cause or error
                self._first_error = OSError(cause.errno, f"cannot remove {self._format_path(name)}: {cause.strerror}")
            return False
        if not _STILL_OPEN.fullmatch(name):
            self._on_removed(status)
        return True

    def _format_path(self, name: bytes) -> str:
        return _quote_name(b"/".join([*(level.name for level in self._levels[1:]), name]))


def _enter_subfolder(directory: int, name: bytes, device: int) -> contextlib.AbstractContextManager[int]:
    if is_nfs(device):
        refresh_cached_name(name, directory)
    descriptor = open_subfolder(directory, name, device)
    if descriptor is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    return closing(descriptor)


@contextlib.contextmanager
def closing(descriptor: int) -> Iterator[int]:
    """Yield a file descriptor, and close it when the block ends."""
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _open_folder_for_emptying(folder: int) -> int:
    """Open a folder for listing. If this user owns the folder but lacks permissions on it, grant them first."""
    status = os.fstat(folder)
    if status.st_mode & stat.S_IRWXU != stat.S_IRWXU:
        # `fchmod` does not accept an O_PATH descriptor, but the descriptor's path under /proc reaches the same folder.
        # The folder's owner is not checked first, because some file systems map user ids.
        with contextlib.suppress(PermissionError):
            Path(f"/proc/self/fd/{folder}").chmod(stat.S_IMODE(status.st_mode) | stat.S_IRWXU)
    return open_directory(folder, b".", to_list=True)


def format_mount_error(name: bytes) -> str:
    """Format the error for a path that is a mount point, or is on a different device than its root."""
    unmount = pods.choose_remedy("unmount it", in_pod="take it out of this pod's `volumeMounts`")
    remedy = f"a cleanup never enters another file system, so {unmount}, or remove it yourself if it is a subvolume"
    return f"{_quote_name(name)} is on a different device from its root, or is a mount point; {remedy}"


def _quote_name(name: bytes) -> str:
    text = os.fsdecode(name)
    return repr(text if len(text) <= SHOWN_CHARACTERS_MAX else f"...{text[-SHOWN_CHARACTERS_MAX:]}")
