"""Decides when trash entries are due, and purges them in short time slices (*turns*).

An entry is purged only when two clocks agree: the wall clock has passed the promised time, and the trash's
`RunningClock` has counted the whole retention period. So as long as the trash has its `clock` file, a wrong wall clock
cannot shorten the period, either at trashing or at purging.

A pause of the cleanups keeps an entry beyond that time (see `MayPurge`). A folder whose purge has begun is finished.

A shortage of free space can shorten the period, even during a pause (see floor.py). Every node then purges the oldest
entries first, one at a time, but none that a place relies on.

Two kinds of scan list the whole trash: a *pass* purges what is due, and a *survey* measures the trash (see survey.py).

All functions block. This module does not deal with the event loop, or with the cluster's claims on cleanups.
"""

import contextlib
import errno
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import takewhile

from garbagetruck.base.printing import printable
from garbagetruck.base.privileged import is_root, open_regular_file
from garbagetruck.cluster.handlers.file.entries import Entry
from garbagetruck.cluster.handlers.file.fence import FenceBusyError
from garbagetruck.cluster.handlers.file.floor import Floor, Room
from garbagetruck.cluster.handlers.file.sizes import Size, compute_freed_file_bytes
from garbagetruck.cluster.handlers.file.survey import Survey
from garbagetruck.cluster.handlers.file.trash import NAME, PURGING, RESTORED, Shard, Trash, open_trash
from garbagetruck.cluster.handlers.file.walk import NO_ROOM, Descent, ForbiddenError, StoppedError, closing
from garbagetruck.cluster.handlers.interface import Space

TURN_S_MAX = 0.2
"""The length of one time slice of purging. If work remains, a pause of the same length follows."""
PAUSE_S_MIN = 1.0
FLOOR_EVERY_S = 0.25
CLOCK_EVERY_S = 10.0
"""How often the clock that measures retention in the trash is saved to disk.

A restart sets that clock back by at most this many seconds.
"""
PASS_EVERY_S = 600.0
"""The longest interval between two scans for due trash entries, unless `LISTING_SHARE_MAX` requires a longer one.

The trash has to be scanned regularly because other nodes also add entries to it.
"""
LISTING_SHARE_MAX = 0.01
"""The largest fraction of the time to spend on listing the trash.

A large trash is scanned less often to stay below it.
"""
RESTORED_MS = 30 * 86_400_000
"""How long the metadata of a restored entry is kept after its due time.

While the metadata exists, a retried cleanup does not delete the restored file again.
"""
OLDEST_MAX = 5_000
"""How many of the oldest trash entries are remembered, to be purged first if the disk runs short of space.

When all of them have been purged, a new scan finds more.
"""
PURGED_EARLY = "trash_purged_early"
BYPASSED = "trash_bypassed"
_CLOCK_BYTES = 20
_UNTRUSTED_FILE_ERRNOS = frozenset({errno.ELOOP, errno.EINVAL, errno.EPERM})
"""The error numbers with which `open_regular_file` rejects a link, a special file or another user's file."""

type MayPurge = Callable[[str], bool]
"""Returns True if a namespace's due entries may be purged, because its cleanups are known not to be paused.

It is called on the purging thread, right before each purge.
"""


def wall_ms() -> int:
    return time.time_ns() // 1_000_000


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class RunningClock:
    """A persistent clock for the trash's retention, which advances only while a process is managing the trash.

    The trash's `clock` file stores the highest value reached so far. Each process reads that value, and counts on from
    there with its monotonic clock. If the file is missing, this clock starts at the wall-clock time, so the wall clock
    alone decides when entries are due. Usable from any thread.
    """

    def __init__(self) -> None:
        self._offset_ms: int | None = None

    def now_ms(self, trash: Trash) -> int:
        return self.synchronize(trash) if self._offset_ms is None else monotonic_ms() + self._offset_ms

    def synchronize(self, trash: Trash) -> int:
        """Advance this clock to the stored value if that is later, save the result, and return it. Raises `OSError`."""
        owners = [os.fstat(trash.descriptor).st_uid] if is_root() else []
        try:
            file = open_regular_file("clock", os.O_RDWR | os.O_CREAT, owners, dir_fd=trash.descriptor)
        except OSError as error:
            if error.errno not in NO_ROOM | _UNTRUSTED_FILE_ERRNOS:
                raise
            # Purging must work without the clock file, for example on a full disk.
            return self._advance_to_stored_time(b"")
        with closing(file):
            now_ms = self._advance_to_stored_time(os.pread(file, _CLOCK_BYTES, 0))
            with contextlib.suppress(OSError):  # Purging must continue even if the disk is too full for this write.
                os.pwrite(file, b"%0*d" % (_CLOCK_BYTES, now_ms), 0)
        return now_ms

    def _advance_to_stored_time(self, stored: bytes) -> int:
        at_ms = monotonic_ms()
        known = [int(stored)] if stored.isdigit() else []
        if self._offset_ms is not None:
            known.append(at_ms + self._offset_ms)
        now_ms = max(known, default=wall_ms())
        self._offset_ms = now_ms - at_ms
        return now_ms


@dataclass(slots=True)
class _Pass:
    """The state of one scan through all subfolders (shards) of the trash, which purges the entries that are due."""

    shards: list[str]
    next_ms: float
    """When the next scan is needed, on the trash's `RunningClock`."""
    due: list[str] = field(default_factory=list)
    """The names of the due entries that remain to be purged in the current subfolder of the trash."""
    listing_s: float = 0.0


class Purger:
    """Purges and measures one root's trash.

    Only one thread at a time may call `run_time_slice`. Other threads may read the attributes.
    """

    def __init__(
        self, period_ms: int, owner: int | None = None, floor: Floor | None = None, space: Space | None = None
    ) -> None:
        """Create a purger for a trash that belongs to the user id `owner`.

        `period_ms` is how long new entries stay in the trash, or 0 if this handler adds none.
        """
        self.owner = owner
        self.period_ms = period_ms
        self.clock = RunningClock()
        self.space = space or Space(store="", free_bytes=0, total_bytes=0)
        self.floor = floor
        self.lost: deque[tuple[str, str]] = deque()
        """The files that were deleted early for lack of space, as (`PURGED_EARLY` or `BYPASSED`, path).

        Any thread may append, and `take_early_deletions` removes the items.
        """
        self._room = Room(floor)
        self._size = Size()
        """What an early purge could free, according to the latest completed measurement."""
        self._pass: _Pass | None = None
        self._survey = Survey([], {}, 0)
        self._oldest: list[Entry] = []
        self._next_ms = self._next_survey_ms = self._next_clock_ms = 0.0
        self._turn_ends_s = 0.0
        self._descent = Descent()

    def run_time_slice(self, root: int, may_purge: MayPurge = lambda _namespace: True) -> float:
        """Purge and measure for about `TURN_S_MAX`, and return the seconds until the next call. Raises `OSError`."""
        self._turn_ends_s = time.monotonic() + TURN_S_MAX
        try:
            with open_trash(root, owner=self.owner) as trash:
                now_ms = self.clock.now_ms(trash)
                if now_ms >= self._next_clock_ms:
                    now_ms = self.clock.synchronize(trash)
                    self._next_clock_ms = now_ms + min(CLOCK_EVERY_S * 1_000, self.period_ms or math.inf)
                self._purge_for_free_space(trash)
                self._measure_trash(trash, now_ms)
                self._purge_due_entries(trash, now_ms, may_purge)
        except FileNotFoundError:
            self.space = replace(self.space, trash_entries=0, trash_bytes=0)
        finally:
            self._update_disk_usage(root)
        if not self._has_time_left():
            return TURN_S_MAX
        return PAUSE_S_MIN if self.floor is None else FLOOR_EVERY_S

    def take_early_deletions(self) -> list[tuple[str, str]]:
        """Return the files that were deleted early since the last call, and count them in the `space` report.

        Do not call this while `run_time_slice` is running.
        """
        if taken := [self.lost.popleft() for _ in range(len(self.lost))]:
            count = self.space.purged_early + len(taken)
            self.space = replace(self.space, purged_early=count, purged_early_wall_ms=wall_ms())
        return taken

    def record_failure(self, name: str, error: Exception) -> None:
        """Count a failed purge in `space`, and keep its message unless an earlier problem is already recorded."""
        reason = getattr(error, "strerror", None) or error
        first = self.space.purge_problem or printable(f"{name}: {reason}")
        self.space = replace(self.space, purges_failed=self.space.purges_failed + 1, purge_problem=first)

    def _has_time_left(self) -> bool:
        return time.monotonic() < self._turn_ends_s

    def _update_disk_usage(self, folder: int) -> None:
        room = self._room
        room.update(os.fstatvfs(folder), monotonic_ms())
        self.space = replace(
            self.space,
            free_bytes=room.free_bytes,
            total_bytes=room.total_bytes,
            free_inodes=room.free_inodes,
            total_inodes=room.total_inodes,
            floor_bytes=room.floor_bytes,
            purge_problem=self.space.purge_problem or room.problem,
        )

    def _needs_purge(self, trash: Trash) -> bool:
        self._update_disk_usage(trash.descriptor)
        last = self._size
        so_far = self._survey.size
        return self._room.needs_purge(max(last.disk_bytes, so_far.disk_bytes), max(last.inodes, so_far.inodes))

    def _purge_for_free_space(self, trash: Trash) -> None:
        """Purge the oldest trash entries ahead of schedule while the disk is short of space.

        If no known entry is left and space is still short, also remove the trash's empty subfolders (shards).
        """
        while self._oldest and self._has_time_left() and self._needs_purge(trash):
            entry = self._oldest[0]
            try:
                with contextlib.suppress(FileNotFoundError), trash.shard(entry.key) as shard:
                    self._purge_entry_early(shard, entry)
            except StoppedError, FenceBusyError:
                # Schedule a scan, so that this partly purged folder is finished even if the shortage ends first.
                self._next_ms = 0
                return
            except (OSError, ForbiddenError) as error:
                self.record_failure(entry.name, error)
            del self._oldest[0]
        if not self._oldest and self._room.is_below_minimum():
            for name in takewhile(lambda _: self._has_time_left(), trash.shards()):
                trash.remove_if_empty(name)

    def _purge_entry_early(self, shard: Shard, entry: Entry) -> None:
        is_whole = not entry.is_purging and not shard.is_partly_purged(entry.key)
        has_begun = is_whole and shard.begin_purge(entry.name, self._record_removal)
        if has_begun and entry.note is not None and entry.note.until_ms > wall_ms():
            self.lost.append((PURGED_EARLY, entry.path))
        for name in {entry.name, f"{entry.key}.{PURGING}"}:  # This also finishes a purge that another node began.
            if shard.lstat(name) is not None:
                self._purge_entry(shard, name)

    def _measure_trash(self, trash: Trash, now_ms: int) -> None:
        """Continue the scan that measures the trash and finds its oldest entries, or start a new scan if one is due."""
        if self._survey.has_ended():
            needs_more = self._survey.size.inodes and not self._oldest and self._needs_purge(trash)
            if now_ms < self._next_survey_ms and not needs_more:
                return
            oldest_max = OLDEST_MAX if self.floor else 0
            self._survey = Survey(trash.shards(), self._survey.folders, oldest_max)
        survey = self._survey
        survey.advance(trash, self._has_time_left)
        if not survey.shards:
            self._oldest = survey.oldest
        if survey.has_ended():
            self._next_survey_ms = now_ms + _compute_pause_after_scan_ms(survey.listing_s)
            self._size = survey.size
            self.space = replace(self.space, trash_entries=survey.entries, trash_bytes=survey.file_bytes)

    def _purge_due_entries(self, trash: Trash, now_ms: int, may_purge: MayPurge) -> None:
        if self._pass is None and now_ms >= self._next_ms:
            latest_ms = now_ms + min(PASS_EVERY_S * 1_000, self.period_ms or math.inf)
            self._pass = _Pass(trash.shards(), latest_ms)
            self.space = replace(self.space, purge_problem="")
        if self._pass is not None and self._continue_scan(trash, self._pass, now_ms, may_purge):
            self._next_ms = max(self._pass.next_ms, now_ms + _compute_pause_after_scan_ms(self._pass.listing_s))
            self._pass = None

    def _continue_scan(self, trash: Trash, current: _Pass, now_ms: int, may_purge: MayPurge) -> bool:
        """Continue a scan for due entries until the time slice ends. Return True if the scan is complete."""
        while (current.due or current.shards) and self._has_time_left():
            name = current.due.pop() if current.due else current.shards.pop()
            try:
                with trash.shard(name) as shard:
                    if NAME.fullmatch(name):
                        self._purge_if_expired(shard, name, current, now_ms, may_purge)
                    else:
                        self._collect_due_entries(shard, current, now_ms)
            except StoppedError:
                current.due += {name, f"{name.partition('.')[0]}.{PURGING}"}
            except FileNotFoundError:
                pass  # Another node has removed the empty shard.
            except FenceBusyError:
                current.next_ms = now_ms
            except (OSError, ForbiddenError) as error:
                self.record_failure(name, error)
        return not current.due and not current.shards

    def _collect_due_entries(self, shard: Shard, current: _Pass, now_ms: int) -> None:
        started_s = time.thread_time()
        for name, due_ms in _list_due_times(shard):
            if due_ms <= now_ms:
                current.due.append(name)
            else:
                current.next_ms = min(current.next_ms, due_ms)
        current.listing_s += time.thread_time() - started_s

    def _purge_if_expired(self, shard: Shard, name: str, current: _Pass, now_ms: int, may_purge: MayPurge) -> None:
        started_s = time.thread_time()
        key, _, part = name.partition(".")
        if part in ("", RESTORED):
            with shard.locked():
                shard.remove_unused_metadata(key, restored_too=part == RESTORED)
        elif part == PURGING:
            self._purge_entry(shard, name)
        elif (note := shard.read_note(key)) is None:
            pass  # Without its metadata, the entry's purge time is unknown. An operator sees it in `trash list`.
        elif (left_ms := note.until_ms - wall_ms()) > 0:
            current.next_ms = min(current.next_ms, now_ms + left_ms)
        elif may_purge(note.namespace):
            self._purge_entry(shard, name)
        else:
            current.next_ms = now_ms
            current.listing_s += time.thread_time() - started_s

    def _purge_entry(self, shard: Shard, name: str) -> None:
        """Permanently delete one trash entry. Stop when the time slice ends, but not before one file has been removed.

        If a slice could end without removing anything, a large folder that cannot be emptied would be retried in every
        slice, and would block all other entries. In a deep folder, more than one must be removed (see `Descent`).
        """
        self._descent = Descent()
        shard.purge(name, self._may_continue_purging, self._record_removal)

    def _may_continue_purging(self) -> bool:
        self._descent.record_step()
        return self._has_time_left() or not self._descent.is_repaid()

    def _record_removal(self, removed: os.stat_result) -> None:
        self._descent.record_removal()
        self._room.expect_freed_space(removed)
        self.space = replace(self.space, purged_bytes=self.space.purged_bytes + compute_freed_file_bytes(removed))


def _compute_pause_after_scan_ms(listing_s: float) -> float:
    """Return the pause before the next scan, given the CPU seconds that the last scan spent on listing."""
    return max(PAUSE_S_MIN, listing_s / LISTING_SHARE_MAX) * 1_000


def _list_due_times(shard: Shard) -> Iterator[tuple[str, int]]:
    """Yield the name and purge time of each entry in a shard.

    Metadata whose trashed file is gone is included. The times are on the trash's `RunningClock`. An entry's purge time
    is part of its name, so its metadata need not be read.
    """
    notes = []
    keys_with_files = set()
    for found in filter(None, map(NAME.fullmatch, shard.list_names())):
        if found["part"] in (None, RESTORED):
            notes.append(found)
        else:
            keys_with_files.add(found["key"])
            due_ms = 0 if found["part"] == PURGING else int(found["part"])
            yield found[0], due_ms
    for found in notes:
        if found["key"] in keys_with_files:
            continue
        note = shard.read_note(found["key"])
        if note is not None:
            extra_ms = RESTORED_MS if found["part"] else 0
            yield found[0], note.due_ms + extra_ms
