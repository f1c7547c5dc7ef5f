"""The base class for `lease exec` and `run`, which run a command while holding a lease.

A helper process, the *guardian*, starts the command and ends it when necessary.

- The command starts only after the lease is granted. It inherits the ignored and blocked signals of our caller.
- From the first acquire onwards, a stop signal either reaches the command or prevents its start.
- If the cluster reports that the lease is lost, all of the command's processes are terminated. An outage is no loss, so
  the guardian gets no deadline (I15).

In the foreground of a terminal, the command stays in our process group. Otherwise it gets its own group, and signals
are sent to that group, so that `sh -c "a; b"` does not leave `a` running.

A signal should be forwarded only if the command did not receive it directly, but a process cannot tell who else
received a signal. So each of our processes counts its copies of the signal for a short time. If the guardian received a
copy, then so did the command, and the signal is not forwarded. In case of doubt it is forwarded, because delivering it
twice is better than never.
"""

import asyncio
import os
import signal
import sys
from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import Any, Self

from garbagetruck.base.durations import format_duration
from garbagetruck.cli.arguments.flags import CREDENTIALS, ENV_PREFIX, TOKEN_VARIABLE, Invocation
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import print_note
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guarded import Command, start_guardian, without_credentials
from garbagetruck.cli.processes.guardian import NOT_EXECUTABLE, NOT_FOUND, SIGNAL_BASE, GuardianReport, Order
from garbagetruck.client import Lease, Truck

SAME_SIGNAL_S = 0.2
"""The time within which the same signal, received by several of our processes, counts as sent only once.

A signal is forwarded to the command only after this time.
"""
IGNORED_BY_PYTHON = frozenset({signal.SIGPIPE, signal.SIGXFSZ})
"""The signals that Python ignores at startup, which hides whether our caller had ignored them."""
HARMLESS = frozenset({signal.SIGWINCH, signal.SIGURG})
NO_DEADLINE_MS = 1 << 62


class Receiver(Enum):
    """The process or group of processes that received a copy of a signal."""

    THIS_PROCESS = auto()
    PARENT = auto()
    ALL = auto()
    JOB = auto()


@dataclass(frozen=True, slots=True)
class SignalState:
    """The ignored and blocked signals, which a command inherits."""

    ignored: frozenset[int]
    blocked: frozenset[int]

    @classmethod
    def capture(cls) -> Self:
        """Capture this process's signal state.

        If SIGCHLD is ignored, also stop ignoring it, because the exit codes of child processes are lost while it is
        ignored.
        """
        ignored = {each for each in signal.valid_signals() if signal.getsignal(each) is signal.SIG_IGN}
        if signal.SIGCHLD in ignored:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        return cls(frozenset(ignored - IGNORED_BY_PYTHON), frozenset(signal.pthread_sigmask(signal.SIG_BLOCK, ())))

    @property
    def non_fatal_signals(self) -> frozenset[int]:
        """The signals that would not terminate the command at its start: the ignored, blocked and harmless ones."""
        return self.ignored | self.blocked | HARMLESS


@dataclass
class WrappedCommand[LeaseT: Lease | None](ABC):
    """Runs one command while holding one lease. Call `run` once, in the main thread, as it installs signal handlers."""

    truck: Truck
    invocation: Invocation
    argv: Sequence[str]
    kill_after_s: float = 5.0
    pass_credentials: bool = False
    _: KW_ONLY
    inherited: SignalState = field(default_factory=SignalState.capture)
    variables: Mapping[str, str] = field(default_factory=os.environ.copy)
    pass_fds: Sequence[int] = ()

    def __post_init__(self) -> None:
        self._in_foreground = _is_in_foreground()
        self._command: Command | None = None
        self._resource = ""
        self._loss = ""
        self._stop_requests = 0
        self._exit_uid = 0
        self._first_signal: asyncio.Future[int] = asyncio.Future()
        self._copies: defaultdict[int, Counter[Receiver]] = defaultdict(Counter)

    async def run(self, acquire: Awaitable[LeaseT]) -> int:
        """Acquire the lease, run the command, and return the exit code. Raises the errors of `acquire`."""
        loop = asyncio.get_running_loop()
        handled = guardian.PASSED_ON - guardian.FAULTS - IGNORED_BY_PYTHON
        for number in handled:
            loop.add_signal_handler(number, self._on_signal, number, Receiver.THIS_PROCESS)
        mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, handled)
        try:
            acquiring = asyncio.ensure_future(acquire)
            either: set[asyncio.Future[Any]] = {acquiring, self._first_signal}
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if acquiring.done():
                return await self._run_holding_lease(acquiring.result())
            acquiring.cancel()
            await asyncio.wait({acquiring})
            received = self._first_signal.result()
            name = next((each.name for each in signal.Signals if each == received), f"signal {received}")
            print_note(f"received {name} before the command was started; if a lease was taken, it ends after its TTL")
            return SIGNAL_BASE + received
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            for number in handled:
                loop.remove_signal_handler(number)

    @abstractmethod
    async def _run_holding_lease(self, lease: LeaseT) -> int:
        """Call `_run_command` while keeping the lease alive, release the lease, and return the exit code."""

    @abstractmethod
    def _extra_environment(self, lease: LeaseT) -> dict[str, str]:
        """Return the environment variables that tell the command about its lease or folder."""

    @abstractmethod
    def _on_exit(self, command: Command, returncode: int) -> None:
        """Handle the command's exit, by deciding what happens to its remaining processes."""

    def _base_environment(self) -> dict[str, str]:
        """Return the environment for the command, and for the helper process (the guardian) that runs it.

        Programs often log their environment, so credentials are included only with `pass_credentials`. The path of the
        CA certificate is no secret, and is always included.
        """
        files = {f"{ENV_PREFIX}_{name.upper()}": getattr(self.invocation, name) for name in CREDENTIALS}
        variables = without_credentials(self.variables)
        if self.pass_credentials and not self.invocation.token_file and TOKEN_VARIABLE in os.environ:
            variables[TOKEN_VARIABLE] = os.environ[TOKEN_VARIABLE]
        for name, file in files.items():
            if file and (self.pass_credentials or name.endswith("AUTHORITY")):
                variables[name] = str(Path(file).absolute())
        return variables | {
            "GARBAGETRUCK_ENDPOINTS": self.invocation.endpoints,
            "GARBAGETRUCK_NAMESPACE": self.invocation.namespace,
        }

    async def _run_command(self, lease: LeaseT) -> int:
        if self._first_signal.done():
            return SIGNAL_BASE + self._first_signal.result()
        if lease is not None:
            self._resource = lease.resource
        kill_after_ms = round(self.kill_after_s * 1_000)
        signals = (self.inherited.ignored, self.inherited.blocked)
        try:
            async with start_guardian(
                lambda line: guardian.build_guardian_argv(line, NO_DEADLINE_MS, kill_after_ms, self.argv, *signals),
                self._base_environment() | self._extra_environment(lease),
                in_foreground=self._in_foreground,
                pass_fds=self.pass_fds,
            ) as command:
                self._on_start(command)
                if lease is not None:
                    self._terminate_when_lease_is_lost(lease)
                code = await self._wait_for_command(command)
        except OSError as error:
            sequel = "" if lease is None else "; the lease is released"
            print_note(f"Error: {self.argv[0]} cannot be started: {error.strerror}{sequel}")
            return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        finally:
            self._command = None
        if self._loss:
            print_note(f"Error: the lease on {self._resource} was lost before the command ended: {self._loss}")
            return Exit.PRECONDITION
        return code

    async def _wait_for_command(self, command: Command) -> int:
        """Wait until the helper process that runs the command (the guardian) has exited.

        Return the command's exit code as a shell would report it. Raises `OSError` if the command could not be started.
        """
        pid = None
        returncode = None
        while report := await command.next_report():
            match report:
                case GuardianReport.STARTED, number:
                    pid = number
                case GuardianReport.FAILED, errno:
                    raise OSError(errno, os.strerror(errno))
                case GuardianReport.LAST_USER, uid:
                    self._exit_uid = uid
                case GuardianReport.EXITED, number:
                    returncode = number
                    self._on_exit(command, number)
                case GuardianReport.OVERDUE, _:
                    raise AssertionError("the guardian has no deadline")
                case GuardianReport.KILLED, _:
                    print_note("the command did not exit after SIGTERM; sending SIGKILL")
                case GuardianReport.SENT_TO_ALL, number:
                    self._count_received_signal(number, Receiver.ALL)
                case GuardianReport.SENT_TO_JOB, number:
                    self._count_received_signal(number, Receiver.JOB)
        if returncode is None and pid is not None:  # somebody killed the helper process that runs the command
            self._on_guardian_killed(pid)
        if returncode is None:
            returncode = await command.guardian.wait()
        return guardian.shell_exit_code(returncode)

    def _on_guardian_killed(self, pid: int) -> None:
        """Kill the command, whose process id is `pid`, because nothing supervises it any more."""
        guardian.send_signal(pid if self._in_foreground else -pid, signal.SIGKILL)

    def _on_start(self, command: Command) -> None:
        self._command = command
        if self._first_signal.done():
            command.send_order(Order.SIGNAL, self._first_signal.result())

    def _terminate_when_lease_is_lost(self, lease: Lease) -> None:
        """Terminate the command when this lease is lost."""
        self._watching = asyncio.create_task(lease.lost.wait())  # the task is cancelled when the event loop ends
        self._watching.add_done_callback(lambda _: self._on_lease_lost(lease.lost.reason))

    def _on_lease_lost(self, reason: str) -> None:
        """Record why the lease was lost, and terminate all of the running command's processes.

        This does nothing if no command is running, or if a loss is already recorded.
        """
        if self._command is not None and not self._loss:
            self._loss = reason
            self._command.send_order(Order.END)
            delay = format_duration(round(self.kill_after_s * 1_000))
            print_note(f"the lease on {self._resource} is lost: {reason}; sending SIGTERM, and SIGKILL after {delay}")

    def _on_signal(self, number: int, receiver: Receiver) -> None:
        if number not in self.inherited.non_fatal_signals:
            if number in guardian.STOP_REQUESTS:
                self._stop_requests += 1
            if not self._first_signal.done():
                self._first_signal.set_result(number)
        self._count_received_signal(number, receiver)

    def _count_received_signal(self, number: int, receiver: Receiver) -> None:
        """Record that one of our processes (`receiver`) has received a signal.

        The first receipt starts a timer. When it fires, the signal is forwarded, unless the command has received it
        too.
        """
        if self._command is not None:
            if number not in self._copies:
                asyncio.get_running_loop().call_later(
                    SAME_SIGNAL_S, self._forward_missed_signals, self._command, number
                )
            self._copies[number][receiver] += 1

    def _forward_missed_signals(self, command: Command, number: int) -> None:
        copies = self._copies.pop(number)
        if sent := max(copies[Receiver.THIS_PROCESS], copies[Receiver.PARENT]):
            arrived = max(copies[Receiver.ALL], copies[Receiver.JOB])
            self._forward_signal(command, number, sent - arrived, to_all=copies[Receiver.ALL] >= sent)

    def _forward_signal(self, command: Command, number: int, times: int, *, to_all: bool) -> None:  # noqa: ARG002  # for `run`
        """Send a signal to the command `times` times, to make up for the signals that it did not receive directly.

        `to_all` is True if the signal was sent to every process, so that the command's other processes also received
        it.
        """
        for _ in range(times):
            command.send_order(Order.SIGNAL, number)


def _is_in_foreground() -> bool:
    try:
        return sys.stdin is not None and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError, ValueError:
        return False
