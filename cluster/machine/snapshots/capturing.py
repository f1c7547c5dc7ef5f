"""Writes a snapshot.

A *capture* reads the state as of one applied index, in parts, while the machine keeps applying entries. Data outside
the tables is copied immediately. Tables are copy-on-write: `TableView` saves an unread row before its first change.
The time to read a part therefore depends only on its rows, and the extra memory on the rows that change while unread.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate
from typing import NamedTuple

from garbagetruck.cluster.machine.snapshots import chunk_format
from garbagetruck.cluster.machine.snapshots.chunk_format import (
    CHUNK_BYTES_MAX,
    ROWS_PER_CHUNK_MAX,
    SCALARS,
    ChunkKind,
    Header,
    Row,
)
from garbagetruck.cluster.machine.state import State, compute_digest

RESOURCES_BYTES_MAX = CHUNK_BYTES_MAX // 4
"""The size in bytes at which a list of encoded resources is split into several snapshot chunks.

Without this limit, a few hundred of the largest resources would exceed `chunk_format.CHUNK_BYTES_MAX`, and make the
chunk unreadable.
"""
HOLDERS_PER_ROW_MAX = 100
"""The maximum number of holders in one snapshot row.

The limit is needed because a network outage can make the state list a million holders that have stopped renewing.
"""


class Part(NamedTuple):
    """The rows of one snapshot chunk, before encoding. The rows are immutable, so any thread may encode them."""

    kind: int
    rows: list[Row]

    def encoded(self) -> bytes:
        """Return this part encoded as a chunk.

        A thousand rows take 1 to 2 ms. Most of that time is spent in compression, which releases the GIL.
        """
        return chunk_format.encode_chunk(self.kind, self.rows)


class Capture:
    """A point-in-time snapshot of the state, which is read in parts while the state keeps changing.

    A state can have only one capture at a time. The caller must either read all parts or call `end`.
    """

    def __init__(self, state: State, applied_index: int, term: int) -> None:
        self._resources = state.resources
        self._tables = list(state.tables().values())
        self._views = deque((table, table.view()) for table in self._tables)
        copied = (
            Part(ChunkKind.HEADER, [build_header(state, applied_index, term)]),
            Part(
                ChunkKind.EXPIRED_HOLDERS,
                _split_holders_into_rows({name: each.items() for name, each in state.expired_holders.items()}),
            ),
            Part(ChunkKind.BRAKE_MISSING, _split_holders_into_rows(state.brake_missing)),
            Part(
                ChunkKind.RENEWERS,
                _split_holders_into_rows({name: each for name, each in state.renewers.items() if each}),
            ),
            Part(ChunkKind.EVENTS, [each.fields_to_write() for each in state.events]),
            Part(ChunkKind.FLEET_MISSING, list(state.fleet_missing)),
        )
        self._queued_parts = deque(copied)
        self._count = 0

    def part(self, rows_max: int = ROWS_PER_CHUNK_MAX) -> Part | None:
        """Return the snapshot's next part, or None after the last. Call this on the loop that applies entries."""
        while self._tables:
            part = self._read_next_part(rows_max)
            if part.rows:
                self._count += 1
                return part
        return None

    def __iter__(self) -> Iterator[bytes]:
        """Iterate over the remaining parts, encoded as chunks."""
        return (part.encoded() for part in iter(self.part, None))

    def end(self) -> None:
        """Stop capturing the snapshot, so that the tables no longer save the old versions of changed rows for it.

        This must be called if the snapshot is abandoned, and is harmless after the last part.
        """
        while self._tables:
            self._tables.pop().close_view()
        self._queued_parts.clear()
        self._views.clear()

    def _read_next_part(self, rows_max: int) -> Part:
        """Return the next part, which may have no rows if its table or list is exhausted."""
        if self._queued_parts:
            part = self._queued_parts.popleft()
            if len(part.rows) > rows_max:
                self._queued_parts.appendleft(Part(part.kind, part.rows[rows_max:]))
            return Part(part.kind, part.rows[:rows_max])
        if not self._views:
            self.end()
            return Part(ChunkKind.END, [self._count])
        table, view = self._views[0]
        kind = table.number
        rows_max = min(rows_max, table.ROWS_PER_PART_MAX or rows_max)
        rows = view.read(rows_max)
        if not table.VIEW_IS_WRITTEN:
            rows = [each.fields_to_write() for each in rows]
        if len(rows) < rows_max:
            self._views.popleft()
        if table is self._resources and sum(map(len, rows)) > RESOURCES_BYTES_MAX:
            first, *others = _split_by_bytes(rows)
            self._queued_parts.extend(Part(kind, some) for some in others)
            return Part(kind, first)
        return Part(kind, rows)


def _split_holders_into_rows(by_namespace: Mapping[str, Iterable[object]]) -> list[Row]:
    """Split each namespace's holders into rows of at most `HOLDERS_PER_ROW_MAX`.

    Every namespace gets at least one row, because an empty list of holders is also part of the state.
    """
    rows = []
    for name, each in by_namespace.items():
        holders = list(each)
        starts = range(0, max(1, len(holders)), HOLDERS_PER_ROW_MAX)
        rows += [(name, holders[start : start + HOLDERS_PER_ROW_MAX]) for start in starts]
    return rows


def _split_by_bytes(rows: list[Row]) -> list[list[Row]]:
    """Split encoded rows into consecutive lists, each no larger than `RESOURCES_BYTES_MAX` plus one row."""
    lists: dict[int, list[Row]] = {}
    for row, bytes_so_far in zip(rows, accumulate(map(len, rows)), strict=True):
        lists.setdefault(bytes_so_far // RESOURCES_BYTES_MAX, []).append(row)
    return list(lists.values())


def write(state: State, applied_index: int, term: int) -> Iterator[bytes]:
    """Yield the chunks of a snapshot. The state may change between chunks. Close the generator to stop early."""
    capture = Capture(state, applied_index, term)
    try:
        yield from capture
    finally:
        capture.end()


def build_header(state: State, applied_index: int, term: int) -> Header:
    """Build the snapshot header for the current state."""
    scalars = {name: getattr(state, name) for name in SCALARS}
    return Header(
        format=state.level_used, applied_index=applied_index, term=term, digest=compute_digest(state), **scalars
    )
