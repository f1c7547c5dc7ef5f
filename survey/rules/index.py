"""A hash table from keys to files, which takes about 20 bytes for an entry where a `dict` takes over 100."""

from array import array
from collections.abc import Iterable

_NONE = -1
_HASH_MASK = (1 << 32) - 1


class Index:
    """Finds the files that were entered under a key. It stores only hashes, so callers must check what it finds."""

    __slots__ = ("_earlier", "_files", "_hashes", "_latest", "_slot_mask")

    def __init__(self, entries: Iterable[tuple[bytes, int]]) -> None:
        self._hashes = hashes = array("I")
        self._files = files = array("I")
        for key, file in entries:
            hashes.append(hash(key) & _HASH_MASK)
            files.append(file)
        self._slot_mask = mask = (1 << len(files).bit_length()) - 1
        self._latest = latest = array("i", [_NONE]) * (mask + 1)
        """For each slot, the last entry whose hash leads there."""
        self._earlier = earlier = array("i")
        """For each entry, the one before it in its slot."""
        for entry, hashed in enumerate(hashes):
            earlier.append(latest[hashed & mask])
            latest[hashed & mask] = entry

    def find(self, key: bytes) -> list[int]:
        hashed = hash(key) & _HASH_MASK
        found = []
        entry = self._latest[hashed & self._slot_mask]
        while entry != _NONE:
            if self._hashes[entry] == hashed:
                found.append(self._files[entry])
            entry = self._earlier[entry]
        return found
