"""Reads the Linux kernel's mount table. The functions block. On systems without that table, they find no mounts."""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from garbagetruck.base.platforms import IS_LINUX, O_PATH

MOUNTS = "/proc/self/mountinfo"
"""The path of the kernel's mount table.

The table is read because `os.path.ismount` does not detect a bind mount of a folder from the same disk.
"""
LOCAL_KINDS = frozenset({"devtmpfs", "overlay", "proc", "ramfs", "rootfs", "sysfs", "tmpfs", "zfs"})
"""The file system types that count as local although they have no block device."""
BUCKET_PROGRAMS = frozenset({"blobfuse", "blobfuse2", "gcsfuse", "geesefs", "goofys", "mountpoint-s3", "s3fs"})
"""The programs that mount a bucket through FUSE. The mount table names them in a mount's type, or as its source."""
_ESCAPED = re.compile(r"\\([0-7]{3})")


class Mount(NamedTuple):
    """One entry of the kernel's mount table."""

    id: str
    device: str
    folder: str
    """The folder within the file system that is mounted, as in a bind mount. It is "/" if the whole file system is."""
    point: str
    kind: str
    source: str
    options: tuple[str, ...] = ()
    """The options of the mount, followed by those of its file system."""

    @property
    def is_read_only(self) -> bool:
        return "ro" in self.options

    @property
    def is_nfs(self) -> bool:
        return self.kind in ("nfs", "nfs4")

    @property
    def is_smb(self) -> bool:
        return self.kind in ("cifs", "smb3")

    @property
    def is_bucket(self) -> bool:
        kind, _, program = self.kind.partition(".")
        return kind == "fuse" and (program or self.source) in BUCKET_PROGRAMS

    @property
    def is_local(self) -> bool:
        is_disk = self.source.startswith("/dev/") and self.kind.partition(".")[0] != "fuse"
        return is_disk or self.kind in LOCAL_KINDS

    @property
    def is_whole(self) -> bool:
        """True if this mount exposes a whole local file system, so that it has no hidden parent folders.

        A bind mount of a subfolder, a network share and a FUSE mount may all have parent folders that are not visible
        here.
        """
        return self.folder == "/" and self.is_local


def read_mounts() -> list[Mount]:
    """Return all mounts that this process can see."""
    return list(_parse_mounts(_read_table(MOUNTS)))


@lru_cache(maxsize=1)
def _parse_mounts(text: str) -> tuple[Mount, ...]:
    """Parse the table. That takes far longer than reading it, and mounts seldom change."""
    return tuple(_parse_mount(point, fields) for point, fields in _split_rows(text, 4) if "-" in fields)


def find_mounts_of_device(device: int) -> list[Mount]:
    """Return the mounts of the file system that has this `st_dev`."""
    if not IS_LINUX:
        return []
    number = f"{os.major(device)}:{os.minor(device)}"
    return [each for each in read_mounts() if each.device == number]


def find_mount_of(real: str, device: int = 0) -> Mount | None:
    """Return the mount that contains a resolved path, which need not exist, or None if that is unknown.

    A mount of the file system whose `st_dev` is `device` is preferred, and then the deepest mount point.
    """
    above = [each for each in read_mounts() if Path(real).is_relative_to(each.point)]
    if not above:
        return None
    number = f"{os.major(device)}:{os.minor(device)}"
    # If several mounts share a mount point, the last one listed hides the others.
    return max(reversed(above), key=lambda each: (each.device == number, len(each.point)))


def read_table_rows(table: str, column: int) -> Iterator[tuple[str, list[str]]]:
    """Parse a file in the style of a mount table, and yield (folder, fields) for each line.

    `column` is the index of the field that holds the folder. Nothing is yielded if the file cannot be read.
    """
    return _split_rows(_read_table(table), column)


def _read_table(table: str) -> str:
    try:
        return Path(table).read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return ""


def _split_rows(text: str, column: int) -> Iterator[tuple[str, list[str]]]:
    for line in text.split("\n"):
        fields = re.findall(r"[^ \t]+", line)
        if len(fields) > column and not fields[0].startswith("#"):
            folder = _decode_octal_escapes(fields[column]).rstrip("/") or "/"
            yield folder, fields


def _decode_octal_escapes(field: str) -> str:
    return _ESCAPED.sub(lambda escaped: chr(int(escaped[1], 8)), field)


def mount_id(path: Path) -> str:
    """Return the id of the mount that contains this path, or "" if it is unknown.

    If the path cannot be opened, its nearest accessible parent is used. A final symlink is not followed.
    """
    if not IS_LINUX:
        return ""
    for each in (path, *path.parents):
        with suppress(OSError):
            descriptor = os.open(each, O_PATH | os.O_NOFOLLOW)
            try:
                fdinfo = Path(f"/proc/self/fdinfo/{descriptor}").read_text(encoding="ascii")
            finally:
                os.close(descriptor)
            found = re.search(r"mnt_id:\s*(\d+)", fdinfo)
            return found[1] if found else ""
    return ""


def find_equivalent_paths(path: Path) -> list[tuple[Path, Mount]]:
    """Return all paths at which this process can reach the file at the resolved `path`, each with its mount.

    The first entry is `path` itself. Each other entry goes through another mount of the same file system, which exposes
    one of the file's parent folders. The mount that exposes the largest part of the file system comes last. The list is
    empty if the mount of `path` is unknown.
    """
    mounts = read_mounts()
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


def find_mounts_at(path: str) -> dict[str, Mount]:
    """Return the mounts whose mount point is this resolved path, by mount id."""
    return {each.id: each for each in read_mounts() if each.point == path}


def _parse_mount(point: str, fields: list[str]) -> Mount:
    separator = fields.index("-")  # a variable number of optional fields ends with "-"
    kind, source = fields[separator + 1 : separator + 3]
    folder = _decode_octal_escapes(fields[3])
    options = (*fields[5].split(","), *fields[-1].split(","))
    return Mount(fields[0], fields[2], folder, point, kind, _decode_octal_escapes(source), options)
