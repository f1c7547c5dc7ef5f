"""Parses a root's *floor*, its minimum free space, and decides when a disk below the floor needs an early purge.

Bytes and inodes are checked separately, by the same rules:

- During the first `DIP_MS` below the floor, the shortage may be temporary. The trash is then purged only to keep half
  of the floor free, and only if the trash is large enough to reach the whole floor.
- After that, the trash is purged until the floor is reached. It is left alone if purging would gain little, unless
  less than half of the floor is free.

Some file systems, such as btrfs and ZFS, report freed space only many seconds later. So purged space counts as free
until the file system reports it, for at most `LAG_S_MAX`. Otherwise one brief shortage would purge the whole trash.

This module does not choose which trash entries are purged.
"""

import os
import re
import time
from dataclasses import dataclass

from garbagetruck.cluster.handlers.file.sizes import BLOCK_BYTES
from garbagetruck.cluster.handlers.interface import Space

FREE_INODES_MIN = 0.05
"""The fraction of a disk's inodes to keep free. It applies whenever a minimum free space is configured."""
FALLBACK_SHARE = 0.05
"""The fraction of the disk to keep free if the configured minimum is larger than the whole disk.

That can happen through a wrong unit, or because the disk has shrunk.
"""
DIP_MS = 5_000
"""How long free space must stay below the configured minimum before the shortage counts as lasting."""
GAIN_SHARE_MIN = 0.1
"""How large the trash must be for an early purge to be worthwhile, as a fraction of the shortfall in free space.

If the free space is below half of the configured minimum, the trash's size does not matter.
"""
LAG_S_MAX = 40.0
"""How long to wait for a file system to report purged space as free. btrfs commits every 30 seconds."""
_FLOOR = re.compile(r"(?P<number>[0-9]{1,15}(?:\.[0-9]+)?) ?(?:%|(?P<prefix>[KMGT])(?P<binary>I?)B?)")


@dataclass(frozen=True, slots=True)
class Floor:
    """The minimum free space to keep on a disk, either in bytes or as a fraction of the disk."""

    size_bytes: int = 0
    share: float = 0.0


def parse_free_space_minimum(written: str) -> Floor | None:
    """Parse a minimum free space, such as `20GiB` or `5%`. Returns None if it is empty or zero.

    Raises `ValueError` for invalid text, with a message that explains what to write instead.
    """
    found = _FLOOR.fullmatch(written.upper())
    if written in ("", "0") or (found and not float(found["number"])):
        return None
    if found and found["prefix"]:
        base = 1_024 if found["binary"] else 1_000
        exponent = 1 + "KMGT".index(found["prefix"])
        unit = base**exponent
        return Floor(size_bytes=int(float(found["number"]) * unit))
    if found and float(found["number"]) < 100:  # noqa: PLR2004 - per cent
        return Floor(share=float(found["number"]) / 100)
    raise ValueError("write a size with its unit, as in 20GiB or 500MB, or a percentage below 100%, as in 5%")


def is_below_free_space_minimum(space: Space) -> bool:
    """Return True if a minimum free space is configured, and the store has too few free bytes or inodes."""
    lacks_inodes = space.free_inodes < FREE_INODES_MIN * space.total_inodes
    return space.floor_bytes > 0 and (space.free_bytes < space.floor_bytes or lacks_inodes)


def is_too_full_for_trash(space: Space) -> bool:
    """Return True if the store would stay below its minimum free space even with an empty trash."""
    return space.trash_bytes is not None and space.free_bytes + space.trash_bytes < space.floor_bytes


class Room:
    """Tracks the free bytes and inodes of one disk against the configured minimum.

    The figures are those of the latest `update`. Free and total are both 0 if the file system does not report them.
    """

    def __init__(self, floor: Floor | None) -> None:
        self.free_bytes = self.total_bytes = self.free_inodes = self.total_inodes = self.floor_bytes = 0
        self.problem = ""
        """Why the configured minimum free space cannot be applied as written, or "" if it can."""
        self._floor = floor
        self._largest_bytes = 0
        self._bytes = _Gauge()
        self._inodes = _Gauge()

    def update(self, disk: os.statvfs_result, now_ms: int) -> None:
        """Update the figures from a new `statvfs` result."""
        self.free_bytes, self.total_bytes = _zero_if_implausible(
            disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize
        )
        self.free_inodes, self.total_inodes = _zero_if_implausible(disk.f_favail, disk.f_files)
        if self._floor is None:
            return
        # A ZFS dataset shrinks as its pool fills, so validate the minimum against the largest size seen so far.
        self._largest_bytes = max(self._largest_bytes, self.total_bytes)
        self.floor_bytes = self._floor.size_bytes or int(self._floor.share * self.total_bytes)
        self.problem = ""
        if not self.total_bytes:
            self.floor_bytes = 0
            self.problem = "the disk does not report its free space, so the minimum free space is not enforced"
        elif self.floor_bytes > self._largest_bytes:
            self.floor_bytes = int(FALLBACK_SHARE * self.total_bytes)
            self.problem = f"the minimum free space is larger than the disk, so {FALLBACK_SHARE:.0%} is used; lower it"
        self._bytes.update(self.free_bytes, self.floor_bytes, now_ms)
        self._inodes.update(self.free_inodes, FREE_INODES_MIN * self.total_inodes, now_ms)

    def is_below_minimum(self) -> bool:
        return self._bytes.missing > 0 or self._inodes.missing > 0

    def needs_purge(self, trash_bytes: int, trash_inodes: int) -> bool:
        """Return True if the trash should be purged early. The arguments are what purging all of it would free."""
        return self._bytes.needs_purge(trash_bytes) or self._inodes.needs_purge(trash_inodes)

    def expect_freed_space(self, removed: os.stat_result) -> None:
        """Count a purged file's space as free until the file system reports it, unless it has other hard links."""
        if removed.st_nlink == 1:
            # Add one block, because even an empty file occupies some space.
            self._bytes.expect_freed_space((removed.st_blocks + 1) * BLOCK_BYTES)
            self._inodes.expect_freed_space(1)


def _zero_if_implausible(free: int, total: int) -> tuple[int, int]:
    """Return `(free, total)`, or `(0, 0)` if the values are implausible.

    CephFS reports -1 free inodes, and some file systems report a total of 0 or -1.
    """
    return (free, total) if 0 <= free <= total < 1 << 63 else (0, 0)


@dataclass(slots=True)
class _Gauge:
    """Tracks either the free bytes or the free inodes of a disk, and compares them with the configured minimum."""

    floor: float = 0
    missing: float = 0
    below_since_ms: int | None = None
    has_lasted: bool = False
    free: int = 0
    """The number of free bytes or inodes, as the file system last reported it."""
    awaited: int = 0
    """The number of bytes or inodes that were purged, but that the file system does not report as free yet."""
    free_min: int = 0
    until_s: float = 0.0
    """The monotonic time until which the space of purged trash counts as free, even if it is not yet reported as free.

    It stops counting earlier if the reported free space drops below `free_min`, because a file system snapshot or an
    open file may keep the purged space allocated while the disk fills up.
    """

    def expect_freed_space(self, amount: int) -> None:
        if not self.awaited:
            self.free_min = self.free // 2
            self.until_s = time.monotonic() + LAG_S_MAX
        self.awaited += amount

    def update(self, free: int, floor: float, now_ms: int) -> None:
        newly_free = max(0, free - self.free)
        self.free = free
        # It is enough if half of the purged space shows up as free, since other programs may have used the rest.
        is_reported = 2 * newly_free >= self.awaited
        is_wait_over = is_reported or free < self.free_min or time.monotonic() >= self.until_s
        self.awaited = 0 if is_wait_over else self.awaited - newly_free
        self.floor = floor
        self.missing = floor - free - self.awaited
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
