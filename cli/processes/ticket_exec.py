"""Runs the command of `garbagetruck lease exec TICKET`, within a `Truck.use` block for that ticket.

- The command starts only after the block has been entered. The ticket itself stays valid.
- If the leased path can be locked, the command's processes inherit a separate file lock, which lasts until the last of
  them exits (I18).
"""

from dataclasses import dataclass
from typing import Any, override

from garbagetruck.base.tickets import has_ticket
from garbagetruck.cli.calling import Notes
from garbagetruck.cli.output.render import print_note
from garbagetruck.cli.processes.lease_exec import ExecCommand
from garbagetruck.client import Lease
from garbagetruck.client.errors import GarbageTruckError, LeaseLost, invalid
from garbagetruck.client.temporary import blocks, leasing, places, using

leasing.logger.addHandler(Notes("Warning: "))


def is_ticket(resource: str) -> bool:
    """Return True if the argument is meant as a ticket and not as a resource name.

    A truncated or quoted ticket counts too, so that the node rejects it.
    """
    return has_ticket(resource) and using.is_ticket(resource)


@dataclass
class TicketCommand(ExecCommand[Lease | None]):
    """Runs a command on the file or folder that a ticket refers to. If that is already permanent, there is no lease."""

    async def enter(self, ticket: str, holder: str, **terms: Any) -> Lease | None:
        """Enter the ticket's `use` block, and return its lease. `terms` are the keyword arguments for `Truck.use`."""
        if holder:
            self.truck.leasing.caller.set_default_holder(holder)
        self._block = self.truck.use(ticket, **terms)
        self._thing = await self._block.__aenter__()
        return self._thing.lease

    @override
    async def _run_holding_lease(self, lease: Lease | None) -> int:
        try:
            self._reject_impossible_keep()
            code = await self._run_with_lock(lease)
            if self.keep_resource and code == 0:
                code = await self._wait_for_keep(self._thing.keep(), str(self._block))
        except BaseException as error:
            await self._block.__aexit__(type(error), error, error.__traceback__)
            raise
        await self._exit_ticket_use_block()
        return code

    def _reject_impossible_keep(self) -> None:
        """Reject --keep-resource before the command runs, if it is already clear that the file cannot be kept."""
        held = blocks.protected_location(self._block)
        if self.keep_resource and held.is_part and not held.is_kept_part:
            problem = f"{self._block} is a part of a temporary folder, and cannot be kept alone"
            raise invalid("--keep-resource", f"{problem}; leave the flag out, and let the command copy it")

    async def _run_with_lock(self, lease: Lease | None) -> int:
        """Lock the ticket's file or folder, run the command, and return the exit code.

        The lock is never released explicitly, because that would also release it for any process that the command
        leaves running.
        """
        held = blocks.protected_location(self._block)
        lock = None if lease is None else places.lock_against_deletion(held.place, is_part=held.is_part)
        if lock is not None and lock.descriptor is not None:
            self.pass_fds = [lock.descriptor]
        return await self._run_command(lease)

    async def _exit_ticket_use_block(self) -> None:
        """Exit the `use` block. Raise `LeaseLost` if the lease was lost and that has not been reported yet."""
        try:
            await self._block.__aexit__(None, None, None)
        except LeaseLost:
            if not self._loss:
                raise
        except GarbageTruckError as error:
            print_note(f"Warning: the lease could not be released and ends after its TTL: {error.message}")

    @override
    def _extra_environment(self, lease: Lease | None) -> dict[str, str]:
        return super()._extra_environment(lease) | {"GARBAGETRUCK_PATH": str(self._block)}
