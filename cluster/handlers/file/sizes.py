"""Measures the size of files and folders, without changing anything or following links. All functions block.

A file is included only if no other hard link would keep it on disk after its deletion. The total length covers only
regular files, whereas the totals of blocks and inodes also cover folders and other entries.
"""

import contextlib
import os
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

from garbagetruck.base.nfs import refresh_cached_name
from garbagetruck.base.privileged import pin_folder

BLOCK_BYTES = 512
"""The size of the blocks that `st_blocks` counts."""
ENTRIES_MAX = 10_000
"""The maximum number of a folder's entries to scan while a cleanup waits, for example to measure the folder's size."""


class Size(NamedTuple):
    """The space that deleting some files or folders would free."""

    file_bytes: int = 0
    """The total length of the files, which is the size that reports show."""
    disk_bytes: int = 0
    """The size of the allocated blocks. For a sparse or compressed file, this is less than its length."""
    inodes: int = 0

    def plus(self, other: Size) -> Size:
        return Size(self.file_bytes + other.file_bytes, self.disk_bytes + other.disk_bytes, self.inodes + other.inodes)


def compute_freed_size(status: os.stat_result, link_count: int = 1) -> Size:
    """Return the space that is freed by removing `link_count` hard links of a file.

    It is zero if other links remain.
    """
    if status.st_nlink > link_count and not stat.S_ISDIR(status.st_mode):
        return Size()
    return Size(compute_freed_file_bytes(status, link_count), status.st_blocks * BLOCK_BYTES, 1)


def compute_freed_file_bytes(status: os.stat_result, link_count: int = 1) -> int:
    """Return the length of a regular file if removing `link_count` hard links deletes its content, and otherwise 0."""
    return status.st_size if stat.S_ISREG(status.st_mode) and status.st_nlink <= link_count else 0


def measure_folder_bytes(folder: str, should_continue: Callable[[], bool] = lambda: True) -> int | None:
    """Return the total length of the files below a folder.

    Returns None if the folder has more than `ENTRIES_MAX` entries, if a part cannot be read, or if `should_continue`
    returns False.
    """
    total = 0
    with contextlib.suppress(OSError):
        for count, size in enumerate(walk_sizes(folder)):
            if count == ENTRIES_MAX or not should_continue():
                return None
            total += size.file_bytes
        return total
    return None


def walk_sizes(folder: str) -> Iterator[Size]:
    """Yield the size of each file and subfolder below `folder`, whose path must contain no links. Raises `OSError`."""
    links_seen = Counter[int]()
    for status in walk_statuses(folder):
        if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
            links_seen[status.st_ino] += 1
        yield compute_freed_size(status, links_seen.get(status.st_ino, 1))


def walk_statuses(folder: str, *, refresh: bool = False) -> Iterator[os.stat_result]:
    """Yield the `lstat` result of each file and subfolder below `folder`, whose path must contain no links.

    With `refresh`, the NFS client's cache is bypassed for each entry. Raises `OSError`.
    """
    folders = [folder]
    while folders:
        folder = folders.pop()
        with pin_folder(folder) as held, os.scandir(held) as entries:
            for entry in entries:
                if refresh:
                    refresh_cached_name(entry.path)
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    folders.append(f"{folder}/{entry.name}")
                yield status
