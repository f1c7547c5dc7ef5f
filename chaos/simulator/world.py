"""The scheduler: runs events and the processes' loops in simulated time, on one thread, and keeps the history.

Nothing depends on a wall clock, hashes or memory addresses. Each part has its own random stream, so an extra draw in
one part does not change the others.
"""

import math
import random
from asyncio import _get_running_loop, _set_running_loop
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.simulator.loops import SimulatedLoop

PPM = 1_000_000
TURN_NS = 20_000
"""What one turn of a loop costs."""
TURNS_AT_ONCE_MAX = 200_000
"""More turns without an idle moment than this are an endless loop."""


class RandomStream(random.Random):
    """A random stream."""

    def happens(self, probability: float) -> bool:
        """True in that share of all cases."""
        return self.random() < probability


class ProcessClock:
    """A process's monotonic clock: off by a constant, and fast or slow by some parts per million."""

    def __init__(self, world: "World", *, offset_ns: int, drift_ppm: int) -> None:
        self._world = world
        self._offset_ns = offset_ns
        self._rate_ppm = PPM + drift_ppm

    def set_drift(self, drift_ppm: int) -> None:
        """Go faster or slower from now on, without a jump."""
        shown_ns = self.monotonic_ns()
        self._rate_ppm = PPM + drift_ppm
        self._offset_ns += shown_ns - self.monotonic_ns()

    def monotonic_ns(self) -> int:
        return self._offset_ns + self._world.now_ns * self._rate_ppm // PPM

    def monotonic_s(self) -> float:
        return (self._offset_ns + self._world.now_ns * self._rate_ppm // PPM) / NS_PER_S

    def real_ns(self, monotonic_s: float) -> int:
        """When, in the world's time, this clock shows `monotonic_s`, or a little later."""
        return int((monotonic_s * NS_PER_S - self._offset_ns) * PPM / self._rate_ppm) + 1_000


class Process:
    """Something with a loop of its own, that can be stopped, continued and killed."""

    def __init__(self, world: "World", name: str, clock: ProcessClock) -> None:
        self.world = world
        self.name = name
        self.clock = clock
        self.loop = SimulatedLoop(monotonic_s=clock.monotonic_s, on_error=self._error, on_touched=self._touched)
        self.alive = True
        self.paused = False
        self.stalled = False
        self.on_turned: Callable[[], None] | None = None
        self._alarm_s = math.inf
        """When, on its own clock, the world next wakes this process for a timer."""
        self._timers_due = False
        self._deferred: list[Callable[[], object]] = []
        world.processes.append(self)

    def post(self, delay_ns: int, action: Callable[[], object]) -> None:
        """Run `action` in this process: after a delay, and not while it is stopped."""
        self.world.after(delay_ns, partial(self.deliver, action))

    def deliver(self, action: Callable[[], object]) -> None:
        """Run `action` now, or when the process is resumed."""
        if not self.alive:
            return
        if self.paused:
            self.world.deferred += 1
            self._deferred.append(action)
        else:
            action()

    def turn(self) -> bool:
        """Run the loop once, unless it is stopped. Return whether it has more to run at once."""
        if self.paused or self.stalled or not self.alive:
            return False
        timers_due = self._timers_due
        self._timers_due = False
        timer_s = self.loop.turn(timers_due)
        if timer_s < self._alarm_s:
            self._alarm_s = timer_s
            self.world.after(max(0, self.clock.real_ns(timer_s) - self.world.now_ns), partial(self._ring, timer_s))
        if self.on_turned is not None:
            self.on_turned()
        return bool(self.loop.ready)

    def _ring(self, alarm_s: float) -> None:
        if alarm_s == self._alarm_s:  # else an earlier alarm has replaced it
            self._alarm_s = math.inf
            self._timers_due = True
            self._touched()

    def stall(self, *, stalled: bool) -> None:
        """Hang the loop, or let it go on; the other threads of the process run in any case."""
        self.stalled = stalled
        self._touched()

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        """Resume the process. Input that arrived meanwhile is handled first, in order."""
        self.paused = False
        self._touched()
        deferred = self._deferred
        self._deferred = []
        for action in deferred:
            self.deliver(action)

    def kill(self) -> None:
        self.alive = False
        self._deferred.clear()
        self.loop.abandon()
        self.world.processes.remove(self)
        self.world.graveyard.append(self)

    def _touched(self) -> None:
        if self.loop.is_idle:
            self.loop.is_idle = False
            self.world.runnable.append(self)

    def _error(self, message: str, error: BaseException | None) -> None:
        self.world.fail(f"{self.name}: {message}: {error!r}")


class World:
    """Time, randomness and scheduling. `failures` collects the violations."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now_ns = 0
        self.processes: list[Process] = []
        self.runnable: list[Process] = []
        self.graveyard: list[Process] = []
        self.history: list[str] = []
        self.failures: list[str] = []
        self.deferred = 0
        """How often something had to wait for a stopped process."""
        self._events: list[tuple[int, int, Callable[[], object]]] = []
        self._serial = 0
        self._order = self.random("order")
        self._running: Process | None = None

    def running_s(self) -> float:
        """Return the clock of the process whose loop is running, or the world's time between turns."""
        return self.now_ns / NS_PER_S if self._running is None else self._running.clock.monotonic_s()

    def random(self, name: str) -> RandomStream:
        """Return the random stream of one part."""
        return RandomStream(f"{self.seed}:{name}")

    def after(self, delay_ns: int, action: Callable[[], object]) -> None:
        """Do something later, in no process."""
        assert delay_ns >= 0
        self._serial += 1
        heappush(self._events, (self.now_ns + delay_ns, self._serial, action))

    def note(self, line: str) -> None:
        """Write a line of history."""
        self.history.append(f"{self.now_ns / NS_PER_MS:.3f} {line}")

    def fail(self, violation: str) -> None:
        """Record a violation."""
        self.note(f"VIOLATION {violation}")
        self.failures.append(f"at {self.now_ns / NS_PER_MS:.3f} ms: {violation}")

    def run_until(self, end_ns: int) -> None:
        """Let time pass until `end_ns`, or until something went wrong."""
        outer = _get_running_loop()
        try:
            self._run_until(end_ns)
        finally:
            _set_running_loop(outer)

    def _run_until(self, end_ns: int) -> None:
        """Due events come first, then a turn of a runnable loop, drawn by lot. With neither, time jumps ahead."""
        events = self._events
        runnable = self.runnable
        failures = self.failures
        draw = self._order.random
        turns = 0
        last = None
        while not failures and self.now_ns <= end_ns:
            if events and events[0][0] <= self.now_ns:
                heappop(events)[2]()
            elif runnable:
                place = 0 if len(runnable) == 1 else int(draw() * len(runnable))
                self._running = process = runnable[place]
                if process is not last:  # switching costs a system call
                    _set_running_loop(process.loop)
                    last = process
                if not process.turn():
                    del runnable[place]
                    process.loop.is_idle = True
                self._running = None
                self.now_ns += TURN_NS
            elif events and events[0][0] <= end_ns:
                turns = 0
                self.now_ns, _, action = heappop(events)
                action()
            else:
                self.now_ns = end_ns
                return
            turns += 1
            assert turns < TURNS_AT_ONCE_MAX, "something runs in an endless loop"

    def close_all(self) -> None:
        """Unwind all processes: the world has ended."""
        for process in list(self.processes):
            process.kill()
        for process in self.graveyard:
            process.loop.close_all()
        self._events.clear()
