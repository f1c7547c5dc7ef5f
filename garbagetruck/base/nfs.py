"""Gets past the caches of an NFS client, which may show a folder as it was a minute ago. All of this blocks.

Linux has no call for that, so these functions make calls that change nothing, but that a client may not answer itself.
"""

import os
from contextlib import suppress
from functools import cache
from pathlib import Path

from garbagetruck.base import mounts
from garbagetruck.base.platforms import IS_LINUX

EXPORTS = "/var/lib/nfs/etab"
LINKS_MAX = 40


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


def is_exported(real: str) -> bool:
    """Whether this machine is the NFS server of a folder, as far as this process can see."""
    return any(Path(real).is_relative_to(point) for point, _ in mounts.rows(EXPORTS, 0))


def refresh_path(path: str | Path, *, is_polling: bool = False) -> None:
    """Ask the server about each name on the way of an absolute path, also behind links and if it was cached as missing.

    `is_polling` only asks whether each folder has changed, which misses a second change within one tick of its clock.
    """
    at, left, links = Path("/"), [*reversed(Path(path).parts)], 0
    with suppress(OSError):
        while IS_LINUX and left and links < LINKS_MAX:
            here = Path(os.path.normpath(at / left.pop()))
            if is_nfs(at.stat().st_dev):
                with suppress(PermissionError):  # the kernel asks before it refuses
                    os.close(os.open(at, os.O_RDONLY | os.O_DIRECTORY))
                if not is_polling:
                    refresh_name(here)
            if here.is_symlink():
                left += reversed(here.readlink().parts)
                links += 1
            else:
                at = here
