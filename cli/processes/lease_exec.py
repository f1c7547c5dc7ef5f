"""Runs the command of `garbagetruck lease exec` while its lease is held.

- After a request to stop or a loss, every process of the command is ended, and the lease is held until they are gone
  (I15). The guardian also ends them when this process is suspended or killed.
- The lease is always released, or the reason is printed.
- With `resume`, the command starts only once the cluster has granted or refused a `second_lease`.
"""

import asyncio
from dataclasses import dataclass, field, replace
from typing import Any

from typing_extensions import override

from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import note
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guarded import Command
from garbagetruck.cli.processes.guardian import FROM_THE_TERMINAL, Order
from garbagetruck.cli.processes.lease_holding import RENEW_SHARE, Holding
from garbagetruck.cli.processes.second_lease import SecondLease
from garbagetruck.cli.processes.wrapped_command import LeaseT, WrappedCommand
from garbagetruck.client import Lease, LeaseRequest

PATIENCE_MS = 1_000
"""With `resume`: how long the guardian waits for a new deadline, after the old one has passed."""
SIGN_OF_LIFE_S = 0.5
"""With `resume`: how often it gets one."""


@dataclass
class ExecCommand(WrappedCommand[LeaseT]):
    """The command of `lease exec`, whether that was given a name or a ticket."""

    keep_resource: bool = False

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        # A script's background jobs ignore these signals, but scripts stop the command with them.
        self.inherited = replace(self.inherited, ignored=self.inherited.ignored - FROM_THE_TERMINAL)

    @override
    def _own_variables(self, lease: LeaseT) -> dict[str, str]:
        if lease is None:  # they are set all the same, to hide those of an outer `lease exec`
            return {"GARBAGETRUCK_LEASE_ID": "", "GARBAGETRUCK_FENCING_TOKEN": "", "GARBAGETRUCK_RESOURCE": ""}
        return {
            "GARBAGETRUCK_LEASE_ID": lease.id,
            "GARBAGETRUCK_FENCING_TOKEN": str(lease.fencing_token),
            "GARBAGETRUCK_RESOURCE": lease.resource,
        }

    @override
    def _on_exit(self, command: Command, returncode: int) -> None:
        is_normal = returncode >= 0 and not self._stop_requests and not self._loss
        command.order(Order.DISMISS if is_normal else Order.END)


@dataclass
class LeasedCommand(ExecCommand[Lease]):
    """A command under a lease without a session."""

    resume: bool = False
    asked: LeaseRequest = field(default_factory=lambda: LeaseRequest(resource=""))
    """As in `Holding`. Set it when the lease is acquired."""

    @override
    async def _run_under(self, lease: Lease) -> int:
        holding = Holding(self.truck, lease, self.invocation.timeout_s, self.resume, self.asked, self._on_change)
        self._holding = holding
        self._second = SecondLease(holding)
        self._tasks = [asyncio.create_task(holding.renew())]
        code = None
        try:
            code = await self._run_with_resume() if self.resume else await self._run_command(lease, self._deadline_ms())
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)
            # Release the leases even after an error or a cancellation.
            failed = await self._release(keep=self.keep_resource and code == 0)
        for task in self._tasks:
            if not task.cancelled():
                task.result()
        return code if failed is None else failed

    async def _run_with_resume(self) -> int:
        """Take the second lease, and run the command. A signal or a loss before that prevents its start."""
        starting = asyncio.create_task(self._second.start())
        either: set[asyncio.Future[Any]] = {starting, self._first_signal}
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        finally:
            starting.cancel()
            await asyncio.wait({starting})
        if not starting.cancelled():
            starting.result()
        lease = self._holding.lease
        if loss := self._holding.loss:
            note(f"Error: the lease on {lease.resource} was lost before the command was started: {loss}")
            return Exit.PRECONDITION
        self._tasks.append(asyncio.create_task(self._second.watch()))
        return await self._run_command(lease, self._deadline_ms(), PATIENCE_MS)

    async def _release(self, *, keep: bool) -> int | None:
        """Release both leases, and return an exit code if that fails.

        The second goes last. After a cut, it alone protects the resource until the first is taken back.
        """
        before = self._stop_requests
        try:
            if keep:
                return await self._holding.keep(give_up=lambda: self._stop_requests > before)
            return await self._holding.release()
        finally:
            await self._second.close()

    @override
    def _on_start(self, command: Command) -> None:
        super()._on_start(command)
        self._show_life()

    @override
    def _on_exit(self, command: Command, returncode: int) -> None:
        self._holding.check_deadline()
        super()._on_exit(command, returncode)

    @override
    def _lose(self, reason: str) -> None:
        super()._lose(reason)
        self._holding.lose(reason)

    def _on_change(self) -> None:
        self._second.note_renewal()
        self._tell()

    def _show_life(self) -> None:
        self._tell()
        if self.resume and self._command is not None:
            asyncio.get_running_loop().call_later(SIGN_OF_LIFE_S, self._show_life)

    def _tell(self) -> None:
        """Give the guardian the new deadline, or have it end the command."""
        if self._holding.loss:
            self._lose(self._holding.loss)
        elif self._command is not None:
            self._command.order(Order.DEADLINE, self._deadline_ms())

    def _deadline_ms(self) -> int:
        """With `resume`, this process may stall as long during an outage as it may at any other time."""
        now_ms = guardian.now_ms()  # the clock first, so a pause only shortens the time
        lease = self._holding.lease
        stall_ms = max(PATIENCE_MS, int(lease.ttl * (1 - RENEW_SHARE) * 1_000)) if self.resume else 0
        return now_ms + max(stall_ms, int(lease.remaining * 1_000))
