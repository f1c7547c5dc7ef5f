"""Holds the endings that a node has applied and that the history may still lack.

The log cannot serve for this: an ending follows from an entry only together with the state before it.

Invariants: the backlog has every ending after its `base`, and takes at most `bytes_max`. It reads no clock.
"""

from array import array
from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from garbagetruck.cluster.machine.endings import Ending

ENTRY_BYTES = 24
"""What each entry takes beside its endings."""
OVERFLOW_SHARE = 16
"""A full backlog drops one in this many of its entries at once, the oldest."""

NOT_APPLIED = "the nodes restarted or fell behind while the history was off or could not be written"
OVERFLOWED = "the nodes ran out of room while the history could not be written"
LOST_BY_STORAGE = "the storage lost its latest writes"

_encoder = msgspec.json.Encoder()
_decoder = msgspec.json.Decoder(Ending)


class Mark(NamedTuple):
    """A log entry, and the cluster time after it."""

    entry: int
    clock_ms: int


class Backlog:
    """The entries after `base`, with their endings. It is packed, so that it costs the garbage collector nothing."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.restart(Mark(0, 0))

    def restart(self, base: Mark) -> None:
        """Drop everything, because a snapshot has replaced the state."""
        self.base = base
        self.why_missing = NOT_APPLIED
        """The reason for a gap, if the history ends before `base`."""
        self._indexes, self._clocks_ms = array("q"), array("q")
        self._lines = bytearray()
        self._ends = array("q")
        """Where each entry's lines end, counting the dropped bytes."""
        self._dropped_bytes = 0

    def __len__(self) -> int:
        return len(self._indexes)

    @property
    def size_bytes(self) -> int:
        return len(self._lines) + len(self) * ENTRY_BYTES

    @property
    def first(self) -> Mark:
        return self._mark(min(1, len(self)))

    @property
    def last(self) -> Mark:
        return self._mark(len(self))

    def add(self, mark: Mark, endings: Sequence[Ending]) -> None:
        """Add the next entry."""
        if endings:
            self._lines += _encoder.encode_lines(endings)
        self._indexes.append(mark.entry)
        self._clocks_ms.append(mark.clock_ms)
        self._ends.append(self._dropped_bytes + len(self._lines))
        while self.size_bytes > self._bytes_max:
            self._drop(1 + len(self) // OVERFLOW_SHARE, OVERFLOWED)

    def drop_recorded(self, index: int) -> None:
        """Drop the entries up to `index`, which the history covers."""
        if self.base.entry < index and self:
            self._drop(bisect_right(self._indexes, index), LOST_BY_STORAGE)
            if self:  # `index` may be one of Raft's own entries, which another node has marked
                self.base = Mark(index, self.base.clock_ms)

    def run(self, bytes_max: int | None) -> tuple[Mark, list[Ending]]:
        """The first entry, and those after it that fit into `bytes_max`: their last mark, and their endings."""
        count = 1 if bytes_max is None else max(1, bisect_right(self._ends, self._dropped_bytes + bytes_max))
        return self._mark(count), _decoder.decode_lines(self._lines[: self._ends[count - 1] - self._dropped_bytes])

    def _mark(self, count: int) -> Mark:
        return Mark(self._indexes[count - 1], self._clocks_ms[count - 1]) if count else self.base

    def _drop(self, count: int, why: str) -> None:
        self.base = self._mark(count)
        self.why_missing = why
        if count:
            del self._lines[: self._ends[count - 1] - self._dropped_bytes]
            self._dropped_bytes = self._ends[count - 1]
            del self._indexes[:count], self._clocks_ms[:count], self._ends[:count]
