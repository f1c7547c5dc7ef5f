"""Switches gRPC's polling thread to batch scheduling while the server is under load.

That thread preempts the event loop four times for each call, only to pass it an event. Under Linux's `SCHED_BATCH`
policy the thread keeps its share of the CPU but does not preempt, so the loop receives events in bulk, and serves about
10% more calls per second. On a busy host, the policy would delay a single call by milliseconds, so it is used only
under load.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

CROWD_MIN = 16
"""The number of concurrent calls at which the server counts as being under load."""
HAS_POLICIES = hasattr(os, "SCHED_BATCH") and hasattr(os, "sched_setscheduler")
"""True if scheduling policies are available. Other systems than Linux lack them, as do some builds of Python."""


class Poller:
    """Controls the scheduling policy of gRPC's polling thread. Runs on the node's main loop.

    It does nothing if the system has no `SCHED_BATCH`, or if an operator has set another policy for the process.
    """

    def __init__(self) -> None:
        self.saw_crowd = False
        self._uses_batch_policy = False
        self._threads: set[threading.Thread] = set()

    @contextmanager
    def capture_new_threads(self) -> Iterator[None]:
        """Record the threads that start inside this block.

        gRPC starts its polling thread together with its first server or channel.
        """
        before = set(threading.enumerate())
        yield
        with suppress(OSError):
            if HAS_POLICIES and os.sched_getscheduler(0) == os.SCHED_OTHER:
                self._threads = set(threading.enumerate()) - before

    def update_policy(self) -> None:
        """Use `SCHED_BATCH` if the server has been under load since the last call, and the default policy otherwise."""
        is_crowded = self.saw_crowd
        self.saw_crowd = False
        if is_crowded == self._uses_batch_policy:
            return
        self._uses_batch_policy = is_crowded
        for thread in self._threads:
            if thread.is_alive() and thread.native_id:
                with suppress(OSError):  # A sandbox may forbid changing the policy.
                    policy = os.SCHED_BATCH if is_crowded else os.SCHED_OTHER
                    os.sched_setscheduler(thread.native_id, policy, os.sched_param(0))
