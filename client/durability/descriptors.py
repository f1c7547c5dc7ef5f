"""Finds the files at or below a path that this process has open.

It would be faster to open a file and ask the kernel whether it has writers. But closing the file again would release
this process's POSIX locks on it, such as SQLite's.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class OpenFile(NamedTuple):
    path: str
    descriptor: int
    is_writing: bool


def scan(thing: Path) -> Iterator[OpenFile | None]:
    """Yield one item for each open file descriptor of this process, which is None unless its file is in `thing`.

    The caller can therefore pause between any two descriptors. This reads /proc, so it finds nothing outside Linux.
    """
    real = os.path.realpath(thing)
    with suppress(OSError), os.scandir("/proc/self/fd") as links:
        for link in links:
            with suppress(OSError):
                file = os.readlink(link)  # noqa: PTH115 - `pathlib` is too slow for thousands of descriptors
                if f"{file}/".startswith(f"{real}/") and os.path.lexists(file):
                    mode = link.stat(follow_symlinks=False).st_mode  # this shows how the file was opened
                    yield OpenFile(file, int(link.name), is_writing=bool(mode & stat.S_IWUSR))
                else:
                    yield None
