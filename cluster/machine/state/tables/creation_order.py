"""The order in which a table's rows were created, by which a list or a snapshot resumes."""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence

BLOCK_KEYS_MAX = 512


class CreationOrder[K]:
    """A sequence of keys, each with an increasing number that is never reused.

    A paginated list or a snapshot can resume after any number. The keys are stored in blocks, so a removal shifts the
    entries of at most one block. Small adjacent blocks are merged.
    """

    __slots__ = ("_firsts", "_keys", "_last", "_numbers")

    def __init__(self) -> None:
        self._firsts: list[int] = []
        """For each block of keys, the first row number that was added to it. Earlier blocks have lower numbers."""
        self._numbers: list[array[int]] = []
        self._keys: list[list[K]] = []
        self._last = 0

    def append(self, number: int, key: K) -> None:
        """Add a key under a number that is higher than all earlier numbers."""
        assert number > self._last, "creation numbers must rise"
        self._last = number
        if self._keys and len(keys := self._keys[-1]) < BLOCK_KEYS_MAX:
            keys.append(key)
            self._numbers[-1].append(number)
        else:
            self._firsts.append(number)
            self._numbers.append(array("Q", (number,)))
            self._keys.append([key])

    def extend(self, numbers: Sequence[int], keys: Sequence[K]) -> None:
        """Append many keys. Their numbers must be increasing, and higher than all earlier numbers."""
        if not numbers:
            return
        assert numbers[0] > self._last, "creation numbers must rise"
        self._last = numbers[-1]
        start = 0
        if self._keys:
            start = BLOCK_KEYS_MAX - len(self._keys[-1])
            self._numbers[-1].extend(numbers[:start])
            self._keys[-1].extend(keys[:start])
        for begin in range(start, len(numbers), BLOCK_KEYS_MAX):
            self._firsts.append(numbers[begin])
            self._numbers.append(array("Q", numbers[begin : begin + BLOCK_KEYS_MAX]))
            self._keys.append(list(keys[begin : begin + BLOCK_KEYS_MAX]))

    def at(self, number: int) -> K:
        """Return the key with this number, which must exist."""
        block, position = self._locate(number)
        return self._keys[block][position]

    def iter_by_numbers(self, wanted: Iterable[int]) -> Iterator[tuple[int, K]]:
        """Yield (number, key) for each of the wanted numbers, which must exist. Adjacent entries need no search."""
        numbers: Sequence[int] = ()
        keys: list[K] = []
        position = 0
        for number in wanted:
            position += 1
            if position >= len(numbers) or numbers[position] != number:
                block, position = self._locate(number)
                numbers = self._numbers[block]
                keys = self._keys[block]
            yield number, keys[position]

    def replace(self, number: int, key: K) -> K:
        """Replace the key under an existing number, and return the old key."""
        block, position = self._locate(number)
        keys = self._keys[block]
        old = keys[position]
        keys[position] = key
        return old

    def remove(self, number: int) -> K:
        """Remove and return the key under this number."""
        block, position = self._locate(number)
        numbers = self._numbers[block]
        del numbers[position]
        key = self._keys[block].pop(position)
        if len(numbers) <= BLOCK_KEYS_MAX // 4:
            self._compact_block(block)
        return key

    def remove_oldest(self, count: int) -> None:
        """Remove the oldest `count` keys. There must be at least that many."""
        while count and count >= len(self._keys[0]):
            count -= len(self._keys[0])
            del self._firsts[0], self._numbers[0], self._keys[0]
        if count:
            del self._numbers[0][:count], self._keys[0][:count]

    def _locate(self, number: int) -> tuple[int, int]:
        """Return the index of the block that contains this number, and the number's position within that block."""
        block = bisect_right(self._firsts, number) - 1
        numbers = self._numbers[block]
        position = number - numbers[0]
        if not 0 <= position < len(numbers) or numbers[position] != number:  # Removals have left gaps in the block.
            position = bisect_right(numbers, number) - 1
            assert numbers[position] == number, "unknown creation number: it must be in the table"
        return block, position

    def _compact_block(self, block: int) -> None:
        """Remove a block if it is empty, or merge it into the previous block if both are small."""
        numbers = self._numbers[block]
        keys = self._keys[block]
        if numbers:
            if not block or len(self._numbers[block - 1]) + len(numbers) > BLOCK_KEYS_MAX // 2:
                return
            self._numbers[block - 1].extend(numbers)
            self._keys[block - 1].extend(keys)
        del self._firsts[block], self._numbers[block], self._keys[block]

    def first(self) -> tuple[int, K] | None:
        """Return the oldest (number, key) pair, or None if there are no keys."""
        return (self._numbers[0][0], self._keys[0][0]) if self._keys else None

    def last(self) -> int:
        """Return the highest number that was ever added, or 0 if there was none."""
        return self._last

    def every_nth_key(self, step: int, start: int) -> Iterator[K]:
        """Yield every `step`-th key, beginning at position `start`, which must be less than `step`.

        The result does not depend on how the keys are divided into blocks.
        """
        for keys in self._keys:
            yield from keys[start::step]
            start = (start - len(keys)) % step

    def after(self, number: int) -> Iterator[tuple[int, K]]:
        """Yield the (number, key) pairs after `number`, oldest first. Do not modify the sequence while iterating."""
        block = max(0, bisect_right(self._firsts, number) - 1)
        if block < len(self._keys):
            start = bisect_right(self._numbers[block], number)
            yield from zip(self._numbers[block][start:], self._keys[block][start:], strict=True)
        for later in range(block + 1, len(self._keys)):
            yield from zip(self._numbers[later], self._keys[later], strict=True)
