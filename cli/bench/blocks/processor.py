"""Reads the processor time of process trees, finely enough for an idle server."""

import contextlib
import sys
import time
from collections.abc import Iterable

from garbagetruck.chaos.processes import proc
from garbagetruck.cli.bench.subject import list_pid_and_descendants

CPUCLOCK_SCHED = 2
"""Linux's kind of clock that counts how long a process has run, as `clock_getcpuclockid` chooses it."""


def tree_cpu_s(pids: Iterable[int]) -> float:
    """Return the processor time of these processes and their descendants, including those that have ended."""
    return sum(_process_cpu_s(each) for pid in pids for each in list_pid_and_descendants(pid))


def _process_cpu_s(pid: int) -> float:
    times = proc.read_attributes(pid, "cpu_times").get("cpu_times")
    if times is None:
        return 0.0
    own_s = times.user + times.system
    if sys.platform == "linux":  # /proc counts in steps of 10 ms, which is more than an idle process uses
        with contextlib.suppress(OSError):
            own_s = time.clock_gettime(~pid << 3 | CPUCLOCK_SCHED)
    return float(own_s + times.children_user + times.children_system)
