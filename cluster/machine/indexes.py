"""Indexes over the tables: the owners of targets, the ready and the delayed cleanups, the timers, and their maps.

An index is derived from the tables. It is in no snapshot and no digest, and is rebuilt when a snapshot is loaded.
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
from garbagetruck.cluster.machine.model import TOKEN_COUNTER_BITS, Resource, ResourceKey

K = TypeVar("K")
V = TypeVar("V")
S = TypeVar("S", int, str, "Delay")


class Multimap(Generic[K, V]):
    """Key to values in insertion order; a single value costs no container, which is the common case by far."""

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows: dict[K, V | dict[V, None]] = {}

    def add(self, key: K, value: V) -> bool:
        """Return whether the key is new."""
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
        """Add one or more values. Return whether the key is new."""
        first, *others = values
        is_new = self.add(key, first)
        if others:
            there = self._rows[key]
            if not isinstance(there, dict):
                there = self._rows[key] = {there: None}
            there.update(dict.fromkeys(others))
        return is_new

    def discard(self, key: K, value: V) -> bool:
        """Return whether the key has no value left."""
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
        return () if old is None else old if isinstance(old, dict) else (old,)

    def first(self, key: K) -> V | None:
        old = self._rows.get(key)
        return next(iter(old)) if isinstance(old, dict) else old

    def count(self, key: K) -> int:
        old = self._rows.get(key)
        if old is None:
            return 0
        return len(old) if isinstance(old, dict) else 1

    def values(self, key: K) -> Iterator[V]:
        old = self._rows.get(key)
        return iter(() if old is None else old if isinstance(old, dict) else (old,))

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[K]:
        return iter(self._rows)

    def __contains__(self, key: K) -> bool:
        return key in self._rows


SORTED_BLOCK_MAX = 1_024
UNSORTED_MAX = 8_192


def _block(values: list[Any]) -> MutableSequence[Any]:
    """Numbers go into an array: a search among scattered objects would miss the processor's cache at each step."""
    return array("Q", values) if isinstance(values[0], int) else values


class SortedSets(Generic[K, S]):
    """A sorted set for each key, at 8 bytes a value. Values are stored in blocks, so a change moves only a few.

    Many values are removed within seconds. So they are sorted in only when a set is read, or `UNSORTED_MAX` wait.
    """

    __slots__ = ("_sets", "_unsorted", "_waiting", "counts")

    def __init__(self) -> None:
        self._sets: dict[K, tuple[list[S], list[MutableSequence[S]]]] = {}
        """The lower bound of each block but the first, and the blocks. No block is empty."""
        self._unsorted: dict[K, set[S]] = defaultdict(set)
        self._waiting = 0
        self.counts: dict[K, int] = {}
        """The size of each set that is not empty."""

    def add(self, key: K, value: S) -> None:
        """Add a value, which must be new."""
        self.counts[key] = self.counts.get(key, 0) + 1
        self._unsorted[key].add(value)
        self._waiting += 1
        if self._waiting >= UNSORTED_MAX:
            for each in list(self._unsorted):
                self._sort_in(each)

    def _sort_in(self, key: K) -> None:
        if not (values := sorted(self._unsorted.pop(key, ()))):
            return
        self._waiting -= len(values)
        bounds, blocks = self._sets.get(key, ([], []))
        within = bisect_left(values, blocks[-1][-1]) if blocks else 0
        for value in values[:within]:
            insort(block := blocks[place := bisect_right(bounds, value)], value)
            if len(block) > SORTED_BLOCK_MAX:
                half = len(block) // 2
                blocks[place : place + 1] = block[:half], block[half:]
                bounds.insert(place, block[half])
        self._append(key, values[within:])

    def extend(self, key: K, values: list[S]) -> None:
        """Bulk `add` of rising values that are above all present ones."""
        if values:
            self._sort_in(key)
            self._append(key, values)
            self.counts[key] = self.counts.get(key, 0) + len(values)

    def _append(self, key: K, values: list[S]) -> None:
        bounds, blocks = self._sets.setdefault(key, ([], []))
        if room := SORTED_BLOCK_MAX - len(blocks[-1]) if blocks else 0:
            blocks[-1].extend(values[:room])
        for start in range(room, len(values), SORTED_BLOCK_MAX):
            if blocks:
                bounds.append(values[start])
            blocks.append(_block(values[start : start + SORTED_BLOCK_MAX]))

    def remove(self, key: K, value: S) -> None:
        """Remove a value, which must be present."""
        unsorted = self._unsorted[key]
        if left := self.counts[key] - 1:
            self.counts[key] = left
        else:
            del self.counts[key], self._unsorted[key]
        if value in unsorted:
            unsorted.remove(value)
            self._waiting -= 1
            return
        bounds, blocks = self._sets[key]
        block = blocks[place := bisect_right(bounds, value)]
        removed = block.pop(bisect_left(block, value))
        assert removed == value, "unknown value"
        if block:
            return
        if bounds:
            del blocks[place], bounds[max(0, place - 1)]
        else:
            del self._sets[key]

    def shared(self, key: K, value: S) -> S:
        """The stored object that equals `value`, or else `value`."""
        if key in self._unsorted:
            self._sort_in(key)
        if (found := self._sets.get(key)) is None:
            return value
        block = found[1][bisect_right(found[0], value)]
        stored = block[bisect_right(block, value) - 1]
        return stored if stored == value else value

    def first(self, key: K) -> S:
        """The lowest value of a set that is not empty."""
        self._sort_in(key)
        return self._sets[key][1][0][0]

    def after(self, key: K, value: S) -> Iterator[S]:
        """The values above `value`, rising. Read before anything changes."""
        self._sort_in(key)
        bounds, blocks = self._sets.get(key, ([], []))
        for block in islice(blocks, bisect_right(bounds, value), None):
            yield from block[bisect_right(block, value) :]


# -- Hashed numbers ----------------------------------------------------------------------------------------------------
# A map from 64-bit hashes to 64-bit numbers takes 16 bytes an entry, where a dictionary takes about 70. Entries are
# sorted within buckets, so an insertion moves only a few hundred of a million.

BUCKET_SHIFT = 52
"""The bits of a hash above these choose its bucket."""


class HashedNumbers:
    __slots__ = ("_buckets", "_unsettled")

    def __init__(self) -> None:
        self._buckets: dict[int, tuple[array[int], array[int]]] = {}
        """Hashes, rising, and the numbers that go with them."""
        self._unsettled: deque[tuple[array[int], array[int]]] = deque()
        """The input of `fill`. Sorting it into thousands of buckets between other work would take twice as long."""

    def get(self, hashed: int) -> int | None:
        bucket = self._buckets.get(hashed >> BUCKET_SHIFT)
        if bucket is None:
            return None
        hashes, numbers = bucket
        place = bisect_left(hashes, hashed)
        return numbers[place] if place < len(hashes) and hashes[place] == hashed else None

    def add(self, hashed: int, number: int) -> bool:
        """Add an entry. If the hash is present, change nothing and return False."""
        bucket = self._buckets.get(hashed >> BUCKET_SHIFT)
        if bucket is None:
            bucket = self._buckets[hashed >> BUCKET_SHIFT] = (array("Q"), array("Q"))
        hashes, numbers = bucket
        place = bisect_left(hashes, hashed)
        if place < len(hashes) and hashes[place] == hashed:
            return False
        hashes.insert(place, hashed)
        numbers.insert(place, number)
        return True

    def fill(self, hashes: Iterable[int], numbers: Iterable[int]) -> None:
        """Bulk `add`. Call `settle` before any other method."""
        self._unsettled.append((array("Q", hashes), array("Q", numbers)))

    def settle(self) -> list[tuple[int, int]]:
        """Sort in what `fill` received. Return (number kept, number dropped) for each duplicate hash."""
        buckets = self._buckets
        while self._unsettled:
            for hashed, number in zip(*self._unsettled.popleft(), strict=True):
                bucket = buckets.get(hashed >> BUCKET_SHIFT)
                if bucket is None:
                    bucket = buckets[hashed >> BUCKET_SHIFT] = (array("Q"), array("Q"))
                bucket[0].append(hashed)
                bucket[1].append(number)
        twice: list[tuple[int, int]] = []
        for which, (hashes, numbers) in buckets.items():
            known = dict(zip(reversed(hashes), reversed(numbers), strict=True))  # the first duplicate wins
            if len(known) < len(hashes):
                twice += [(known[one], its) for one, its in zip(hashes, numbers, strict=True) if known[one] != its]
            rising = sorted(known)
            buckets[which] = (array("Q", rising), array("Q", [known[hashed] for hashed in rising]))
        return twice

    def remove(self, hashed: int) -> None:
        """Remove an entry, which must exist."""
        hashes, numbers = self._buckets[hashed >> BUCKET_SHIFT]
        place = bisect_left(hashes, hashed)
        assert place < len(hashes), "unknown hash"
        assert hashes[place] == hashed, "unknown hash"
        del hashes[place]
        del numbers[place]
        if not hashes:
            del self._buckets[hashed >> BUCKET_SHIFT]

    def items(self) -> Iterator[tuple[int, int]]:
        """All of them, in no order."""
        for hashes, numbers in self._buckets.values():
            yield from zip(hashes, numbers, strict=True)


# -- Targets -----------------------------------------------------------------------------------------------------------
# A canonical target reads `scheme:/segment/segment`. Two overlap if one is a prefix of the other in whole segments. An
# owner is identified by its generation. The index is cluster-wide, because two namespaces may share one disk.
#
# Only hashes are stored: a target has up to 128 containers, whose names would take many times its own size. At worst a
# collision refuses a target needlessly, on all nodes alike.

_hash_bytes = xxhash.xxh3_64_intdigest


def containers(target: str) -> Iterator[str]:
    """The targets that would contain this one, nearest first: `f:/a/b/c` gives `f:/a/b`, `f:/a`, `f:`."""
    end = target.rfind("/")
    while end > 0:
        yield target[:end]
        end = target.rfind("/", 0, end)


class Overlap(NamedTuple):
    """What a wanted target would overlap: the one owned target that contains it, or a number that it contains."""

    container: str
    """Empty when nothing contains it."""
    owner: int | None
    """The generation that owns the container."""
    within: int
    """How many owned targets lie within the wanted one. The index does not know their owners."""


class TargetIndex:
    __slots__ = ("_around", "_below", "_gained", "_is_clear", "_latest", "_owners")

    def __init__(self) -> None:
        self._owners = HashedNumbers()
        """Hash of an owned target -> its owner's generation."""
        self._below: dict[int, int] = {}
        """Hash of a container -> how many owned targets lie within it."""
        self._latest = ("", _hash(""))
        """Caches the last target's hash: one acquire looks up its owner, checks for overlaps, and takes it."""
        self._around: tuple[str, list[int]] = ("", [])
        """Caches the hashes of the last folder and its containers: consecutive acquires often share a folder."""
        self._gained = 0
        """What `_below` still lacks for each of `_around`. No target in that folder is one of them."""
        self._is_clear = False
        """Whether all of `_around` is known to be unowned. Taking one of them changes the folder, and resets this."""

    def owner(self, target: str) -> int | None:
        """The generation of the resource that owns it, or None."""
        return self._owners.get(self._select(target))

    def overlap(self, target: str) -> Overlap | None:
        """What contains this target or lies within it, or None. Costs the target's depth, not the index's size."""
        own = self._select(target)
        if not self._is_clear:
            for container, hashed in zip(containers(target), self._around[1], strict=True):
                owner = self._owners.get(hashed)
                if owner is not None:
                    return Overlap(container, owner, 0)
            self._is_clear = True
        within = self._below.get(own, 0)
        return Overlap("", None, within) if within else None

    def take(self, target: str, owner: int) -> None:
        is_new = self._owners.add(self._select(target), owner)
        assert is_new, "a target has one owner"
        self._gained += 1

    def free(self, target: str) -> None:
        self._owners.remove(self._select(target))
        self._gained -= 1

    def _select(self, target: str) -> int:
        """Return the target's hash, and put those of its containers into `_around`, nearest first."""
        if self._latest[0] != target:
            folder = target.rpartition("/")[0]
            if self._around[0] != folder:
                self._count_below(self._around[1], self._gained)
                self._around = (folder, [*map(_hash, containers(target))])
                self._gained = 0
                self._is_clear = False
            self._latest = (target, _hash(target))
        return self._latest[1]

    def fill(self, owned: Sequence[tuple[str, int]]) -> None:
        """Bulk `take`, which hashes the containers once for each folder. Call `settle` afterwards."""
        self._is_clear = False
        self._owners.fill([_hash_bytes(target.encode()) for target, _ in owned], [owner for _, owner in owned])
        for folder, count in Counter([target.rpartition("/")[0] for target, _ in owned]).items():
            self._count_below(map(_hash, containers(folder + "/")), count)

    def _count_below(self, hashes: Iterable[int], change: int) -> None:
        below = self._below
        for container in hashes if change else ():
            if count := below.get(container, 0) + change:
                below[container] = count
            else:
                del below[container]

    def settle(self) -> None:
        """Finish filling. Raises ValueError when two resources own one target."""
        twice = self._owners.settle()
        if twice:
            raise ValueError(f"the resources of generations {twice[0][0]} and {twice[0][1]} own one target")


def _hash(target: str) -> int:
    return _hash_bytes(target.encode())


# -- Ready cleanups ----------------------------------------------------------------------------------------------------
# A cleanup is ready when it is due, not held and not waiting for a retry. Similar ones share a queue, so a backlog that
# is paused or braked, or whose handler or host is away, costs the others nothing. The index itself ignores pauses and
# brakes. A queue holds only names, in the order in which they fell due, and is never empty.


class Queue(NamedTuple):
    """What the cleanups of one queue have in common, beside their host and namespace."""

    handler: str
    lost_a_lease: bool
    is_unrelated: bool
    tried: bool
    drawn_in: int
    incarnation: int
    doubt_token: int
    erased_in: int
    """The last three decide whether they are in doubt: see `doubts.covers`."""


_queue = lru_cache(maxsize=256)(Queue)
"""There are few queues, and finding one takes a third of the time of making it."""


def queue_of(resource: Resource) -> Queue:
    assert resource.cleanup is not None, "what is due has a cleanup"
    return _queue(
        resource.cleanup.handler,
        resource.lost_a_lease,
        resource.is_unrelated,
        resource.attempts > 0,
        resource.drawn_in,
        resource.generation >> TOKEN_COUNTER_BITS,
        resource.doubt_token,
        resource.erased_in,
    )


class ReadyIndex:
    """`host` is empty for all cleanups but those that only one host's worker can run."""

    __slots__ = ("_by_host", "_counts", "_queues")

    def __init__(self) -> None:
        self._queues: dict[str, dict[str, dict[Queue, OrderedDict[str, None]]]] = {}
        """Host -> namespace -> queue -> names, the longest due first.

        A plain dictionary would step over all removed names to find its first one.
        """
        self._counts: dict[str, int] = {}
        """Handler -> how many there are in all."""
        self._by_host: dict[str, dict[str, int]] = {}
        """Handler -> host -> how many there are in all namespaces together."""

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
            self._count(queue.handler, host, 1)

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
        self._count(queue.handler, host, -1)
        if not names:
            del queues[queue]
        if not queues:
            del namespaces[resource.namespace]
        if not namespaces:
            del self._queues[host]

    def _count(self, handler: str, host: str, change: int) -> None:
        by_host = self._by_host.setdefault(handler, {})
        by_host[host] = by_host.get(host, 0) + change
        self._counts[handler] = self._counts.get(handler, 0) + change
        if not by_host[host]:
            del by_host[host]
        if not by_host:
            del self._counts[handler], self._by_host[handler]

    def hosts(self) -> Collection[str]:
        """The hosts that have a ready cleanup."""
        return self._queues.keys()

    def namespaces(self, host: str = "") -> Iterator[str]:
        """The namespaces that have a ready cleanup."""
        return iter(self._queues.get(host, ()))

    def queues(self, namespace: str, host: str = "") -> Mapping[Queue, Collection[str]]:
        """The names in each queue of a namespace, the longest due first."""
        return self._queues.get(host, {}).get(namespace, {})

    def counts(self) -> Mapping[str, int]:
        """How many are ready for each handler that has any, in all namespaces together."""
        return MappingProxyType(self._counts)

    def counts_by_host(self, handler: str) -> Mapping[str, int]:
        return MappingProxyType(self._by_host.get(handler, {}))

    def sort(self, due_ms: Callable[[ResourceKey], int]) -> None:
        """Restore the order by due time after a snapshot was loaded."""
        for namespace, queues in (each for namespaces in self._queues.values() for each in namespaces.items()):
            for queue, names in queues.items():
                oldest_first = sorted((due_ms((namespace, name)), name) for name in names)
                queues[queue] = OrderedDict.fromkeys(name for _, name in oldest_first)


def _host_of(resource: Resource) -> str:
    return "" if resource.cleanup is None else resource.cleanup.host


# -- Delayed cleanups --------------------------------------------------------------------------------------------------
# A cleanup that is claimed when it is due, and succeeds, never enters this index. One that has entered stays until it
# is no longer due. `lateness` reads the oldest of each group.


class DelayGroup(NamedTuple):
    namespace: str
    reason: Wait
    queue: Queue
    is_timed: bool


delay_group = lru_cache(maxsize=4_096)(DelayGroup)
"""A million delays share a few groups."""


class Delay(msgspec.Struct, frozen=True, order=True, gc=False):
    since_ms: int
    generation: int
    group: DelayGroup


class DelayIndex:
    __slots__ = ("_by_group", "rows")

    def __init__(self) -> None:
        self.rows: dict[int, Delay] = {}
        """By generation."""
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
        """The first of each group."""
        return [self._by_group.first(each) for each in self._by_group.counts]


# -- Timers ------------------------------------------------------------------------------------------------------------
# A renewal costs no timer work: the old entry stays, and is rescheduled when it reaches the front. That happens no
# later than the true deadline, and before any later entry is taken. So the things of a lane fall due in the order
# (deadline, kind, key), even on nodes whose entries differ. A backlog in one lane hides nothing that is due in another.
#
# An obsolete entry also stays until it reaches the front, which may take 30 days. `tidy` keeps their number in
# proportion to the live ones, a bounded part at a time.

KIND_BITS = 3
KIND_MASK = (1 << KIND_BITS) - 1


class TimerKind(IntEnum):
    """Also the order among equal deadlines: leases end before sessions, both before cleanups fall due."""

    LEASE = 0
    SESSION = 1
    CLEANUP_DUE = 2
    CLAIM = 3
    EMBARGO = 4
    HOLD = 5


TimerKey = str | tuple[str, str]
"""Keys of one kind are of one type."""
Timer = tuple[int, TimerKind, TimerKey]
Lane = tuple[str, bool]
"""A namespace, and whether these are the timers of its leases and sessions, or else those of its resources."""
ONE_LANE: Lane = ("", True)
"""Holds all timers without `Features.fair_sweep`."""

_KINDS = tuple(TimerKind)


class Agenda:
    """A priority queue for each lane, in the order (deadline, kind, key).

    Entries of one deadline and kind share one number, the moment, so that a million stay small. A moment with one entry
    stores the bare key, and one with several a heap of keys.
    """

    __slots__ = ("_count", "_keys", "_moments")

    def __init__(self) -> None:
        self._moments: dict[Lane, list[int]] = defaultdict(list)
        """Heaps of distinct deadlines, each with its kind in the lowest bits. None is empty."""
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
            heapq.heappush(keys, key)  # of one kind: all strings, or all pairs
        else:
            keys_at[moment] = [keys, key] if keys < key else [key, keys]  # type: ignore[operator]
        self._count += 1

    def push_all(self, lane: Lane, deadline_ms: int, kind: TimerKind, keys: Sequence[TimerKey]) -> None:
        """Bulk `push` for one moment."""
        first, *others = keys
        self.push(lane, deadline_ms, kind, first)
        if not others:
            return
        moment = deadline_ms << KIND_BITS | kind
        there = self._keys[lane][moment]
        listed = there if isinstance(there, list) else [there]
        if len(others) < len(listed):
            for key in others:
                heapq.heappush(listed, key)
        else:
            listed += others
            heapq.heapify(listed)
        self._keys[lane][moment] = listed
        self._count += len(others)

    def first(self, lane: Lane) -> Timer | None:
        """The lane's earliest entry."""
        if (moments := self._moments.get(lane)) is None:
            return None
        moment = moments[0]
        keys = self._keys[lane][moment]
        return moment >> KIND_BITS, _KINDS[moment & KIND_MASK], keys[0] if isinstance(keys, list) else keys

    def pop(self, lane: Lane, until_ms: int) -> Timer | None:
        """Remove and return the lane's earliest entry, unless it is later than `until_ms`."""
        moments = self._moments.get(lane)
        if moments is None or (deadline_ms := (moment := moments[0]) >> KIND_BITS) > until_ms:
            return None
        keys = self._keys[lane][moment]
        self._count -= 1
        key = heapq.heappop(keys) if isinstance(keys, list) else keys
        if key is keys or not keys:
            self._forget(lane, heapq.heappop(moments))
        return deadline_ms, _KINDS[moment & KIND_MASK], key

    def pop_any(self) -> tuple[Lane, Timer]:
        """Remove the entry that is cheapest to remove. There must be one."""
        lane, moments = next(iter(self._moments.items()))
        moment = moments[-1]  # a heap without its last entry is still a heap
        keys = self._keys[lane][moment]
        self._count -= 1
        key = keys.pop() if isinstance(keys, list) else keys
        if not isinstance(keys, list) or not keys:
            self._forget(lane, moments.pop())
        return lane, (moment >> KIND_BITS, _KINDS[moment & KIND_MASK], key)

    def _forget(self, lane: Lane, moment: int) -> None:
        del self._keys[lane][moment]
        if not self._keys[lane]:
            del self._keys[lane], self._moments[lane]

    def entries(self) -> list[Timer]:
        """All of them, in no order."""
        found: list[Timer] = []
        for moment, keys in chain.from_iterable(each.items() for each in self._keys.values()):
            listed = keys if isinstance(keys, list) else [keys]
            found += [(moment >> KIND_BITS, _KINDS[moment & KIND_MASK], key) for key in listed]
        return found


TIDY_MIN = 10_000
"""This many obsolete entries are always tolerated."""
TIDY_STEP = 500


Deadline = Callable[[TimerKind, TimerKey], int | None]
"""The first stamp at which a thing is due, in cluster milliseconds, or None when it needs no timer any more."""


class Timers:
    """The entries are only hints: `deadline_of` gives the true deadline. `fair`: each namespace has its own lanes."""

    __slots__ = (
        "_added",
        "_agenda",
        "_changed",
        "_deadline_of",
        "_fair",
        "_front",
        "_fronts",
        "_moved",
        "_new",
        "_new_ms",
        "_old",
        "_tidying",
    )

    def __init__(self, deadline_of: Deadline, *, fair: bool = False) -> None:
        self._deadline_of = deadline_of
        self._fair = fair
        self._agenda = Agenda()
        self._old = Agenda()
        """The agenda that is being tidied. Its entries move to `_agenda`, and none are added."""
        self._moved: dict[TimerKind, set[TimerKey]] = {}
        """Keys that this tidying has moved already, so that their duplicates can be dropped."""
        self._tidying = False
        self._added = 0
        self._new: dict[tuple[int, TimerKind, str], list[TimerKey]] = defaultdict(list)
        """Entries by deadline, kind and namespace. Those of one batch mostly share them, and are pushed together."""
        self._new_ms = math.inf
        """The earliest of them."""
        self._front: dict[Lane, int] = {}
        """Each lane's first deadline."""
        self._fronts: list[tuple[int, Lane]] = []
        """The same, rising, so that idle namespaces cost nothing."""
        self._changed: set[Lane] = set()
        """The lanes for which those two may be out of date."""

    def __len__(self) -> int:
        self._push_new()
        return len(self._agenda) + len(self._old)

    def schedule(self, deadline_ms: int, kind: TimerKind, key: TimerKey, namespace: str) -> None:
        """Needed when a thing is new, or its deadline moved earlier."""
        self._new[deadline_ms, kind, namespace].append(key)
        if deadline_ms < self._new_ms:  # noqa: PLR1730 - `min` takes longer
            self._new_ms = deadline_ms

    def schedule_all(self, deadline_ms: int, kind: TimerKind, keys: Sequence[TimerKey], namespace: str) -> None:
        """Bulk `schedule` for one deadline."""
        self._agenda.push_all(lane := self.lane(namespace, keys[0]), deadline_ms, kind, keys)
        self._changed.add(lane)
        self._added += len(keys)

    def _push_new(self) -> None:
        for (deadline_ms, kind, namespace), keys in self._new.items():
            self.schedule_all(deadline_ms, kind, keys, namespace)
        self._new.clear()
        self._new_ms = math.inf

    def lane(self, namespace: str, key: TimerKey) -> Lane:
        return (namespace, isinstance(key, str)) if self._fair else ONE_LANE

    def lanes(self, clock_ms: int) -> set[Lane]:
        """The lanes in which something may be due. Only `next_due` answers alike on every node."""
        if self._new_ms <= clock_ms:
            self._push_new()
        fronts = self._first_deadlines()
        if not fronts or fronts[0][0] > clock_ms:
            return set()
        return {lane for _, lane in fronts[: bisect_left(fronts, (clock_ms + 1,))]}

    def take(self, lane: Lane, clock_ms: int) -> Timer | None:
        """Remove and return the lane's next thing that is due at `clock_ms`. Puts entries back whose deadline moved."""
        if self._new_ms <= clock_ms:
            self._push_new()
        while first := (self._first(lane) if self._tidying else self._agenda).pop(lane, clock_ms):
            self._changed.add(lane)
            scheduled_ms, kind, key = first
            deadline_ms = self._deadline_of(kind, key)
            if deadline_ms == scheduled_ms:
                return first
            if deadline_ms is not None and deadline_ms > scheduled_ms:  # an earlier deadline has its own entry
                self._agenda.push(lane, deadline_ms, kind, key)
        return None

    def next_due(self, lane: Lane, clock_ms: int) -> tuple[TimerKind, TimerKey] | None:
        """What `take` would return. It stays next until it is taken."""
        if (due := self.take(lane, clock_ms)) is None:
            return None
        self._agenda.push(lane, *due)
        return due[1:]

    def earliest_ms(self) -> int | None:
        """No later than the first stamp at which something is due; None when nothing waits."""
        return self._first_deadlines()[0][0] if self else None

    def tidy(self, living: int) -> None:
        """Drop obsolete entries once they outnumber the `living` things. The work follows recent additions."""
        if self._new:
            self._push_new()
        step = TIDY_STEP + 2 * self._added
        self._added = 0
        if not self._tidying:
            if len(self._agenda) <= 2 * living + TIDY_MIN:
                return
            self._moved = {kind: set() for kind in TimerKind}
            self._old, self._agenda, self._tidying = self._agenda, Agenda(), True
        for _ in range(min(step, len(self._old))):
            lane, (scheduled_ms, kind, key) = self._old.pop_any()
            self._changed.add(lane)
            deadline_ms = self._deadline_of(kind, key)
            if deadline_ms is not None and deadline_ms >= scheduled_ms and key not in self._moved[kind]:
                self._moved[kind].add(key)
                self._agenda.push(lane, deadline_ms, kind, key)
        if not self._old:
            self._tidying = False
            self._moved = {}

    def entries(self) -> list[Timer]:
        """All entries, obsolete ones included, in no order."""
        self._push_new()
        return self._agenda.entries() + self._old.entries()

    def _first_deadlines(self) -> list[tuple[int, Lane]]:
        while self._changed:
            lane = self._changed.pop()
            if lane in self._front:
                del self._fronts[bisect_left(self._fronts, (self._front.pop(lane), lane))]
            if (first := self._first(lane).first(lane)) is not None:
                self._front[lane] = first[0]
                insort(self._fronts, (first[0], lane))
        return self._fronts

    def _first(self, lane: Lane) -> Agenda:
        """The agenda whose first entry in this lane is the earlier one."""
        if not self._tidying or (old := self._old.first(lane)) is None:
            return self._agenda
        return self._old if (new := self._agenda.first(lane)) is None or old < new else self._agenda
