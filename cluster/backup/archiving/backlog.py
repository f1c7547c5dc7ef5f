"""An in-memory buffer of the cleanup results that a node has applied, but that may not be in the history yet.

Each result is an `Ending`, the record of how one cleanup ended. The buffer is needed because the results cannot be read
back from the log: they depend on the state before a log entry, as well as on the entry.

Invariants: the buffer holds every result after the log position `base`, and uses at most `bytes_max`. It reads no
clock.
"""

from array import array
from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from garbagetruck.cluster.machine.records.endings import Ending

ENTRY_BYTES = 24
"""The bytes of memory that the backlog uses for each log entry, not counting the entry's encoded cleanup results."""
OVERFLOW_SHARE = 16
"""When the backlog is full, it drops the oldest 1/OVERFLOW_SHARE of its entries."""

NOT_APPLIED = "the nodes restarted or fell behind while the history was off or could not be written"
OVERFLOWED = "the nodes ran out of room while the history could not be written"
LOST_BY_STORAGE = "the storage lost its latest writes"

_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Ending)


class Mark(NamedTuple):
    """A position in the log: an entry's index, and the cluster time after that entry was applied."""

    entry: int
    clock_ms: int


class Backlog:
    """Buffers the results of the cleanups that ended in each log entry after the position `base`.

    The data is packed into arrays, so that Python's garbage collector does not have to scan it.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.restart(Mark(0, 0))

    def restart(self, base: Mark) -> None:
        """Drop all entries and continue from `base`, because a snapshot has replaced the state."""
        self.base = base
        self.why_missing = NOT_APPLIED
        """The reason why this backlog does not contain the log entries up to the position `base`.

        If the history in the storage lacks those entries too, a gap is recorded there with this reason.
        """
        self._indexes = array("q")
        self._clocks_ms = array("q")
        self._lines = bytearray()
        self._ends = array("q")
        """For each log entry, the byte offset at which its encoded cleanup results end.

        The offsets also count the bytes that were already dropped from the front of `_lines`.
        """
        self._dropped_bytes = 0

    def __len__(self) -> int:
        return len(self._indexes)

    @property
    def size_bytes(self) -> int:
        return len(self._lines) + len(self) * ENTRY_BYTES

    @property
    def first(self) -> Mark:
        """The position of the oldest entry, or `base` if the backlog is empty."""
        return self._log_position_after_oldest(min(1, len(self)))

    @property
    def last(self) -> Mark:
        """The position of the newest entry, or `base` if the backlog is empty."""
        return self._log_position_after_oldest(len(self))

    def add(self, mark: Mark, endings: Sequence[Ending]) -> None:
        """Append a log entry with the results of the cleanups that ended in it. Drop the oldest entries on overflow."""
        if endings:
            self._lines += _encoder.encode_lines(endings)
        self._indexes.append(mark.entry)
        self._clocks_ms.append(mark.clock_ms)
        self._ends.append(self._dropped_bytes + len(self._lines))
        while self.size_bytes > self._bytes_max:
            self._drop_oldest(1 + len(self) // OVERFLOW_SHARE, OVERFLOWED)

    def drop_entries_up_to(self, index: int) -> None:
        """Drop the entries up to `index`, because they are already in the history."""
        if self.base.entry < index and self:
            self._drop_oldest(bisect_right(self._indexes, index), LOST_BY_STORAGE)
            if self:  # `index` may be an internal Raft entry that only another node's backlog had
                self.base = Mark(index, self.base.clock_ms)

    def peek_batch(self, bytes_max: int | None) -> tuple[Mark, list[Ending]]:
        """Return the next rows to write to the history, as (log position of its last entry, its cleanup results).

        They come from the oldest entries that fit into `bytes_max`, and at least one. If `bytes_max` is None, from
        exactly one. The entries stay in the backlog.
        """
        count = 1
        if bytes_max is not None:
            count = max(1, bisect_right(self._ends, self._dropped_bytes + bytes_max))
        end = self._ends[count - 1] - self._dropped_bytes
        return self._log_position_after_oldest(count), _decoder.decode_lines(self._lines[:end])

    def _log_position_after_oldest(self, count: int) -> Mark:
        """Return the position reached after the oldest `count` entries, which is `base` if `count` is 0."""
        return Mark(self._indexes[count - 1], self._clocks_ms[count - 1]) if count else self.base

    def _drop_oldest(self, count: int, why: str) -> None:
        self.base = self._log_position_after_oldest(count)
        self.why_missing = why
        if count:
            del self._lines[: self._ends[count - 1] - self._dropped_bytes]
            self._dropped_bytes = self._ends[count - 1]
            del self._indexes[:count], self._clocks_ms[:count], self._ends[:count]
