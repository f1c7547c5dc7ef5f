"""Starts a user's command under a guardian, and exchanges messages with the guardian.

The guardian is a helper process that supervises the command, and kills it at its deadline (see `guardian.py`).
"""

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
    """A running user command, controlled through a socket to the helper process (guardian) that supervises it."""

    def __init__(self, process: asyncio.subprocess.Process, control_socket: socket.socket) -> None:
        self.guardian = process
        self._socket = control_socket

    def send_order(self, order: Order, number: int = 0) -> None:
        with suppress(OSError):  # the process that supervises the command has already exited
            self._socket.send(guardian.MESSAGE.pack(order, number))

    async def next_report(self) -> tuple[GuardianReport, int] | None:
        """Wait for the next report from the process that supervises the command (the guardian).

        Return the report with its argument, or None if that process has exited.
        """
        with suppress(ConnectionError):
            if message := await asyncio.get_running_loop().sock_recv(self._socket, guardian.MESSAGE.size):
                report, number = guardian.MESSAGE.unpack(message)
                return GuardianReport(report), number
        return None


@asynccontextmanager
async def start_guardian(
    command_line: Callable[[int], Sequence[str]],
    environment: Mapping[str, str],
    *,
    in_foreground: bool,
    pass_fds: Sequence[int] = (),
    **options: Any,
) -> AsyncIterator[Command]:
    """Start a guardian, the helper process that runs and supervises a user's command.

    When the `with` block ends, all processes that the guardian still supervises are killed. `command_line` receives the
    descriptor of the guardian's socket, and returns the guardian's command line. `options` sets the command's streams
    and working directory, as for `subprocess.Popen`.
    """
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, PASSED_ON)  # the child process inherits this mask
        try:
            process = await asyncio.create_subprocess_exec(
                *command_line(theirs.fileno()),
                env=environment,
                pass_fds=[theirs.fileno(), *pass_fds],
                process_group=None if in_foreground else 0,
                **options,
            )
        finally:
            # Only the signals that this call blocked are unblocked, because several starts may overlap.
            signal.pthread_sigmask(signal.SIG_UNBLOCK, PASSED_ON - mask)
        theirs.close()
        command = Command(process, ours)
        try:
            yield command
        finally:
            command.send_order(Order.ABORT)
            await process.wait()


def without_credentials(variables: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the environment without GarbageTruck's credentials, because programs often log their environment."""
    secret = {TOKEN_VARIABLE, *(f"{ENV_PREFIX}_{name.upper()}" for name in CREDENTIALS)}
    return {name: value for name, value in variables.items() if name not in secret}
