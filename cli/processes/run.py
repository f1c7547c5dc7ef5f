"""Runs the command of `garbagetruck run` as `lease exec --resume` would, but under the lease of a `temp_dir` block.

- The folder is held until the command's last process has ended (I15). Only a lost lease has them killed.
- A forked child does the work, outside the shell's job, so that Ctrl-Z and SIGSTOP stop no heartbeat. The parent passes
  signals on to it, and takes it along when it is killed.
- Wherever there is a terminal, the command is part of the shell's job, whatever its standard input is.
"""

import asyncio
import logging
import os
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from typing_extensions import override

from garbagetruck.base.roots import BUCKET_SCHEME
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import as_sign_of_life, call
from garbagetruck.cli.output.render import note
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guarded import Command
from garbagetruck.cli.processes.guardian import Order
from garbagetruck.cli.processes.lease_exec import FROM_THE_TERMINAL, LeasedCommand
from garbagetruck.cli.processes.lease_holding import Holding
from garbagetruck.client import Lease, Truck
from garbagetruck.client.errors import GarbageTruckError, LeaseLost, invalid
from garbagetruck.client.temporary import places

TMPDIR_BYTES_MAX = 75
"""A socket's path has at most 107 bytes, and multiprocessing adds 32 to TMPDIR."""


def run_in_folder(invocation: Invocation, argv: Sequence[str], parent: str | None, **terms: Any) -> int:
    """Return the exit code, in both processes. `terms`: as for `temp_dir`."""
    passed_on = [*guardian.PASSED_ON, signal.SIGUSR1, signal.SIGUSR2]
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # under nohup
        passed_on.remove(signal.SIGHUP)
    front = os.getpid()
    if child := os.fork():
        for number in passed_on:
            signal.signal(number, lambda received, _: guardian.send(child, received))
        return guardian.shell_code(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    guardian.prctl(guardian.PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != front:
        return guardian.SIGNAL_BASE + signal.SIGKILL
    guardian.prctl(guardian.PR_SET_CHILD_SUBREAPER, 1)
    logging.getLogger("garbagetruck.client").addHandler(logging.NullHandler())  # standard error is the command's
    inherited = [int(each.name) for each in Path("/proc/self/fd").iterdir() if each.is_symlink()]

    async def work(truck: Truck) -> int:
        command = FolderCommand(truck, invocation, argv, passed_on=passed_on, pass_fds=inherited)
        return await command.run(command.make_folder(parent, **terms))

    return call(as_sign_of_life(invocation), work, fresh_ids=True)


@dataclass
class FolderCommand(LeasedCommand):
    """One command with one folder."""

    keep_resource: bool = False
    kill_after_s: float = 5.0
    pass_credentials: bool = True
    resume: bool = True
    _received: set[signal.Signals] = field(default_factory=set)
    _has_exited: bool = False

    async def make_folder(self, parent: str | None, **terms: Any) -> Lease:
        self._parent = None if parent is None else places.resolved(parent, "dir")
        if self._parent and self._parent.startswith(BUCKET_SCHEME):
            found = await self.truck.leasing.find_folder(places.place_of(self._parent), for_folders=True)
            local = ", ".join(each for each in found.choices.split(", ") if not each.startswith(BUCKET_SCHEME))
            raise invalid("dir", f"{parent} is in a bucket, and TMPDIR is a folder; you may use: {local or 'none'}")
        self._block = self.truck.temp_dir(self._parent, **terms)
        folder = await self._block.__aenter__()
        if len(os.fsencode(folder)) > TMPDIR_BYTES_MAX:
            note(f"Warning: TMPDIR has over {TMPDIR_BYTES_MAX} bytes, too many for sockets in it; use a shorter --dir")
        assert folder.lease is not None
        return folder.lease

    @override
    async def _run_under(self, lease: Lease) -> int:
        """The block's session renews the lease, so `holding` only reports its loss."""
        self._in_foreground = _terminal_group() >= 0
        holding = Holding(self.truck, lease, self.invocation.timeout_s, resume=True)
        watching = asyncio.create_task(lease.lost.wait())
        watching.add_done_callback(lambda _: holding.lose(lease.lost.reason) if lease.lost.reason else None)
        try:
            code = await self._run_command(holding)
        finally:
            watching.cancel()
            _kill_orphans()
        try:
            await self._block.__aexit__(None, None, None)
        except GarbageTruckError as error:
            if not isinstance(error, LeaseLost):
                note(f"Warning: the lease could not be released and ends after its TTL: {error.message}")
            elif not holding.loss:
                raise
        return code

    @override
    def _own_variables(self, lease: Lease) -> dict[str, str]:
        variables = dict.fromkeys(("TMPDIR", "TMP", "TEMP"), str(self._block))
        return variables | ({"GARBAGETRUCK_DIR": self._parent} if self._parent else {})

    @override
    def _on_start(self, command: Command) -> None:
        os.setsid()  # only now, because the command has to inherit the job's group
        super()._on_start(command)

    @override
    def _on_exit(self, command: Command, returncode: int, holding: Holding) -> None:
        """If the command was told to stop, so are its other processes, once. They may take their time."""
        self._has_exited = True
        if signal.SIGTERM in self._received:
            command.order(Order.SIGNAL_OTHERS, signal.SIGTERM)
        elif returncode and self._received.intersection(FROM_THE_TERMINAL):
            self._on_signal(signal.SIGTERM)

    @override
    def _on_signal(self, number: signal.Signals) -> None:
        self._received.add(number)
        if self._command is None:
            super()._on_signal(number)
        elif self._has_exited:  # a shell's background processes ignore Ctrl-C
            for order in (Order.SIGNAL, Order.SIGNAL_OTHERS):
                self._command.order(order, signal.SIGTERM if number in FROM_THE_TERMINAL else number)
        elif number not in FROM_THE_TERMINAL or _terminal_group() != os.getpgid(os.getppid()):
            self._command.order(Order.SIGNAL, number)


def _terminal_group() -> int:
    """The process group in the foreground of the parent's terminal; -1 without a terminal."""
    return int(Path(f"/proc/{os.getppid()}/stat").read_bytes().rpartition(b")")[2].split()[5])


def _kill_orphans() -> None:
    """There are some only if somebody has killed the guardian."""
    while orphans := guardian.descendants():
        for pid in orphans:
            guardian.send(pid, signal.SIGKILL)
        os.wait()
