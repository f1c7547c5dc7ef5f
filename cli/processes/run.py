"""Runs the command of `garbagetruck run` with a leased temporary folder as its TMPDIR.

- The lease is held until the command's last process has exited (I15). The processes are killed only if the lease is
  lost or `run` itself is killed.
- If `run` is killed, the processes get SIGTERM and a second to clean up, but only while the folder cannot be deleted
  (I1). The guardian holds the folder's lock for that. Without a lock, that second ends before the lease does.
- A forked child holds the lease from outside the shell's job, so that Ctrl-Z and SIGSTOP do not stop the heartbeats.
  The parent forwards signals to the child, and the child dies if the parent is killed.
- If there is a terminal, the command runs as part of the shell's job, even if its standard input is redirected.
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
from typing import Any, override

from garbagetruck.base.files import path_is_link
from garbagetruck.base.object_stores import is_object_url
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.calling import allow_unusable_token, run_with_client
from garbagetruck.cli.output.render import print_note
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
from garbagetruck.client.temporary import blocks, fallback_things, places

USER_POLL_S_MIN = 0.2
USER_POLL_S_MAX = 60.0
"""The longest interval between checks of whether one of the command's processes runs as another user.

The interval starts short and doubles, because servers usually switch users soon after they start.
"""
SILENT_WAIT_S = 1.0
"""How long to wait before printing a note about a process that outlives the command.

The wait avoids a note for helper processes, which often exit just after the command.
"""
KILL_MARGIN_MS = 200
"""If the folder has no lock, how long before the end of its lease the processes of a killed `run` get SIGKILL."""
SAFE_UNTIL_PAUSE_S_MAX = 1.0
"""If the folder has no lock, the longest pause until the guardian is told again how long the lease lasts."""
CRASH_SIGNALS = guardian.FAULTS | {signal.SIGKILL, signal.SIGTERM, signal.SIGABRT, signal.SIGXCPU}
"""The signals that kill or crash a program. SIGPIPE is not one of them, because it ends many a healthy pipeline."""
CRASH_EXIT_CODES = frozenset(code for each in CRASH_SIGNALS for code in (guardian.SIGNAL_BASE + each, 256 - each))
"""How a wrapper reports such a signal N: a shell exits with 128 + N, and Python's `sys.exit(-N)` gives 256 - N."""


def run_in_folder(invocation: Invocation, argv: Sequence[str], parent: str | None, **terms: Any) -> int:
    """Fork, and run the command with a temporary folder. Both the parent and the child return the exit code.

    `terms` are the keyword arguments for `Truck.temp_dir`.
    """
    descriptors = [int(each.name) for each in Path("/proc/self/fd").iterdir() if path_is_link(each)]
    inherited = SignalState.capture()
    awaited = PASSED_ON | {signal.SIGCHLD}
    signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    parent_pid = os.getpid()
    reading, writing = os.pipe()
    if child := os.fork():
        while not (ended := os.waitpid(child, os.WNOHANG))[0]:
            number = signal.sigwait(awaited)
            if number in PASSED_ON:
                os.write(writing, bytes([number]))
        return guardian.shell_exit_code(os.waitstatus_to_exitcode(ended[1]))
    os.close(writing)
    guardian.prctl(guardian.PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent_pid:
        return guardian.SIGNAL_BASE + signal.SIGKILL
    guardian.prctl(guardian.PR_SET_CHILD_SUBREAPER, 1)
    logging.getLogger("garbagetruck.client").addHandler(logging.NullHandler())  # stderr belongs to the command

    async def run_command(truck: Truck) -> int:
        command = FolderCommand(
            truck,
            invocation,
            argv,
            pass_credentials=True,
            inherited=inherited,
            variables=guardian.original_environment(),
            pass_fds=descriptors,
        )
        asyncio.get_running_loop().add_reader(reading, command.read_signals, reading)
        return await command.run(command.make_folder(parent, **terms))

    return run_with_client(allow_unusable_token(invocation), run_command, fresh_ids=True)


@dataclass
class FolderCommand(WrappedCommand[Lease | None]):
    """Runs one command with one temporary folder as its TMPDIR."""

    _was_interrupted: bool = False
    _others_lack_sigterm: bool = False
    _all_have_sigterm: bool = False
    _has_exited: bool = False
    _lock_descriptor: int | None = None

    def read_signals(self, pipe: int) -> None:
        """Handle the signals that the parent process has forwarded through the pipe."""
        for number in os.read(pipe, select.PIPE_BUF):
            self._on_signal(number, Receiver.PARENT)

    async def make_folder(self, parent: str | None, *, fallback: bool = False, **terms: Any) -> Lease | None:
        """Create the temporary folder, and return its lease. Return None if --fallback created it without a lease."""
        self._fallback = fallback
        self._parent = None if parent is None else places.resolve_location(parent, "dir")
        if self._parent and is_object_url(self._parent) and not fallback:
            found = await self.truck.leasing.find_folder(
                places.split_into_root_and_path(self._parent), for_folders=True
            )
            local = ", ".join(each for each in found.choices.split(", ") if not is_object_url(each))
            raise invalid(
                "dir",
                f"{parent} is in a bucket, but the command's TMPDIR must be a local folder; you may use:"
                f" {local or 'none'}",
            )
        self.truck.leasing.scratch.is_enabled = False  # the command's processes inherit the folder's own lock
        self._block = self.truck.temp_dir(self._parent, fallback=fallback, **terms)
        try:
            folder = await self._block.__aenter__()
        except OSError as error:
            raise invalid("dir", f"{error.filename} cannot be made: {error.strerror}; check its folder") from error
        lock = blocks.protected_location(self._block).lock
        if lock is not None and lock.descriptor is not None and not lock.refusal:
            self._lock_descriptor = lock.descriptor
            self.pass_fds = [*self.pass_fds, lock.descriptor]
        self._warnings = Warnings(folder.path)
        self._warnings.check_before_start(self.argv, self.variables)
        return folder.lease

    @override
    async def _run_holding_lease(self, lease: Lease | None) -> int:
        self._in_foreground = _has_terminal()
        polling = asyncio.create_task(self._poll_for_other_users_processes())
        try:
            code = await self._run_command(lease)
        finally:
            polling.cancel()
            if not self._loss:
                await _give_remaining_descendants_last_chance()
            _kill_remaining_descendants()
        if 0 < code < guardian.NOT_EXECUTABLE and not self._loss:
            self._warnings.check_after_failure(self._exit_uid)
        if code > guardian.SIGNAL_BASE and not self._loss:
            # A signal killed the command. Briefly take a second lease on its folder: a folder that has had
            # two leases gets the normal grace, instead of the shorter scratch grace.
            with suppress(GarbageTruckError, OSError):
                async with self.truck.use(self._block):
                    pass
        try:
            await self._block.__aexit__(None, None, None)
        except GarbageTruckError as error:
            if not isinstance(error, LeaseLost):
                print_note(f"Warning: the lease could not be released and ends after its TTL: {error.message}")
            elif not self._loss:
                raise
        return code

    async def _poll_for_other_users_processes(self) -> None:
        pause_s = USER_POLL_S_MIN
        while os.geteuid() == 0 and not self._warnings.has_warned_about_user:
            await asyncio.sleep(pause_s)
            await asyncio.to_thread(self._warnings.check_running_processes)
            pause_s = min(2 * pause_s, USER_POLL_S_MAX)

    @override
    def _extra_environment(self, lease: Lease | None) -> dict[str, str]:
        variables = dict.fromkeys(("TMPDIR", "TMP", "TEMP"), str(self._block))
        if self._lock_descriptor is not None:
            variables[guardian.LOCK_VARIABLE] = str(self._lock_descriptor)
        if self._parent:
            variables["GARBAGETRUCK_DIR"] = self._parent
        if self._fallback:
            variables |= fallback_things.build_fallback_environment(self._block.path, is_leased=lease is not None)
        return variables

    @override
    def _on_start(self, command: Command) -> None:
        os.setsid()  # not before the command starts, because it must inherit the shell job's process group
        super()._on_start(command)
        self._tell_how_long_folder_is_safe(command)

    def _tell_how_long_folder_is_safe(self, command: Command) -> None:
        """Tell the guardian how long the folder would stay if this process were killed now, and keep that current."""
        lease = self._block.lease
        if lease is None or self._lock_descriptor is not None:
            command.send_order(Order.SAFE_UNTIL, NO_DEADLINE_MS)
            return
        now_ms = guardian.now_ms()  # the clock is read first, so that a pause here only makes the time earlier
        command.send_order(Order.SAFE_UNTIL, now_ms + int(lease.remaining * 1_000) - KILL_MARGIN_MS)
        pause_s = min(lease.ttl / 4, SAFE_UNTIL_PAUSE_S_MAX)
        asyncio.get_running_loop().call_later(pause_s, self._repeat_how_long_folder_is_safe)

    def _repeat_how_long_folder_is_safe(self) -> None:
        if self._command is not None:
            self._tell_how_long_folder_is_safe(self._command)

    @override
    def _on_guardian_killed(self, pid: int) -> None:
        """Do nothing yet. The command's processes are now children of this one, which ends them before the release."""

    @override
    def _on_exit(self, command: Command, returncode: int) -> None:
        loop = asyncio.get_running_loop()
        # The delay lets all signals that arrived before the exit be forwarded first.
        loop.call_later(SAME_SIGNAL_S, self._stop_remaining_processes, command, returncode)
        loop.call_later(SILENT_WAIT_S, _report_remaining_process, command)

    def _stop_remaining_processes(self, command: Command, returncode: int) -> None:
        """After the command was stopped or killed, send SIGTERM to the remaining processes that have not had it.

        An exit code is only a hint that a program was killed, so it spares daemons. The remaining processes are not
        killed, however long they take to exit.
        """
        deciding_signals = FROM_THE_TERMINAL | {signal.SIGTERM} if returncode else {signal.SIGTERM}
        if not deciding_signals.isdisjoint(self._copies):  # it is not yet known who has received this signal
            asyncio.get_running_loop().call_later(SAME_SIGNAL_S, self._stop_remaining_processes, command, returncode)
            return
        self._has_exited = True
        if self._others_lack_sigterm:
            command.send_order(Order.SIGNAL_OTHERS, signal.SIGTERM)
        elif returncode and self._was_interrupted:
            self._forward_signal(command, signal.SIGTERM, 1, to_all=False)
        elif self._all_have_sigterm:
            return
        elif returncode < 0:
            self._forward_signal(command, signal.SIGTERM, 1, to_all=False)
        elif returncode in CRASH_EXIT_CODES:
            command.send_order(Order.SIGNAL_SESSION, signal.SIGTERM)

    @override
    def _forward_signal(self, command: Command, number: int, times: int, *, to_all: bool) -> None:
        if number in FROM_THE_TERMINAL - self.inherited.non_fatal_signals:
            self._was_interrupted = True
            if self._has_exited:  # use SIGTERM, as a shell's background processes ignore Ctrl-C
                number = signal.SIGTERM
                times = 1
        elif number == signal.SIGTERM and not to_all:
            self._others_lack_sigterm = True
        elif number == signal.SIGTERM:
            self._all_have_sigterm = True
        for _ in range(times):
            command.send_order(Order.SIGNAL, number)
            if self._has_exited:
                command.send_order(Order.SIGNAL_OTHERS, number)


def _has_terminal() -> bool:
    stat_fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    foreground_group = int(stat_fields[5])  # this is -1 if there is no controlling terminal
    return foreground_group >= 0


def _report_remaining_process(command: Command) -> None:
    """Print a note that names one process which is still running after the command has exited."""
    for pid in guardian.list_descendants():
        with suppress(OSError):  # the process has just exited
            if pid != command.guardian.pid:
                name = os.fsdecode(Path(f"/proc/{pid}/comm").read_bytes()).strip()
                print_note(
                    f"Note: the command has ended; waiting for process {pid} ({name}), which may still use TMPDIR"
                )
                return


async def _give_remaining_descendants_last_chance() -> None:
    """Send SIGTERM to the processes that a killed guardian has left, and wait briefly for them to exit."""
    until_ms = guardian.now_ms() + guardian.LAST_CHANCE_MS
    orphans = guardian.list_descendants()
    for pid in orphans:
        guardian.send_signal(pid, signal.SIGTERM)
    with suppress(ChildProcessError):  # none is left
        while orphans and guardian.now_ms() < until_ms:
            if not os.waitpid(-1, os.WNOHANG)[0]:  # noqa: ASYNC222  # it does not block
                await asyncio.sleep(guardian.POLL_S)


def _kill_remaining_descendants() -> None:
    """Kill and reap any remaining descendants. There are some only if somebody killed the command's supervisor."""
    while orphans := guardian.list_descendants():
        for pid in orphans:
            guardian.send_signal(pid, signal.SIGKILL)
        os.wait()
