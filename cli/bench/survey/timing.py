"""Measures a program from its start to its exit: its time, its processor time and its peak memory."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from garbagetruck.base.units import KIB
from garbagetruck.cli.bench.load import BenchError

# Linux counts the memory of a program's parent towards the program's peak. So a tiny process is the parent.
STOPWATCH = """
import os, sys, time
report, *command = sys.argv[1:]
began_ns = time.perf_counter_ns()
_, status, usage = os.wait4(os.posix_spawn(command[0], command, os.environ), 0)
with open(report, "w") as file:
    print(time.perf_counter_ns() - began_ns, usage.ru_utime + usage.ru_stime, usage.ru_maxrss, file=file)
sys.exit(os.waitstatus_to_exitcode(status))
"""
RSS_UNITS_PER_MIB = KIB * KIB if sys.platform == "darwin" else KIB
NOTES_CHARACTERS_MAX = 2_000


@dataclass(frozen=True, slots=True)
class Timed:
    """What a program has cost, and what it has printed."""

    elapsed_ns: int
    cpu_s: float
    peak_mib: float
    output: str


def time_program(name: str, command: Sequence[object], folder: Path, variables: Mapping[str, str]) -> Timed:
    """Run a command in a folder, with these further variables. Raise `BenchError` if it fails."""
    report = folder / "stopwatch.txt"
    output = folder / "output.txt"
    inherited = {variable: value for variable, value in os.environ.items() if _is_inherited(variable)}
    with (
        output.open("wb") as sink,
        subprocess.Popen(  # noqa: S603  # our own arguments
            [sys.executable, "-I", "-S", "-c", STOPWATCH, report, *map(str, command)],
            stdin=subprocess.DEVNULL,
            stdout=sink,
            stderr=subprocess.PIPE,
            cwd=folder,
            env={**inherited, **variables},
            start_new_session=True,
        ) as process,
    ):
        try:
            notes = process.communicate()[1].decode(errors="replace")
        except BaseException:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            raise
    if process.returncode:
        raise BenchError(f"{name} ended with exit code {process.returncode}:\n{notes[-NOTES_CHARACTERS_MAX:]}")
    elapsed_ns, cpu_s, peak = report.read_text(encoding="ascii").split()
    return Timed(int(elapsed_ns), float(cpu_s), int(peak) / RSS_UNITS_PER_MIB, output.read_text(encoding="utf-8"))


def _is_inherited(variable: str) -> bool:
    """Return False for the settings of other servers and clusters, and for what would slow a Python's every start."""
    return not variable.startswith(("PG", "GARBAGETRUCK_", "PYTHONDONTWRITEBYTECODE"))
