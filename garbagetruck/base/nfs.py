"""Gets past the caches of an NFS client, which may show a folder as it was a minute ago. All of this blocks.

Linux has no call for that, so these functions make calls that change nothing, but that a client may not answer itself.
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
def share_kind(device: int) -> str:
    """The kind of a file system that shows another one, such as `nfs4`, `cifs` or `fuse`. Empty for a local one."""
    return next((each.kind for each in mounts.of_device(device) if not each.is_local), "")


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


def steps_of(path: Path, at: Path) -> Iterator[Path]:
    """Each name that the kernel looks up for a path, also behind links, joined to its real folder. It may be `..`."""
    left = [*reversed(path.parts)]
    links = 0
    while left and links < LINKS_MAX:
        yield (step := at / left.pop())
        if os.path.islink(step):  # noqa: PTH114 - never raises
            left += reversed(step.readlink().parts)
            links += 1
        else:
            at = at.parent if step.name == ".." else step


def refresh_path(path: str | Path, *, is_polling: bool = False) -> None:
    """Ask the server about each name on the way of an absolute path, also behind links and if it was cached as missing.

    `is_polling` only asks whether each folder has changed, which misses a second change within one tick of its clock.
    """
    with suppress(OSError):
        for step in steps_of(Path(path), Path("/")) if IS_LINUX else ():
            if is_nfs(step.parent.stat().st_dev):
                with suppress(PermissionError):  # the kernel asks before it refuses
                    os.close(os.open(step.parent, os.O_RDONLY | os.O_DIRECTORY))
                if not is_polling:
                    refresh_name(os.path.normpath(step))
