"""Keeps ordinary users from steering a process of root with links and planted files.

Other processes can do only what their own user may, so they are spared most checks. The functions block, and raise
`OSError`.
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
_NO_LINK_NO_WAIT = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)


def is_root() -> bool:
    return IS_LINUX and os.geteuid() == 0


def real_path(path: str | os.PathLike[str], *, strictly: bool = False) -> str:
    """Resolve an existing path. Root follows no link that a user could replace, and `strictly` no such folder."""
    if not is_root():
        return os.path.realpath(path)
    Path(path).stat()  # refuses a circle of links
    at = Path("/")
    left = list(reversed(Path(path).absolute().parts))
    is_fixed = True
    while left:
        here = Path(os.path.normpath(at / left.pop()))
        above = here.parent.lstat()
        found = here.lstat()
        is_spared = not above.st_mode & 0o022 or (bool(above.st_mode & stat.S_ISVTX) and found.st_uid == 0)
        is_fixed &= above.st_uid == 0 and is_spared
        is_link = stat.S_ISLNK(found.st_mode)
        if not is_fixed and (is_link or strictly):
            raise OSError(errno.EPERM, f"{here} is a {'link' if is_link else 'folder'} that another user could replace")
        if is_link:
            left += reversed(here.readlink().parts)
        else:
            at = here
    return str(at)


@contextmanager
def pinned(real: str | Path) -> Iterator[Path]:
    """Yield a path for a folder whose `real` path had no links. For root, no new link can redirect it."""
    if not is_root():
        yield Path(real)
        return
    descriptor = os.open(real, O_PATH | os.O_DIRECTORY)
    try:
        if (held := Path(f"/proc/self/fd/{descriptor}")).readlink() != Path(real):
            raise OSError(errno.ELOOP, f"{real} leads through a link now")
        yield held
    finally:
        os.close(descriptor)


def open_plain(path: str | Path, flags: int, owners: Collection[int] = (), *, dir_fd: int | None = None) -> int:
    """Open a regular file, and no link or pipe. With `owners`, it must belong to one of them, and have one name."""
    opening = partial(os.open, path, flags | _NO_LINK_NO_WAIT, 0o600, dir_fd=dir_fd)
    try:
        descriptor = opening()
    except BlockingIOError:  # this machine's NFS server has lent the file to a client, and now asks for it back
        time.sleep(RECALL_S)
        descriptor = opening()
    try:
        _check_plain(descriptor, owners)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def open_mark(path: str | Path, flags: int, owners: Collection[int] = ()) -> int:
    """As `open_plain`, but only root refuses a link. Kubernetes gives programs their files through links."""
    return open_plain(path if is_root() else os.path.realpath(path), flags, owners)


def _check_plain(descriptor: int, owners: Collection[int]) -> None:
    found = os.fstat(descriptor)
    if not stat.S_ISREG(found.st_mode):
        raise OSError(errno.EINVAL, "it is not a regular file")
    # A hard link that was removed after it was opened leaves one name, too.
    if owners and (found.st_nlink > 1 or Path(f"/proc/self/fd/{descriptor}").readlink().match("* (deleted)")):
        raise OSError(errno.EPERM, "it has a second name, which may lie outside the root")
    if owners and found.st_uid not in owners:
        raise OSError(errno.EPERM, f"it belongs to user {found.st_uid}")
