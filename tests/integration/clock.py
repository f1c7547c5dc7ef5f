"""A clock for the tests' event loop that leaves out stalls, so that a busy machine causes no timeout or election."""

import asyncio
import threading
import time
from contextlib import contextmanager

TICK_S = 0.02
LEAD_S_MAX = 0.05
"""How much of a stall counts. It is half of Raft's heartbeat interval."""


class SteadyClock:
    """Follows real time, but waits for the event loop, for every Raft thread that reads it, and for `waiting_for`."""

    def __init__(self):
        self._lock = threading.RLock()
        self._real_s = self._now_s = time.monotonic()
        self._threads = {}
        """When each Raft thread last read the clock."""
        self._awaited = {}
        """When the loop last ticked, and when each unfinished call began."""

    def now_s(self):
        with self._lock:
            real_s = time.monotonic()
            living = [seen_s for thread, seen_s in self._threads.items() if thread.is_alive()]
            slowest_s = min([self._now_s, *living, *self._awaited.values()])
            self._now_s = min(self._now_s + (real_s - self._real_s), slowest_s + LEAD_S_MAX)
            self._real_s = real_s
            if (thread := threading.current_thread()).name.startswith("raft-"):
                self._threads[thread] = self._now_s
            return self._now_s

    def drive(self, loop):
        """Be this loop's clock for the rest of its life."""

        def tick():
            with self._lock:
                self._awaited[loop] = now_s = self.now_s()
            loop.call_at(now_s + TICK_S, tick)  # a second reading could put it beyond what the clock may reach

        loop.time = self.now_s
        tick()

    @contextmanager
    def waiting_for(self):
        """Leave out the time that a block, or a decorated function, takes."""
        call = object()
        with self._lock:
            self._awaited[call] = self.now_s()
        try:
            yield
        finally:
            with self._lock:
                del self._awaited[call]


def loop_clock():
    """The running loop's clock as a `monotonic_ns`, which any thread may call."""
    now_s = asyncio.get_running_loop().time
    return lambda: int(now_s() * 1e9)
