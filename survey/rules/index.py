"""A hash table from keys to files, which takes about 20 bytes for an entry where a `dict` takes over 100."""

from array import array
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Self

NONE = -1


class Index:
    """Finds the files that were entered under a key. It stores only hashes, so callers must check what it finds."""

    __slots__ = ("_earlier", "_files", "_hashes", "_latest", "_slot_mask")

    def __init__(self, keys: Iterable[Hashable], files: Sequence[int]) -> None:
        """`files` has the file of each key."""
        self._hashes = array("q", map(hash, keys))
        self._files = files
        self._slot_mask = mask = (1 << len(self._hashes).bit_length()) - 1
        self._latest = latest = array("i", [NONE]) * (mask + 1)
        """For each slot, the last entry whose hash leads there."""
        self._earlier = earlier = array("i", [NONE]) * len(self._hashes)
        """For each entry, the one before it in its slot."""
        for entry, hashed in enumerate(self._hashes):
            slot = hashed & mask
            earlier[entry] = latest[slot]
            latest[slot] = entry

    @classmethod
    def of_pairs(cls, entries: Iterable[tuple[bytes, int]]) -> Self:
        files = array("I")

        def list_keys() -> Iterator[bytes]:
            for key, file in entries:
                files.append(file)
                yield key

        return cls(list_keys(), files)

    def find(self, key: Hashable) -> list[int]:
        hashed = hash(key)
        found = []
        entry = self._latest[hashed & self._slot_mask]
        while entry != NONE:
            if self._hashes[entry] == hashed:
                found.append(self._files[entry])
            entry = self._earlier[entry]
        return found

    def find_one_each(self, keys: Iterable[bytes]) -> Iterator[int]:
        """Yield one file of each key, or `NONE`."""
        latest = self._latest
        earlier = self._earlier
        hashes = self._hashes
        files = self._files
        mask = self._slot_mask
        for hashed in map(hash, keys):
            entry = latest[hashed & mask]
            while entry != NONE and hashes[entry] != hashed:
                entry = earlier[entry]
            yield NONE if entry == NONE else files[entry]
