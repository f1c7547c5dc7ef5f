"""Clocks for a node in a chaos test. The test makes them wrong by writing a command to a file (see `orders`).

The command `wall SECONDS` shifts the wall clock, and `rate PPM` makes the monotonic clocks drift. Without a command,
the clocks are the system's. Wrong readings are recorded, to prove that the fault took effect. As on a real machine,
only the wall clock jumps. The monotonic clocks only change their rate, and keep the time that they gained. Any thread
may read the clocks.

`install` makes all GarbageTruck modules read this wall clock. The timers of event loops and the kernel are not
affected, but they are only used for waiting. Nor is pysyncobj's clock, but no decision depends on that clock
(cluster/raft/README.md).
"""

import sys
import threading
import time
from collections.abc import Callable
from types import ModuleType

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.processes.orders import Orders
from garbagetruck.cluster.node.world import SYSTEM_CLOCKS, Clocks

WALL = "wall"
RATE = "rate"
FOLLOWED = "followed"
"""The line that a node writes to confirm that it has read the request for a new clock fault."""
PPM = 1_000_000
ORDER_POLL_NS = 20 * NS_PER_MS
"""The minimum time between reads of the file that requests a clock fault.

Reading the file on every clock access would be too slow.
"""


class Oscillator:
    """A monotonic clock whose rate can be changed."""

    def __init__(self, real_ns: Callable[[], int]) -> None:
        self._real_ns = real_ns
        self._rate_ppm = PPM
        self._since_ns = self._reading_ns = real_ns()

    def read_ns(self) -> int:
        return self._reading_ns + (self._real_ns() - self._since_ns) * self._rate_ppm // PPM

    def ns_ahead_of_real_clock(self) -> int:
        """Return how far this clock is ahead of the real clock."""
        return self.read_ns() - self._real_ns()

    def set_drift(self, off_ppm: int) -> None:
        """Make the clock run `off_ppm` parts per million faster than the real clock from now on."""
        real_ns = self._real_ns()
        self._reading_ns += (real_ns - self._since_ns) * self._rate_ppm // PPM
        self._since_ns = real_ns
        self._rate_ppm = PPM + off_ppm


class UnreliableClocks:
    """Wraps the system's clocks, and shifts them or changes their rate when the test requests that through a file."""

    def __init__(self, orders: Orders, system: Clocks = SYSTEM_CLOCKS) -> None:
        self._orders = orders
        self._system = system
        self._monotonic = Oscillator(system.monotonic_ns)
        self._boottime = Oscillator(system.boottime_ns)
        self._lock = threading.Lock()
        self._order_read_ns = system.monotonic_ns() - ORDER_POLL_NS
        self._off_ppm = 0
        self._off_ns = 0

    def clocks(self) -> Clocks:
        """Return the `Clocks` object that the node should use."""
        return Clocks(monotonic_ns=self._monotonic_ns, boottime_ns=self._boottime_ns, wall_ns=self._wall_ns)

    def install(self) -> None:
        """Permanently replace the `time` module, in GarbageTruck's modules and in all modules that are imported later.

        Import gRPC first, so that it keeps the real `time` module. gRPC computes a call's remaining time from both the
        system's wall clock and Python's. The two must therefore agree, as they would after a real clock jump.
        """
        real = time
        shifted = ModuleType(time.__name__)
        vars(shifted).update(vars(real), time_ns=self._wall_ns, time=lambda: self._wall_ns() / NS_PER_S)
        sys.modules[real.__name__] = shifted
        for name, module in sys.modules.copy().items():
            if name.startswith("garbagetruck.") and vars(module).get("time") is real:
                vars(module)["time"] = shifted

    def _monotonic_ns(self) -> int:
        with self._lock:
            self._apply_requested_clock_fault()
            return self._monotonic.read_ns()

    def _boottime_ns(self) -> int:
        with self._lock:
            self._apply_requested_clock_fault()
            return self._boottime.read_ns()

    def _wall_ns(self) -> int:
        with self._lock:
            self._apply_requested_clock_fault()
            if self._off_ns:
                self._orders.record_effect(
                    f"{WALL}: the clock was read with an offset of {self._off_ns / NS_PER_S:g} s"
                )
            return self._system.wall_ns() + self._off_ns

    def _apply_requested_clock_fault(self) -> None:
        """Read the file that requests a clock fault, unless it was just read, and apply its offset or drift."""
        now_ns = self._system.monotonic_ns()
        if now_ns - self._order_read_ns < ORDER_POLL_NS:
            return
        self._order_read_ns = now_ns
        off_ppm = off_ns = 0
        match self._orders.read_requested_fault():
            case [order, seconds] if order == WALL:
                off_ns = round(float(seconds) * NS_PER_S)
            case [order, ppm] if order == RATE:
                off_ppm = int(ppm)
            case _:
                pass
        has_changed = (off_ppm, off_ns) != (self._off_ppm, self._off_ns)
        if has_changed and (off_ppm or off_ns):
            self._orders.record_effect(FOLLOWED)
        elif off_ppm:
            self._orders.record_effect(f"{RATE}: {self._monotonic.ns_ahead_of_real_clock() / NS_PER_MS:+.3f} ms")
        if off_ppm != self._off_ppm:
            self._monotonic.set_drift(off_ppm)
            self._boottime.set_drift(off_ppm)
        self._off_ppm = off_ppm
        self._off_ns = off_ns
