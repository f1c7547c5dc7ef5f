"""Starts a command under a `guardian`, and talks to that."""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

from garbagetruck.cli.arguments.flags import CREDENTIALS, ENV_PREFIX, TOKEN_VARIABLE
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guardian import PASSED_ON, GuardianReport, Order


class Command:
    """A command that runs under its guardian, and the socket to that."""

    def __init__(self, process: asyncio.subprocess.Process, line: socket.socket) -> None:
        self.guardian = process
        self._line = line

    def order(self, order: Order, number: int = 0) -> None:
        with suppress(OSError):  # it has ended
            self._line.send(guardian.MESSAGE.pack(order, number))

    async def next_report(self) -> tuple[GuardianReport, int] | None:
        """None: the guardian has exited."""
        with suppress(ConnectionError):
            if message := await asyncio.get_running_loop().sock_recv(self._line, guardian.MESSAGE.size):
                report, number = guardian.MESSAGE.unpack(message)
                return GuardianReport(report), number
        return None


@asynccontextmanager
async def started(
    command_line: Callable[[int], Sequence[str]],
    environment: Mapping[str, str],
    *,
    in_foreground: bool,
    pass_fds: Sequence[int] = (),
    **options: Any,
) -> AsyncIterator[Command]:
    """Start a guardian, whose command line names its socket. Leaving kills all that it still supervises.

    `options`: the command's streams and folder, as for `subprocess.Popen`.
    """
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, PASSED_ON)  # the guardian inherits it
        try:
            process = await asyncio.create_subprocess_exec(
                *command_line(theirs.fileno()),
                env=environment,
                pass_fds=[theirs.fileno(), *pass_fds],
                process_group=None if in_foreground else 0,
                **options,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, PASSED_ON - mask)  # starts may overlap
        theirs.close()
        command = Command(process, ours)
        try:
            yield command
        finally:
            command.order(Order.ABORT)
            await process.wait()


def without_credentials(variables: Mapping[str, str] = os.environ) -> dict[str, str]:
    """The variables for a command. Programs log theirs."""
    secret = {TOKEN_VARIABLE, *(f"{ENV_PREFIX}_{name.upper()}" for name in CREDENTIALS)}
    return {name: value for name, value in variables.items() if name not in secret}
