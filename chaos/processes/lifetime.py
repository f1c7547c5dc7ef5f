"""Keeps the processes of a throw-away cluster from outliving the chaos run or benchmark that started them."""

import ctypes
import signal
import sys

PR_SET_PDEATHSIG = 1
"""See prctl(2)."""


def end_with_parent(number: signal.Signals = signal.SIGTERM) -> None:
    """Have Linux send this process a signal when its parent ends. On other systems, do nothing."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, number)
