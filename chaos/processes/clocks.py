"""Clocks that go wrong on order: `wall SECONDS` shifts the wall clock, and `rate PPM` makes the oscillator drift.

Without an order they are the system's clocks. Wrong readings are recorded as proof. As on a real machine, only the wall
clock jumps; monotonic clocks change their rate and keep what they gained. Any thread may read them.

`install` makes all our modules read this wall clock. It does not reach the timers of loops and the kernel, which only
wait, nor pysyncobj's clock, which decides nothing (cluster/raft/README.md).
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
"""The first effect, recorded when the order has been read."""
PPM = 1_000_000
LOOK_NS = 20 * NS_PER_MS
"""How often the order is read. Clocks are read too often to do it each time."""


class Oscillator:
    """One monotonic clock, at a rate of its own."""

    def __init__(self, real_ns: Callable[[], int]) -> None:
        self._real_ns = real_ns
        self._rate_ppm = PPM
        self._since_ns = self._then_ns = real_ns()

    def read_ns(self) -> int:
        return self._then_ns + (self._real_ns() - self._since_ns) * self._rate_ppm // PPM

    def gained_ns(self) -> int:
        """By how much it is ahead of the system's."""
        return self.read_ns() - self._real_ns()

    def turn(self, off_ppm: int) -> None:
        """Change the rate from now on."""
        real_ns = self._real_ns()
        self._then_ns += (real_ns - self._since_ns) * self._rate_ppm // PPM
        self._since_ns, self._rate_ppm = real_ns, PPM + off_ppm


class UnreliableClocks:
    """The clocks of the system, under orders."""

    def __init__(self, orders: Orders, system: Clocks = SYSTEM_CLOCKS) -> None:
        self._orders = orders
        self._system = system
        self._monotonic = Oscillator(system.monotonic_ns)
        self._boottime = Oscillator(system.boottime_ns)
        self._lock = threading.Lock()
        self._looked_ns = system.monotonic_ns() - LOOK_NS
        self._off_ppm = 0
        self._off_ns = 0

    def clocks(self) -> Clocks:
        """The clocks to give to the node."""
        return Clocks(monotonic_ns=self._monotonic_ns, boottime_ns=self._boottime_ns, wall_ns=self._wall_ns)

    def install(self) -> None:
        """Replace the module `time` for good: in our modules, and in all that are imported later.

        Import gRPC before. It computes a call's remaining time from both the system's wall clock and Python's, and a
        real jump moves both.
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
            self._follow()
            return self._monotonic.read_ns()

    def _boottime_ns(self) -> int:
        with self._lock:
            self._follow()
            return self._boottime.read_ns()

    def _wall_ns(self) -> int:
        with self._lock:
            self._follow()
            if self._off_ns:
                self._orders.bit(f"{WALL}: it was read {self._off_ns / NS_PER_S:g} s off")
            return self._system.wall_ns() + self._off_ns

    def _follow(self) -> None:
        now_ns = self._system.monotonic_ns()
        if now_ns - self._looked_ns < LOOK_NS:
            return
        self._looked_ns = now_ns
        off_ppm = off_ns = 0
        match self._orders.words():
            case [order, seconds] if order == WALL:
                off_ns = round(float(seconds) * NS_PER_S)
            case [order, ppm] if order == RATE:
                off_ppm = int(ppm)
            case _:
                pass
        if (off_ppm, off_ns) != (self._off_ppm, self._off_ns) and (off_ppm or off_ns):
            self._orders.bit(FOLLOWED)
        elif off_ppm:
            self._orders.bit(f"{RATE}: {self._monotonic.gained_ns() / NS_PER_MS:+.3f} ms")
        if off_ppm != self._off_ppm:
            self._monotonic.turn(off_ppm)
            self._boottime.turn(off_ppm)
        self._off_ppm = off_ppm
        self._off_ns = off_ns
