"""Bypasses the caches of the NFS client, which may show a folder as it was up to a minute ago. The functions block.

Linux has no system call for that. These functions therefore make calls that change nothing, but that the NFS client
must send to the server.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from garbagetruck.base import mounts
from garbagetruck.base.platforms import IS_LINUX

EXPORTS = "/var/lib/nfs/etab"
LINKS_MAX = 40


@cache
def get_remote_fs_type(device: int) -> str:
    """Return the type of a network or FUSE file system, such as `nfs4` or `cifs`, or "" for a local one."""
    return next((each.kind for each in mounts.find_mounts_of_device(device) if not each.is_local), "")


def is_nfs(device: int) -> bool:
    return get_remote_fs_type(device) in ("nfs", "nfs4")


def refresh_cached_name(name: str | bytes | Path, folder: int | None = None) -> None:
    """Make the NFS client fetch a name's current directory entry, size and timestamps from the server.

    Like a rename, this locks the folder on this machine until the server responds, so do not use it for polling.
    """
    # Creating this hard link always fails, but first makes the kernel ask the server whether the name exists.
    with suppress(OSError):
        os.link("/proc", name, dst_dir_fd=folder)


def is_exported(real: str) -> bool:
    """Return True if the folder is in this machine's table of NFS exports, or lies under an entry of it."""
    return any(Path(real).is_relative_to(point) for point, _ in mounts.read_table_rows(EXPORTS, 0))


def iter_path_lookups(path: Path, at: Path) -> Iterator[Path]:
    """Yield each path component that the kernel looks up to resolve `path` from the folder `at`, following symlinks.

    Each component, which may be `..`, is joined to the resolved folder that contains it.
    """
    remaining = [*reversed(path.parts)]
    links = 0
    while remaining and links < LINKS_MAX:
        step = at / remaining.pop()
        yield step
        if os.path.islink(step):  # noqa: PTH114 - never raises
            remaining += reversed(step.readlink().parts)
            links += 1
        else:
            at = at.parent if step.name == ".." else step


def refresh_cached_path(path: str | Path, *, is_polling: bool = False) -> None:
    """Refresh the NFS client's cache for every component of an absolute path, following symlinks.

    This includes names that were cached as missing.

    With `is_polling`, only each folder's modification time is checked. That is cheaper, but misses a second change
    within one tick of the server's clock.
    """
    if not IS_LINUX:
        return
    with suppress(OSError):
        for step in iter_path_lookups(Path(path), Path("/")):
            if is_nfs(step.parent.stat().st_dev):
                with suppress(PermissionError):  # even a denied open makes the kernel contact the server
                    os.close(os.open(step.parent, os.O_RDONLY | os.O_DIRECTORY))
                if not is_polling:
                    refresh_cached_name(os.path.normpath(step))
