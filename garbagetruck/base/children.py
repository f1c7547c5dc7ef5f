"""Starts Python children that run their parent's code.

`python -m` and `python -c` search the current folder first, where a stranger's `garbagetruck` or `grpc.py` may lie.
A child gets its parent's search path instead. It is an argument, because other programs would inherit `PYTHONPATH`.
"""

import os
import runpy
import sys
from pathlib import Path

from garbagetruck.base.forking import turn_fork_handlers_off

_ROOT = str(Path(__file__).absolute().parents[2])
"""The folder in which this package was found."""
_START = f"import sys; sys.path[:] = sys.argv.pop(1).split({os.pathsep!r}); from {__name__} import run; run()"


def python() -> tuple[str, ...]:
    """Use it in place of `sys.executable`, before `-m MODULE` or `-c PROGRAM` and their arguments."""
    entries = [Path(each) for each in sys.path]
    # A relative entry comes last: the current folder may be another than when the parent imported its modules.
    fixed = [str(each) for each in entries if each.is_absolute()]
    relative = [str(each.absolute()) for each in entries if not each.is_absolute()]
    path = (*(() if _ROOT in fixed else (_ROOT,)), *fixed, *relative)
    return sys.executable, "-P", "-c", _START, os.pathsep.join(path)


def run() -> None:
    """The child's side: do what Python does with `-m` and `-c`."""
    turn_fork_handlers_off()  # uvloop forks to start a program
    flag = sys.argv.pop(1)
    program = sys.argv.pop(1)
    if flag == "-m":
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    else:
        exec(program, vars(sys.modules["__main__"]))  # noqa: S102  # the parent's own text
