"""Runs the command of `garbagetruck lease exec` while holding its lease.

- If the lease is lost, or the command exits after a stop signal, all of the command's processes are terminated. The
  lease is renewed until they have exited (I15). A separate supervising process (the guardian) also terminates them if
  this process is killed, or is suspended past the deadline.
- The lease is released at the end. If that fails, or a signal interrupts the acquire, the reason is printed.
- With --resume, the command starts only after the cluster has been asked for a second lease, which protects the
  resource during an outage (`second_lease.py`).
"""

import asyncio
from dataclasses import dataclass, field, replace
from typing import Any, override

from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import print_note
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guarded import Command
from garbagetruck.cli.processes.guardian import FROM_THE_TERMINAL, Order
from garbagetruck.cli.processes.lease_holding import RENEW_SHARE, Holding
from garbagetruck.cli.processes.second_lease import SecondLease
from garbagetruck.cli.processes.wrapped_command import WrappedCommand
from garbagetruck.client import Lease, LeaseRequest

PATIENCE_MS = 1_000
"""With --resume, how long the supervising process (guardian) waits for a new deadline before it stops the command.

The wait begins when the old deadline has passed.
"""
SIGN_OF_LIFE_S = 0.5
"""With --resume, how often a new deadline is sent to the process (guardian) that supervises the command."""


@dataclass
class ExecCommand[LeaseT: Lease | None](WrappedCommand[LeaseT]):
    """The behaviour of `lease exec` that is the same for a resource name and for a ticket."""

    keep_resource: bool = False

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        # A shell script starts background jobs with SIGINT and SIGQUIT ignored, but may still send them to stop a job.
        self.inherited = replace(self.inherited, ignored=self.inherited.ignored - FROM_THE_TERMINAL)

    @override
    def _extra_environment(self, lease: LeaseT) -> dict[str, str]:
        if lease is None:  # empty values hide the variables of an enclosing `lease exec`
            return {"GARBAGETRUCK_LEASE_ID": "", "GARBAGETRUCK_FENCING_TOKEN": "", "GARBAGETRUCK_RESOURCE": ""}
        return {
            "GARBAGETRUCK_LEASE_ID": lease.id,
            "GARBAGETRUCK_FENCING_TOKEN": str(lease.fencing_token),
            "GARBAGETRUCK_RESOURCE": lease.resource,
        }

    @override
    def _on_exit(self, command: Command, returncode: int) -> None:
        is_normal = returncode >= 0 and not self._stop_requests and not self._loss
        command.send_order(Order.DISMISS if is_normal else Order.END)


@dataclass
class LeasedCommand(ExecCommand[Lease]):
    """Runs the command of `lease exec RESOURCE`, under a lease that is renewed directly and not through a session."""

    resume: bool = False
    asked: LeaseRequest = field(default_factory=lambda: LeaseRequest(resource=""))
    """The original lease request, which is needed to acquire the lease again. Set it when the lease is acquired."""

    @override
    async def _run_holding_lease(self, lease: Lease) -> int:
        holding = Holding(self.truck, lease, self.invocation.timeout_s, self.resume, self.asked, self._on_lease_change)
        self._holding = holding
        self._second = SecondLease(holding)
        self._tasks = [asyncio.create_task(holding.renew())]
        code = None
        try:
            if self.resume:
                code = await self._acquire_second_lease_and_run()
            else:
                code = await self._run_command(lease, self._termination_deadline_ms())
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

    async def _acquire_second_lease_and_run(self) -> int:
        """Acquire the extra lease that protects the resource during an outage, and then run the command.

        The command is not started if a signal has arrived, or if the main lease has been lost.
        """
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
            print_note(f"Error: the lease on {lease.resource} was lost before the command was started: {loss}")
            return Exit.PRECONDITION
        self._tasks.append(asyncio.create_task(self._second.watch()))
        return await self._run_command(lease, self._termination_deadline_ms(), PATIENCE_MS)

    async def _release(self, *, keep: bool) -> int | None:
        """Release the command's main lease, and then the extra lease of --resume.

        Return an exit code if the resource could not be kept, or if the main lease turns out to have been lost.
        The order matters. After a network outage, the extra lease is the resource's only protection until the main
        lease has been acquired again.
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
        self._send_deadline_periodically()

    @override
    def _on_exit(self, command: Command, returncode: int) -> None:
        self._holding.check_deadline()
        super()._on_exit(command, returncode)

    @override
    def _on_lease_lost(self, reason: str) -> None:
        super()._on_lease_lost(reason)
        self._holding.mark_lost(reason)

    def _on_lease_change(self) -> None:
        self._second.on_first_lease_change()
        self._send_deadline_or_terminate()

    def _send_deadline_periodically(self) -> None:
        """Send the current deadline to the guardian, the process that terminates the command when the deadline passes.

        With --resume, repeat this periodically while the command runs.
        """
        self._send_deadline_or_terminate()
        if self.resume and self._command is not None:
            asyncio.get_running_loop().call_later(SIGN_OF_LIFE_S, self._send_deadline_periodically)

    def _send_deadline_or_terminate(self) -> None:
        """Send the new deadline to the process that supervises the command (the guardian).

        If the lease is lost, have that process terminate the command instead.
        """
        if self._holding.loss:
            self._on_lease_lost(self._holding.loss)
        elif self._command is not None:
            self._command.send_order(Order.DEADLINE, self._termination_deadline_ms())

    def _termination_deadline_ms(self) -> int:
        """Return the time at which the command must be terminated, which is normally when the lease expires.

        With --resume, the command must survive an outage, so the deadline is always at least two thirds of the TTL
        away. Two thirds of the TTL is also how long this process can be suspended without losing the lease, when there
        is no outage.
        """
        now_ms = guardian.now_ms()  # the clock is read first, so that a pause here only makes the deadline earlier
        lease = self._holding.lease
        stall_ms = max(PATIENCE_MS, int(lease.ttl * (1 - RENEW_SHARE) * 1_000)) if self.resume else 0
        return now_ms + max(stall_ms, int(lease.remaining * 1_000))
