"""Protects a process that runs as root against symlink attacks and planted files from ordinary users.

A process that does not run as root has only its user's permissions, so most checks are skipped for it. The functions
block, and may raise `OSError`.
"""

import errno
import os
import stat
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from garbagetruck.base.platforms import IS_LINUX, O_PATH

RECALL_S = 0.25
"""How long to wait before opening a file again if the local NFS server had delegated it to a client.

The server needs this time to take the delegation back.
"""
_NO_LINK_NO_WAIT = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)


def is_root() -> bool:
    return IS_LINUX and os.geteuid() == 0


def real_path(path: str | os.PathLike[str], *, strictly: bool = False) -> str:
    """Resolve the symlinks in an existing path.

    When running as root, raise `OSError` if the path contains a symlink that another user could replace. With
    `strictly`, also raise it if the path contains a folder that another user could replace.
    """
    if not is_root():
        return os.path.realpath(path)
    Path(path).stat()  # this raises an error for a symlink loop
    at = Path("/")
    remaining = list(reversed(Path(path).absolute().parts))
    is_controlled_by_root = True
    while remaining:
        here = Path(os.path.normpath(at / remaining.pop()))
        above = here.parent.lstat()
        found = here.lstat()
        is_parent_writable_by_others = above.st_mode & 0o022
        is_protected_by_sticky_bit = above.st_mode & stat.S_ISVTX and found.st_uid == 0
        if above.st_uid != 0 or (is_parent_writable_by_others and not is_protected_by_sticky_bit):
            is_controlled_by_root = False
        is_link = stat.S_ISLNK(found.st_mode)
        if not is_controlled_by_root and (is_link or strictly):
            kind = "link" if is_link else "folder"
            raise OSError(errno.EPERM, f"{here} is a {kind} that another user could replace")
        if is_link:
            remaining += reversed(here.readlink().parts)
        else:
            at = here
    return str(at)


@contextmanager
def pin_folder(real: str | Path) -> Iterator[Path]:
    """Yield a path to the folder `real`, which must be a resolved path without symlinks.

    When running as root, the folder is held open and the yielded path refers to that descriptor, so that a symlink
    which is created later cannot redirect it.
    """
    if not is_root():
        yield Path(real)
        return
    descriptor = os.open(real, O_PATH | os.O_DIRECTORY)
    try:
        held = Path(f"/proc/self/fd/{descriptor}")
        if held.readlink() != Path(real):
            raise OSError(errno.ELOOP, f"{real} has changed, and now contains a symbolic link")
        yield held
    finally:
        os.close(descriptor)


def open_regular_file(path: str | Path, flags: int, owners: Collection[int] = (), *, dir_fd: int | None = None) -> int:
    """Open a regular file and return its descriptor. Raise `OSError` for a symlink, a pipe or another special file.

    If `owners` is given, the file must belong to one of those user ids, and must have no other hard link.
    """
    open_file = partial(os.open, path, flags | _NO_LINK_NO_WAIT, 0o600, dir_fd=dir_fd)
    try:
        descriptor = open_file()
    except BlockingIOError:  # this machine's NFS server has delegated the file to a client, and is now recalling it
        time.sleep(RECALL_S)
        descriptor = open_file()
    try:
        _check_regular_file(descriptor, owners)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def open_marker_file(path: str | Path, flags: int, owners: Collection[int] = ()) -> int:
    """Open a marker file like `open_regular_file`, but follow symlinks unless running as root.

    Symlinks must work for other users, because Kubernetes mounts files into a pod through them.
    """
    return open_regular_file(path if is_root() else os.path.realpath(path), flags, owners)


def _check_regular_file(descriptor: int, owners: Collection[int]) -> None:
    found = os.fstat(descriptor)
    if not stat.S_ISREG(found.st_mode):
        raise OSError(errno.EINVAL, "it is not a regular file")
    # Also reject the file if the opened path has since been deleted. An attacker could otherwise plant a hard link,
    # and remove it once it has been opened here, which would bring the link count back to 1.
    if owners and (found.st_nlink > 1 or Path(f"/proc/self/fd/{descriptor}").readlink().match("* (deleted)")):
        raise OSError(errno.EPERM, "it has another hard link, which may lie outside the root")
    if owners and found.st_uid not in owners:
        raise OSError(errno.EPERM, f"it belongs to user {found.st_uid}")
