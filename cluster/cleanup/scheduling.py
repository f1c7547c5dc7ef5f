"""Decides which cleanup attempts start, and when.

`Turns` decides which starts next, `Slots` and `Pace` how many run, `Rates` and `Backlog` how fast, and `Rounds` which
start together.

Together these classes keep the backlog or the slow cleanups of one namespace or handler from delaying other cleanups or
clients' calls. Everything runs on the executor's loop.

This module does not deal with the steps inside an attempt.
"""

import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from garbagetruck.base.pacing import TokenBucket
from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cluster.handlers.settings import SLOTS_MAX, Rate

REMEMBERED_MIN = 64
"""`Turns` forgets idle namespaces once it tracks more than twice the number of active ones, plus this many."""


class Turns:
    """Schedules handlers and namespaces fairly, without a clock or randomness.

    Within a handler, the namespace with the fewest running attempts is next, and ties go to the one that was served
    least recently. So a namespace whose cleanups hang gets no further slot before the others do. Memory use grows with
    the active namespaces, never with the backlog.
    """

    def __init__(self) -> None:
        self._turn = 0
        self._handlers: dict[str, int] = {}
        """The sequence number of each handler's most recently started attempt."""
        self._namespaces: dict[tuple[str, str], int] = {}
        """The sequence number of the most recently started attempt for each (handler, namespace)."""
        self._running: dict[tuple[str, str], int] = {}
        """The number of running attempts for each (handler, namespace) that has any."""

    def sort_handlers(self, names: Iterable[str]) -> list[str]:
        """Return the handler names sorted so that the least recently served comes first."""
        return sorted(names, key=lambda name: self._handlers.get(name, 0))

    def iter_in_fair_order[T](
        self, handler: str, waiting: Mapping[str, Iterator[T]], more: Callable[[], bool]
    ) -> Iterator[T]:
        """Yield the items that `waiting` has for each namespace, in fair order, while `more` returns True.

        If the caller starts an item, it must call `record_start` before it takes the next item.
        """
        self._prune_idle_namespaces(handler, waiting)
        queue = [(*self._priority_key(handler, namespace), namespace) for namespace in waiting]
        heapq.heapify(queue)
        while queue and more():
            namespace = queue[0][-1]
            item = next(waiting[namespace], None)
            if item is None:
                heapq.heappop(queue)
                continue
            yield item
            heapq.heapreplace(queue, (*self._priority_key(handler, namespace), namespace))

    def record_start(self, handler: str, namespace: str) -> None:
        """Record the start of an attempt."""
        key = (handler, namespace)
        self._turn += 1
        self._handlers[handler] = self._namespaces[key] = self._turn
        self._running[key] = self._running.get(key, 0) + 1

    def record_end(self, handler: str, namespace: str) -> None:
        """Record the end of an attempt."""
        key = (handler, namespace)
        self._running[key] -= 1
        if not self._running[key]:
            del self._running[key]

    def _priority_key(self, handler: str, namespace: str) -> tuple[int, int]:
        key = (handler, namespace)
        return self._running.get(key, 0), self._namespaces.get(key, 0)

    def _prune_idle_namespaces(self, handler: str, waiting: Mapping[str, object]) -> None:
        """Forget the namespaces that have no running or waiting cleanups, if too many namespaces are being tracked."""
        if len(self._namespaces) <= 2 * (len(waiting) + len(self._running)) + REMEMBERED_MIN:
            return
        self._namespaces = {
            key: turn
            for key, turn in self._namespaces.items()
            if key in self._running or (key[0] == handler and key[1] in waiting)
        }


RESERVED_SHARE = 4
"""Of the capacity for concurrent attempts, at most 1 / `RESERVED_SHARE` is reserved for idle handlers."""


class Slots:
    """Limits the number of running attempts, in total and for each handler. Each attempt normally occupies one slot.

    `handlers_max` holds each handler's limit, or None for an equal share (at least 1). If the limits add up to more
    than `slots_max`, one slot is reserved for each idle handler, up to a quarter of all slots.

    A fast handler may also run extra attempts beyond its limit. Its `Pace` determines how many, and the methods take
    that number as `ahead`. Extra attempts occupy no slot, so they take nothing from other handlers. The handler's limit
    plus the extra attempts of all handlers stay within `attempts_max`.
    """

    def __init__(self, slots_max: int, handlers_max: Mapping[str, int | None], attempts_max: int = 0) -> None:
        self.free = self._slots_max = slots_max
        self._attempts_max = attempts_max
        self._in_use: Counter[str] = Counter()
        """The number of occupied slots for each handler that has any."""
        self._extra: Counter[str] = Counter()
        self.set_handler_limits(handlers_max)

    def set_handler_limits(self, handlers_max: Mapping[str, int | None]) -> None:
        """Recompute each handler's limit. Slots that are in use stay in use."""
        share = max(1, self._slots_max // max(1, len(handlers_max)))
        self._handlers_max = {name: min(self._slots_max, bound or share) for name, bound in handlers_max.items()}

    def has_slot(self, handler: str) -> bool:
        """Return True if a slot is free for the handler."""
        used = self._in_use[handler]
        if used >= self._handlers_max.get(handler, 0):
            return False
        idle = max(0, len(self._handlers_max) - len(self._in_use))
        reserved = min(idle, self._slots_max // RESERVED_SHARE) if used else 0
        return self.free > reserved

    def has_room(self, handler: str, ahead: int = 0) -> bool:
        """Return True if the handler may start another attempt. It may exceed its concurrency limit by `ahead`."""
        if self._extra[handler] < ahead and self._handlers_max[handler] + self._extra.total() < self._attempts_max:
            return True
        return self.has_slot(handler)

    def take(self, handler: str, ahead: int = 0) -> bool:
        """Reserve capacity for one attempt of the handler. The handler may exceed its concurrency limit by `ahead`.

        Return False, and change nothing, if there is no capacity.
        """
        if self.has_slot(handler):
            self.free -= 1
            self._in_use[handler] += 1
        elif self.has_room(handler, ahead):
            self._extra[handler] += 1
        else:
            return False
        return True

    def release(self, handler: str) -> None:
        """Release the capacity for one attempt that `take` reserved for the handler."""
        if self._extra[handler]:
            self._extra[handler] -= 1
            return
        assert self._in_use[handler] > 0, "a slot must have been taken before it is released"
        self.free += 1
        self._in_use[handler] -= 1
        if not self._in_use[handler]:
            del self._in_use[handler]


AHEAD_S = 0.2
AHEAD_MAX = 500
VALID_S = 1.0
"""How long a handler's or worker's measured speed stays valid. It is reset if no cleanup finishes for this long."""
MEAN_OF = 64
"""The number of cleanups over which the mean duration is smoothed, so that a single pause does not distort it."""


@dataclass(slots=True)
class Pace:
    """Measures the speed of a worker or a `GroupHandler`, to decide how many extra attempts it gets beyond its limit.

    Extra attempts help because committing the log entries for a claim and a report takes far longer than a fast
    deletion. Many attempts must therefore run at once and share those two entries.

    But each attempt holds a claim, which keeps everybody else from using its resource. So the extra attempts are
    limited to what the worker or handler has recently been able to finish in `within_s`. They start at zero, and grow
    by at most one for each finished cleanup.
    """

    within_s: float = AHEAD_S
    _earned: int = 0
    _mean_s: float = 0.0
    _valid_until_s: float = 0.0

    def extra_attempts_allowed(self, concurrency: int, now_s: float) -> int:
        """Return how many attempts may run beyond the normal limit now, if `concurrency` cleanups run in parallel."""
        if now_s >= self._valid_until_s:
            return 0
        return min(self._earned, concurrency * int(self.within_s / self._mean_s))

    def record_success(self, busy_s: float, now_s: float) -> None:
        """Record a successful cleanup that took `busy_s`. Successes earn a worker extra attempts beyond its limit.

        A success without a duration is ignored, so a worker that reports no durations never earns extra attempts.
        """
        if busy_s <= 0:
            return
        self._earned = min(self._earned + 1, AHEAD_MAX) if now_s < self._valid_until_s else 1
        self._mean_s += (busy_s - self._mean_s) / min(self._earned, MEAN_OF)
        self._valid_until_s = now_s + VALID_S

    def record_failure(self) -> None:
        """Halve the number of attempts that are allowed beyond the normal limit, because an attempt did not succeed.

        Otherwise a handler that fails quickly would use up the retries of many cleanups before its circuit breaker
        opens.
        """
        self._earned //= 2

    def record_not_started(self) -> None:
        """Stop allowing extra attempts beyond the concurrency limit, because a worker did not start a task in time."""
        self._earned = 0


SMALL_STEP = 64
"""How many cleanups of a backlog start together as one group while clients are writing.

The size is a trade-off. A client's call has to wait until about half a group has been processed. But each group costs
two log entries, so smaller groups would lower the deletion rate a lot.
"""
STEP_S_MAX = 0.1
"""How long a throttled backlog waits for its running attempts before it starts the next group of cleanups.

Attempts that take longer are waiting for their store and delay no client, so the next group starts alongside them.
"""
HURRY_FACTOR = 4
STILL_S = 5.0
"""How long a backlog may stay about the same size before its throttling is reset, as if it were a new backlog.

If the size does not change, the backlog's cleanups are paused or have no worker.
"""


@dataclass(slots=True)
class Backlog:
    """Throttles one handler's backlog while clients are writing, by starting its cleanups in small groups ("steps").

    Each step starts as many cleanups as have become due since the previous step, plus `SMALL_STEP`. So under a steady
    load, the backlog shrinks with every step.

    Bursts of due cleanups can still make the backlog grow, so the throttling is suspended whenever the backlog reaches
    a new peak. The suspension lasts `HURRY_FACTOR` times as long as was spent working on the previous peak. A single
    burst therefore gets no suspension, and bursts that pile up get ever longer ones.
    """

    _left: float = math.inf
    _peak: int = 0
    _cleaned_since_s: float = math.inf
    _changed_to: int = 0
    _changed_s: float = -math.inf
    _hurry_until_s: float = 0.0

    def suspend_throttling(self, for_s: float, now_s: float) -> None:
        """Suspend the throttling for the next `for_s` seconds."""
        self._hurry_until_s = max(self._hurry_until_s, now_s + for_s)

    def compute_attempts_to_start(self, waiting: int, fresh: int, now_s: float) -> int:
        """Return how many attempts may start now.

        `fresh` is the number of running attempts younger than `STEP_S_MAX`.
        """
        if now_s - self._changed_s > STILL_S:
            self._left = math.inf
            self._peak = waiting
            self._cleaned_since_s = math.inf
            self._hurry_until_s = now_s
        if abs(waiting - self._changed_to) >= SMALL_STEP:
            self._changed_to = waiting
            self._changed_s = now_s
        if waiting > self._peak:
            self.suspend_throttling(HURRY_FACTOR * (now_s - self._cleaned_since_s), now_s)
            self._peak = waiting
            self._cleaned_since_s = math.inf
        if now_s < self._hurry_until_s:
            return SLOTS_MAX
        if fresh >= SMALL_STEP:
            return 0
        newly_due = int(max(0, waiting - self._left))
        return SMALL_STEP - fresh + newly_due

    def record_step(self, left: int, now_s: float) -> None:
        """Record that a group of the backlog's cleanups has started, and that `left` cleanups are still waiting."""
        self._left = left
        self._cleaned_since_s = min(self._cleaned_since_s, now_s)


class Rates:
    """Rate-limits attempts with a token bucket for each handler that has a `rate`. A bucket starts full.

    The attempts that begin in any interval are limited to the rate times the interval's length, plus one burst.
    """

    def __init__(self, rates: Mapping[str, Rate | None], monotonic_ns: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        self._rates: dict[str, Rate] = {}
        self._buckets: dict[str, TokenBucket] = {}
        self.set_rates(rates)

    def set_rates(self, rates: Mapping[str, Rate | None]) -> None:
        """Replace the rate limits. If a handler's rate has changed, its token bucket is refilled."""
        unchanged = {name: each for name, each in self._buckets.items() if rates.get(name) == self._rates[name]}
        self._rates = {name: rate for name, rate in rates.items() if rate is not None}
        full = {name: TokenBucket(interval_ns=rate.interval_ns, burst=rate.burst) for name, rate in self._rates.items()}
        self._buckets = full | unchanged

    def allows_attempt(self, handler: str) -> bool:
        """Return True if the handler's rate limit allows an attempt now."""
        bucket = self._buckets.get(handler)
        return bucket is None or not bucket.ns_until_token(self._monotonic_ns())

    def consume_token(self, handler: str) -> None:
        """Consume a token for an attempt that `allows_attempt` has allowed."""
        if (bucket := self._buckets.get(handler)) is not None:
            is_allowed = bucket.take(self._monotonic_ns())
            assert is_allowed, "the rate limit must allow the attempt"

    def seconds_until_next_token(self) -> float | None:
        """Return the time until the first throttled handler may start an attempt, or None if none is throttled."""
        now_ns = self._monotonic_ns()
        waits = [wait_ns for bucket in self._buckets.values() if (wait_ns := bucket.ns_until_token(now_ns))]
        return min(waits) / NS_PER_S if waits else None


ROUND_NS = 400 * NS_PER_MS
"""The time between two rounds of a busy handler, and so the longest that a round delays a cleanup."""
PROMPT_ROUNDS_MAX = 8
"""The number of rounds that a handler which has been quiet starts without delay."""
ROUND_CLEANUPS = 32
"""The number of due cleanups that are worth a round at any time."""


class Rounds:
    """Lets a handler's cleanups start together, in *rounds*, when they become due one after another.

    A round costs two log entries and two trips to the handler, whether it has one cleanup or thirty. Rounds never limit
    throughput: a handler does not wait while it has work left from its last round, or `ROUND_CLEANUPS` are due.
    """

    def __init__(self, monotonic_ns: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        self._buckets: defaultdict[str, TokenBucket] = defaultdict(
            lambda: TokenBucket(interval_ns=ROUND_NS, burst=PROMPT_ROUNDS_MAX)
        )
        self._unfinished: set[str] = set()

    def seconds_until_next(self, handler: str, due: int) -> float:
        """Return the time until the next round of a handler with `due` cleanups waiting, or 0 if it may begin now."""
        if due >= ROUND_CLEANUPS or handler in self._unfinished:
            return 0.0
        return self._buckets[handler].ns_until_token(self._monotonic_ns()) / NS_PER_S

    def record_round(self, handler: str) -> None:
        """Record that some of the handler's cleanups have started."""
        self._buckets[handler].take(self._monotonic_ns())
        self._unfinished.discard(handler)

    def record_work_left(self, handler: str) -> None:
        """Let the handler's next round start at once, because it continues work that has begun."""
        self._unfinished.add(handler)
