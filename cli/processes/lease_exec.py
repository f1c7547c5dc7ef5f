"""Runs the command of `garbagetruck lease exec` while its lease is held.

- The command starts only after the lease is acknowledged.
- From the first acquire on, every signal either reaches the command or prevents its start.
- After a signal or a loss, every process of the command is ended, and the lease is held until they are gone (I15).
- The lease is always released, or the reason is printed.

In the foreground of a terminal the command stays in our process group. The terminal then sends it Ctrl-C, which is not
sent again. Otherwise the command leads its own group and signals go to that group, so `sh -c "a; b"` does not leave `a`
behind. Its parent is a `guardian`, which also ends its processes when this process is stopped or killed.
"""

import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from garbagetruck.base.durations import format_duration
from garbagetruck.cli.arguments.flags import CREDENTIALS, ENV_PREFIX, TOKEN_VARIABLE, Invocation
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import note
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guarded import Command, started, without_credentials
from garbagetruck.cli.processes.guardian import NOT_EXECUTABLE, NOT_FOUND, PASSED_ON, SIGNAL_BASE, GuardianReport, Order
from garbagetruck.cli.processes.lease_holding import Holding
from garbagetruck.client import Lease, LeaseRequest, Truck
from garbagetruck.client.lease import NOT_RENEWED

FROM_THE_TERMINAL = (signal.SIGINT, signal.SIGQUIT)
"""A terminal sends these to its whole foreground process group."""
PATIENCE_MS = 1_000
"""With `resume`: how long the guardian waits for this process to answer while the lease is in doubt."""


@dataclass
class LeasedCommand:
    """One command under one lease. For the main thread, where signals arrive; `run` is called once."""

    truck: Truck
    invocation: Invocation
    argv: Sequence[str]
    keep_resource: bool
    kill_after_s: float
    pass_credentials: bool = False
    resume: bool = False
    asked: LeaseRequest | None = None
    """As in `Holding`. It is read once the lease is acquired."""
    passed_on: Sequence[signal.Signals] = PASSED_ON
    pass_fds: Sequence[int] = ()

    def __post_init__(self) -> None:
        self._in_foreground = _is_in_foreground()
        self._command: Command | None = None
        self._signals = 0
        self._first_signal: asyncio.Future[signal.Signals] = asyncio.Future()

    async def run(self, acquire: Awaitable[Lease]) -> int:
        """Acquire the lease, run the command, and return the exit code. Raises the errors of `acquire`."""
        loop = asyncio.get_running_loop()
        for number in self.passed_on:
            loop.add_signal_handler(number, self._on_signal, number)
        try:
            acquiring = asyncio.ensure_future(acquire)
            either: set[asyncio.Future[Any]] = {acquiring, self._first_signal}
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if acquiring.done():
                return await self._run_under(acquiring.result())
            acquiring.cancel()
            await asyncio.wait({acquiring})
            received = self._first_signal.result()
            note(f"{received.name} before the command was started; if a lease was taken, it ends after its TTL")
            return SIGNAL_BASE + received
        finally:
            for number in self.passed_on:
                loop.remove_signal_handler(number)

    async def _run_under(self, lease: Lease) -> int:
        holding = Holding(self.truck, lease, self.invocation.timeout_s, self.resume, asked=self.asked)
        renewing = asyncio.create_task(holding.renew())
        code = None
        try:
            code = await self._run_command(holding)
        finally:
            renewing.cancel()
            await asyncio.wait({renewing})
            # Release the lease even after an error or a cancellation.
            if self.keep_resource and code == 0:
                before = self._signals
                failed = await holding.keep(give_up=lambda: self._signals > before)
            else:
                failed = await holding.release()
        if not renewing.cancelled() and (failure := renewing.exception()) is not None:
            raise failure
        return code if failed is None else failed

    def _environment(self) -> dict[str, str]:
        """The variables of guardian and command. Programs log theirs, so they get credentials only on request."""
        files = {f"{ENV_PREFIX}_{name.upper()}": getattr(self.invocation, name) for name in CREDENTIALS}
        variables = without_credentials()
        if self.pass_credentials and not self.invocation.token_file and TOKEN_VARIABLE in os.environ:
            variables[TOKEN_VARIABLE] = os.environ[TOKEN_VARIABLE]
        for name, file in files.items():
            if file and (self.pass_credentials or name.endswith("AUTHORITY")):
                variables[name] = str(Path(file).absolute())
        return variables | {
            "GARBAGETRUCK_ENDPOINTS": self.invocation.endpoints,
            "GARBAGETRUCK_NAMESPACE": self.invocation.namespace,
        }

    def _own_variables(self, lease: Lease) -> dict[str, str]:
        return {
            "GARBAGETRUCK_LEASE_ID": lease.id,
            "GARBAGETRUCK_FENCING_TOKEN": str(lease.fencing_token),
            "GARBAGETRUCK_RESOURCE": lease.resource,
        }

    async def _run_command(self, holding: Holding) -> int:
        if self._first_signal.done():
            return SIGNAL_BASE + self._first_signal.result()
        times = (_deadline_ms(holding.lease), PATIENCE_MS if self.resume else 0, round(self.kill_after_s * 1_000))
        try:
            async with started(
                lambda line: guardian.command_line(line, *times, self.argv),
                self._environment() | self._own_variables(holding.lease),
                in_foreground=self._in_foreground,
                pass_fds=self.pass_fds,
            ) as command:
                self._on_start(command)
                holding.on_change = partial(self._tell, command, holding)
                holding.on_change()
                code = await self._follow(command, holding)
        except OSError as error:
            note(f"Error: {self.argv[0]} cannot be started: {error.strerror}; the lease is released")
            return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        finally:
            holding.on_change = lambda: None
        if holding.loss:
            note(f"Error: the lease on {holding.lease.resource} was lost before the command ended: {holding.loss}")
            return Exit.PRECONDITION
        return code

    def _tell(self, command: Command, holding: Holding) -> None:
        """Give the guardian the lease's new deadline, or have it end the command."""
        if not holding.loss:
            command.order(Order.DEADLINE, _deadline_ms(holding.lease))
            return
        command.order(Order.END)
        holding.on_change = lambda: None
        delay = format_duration(round(self.kill_after_s * 1_000))
        note(f"the lease on {holding.lease.resource} is lost: {holding.loss}; SIGTERM, and SIGKILL after {delay}")

    async def _follow(self, command: Command, holding: Holding) -> int:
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
                case GuardianReport.EXITED, number:
                    returncode = number
                    holding.check_deadline()
                    self._on_exit(command, number, holding)
                case GuardianReport.DUE, _:
                    if self.resume:
                        command.order(Order.DEADLINE, max(_deadline_ms(holding.lease), guardian.now_ms() + PATIENCE_MS))
                case GuardianReport.OVERDUE, _:
                    holding.lose(f"{NOT_RENEWED}, and this process was stopped" if self.resume else NOT_RENEWED)
                case GuardianReport.KILLED, _:
                    note("it did not end; SIGKILL")
        if returncode is None and pid is not None:  # somebody killed the guardian
            guardian.send(pid if self._in_foreground else -pid, signal.SIGKILL)
        return guardian.shell_code(await command.guardian.wait() if returncode is None else returncode)

    def _on_start(self, command: Command) -> None:
        self._command = command
        if self._first_signal.done():
            command.order(Order.SIGNAL, self._first_signal.result())

    def _on_exit(self, command: Command, returncode: int, holding: Holding) -> None:
        is_normal = returncode >= 0 and not self._signals and not holding.loss
        command.order(Order.DISMISS if is_normal else Order.END)

    def _on_signal(self, number: signal.Signals) -> None:
        self._signals += 1
        if not self._first_signal.done():
            self._first_signal.set_result(number)
        if self._command is not None and not (self._in_foreground and number in FROM_THE_TERMINAL):
            self._command.order(Order.SIGNAL, number)


def _deadline_ms(lease: Lease) -> int:
    """On the guardian's clock. That is read first, so a pause in between only makes the deadline earlier."""
    return guardian.now_ms() + int(lease.remaining * 1_000)


def _is_in_foreground() -> bool:
    try:
        return sys.stdin is not None and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except (OSError, ValueError):
        return False
