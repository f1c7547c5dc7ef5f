"""Runs the command of `garbagetruck lease exec` while its lease is held.

- After a request to stop or a loss, every process of the command is ended, and the lease is held until they are gone
  (I15). The guardian also ends them when this process is suspended or killed.
- The lease is always released, or the reason is printed.
"""

import asyncio
from dataclasses import dataclass, field, replace

from typing_extensions import override

from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.guarded import Command
from garbagetruck.cli.processes.guardian import FROM_THE_TERMINAL, Order
from garbagetruck.cli.processes.lease_holding import RENEW_SHARE, Holding
from garbagetruck.cli.processes.wrapped_command import WrappedCommand
from garbagetruck.client import Lease, LeaseRequest

PATIENCE_MS = 1_000
"""With `resume`: how long the guardian waits for a new deadline, after the old one has passed."""
SIGN_OF_LIFE_S = 0.5
"""With `resume`: how often it gets one."""


@dataclass
class LeasedCommand(WrappedCommand[Lease]):
    """A command under a lease without a session."""

    keep_resource: bool = False
    resume: bool = False
    asked: LeaseRequest = field(default_factory=lambda: LeaseRequest(resource=""))
    """As in `Holding`. Set it when the lease is acquired."""

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        # A script's background jobs ignore these signals, but scripts stop the command with them.
        self.inherited = replace(self.inherited, ignored=self.inherited.ignored - FROM_THE_TERMINAL)

    @override
    async def _run_under(self, lease: Lease) -> int:
        holding = Holding(self.truck, lease, self.invocation.timeout_s, self.resume, self.asked, self._tell)
        self._holding, renewing = holding, asyncio.create_task(holding.renew())
        code = None
        try:
            code = await self._run_command(lease, self._deadline_ms(), PATIENCE_MS if self.resume else 0)
        finally:
            renewing.cancel()
            await asyncio.wait({renewing})
            # Release the lease even after an error or a cancellation.
            if self.keep_resource and code == 0:
                before = self._stop_requests
                failed = await holding.keep(give_up=lambda: self._stop_requests > before)
            else:
                failed = await holding.release()
        if not renewing.cancelled() and (failure := renewing.exception()) is not None:
            raise failure
        return code if failed is None else failed

    @override
    def _own_variables(self, lease: Lease) -> dict[str, str]:
        return {
            "GARBAGETRUCK_LEASE_ID": lease.id,
            "GARBAGETRUCK_FENCING_TOKEN": str(lease.fencing_token),
            "GARBAGETRUCK_RESOURCE": lease.resource,
        }

    @override
    def _on_start(self, command: Command) -> None:
        super()._on_start(command)
        self._show_life()

    @override
    def _on_exit(self, command: Command, returncode: int) -> None:
        self._holding.check_deadline()
        is_normal = returncode >= 0 and not self._stop_requests and not self._loss
        command.order(Order.DISMISS if is_normal else Order.END)

    @override
    def _lose(self, reason: str) -> None:
        super()._lose(reason)
        self._holding.lose(reason)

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
        now_ms, lease = guardian.now_ms(), self._holding.lease  # the clock first, so a pause only shortens the time
        stall_ms = max(PATIENCE_MS, int(lease.ttl * (1 - RENEW_SHARE) * 1_000)) if self.resume else 0
        return now_ms + max(stall_ms, int(lease.remaining * 1_000))
