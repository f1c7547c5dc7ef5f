"""Views that keep a table's rows as they were at one moment, so that a snapshot can be written in parts."""

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

NO_ROW: tuple[int, Any] = (1 << 64, None)
"""A sentinel (number, key) pair that marks the end of an iteration. Its number is higher than any row's."""


class Numbered[K](Protocol):
    """A collection whose items have increasing numbers, such as `CreationOrder`."""

    def last(self) -> int:
        """Return the highest number that was ever added, or 0 if there was none."""

    def after(self, number: int, /) -> Iterator[tuple[int, K]]:
        """Iterate over the (number, item) pairs after `number`, in increasing order."""


class View(Protocol):
    """A read-only view of a table's rows as they were when the view was created."""

    def read(self, rows_max: int) -> list[Any]:
        """Return the next rows, oldest first and at most `rows_max`.

        Return an empty list once all rows have been read.
        """


class CopiedView:
    """A view of a table at one moment, made by copying the references to all rows. A million rows take about 10 ms."""

    def __init__(self, rows: Iterable[object]) -> None:
        self._rows = deque(rows)

    def read(self, rows_max: int) -> list[Any]:
        return [self._rows.popleft() for _ in range(min(rows_max, len(self._rows)))]


class TableView[K, Row]:
    """A copy-on-write view of a table, which can be read in parts, oldest row first, while the table changes.

    The table calls `save_before_replace` or `save_before_remove` for each change. The view saves a row only at its
    first change, and only if the row is unread and existed when the view was created. The cost therefore depends on the
    number of changes, and not on the table's size.

    `order` is the table's live creation order, and `row_of` returns a key's current row.
    """

    __slots__ = ("_gone", "_last", "_order", "_read_up_to", "_row_of", "_saved_rows")

    def __init__(self, order: Numbered[K], row_of: Callable[[K], Row]) -> None:
        self._order = order
        self._row_of = row_of
        self._last = order.last()
        self._read_up_to = 0
        """The row number up to which the view has been read."""
        self._saved_rows: dict[int, Row] = {}
        """The saved original version of each unread row that has changed, by row number."""
        self._gone: list[int] = []
        """A min-heap of row numbers: the rows in `_saved_rows` that have since been removed from the table."""

    def save_before_replace(self, number: int, row: Row) -> None:
        """Save a row that the table is about to replace, if the view still needs its original version."""
        if self._read_up_to < number <= self._last:
            self._saved_rows.setdefault(number, row)

    def save_before_remove(self, number: int, row: Row) -> None:
        """Save a row that the table is about to remove, if the view still needs it."""
        self.save_before_replace(number, row)
        self.mark_removed(number)

    def mark_removed(self, number: int) -> None:
        """Record that a row was removed from the table.

        The row must already have been passed to `save_before_replace`.
        """
        if self._read_up_to < number <= self._last:
            heapq.heappush(self._gone, number)

    def read(self, rows_max: int) -> list[Row]:
        """Return the next rows, oldest first and at most `rows_max`. Return an empty list once all rows have been read.

        The cost depends on `rows_max`, and not on how much of the table has changed.
        """
        part: list[Row] = []
        gone = self._gone
        aside = self._saved_rows
        row_of = self._row_of
        current_rows = self._order.after(self._read_up_to)
        number, key = next(current_rows, NO_ROW)
        while len(part) < rows_max:
            if gone and gone[0] < number:
                self._read_up_to = heapq.heappop(gone)
                part.append(aside.pop(self._read_up_to))
            elif number <= self._last:
                self._read_up_to = number
                part.append(aside.pop(number) if number in aside else row_of(key))
                number, key = next(current_rows, NO_ROW)
            else:
                self._read_up_to = self._last
                break
        return part
