"""Limits how long bulk work may run in each iteration of the main event loop, so that renewals wait only briefly.

A *turn* is one iteration of the event loop. Bulk work, such as batch calls, listings and watches, runs in *slices* of
bounded size. A *rest* is a short pause of all bulk work, in which the loop accepts new calls.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from itertools import chain, islice

TURN_NS = 5_000_000
"""The time budget for bulk work (such as listings) in one iteration of the event loop.

Once this much time has passed since the first piece of such work began, further pieces wait for a later iteration.
"""
REST_STEP_S = 0.001
QUIET_STEPS = 3
REST_STEPS_MAX = 30
WOKEN_MAX = 64
"""The most waiters that are woken in one loop iteration. Waking a thousand of them would itself use up the budget."""


class TurnBudget:
    """Limits the time that bulk work may take in one iteration (a *turn*) of the main event loop.

    Bulk work means batch calls, listings and watches. All of them share one time budget. They work in slices of bounded
    size, and call `wait` before each slice. A turn therefore lasts at most for the budget plus one slice, however many
    callers there are. Each of the three kinds of work has its own queue, and the queues are served round-robin.

    The budget alone is not enough, because grpc.aio accepts one call at a time, and needs several turns for each. If
    every turn used its whole budget, a burst of renewals would wait for seconds without the node noticing. So after
    such a turn, bulk work pauses ("rests") until no more calls arrive, or for `REST_STEPS_MAX` steps. Work on full log
    batches and on snapshots has no queue here, but also waits during that pause.
    """

    def __init__(self, monotonic_ns: Callable[[], int] = time.monotonic_ns) -> None:
        """Measure time with `monotonic_ns`. With uvloop, the loop's clock advances only once per iteration."""
        self._monotonic_ns = monotonic_ns
        self._began_ns: int | None = None
        self._waiters: OrderedDict[str, dict[asyncio.Event, None]] = OrderedDict()
        self._resting: list[Callable[[], None]] = []
        self._is_turn_end_scheduled = False
        self._quiet_steps = 0

    def record_call_arrival(self) -> None:
        """Record that a call has arrived.

        This extends the current pause of bulk work, since more calls may be waiting.
        """
        self._quiet_steps = 0

    def call_after_pause(self, resume: Callable[[], None]) -> None:
        """Pause bulk work so that the event loop can accept new calls, unless it is paused already.

        The callback `resume` is called when the pause ends.
        """
        self._resting.append(resume)
        self._quiet_steps = 0
        self._schedule_end_of_turn()

    async def wait(self, line: str = "batches") -> None:
        """Wait in the queue `line` until one slice of bulk work may run. Run the slice before the next `await`."""
        if not self._waiters and self._try_start_slice():
            return
        woken = asyncio.Event()
        self._waiters.setdefault(line, {})[woken] = None
        try:
            await woken.wait()
            while not self._try_start_slice():
                woken.clear()
                await woken.wait()
        finally:
            del self._waiters[line][woken]
            if not self._waiters[line]:
                del self._waiters[line]

    def _try_start_slice(self) -> bool:
        """Return True if this iteration of the event loop has time left for another slice of bulk work.

        The time is measured from the start of the iteration's first slice.
        """
        now_ns = self._monotonic_ns()
        if self._began_ns is None:
            self._began_ns = now_ns
            self._schedule_end_of_turn()
        return now_ns - self._began_ns < TURN_NS

    def _schedule_end_of_turn(self) -> None:
        if not self._is_turn_end_scheduled:
            self._is_turn_end_scheduled = True
            asyncio.get_running_loop().call_soon(self._end_turn)

    def _end_turn(self) -> None:
        self._quiet_steps = 0
        self._pause_while_calls_arrive(REST_STEPS_MAX if self._waiters or self._resting else 0)

    def _pause_while_calls_arrive(self, steps: int) -> None:
        """Keep bulk work paused while new calls keep arriving, for up to `steps` more intervals of `REST_STEP_S`.

        The pause ends early once no call has arrived for `QUIET_STEPS` intervals.
        """
        if steps and self._quiet_steps < QUIET_STEPS:
            self._quiet_steps += 1
            asyncio.get_running_loop().call_later(REST_STEP_S, self._pause_while_calls_arrive, steps - 1)
        else:
            self._start_next_turn()

    def _start_next_turn(self) -> None:
        """Reset the time budget for a new iteration of the event loop, and wake some of the waiting tasks.

        Also rotate the order in which the queues of waiting tasks are served.
        """
        self._began_ns = None
        self._is_turn_end_scheduled = False
        while self._resting:
            asyncio.get_running_loop().call_soon(self._resting.pop())
        for woken in islice(chain(*self._waiters.values()), WOKEN_MAX):
            woken.set()
        if self._waiters:
            self._waiters.move_to_end(next(iter(self._waiters)))
            self._schedule_end_of_turn()  # the turn ends after the waiters that were just woken have run
