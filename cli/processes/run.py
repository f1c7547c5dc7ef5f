"""Runs the command of `garbagetruck run` under the lease of a `temp_dir` block.

- The folder is held until the command's last process has ended (I15). Only a lost lease has them killed, so their
  guardian has no deadline.
- A forked child does the work, outside the shell's job, so that Ctrl-Z and SIGSTOP stop no heartbeat. The parent tells
  it of signals, and takes it along when it is killed.
- Wherever there is a terminal, the command is part of the shell's job, whatever its standard input is.
"""

import asyncio
import logging
import os
import select
import signal
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from typing_extensions import override

from garbagetruck.base.roots import BUCKET_SCHEME
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import as_sign_of_life, call
from garbagetruck.cli.output.render import note
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guarded import Command
from garbagetruck.cli.processes.guardian import FROM_THE_TERMINAL, PASSED_ON, Order
from garbagetruck.cli.processes.run_warnings import Warnings
from garbagetruck.cli.processes.wrapped_command import (
    NO_DEADLINE_MS,
    SAME_SIGNAL_S,
    Receiver,
    SignalState,
    WrappedCommand,
)
from garbagetruck.client import Lease, Truck
from garbagetruck.client.errors import GarbageTruckError, LeaseLost, invalid
from garbagetruck.client.temporary import places, scratch

LOOK_S_MIN, LOOK_S_MAX = 0.2, 60.0
"""Between two looks for another user's process. The time doubles, because a server changes its user early."""
SILENT_WAIT_S = 1.0
"""A process that outlives the command is named after this time. Helpers often end a moment after their program."""


def run_in_folder(invocation: Invocation, argv: Sequence[str], parent: str | None, **terms: Any) -> int:
    """Return the exit code, in both processes. `terms`: as for `temp_dir`."""
    descriptors = [int(each.name) for each in Path("/proc/self/fd").iterdir() if each.is_symlink()]
    inherited = SignalState.take()
    awaited = PASSED_ON | {signal.SIGCHLD}
    signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    front, (reading, writing) = os.getpid(), os.pipe()
    if child := os.fork():
        while not (ended := os.waitpid(child, os.WNOHANG))[0]:
            if (number := signal.sigwait(awaited)) in PASSED_ON:
                os.write(writing, bytes([number]))
        return guardian.shell_code(os.waitstatus_to_exitcode(ended[1]))
    os.close(writing)
    guardian.prctl(guardian.PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != front:
        return guardian.SIGNAL_BASE + signal.SIGKILL
    guardian.prctl(guardian.PR_SET_CHILD_SUBREAPER, 1)
    logging.getLogger("garbagetruck.client").addHandler(logging.NullHandler())  # standard error is the command's

    async def work(truck: Truck) -> int:
        command = FolderCommand(
            truck,
            invocation,
            argv,
            pass_credentials=True,
            inherited=inherited,
            variables=guardian.first_environment(),
            pass_fds=descriptors,
        )
        asyncio.get_running_loop().add_reader(reading, command.read_signals, reading)
        return await command.run(command.make_folder(parent, **terms))

    return call(as_sign_of_life(invocation), work, fresh_ids=True)


@dataclass
class FolderCommand(WrappedCommand[Lease | None]):
    """One command with one folder."""

    _was_interrupted: bool = False
    _others_lack_sigterm: bool = False
    _has_exited: bool = False

    def read_signals(self, pipe: int) -> None:
        for number in os.read(pipe, select.PIPE_BUF):
            self._on_signal(number, Receiver.PARENT)

    async def make_folder(self, parent: str | None, *, fallback: bool = False, **terms: Any) -> Lease | None:
        """Return the folder's lease, or None if it has fallen back."""
        self._fallback = fallback
        self._parent = None if parent is None else places.resolved(parent, "dir")
        if self._parent and self._parent.startswith(BUCKET_SCHEME) and not fallback:
            found = await self.truck.leasing.find_folder(places.place_of(self._parent), for_folders=True)
            local = ", ".join(each for each in found.choices.split(", ") if not each.startswith(BUCKET_SCHEME))
            raise invalid("dir", f"{parent} is in a bucket, and TMPDIR is a folder; you may use: {local or 'none'}")
        self._block = self.truck.temp_dir(self._parent, fallback=fallback, **terms)
        try:
            folder = await self._block.__aenter__()
        except OSError as error:
            raise invalid("dir", f"{error.filename} cannot be made: {error.strerror}; check its folder") from error
        self._warnings = Warnings(folder.path)
        self._warnings.before_start(self.argv, self.variables)
        return folder.lease

    @override
    async def _run_under(self, lease: Lease | None) -> int:
        self._in_foreground = _has_terminal()
        looking = asyncio.create_task(self._look_for_other_users())
        try:
            code = await self._run_command(lease, NO_DEADLINE_MS)
        finally:
            looking.cancel()
            _kill_orphans()
        if 0 < code < guardian.NOT_EXECUTABLE and not self._loss:
            self._warnings.after_failure(self._exit_uid)
        if code > guardian.SIGNAL_BASE and not self._loss:  # a second lease gives a killed job the long grace
            with suppress(GarbageTruckError, OSError):
                async with self.truck.use(self._block):
                    pass
        try:
            await self._block.__aexit__(None, None, None)
        except GarbageTruckError as error:
            if not isinstance(error, LeaseLost):
                note(f"Warning: the lease could not be released and ends after its TTL: {error.message}")
            elif not self._loss:
                raise
        return code

    async def _look_for_other_users(self) -> None:
        pause_s = LOOK_S_MIN
        while os.geteuid() == 0 and not self._warnings.of_user:
            await asyncio.sleep(pause_s)
            await asyncio.to_thread(self._warnings.while_running)
            pause_s = min(2 * pause_s, LOOK_S_MAX)

    @override
    def _own_variables(self, lease: Lease | None) -> dict[str, str]:
        variables = dict.fromkeys(("TMPDIR", "TMP", "TEMP"), str(self._block))
        if self._parent:
            variables["GARBAGETRUCK_DIR"] = self._parent
        if self._fallback:
            variables |= scratch.run_variables(self._block.path, is_leased=lease is not None)
        return variables

    @override
    def _on_start(self, command: Command) -> None:
        os.setsid()  # only now, because the command has to inherit the job's group
        super()._on_start(command)
        if lease := self._block.lease:
            self._watch_for_loss(lease)

    @override
    def _on_exit(self, command: Command, returncode: int) -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(SAME_SIGNAL_S, self._stop_others, command, returncode)  # after all earlier signals
        loop.call_later(SILENT_WAIT_S, _name_other, command)

    def _stop_others(self, command: Command, returncode: int) -> None:
        """If the command was told to stop, so are its other processes, once. They may take their time."""
        self._has_exited = True
        if self._others_lack_sigterm:
            command.order(Order.SIGNAL_OTHERS, signal.SIGTERM)
        elif returncode and self._was_interrupted:
            self._pass_on(command, signal.SIGTERM, 1, to_all=False)

    @override
    def _pass_on(self, command: Command, number: int, times: int, *, to_all: bool) -> None:
        if number in FROM_THE_TERMINAL - self.inherited.unnoticed:
            self._was_interrupted = True
            if self._has_exited:  # a shell's background processes ignore Ctrl-C
                number = signal.SIGTERM
                times = 1
        elif number == signal.SIGTERM and not to_all:
            self._others_lack_sigterm = True
        for _ in range(times):
            command.order(Order.SIGNAL, number)
            if self._has_exited:
                command.order(Order.SIGNAL_OTHERS, number)


def _has_terminal() -> bool:
    return int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[5]) >= 0  # its foreground group


def _name_other(command: Command) -> None:
    for pid in guardian.descendants():
        with suppress(OSError):  # it has just ended
            if pid != command.guardian.pid:
                name = os.fsdecode(Path(f"/proc/{pid}/comm").read_bytes()).strip()
                note(f"Note: the command has ended; waiting for process {pid} ({name}), which may still use TMPDIR")
                return


def _kill_orphans() -> None:
    """There are some only if somebody has killed the guardian."""
    while orphans := guardian.descendants():
        for pid in orphans:
            guardian.send(pid, signal.SIGKILL)
        os.wait()
