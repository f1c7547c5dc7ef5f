"""Decides when a trash's entries are due, and purges them in short turns. Every node does so, leader or not.

An entry is purged when two clocks agree: the wall clock has passed the promised time, and the trash's `RunningClock`
has counted the whole period. So a wall clock that is wrong, at either end, cannot shorten the period. Only a
floor of free space can: while it calls for a purge (floor.py), the oldest entries go first, one at a time.

All of this blocks. Must not know: the event loop, claims.
"""

import contextlib
import errno
import math
import os
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import takewhile

from garbagetruck.base.printing import printable
from garbagetruck.base.privileged import is_root, open_plain
from garbagetruck.cluster.handlers.file.entries import Entry
from garbagetruck.cluster.handlers.file.fence import FenceBusyError
from garbagetruck.cluster.handlers.file.floor import Floor, Room
from garbagetruck.cluster.handlers.file.sizes import Size, bytes_of
from garbagetruck.cluster.handlers.file.survey import Survey
from garbagetruck.cluster.handlers.file.trash import NAME, PURGING, RESTORED, Shard, Trash, opened_trash
from garbagetruck.cluster.handlers.file.walk import NO_ROOM, ForbiddenError, StoppedError, closing
from garbagetruck.cluster.handlers.interface import Space

TURN_S_MAX = 0.2
"""How long one turn works. An equal pause follows it."""
PAUSE_S_MIN = 1.0
FLOOR_EVERY_S = 0.25
CLOCK_EVERY_S = 10.0
"""How often the clock is stored. A restart loses at most this much."""
PASS_EVERY_S = 600.0
"""The longest pause between two passes: other nodes add entries that this one has not seen."""
LISTING_SHARE_MAX = 0.01
"""Passes are spaced so that listing a large trash takes at most this share of the time. So are surveys."""
RESTORED_MS = 30 * 86_400_000
"""How long after its due time a restored entry still stops a retry of its cleanup."""
OLDEST_MAX = 5_000
"""How many entries are at hand for the floor. When they are purged, a survey finds more."""
PURGED_EARLY = "trash_purged_early"
BYPASSED = "trash_bypassed"
_CLOCK_BYTES = 20
_PLANTED = frozenset({errno.ELOOP, errno.EINVAL, errno.EPERM})
"""How `open_plain` refuses a file."""


def wall_ms() -> int:
    return time.time_ns() // 1_000_000


def monotonic_ms() -> int:
    return time.monotonic_ns() // 1_000_000


class RunningClock:
    """Counts the milliseconds during which some process served a trash. Used from any thread.

    Each process counts on from the highest value that it has read, by its monotonic clock. A new trash starts at the
    wall clock's time, so a lost file only leaves the decision to the wall clock.
    """

    def __init__(self) -> None:
        self._offset_ms: int | None = None

    def now_ms(self, trash: Trash) -> int:
        return self.synchronize(trash) if self._offset_ms is None else monotonic_ms() + self._offset_ms

    def synchronize(self, trash: Trash) -> int:
        """Catch up with the stored value, store this one, and return it. Raises `OSError`."""
        owners = [os.fstat(trash.descriptor).st_uid] if is_root() else []
        try:
            file = open_plain("clock", os.O_RDWR | os.O_CREAT, owners, dir_fd=trash.descriptor)
        except OSError as error:
            if error.errno not in NO_ROOM | _PLANTED:
                raise
            return self._catch_up(b"")  # a full disk must still be purged
        with closing(file):
            now_ms = self._catch_up(os.pread(file, _CLOCK_BYTES, 0))
            with contextlib.suppress(OSError):  # likewise
                os.pwrite(file, b"%0*d" % (_CLOCK_BYTES, now_ms), 0)
        return now_ms

    def _catch_up(self, stored: bytes) -> int:
        at_ms = monotonic_ms()
        known = [int(stored)] if stored.isdigit() else []
        known += [] if self._offset_ms is None else [at_ms + self._offset_ms]
        now_ms = max(known, default=wall_ms())
        self._offset_ms = now_ms - at_ms
        return now_ms


@dataclass(slots=True)
class _Pass:
    """One walk through all shards."""

    shards: list[str]
    next_ms: float
    """When the next pass is needed, on the running clock."""
    due: list[str] = field(default_factory=list)
    """Names that are still to be purged, all in one shard."""
    listing_s: float = 0.0


class Purger:
    """Purges and measures one root's trash. One thread at a time calls `turn`; any other may read the attributes."""

    def __init__(
        self, period_ms: int, owner: int | None = None, floor: Floor | None = None, space: Space | None = None
    ) -> None:
        """`period_ms` is how long new entries stay; 0 if this handler adds none. `owner` is the trash's."""
        self.owner = owner
        self.period_ms = period_ms
        self.clock = RunningClock()
        self.space = space or Space(store="", free_bytes=0, total_bytes=0)
        self.floor = floor
        self.lost: deque[tuple[str, str]] = deque()
        """`PURGED_EARLY` or `BYPASSED`, with the path. Any thread appends, and `take_lost` removes."""
        self._room = Room(floor)
        self._size = Size()
        """Of the trash, by the latest survey that has ended."""
        self._pass: _Pass | None = None
        self._survey = Survey([], {}, 0)
        self._oldest: list[Entry] = []
        self._next_ms = self._next_survey_ms = self._next_clock_ms = 0.0
        self._turn_ends_s = 0.0
        self._has_removed = False

    def turn(self, root: int) -> float:
        """Work for at most `TURN_S_MAX`, and return the seconds until the next turn. Raises `OSError`."""
        self._turn_ends_s = time.monotonic() + TURN_S_MAX
        try:
            with opened_trash(root, owner=self.owner) as trash:
                if (now_ms := self.clock.now_ms(trash)) >= self._next_clock_ms:
                    now_ms = self.clock.synchronize(trash)
                    self._next_clock_ms = now_ms + min(CLOCK_EVERY_S * 1_000, self.period_ms or math.inf)
                self._make_room(trash)
                self._measure(trash, now_ms)
                self._purge_due(trash, now_ms)
        except FileNotFoundError:
            self.space = replace(self.space, trash_entries=0, trash_bytes=0)
        finally:
            self._look_at_disk(root)
        if not self._has_turn():
            return TURN_S_MAX
        return PAUSE_S_MIN if self.floor is None else FLOOR_EVERY_S

    def take_lost(self) -> list[tuple[str, str]]:
        """Count and return what was deleted before its time since the last call. Call it between turns."""
        if taken := [self.lost.popleft() for _ in range(len(self.lost))]:
            count = self.space.purged_early + len(taken)
            self.space = replace(self.space, purged_early=count, purged_early_wall_ms=wall_ms())
        return taken

    def note_failure(self, name: str, error: Exception) -> None:
        first = self.space.purge_problem or printable(f"{name}: {getattr(error, 'strerror', None) or error}")
        self.space = replace(self.space, purges_failed=self.space.purges_failed + 1, purge_problem=first)

    def _has_turn(self) -> bool:
        return time.monotonic() < self._turn_ends_s

    def _look_at_disk(self, folder: int) -> None:
        room = self._room
        room.look(os.fstatvfs(folder), monotonic_ms())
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
        self._look_at_disk(trash.descriptor)
        last = self._size
        so_far = self._survey.size
        return self._room.needs_purge(max(last.disk_bytes, so_far.disk_bytes), max(last.inodes, so_far.inodes))

    def _make_room(self, trash: Trash) -> None:
        while self._oldest and self._has_turn() and self._needs_purge(trash):
            entry = self._oldest[0]
            try:
                with contextlib.suppress(FileNotFoundError), trash.shard(entry.key) as shard:
                    self._purge_early(shard, entry)
            except (StoppedError, FenceBusyError):
                self._next_ms = 0  # if the floor is met meanwhile, a pass finishes the folder
                return
            except (OSError, ForbiddenError) as error:
                self.note_failure(entry.name, error)
            del self._oldest[0]
        if not self._oldest and self._room.is_below():
            for name in takewhile(lambda _: self._has_turn(), trash.shards()):
                trash.remove_if_empty(name)

    def _purge_early(self, shard: Shard, entry: Entry) -> None:
        is_whole = not entry.is_purging and not shard.is_spoiled(entry.key)
        has_begun = is_whole and shard.begin_purge(entry.name, self._note_removed)
        if has_begun and entry.note is not None and entry.note.until_ms > wall_ms():
            self.lost.append((PURGED_EARLY, entry.path))
        for name in {entry.name, f"{entry.key}.{PURGING}"}:  # also if another node began it
            if shard.look(name) is not None:
                self._delete(shard, name)

    def _measure(self, trash: Trash, now_ms: int) -> None:
        if self._survey.has_ended():
            needs_more = self._survey.entries and not self._oldest and self._needs_purge(trash)
            if now_ms < self._next_survey_ms and not needs_more:
                return
            self._survey = Survey(trash.shards(), self._survey.folders, OLDEST_MAX if self.floor else 0)
        survey = self._survey
        survey.go_on(trash, self._has_turn)
        if not survey.shards:
            self._oldest = survey.oldest
        if survey.has_ended():
            self._next_survey_ms = now_ms + _pause_ms(survey.listing_s)
            self._size = survey.size
            self.space = replace(self.space, trash_entries=survey.entries, trash_bytes=survey.file_bytes)

    def _purge_due(self, trash: Trash, now_ms: int) -> None:
        if self._pass is None and now_ms >= self._next_ms:
            latest_ms = now_ms + min(PASS_EVERY_S * 1_000, self.period_ms or math.inf)
            self._pass, self.space = _Pass(trash.shards(), latest_ms), replace(self.space, purge_problem="")
        if self._pass is not None and self._go_on(trash, self._pass, now_ms):
            self._next_ms = max(self._pass.next_ms, now_ms + _pause_ms(self._pass.listing_s))
            self._pass = None

    def _go_on(self, trash: Trash, current: _Pass, now_ms: int) -> bool:
        """Return whether the pass has ended."""
        while (current.due or current.shards) and self._has_turn():
            name = current.due.pop() if current.due else current.shards.pop()
            try:
                with trash.shard(name) as shard:
                    if NAME.fullmatch(name):
                        self._purge(shard, name, current, now_ms)
                    else:
                        self._list(shard, current, now_ms)
            except StoppedError:
                current.due += {name, f"{name.partition('.')[0]}.{PURGING}"}
            except FileNotFoundError:
                pass  # another node has removed the empty shard
            except FenceBusyError:
                current.next_ms = now_ms
            except (OSError, ForbiddenError) as error:
                self.note_failure(name, error)
        return not current.due and not current.shards

    def _list(self, shard: Shard, current: _Pass, now_ms: int) -> None:
        started_s = time.thread_time()
        for name, due_ms in _due_times(shard):
            if due_ms <= now_ms:
                current.due.append(name)
            else:
                current.next_ms = min(current.next_ms, due_ms)
        current.listing_s += time.thread_time() - started_s

    def _purge(self, shard: Shard, name: str, current: _Pass, now_ms: int) -> None:
        key, _, part = name.partition(".")
        if part in ("", RESTORED):
            with shard.locked():
                shard.drop_note(key, restored_too=part == RESTORED)
        elif part == PURGING:
            self._delete(shard, name)
        elif (note := shard.note(key)) is None:
            pass  # its promised time is unknown: `trash list` shows it, and an operator decides
        elif (left_ms := note.until_ms - wall_ms()) > 0:
            current.next_ms = min(current.next_ms, now_ms + left_ms)
        else:
            self._delete(shard, name)

    def _delete(self, shard: Shard, name: str) -> None:
        """A turn ends only after progress. Otherwise a large folder that cannot be emptied would take all turns."""
        self._has_removed = False
        shard.purge(name, lambda: self._has_turn() or not self._has_removed, self._note_removed)

    def _note_removed(self, removed: os.stat_result) -> None:
        self._has_removed = True
        self._room.expect(removed)
        self.space = replace(self.space, purged_bytes=self.space.purged_bytes + bytes_of(removed))


def _pause_ms(listing_s: float) -> float:
    return max(PAUSE_S_MIN, listing_s / LISTING_SHARE_MAX) * 1_000


def _due_times(shard: Shard) -> Iterator[tuple[str, int]]:
    """Each thing, and each note without a thing, with its time on the running clock. A thing's name holds its time."""
    notes = []
    keys_of_things = set()
    for found in filter(None, map(NAME.fullmatch, shard.names())):
        if found["part"] in (None, RESTORED):
            notes.append(found)
        else:
            keys_of_things.add(found["key"])
            yield found[0], 0 if found["part"] == PURGING else int(found["part"])
    for found in notes:
        if found["key"] not in keys_of_things and (note := shard.note(found["key"])) is not None:
            yield found[0], note.due_ms + (RESTORED_MS if found["part"] else 0)
