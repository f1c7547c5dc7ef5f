"""Which attempt starts next (`Turns`), how many run at once (`Slots`, `Pace`), and how soon (`Rates`, `Backlog`).

Together they keep the backlog or the slow cleanups of one namespace or handler from delaying the others, or the
cluster's callers. Everything runs on the executor's loop.

Must not know: what an attempt does.
"""

import heapq
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import TypeVar

from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.handlers.settings import SLOTS_MAX, Rate

T = TypeVar("T")

REMEMBERED_MIN = 64
"""Idle namespaces are dropped when the table exceeds twice the number of active ones by this many."""


class Turns:
    """Orders handlers and namespaces fairly, without a clock or randomness.

    Within a handler, the namespace with the fewest running attempts is next; among equals, the one whose turn was
    longest ago. So a namespace whose cleanups hang gets no further slot before the others do. Memory grows with the
    active namespaces, never with the backlog.
    """

    def __init__(self) -> None:
        self._turn = 0
        self._handlers: dict[str, int] = {}
        """Handler -> its last turn."""
        self._namespaces: dict[tuple[str, str], int] = {}
        """(handler, namespace) -> its last turn."""
        self._running: dict[tuple[str, str], int] = {}
        """(handler, namespace) -> running attempts, if there are any."""

    def handlers(self, names: Iterable[str]) -> list[str]:
        """In the order of their turns, the longest ago first."""
        return sorted(names, key=lambda name: self._handlers.get(name, 0))

    def order(self, handler: str, waiting: Mapping[str, Iterator[T]], more: Callable[[], bool]) -> Iterator[T]:
        """Yield the items that `waiting` has for each namespace, in fair order, while `more` returns True.

        If the caller starts an item, it calls `began` before it takes the next one.
        """
        self._forget(handler, waiting)
        queue = [(*self._rank(handler, namespace), namespace) for namespace in waiting]
        heapq.heapify(queue)
        while queue and more():
            namespace = queue[0][-1]
            item = next(waiting[namespace], None)
            if item is None:
                heapq.heappop(queue)
                continue
            yield item
            heapq.heapreplace(queue, (*self._rank(handler, namespace), namespace))

    def began(self, handler: str, namespace: str) -> None:
        """Record the start of an attempt."""
        key = (handler, namespace)
        self._turn += 1
        self._handlers[handler] = self._namespaces[key] = self._turn
        self._running[key] = self._running.get(key, 0) + 1

    def ended(self, handler: str, namespace: str) -> None:
        """Record the end of an attempt."""
        key = (handler, namespace)
        self._running[key] -= 1
        if not self._running[key]:
            del self._running[key]

    def _rank(self, handler: str, namespace: str) -> tuple[int, int]:
        key = (handler, namespace)
        return self._running.get(key, 0), self._namespaces.get(key, 0)

    def _forget(self, handler: str, waiting: Mapping[str, object]) -> None:
        if len(self._namespaces) <= 2 * (len(waiting) + len(self._running)) + REMEMBERED_MIN:
            return
        self._namespaces = {
            key: turn
            for key, turn in self._namespaces.items()
            if key in self._running or (key[0] == handler and key[1] in waiting)
        }


RESERVED_SHARE = 4
"""At most one in this many slots is reserved for idle handlers."""


class Slots:
    """Bounds the running attempts, in total and for each handler.

    `handlers_max` holds each handler's bound, or None for an equal share (at least 1). If the bounds add up to more
    than `slots_max`, one slot is reserved for each idle handler, up to a quarter of all slots.

    A handler may run as many more as its `Pace` puts it `ahead`. Those occupy no slot, so they take nothing from the
    others. Its bound and the extra attempts of all handlers stay within `attempts_max`.
    """

    def __init__(self, slots_max: int, handlers_max: Mapping[str, int | None], attempts_max: int = 0) -> None:
        self.free = self._slots_max = slots_max
        self._attempts_max = attempts_max
        self._in_use: Counter[str] = Counter()
        """Only the handlers that have a slot in use."""
        self._extra: Counter[str] = Counter()
        self.set_handlers(handlers_max)

    def set_handlers(self, handlers_max: Mapping[str, int | None]) -> None:
        """Share the slots anew. Those in use stay so."""
        share = max(1, self._slots_max // max(1, len(handlers_max)))
        self._handlers_max = {name: min(self._slots_max, bound or share) for name, bound in handlers_max.items()}

    def has_slot(self, handler: str) -> bool:
        """Whether a slot is free for the handler."""
        used = self._in_use[handler]
        if used >= self._handlers_max.get(handler, 0):
            return False
        idle = max(0, len(self._handlers_max) - len(self._in_use))
        return self.free > (min(idle, self._slots_max // RESERVED_SHARE) if used else 0)

    def has_room(self, handler: str, ahead: int = 0) -> bool:
        """Whether the handler may start one more attempt, in a slot or beyond."""
        if self._extra[handler] < ahead and self._handlers_max[handler] + self._extra.total() < self._attempts_max:
            return True
        return self.has_slot(handler)

    def take(self, handler: str, ahead: int = 0) -> bool:
        """Make room for an attempt; False, and nothing changed, when there is none for this handler."""
        if self.has_slot(handler):
            self.free -= 1
            self._in_use[handler] += 1
        elif self.has_room(handler, ahead):
            self._extra[handler] += 1
        else:
            return False
        return True

    def give_back(self, handler: str) -> None:
        """Free the room that was taken."""
        if self._extra[handler]:
            self._extra[handler] -= 1
            return
        assert self._in_use[handler] > 0, "only what was taken is given back"
        self.free += 1
        self._in_use[handler] -= 1
        if not self._in_use[handler]:
            del self._in_use[handler]


AHEAD_S = 0.2
AHEAD_MAX = 500
VALID_S = 1.0
"""A pace starts anew when nothing has finished for this long."""
MEAN_OF = 64
"""The mean follows about this many cleanups, so that one pause of a process does not undo it."""


@dataclass(slots=True)
class Pace:
    """How many attempts a worker, or a handler that works in batches, gets beyond its own bound.

    Two log entries take far longer than a quick deletion, so attempts have to share them. But each holds a claim, and
    nobody else can have it. So there are as many as it has just shown that it can work off in `within_s`. They start
    at none, and grow by at most one for each cleanup.
    """

    within_s: float = AHEAD_S
    _earned: int = 0
    _mean_s: float = 0.0
    _valid_until_s: float = 0.0

    def ahead(self, concurrency: int, now_s: float) -> int:
        """`concurrency`: how many cleanups it works on at once."""
        if now_s >= self._valid_until_s:
            return 0
        return min(self._earned, concurrency * int(self.within_s / self._mean_s))

    def finished(self, busy_s: float, now_s: float) -> None:
        """Count a cleanup that took `busy_s`. A worker that does not tell that time earns nothing."""
        if busy_s <= 0:
            return
        self._earned = min(self._earned + 1, AHEAD_MAX) if now_s < self._valid_until_s else 1
        self._mean_s += (busy_s - self._mean_s) / min(self._earned, MEAN_OF)
        self._valid_until_s = now_s + VALID_S

    def failed(self) -> None:
        """Failing quickly earns nothing: it would use up the attempts of many cleanups before a breaker opens."""
        self._earned //= 2

    def not_started(self) -> None:
        self._earned = 0


SMALL_STEP = 64
"""A call waits for about half a step of cleanups. Each step costs two log entries, so smaller ones delete far less."""
STEP_S_MAX = 0.1
"""Attempts that take longer are waiting for their store, and delay no call. The next step starts beside them."""
HURRY_FACTOR = 4
STILL_S = 5.0
"""A backlog that has not changed by a step for so long is paused, or has no worker. It then counts as a new one."""


@dataclass(slots=True)
class Backlog:
    """How many of a handler's waiting cleanups start at once while calls arrive.

    A step takes `SMALL_STEP` cleanups more than have fallen due since the step before. So under an even load, the
    backlog shrinks with every step. Bursts can outrun that, so a new peak lifts the limit for `HURRY_FACTOR` times as
    long as was spent on the peak before. That is no time for a single burst, and ever longer for bursts that pile up.
    """

    _left: float = math.inf
    _peak: int = 0
    _cleaned_since_s: float = math.inf
    _changed_to: int = 0
    _changed_s: float = -math.inf
    _hurry_until_s: float = 0.0

    def hurry(self, for_s: float, now_s: float) -> None:
        self._hurry_until_s = max(self._hurry_until_s, now_s + for_s)

    def step(self, waiting: int, fresh: int, now_s: float) -> int:
        """How many attempts may start now. `fresh`: the running ones that have started within `STEP_S_MAX`."""
        if now_s - self._changed_s > STILL_S:
            self._left, self._peak, self._cleaned_since_s, self._hurry_until_s = math.inf, waiting, math.inf, now_s
        if abs(waiting - self._changed_to) >= SMALL_STEP:
            self._changed_to = waiting
            self._changed_s = now_s
        if waiting > self._peak:
            self.hurry(HURRY_FACTOR * (now_s - self._cleaned_since_s), now_s)
            self._peak, self._cleaned_since_s = waiting, math.inf
        if now_s < self._hurry_until_s:
            return SLOTS_MAX
        return 0 if fresh >= SMALL_STEP else SMALL_STEP - fresh + int(max(0, waiting - self._left))

    def began(self, left: int, now_s: float) -> None:
        """Record a step after which so many cleanups still wait."""
        self._left, self._cleaned_since_s = left, min(self._cleaned_since_s, now_s)


class Rates:
    """A token bucket for each handler that has a rate, full at first. Other handlers are not limited.

    In any interval, at most the rate's share of attempts begin, plus one burst. This is the generic cell rate
    algorithm: a bucket is stored as the time at which it is full again.
    """

    def __init__(self, rates: Mapping[str, Rate | None], monotonic_ns: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        self._rates: dict[str, Rate] = {}
        self._full_ns: dict[str, int] = {}
        self.set_rates(rates)

    def set_rates(self, rates: Mapping[str, Rate | None]) -> None:
        """A handler whose rate has changed gets a full bucket."""
        self._full_ns = {name: each for name, each in self._full_ns.items() if rates.get(name) == self._rates[name]}
        self._rates = {name: rate for name, rate in rates.items() if rate is not None}

    def may(self, handler: str) -> bool:
        """Whether an attempt of this handler may begin now."""
        return handler not in self._rates or self._wait_ns(handler, self._monotonic_ns()) <= 0

    def take(self, handler: str) -> None:
        """Record the start of an attempt that `may` has allowed."""
        rate = self._rates.get(handler)
        if rate is not None:
            now_ns = self._monotonic_ns()
            assert self._wait_ns(handler, now_ns) <= 0, "it may begin"
            self._full_ns[handler] = max(self._full_ns.get(handler, now_ns), now_ns) + rate.apart_ns

    def wait_s(self) -> float | None:
        """The time until the first throttled handler may begin an attempt; None if none is throttled."""
        now_ns = self._monotonic_ns()
        waits = [wait_ns for name in self._rates if (wait_ns := self._wait_ns(name, now_ns)) > 0]
        return min(waits) / NS_PER_S if waits else None

    def _wait_ns(self, handler: str, now_ns: int) -> int:
        rate = self._rates[handler]
        full_ns = self._full_ns.get(handler, now_ns)
        return full_ns - now_ns - (rate.burst - 1) * rate.apart_ns
