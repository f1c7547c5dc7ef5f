"""Compact storage for the encoded rows of the table of resources.

A resource's parameters and target often repeat its name, so `_pack_row` stores the name once per row. Rows from a
snapshot are instead stored unpacked in shared blocks, because packing them would take a tenth of a restart's time. A
block is split into separate rows once most of its rows are obsolete, so that a few rows never pin a whole block.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, takewhile

from garbagetruck.cluster.machine.state.tables.creation_order import CreationOrder

NAME_LENGTH_BYTES = 2
NO_NAME = bytes(NAME_LENGTH_BYTES)
"""The prefix of a stored resource row that `_pack_row` has not compressed. It encodes a name length of 0."""
MARK_BYTE = 0xC1
MARK = bytes((MARK_BYTE,))
"""The byte that replaces the resource's name in a row that `_pack_row` has compressed.

This byte is invalid in UTF-8 text, but may occur in an encoded number.
"""


class _RowBlock:
    """Consecutive encoded resources from a snapshot, stored in a single byte string."""

    __slots__ = ("_ends", "_numbers", "_rows", "left")

    def __init__(self, numbers: Sequence[int], rows: Sequence[bytes]) -> None:
        self._numbers = array("Q", numbers)
        self._rows = b"".join(rows)
        self._ends = array("I", accumulate(map(len, rows), initial=0))
        self.left = len(rows)
        """The number of rows in the block that have not been replaced or removed."""

    def __getitem__(self, number: int) -> bytes:
        position = bisect_left(self._numbers, number)
        return self._rows[self._ends[position] : self._ends[position + 1]]

    @property
    def span(self) -> tuple[int, int]:
        """The generations of the block's first and last row."""
        return self._numbers[0], self._numbers[-1]

    @property
    def is_sparse(self) -> bool:
        """True if more than half of the block's rows have been replaced or removed."""
        return 2 * self.left < len(self._numbers)


class ResourceRows:
    """Compact storage for encoded resources, keyed by generation. A read returns exactly the bytes that were stored."""

    __slots__ = ("_order",)

    def __init__(self) -> None:
        self._order: CreationOrder[bytes | _RowBlock] = CreationOrder()

    def extend(self, numbers: Sequence[int], names: Iterable[str], rows: Iterable[bytes]) -> None:
        """Pack and append rows. Their numbers must be increasing."""
        self._order.extend(numbers, list(map(_pack_row, names, rows, strict=False)))

    def bulk_load(self, numbers: Sequence[int], rows: Sequence[bytes]) -> None:
        """Append rows from a snapshot as one block, without compressing them. Their numbers must be increasing."""
        self._order.extend(numbers, [_RowBlock(numbers, rows)] * len(rows))

    def at(self, number: int) -> bytes:
        """Return the encoded row with this number, which must exist."""
        return _unpack_row(number, self._order.at(number))

    def iter_by_numbers(self, numbers: Iterable[int]) -> Iterator[tuple[int, bytes]]:
        """Iterate over (number, encoded row) for the given numbers. Do not modify the rows while iterating."""
        return ((each, _unpack_row(each, stored)) for each, stored in self._order.iter_by_numbers(numbers))

    def replace(self, number: int, name: str, row: bytes) -> bytes:
        """Replace the row under an existing number, and return the old one."""
        old = self._order.replace(number, _pack_row(name, row))
        if type(old) is _RowBlock:
            self._release_block_row(old)
        return _unpack_row(number, old)

    def remove(self, number: int) -> bytes:
        old = self._order.remove(number)
        if type(old) is _RowBlock:
            self._release_block_row(old)
        return _unpack_row(number, old)

    def last(self) -> int:
        """Return the highest number that was ever stored, or 0 if there was none."""
        return self._order.last()

    def after(self, number: int) -> Iterator[tuple[int, bytes]]:
        """Iterate over (number, encoded row) after `number`, in order. Do not modify the rows while iterating."""
        return ((each, _unpack_row(each, stored)) for each, stored in self._order.after(number))

    def _release_block_row(self, block: _RowBlock) -> None:
        """Record that one row of a shared block was replaced or removed.

        Once that is true of most of the block's rows, store the remaining rows separately, so that the block can be
        freed.
        """
        block.left -= 1
        if block.left and block.is_sparse:
            first, last = block.span
            in_span = takewhile(lambda entry: entry[0] <= last, self._order.after(first - 1))
            remaining = [number for number, stored in in_span if stored is block]
            for number in remaining:
                self._order.replace(number, NO_NAME + block[number])


def _pack_row(name: str, row: bytes) -> bytes:
    """Compress an encoded resource by storing its name once, as a prefix, and replacing each occurrence with `MARK`.

    If that would save no space, or the row already contains `MARK`, return the unchanged row with the prefix `NO_NAME`.
    """
    text = name.encode()
    rest = row.replace(text, MARK)
    if NAME_LENGTH_BYTES + len(text) + len(rest) >= len(row) or MARK_BYTE in row:
        return NO_NAME + row
    return len(text).to_bytes(NAME_LENGTH_BYTES) + text + rest


def _unpack_row(number: int, stored: bytes | _RowBlock) -> bytes:
    """Return the original encoded resource from its stored form, which is either a packed row or a block of rows."""
    if isinstance(stored, _RowBlock):
        return stored[number]
    # The first two bytes are the length of the name, big-endian.
    row_start = NAME_LENGTH_BYTES + (stored[0] << 8 | stored[1])
    if row_start == NAME_LENGTH_BYTES:
        return stored[row_start:]
    return stored[row_start:].replace(MARK, stored[NAME_LENGTH_BYTES:row_start])
