"""Decides when a trash's entries are due, and purges them in short turns. Every node does so, leader or not.

An entry is purged when two clocks agree: the wall clock has passed the promised time, and the trash's `RunningClock`
has counted the whole period. So a wall clock that is wrong, at either end, cannot shorten the period.

All of this blocks. Must not know: the event loop, claims.
"""

import contextlib
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

from garbagetruck.cluster.handlers.file.fence import FenceBusyError
from garbagetruck.cluster.handlers.file.trash import NAME, PURGING, RESTORED, Shard, Trash, opened_trash
from garbagetruck.cluster.handlers.file.walk import ForbiddenError, StoppedError, closing

TURN_S_MAX = 0.2
"""How long one turn works. An equal pause follows it."""
PAUSE_S_MIN = 1.0
CLOCK_EVERY_S = 10.0
"""How often the clock is stored. A restart loses at most this much."""
PASS_EVERY_S = 600.0
"""The longest pause between two passes: other nodes add entries that this one has not seen."""
LISTING_SHARE_MAX = 0.01
"""Passes are spaced so that listing a large trash takes at most this share of the time."""
RESTORED_MS = 30 * 86_400_000
"""How long after its due time a restored entry still stops a retry of its cleanup."""
_CLOCK_BYTES = 20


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
        flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        with closing(os.open("clock", flags, 0o600, dir_fd=trash.descriptor)) as file:
            stored, at_ms = os.pread(file, _CLOCK_BYTES, 0), monotonic_ms()
            known = [int(stored)] if stored.isdigit() else []
            known += [] if self._offset_ms is None else [at_ms + self._offset_ms]
            now_ms = max(known, default=wall_ms())
            self._offset_ms = now_ms - at_ms
            with contextlib.suppress(OSError):  # a full disk must still be purged
                os.pwrite(file, b"%0*d" % (_CLOCK_BYTES, now_ms), 0)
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
    """Purges one root's trash. One thread at a time calls `turn`."""

    def __init__(self, period_ms: int, owner: int | None = None) -> None:
        """`period_ms` is how long new entries stay; 0 if this handler adds none. `owner` is the trash's."""
        self.owner = owner
        self.period_ms = period_ms
        self.clock = RunningClock()
        self.problem = ""
        """The first failure of the current or latest pass."""
        self._pass: _Pass | None = None
        self._next_ms = 0.0
        self._turn_ends_s = 0.0

    def turn(self, root: int) -> float:
        """Work for at most `TURN_S_MAX`, and return the seconds until the next turn. Raises `OSError`."""
        idle_s = min(CLOCK_EVERY_S, self.period_ms / 1_000 or CLOCK_EVERY_S)
        with contextlib.suppress(FileNotFoundError), opened_trash(root, owner=self.owner) as trash:
            now_ms = self.clock.synchronize(trash)
            if self._pass is None and now_ms >= self._next_ms:
                latest_ms = now_ms + min(PASS_EVERY_S * 1_000, self.period_ms or PASS_EVERY_S * 1_000)
                self._pass, self.problem = _Pass(trash.shards(), latest_ms), ""
            if self._pass is not None:
                self._turn_ends_s = time.monotonic() + TURN_S_MAX
                if not self._go_on(trash, self._pass, now_ms):
                    return TURN_S_MAX
                pause_s = max(PAUSE_S_MIN, self._pass.listing_s / LISTING_SHARE_MAX)
                self._next_ms, self._pass = max(self._pass.next_ms, now_ms + pause_s * 1_000), None
            return min(idle_s, (self._next_ms - now_ms) / 1_000)
        return idle_s

    def _has_turn(self) -> bool:
        return time.monotonic() < self._turn_ends_s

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
                current.due.append(f"{name.partition('.')[0]}.{PURGING}")
            except FenceBusyError:
                current.next_ms = now_ms
            except (OSError, ForbiddenError) as error:
                self.problem = self.problem or f"{name}: {getattr(error, 'strerror', None) or error}"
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
            shard.purge(name, self._has_turn)
        elif (note := shard.note(key)) is None:
            pass  # its promised time is unknown: `trash list` shows it, and an operator decides
        elif (left_ms := note.until_ms - wall_ms()) > 0:
            current.next_ms = min(current.next_ms, now_ms + left_ms)
        else:
            shard.purge(name, self._has_turn)


def _due_times(shard: Shard) -> Iterator[tuple[str, int]]:
    """Each thing, and each note without a thing, with its time on the running clock. A thing's name holds its time."""
    notes, keys_of_things = [], set()
    for found in filter(None, map(NAME.fullmatch, shard.names())):
        if found["part"] in (None, RESTORED):
            notes.append(found)
        else:
            keys_of_things.add(found["key"])
            yield found[0], 0 if found["part"] == PURGING else int(found["part"])
    for found in notes:
        if found["key"] not in keys_of_things and (note := shard.note(found["key"])) is not None:
            yield found[0], note.due_ms + (RESTORED_MS if found["part"] else 0)
