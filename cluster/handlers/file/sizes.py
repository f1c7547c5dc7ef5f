"""Counts the bytes of files and folders. It changes nothing, and follows no link. All of this blocks.

Only the content of regular files counts, and only if no other name keeps it.
"""

import contextlib
import os
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

from garbagetruck.base.nfs import refresh_name
from garbagetruck.base.privileged import pinned

BLOCK_BYTES = 512
"""The unit of `st_blocks`."""
ENTRIES_MAX = 10_000
"""A folder with more is not measured while somebody waits."""


class Size(NamedTuple):
    """What goes when some things are removed."""

    file_bytes: int = 0
    """Their length, as reports show it."""
    disk_bytes: int = 0
    """Their allocated blocks. A sparse or compressed file has fewer than its length."""
    inodes: int = 0

    def plus(self, other: "Size") -> "Size":
        return Size(self.file_bytes + other.file_bytes, self.disk_bytes + other.disk_bytes, self.inodes + other.inodes)


def size_of(status: os.stat_result, names: int = 1) -> Size:
    """What goes with a thing when so many of its names are removed."""
    if status.st_nlink > names and not stat.S_ISDIR(status.st_mode):
        return Size()
    return Size(bytes_of(status, names), status.st_blocks * BLOCK_BYTES, 1)


def bytes_of(status: os.stat_result, names: int = 1) -> int:
    """The `file_bytes` of `size_of`."""
    return status.st_size if stat.S_ISREG(status.st_mode) and status.st_nlink <= names else 0


def bytes_within(folder: str, goes_on: Callable[[], bool] = lambda: True) -> int | None:
    """None if the folder is too large, or a part of it cannot be read."""
    total = 0
    with contextlib.suppress(OSError):
        for count, size in enumerate(sizes_within(folder)):
            if count == ENTRIES_MAX or not goes_on():
                return None
            total += size.file_bytes
        return total
    return None


def sizes_within(folder: str) -> Iterator[Size]:
    """One size for each thing below a folder, whose path has no links. Raises `OSError`."""
    names = Counter[int]()
    for status in statuses_within(folder):
        if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
            names[status.st_ino] += 1
        yield size_of(status, names.get(status.st_ino, 1))


def statuses_within(folder: str, *, refresh: bool = False) -> Iterator[os.stat_result]:
    """As `sizes_within`. With `refresh`, an NFS server is asked for each."""
    folders = [folder]
    while folders:
        with pinned(folder := folders.pop()) as held, os.scandir(held) as entries:
            for entry in entries:
                if refresh:
                    refresh_name(entry.path)
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    folders.append(f"{folder}/{entry.name}")
                yield status
