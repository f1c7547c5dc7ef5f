"""The share of each turn of the main loop that long work may take, so that renewals never wait behind it."""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from itertools import chain, islice

TURN_NS = 5_000_000
"""No slice begins when the first slice of this turn began longer ago."""
REST_STEP_S = 0.001
QUIET_STEPS = 3
REST_STEPS_MAX = 30
WOKEN_MAX = 64
"""Waiters that may try in one turn. Waking a thousand to let ten through would use up the budget by itself."""


class TurnBudget:
    """The time in each turn of the main loop that the long work of all calls shares.

    Batches, lists and watches work in bounded slices, and wait here before each. A turn therefore lasts for the budget
    plus one slice, however many callers there are. Each of the three has its line, and the lines take turns.

    grpc.aio accepts one call at a time, and needs several turns for each. If every turn were full, a burst of renewals
    would wait for seconds, unseen. So after a full turn the long work rests until no more calls arrive, or for
    `REST_STEPS_MAX` steps. Full batches of the log and snapshots have no line, but share that rest.
    """

    def __init__(self, monotonic_ns: Callable[[], int] = time.monotonic_ns) -> None:
        """The loop's own clock will not do: uvloop reads it once a turn."""
        self._monotonic_ns = monotonic_ns
        self._began_ns: int | None = None
        self._waiters: OrderedDict[str, dict[asyncio.Event, None]] = OrderedDict()
        self._resting: list[Callable[[], None]] = []
        self._is_turning = False
        self._quiet_steps = 0

    def note_call(self) -> None:
        """A call has arrived, so more may be waiting."""
        self._quiet_steps = 0

    def after_rest(self, go_on: Callable[[], None]) -> None:
        """Begin or join a rest, and call `go_on` at its end."""
        self._resting.append(go_on)
        self._quiet_steps = 0
        self._expect_next_turn()

    async def wait(self, line: str = "batches") -> None:
        """Return when one slice may run. Run it before the next `await`."""
        if not self._waiters and self._take():
            return
        woken = asyncio.Event()
        self._waiters.setdefault(line, {})[woken] = None
        try:
            await woken.wait()
            while not self._take():
                woken.clear()
                await woken.wait()
        finally:
            del self._waiters[line][woken]
            if not self._waiters[line]:
                del self._waiters[line]

    def _take(self) -> bool:
        now_ns = self._monotonic_ns()
        if self._began_ns is None:
            self._began_ns = now_ns
            self._expect_next_turn()
        return now_ns - self._began_ns < TURN_NS

    def _expect_next_turn(self) -> None:
        if not self._is_turning:
            self._is_turning = True
            asyncio.get_running_loop().call_soon(self._end_turn)

    def _end_turn(self) -> None:
        self._quiet_steps = 0
        self._rest(REST_STEPS_MAX if self._waiters or self._resting else 0)

    def _rest(self, steps: int) -> None:
        if steps and self._quiet_steps < QUIET_STEPS:
            self._quiet_steps += 1
            asyncio.get_running_loop().call_later(REST_STEP_S, self._rest, steps - 1)
        else:
            self._next_turn()

    def _next_turn(self) -> None:
        self._began_ns = None
        self._is_turning = False
        while self._resting:
            asyncio.get_running_loop().call_soon(self._resting.pop())
        for woken in islice(chain(*self._waiters.values()), WOKEN_MAX):
            woken.set()
        if self._waiters:
            self._waiters.move_to_end(next(iter(self._waiters)))
            self._expect_next_turn()  # it comes after those that were just woken
