"""File system access below a root, by descriptors only: open folders, identify files, rename, empty directories.

Invariants:

- No step follows a symbolic link.
- No step leaves the root's device, nor its mount where the kernel has `openat2`.
- A folder that was checked is used by its descriptor, so replacing its path has no effect.
- On NFS the server is asked for each folder on the way, and for each thing that is found.
- Every descriptor is closed.

Must not know: claims, tokens.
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

from garbagetruck.base.files import is_there
from garbagetruck.base.nfs import is_nfs, refresh_name, refresh_path
from garbagetruck.base.platforms import IS_LINUX, O_PATH
from garbagetruck.base.privileged import is_root, pinned
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.handlers.file.paths import Root
from garbagetruck.cluster.handlers.interface import ObservationError

# -- System calls that Python lacks ------------------------------------------------------------------------------------
# These are `renameat2` with `RENAME_NOREPLACE` (Linux 3.15, glibc 2.28) and `openat2` with `RESOLVE_NO_XDEV` (Linux
# 5.6). Each has a fallback for a kernel, seccomp filter or file system that refuses it:
#
# - `rename_no_replace` checks that the new name is free, then renames. A file created in between is overwritten. Only
#   the handler creates tombstones, under its lock, so this window of microseconds matters only for undoing a rename.
# - `open_directory` opens without `RESOLVE_NO_XDEV`. Another device is still detected by its number; a bind mount of
#   the same device is not.

_RENAME_NOREPLACE = 1
_SYSCALL_OPENAT2 = 437  # the same number on every architecture
_RESOLVE_NO_XDEV = 0x01
_RESOLVE_NO_MAGICLINKS = 0x02
_RESOLVE_NO_SYMLINKS = 0x04
_RESOLVE_BENEATH = 0x08
_UNSUPPORTED = frozenset({errno.ENOSYS, errno.EINVAL, errno.EOPNOTSUPP})

_AT_FDCWD = -100
_DIRECTORY_FLAGS = os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC if IS_LINUX else 0
_OPEN_HOW = struct.Struct("=QQQ")
"""`struct open_how` of openat2(2): flags, mode and resolve."""


@functools.cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


@functools.cache
def _renameat2() -> Callable[..., int] | None:
    call: Callable[..., int] | None = getattr(_libc(), "renameat2", None)
    return call


def rename_no_replace(
    directory: int, old: bytes, new: bytes, *, into: int | None = None, by_link: bool = False
) -> None:
    """Rename; raise `FileExistsError` when `new` exists, `FileNotFoundError` when `old` does not.

    `directory` is a descriptor, and so is `into`, if `new` lies in another one. Both names have no slash. `by_link`
    says that nobody else can replace `old`. The fallback may then link and unlink it, which overwrites nothing.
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
        except OSError as error:  # it may be a folder, or a file system without hard links
            if not isinstance(error, PermissionError) and error.errno not in _UNSUPPORTED:
                raise
        else:
            os.unlink(old, dir_fd=directory)
            return
    if look(into, new) is not None:
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), old, None, new)
    os.rename(old, new, src_dir_fd=directory, dst_dir_fd=into)


@functools.cache
def has_openat2() -> bool:
    """Whether this process may call openat2: an older kernel has not got it, a container's filter may forbid it."""
    descriptor = _openat2(_AT_FDCWD, b".", O_PATH | _DIRECTORY_FLAGS)
    if descriptor < 0:
        return False
    os.close(descriptor)
    return True


def _openat2(directory: int, name: bytes, flags: int) -> int:
    how = _OPEN_HOW.pack(flags, 0, _RESOLVE_NO_XDEV | _RESOLVE_NO_MAGICLINKS | _RESOLVE_NO_SYMLINKS | _RESOLVE_BENEATH)
    descriptor: int = _libc().syscall(_SYSCALL_OPENAT2, directory, name, how, len(how))
    return descriptor


def open_directory(directory: int, name: bytes, *, to_list: bool = False) -> int:
    """Open the directory `name` of `directory`; the caller closes the descriptor.

    Without `to_list` the descriptor serves to walk on only, which needs no permission to read. Raises
    `FileNotFoundError`; `NotADirectoryError` for anything else than a directory, a symbolic link included; `OSError`
    with `EXDEV` for a mount point.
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
_LASTING = attrgetter("st_dev", "st_ino", "st_size", "st_mtime_ns")
_TYPES = {
    stat.S_IFREG: "file",
    stat.S_IFDIR: "directory",
    stat.S_IFLNK: "symbolic link",
    stat.S_IFIFO: "pipe",
    stat.S_IFSOCK: "socket",
    stat.S_IFBLK: "block device",
    stat.S_IFCHR: "character device",
}


def type_of(status: os.stat_result) -> str:
    return _TYPES.get(stat.S_IFMT(status.st_mode), "unknown")


def identity(status: os.stat_result, ctime_ns: int | None = None) -> str:
    """The text that a claim commits: `device:inode:size:mtime_ns:ctime_ns:type`.

    Most file systems reuse inodes at once, and a copy can keep size and mtime. Nobody can set ctime, so it
    distinguishes a re-created file even then.
    """
    ctime_ns = status.st_ctime_ns if ctime_ns is None else ctime_ns
    return f"{status.st_dev}:{status.st_ino}:{status.st_size}:{status.st_mtime_ns}:{ctime_ns}:{type_of(status)}"


def is_of_file(identity: str) -> bool:
    """Whether an identity is that of a regular file."""
    return identity.endswith(":file")


def is_same_after_rename(before: os.stat_result, after: os.stat_result) -> bool:
    """Whether a rename moved the expected file. Ignores ctime, which a rename changes."""
    return _LASTING(before) == _LASTING(after) and stat.S_IFMT(before.st_mode) == stat.S_IFMT(after.st_mode)


def fingerprint(status: os.stat_result, device: int = 0) -> bytes:
    """`FINGERPRINT_BYTES` by which a later attempt recognises what an earlier one has renamed.

    Emptying a directory changes its size and mtime, so only its inode counts. Each machine gives a shared disk another
    device number, so `device` is only for reading the fingerprints of version 0.1, which included it.
    """
    content = "" if stat.S_ISDIR(status.st_mode) else f"{status.st_size}, {status.st_mtime_ns}, "
    text = f"({device}, {status.st_ino}, {content}'{type_of(status)}')"  # other versions read it: it must not change
    return hashlib.blake2b(text.encode(), digest_size=FINGERPRINT_BYTES).digest()


# -- Opening and emptying folders --------------------------------------------------------------------------------------

LISTED_MAX = 10_000
"""How many subfolders of one folder are kept in memory. The folder is listed again when those are gone."""
SHOWN_CHARACTERS_MAX = 120
"""An error shows this much of the end of a path within a directory."""

NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT})
_STILL_OPEN = re.compile(rb"\.(nfs|fuse_hidden)[0-9a-f]{16,}")
"""NFS and FUSE keep a deleted file under such a name. NFS refuses to unlink it, and FUSE gives it another such name."""

RootIdentity = tuple[int, int]
"""(device, inode) of a root."""
OnRemoved = Callable[[os.stat_result], None]
"""Gets the status that a thing had just before it was removed."""


class ForbiddenError(ObservationError):
    """The target, or a folder above it, must not be touched, and a retry would not help. `str()` says why."""

    def __init__(self, error: str) -> None:
        super().__init__(error, retryable=False, of_target=True)


class RootChangedError(ObservationError):
    """The root's path does not lead to the expected folder, or that folder cannot be used. `str()` says which."""


class StoppedError(Exception):
    """The attempt may not proceed: its time is over, or this node does not lead any more."""


def device_of(status: os.stat_result) -> int:
    return status.st_dev


def identify_root(root: str | int) -> RootIdentity:
    """Look at a root, by path or descriptor. Raises `OSError`."""
    status = os.stat(root)  # noqa: PTH116 - it may be a descriptor
    return device_of(status), status.st_ino


class Folders:
    """Opens folders below a root, and caches the last one. Used by one thread, as a context manager.

    Consecutive targets often share a folder, and opening it is half of the work. A cached folder may have moved since,
    so a caller that does not find its file there looks again in a `fresh` one.
    """

    __slots__ = ("_confirm", "_descriptor", "_expected", "_parents", "_root", "_top", "fresh")

    def __init__(self, root: Root, expected: RootIdentity, confirm: Callable[[int], None] | None = None) -> None:
        """`confirm` gets the open root before its first use, and may raise `RootChangedError`."""
        self._confirm = confirm
        self._root = root
        self._expected = expected
        self._parents: list[bytes] = []
        self._descriptor: int | None = None
        self._top: int | None = None
        self.fresh = False
        """Whether the last call of `opened` opened its folder, and did not use the cache."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.forget()

    def has_open(self, parents: list[bytes]) -> bool:
        """Whether `opened` would use the cache."""
        return self._descriptor is not None and parents == self._parents

    def opened(self, parents: list[bytes]) -> int | None:
        """The folder below the root that `parents` lead to; None when it does not exist. Valid until the next call.

        Raises `RootChangedError`, `ForbiddenError`, `OSError`.
        """
        self.fresh = not self.has_open(parents)
        if self.fresh:
            self.forget()
            if is_nfs(self._expected[0]):
                refresh_path(Path(self._root.configured, *map(os.fsdecode, parents)))
            self._descriptor = _open_folder(self.root(), self._expected[0], parents)
            self._parents = parents
        return self._descriptor

    def root(self) -> int:
        """The root itself. Valid as long as the folder that `opened` returned. Raises `RootChangedError`, `OSError`."""
        if self._top is None:
            self._top = _open_root(self._root, self._expected)
        if self._confirm is not None:
            self._confirm(self._top)
            self._confirm = None
        return self._top

    def forget(self) -> None:
        """Close the cached folder."""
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
        _check_root(descriptor, root, expected)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def _open_folder(root: int, device: int, parents: list[bytes]) -> int | None:
    """Without `parents` it is `root` itself."""
    if len(parents) > 1 and has_openat2():
        # The kernel refuses links and mount points anywhere on the way. If it does, the walk below finds out which.
        with contextlib.suppress(OSError, ForbiddenError):
            if (folder := step(root, b"/".join(parents), device)) is not None:
                return folder
    descriptor = root
    for name in parents:
        try:
            below = step(descriptor, name, device)
        finally:
            if descriptor != root:
                os.close(descriptor)
        if below is None:
            return None
        descriptor = below
    return descriptor


def _check_root(descriptor: int, root: Root, expected: RootIdentity) -> None:
    # The kernel's path has no link in it. If it is the configured one, that need not be resolved name by name.
    resolved = root.configured == root.real and path_of(descriptor) == root.real
    if identify_root(descriptor) != expected or not (resolved or os.path.realpath(root.configured) == root.real):
        raise RootChangedError(f"the root is another folder now: {root.configured} has just changed")


def path_of(descriptor: int) -> str:
    """Ask the kernel for the current path of an open file."""
    return os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115 - a Path costs more than the call


def has_moved(folder: int, real: Path) -> bool:
    """Whether another NFS client has taken an open folder away from its path. `path_of` cannot tell that."""
    refresh_path(real)
    return not (real.resolve() == real and is_there(real) and os.path.samestat(real.stat(), os.fstat(folder)))


def step(directory: int, name: bytes, device: int) -> int | None:
    """Open a folder to walk on; None when there is none. Raises `ForbiddenError` for a link or a mount point."""
    try:
        below = open_directory(directory, name)
    except FileNotFoundError:
        return None
    except NotADirectoryError:
        found = look(directory, name)
        if found is not None and stat.S_ISLNK(found.st_mode):
            raise ForbiddenError(f"{_shown(name)} on the way is a symbolic link; links are never followed") from None
        return None  # below a file there is nothing
    except OSError as error:
        if error.errno == errno.EXDEV:
            raise ForbiddenError(mount_refusal(name)) from None
        raise
    if device_of(os.fstat(below)) != device:
        os.close(below)
        raise ForbiddenError(mount_refusal(name))
    return below


def look(directory: int, name: bytes, *, refresh: bool = True) -> os.stat_result | None:
    """Look at a thing in a folder without following it; None when there is none."""
    try:
        status = os.stat(name, dir_fd=directory, follow_symlinks=False)
        if not (refresh and is_nfs(status.st_dev)):
            return status
        refresh_name(name, directory)
        return os.stat(name, dir_fd=directory, follow_symlinks=False)
    except FileNotFoundError:
        return None


def check_removable(status: os.stat_result, parent: int, name: bytes, device: int, *, directories: bool) -> None:
    """Raise `ForbiddenError` unless the thing is a file, or a directory where `directories` allows it.

    A drawn name had no meaning before its lease, so a link, pipe or socket that its program put there goes, too.
    """
    if device_of(status) != device and not _is_in_layer(status, parent, name, device):
        raise ForbiddenError(mount_refusal(name))
    if stat.S_ISDIR(status.st_mode):
        if not directories:
            remedy = "to remove directories with all that is in them, set its option `directories` to true, and retry"
            message = f"{_shown(name)} is a directory, and this handler removes files only; {remedy}"
            raise ForbiddenError(message)
    elif not (stat.S_ISREG(status.st_mode) or DRAWN_NAME.search(os.fsdecode(name))):
        raise ForbiddenError(f"{_shown(name)} is a {type_of(status)}; only files and directories are removed")


def _is_in_layer(status: os.stat_result, parent: int, name: bytes, device: int) -> bool:
    """Whether a thing of another device is a file of overlayfs, which shows its layer's, and is no mount point."""
    if os.major(device) != 0 or stat.S_ISDIR(status.st_mode):
        return False
    if not has_openat2():
        return True  # the kernel refuses to rename a mount point
    descriptor = _openat2(parent, name, O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    if descriptor < 0:
        return ctypes.get_errno() != errno.EXDEV
    os.close(descriptor)
    return True


def subvolume_within(directory: str, device: int, goes_on: Callable[[], bool]) -> str | None:
    """A folder of another device below a real path. No table of mounts lists the subvolumes of btrfs."""
    folders = [directory]
    while folders and goes_on():
        with contextlib.suppress(OSError), pinned(folder := folders.pop()) as held, os.scandir(held) as entries:
            for entry in (each for each in entries if each.is_dir(follow_symlinks=False)):
                if device_of(entry.stat(follow_symlinks=False)) != device:
                    return f"{folder}/{entry.name}"
                folders.append(f"{folder}/{entry.name}")
    return None


def empty_tree(  # noqa: PLR0917 - it was released with six
    directory: int,
    name: bytes,
    inode: int,
    device: int,
    may_proceed: Callable[[], bool],
    on_removed: OnRemoved,
    within: str = "",
) -> None:
    """Remove all that is in a directory, but not the directory. Links in it are removed, not followed.

    `inode` is that of the directory to empty; another one is left alone. Asks `may_proceed` before each removal, and
    calls `on_removed` after it. An entry that cannot be removed is passed over, and the first one is named by an
    `OSError` at the end. Also raises `StoppedError` and `ForbiddenError`. What was removed stays removed.

    Root stops in a folder that a user has moved out of the real path `within`, by default that of `directory`.
    """
    with _entered(directory, name, device) as top:
        if os.fstat(top).st_ino == inode:
            _Emptying(device, may_proceed, on_removed, f"{within or path_of(directory)}/" if is_root() else "").run(top)


@dataclass(slots=True)
class _Level:
    """A folder between the top of a directory and the folder that is being emptied."""

    name: bytes
    inode: int
    listed: bool = False
    """Whether it has been listed to its end."""
    subfolders: list[bytes] = field(default_factory=list)
    """Listed, and not entered yet."""
    left: set[bytes] = field(default_factory=set)
    """Subfolders that could not be removed."""


class _Emptying:
    """One depth-first walk. Only the current folder is open, so any depth works: the way up is `..`, and is checked."""

    def __init__(self, device: int, may_proceed: Callable[[], bool], on_removed: OnRemoved, within: str) -> None:
        self._within = within
        self._device = device
        self._may_proceed = may_proceed
        self._on_removed = on_removed
        self._levels: list[_Level] = []
        self._current = -1
        self._first_error: OSError | None = None

    def run(self, top: int) -> None:
        self._current = _open_to_empty(top)
        try:
            self._levels.append(_Level(b"", os.fstat(top).st_ino))
            while True:
                level = self._levels[-1]
                if level.subfolders:
                    self._descend(level.subfolders.pop())
                elif not level.listed:
                    self._list(level)
                elif len(self._levels) > 1:
                    self._ascend()
                else:
                    break
        finally:
            os.close(self._current)
        if self._first_error is not None:
            raise self._first_error

    def _list(self, level: _Level) -> None:
        """Remove the files of the current folder, and note its subfolders."""
        with os.scandir(self._current) as entries:
            for entry in entries:
                name = os.fsencode(entry.name)
                if not entry.is_dir(follow_symlinks=False):
                    self._remove(name, os.unlink)
                    if _STILL_OPEN.fullmatch(name):
                        problem = f"{self._path(name)} was still open when it was deleted; let its program close it"
                        self._first_error = OSError(errno.EBUSY, problem)
                elif name not in level.left:
                    level.subfolders.append(name)
                    if len(level.subfolders) == LISTED_MAX:
                        return
        level.listed = True

    def _descend(self, name: bytes) -> None:
        self._check_turn()
        try:
            with _entered(self._current, name, self._device) as below:
                self._move_to(_open_to_empty(below))
        except OSError as error:
            self._remove_folder(name, error)  # an empty folder can be removed without being opened
        else:
            self._levels.append(_Level(name, os.fstat(self._current).st_ino))

    def _ascend(self) -> None:
        name = self._levels.pop().name
        self._move_to(os.open("..", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=self._current))
        status = os.fstat(self._current)
        if (device_of(status), status.st_ino) != (self._device, self._levels[-1].inode):
            raise OSError(errno.EBUSY, f"{self._path(name)} was moved while it was being emptied")
        self._remove_folder(name)

    def _check_turn(self) -> None:
        if not self._may_proceed():
            raise StoppedError
        with contextlib.suppress(OSError):  # the kernel tells no path of more than 4,095 bytes
            if self._within and not path_of(self._current).startswith(self._within):
                raise ForbiddenError("a folder was moved out of the root while it was being emptied")

    def _move_to(self, descriptor: int) -> None:
        former = self._current
        self._current = descriptor
        os.close(former)

    def _remove_folder(self, name: bytes, cause: OSError | None = None) -> None:
        if not self._remove(name, os.rmdir, cause):
            self._levels[-1].left.add(name)

    def _remove(self, name: bytes, remove: Callable[..., None], cause: OSError | None = None) -> bool:
        """Return whether the entry is gone. If it is not, `cause` is the better explanation."""
        try:
            status = os.stat(name, dir_fd=self._current, follow_symlinks=False)
            self._check_turn()
            remove(name, dir_fd=self._current)
        except FileNotFoundError:
            return True  # an earlier attempt may still be running
        except OSError as error:
            if self._first_error is None:
                cause = cause or error
                self._first_error = OSError(cause.errno, f"cannot remove {self._path(name)}: {cause.strerror}")
            return False
        if not _STILL_OPEN.fullmatch(name):
            self._on_removed(status)
        return True

    def _path(self, name: bytes) -> str:
        return _shown(b"/".join([*(level.name for level in self._levels[1:]), name]))


def _entered(directory: int, name: bytes, device: int) -> contextlib.AbstractContextManager[int]:
    if is_nfs(device):
        refresh_name(name, directory)
    descriptor = step(directory, name, device)
    if descriptor is None:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    return closing(descriptor)


@contextlib.contextmanager
def closing(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _open_to_empty(folder: int) -> int:
    """Open a folder for listing. If it is this user's own and read-only, make it writable first."""
    status = os.fstat(folder)
    if status.st_mode & stat.S_IRWXU != stat.S_IRWXU:
        # A descriptor opened with O_PATH takes no fchmod; its name under /proc leads to the same folder.
        with contextlib.suppress(PermissionError):  # only the storage knows which folders count as this user's
            Path(f"/proc/self/fd/{folder}").chmod(stat.S_IMODE(status.st_mode) | stat.S_IRWXU)
    return open_directory(folder, b".", to_list=True)


def mount_refusal(name: bytes) -> str:
    """The reason for not entering a mount point."""
    remedy = "those are never entered, so unmount it, or remove it yourself if it is a subvolume"
    return f"{_shown(name)} lies on another device than its root, or is a mount point; {remedy}"


def _shown(name: bytes) -> str:
    text = os.fsdecode(name)
    return repr(text if len(text) <= SHOWN_CHARACTERS_MAX else f"...{text[-SHOWN_CHARACTERS_MAX:]}")
