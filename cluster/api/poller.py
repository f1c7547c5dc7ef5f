"""Lets the thread that polls gRPC wait its turn while the server is crowded.

That thread interrupts the loop four times in each call, only to pass it an event. Under Linux's `SCHED_BATCH` it keeps
its share of the processor, but interrupts nobody, and the loop gets the events in bulk: a tenth more calls a second.
On a busy host a lone call would wait milliseconds longer for it, so the policy holds only under load.
"""

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

CROWD_MIN = 16
"""So many calls at once are load."""
HAS_POLICIES = hasattr(os, "SCHED_BATCH") and hasattr(os, "sched_setscheduler")
"""Other systems lack them, and so do some builds of Python for Linux."""


class Poller:
    """Runs on the node's main loop. It does nothing on other systems, or where an operator has chosen a policy."""

    def __init__(self) -> None:
        self.saw_crowd = False
        self._is_patient = False
        self._threads: set[threading.Thread] = set()

    @contextmanager
    def starting(self) -> Iterator[None]:
        """The thread starts with the first server or channel of gRPC."""
        before = set(threading.enumerate())
        yield
        with suppress(OSError):
            if HAS_POLICIES and os.sched_getscheduler(0) == os.SCHED_OTHER:
                self._threads = set(threading.enumerate()) - before

    def adapt(self) -> None:
        """Choose the policy by whether there was a crowd since the last call."""
        is_crowded = self.saw_crowd
        self.saw_crowd = False
        if is_crowded == self._is_patient:
            return
        self._is_patient = is_crowded
        for thread in self._threads:
            if thread.is_alive() and thread.native_id:
                with suppress(OSError):  # a sandbox may forbid it
                    policy = os.SCHED_BATCH if is_crowded else os.SCHED_OTHER
                    os.sched_setscheduler(thread.native_id, policy, os.sched_param(0))
