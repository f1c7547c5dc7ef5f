"""The index of all deadlines in the state.

Timers are kept in several priority queues, called lanes, so that a backlog in one lane does not delay the others.

A renewal does not update its timer. The old entry stays in the queue, and is rescheduled when it reaches the front.
That happens no later than the real deadline, and before any later entry is taken. So a lane's timers fire in the order
(deadline, kind, key) on every node, even if the nodes' queues contain different outdated entries.

An entry that is no longer needed also stays until it reaches the front, which can take 30 days. `Timers.compact`
removes such entries incrementally, to keep their number proportional to the number of live entries.
"""

import heapq
import math
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Sequence
from enum import IntEnum
from itertools import chain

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
    If `fair` is set, each namespace has separate lanes.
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
        """The earliest deadline in each lane."""
        self._fronts: list[tuple[int, Lane]] = []
        """The (earliest deadline, lane) pairs in ascending order, so that lanes with nothing due are never scanned."""
        self._changed: set[Lane] = set()
        """The lanes whose entries in `_front` and `_fronts` may be out of date."""

    def __len__(self) -> int:
        self._flush_new_entries()
        return len(self._agenda) + len(self._old)

    def schedule(self, deadline_ms: int, kind: TimerKind, key: TimerKey, namespace: str) -> None:
        """Add a timer for a new deadline, or one that moved earlier. A deadline that moved later needs no call."""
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
        """Return the lane in which the timer for this namespace and key belongs."""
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
