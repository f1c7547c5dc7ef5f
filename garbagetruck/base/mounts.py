"""Reads the kernel's table of mounts. The functions block. Where there is no such table, no mount is known."""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from garbagetruck.base.platforms import IS_LINUX, O_PATH

MOUNTS = "/proc/self/mountinfo"
"""Needed because `os.path.ismount` does not detect a bind mount within one disk."""
LOCAL_KINDS = frozenset({"devtmpfs", "overlay", "proc", "ramfs", "rootfs", "sysfs", "tmpfs", "zfs"})
"""File systems without a device that are no view of a folder elsewhere."""
_ESCAPED = re.compile(r"\\([0-7]{3})")


class Mount(NamedTuple):
    id: str
    device: str
    folder: str
    """The folder of the file system that is mounted. "/": all of it."""
    point: str
    kind: str
    source: str

    @property
    def is_local(self) -> bool:
        is_disk = self.source.startswith("/dev/") and self.kind.partition(".")[0] != "fuse"
        return is_disk or self.kind in LOCAL_KINDS

    @property
    def is_whole(self) -> bool:
        """Whether nothing lies above it. A part of a disk, a network share and a FUSE view hide what does."""
        return self.folder == "/" and self.is_local


def table() -> list[Mount]:
    return [_mount(point, fields) for point, fields in rows(MOUNTS, 4) if "-" in fields]


def of_device(device: int) -> list[Mount]:
    """The mounts of the file system that has this `st_dev`."""
    if not IS_LINUX:
        return []
    number = f"{os.major(device)}:{os.minor(device)}"
    return [each for each in table() if each.device == number]


def rows(table: str, column: int) -> Iterator[tuple[str, list[str]]]:
    """Each folder that a table of mounts names, with the fields of its line."""
    try:
        lines = Path(table).read_text(encoding="utf-8", errors="surrogateescape").split("\n")
    except OSError:
        return
    for line in lines:
        fields = re.findall(r"[^ \t]+", line)
        if len(fields) > column and not fields[0].startswith("#"):
            yield _unescaped(fields[column]).rstrip("/") or "/", fields


def _unescaped(field: str) -> str:
    return _ESCAPED.sub(lambda escaped: chr(int(escaped[1], 8)), field)


def mount_id(path: Path) -> str:
    """The id of the mount that has this path, or its nearest folder that can be reached. A link is not followed."""
    for each in (path, *path.parents) if IS_LINUX else ():
        with suppress(OSError):
            descriptor = os.open(each, O_PATH | os.O_NOFOLLOW)
            try:
                told = Path(f"/proc/self/fdinfo/{descriptor}").read_text(encoding="ascii")
            finally:
                os.close(descriptor)
            return next(iter(re.findall(r"mnt_id:\s*(\d+)", told)), "")
    return ""


def views(path: Path) -> list[tuple[Path, Mount]]:
    """The paths at which this process sees the same thing as at a real path, each with its mount.

    The path itself is first. The others are in mounts that show more of the file system, and the widest is last.
    """
    mounts = table()
    own_id = mount_id(path)
    own = next((each for each in mounts if each.id == own_id and path.is_relative_to(each.point)), None)
    if own is None:
        return []
    found = [(path, own)]
    top = Path(own.folder)
    wider = (each for each in mounts if each.device == own.device and Path(each.folder) in top.parents)
    for mount in sorted(wider, key=lambda each: -len(each.folder)):
        same = Path(mount.point, top.relative_to(mount.folder))
        with suppress(OSError):
            if same.samefile(own.point):
                found.append((same / path.relative_to(own.point), mount))
    return found


def mounts_at(path: str) -> dict[str, Mount]:
    """The mounts whose mount point is this real path, by their ids."""
    return {each.id: each for each in table() if each.point == path}


def _mount(point: str, fields: list[str]) -> Mount:
    kind, source = fields[fields.index("-") + 1 :][:2]
    return Mount(fields[0], fields[2], _unescaped(fields[3]), point, kind, _unescaped(source))
