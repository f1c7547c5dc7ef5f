"""A root's floor of free space: how it is written, and when a disk that is below it calls for a purge.

Bytes and inodes are judged apart, by the same rules:

- For the first `DIP_MS` below the floor, the cause may pass. The trash then only keeps half of the floor free, and only
  if it is large enough to reach the whole floor.
- After that it is purged up to the floor. It stays if that would gain little, unless half of the floor is used up.

Some file systems, such as btrfs and ZFS, show freed space only many seconds later. So what was purged counts as free
until it shows. Otherwise one short lack would cost the whole trash.

Must not know: what is purged.
"""

import os
import re
import time
from dataclasses import dataclass

from garbagetruck.cluster.handlers.file.sizes import BLOCK_BYTES
from garbagetruck.cluster.handlers.interface import Space

FREE_INODES_MIN = 0.05
"""With any floor, this share of the inodes is kept free, too."""
FALLBACK_SHARE = 0.05
"""Stands in for a floor that is larger than the disk. That may be a slip of the unit, or a disk that has shrunk."""
DIP_MS = 5_000
GAIN_SHARE_MIN = 0.1
"""A trash that holds less of what is missing gains little."""
LAG_S_MAX = 40.0
"""btrfs commits every 30 seconds."""
_FLOOR = re.compile(r"(?P<number>[0-9]{1,15}(?:\.[0-9]+)?) ?(?:%|(?P<prefix>[KMGT])(?P<binary>I?)B?)")


@dataclass(frozen=True, slots=True)
class Floor:
    """A size, or a share of the disk."""

    size_bytes: int = 0
    share: float = 0.0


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


def is_below_floor(space: Space) -> bool:
    lacks_inodes = space.free_inodes < FREE_INODES_MIN * space.total_inodes
    return space.floor_bytes > 0 and (space.free_bytes < space.floor_bytes or lacks_inodes)


class Room:
    """How full one disk is, at the latest `look`. Where the disk does not tell, free and total are 0."""

    def __init__(self, floor: Floor | None) -> None:
        self.free_bytes = self.total_bytes = self.free_inodes = self.total_inodes = self.floor_bytes = 0
        self.problem = ""
        """Why the floor does not apply as it is written."""
        self._floor = floor
        self._largest_bytes = 0
        self._bytes = _Gauge()
        self._inodes = _Gauge()

    def look(self, disk: os.statvfs_result, now_ms: int) -> None:
        self.free_bytes, self.total_bytes = _plausible(disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize)
        self.free_inodes, self.total_inodes = _plausible(disk.f_favail, disk.f_files)
        if self._floor is None:
            return
        # A ZFS dataset shrinks as its pool fills. A floor that once fitted still holds then.
        self._largest_bytes = max(self._largest_bytes, self.total_bytes)
        self.floor_bytes = self._floor.size_bytes or int(self._floor.share * self.total_bytes)
        self.problem = ""
        if not self.total_bytes:
            self.floor_bytes = 0
            self.problem = "the disk does not tell its free space, so no floor keeps it free"
        elif self.floor_bytes > self._largest_bytes:
            self.floor_bytes = int(FALLBACK_SHARE * self.total_bytes)
            self.problem = f"the floor of free space is larger than the disk, so {FALLBACK_SHARE:.0%} applies; lower it"
        self._bytes.read(self.free_bytes, self.floor_bytes, now_ms)
        self._inodes.read(self.free_inodes, FREE_INODES_MIN * self.total_inodes, now_ms)

    def is_below(self) -> bool:
        return self._bytes.missing > 0 or self._inodes.missing > 0

    def needs_purge(self, trash_bytes: int, trash_inodes: int) -> bool:
        """Both say what a purge of the whole trash would free."""
        return self._bytes.needs_purge(trash_bytes) or self._inodes.needs_purge(trash_inodes)

    def expect(self, removed: os.stat_result) -> None:
        if removed.st_nlink == 1:
            self._bytes.expect((removed.st_blocks + 1) * BLOCK_BYTES)  # even an empty file takes some
            self._inodes.expect(1)


def _plausible(free: int, total: int) -> tuple[int, int]:
    """CephFS reports -1 free inodes, and some file systems a total of 0 or -1."""
    return (free, total) if 0 <= free <= total < 1 << 63 else (0, 0)


@dataclass(slots=True)
class _Gauge:
    floor: float = 0
    missing: float = 0
    below_since_ms: int | None = None
    has_lasted: bool = False
    free: int = 0
    """As the disk shows it."""
    awaited: int = 0
    free_min: int = 0
    until_s: float = 0.0
    """The wait ends then, or below `free_min`: a snapshot or an open file may keep the space, and the disk fills."""

    def expect(self, amount: int) -> None:
        if not self.awaited:
            self.free_min, self.until_s = self.free // 2, time.monotonic() + LAG_S_MAX
        self.awaited += amount

    def read(self, free: int, floor: float, now_ms: int) -> None:
        shown = max(0, free - self.free)
        self.free = free
        has_come = 2 * shown >= self.awaited  # writers may have taken the rest at once
        is_over = has_come or free < self.free_min or time.monotonic() >= self.until_s
        self.awaited = 0 if is_over else self.awaited - shown
        self.floor, self.missing = floor, floor - free - self.awaited
        if free >= floor:
            self.below_since_ms = None
        elif self.below_since_ms is None:
            self.below_since_ms = now_ms
        self.has_lasted = self.below_since_ms is not None and now_ms - self.below_since_ms >= DIP_MS

    def needs_purge(self, gain: int) -> bool:
        if self.missing <= 0:
            return False
        is_urgent = 2 * self.missing > self.floor
        if self.has_lasted:
            return is_urgent or gain >= GAIN_SHARE_MIN * self.missing
        return is_urgent and gain >= self.missing
