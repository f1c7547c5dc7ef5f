"""Stalls one thread of a chaos node on order: `main-loop` or `raft-thread`.

This imitates a garbage collection, a page fault or a blocking call. All other threads keep running. The thread stalls
just after it has read the clock, so it continues with a stale time. It records the stall's length as proof.
"""

import threading
import time
from dataclasses import replace

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.processes.orders import Orders
from garbagetruck.cluster.node.world import Clocks

MAIN_LOOP = "main-loop"
RAFT_THREAD = "raft-thread"
RAFT_THREAD_PREFIX = "raft-"
"""The composition root names Raft threads with this prefix."""
HELD = "held"
"""The first effect that is recorded."""
LOOK_NS = 20 * NS_PER_MS
"""How often the order is read. Clocks are read too often to do it each time."""
POLL_S = 0.01


class UnreliableThreads:
    """The threads that read these clocks, under orders."""

    def __init__(self, orders: Orders) -> None:
        self._orders = orders
        self._looked_ns = {MAIN_LOOP: 0, RAFT_THREAD: 0}

    def clocks(self, clocks: Clocks) -> Clocks:
        """Wrap the node's clocks, so that reading them can stall the thread."""

        def monotonic_ns() -> int:
            now_ns = clocks.monotonic_ns()
            self._follow()
            return now_ns

        return replace(clocks, monotonic_ns=monotonic_ns)

    def _follow(self) -> None:
        name = _name_here()
        now_ns = time.monotonic_ns()
        if not name or now_ns - self._looked_ns[name] < LOOK_NS:
            return
        self._looked_ns[name] = now_ns
        if self._orders.words() != [name]:
            return
        self._orders.bit(HELD)
        while self._orders.words() == [name]:
            time.sleep(POLL_S)
        self._orders.bit(f"{name} stood still for {(time.monotonic_ns() - now_ns) // NS_PER_MS} ms")


def _name_here() -> str:
    """Return the calling thread's name in orders; empty for other threads."""
    thread = threading.current_thread()
    if thread is threading.main_thread():
        return MAIN_LOOP
    return RAFT_THREAD if thread.name.startswith(RAFT_THREAD_PREFIX) else ""
