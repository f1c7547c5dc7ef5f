"""What `lease exec` and `run` share: a command that runs under a `guardian` while a lease is held.

- The command starts only after the lease is acknowledged, with the ignored and blocked signals of our caller.
- From the first acquire on, every signal either reaches the command once or prevents its start.
- After a loss, every process of the command is ended.

In the foreground of a terminal the command stays in our process group. Otherwise it leads its own group and signals go
to that group, so `sh -c "a; b"` does not leave `a` behind.

A signal does not say who else got it. So each of our processes counts its copies for a moment, and the guardian's
copies show that the command has got it, too. If in doubt, a signal is passed on: twice is better than never.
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
from typing import Any, Generic, Self, TypeVar

from garbagetruck.base.durations import format_duration
from garbagetruck.cli.arguments.flags import CREDENTIALS, ENV_PREFIX, TOKEN_VARIABLE, Invocation
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import note
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guarded import Command, started, without_credentials
from garbagetruck.cli.processes.guardian import NOT_EXECUTABLE, NOT_FOUND, SIGNAL_BASE, GuardianReport, Order
from garbagetruck.client import Lease, Truck
from garbagetruck.client.lease import NOT_RENEWED

LeaseT = TypeVar("LeaseT", bound=Lease | None)
"""`run --fallback` may have no lease."""

SAME_SIGNAL_S = 0.2
"""Copies of a signal that reach different processes within this time are one signal. It is passed on afterwards."""
IGNORED_BY_PYTHON = frozenset({signal.SIGPIPE, signal.SIGXFSZ})
"""Python ignores these from its start, so nobody can tell what the caller had chosen."""
HARMLESS = frozenset({signal.SIGWINCH, signal.SIGURG})
NO_DEADLINE_MS = 1 << 62


class Receiver(Enum):
    """Who got a copy of a signal."""

    THIS_PROCESS = auto()
    PARENT = auto()
    ALL = auto()
    JOB = auto()


@dataclass(frozen=True, slots=True)
class SignalState:
    """What a command inherits of signals."""

    ignored: frozenset[int]
    blocked: frozenset[int]

    @classmethod
    def take(cls) -> Self:
        """Read this process's state, and stop ignoring SIGCHLD, which would discard the exit codes of children."""
        ignored = {each for each in signal.valid_signals() if signal.getsignal(each) is signal.SIG_IGN}
        if signal.SIGCHLD in ignored:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        return cls(frozenset(ignored - IGNORED_BY_PYTHON), frozenset(signal.pthread_sigmask(signal.SIG_BLOCK, ())))

    @property
    def unnoticed(self) -> frozenset[int]:
        """The signals that would not have ended the command at its start."""
        return self.ignored | self.blocked | HARMLESS


@dataclass
class WrappedCommand(ABC, Generic[LeaseT]):
    """One command under one lease. For the main thread, where signals arrive; `run` is called once."""

    truck: Truck
    invocation: Invocation
    argv: Sequence[str]
    kill_after_s: float = 5.0
    pass_credentials: bool = False
    _: KW_ONLY
    inherited: SignalState = field(default_factory=SignalState.take)
    variables: Mapping[str, str] = field(default_factory=os.environ.copy)
    pass_fds: Sequence[int] = ()

    def __post_init__(self) -> None:
        self._in_foreground = _is_in_foreground()
        self._command: Command | None = None
        self._resource = self._loss = ""
        self._stop_requests = self._exit_uid = 0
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
                return await self._run_under(acquiring.result())
            acquiring.cancel()
            await asyncio.wait({acquiring})
            received = self._first_signal.result()
            name = next((each.name for each in signal.Signals if each == received), f"signal {received}")
            note(f"{name} before the command was started; if a lease was taken, it ends after its TTL")
            return SIGNAL_BASE + received
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            for number in handled:
                loop.remove_signal_handler(number)

    @abstractmethod
    async def _run_under(self, lease: LeaseT) -> int:
        """Hold the lease during `_run_command`, and release it."""

    @abstractmethod
    def _own_variables(self, lease: LeaseT) -> dict[str, str]: ...

    @abstractmethod
    def _on_exit(self, command: Command, returncode: int) -> None:
        """Decide what becomes of the command's other processes."""

    def _environment(self) -> dict[str, str]:
        """The variables of guardian and command. Programs log theirs, so they get credentials only on request."""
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

    async def _run_command(self, lease: LeaseT, deadline_ms: int, patience_ms: int = 0) -> int:
        if self._first_signal.done():
            return SIGNAL_BASE + self._first_signal.result()
        if lease is not None:
            self._resource = lease.resource
        times = (deadline_ms, patience_ms, round(self.kill_after_s * 1_000))
        signals = (self.inherited.ignored, self.inherited.blocked)
        try:
            async with started(
                lambda line: guardian.command_line(line, *times, self.argv, *signals),
                self._environment() | self._own_variables(lease),
                in_foreground=self._in_foreground,
                pass_fds=self.pass_fds,
            ) as command:
                self._on_start(command)
                code = await self._follow(command, is_patient=bool(patience_ms))
        except OSError as error:
            sequel = "" if lease is None else "; the lease is released"
            note(f"Error: {self.argv[0]} cannot be started: {error.strerror}{sequel}")
            return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        finally:
            self._command = None
        if self._loss:
            note(f"Error: the lease on {self._resource} was lost before the command ended: {self._loss}")
            return Exit.PRECONDITION
        return code

    async def _follow(self, command: Command, *, is_patient: bool) -> int:
        """Wait until the guardian has exited, and return the command's exit code in a shell's convention.

        Raises `OSError` if the command could not be started.
        """
        pid = returncode = None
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
                    self._lose(f"{NOT_RENEWED}, and this process was stopped" if is_patient else NOT_RENEWED)
                case GuardianReport.KILLED, _:
                    note("it did not end; SIGKILL")
                case GuardianReport.SENT_TO_ALL, number:
                    self._count_copy(number, Receiver.ALL)
                case GuardianReport.SENT_TO_JOB, number:
                    self._count_copy(number, Receiver.JOB)
        if returncode is None and pid is not None:  # somebody killed the guardian
            guardian.send(pid if self._in_foreground else -pid, signal.SIGKILL)
        return guardian.shell_code(await command.guardian.wait() if returncode is None else returncode)

    def _on_start(self, command: Command) -> None:
        self._command = command
        if self._first_signal.done():
            command.order(Order.SIGNAL, self._first_signal.result())

    def _watch_for_loss(self, lease: Lease) -> None:
        """End the command once a block's lease is lost."""
        self._watching = asyncio.create_task(lease.lost.wait())  # it ends with the loop
        self._watching.add_done_callback(lambda _: self._lose(lease.lost.reason))

    def _lose(self, reason: str) -> None:
        """End every process of a running command. The first reason is kept."""
        if self._command is not None and not self._loss:
            self._loss = reason
            self._command.order(Order.END)
            delay = format_duration(round(self.kill_after_s * 1_000))
            note(f"the lease on {self._resource} is lost: {reason}; SIGTERM, and SIGKILL after {delay}")

    def _on_signal(self, number: int, receiver: Receiver) -> None:
        if number not in self.inherited.unnoticed:
            self._stop_requests += number in guardian.STOP_REQUESTS
            if not self._first_signal.done():
                self._first_signal.set_result(number)
        self._count_copy(number, receiver)

    def _count_copy(self, number: int, receiver: Receiver) -> None:
        if self._command is not None:
            if number not in self._copies:
                asyncio.get_running_loop().call_later(SAME_SIGNAL_S, self._compare_copies, self._command, number)
            self._copies[number][receiver] += 1

    def _compare_copies(self, command: Command, number: int) -> None:
        copies = self._copies.pop(number)
        if sent := max(copies[Receiver.THIS_PROCESS], copies[Receiver.PARENT]):
            arrived = max(copies[Receiver.ALL], copies[Receiver.JOB])
            self._pass_on(command, number, sent - arrived, to_all=copies[Receiver.ALL] >= sent)

    def _pass_on(self, command: Command, number: int, times: int, *, to_all: bool) -> None:  # noqa: ARG002  # for `run`
        """`times`: how often the command has missed the signal. `to_all`: its other processes have got it, too."""
        for _ in range(times):
            command.order(Order.SIGNAL, number)


def _is_in_foreground() -> bool:
    try:
        return sys.stdin is not None and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except (OSError, ValueError):
        return False
