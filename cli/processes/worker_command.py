"""Runs the command of `garbagetruck worker NAME -- COMMAND` for one cleanup.

- A task reaches the command in variables only, so a path stays text.
- No process of the command outlives the task's deadline: its `guardian` sees to that, also if the worker is frozen.
- An exit code counts only once all processes of the command have ended by themselves. What was left in the background
  may still be deleting, or may not have begun.
"""

import asyncio
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path

from garbagetruck.base.durations import format_remaining
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guarded import Command, started, without_credentials
from garbagetruck.cli.processes.guardian import PIPE_BYTES_MAX, GuardianReport, Order
from garbagetruck.client import Task

STDERR = 2
TAIL_BYTES_MAX = 360
"""With what is said before it, this fits into the 512 characters of a reason."""
REMOVED = re.compile(rb"^CLEANUP_REMOVED_BYTES= *(\d+)$", re.MULTILINE)
"""The line of standard error with which a command tells a size. The last one counts."""
MARGIN_MS_MAX = 1_000
MARGIN_SHARE = 0.05
"""SIGKILL comes one margin before the deadline, which leaves time to answer. By default SIGTERM comes one earlier."""


class CommandExit(IntEnum):
    """The exit codes that are no failure. Those from 196 lie above 128 + any signal, and below systemd's."""

    DELETED = 0
    ALREADY_GONE = 196
    ACCEPTED = 197
    NOT_YET = 198
    KEEP = 199


@dataclass(slots=True)
class _End:
    """How a command ended."""

    pid: int | None = None
    returncode: int | None = None
    problem: str = ""
    """Why the code does not count."""


def find_program(name: str) -> str:
    """The absolute path of a program, since it may run in another folder."""
    if (found := shutil.which(name)) is not None:
        return str(Path(found).absolute())
    if "/" in name:
        problem = "is not an executable file; use chmod +x" if Path(name).exists() else "does not exist; check the path"
    elif name and Path(name).is_file():
        problem = f"is not on PATH; write ./{name}"
    else:
        problem = "is not on PATH; name a program, and each argument by itself: no shell reads them"
    raise UsageError(f"{name!r} {problem}", flag="COMMAND")


@dataclass(frozen=True, slots=True)
class CommandCleaner:
    """The function of a worker that runs `argv`. With a `root`, it runs there."""

    handler: str
    argv: Sequence[str]
    root: str | None
    kill_after_ms: int | None = None
    """From SIGTERM to SIGKILL. None: a margin at the deadline, and no time at all if the worker is stopped or dies."""
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    """Set it to end the running commands. Their tasks fail, and so need not wait for their deadlines."""

    async def clean(self, task: Task) -> None:
        now_ms, remaining_ms = guardian.now_ms(), int(task.remaining * 1_000)  # in this order, a pause only shortens
        margin_ms = min(MARGIN_MS_MAX, int(remaining_ms * MARGIN_SHARE))
        kill_after_ms = margin_ms if self.kill_after_ms is None else self.kill_after_ms
        allowed_ms = remaining_ms - margin_ms - kill_after_ms
        if self.kill_after_ms and allowed_ms <= 0:
            problem = f"--kill-after leaves the command nothing of the attempt's {format_remaining(remaining_ms)}"
            task.failed(f"{problem}; raise the handler's attempt_timeout", untouched=True)
            return
        end = _End()
        with _stderr_pipe() as (reading, stderr, tail):
            try:
                async with started(
                    lambda line: guardian.command_line(line, now_ms + allowed_ms, 0, kill_after_ms, self.argv),
                    self._environment(task, allowed_ms),
                    in_foreground=False,
                    pass_fds=[reading] if self.kill_after_ms else [],
                    cwd=self.root,
                    stdin=subprocess.DEVNULL,
                    stdout=STDERR,  # our standard output is data
                    stderr=stderr,
                ) as command:
                    if self.kill_after_ms:
                        command.order(Order.LINGER, reading)
                    stopper = asyncio.create_task(self._stop_when_told(command, end))
                    try:
                        await _follow(command, end)
                    finally:
                        stopper.cancel()
            except OSError as error:
                task.failed(f"{self.argv[0]} cannot be started: {error.strerror}", untouched=end.pid is None)
                return
        if sizes := REMOVED.findall(tail):
            task.removed(int(sizes[-1]))
        _answer(task, end, " ".join(tail.decode(errors="ignore").split()))

    async def _stop_when_told(self, command: Command, end: _End) -> None:
        await self.stopping.wait()
        end.problem = "the worker was stopped"
        command.order(Order.END if self.kill_after_ms else Order.ABORT)

    def _environment(self, task: Task, allowed_ms: int) -> dict[str, str]:
        facts = {
            "PATH": task.path,
            "HANDLER": self.handler,
            "NAMESPACE": task.namespace,
            "RESOURCE": task.resource,
            "GENERATION": task.generation,
            "FENCING_TOKEN": task.fencing_token,
            "IDEMPOTENCY_KEY": task.idempotency_key,
            "ATTEMPT": task.attempt,
            "REMAINING_MS": allowed_ms,
        }
        # UTF-8, whatever the locale.
        variables = {f"CLEANUP_{name}": os.fsdecode(str(value).encode()) for name, value in facts.items()}
        return without_credentials() | variables | ({"CLEANUP_ROOT": self.root, "PWD": self.root} if self.root else {})


async def _follow(command: Command, end: _End) -> None:
    """Wait until no process of the command is left. Raises `OSError` if it could not be started."""
    while report := await command.next_report():
        match report:
            case GuardianReport.STARTED, pid:
                end.pid = pid
            case GuardianReport.FAILED, errno:
                raise OSError(errno, os.strerror(errno))
            case GuardianReport.EXITED, returncode:
                end.returncode = returncode
                if returncode not in set(CommandExit):
                    command.order(Order.END)
            case GuardianReport.OVERDUE, _ if end.returncode is None:
                end.problem = "the command ran out of time; raise the handler's attempt_timeout"
            case GuardianReport.OVERDUE, _ if end.returncode in set(CommandExit):
                end.problem = f"the command exited with {end.returncode}, but left processes that had to be killed"
    if await command.guardian.wait() != 0:
        end.problem = "the command's guardian process was killed"
        if end.pid is not None:
            guardian.send(-end.pid, signal.SIGKILL)


def _answer(task: Task, end: _End, said: str) -> None:
    match None if end.problem else end.returncode:
        case CommandExit.DELETED:
            pass
        case CommandExit.ALREADY_GONE:
            task.already_gone()
        case CommandExit.ACCEPTED:
            task.accepted(said)
        case CommandExit.NOT_YET:
            task.not_yet(said or "the command says so")
        case CommandExit.KEEP:
            task.keep(said or "the command says so")
        case _:
            code = end.returncode or 0
            problem = end.problem or f"the command {f'exited with {code}' if code > 0 else f'got signal {-code}'}"
            task.failed(f"{problem}: {said}" if said else problem)


@contextmanager
def _stderr_pipe() -> Iterator[tuple[int, int, bytearray]]:
    """Both ends of a pipe whose input is copied to our standard error. Afterwards the array holds the end of it."""
    loop = asyncio.get_running_loop()
    tail = bytearray()
    ours, theirs = os.pipe()

    def copy() -> None:
        with suppress(OSError):  # the pipe is empty, or our standard error is gone
            written = os.read(ours, PIPE_BYTES_MAX)
            tail[:] = (tail + written)[-TAIL_BYTES_MAX:]
            os.write(STDERR, written)

    os.set_blocking(ours, False)
    loop.add_reader(ours, copy)
    try:
        yield ours, theirs, tail
    finally:
        loop.remove_reader(ours)
        copy()
        os.close(ours)
        os.close(theirs)
