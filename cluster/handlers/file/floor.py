"""A root's floor of free space: how it is written, and whether the disk is below it.

Some file systems, such as btrfs and ZFS, show freed space only many seconds later. So what was purged counts as free
until it shows. Otherwise one short lack would cost the whole trash.

Must not know: what is purged.
"""

import os
import re
import time
from dataclasses import dataclass

FREE_INODES_MIN = 0.05
"""With any floor, this share of the inodes is kept free, too."""
LAG_S_MAX = 40.0
"""btrfs commits every 30 seconds."""
_BLOCK_BYTES = 512
_FLOOR = re.compile(r"(?P<number>[0-9]{1,15}(?:\.[0-9]+)?) ?(?:%|(?P<prefix>[KMGT])(?P<binary>I?)B?)")


@dataclass(frozen=True, slots=True)
class Floor:
    """A size, or a share of the disk."""

    size_bytes: int = 0
    share: float = 0.0

    def bytes_on(self, disk: os.statvfs_result) -> int:
        return self.size_bytes or int(self.share * disk.f_blocks * disk.f_frsize)


def parse_floor(written: str) -> Floor | None:
    """None if it is empty or zero. Raises `ValueError`, with a remedy."""
    found = _FLOOR.fullmatch(written.upper())
    if written in ("", "0") or (found and not float(found["number"])):
        return None
    if found and found["prefix"]:
        unit = (1_024 if found["binary"] else 1_000) ** (1 + "KMGT".index(found["prefix"]))
        return Floor(size_bytes=int(float(found["number"]) * unit))
    if found and float(found["number"]) < 100:  # noqa: PLR2004 - per cent
        return Floor(share=float(found["number"]) / 100)
    raise ValueError("write a size with its unit, as in 20GiB or 500MB, or a share below 100%, as in 5%")


class Room:
    """The free bytes and inodes of one disk, with those that it does not show yet."""

    def __init__(self) -> None:
        self._bytes, self._inodes = _Gauge(), _Gauge()

    def is_below(self, floor_bytes: int, disk: os.statvfs_result) -> bool:
        free_bytes, free_inodes = self._bytes.read(disk.f_bavail * disk.f_frsize), self._inodes.read(disk.f_favail)
        return free_bytes < floor_bytes or free_inodes < FREE_INODES_MIN * disk.f_files

    def expect(self, removed: os.stat_result) -> None:
        if removed.st_nlink == 1:
            self._bytes.expect((removed.st_blocks + 1) * _BLOCK_BYTES)  # even an empty file takes some
            self._inodes.expect(1)


@dataclass(slots=True)
class _Gauge:
    free: int = 0
    awaited: int = 0
    free_min: int = 0
    until_s: float = 0.0
    """The wait ends then, or below `free_min`: a snapshot or an open file may keep the space, and the disk fills."""

    def expect(self, amount: int) -> None:
        if not self.awaited:
            self.free_min, self.until_s = self.free // 2, time.monotonic() + LAG_S_MAX
        self.awaited += amount

    def read(self, free: int) -> int:
        shown, self.free = max(0, free - self.free), free
        has_come = 2 * shown >= self.awaited  # writers may have taken the rest at once
        is_over = has_come or free < self.free_min or time.monotonic() >= self.until_s
        self.awaited = 0 if is_over else self.awaited - shown
        return free + self.awaited
