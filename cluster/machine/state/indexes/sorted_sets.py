"""Sorted sets that stay small and fast with millions of values."""

from array import array
from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Iterator, MutableSequence
from itertools import islice
from typing import Any, Protocol


class _Ordered(Protocol):
    def __lt__(self, other: Any, /) -> bool: ...


SORTED_BLOCK_MAX = 1_024
UNSORTED_MAX = 8_192


def _make_block(values: list[Any]) -> MutableSequence[Any]:
    """Return a mutable sequence of the values, which `SortedSets` uses as one block of a sorted set.

    Integers are packed into an array, because a binary search over separate objects causes a CPU cache miss at each
    step.
    """
    return array("Q", values) if isinstance(values[0], int) else values


class SortedSets[K, S: _Ordered]:
    """A map from each key to a sorted set, which uses 8 bytes per value.

    Each set is split into blocks, so that an insertion or removal moves only a few values. Many values are removed
    within seconds of being added. So new values are buffered, and merged into the blocks only when their set is read or
    `UNSORTED_MAX` values are buffered.
    """

    __slots__ = ("_sets", "_unsorted", "_unsorted_count", "counts")

    def __init__(self) -> None:
        self._sets: dict[K, tuple[list[S], list[MutableSequence[S]]]] = {}
        """For each key, its sorted values, split into non-empty blocks.

        Each entry is a pair: the lower bounds of all blocks except the first, and the blocks themselves.
        """
        self._unsorted: dict[K, set[S]] = defaultdict(set)
        self._unsorted_count = 0
        self.counts: dict[K, int] = {}
        """The number of values for each key whose set is not empty."""

    def add(self, key: K, value: S) -> None:
        """Add a value to a key's set. The value must not be in the set already."""
        self.counts[key] = self.counts.get(key, 0) + 1
        self._unsorted[key].add(value)
        self._unsorted_count += 1
        if self._unsorted_count >= UNSORTED_MAX:
            for each in list(self._unsorted):
                self._merge_unsorted(each)

    def _merge_unsorted(self, key: K) -> None:
        """Move a key's buffered values into its sorted blocks."""
        values = sorted(self._unsorted.pop(key, ()))
        if not values:
            return
        self._unsorted_count -= len(values)
        bounds, blocks = self._sets.get(key, ([], []))
        insert_count = bisect_left(values, blocks[-1][-1]) if blocks else 0
        for value in values[:insert_count]:
            position = bisect_right(bounds, value)
            block = blocks[position]
            insort(block, value)
            if len(block) > SORTED_BLOCK_MAX:
                half = len(block) // 2
                blocks[position : position + 1] = block[:half], block[half:]
                bounds.insert(position, block[half])
        self._append(key, values[insert_count:])

    def extend(self, key: K, values: list[S]) -> None:
        """Add many values to a key's set. They must be in ascending order, and greater than all values in the set."""
        if values:
            self._merge_unsorted(key)
            self._append(key, values)
            self.counts[key] = self.counts.get(key, 0) + len(values)

    def _append(self, key: K, values: list[S]) -> None:
        """Append ascending values to a key's last block, and start new blocks when it is full."""
        bounds, blocks = self._sets.setdefault(key, ([], []))
        room = SORTED_BLOCK_MAX - len(blocks[-1]) if blocks else 0
        if room:
            blocks[-1].extend(values[:room])
        for start in range(room, len(values), SORTED_BLOCK_MAX):
            if blocks:
                bounds.append(values[start])
            blocks.append(_make_block(values[start : start + SORTED_BLOCK_MAX]))

    def remove(self, key: K, value: S) -> None:
        """Remove a value from a key's set. The value must be in the set."""
        unsorted = self._unsorted[key]
        if left := self.counts[key] - 1:
            self.counts[key] = left
        else:
            del self.counts[key], self._unsorted[key]
        if value in unsorted:
            unsorted.remove(value)
            self._unsorted_count -= 1
            return
        bounds, blocks = self._sets[key]
        position = bisect_right(bounds, value)
        block = blocks[position]
        removed = block.pop(bisect_left(block, value))
        assert removed == value, "unknown value"
        if block:
            return
        if bounds:
            del blocks[position], bounds[max(0, position - 1)]
        else:
            del self._sets[key]

    def intern(self, key: K, value: S) -> S:
        """Return the stored object that equals `value`, or `value` itself if there is none.

        Callers use this to intern strings, so that equal values share one object.
        """
        if key in self._unsorted:
            self._merge_unsorted(key)
        if (found := self._sets.get(key)) is None:
            return value
        bounds, blocks = found
        block = blocks[bisect_right(bounds, value)]
        stored = block[bisect_right(block, value) - 1]
        return stored if stored == value else value

    def first(self, key: K) -> S:
        """Return the lowest value in a key's set, which must not be empty."""
        self._merge_unsorted(key)
        return self._sets[key][1][0][0]

    def after(self, key: K, value: S) -> Iterator[S]:
        """Yield a key's values above `value`, in ascending order. Do not change the set while iterating."""
        self._merge_unsorted(key)
        bounds, blocks = self._sets.get(key, ([], []))
        for block in islice(blocks, bisect_right(bounds, value), None):
            yield from block[bisect_right(block, value) :]
