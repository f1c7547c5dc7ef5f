"""Has the kernel write a file or a tree to the disk, with the folders that lead to it.

Only regular files and folders are opened. A link, a FIFO or a socket is nothing but an entry of its folder, and is
written with that. All functions block, and raise `OSError` if the disk fails.
"""

import errno
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
lazy import ctypes

from garbagetruck.base import mounts
from garbagetruck.base.platforms import IS_LINUX
from garbagetruck.client.durability.descriptors import OpenFile

SINGLE_SYNCS_MAX = 100
"""A tree with more entries is synced together with its whole file system, which is some 30 times faster for each file.

That also waits for what other programs have written, so it would be slower for a few files.
"""
SYNCED_AS_A_WHOLE = frozenset({"ext3", "ext4", "xfs", "btrfs", "f2fs", "zfs", "overlay", "nfs", "nfs4", "tmpfs"})
"""The file systems on which `syncfs` is as good as an fsync of each file. FUSE, for one, does not pass the call on."""
CANNOT_SYNC = (errno.EINVAL, errno.ENOTSUP)
"""What fsync reports on a file system that has no such operation, as some network mounts do for folders."""


def sync_with_parents(path: Path, open_files: Iterable[OpenFile] = ()) -> None:
    """Sync a file or tree, and its parents. If the path is a link, do so for both the link and its target."""
    real = Path(os.path.realpath(path))
    sync_tree(real, open_files)
    sync_parents(real)
    if os.path.islink(path):  # noqa: PTH114 - never raises
        sync_parents(path)


def sync_tree(top: Path, open_files: Iterable[OpenFile] = ()) -> None:
    """Sync a file, or a folder and all that is in it. `open_files` are those that this process has open there."""
    descriptors = {Path(each.path): each.descriptor for each in open_files}
    try:
        is_large = any(islice(_walk(top), SINGLE_SYNCS_MAX, None))
        if is_large and _can_sync_as_a_whole(top):
            _sync_file_system(top)
            return
        for path in _walk(top):
            if not (path in descriptors and _sync_if_still_open(path, descriptors[path])):
                _open_and_sync(path)
    except PermissionError:
        _sync_file_system(top)


def sync_parents(path: Path) -> None:
    """Sync the folders above a path, up to the top of its file system. Any of them may have been made just now."""
    for folder in _list_folders_on_device(Path(os.path.realpath(path.parent))):
        try:
            _open_and_sync(folder)
        except PermissionError:
            if os.access(folder, os.W_OK):  # otherwise this user has put nothing into the folder
                _sync_file_system(folder)
                return


def _walk(top: Path) -> Iterator[Path]:
    """Yield the regular files and folders of a tree. Links are not followed, and what has vanished is left out."""
    waiting = [top]
    while waiting:
        path = waiting.pop()
        with suppress(FileNotFoundError, NotADirectoryError):
            mode = path.lstat().st_mode
            if stat.S_ISDIR(mode):
                waiting.extend(path.iterdir())
            if stat.S_ISDIR(mode) or stat.S_ISREG(mode):
                yield path


def _list_folders_on_device(path: Path) -> list[Path]:
    """Return the existing folders at and above `path` that are on the same device as the nearest, which is first."""
    folders = [each for each in (path, *path.parents) if os.path.isdir(each)]  # noqa: PTH112 - never raises
    return [each for each in folders if each.stat().st_dev == folders[0].stat().st_dev]


def _sync_if_still_open(path: Path, descriptor: int) -> bool:
    """Sync a file through the program's descriptor, because closing another would release the program's POSIX locks.

    Return False if the program has closed the descriptor meanwhile.
    """
    try:
        if not os.path.samestat(os.fstat(descriptor), path.lstat()):
            return False
        _fsync(descriptor)
        return os.path.samestat(os.fstat(descriptor), path.lstat())
    except OSError as error:
        if error.errno not in (errno.EBADF, errno.ENOENT):
            raise
        return False


def _open_and_sync(path: Path) -> None:
    # Windows syncs only what is open for writing. It denies that for a folder, which needs no sync there.
    flags = os.O_RDWR if os.name == "nt" else os.O_RDONLY | getattr(os, "O_NONBLOCK", 0)
    with suppress(FileNotFoundError):
        descriptor = os.open(path, flags)
        try:
            _fsync(descriptor)
        finally:
            os.close(descriptor)


def _fsync(descriptor: int) -> None:
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in CANNOT_SYNC:
            raise


def _can_sync_as_a_whole(path: Path) -> bool:
    return any(each.kind in SYNCED_AS_A_WHOLE for each in mounts.find_mounts_of_device(path.stat().st_dev))


def _sync_file_system(path: Path) -> None:
    """Sync the whole file system of a path. This also reaches the files that this user may not open."""
    readable = [each for each in _list_folders_on_device(path) if os.access(each, os.R_OK, effective_ids=IS_LINUX)]
    if not (IS_LINUX and readable):
        if hasattr(os, "sync"):
            os.sync()
        return
    descriptor = os.open(readable[0], os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))
    finally:
        os.close(descriptor)
