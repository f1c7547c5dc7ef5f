"""Runs the command of `garbagetruck lease exec` while its lease is held.

- The command starts only after the lease is acknowledged.
- From the first acquire on, every signal either reaches the command or prevents its start.
- The lease is always released, or the reason is printed.

In the foreground of a terminal the command stays in our process group. The terminal then sends it Ctrl-C, which is not
sent again. Otherwise the command leads its own group and signals go to that group, so `sh -c "a; b"` does not leave `a`
behind. Its parent is a `guardian`, which ends all its processes when the lease is lost or this process is killed.
"""

import asyncio
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from garbagetruck.backoff import Backoff
from garbagetruck.cli import guardian
from garbagetruck.cli.calling import exit_code
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.flags import CREDENTIALS, ENV_PREFIX, TOKEN_VARIABLE, Invocation
from garbagetruck.cli.guardian import NOT_EXECUTABLE, NOT_FOUND, PASSED_ON, SIGNAL_BASE
from garbagetruck.cli.render import note
from garbagetruck.client import Lease, Truck
from garbagetruck.client.errors import GarbageTruckError, LeaseEnded, LeaseNotFound
from garbagetruck.durations import format_duration

FROM_THE_TERMINAL = (signal.SIGINT, signal.SIGQUIT)
"""A terminal sends these to its whole foreground process group."""
RENEW_SHARE = 1 / 3
"""The lease is renewed when this share of its TTL is over, so that there are two more tries."""
RETRY_DELAY_S_MIN = 0.1
RETRY_DELAY_S_MAX = 1.0
SLEEP_S_MAX = 1.0
"""The loop's timers do not count suspend; what is left of the lease is looked at this often."""


class Command:
    """A command that runs under its guardian, and the socket to that."""

    def __init__(self, process: asyncio.subprocess.Process, line: socket.socket, *, in_foreground: bool) -> None:
        self.guardian = process
        self._line = line
        self._in_foreground = in_foreground

    def order(self, order: int) -> None:
        """Send one of the guardian's orders, or the number of a signal to pass on."""
        with suppress(OSError):  # it has ended
            self._line.send(bytes([order]))

    async def wait(self) -> int:
        """Return the exit code in a shell's convention. Raises `OSError` if the command could not be started."""
        pid = await self._report()
        if pid is not None and pid < 0:
            raise OSError(-pid, os.strerror(-pid))
        if (code := await self._report()) is not None:
            return code
        if pid is not None:  # somebody killed the guardian
            guardian.send(pid if self._in_foreground else -pid, signal.SIGKILL)
        return guardian.shell_code(await self.guardian.wait())

    async def _report(self) -> int | None:
        with suppress(ConnectionError):
            if report := await asyncio.get_running_loop().sock_recv(self._line, guardian.REPORT_BYTES):
                return int.from_bytes(report, signed=True)
        return None


@asynccontextmanager
async def _started(
    argv: Sequence[str], environment: Mapping[str, str], *, in_foreground: bool
) -> AsyncIterator[Command]:
    """Start a command. Leaving kills all that is left of it, unless the guardian was dismissed."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, PASSED_ON)  # the guardian inherits it
        try:
            process = await asyncio.create_subprocess_exec(
                *guardian.command_line(theirs.fileno(), argv),
                env=environment,
                pass_fds=[theirs.fileno()],
                process_group=None if in_foreground else 0,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        theirs.close()
        command = Command(process, ours, in_foreground=in_foreground)
        try:
            yield command
        finally:
            command.order(guardian.KILL_ALL)
            await process.wait()


@dataclass
class LeasedCommand:
    """One command under one lease. For the main thread, where signals arrive; `run` is called once."""

    truck: Truck
    invocation: Invocation
    argv: Sequence[str]
    keep_resource: bool
    kill_after_s: float
    pass_credentials: bool = False

    def __post_init__(self) -> None:
        self._in_foreground = _is_in_foreground()
        self._command: Command | None = None
        self._first_signal: asyncio.Future[signal.Signals] = asyncio.Future()

    async def run(self, acquire: Awaitable[Lease]) -> int:
        """Acquire the lease, run the command, and return the exit code. Raises the errors of `acquire`."""
        loop = asyncio.get_running_loop()
        for number in PASSED_ON:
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
            for number in PASSED_ON:
                loop.remove_signal_handler(number)

    async def _run_under(self, lease: Lease) -> int:
        renewing = asyncio.create_task(self._renew(lease))
        kept = False
        try:
            code = await self._run_command(lease)
            kept = self.keep_resource and code == 0
        finally:
            renewing.cancel()
            await asyncio.wait({renewing})
            # Release the lease even after an error or a cancellation.
            released = await self._release(lease, keep_resource=kept)
        if not renewing.cancelled() and (failure := renewing.exception()) is not None:
            raise failure
        return code if released is None else released

    def _environment(self, lease: Lease) -> dict[str, str]:
        """The variables of guardian and command. Programs log theirs, so they get credentials only on request."""
        files = {f"{ENV_PREFIX}_{name.upper()}": getattr(self.invocation, name) for name in CREDENTIALS}
        variables = {name: value for name, value in os.environ.items() if name not in files}
        if self.invocation.token_file or not self.pass_credentials:
            variables.pop(TOKEN_VARIABLE, None)
        for name, file in files.items():
            if file and (self.pass_credentials or name.endswith("AUTHORITY")):
                variables[name] = str(Path(file).absolute())
        return variables | {
            "GARBAGETRUCK_ENDPOINTS": self.invocation.endpoints,
            "GARBAGETRUCK_NAMESPACE": self.invocation.namespace,
            "GARBAGETRUCK_LEASE_ID": lease.id,
            "GARBAGETRUCK_FENCING_TOKEN": str(lease.fencing_token),
            "GARBAGETRUCK_RESOURCE": lease.resource,
        }

    async def _run_command(self, lease: Lease) -> int:
        if self._first_signal.done():
            return SIGNAL_BASE + self._first_signal.result()
        try:
            async with _started(
                self.argv, self._environment(lease), in_foreground=self._in_foreground
            ) as self._command:
                if self._first_signal.done():
                    self._command.order(self._first_signal.result())
                return await self._wait(self._command, lease)
        except OSError as error:
            note(f"Error: {self.argv[0]} cannot be started: {error.strerror}; the lease is released")
            return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE

    async def _wait(self, command: Command, lease: Lease) -> int:
        ended = asyncio.create_task(command.wait())
        lost = asyncio.create_task(lease.lost.wait())
        await asyncio.wait({ended, lost}, return_when=asyncio.FIRST_COMPLETED)
        if ended.done():
            command.order(guardian.DISMISS)
        else:
            await self._end(command, lease)
        lost.cancel()
        await asyncio.wait({lost})
        code = await ended
        if lease.lost.is_set():
            note(f"Error: the lease on {lease.resource} was lost before the command ended: {lease.lost.reason}")
            return Exit.PRECONDITION
        return code

    async def _end(self, command: Command, lease: Lease) -> None:
        """Stop the command after the lease is lost: SIGTERM, then SIGKILL."""
        command.order(guardian.TERMINATE_ALL)
        delay = format_duration(round(self.kill_after_s * 1_000))
        note(f"the lease on {lease.resource} is lost: {lease.lost.reason}; SIGTERM, and SIGKILL after {delay}")
        try:
            await asyncio.wait_for(command.guardian.wait(), self.kill_after_s)
        except TimeoutError:
            command.order(guardian.KILL_ALL)
            note("it did not end; SIGKILL")

    def _on_signal(self, number: signal.Signals) -> None:
        if not self._first_signal.done():
            self._first_signal.set_result(number)
        if self._command is not None and not (self._in_foreground and number in FROM_THE_TERMINAL):
            self._command.order(number)

    async def _renew(self, lease: Lease) -> None:
        """Keep the lease alive until it is lost. Cancelled when the command has ended."""
        backoff, failing = Backoff(RETRY_DELAY_S_MIN, RETRY_DELAY_S_MAX), False
        while not lease.lost.is_set():
            early_s = lease.remaining - lease.ttl * (1 - RENEW_SHARE)
            if early_s > 0:
                await asyncio.sleep(min(early_s, SLEEP_S_MAX))
                continue
            try:
                await self.truck.renew(lease.id, timeout=min(self.invocation.timeout_s, lease.remaining))
            except (LeaseEnded, LeaseNotFound):
                return
            except GarbageTruckError as error:
                if not failing:
                    note(
                        f"Warning: the lease could not be renewed and ends in {lease.remaining:.1f} s: {error.message}"
                    )
                failing = True
                await asyncio.sleep(min(backoff.next_s(), lease.remaining))
            else:
                if failing:
                    note("the lease is renewed again")
                backoff.reset()
                failing = False

    async def _release(self, lease: Lease, *, keep_resource: bool) -> int | None:
        """Release the lease. Return an exit code if it had ended, or if the resource could not be kept."""
        if lease.lost.is_set():
            return None
        try:
            await self.truck.release(lease.id, keep_resource=keep_resource)
        except LeaseEnded as error:
            note(f"Error: the lease on {lease.resource} was lost before it could be released: {error.message}")
            return Exit.PRECONDITION
        except GarbageTruckError as error:
            if keep_resource:
                note(f"Error: {lease.resource} could not be kept and will be cleaned: {error.message}")
                return exit_code(error)
            note(f"Warning: the lease could not be released and ends after its TTL: {error.message}")
        return None


def _is_in_foreground() -> bool:
    try:
        return sys.stdin is not None and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except (OSError, ValueError):
        return False
