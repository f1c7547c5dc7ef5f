"""In-memory indexes of the state: target owners, ready cleanups, delayed cleanups and timers, and their containers.

Every index is derived from the state's tables. Indexes are not included in snapshots or digests, and are rebuilt when a
snapshot is loaded.
"""

import heapq
import math
from array import array
from bisect import bisect_left, bisect_right, insort
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, MutableSequence, Sequence
from enum import IntEnum
from functools import lru_cache
from itertools import chain, islice
from types import MappingProxyType
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec
import xxhash

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.records import TOKEN_COUNTER_BITS, Resource, ResourceKey

K = TypeVar("K")
V = TypeVar("V")
S = TypeVar("S", int, str, "Delay")


class Multimap(Generic[K, V]):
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


SORTED_BLOCK_MAX = 1_024
UNSORTED_MAX = 8_192


def _make_block(values: list[Any]) -> MutableSequence[Any]:
    """Return a mutable sequence of the values, which `SortedSets` uses as one block of a sorted set.

    Integers are packed into an array, because a binary search over separate objects causes a CPU cache miss at each
    step.
    """
    return array("Q", values) if isinstance(values[0], int) else values


class SortedSets(Generic[K, S]):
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
        """Yield a key's values that are greater than `value`, in ascending order. Do not change the set while
        iterating.
        """
        self._merge_unsorted(key)
        bounds, blocks = self._sets.get(key, ([], []))
        for block in islice(blocks, bisect_right(bounds, value), None):
            yield from block[bisect_right(block, value) :]


# -- Hashed numbers ----------------------------------------------------------------------------------------------------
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


# -- Targets -----------------------------------------------------------------------------------------------------------
# A target is what a cleanup deletes, in the canonical form `scheme:/segment/segment`. Two targets overlap if one is a
# prefix of the other in whole segments. The resource that owns a target is identified by its generation number. The
# index is cluster-wide, because two namespaces may share one disk.
#
# Only hashes are stored, because a target has up to 128 parent paths (containers), whose strings would take many times
# the target's own size. At worst, a hash collision causes a needless refusal, which is the same on all nodes.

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
        """A cache of the last target and its hash, because one acquire calls `owner`, `overlap` and `take` for one
        target.
        """
        self._around: tuple[str, list[int]] = ("", [])
        """A cache of the last target's folder, with the hashes of that folder and its parents.

        Consecutive acquires often use the same folder.
        """
        self._gained = 0
        """The net number of targets that were added in the most recently used folder, and are not counted in `_below`
        yet.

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


# -- Ready cleanups ----------------------------------------------------------------------------------------------------
# A cleanup is ready when it is due, has no hold, and is not waiting for a retry. Cleanups that can be blocked by the
# same causes share a queue. So a backlog that is blocked by a pause, a brake, or an unavailable handler or host does
# not slow down the other queues. The index itself ignores pauses and brakes. A queue contains only resource names, in
# the order in which they became due, and is removed when it is empty.


class Queue(NamedTuple):
    """The key of a queue of cleanups that are ready to start.

    Cleanups with the same host and namespace share a queue if they agree in all of these fields.
    """

    handler: str
    lost_a_lease: bool
    is_unrelated: bool
    is_unrelated_by_older_rule: bool
    """True if `Resource.is_unrelated` is set, but stops counting with `Features.lasting_losses`."""
    tried: bool
    drawn_in: int
    incarnation: int
    doubt_token: int
    erased_in: int
    """A copy of `Resource.erased_in`.

    After a restore from a backup, some cleanups need an operator's approval. This field, `incarnation` and
    `doubt_token` together determine whether the cleanups in this queue do: see `doubts.is_in_doubt`.
    """


_cached_queue = lru_cache(maxsize=256)(Queue)
"""A caching constructor for `Queue`.

There are few distinct keys, and a lookup is three times as fast as building one.
"""


def queue_of(resource: Resource) -> Queue:
    """Return the key of the queue in which the resource's cleanup belongs."""
    assert resource.cleanup is not None, "a resource that is due must have a cleanup"
    return _cached_queue(
        resource.cleanup.handler,
        resource.lost_a_lease,
        resource.is_unrelated,
        resource.is_unrelated and resource.lost_a_renewed_lease,
        resource.attempts > 0,
        resource.drawn_in,
        resource.generation >> TOKEN_COUNTER_BITS,
        resource.doubt_token,
        resource.erased_in,
    )


class ReadyIndex:
    """An index of the cleanups that are ready to start, in queues by host and namespace.

    The host is "" unless the cleanup can run only on the worker of one specific host.
    """

    __slots__ = ("_by_host", "_counts", "_queues")

    def __init__(self) -> None:
        self._queues: dict[str, dict[str, dict[Queue, OrderedDict[str, None]]]] = {}
        """Maps host -> namespace -> queue key -> resource names, with the longest-waiting resource first.

        The names are in an OrderedDict, because a plain dict has to skip over all removed entries to find its first
        one.
        """
        self._counts: dict[str, int] = {}
        """The total number of ready cleanups for each handler."""
        self._by_host: dict[str, dict[str, int]] = {}
        """Maps handler -> host -> the number of ready cleanups across all namespaces."""

    def __contains__(self, resource: Resource) -> bool:
        return resource.name in self.queues(resource.namespace, _host_of(resource)).get(queue_of(resource), ())

    def add(self, resource: Resource) -> None:
        queue = queue_of(resource)
        host = _host_of(resource)
        queues = self._queues.setdefault(host, {}).setdefault(resource.namespace, {})
        if (names := queues.get(queue)) is None:
            names = queues[queue] = OrderedDict()
        if resource.name not in names:
            names[resource.name] = None
            self._adjust_counts(queue.handler, host, 1)

    def discard(self, resource: Resource) -> None:
        queue = queue_of(resource)
        host = _host_of(resource)
        try:
            namespaces = self._queues[host]
            queues = namespaces[resource.namespace]
            names = queues[queue]
            del names[resource.name]
        except KeyError:
            return
        self._adjust_counts(queue.handler, host, -1)
        if not names:
            del queues[queue]
        if not queues:
            del namespaces[resource.namespace]
        if not namespaces:
            del self._queues[host]

    def _adjust_counts(self, handler: str, host: str, change: int) -> None:
        by_host = self._by_host.setdefault(handler, {})
        by_host[host] = by_host.get(host, 0) + change
        self._counts[handler] = self._counts.get(handler, 0) + change
        if not by_host[host]:
            del by_host[host]
        if not by_host:
            del self._counts[handler], self._by_host[handler]

    def hosts(self) -> Collection[str]:
        """Return the hosts that have at least one ready cleanup."""
        return self._queues.keys()

    def namespaces(self, host: str = "") -> Iterator[str]:
        """Iterate over the namespaces that have a ready cleanup for this host."""
        return iter(self._queues.get(host, ()))

    def queues(self, namespace: str, host: str = "") -> Mapping[Queue, Collection[str]]:
        """Return a namespace's queues for this host.

        Each queue lists resource names, with the longest-waiting first.
        """
        return self._queues.get(host, {}).get(namespace, {})

    def counts(self) -> Mapping[str, int]:
        """Return the number of ready cleanups across all namespaces, for each handler that has any."""
        return MappingProxyType(self._counts)

    def counts_by_host(self, handler: str) -> Mapping[str, int]:
        return MappingProxyType(self._by_host.get(handler, {}))

    def sort(self, due_ms: Callable[[ResourceKey], int]) -> None:
        """Sort every queue by due time. Call this after loading a snapshot."""
        for namespaces in self._queues.values():
            for namespace, queues in namespaces.items():
                for queue, names in queues.items():
                    oldest_first = sorted((due_ms((namespace, name)), name) for name in names)
                    queues[queue] = OrderedDict.fromkeys(name for _, name in oldest_first)


def _host_of(resource: Resource) -> str:
    return "" if resource.cleanup is None else resource.cleanup.host


# -- Delayed cleanups --------------------------------------------------------------------------------------------------
# This index contains the cleanups that were delayed individually, for example by a failure or a hold. A cleanup that
# starts when it is due and then succeeds is added only if its claim is long. Once added, a cleanup stays until it is no
# longer due. `lateness` reads the oldest cleanup of each group.


class DelayGroup(NamedTuple):
    """The key under which delayed cleanups with the same namespace, reason and queue are grouped."""

    namespace: str
    reason: Wait
    queue: Queue
    is_timed: bool


delay_group = lru_cache(maxsize=4_096)(DelayGroup)
"""A caching constructor for `DelayGroup`, so that a million delayed cleanups share a few key objects."""


class Delay(msgspec.Struct, frozen=True, order=True, gc=False):
    """The index entry for one delayed cleanup. Entries sort by the time since which they have been waiting."""

    since_ms: int
    generation: int
    group: DelayGroup


class DelayIndex:
    """An index of delayed cleanups, which finds the longest-waiting cleanup of each group."""

    __slots__ = ("_by_group", "rows")

    def __init__(self) -> None:
        self.rows: dict[int, Delay] = {}
        """The entries, keyed by the generation of their resource."""
        self._by_group: SortedSets[DelayGroup, Delay] = SortedSets()

    def put(self, delay: Delay) -> None:
        if self.rows.get(delay.generation) != delay:
            self.discard(delay.generation)
            self.rows[delay.generation] = delay
            self._by_group.add(delay.group, delay)

    def discard(self, generation: int) -> None:
        if (delay := self.rows.pop(generation, None)) is not None:
            self._by_group.remove(delay.group, delay)

    def oldest(self) -> list[Delay]:
        """Return the longest-waiting entry of each group."""
        return [self._by_group.first(each) for each in self._by_group.counts]


# -- Timers ------------------------------------------------------------------------------------------------------------
# Timers are kept in several priority queues, called lanes, so that a backlog in one lane does not delay the others.
#
# A renewal does not update its timer. The old entry stays in the queue, and is rescheduled when it reaches the front.
# That happens no later than the real deadline, and before any later entry is taken. So a lane's timers fire in the
# order (deadline, kind, key) on every node, even if the nodes' queues contain different outdated entries.
#
# An entry that is no longer needed also stays until it reaches the front, which can take 30 days. `Timers.compact`
# removes such entries incrementally, to keep their number proportional to the number of live entries.

KIND_BITS = 3
KIND_MASK = (1 << KIND_BITS) - 1


class TimerKind(IntEnum):
    """The kind of event that a timer triggers.

    The values also order timers with equal deadlines: leases expire before sessions, and both before cleanups become
    due.
    """

    LEASE = 0
    SESSION = 1
    CLEANUP_DUE = 2
    CLAIM = 3
    EMBARGO = 4
    HOLD = 5


TimerKey = str | tuple[str, str]
"""What a timer belongs to: a lease or session id, or a (namespace, resource name) pair.

All keys of one `TimerKind` have the same type, so they can be compared.
"""
Timer = tuple[int, TimerKind, TimerKey]
Lane = tuple[str, bool]
"""The key of one timer queue: (namespace, True) for leases and sessions, or (namespace, False) for resources."""
ONE_LANE: Lane = ("", True)
"""The key of the single queue that holds all timers if `Features.fair_sweep` (queues per namespace) is not enabled."""

_KINDS = tuple(TimerKind)


class Agenda:
    """A collection of timer queues, one for each `Lane`. Each queue is ordered by (deadline, kind, key).

    To keep a million entries small, the deadline and kind are packed into one integer, called a *moment*, which all
    entries with that deadline and kind share. A moment maps to its key if it has one entry, and otherwise to a heap of
    keys.
    """

    __slots__ = ("_count", "_keys", "_moments")

    def __init__(self) -> None:
        self._moments: dict[Lane, list[int]] = defaultdict(list)
        """For each timer queue, a non-empty heap of distinct integers.

        Each integer encodes a deadline, with the timer's kind in the lowest bits.
        """
        self._keys: dict[Lane, dict[int, TimerKey | list[TimerKey]]] = defaultdict(dict)
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def push(self, lane: Lane, deadline_ms: int, kind: TimerKind, key: TimerKey) -> None:
        moment = deadline_ms << KIND_BITS | kind
        keys_at = self._keys[lane]
        keys = keys_at.get(moment)
        if keys is None:
            keys_at[moment] = key
            heapq.heappush(self._moments[lane], moment)
        elif isinstance(keys, list):
            heapq.heappush(keys, key)  # keys of the same kind have the same type, so they are comparable
        else:
            keys_at[moment] = [keys, key] if keys < key else [key, keys]  # type: ignore[operator]
        self._count += 1

    def push_all(self, lane: Lane, deadline_ms: int, kind: TimerKind, keys: Sequence[TimerKey]) -> None:
        """Add an entry for each of the keys, all with the same deadline and kind."""
        first, *others = keys
        self.push(lane, deadline_ms, kind, first)
        if not others:
            return
        moment = deadline_ms << KIND_BITS | kind
        existing = self._keys[lane][moment]
        key_list = existing if isinstance(existing, list) else [existing]
        if len(others) < len(key_list):
            for key in others:
                heapq.heappush(key_list, key)
        else:
            key_list += others
            heapq.heapify(key_list)
        self._keys[lane][moment] = key_list
        self._count += len(others)

    def first(self, lane: Lane) -> Timer | None:
        """Return the earliest timer of the queue `lane` without removing it, or None if that queue is empty."""
        if (moments := self._moments.get(lane)) is None:
            return None
        moment = moments[0]
        keys = self._keys[lane][moment]
        key = keys[0] if isinstance(keys, list) else keys
        return moment >> KIND_BITS, _KINDS[moment & KIND_MASK], key

    def pop(self, lane: Lane, until_ms: int) -> Timer | None:
        """Remove and return the earliest timer of the queue `lane`.

        Return None if no timer in that queue has a deadline at or before `until_ms`.
        """
        moments = self._moments.get(lane)
        if moments is None:
            return None
        moment = moments[0]
        deadline_ms = moment >> KIND_BITS
        if deadline_ms > until_ms:
            return None
        keys = self._keys[lane][moment]
        self._count -= 1
        key = heapq.heappop(keys) if isinstance(keys, list) else keys
        if key is keys or not keys:
            self._remove_deadline_bucket(lane, heapq.heappop(moments))
        return deadline_ms, _KINDS[moment & KIND_MASK], key

    def pop_any(self) -> tuple[Lane, Timer]:
        """Remove an arbitrary timer, and return it with the key of its queue. There must be at least one timer."""
        lane, moments = next(iter(self._moments.items()))
        moment = moments[-1]  # removing the last element of a heap preserves the heap order
        keys = self._keys[lane][moment]
        self._count -= 1
        key = keys.pop() if isinstance(keys, list) else keys
        if not isinstance(keys, list) or not keys:
            self._remove_deadline_bucket(lane, moments.pop())
        return lane, (moment >> KIND_BITS, _KINDS[moment & KIND_MASK], key)

    def _remove_deadline_bucket(self, lane: Lane, moment: int) -> None:
        del self._keys[lane][moment]
        if not self._keys[lane]:
            del self._keys[lane], self._moments[lane]

    def entries(self) -> list[Timer]:
        """Return the timers of all queues, in no particular order."""
        found: list[Timer] = []
        for moment, keys in chain.from_iterable(each.items() for each in self._keys.values()):
            key_list = keys if isinstance(keys, list) else [keys]
            found += [(moment >> KIND_BITS, _KINDS[moment & KIND_MASK], key) for key in key_list]
        return found


COMPACTION_MIN = 10_000
"""The number of obsolete timer entries that is always tolerated before `Timers.compact` starts to remove them."""
COMPACTION_STEP = 500
"""The base number of entries that one call of `Timers.compact` examines while a compaction is in progress."""


Deadline = Callable[[TimerKind, TimerKey], int | None]
"""A callback that returns a timer's current deadline in cluster milliseconds, or None if the timer is not needed."""


class Timers:
    """The timers for all deadlines in the state, such as the expiry of leases and sessions.

    A queued entry may be outdated, so the callback `deadline_of` is asked for the real deadline before a timer fires.
    If `fair` is set, each namespace has separate queues (lanes).
    """

    __slots__ = (
        "_added",
        "_agenda",
        "_changed",
        "_deadline_of",
        "_fair",
        "_front",
        "_fronts",
        "_is_compacting",
        "_moved",
        "_new",
        "_new_ms",
        "_old",
    )

    def __init__(self, deadline_of: Deadline, *, fair: bool = False) -> None:
        self._deadline_of = deadline_of
        self._fair = fair
        self._agenda = Agenda()
        self._old = Agenda()
        """The timer queues from before the running compaction. Entries that are still needed are moved to `_agenda`."""
        self._moved: dict[TimerKind, set[TimerKey]] = {}
        """The keys of the timers that the running compaction has already moved to the new queues (`_agenda`).

        They are remembered so that duplicate timers can be dropped.
        """
        self._is_compacting = False
        self._added = 0
        self._new: dict[tuple[int, TimerKind, str], list[TimerKey]] = defaultdict(list)
        """Newly scheduled keys that are not in `_agenda` yet, grouped by (deadline, kind, namespace).

        The timers of one batch mostly fall into the same group, and pushing a group at once is faster.
        """
        self._new_ms = math.inf
        """The earliest deadline in `_new`, or infinity if `_new` is empty."""
        self._front: dict[Lane, int] = {}
        """The earliest deadline in each timer queue (lane)."""
        self._fronts: list[tuple[int, Lane]] = []
        """The (earliest deadline, queue key) pairs in ascending order, so that queues with nothing due are never
        scanned.
        """
        self._changed: set[Lane] = set()
        """The timer queues (lanes) whose entries in `_front` and `_fronts` may be out of date."""

    def __len__(self) -> int:
        self._flush_new_entries()
        return len(self._agenda) + len(self._old)

    def schedule(self, deadline_ms: int, kind: TimerKind, key: TimerKey, namespace: str) -> None:
        """Add a timer. Call this for a new deadline, or one that moved earlier. A deadline that moved later needs no
        call.
        """
        self._new[deadline_ms, kind, namespace].append(key)
        if deadline_ms < self._new_ms:  # noqa: PLR1730 - calling `min` is slower
            self._new_ms = deadline_ms

    def schedule_all(self, deadline_ms: int, kind: TimerKind, keys: Sequence[TimerKey], namespace: str) -> None:
        """Add a timer for each of the keys, all with the same deadline, kind and namespace."""
        lane = self.lane_for_timer(namespace, keys[0])
        self._agenda.push_all(lane, deadline_ms, kind, keys)
        self._changed.add(lane)
        self._added += len(keys)

    def _flush_new_entries(self) -> None:
        for (deadline_ms, kind, namespace), keys in self._new.items():
            self.schedule_all(deadline_ms, kind, keys, namespace)
        self._new.clear()
        self._new_ms = math.inf

    def lane_for_timer(self, namespace: str, key: TimerKey) -> Lane:
        """Return the lane (queue) in which the timer for this namespace and key belongs."""
        return (namespace, isinstance(key, str)) if self._fair else ONE_LANE

    def due_lanes(self, clock_ms: int) -> set[Lane]:
        """Return the keys of the timer queues that may have a timer due at `clock_ms`.

        The result can differ between nodes, because the queues may still contain outdated timers. Use `next_due` for a
        deterministic answer.
        """
        if self._new_ms <= clock_ms:
            self._flush_new_entries()
        fronts = self._earliest_deadline_per_lane()
        if not fronts or fronts[0][0] > clock_ms:
            return set()
        return {lane for _, lane in fronts[: bisect_left(fronts, (clock_ms + 1,))]}

    def take(self, lane: Lane, clock_ms: int) -> Timer | None:
        """Remove and return the next timer of the queue `lane` that is due at `clock_ms`, or return None.

        Along the way, timers whose deadline has moved later are rescheduled, and obsolete timers are dropped.
        """
        if self._new_ms <= clock_ms:
            self._flush_new_entries()
        while True:
            agenda = self._agenda_with_earliest_entry(lane) if self._is_compacting else self._agenda
            first = agenda.pop(lane, clock_ms)
            if first is None:
                return None
            self._changed.add(lane)
            scheduled_ms, kind, key = first
            deadline_ms = self._deadline_of(kind, key)
            if deadline_ms == scheduled_ms:
                return first
            # Reschedule the timer only if its deadline moved later. If it moved earlier, a new entry was added then.
            if deadline_ms is not None and deadline_ms > scheduled_ms:
                self._agenda.push(lane, deadline_ms, kind, key)

    def next_due(self, lane: Lane, clock_ms: int) -> tuple[TimerKind, TimerKey] | None:
        """Return the kind and key of the next due timer in the queue `lane`, without removing it.

        It is the timer that `take` would return. Return None if no timer is due.
        """
        if (due := self.take(lane, clock_ms)) is None:
            return None
        self._agenda.push(lane, *due)
        return due[1:]

    def earliest_ms(self) -> int | None:
        """Return a lower bound on the time at which the next timer is due, or None if there are no timers."""
        return self._earliest_deadline_per_lane()[0][0] if self else None

    def compact(self, living: int) -> None:
        """Remove some obsolete timer entries, if they outnumber the timers that are still needed (`living`).

        Each call does a limited amount of work, which grows with the number of entries added since the last call.
        """
        if self._new:
            self._flush_new_entries()
        step = COMPACTION_STEP + 2 * self._added
        self._added = 0
        if not self._is_compacting:
            if len(self._agenda) <= 2 * living + COMPACTION_MIN:
                return
            self._moved = {kind: set() for kind in TimerKind}
            self._old = self._agenda
            self._agenda = Agenda()
            self._is_compacting = True
        for _ in range(min(step, len(self._old))):
            lane, (scheduled_ms, kind, key) = self._old.pop_any()
            self._changed.add(lane)
            deadline_ms = self._deadline_of(kind, key)
            if deadline_ms is not None and deadline_ms >= scheduled_ms and key not in self._moved[kind]:
                self._moved[kind].add(key)
                self._agenda.push(lane, deadline_ms, kind, key)
        if not self._old:
            self._is_compacting = False
            self._moved = {}

    def entries(self) -> list[Timer]:
        """Return all entries, including obsolete ones, in no particular order."""
        self._flush_new_entries()
        return self._agenda.entries() + self._old.entries()

    def _earliest_deadline_per_lane(self) -> list[tuple[int, Lane]]:
        """Update and return the sorted list of (earliest deadline, queue key) pairs of the timer queues."""
        while self._changed:
            lane = self._changed.pop()
            if lane in self._front:
                outdated = (self._front.pop(lane), lane)
                del self._fronts[bisect_left(self._fronts, outdated)]
            if (first := self._agenda_with_earliest_entry(lane).first(lane)) is not None:
                self._front[lane] = first[0]
                insort(self._fronts, (first[0], lane))
        return self._fronts

    def _agenda_with_earliest_entry(self, lane: Lane) -> Agenda:
        """Return the collection of timer queues that has the earliest timer of the queue `lane`.

        The result is either `_agenda`, or `_old`, which has the queues that are being compacted.
        """
        if not self._is_compacting or (old := self._old.first(lane)) is None:
            return self._agenda
        new = self._agenda.first(lane)
        return self._old if new is None or old < new else self._agenda
