"""A compact map from hashes to numbers, on which the indexes of targets and of requests are built."""

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator

BUCKET_SHIFT = 52
"""The number of bits by which a 64-bit hash is shifted right to get the number of its bucket."""


class HashedNumbers:
    """A compact map from 64-bit hashes to 64-bit integers. It uses 16 bytes per entry, where a dict uses about 70.

    Entries are kept sorted within buckets, so with a million entries an insertion moves only a few hundred.
    """

    __slots__ = ("_buckets", "_unsettled")

    def __init__(self) -> None:
        self._buckets: dict[int, tuple[array[int], array[int]]] = {}
        """For each bucket, an array of hashes in ascending order, and a parallel array of their numbers."""
        self._unsettled: deque[tuple[array[int], array[int]]] = deque()
        """The entries that were passed to `bulk_load`, and that `finish_loading` has not sorted into buckets yet.

        Sorting all entries together is twice as fast as inserting each into one of thousands of buckets as it arrives.
        """

    def get(self, hashed: int) -> int | None:
        """Return the number that is stored for a hash, or None."""
        bucket = self._buckets.get(hashed >> BUCKET_SHIFT)
        if bucket is None:
            return None
        hashes, numbers = bucket
        position = bisect_left(hashes, hashed)
        return numbers[position] if position < len(hashes) and hashes[position] == hashed else None

    def add(self, hashed: int, number: int) -> bool:
        """Add an entry and return True. If the hash is already present, change nothing and return False."""
        bucket = self._buckets.get(hashed >> BUCKET_SHIFT)
        if bucket is None:
            bucket = self._buckets[hashed >> BUCKET_SHIFT] = (array("Q"), array("Q"))
        hashes, numbers = bucket
        position = bisect_left(hashes, hashed)
        if position < len(hashes) and hashes[position] == hashed:
            return False
        hashes.insert(position, hashed)
        numbers.insert(position, number)
        return True

    def bulk_load(self, hashes: Iterable[int], numbers: Iterable[int]) -> None:
        """Queue many entries to be added. Call `finish_loading` afterwards, before using the map."""
        self._unsettled.append((array("Q", hashes), array("Q", numbers)))

    def finish_loading(self) -> list[tuple[int, int]]:
        """Add the entries that `bulk_load` queued. Return (kept number, dropped number) for each duplicate hash."""
        buckets = self._buckets
        while self._unsettled:
            for hashed, number in zip(*self._unsettled.popleft(), strict=True):
                bucket = buckets.get(hashed >> BUCKET_SHIFT)
                if bucket is None:
                    bucket = buckets[hashed >> BUCKET_SHIFT] = (array("Q"), array("Q"))
                bucket[0].append(hashed)
                bucket[1].append(number)
        duplicates: list[tuple[int, int]] = []
        for bucket_number, (hashes, numbers) in buckets.items():
            # Build the dict in reverse, so that the first entry for a duplicate hash is the one that is kept.
            by_hash = dict(zip(reversed(hashes), reversed(numbers), strict=True))
            if len(by_hash) < len(hashes):
                entries = zip(hashes, numbers, strict=True)
                duplicates += [(by_hash[hashed], number) for hashed, number in entries if by_hash[hashed] != number]
            sorted_hashes = sorted(by_hash)
            buckets[bucket_number] = (
                array("Q", sorted_hashes),
                array("Q", [by_hash[hashed] for hashed in sorted_hashes]),
            )
        return duplicates

    def remove(self, hashed: int) -> None:
        """Remove an entry, which must exist."""
        hashes, numbers = self._buckets[hashed >> BUCKET_SHIFT]
        position = bisect_left(hashes, hashed)
        assert position < len(hashes), "unknown hash"
        assert hashes[position] == hashed, "unknown hash"
        del hashes[position]
        del numbers[position]
        if not hashes:
            del self._buckets[hashed >> BUCKET_SHIFT]

    def items(self) -> Iterator[tuple[int, int]]:
        """Yield all (hash, number) pairs, in no particular order."""
        for hashes, numbers in self._buckets.values():
            yield from zip(hashes, numbers, strict=True)
