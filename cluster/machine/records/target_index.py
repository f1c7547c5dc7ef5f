"""How targets contain each other, and the index that finds a target's owner and its overlaps.

A target is what a cleanup deletes, in the canonical form `scheme:/segment/segment`. Two targets overlap if one is a
prefix of the other in whole segments. The resource that owns a target is identified by its generation number. The index
is cluster-wide, because two namespaces may share one disk.

Only hashes are stored, because a target has up to 128 parent paths (containers), whose strings would take many times
the target's own size. At worst, a hash collision causes a needless refusal, which is the same on all nodes.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import xxhash

from garbagetruck.cluster.machine.records.hashed_numbers import HashedNumbers

_hash_bytes = xxhash.xxh3_64_intdigest


def parent_paths(target: str) -> Iterator[str]:
    """Yield the parent paths of a target, nearest first. For `f:/a/b/c` these are `f:/a/b`, `f:/a` and `f:`."""
    end = target.rfind("/")
    while end > 0:
        yield target[:end]
        end = target.rfind("/", 0, end)


class Overlap(NamedTuple):
    """A conflict between a requested target and owned targets: it lies inside an owned target, or contains some."""

    container: str
    """The owned target that contains the requested target, or "" if there is none."""
    owner: int | None
    """The generation of the resource that owns `container`, or None if there is no container."""
    within: int
    """The number of targets that are inside the requested target and belong to a resource.

    The index cannot list those resources.
    """


class TargetIndex:
    """An index of which resource owns each target, which also detects targets that are nested in each other."""

    __slots__ = ("_around", "_below", "_gained", "_latest", "_owners", "_parents_are_unowned")

    def __init__(self) -> None:
        self._owners = HashedNumbers()
        """Maps the hash of each owned target to the generation of the resource that owns it."""
        self._below: dict[int, int] = {}
        """Maps the hash of each parent path to the number of owned targets under it."""
        self._latest = ("", _hash(""))
        """The last target and its hash, because one acquire calls `owner`, `overlap` and `take` for one target."""
        self._around: tuple[str, list[int]] = ("", [])
        """A cache of the last target's folder, with the hashes of that folder and its parents.

        Consecutive acquires often use the same folder.
        """
        self._gained = 0
        """The net number of targets added in the most recently used folder that `_below` does not count yet.

        `_below`, which counts the targets under each folder, is updated only when a different folder is used. The delay
        is harmless: only the counts of this folder and its parents are out of date, and a lookup of a target inside
        this folder does not read them.
        """
        self._parents_are_unowned = False
        """True if it is known that neither the most recently used folder nor any of its parents is a resource's target.

        The flag cannot go stale. When such a folder becomes a target, the most recently used folder changes, which
        resets it.
        """

    def owner(self, target: str) -> int | None:
        """Return the generation of the resource that owns the target, or None."""
        return self._owners.get(self._hash_and_cache_parents(target))

    def overlap(self, target: str) -> Overlap | None:
        """Return an `Overlap` if an owned target contains `target` or lies inside it, otherwise None.

        The cost depends on the depth of the target's path, and not on the size of the index.
        """
        target_hash = self._hash_and_cache_parents(target)
        if not self._parents_are_unowned:
            for container, hashed in zip(parent_paths(target), self._around[1], strict=True):
                owner = self._owners.get(hashed)
                if owner is not None:
                    return Overlap(container, owner, 0)
            self._parents_are_unowned = True
        within = self._below.get(target_hash, 0)
        return Overlap("", None, within) if within else None

    def take(self, target: str, owner: int) -> None:
        """Record that the resource with the generation `owner` owns the target, which must have no owner yet."""
        is_new = self._owners.add(self._hash_and_cache_parents(target), owner)
        assert is_new, "a target must not have two owners"
        self._gained += 1

    def free(self, target: str) -> None:
        """Remove the owner of a target, which must have one."""
        self._owners.remove(self._hash_and_cache_parents(target))
        self._gained -= 1

    def _hash_and_cache_parents(self, target: str) -> int:
        """Return the target's hash, and cache the hashes of its parent paths in `_around`, nearest first."""
        if self._latest[0] != target:
            folder = target.rpartition("/")[0]
            if self._around[0] != folder:
                self._adjust_counts_below(self._around[1], self._gained)
                self._around = (folder, [*map(_hash, parent_paths(target))])
                self._gained = 0
                self._parents_are_unowned = False
            self._latest = (target, _hash(target))
        return self._latest[1]

    def bulk_load(self, owned: Sequence[tuple[str, int]]) -> None:
        """Add many (target, owner) pairs, hashing the parent paths only once per folder.

        Call `finish_loading` afterwards.
        """
        self._parents_are_unowned = False
        self._owners.bulk_load([_hash_bytes(target.encode()) for target, _ in owned], [owner for _, owner in owned])
        for folder, count in Counter([target.rpartition("/")[0] for target, _ in owned]).items():
            self._adjust_counts_below(map(_hash, parent_paths(folder + "/")), count)

    def _adjust_counts_below(self, hashes: Iterable[int], change: int) -> None:
        """Add `change` to the number of owned targets under each of these parent paths."""
        if not change:
            return
        below = self._below
        for container in hashes:
            if count := below.get(container, 0) + change:
                below[container] = count
            else:
                del below[container]

    def finish_loading(self) -> None:
        """Finish adding the targets that were passed to `bulk_load`.

        Raise ValueError if two resources own the same target.
        """
        duplicates = self._owners.finish_loading()
        if duplicates:
            raise ValueError(
                f"the resources of generations {duplicates[0][0]} and {duplicates[0][1]} own the same target"
            )


def _hash(target: str) -> int:
    return _hash_bytes(target.encode())
