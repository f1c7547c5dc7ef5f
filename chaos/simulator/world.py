"""The simulator's scheduler, which runs events and the processes' event loops in simulated time on one thread.

Nothing depends on the wall clock, on hashes or on memory addresses. Each component has a separate random stream, so
that drawing an extra random number in one component does not affect the others.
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
"""The simulated time that one iteration of an event loop takes."""
TURNS_AT_ONCE_MAX = 200_000
"""If the scheduler takes this many steps without ever being idle, the run is aborted as an endless loop."""


class RandomStream(random.Random):
    """The seeded random number generator of one component of the simulation."""

    def happens(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self.random() < probability


class ProcessClock:
    """A process's monotonic clock, which has a constant offset and drifts by some parts per million."""

    def __init__(self, world: World, *, offset_ns: int, drift_ppm: int) -> None:
        self._world = world
        self._offset_ns = offset_ns
        self._rate_ppm = PPM + drift_ppm

    def set_drift(self, drift_ppm: int) -> None:
        """Change the clock's rate from now on, without making its current reading jump."""
        shown_ns = self.monotonic_ns()
        self._rate_ppm = PPM + drift_ppm
        self._offset_ns += shown_ns - self.monotonic_ns()

    def monotonic_ns(self) -> int:
        return self._offset_ns + self._world.now_ns * self._rate_ppm // PPM

    def monotonic_s(self) -> float:
        return (self._offset_ns + self._world.now_ns * self._rate_ppm // PPM) / NS_PER_S

    def to_simulated_time_ns(self, monotonic_s: float) -> int:
        """Convert a reading of this clock to simulated time, adding a microsecond so that timers never fire early."""
        return int((monotonic_s * NS_PER_S - self._offset_ns) * PPM / self._rate_ppm) + 1_000


class Process:
    """A simulated process or thread with its own event loop. It can be paused, resumed and killed."""

    def __init__(self, world: World, name: str, clock: ProcessClock) -> None:
        self.world = world
        self.name = name
        self.clock = clock
        self.loop = SimulatedLoop(
            monotonic_s=clock.monotonic_s, on_error=self._report_error, on_work_added=self._mark_runnable
        )
        self.alive = True
        self.paused = False
        self.stalled = False
        self.on_turned: Callable[[], None] | None = None
        self._alarm_s = math.inf
        """The time, on this process's clock, at which the scheduler next wakes the process for a timer."""
        self._timers_due = False
        self._deferred: list[Callable[[], object]] = []
        world.processes.append(self)

    def post(self, delay_ns: int, action: Callable[[], object]) -> None:
        """Run `action` after a delay. If the process is paused by then, `action` runs when it is resumed."""
        self.world.after(delay_ns, partial(self.deliver, action))

    def deliver(self, action: Callable[[], object]) -> None:
        """Run `action` now, or on resumption if the process is paused. If the process is dead, drop `action`."""
        if not self.alive:
            return
        if self.paused:
            self.world.deferred += 1
            self._deferred.append(action)
        else:
            action()

    def run_once(self) -> bool:
        """Run one iteration of the event loop, unless the process is stopped.

        Return True if more callbacks are ready.
        """
        if self.paused or self.stalled or not self.alive:
            return False
        timers_due = self._timers_due
        self._timers_due = False
        timer_s = self.loop.run_once(timers_due)
        if timer_s < self._alarm_s:
            self._alarm_s = timer_s
            self.world.after(
                max(0, self.clock.to_simulated_time_ns(timer_s) - self.world.now_ns),
                partial(self._wake_for_timer, timer_s),
            )
        if self.on_turned is not None:
            self.on_turned()
        return bool(self.loop.ready)

    def _wake_for_timer(self, alarm_s: float) -> None:
        """Wake the process, because its next timer is due."""
        if alarm_s == self._alarm_s:  # If they differ, an earlier wake-up was scheduled in place of this one.
            self._alarm_s = math.inf
            self._timers_due = True
            self._mark_runnable()

    def stall(self, *, stalled: bool) -> None:
        """Stall or unstall this event loop. The node's other threads keep running."""
        self.stalled = stalled
        self._mark_runnable()

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        """Resume the process. Input that arrived meanwhile is handled first, in order."""
        self.paused = False
        self._mark_runnable()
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

    def _mark_runnable(self) -> None:
        """Add the process to the scheduler's runnable processes, unless it is already there."""
        if self.loop.is_idle:
            self.loop.is_idle = False
            self.world.runnable.append(self)

    def _report_error(self, message: str, error: BaseException | None) -> None:
        self.world.fail(f"{self.name}: {message}: {error!r}")


class World:
    """The clock, random streams and scheduler of one run. `failures` collects the violations."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now_ns = 0
        self.processes: list[Process] = []
        self.runnable: list[Process] = []
        self.graveyard: list[Process] = []
        self.history: list[str] = []
        self.failures: list[str] = []
        self.deferred = 0
        """The number of actions that had to wait because their process was paused."""
        self._events: list[tuple[int, int, Callable[[], object]]] = []
        self._serial = 0
        self._order = self.random("order")
        self._running: Process | None = None

    def current_process_clock_s(self) -> float:
        """Return the clock reading of the process that is running, or the simulated time if no process is running."""
        return self.now_ns / NS_PER_S if self._running is None else self._running.clock.monotonic_s()

    def random(self, name: str) -> RandomStream:
        """Create the random stream with this name. It depends only on the name and on the run's seed."""
        return RandomStream(f"{self.seed}:{name}")

    def after(self, delay_ns: int, action: Callable[[], object]) -> None:
        """Schedule `action` to run after a delay, outside any process."""
        assert delay_ns >= 0
        self._serial += 1
        heappush(self._events, (self.now_ns + delay_ns, self._serial, action))

    def note(self, line: str) -> None:
        """Append a timestamped line to the run's history."""
        self.history.append(f"{self.now_ns / NS_PER_MS:.3f} {line}")

    def fail(self, violation: str) -> None:
        """Record a violation, which stops the run."""
        self.note(f"VIOLATION {violation}")
        self.failures.append(f"at {self.now_ns / NS_PER_MS:.3f} ms: {violation}")

    def run_until(self, end_ns: int) -> None:
        """Run the simulation until the time `end_ns`, or until a violation is recorded."""
        outer = _get_running_loop()
        try:
            self._run_until(end_ns)
        finally:
            _set_running_loop(outer)

    def _run_until(self, end_ns: int) -> None:
        """Run due events first, then a randomly chosen runnable loop. If there is neither, skip to the next event."""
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
                if process is not last:  # Switching the running loop costs a system call.
                    _set_running_loop(process.loop)
                    last = process
                if not process.run_once():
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
            assert turns < TURNS_AT_ONCE_MAX, "simulated time is not advancing, probably because of an endless loop"

    def close_all(self) -> None:
        """Kill all processes and close their event loops, at the end of a run."""
        for process in list(self.processes):
            process.kill()
        for process in self.graveyard:
            process.loop.close_all()
        self._events.clear()
