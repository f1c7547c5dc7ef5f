"""Gets past the caches of an NFS client, which may show a folder as it was a minute ago. All of this blocks.

Linux has no call for that, so these functions make calls that change nothing, but that a client may not answer itself.
"""

import os
from contextlib import suppress
from functools import cache
from pathlib import Path

from garbagetruck.base import mounts
from garbagetruck.base.platforms import IS_LINUX


@cache
def share_kind(device: int) -> str:
    """The kind of a file system that shows another one, such as `nfs4`, `cifs` or `fuse`. Empty for a local one."""
    number = f"{os.major(device)}:{os.minor(device)}" if IS_LINUX else ""
    return next((each.kind for each in mounts.table() if each.device == number and not each.is_local), "")


def is_nfs(device: int) -> bool:
    return share_kind(device) in ("nfs", "nfs4")


def refresh_name(name: str | bytes | Path, folder: int | None = None) -> None:
    """Ask the server what a cached name stands for now, and for its size and times.

    Like a rename, it locks the folder on this machine until the server answers. So do not poll with it.
    """
    with suppress(OSError):  # it always fails, but first the kernel has to know for sure whether the name is taken
        os.link("/proc", name, dst_dir_fd=folder)


def refresh_path(path: Path) -> None:
    """Ask the server about each name on the way, also if it was cached as missing."""
    for each in (*reversed(path.parents), path):
        refresh_name(each)
        with suppress(OSError):  # opening a folder shows whether it has changed
            os.close(os.open(each, os.O_RDONLY | os.O_DIRECTORY))
