"""Runs the command of `garbagetruck worker NAME -- COMMAND` for one cleanup.

- The task is passed in environment variables only, so a path is never interpreted as an option or as shell syntax.
- No process of the command outlives the task's deadline. A separate supervising process enforces that, even if the
  worker is frozen.
- The exit code is accepted only after all of the command's processes have exited by themselves. A background process
  may still be deleting, or may not have started to.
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

from garbagetruck.base import pods
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.files import path_exists, path_is_file
from garbagetruck.cli.exits import UsageError
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guarded import Command, start_guardian, without_credentials
from garbagetruck.cli.processes.guardian import PIPE_BYTES_MAX, GuardianReport, Order
from garbagetruck.client import Task

STDERR = 2
TAIL_BYTES_MAX = 360
"""How many bytes from the end of the command's stderr are reported to the cluster.

Together with the text before them, they fit the limit of 512 characters for a task's reason.
"""
REMOVED = re.compile(rb"^CLEANUP_REMOVED_BYTES= *(\d+)$", re.MULTILINE)
"""Matches the line on stderr with which a command reports how many bytes it deleted. The last such line is used."""
MARGIN_MS_MAX = 1_000
MARGIN_SHARE = 0.05
"""The safety margin before a task's deadline, as a fraction of the remaining time, up to `MARGIN_MS_MAX`.

SIGKILL is sent one margin before the deadline, which leaves time to respond to the cluster. By default, SIGTERM is sent
one margin before SIGKILL.
"""


class CommandExit(IntEnum):
    """The exit codes with which a cleanup command reports an outcome other than failure.

    The codes from 196 are above 128 plus any signal number, and below the codes that systemd uses.
    """

    DELETED = 0
    ALREADY_GONE = 196
    ACCEPTED = 197
    NOT_YET = 198
    KEEP = 199


@dataclass(slots=True)
class _CommandResult:
    """How a command ended."""

    pid: int | None = None
    returncode: int | None = None
    problem: str = ""
    """The reason why the task failed regardless of the exit code, such as a timeout. Empty if there is none."""


def find_program(name: str) -> str:
    """Return a program's absolute path, which is needed because it may be run from another working directory."""
    found = shutil.which(name)
    if found is not None:
        return str(Path(found).absolute())
    problem = _explain_unusable_path(Path(name)) if "/" in name else _explain_unknown_name(name)
    raise UsageError(f"{name!r} {problem}", flag="COMMAND")


def _explain_unusable_path(path: Path) -> str:
    try:
        exists = path_exists(path)
    except OSError as error:
        return f"cannot be read: {error.strerror}; check the path and its permissions"
    if not exists:
        return "does not exist; check the path"
    remedy = pods.choose_remedy("use chmod +x", in_pod="give its volume `defaultMode: 0555`, or mend the `image`")
    return f"is not an executable file; {remedy}"


def _explain_unknown_name(name: str) -> str:
    with suppress(OSError):  # the working directory may be closed to this user
        if path_is_file(Path(name)):
            return f"is not on PATH; write ./{name}"
    return "is not on PATH; pass the program and each argument separately, because no shell is used"


@dataclass(frozen=True, slots=True)
class CommandCleaner:
    """Carries out a worker's cleanup tasks by running `argv`.

    If `root` is set, it is the command's working directory.
    """

    handler: str
    argv: Sequence[str]
    root: str | None
    kill_after_ms: int | None = None
    """The delay between SIGTERM and SIGKILL, or None for the default.

    By default, there is a short delay at a task's deadline (see `MARGIN_SHARE`), and no delay when the worker is
    stopped or dies.
    """
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    """An event that terminates the running commands when it is set. Their tasks then fail before their deadlines."""

    async def clean(self, task: Task) -> None:
        # The clock is read first, so that a pause between these two lines only makes the deadline earlier.
        now_ms = guardian.now_ms()
        remaining_ms = int(task.remaining * 1_000)
        margin_ms = min(MARGIN_MS_MAX, int(remaining_ms * MARGIN_SHARE))
        kill_after_ms = margin_ms if self.kill_after_ms is None else self.kill_after_ms
        allowed_ms = remaining_ms - margin_ms - kill_after_ms
        if self.kill_after_ms and allowed_ms <= 0:
            problem = (
                f"the command has no time to run, because --kill-after uses up the {format_remaining(remaining_ms)}"
                " that this attempt has left"
            )
            task.failed(f"{problem}; raise the handler's attempt_timeout", untouched=True)
            return
        end = _CommandResult()
        with _stderr_pipe() as (reading, stderr, tail):
            try:
                async with start_guardian(
                    lambda line: guardian.build_guardian_argv(line, now_ms + allowed_ms, kill_after_ms, self.argv),
                    self._task_environment(task, allowed_ms),
                    in_foreground=False,
                    pass_fds=[reading] if self.kill_after_ms else [],
                    cwd=self.root,
                    stdin=subprocess.DEVNULL,
                    stdout=STDERR,  # the worker's stdout is reserved for its own results
                    stderr=stderr,
                ) as command:
                    if self.kill_after_ms:
                        command.send_order(Order.LINGER, reading)
                    stopper = asyncio.create_task(self._stop_on_shutdown(command, end))
                    try:
                        await _wait_for_command(command, end)
                    finally:
                        stopper.cancel()
            except OSError as error:
                task.failed(f"{self.argv[0]} cannot be started: {error.strerror}", untouched=end.pid is None)
                return
        if sizes := REMOVED.findall(tail):
            task.removed(int(sizes[-1]))
        _set_task_outcome(task, end, " ".join(tail.decode(errors="ignore").split()))

    async def _stop_on_shutdown(self, command: Command, end: _CommandResult) -> None:
        await self.stopping.wait()
        end.problem = "the worker was stopped"
        command.send_order(Order.END if self.kill_after_ms else Order.ABORT)

    def _task_environment(self, task: Task, allowed_ms: int) -> dict[str, str]:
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
        # The values are passed as UTF-8, regardless of the locale.
        variables = {f"CLEANUP_{name}": os.fsdecode(str(value).encode()) for name, value in facts.items()}
        if self.root:
            variables |= {"CLEANUP_ROOT": self.root, "PWD": self.root}
        return without_credentials() | variables


async def _wait_for_command(command: Command, end: _CommandResult) -> None:
    """Wait until all of the command's processes have exited, and record in `end` what their supervisor process reports.

    Raise `OSError` if the command could not be started.
    """
    while report := await command.next_report():
        match report:
            case GuardianReport.STARTED, pid:
                end.pid = pid
            case GuardianReport.FAILED, errno:
                raise OSError(errno, os.strerror(errno))
            case GuardianReport.EXITED, returncode:
                end.returncode = returncode
                if returncode not in set(CommandExit):
                    command.send_order(Order.END)
            case GuardianReport.OVERDUE, _ if end.returncode is None:
                end.problem = "the command ran out of time; raise the handler's attempt_timeout"
            case GuardianReport.OVERDUE, _ if end.returncode in set(CommandExit):
                end.problem = f"the command exited with {end.returncode}, but left processes that had to be killed"
    if await command.guardian.wait() != 0:
        end.problem = "the command's guardian process was killed"
        if end.pid is not None:
            guardian.send_signal(-end.pid, signal.SIGKILL)


def _set_task_outcome(task: Task, end: _CommandResult, stderr_tail: str) -> None:
    """Set the task's outcome from the command's exit code. `stderr_tail` is the end of the command's stderr."""
    accepted_code = None if end.problem else end.returncode
    match accepted_code:
        case CommandExit.DELETED:
            pass
        case CommandExit.ALREADY_GONE:
            task.already_gone()
        case CommandExit.ACCEPTED:
            task.accepted(stderr_tail)
        case CommandExit.NOT_YET:
            task.not_yet(stderr_tail or "the command's exit code asks to try again later")
        case CommandExit.KEEP:
            task.keep(stderr_tail or "the command's exit code asks to keep the resource")
        case _:
            code = end.returncode or 0
            ending = f"exited with {code}" if code > 0 else f"got signal {-code}"
            problem = end.problem or f"the command {ending}"
            task.failed(f"{problem}: {stderr_tail}" if stderr_tail else problem)


@contextmanager
def _stderr_pipe() -> Iterator[tuple[int, int, bytearray]]:
    """Create a pipe that is forwarded to this process's stderr.

    Yield its read end, its write end, and a buffer that holds the last bytes written once the block has ended.
    """
    loop = asyncio.get_running_loop()
    tail = bytearray()
    ours, theirs = os.pipe()

    def forward_output() -> None:
        with suppress(OSError):  # the pipe is empty, or this process's stderr is closed
            written = os.read(ours, PIPE_BYTES_MAX)
            tail[:] = (tail + written)[-TAIL_BYTES_MAX:]
            os.write(STDERR, written)

    os.set_blocking(ours, False)
    loop.add_reader(ours, forward_output)
    try:
        yield ours, theirs, tail
    finally:
        loop.remove_reader(ours)
        forward_output()
        os.close(ours)
        os.close(theirs)
