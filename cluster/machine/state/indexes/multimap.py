"""A map from each key to several values, which is small when most keys have only one."""

from collections.abc import Iterable, Iterator, Sequence


class Multimap[K, V]:
    """A map from each key to a set of values, in insertion order.

    Most keys have only one value, which is stored directly to save the memory of a container.
    """

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows: dict[K, V | dict[V, None]] = {}

    def add(self, key: K, value: V) -> bool:
        """Add a value under a key. Return True if the key was not present before."""
        old = self._rows.get(key)
        if old is None:
            self._rows[key] = value
            return True
        if isinstance(old, dict):
            old[value] = None
        else:
            self._rows[key] = {old: None, value: None}
        return False

    def extend(self, key: K, values: Sequence[V]) -> bool:
        """Add one or more values under a key. Return True if the key was not present before."""
        first, *others = values
        is_new = self.add(key, first)
        if others:
            existing = self._rows[key]
            if not isinstance(existing, dict):
                existing = self._rows[key] = {existing: None}
            existing.update(dict.fromkeys(others))
        return is_new

    def discard(self, key: K, value: V) -> bool:
        """Remove a value from a key, if it is present. Return True if the key has no values left."""
        old = self._rows.get(key)
        if isinstance(old, dict):
            old.pop(value, None)
            if old:
                return False
        elif old != value:
            return old is None
        self._rows.pop(key, None)
        return True

    def pop(self, key: K) -> Iterable[V]:
        """Remove and return all values of a key."""
        old = self._rows.pop(key, None)
        if old is None:
            return ()
        return old if isinstance(old, dict) else (old,)

    def first(self, key: K) -> V | None:
        """Return the oldest value of a key, or None if it has no values."""
        old = self._rows.get(key)
        return next(iter(old)) if isinstance(old, dict) else old

    def count(self, key: K) -> int:
        old = self._rows.get(key)
        if old is None:
            return 0
        return len(old) if isinstance(old, dict) else 1

    def values(self, key: K) -> Iterator[V]:
        old = self._rows.get(key)
        if old is None:
            return iter(())
        return iter(old if isinstance(old, dict) else (old,))

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[K]:
        return iter(self._rows)

    def __contains__(self, key: K) -> bool:
        return key in self._rows
