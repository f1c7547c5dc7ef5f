"""On Linux, keeps the processes of a temporary cluster from outliving the chaos run or benchmark that started them."""

import ctypes
import os
import signal
import sys
from collections.abc import Mapping, Sequence

from garbagetruck.base.children import python

PR_SET_PDEATHSIG = 1
"""The prctl(2) option that sets the signal which a process receives when its parent exits."""
LAUNCHER = (
    "import os, signal, sys; from garbagetruck.chaos.processes.lifetime import end_with_parent;"
    "end_with_parent(signal.SIGKILL); os.getppid() == int(sys.argv[1]) and os.execvpe('env', sys.argv[2:], {})"
)


def end_with_parent(number: signal.Signals = signal.SIGTERM) -> None:
    """Have Linux send this process a signal when its parent ends. On other systems, do nothing."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, number)


def wrap_command_to_die_with_parent(command: Sequence[str], variables: Mapping[str, object]) -> list[str]:
    """Wrap a command so that it runs with only these environment variables, and is killed when this process exits."""
    assignments = [f"{name}={value}" for name, value in variables.items()]
    return [*python(), "-c", LAUNCHER, str(os.getpid()), "env", *assignments, *command]
