"""Starts Python child processes that import the same code as their parent.

`python -m` and `python -c` search the current folder first, and that folder could contain an untrusted `garbagetruck`
or `grpc.py`. The child therefore gets its parent's `sys.path` instead. The path is passed as an argument, because
`PYTHONPATH` would be inherited by other programs too.
"""

import os
import runpy
import sys
from pathlib import Path

from garbagetruck.base.forking import turn_fork_handlers_off

_ROOT = str(Path(__file__).absolute().parents[2])
"""The folder from which the `garbagetruck` package was imported."""
_START = f"import sys; sys.path[:] = sys.argv.pop(1).split({os.pathsep!r}); from {__name__} import run; run()"


def python() -> tuple[str, ...]:
    """Return the command that starts a Python child process with this process's module search path.

    Use it in place of `sys.executable`, followed by `-m MODULE` or `-c PROGRAM` and any arguments.
    """
    entries = [Path(each) for each in sys.path]
    # Relative entries go last, because the current folder may have changed since the parent imported its modules.
    absolute_entries = [str(each) for each in entries if each.is_absolute()]
    relative_entries = [str(each.absolute()) for each in entries if not each.is_absolute()]
    path = absolute_entries + relative_entries
    if _ROOT not in absolute_entries:
        path.insert(0, _ROOT)
    return sys.executable, "-P", "-c", _START, os.pathsep.join(path)


def run() -> None:
    """Run the module or program given by `-m` or `-c`, as Python would.

    This is the entry point of the child process.
    """
    turn_fork_handlers_off()  # otherwise gRPC's fork handlers would run when uvloop forks to start a subprocess
    flag = sys.argv.pop(1)
    program = sys.argv.pop(1)
    if flag == "-m":
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    else:
        exec(program, vars(sys.modules["__main__"]))  # noqa: S102  # the code comes from the parent process
