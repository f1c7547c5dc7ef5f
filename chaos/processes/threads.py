"""Stalls one thread of a node, `main-loop` or `raft-thread`, when a chaos test writes that name into a control file.

This imitates a garbage collection, a page fault or a blocking call. All other threads keep running. The thread stalls
just after it has read the clock, so it continues with a stale time. The thread records the length of the stall as proof
of the fault.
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
"""The prefix of the name that a node gives to its Raft thread."""
HELD = "held"
"""The line that a thread logs when its stall begins, so that the test knows that the fault has taken effect."""
ORDER_POLL_NS = 20 * NS_PER_MS
"""The minimum interval between two reads of the file through which a test requests a stall.

Reading the file on every clock access would be too slow.
"""
POLL_S = 0.01


class UnreliableThreads:
    """Blocks a node's thread when the test requests that through a file. The thread blocks as it reads the clock."""

    def __init__(self, orders: Orders) -> None:
        self._orders = orders
        self._order_read_ns = {MAIN_LOOP: 0, RAFT_THREAD: 0}

    def clocks(self, clocks: Clocks) -> Clocks:
        """Wrap the node's clocks, so that reading the monotonic clock can stall the thread."""

        def monotonic_ns() -> int:
            now_ns = clocks.monotonic_ns()
            self._stall_thread_if_requested()
            return now_ns

        return replace(clocks, monotonic_ns=monotonic_ns)

    def _stall_thread_if_requested(self) -> None:
        """Block the calling thread for as long as the test requests a stall of this thread."""
        name = _current_thread_name()
        now_ns = time.monotonic_ns()
        if not name or now_ns - self._order_read_ns[name] < ORDER_POLL_NS:
            return
        self._order_read_ns[name] = now_ns
        if self._orders.read_requested_fault() != [name]:
            return
        self._orders.record_effect(HELD)
        while self._orders.read_requested_fault() == [name]:
            time.sleep(POLL_S)
        self._orders.record_effect(f"{name} stood still for {(time.monotonic_ns() - now_ns) // NS_PER_MS} ms")


def _current_thread_name() -> str:
    """Return `main-loop` or `raft-thread` for the calling thread, or an empty string for any other thread."""
    thread = threading.current_thread()
    if thread is threading.main_thread():
        return MAIN_LOOP
    return RAFT_THREAD if thread.name.startswith(RAFT_THREAD_PREFIX) else ""
