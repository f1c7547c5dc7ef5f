"""Starts the calling processes, gives them their schedules, and collects what they report."""

import contextlib
import json
import os
import random
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from garbagetruck.base.units import NS_PER_S
from garbagetruck.cli.bench.load import BenchError, Span
from garbagetruck.cli.bench.subject import run_programs_with_input

CALLERS = 4
READ_BYTES_MAX = 65_536


@dataclass(frozen=True, slots=True)
class Done:
    """One block or upload that a caller has completed."""

    due_ns: int
    began_ns: int
    ended_ns: int
    path: Path


def plan_times(span: Span, rate_per_s: int) -> list[int]:
    """Return when operations are due: one at a random moment of each equal slot, and the same moments in every run.

    With even gaps, every operation could meet a server's timer in the same phase.
    """
    chance = random.Random(0)
    begin_ns, end_ns = span
    count = (end_ns - begin_ns) * rate_per_s // NS_PER_S
    return [begin_ns + int((slot + chance.random()) * NS_PER_S / rate_per_s) for slot in range(count)]


@dataclass(slots=True)
class Callers:
    """The running processes. `caller.py` describes what they read and print."""

    processes: Sequence[subprocess.Popen[bytes]]
    version: str
    """The version of the system that they call."""
    log: Path
    busy: int = 0
    """How many have not finished their schedule."""
    _unread: dict[int, bytes] = field(default_factory=dict)
    """The incomplete last line of each process, by pid."""

    def begin(self, times_ns: Sequence[int] | None, until_ns: int) -> None:
        """Deal the times out to the processes in turn. Without times, they never pause."""
        self.busy = len(self.processes)
        for number, process in enumerate(self.processes):
            assert process.stdin is not None
            schedule = {"times_ns": times_ns and times_ns[number :: len(self.processes)], "until_ns": until_ns}
            with contextlib.suppress(BrokenPipeError):  # `collect` reports why the process has ended
                os.write(process.stdin.fileno(), json.dumps(schedule).encode() + b"\n")

    def collect(self) -> list[Done]:
        """Return what was completed since the last call, without waiting. Raises `BenchError` if a process ended."""
        reports = [json.loads(line) for process in self.processes for line in self._read_lines(process)]
        self.busy -= reports.count(None)
        return [Done(due, began, ended, Path(path)) for due, began, ended, path in filter(None, reports)]

    def _read_lines(self, process: subprocess.Popen[bytes]) -> list[bytes]:
        assert process.stdout is not None
        try:
            arrived = os.read(process.stdout.fileno(), READ_BYTES_MAX)
        except BlockingIOError:
            return []
        if not arrived:
            raise BenchError(f"a caller has failed:\n{self.log.read_text(encoding='utf-8', errors='replace').strip()}")
        *lines, self._unread[process.pid] = (self._unread.get(process.pid, b"") + arrived).split(b"\n")
        return lines


@contextlib.contextmanager
def start_callers(python: str, program: str, arguments: Sequence[object], log: Path) -> Iterator[Callers]:
    """Run `CALLERS` processes of this source code during the block."""
    with run_programs_with_input(python, program, arguments, log, count=CALLERS) as (processes, version):
        for process in processes:
            assert process.stdout is not None
            os.set_blocking(process.stdout.fileno(), False)
        yield Callers(processes, version, log)
