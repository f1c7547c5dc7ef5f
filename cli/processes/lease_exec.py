"""Runs the command of `garbagetruck lease exec` while holding its lease in a session.

- The command runs on through an outage. The lease counts as lost only when the cluster reports that.
- If the lease is lost, or the command exits after a stop signal, all of the command's processes are terminated. The
  lease is renewed until they have exited (I15). The guardian also terminates them if this process is killed.
- If the keep fails, the lease is not released but expires, unless an erasure waits for it.
"""

import asyncio
import logging
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, override

from garbagetruck.cli.calling import Notes
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.errors import exit_code
from garbagetruck.cli.output.render import print_note
from garbagetruck.cli.processes.guarded import Command
from garbagetruck.cli.processes.guardian import FROM_THE_TERMINAL, Order
from garbagetruck.cli.processes.wrapped_command import WrappedCommand
from garbagetruck.client import Lease, LeaseRequest
from garbagetruck.client.connection.failures import is_being_erased
from garbagetruck.client.errors import GarbageTruckError, LeaseLost, PermissionDenied, Refused, Unauthenticated
from garbagetruck.client.session import heartbeat, holdings, recovery, registration

POLL_S = 0.1
"""How often to check for a stop signal while a keep request is waiting for the cluster."""

heartbeat.logger.addHandler(Notes("Warning: "))
registration.logger.addHandler(Notes("Warning: "))
holdings.logger.addHandler(logging.NullHandler())  # the command itself reports a failed keep
recovery.logger.addHandler(logging.NullHandler())  # and a lost lease


@dataclass
class ExecCommand[LeaseT: Lease | None](WrappedCommand[LeaseT]):
    """The behaviour of `lease exec` that is the same for a resource name and for a ticket."""

    keep_resource: bool = False

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        self._keep_failure: Exception | None = None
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

    async def _wait_for_keep(self, keep: Coroutine[Any, Any, object], name: str) -> int:
        """Run the call that makes the resource permanent, and return the exit code.

        During an outage, wait until the cluster answers or a stop signal arrives.
        """
        loop = asyncio.get_running_loop()
        stop_requests = self._stop_requests
        warning = f"Warning: {name} is not kept yet; waiting for the cluster"
        warning_timer = loop.call_later(self.invocation.timeout_s, print_note, warning)
        keeping = asyncio.create_task(keep)
        try:
            while not keeping.done() and self._stop_requests == stop_requests:
                await asyncio.wait({keeping}, timeout=POLL_S)
        finally:
            warning_timer.cancel()
            keeping.cancel()
            await asyncio.wait({keeping})
        if keeping.cancelled():
            print_note(f"Error: it is unknown whether {name} was kept, because a signal ended the wait for the cluster")
            return Exit.UNREACHABLE
        try:
            keeping.result()
        except GarbageTruckError as error:
            self._keep_failure = error
            if isinstance(error, LeaseLost):
                self._loss = error.message
            print_note(f"Error: {name} could not be kept and may be cleaned: {error.message}")
            return exit_code(error)
        except OSError as error:
            print_note(f"Error: {name} could not be written to the disk, so it is not kept and may be cleaned: {error}")
            return Exit.REFUSED
        return Exit.DONE


@dataclass
class LeasedCommand(ExecCommand[Lease]):
    """Runs the command of `lease exec RESOURCE`."""

    async def enter(self, resource: str, *, holder: str, ttl: float, **terms: Any) -> Lease:
        """Open a session, and take the lease in it. `terms` are further fields of `LeaseRequest`."""
        try:
            self._session = await self.truck.session(holder=holder, ttl=ttl)
        except PermissionDenied, Unauthenticated:
            # Only a refused call that names the resource has the cluster put a hold on it (I12).
            with suppress(GarbageTruckError):
                await self.truck.acquire(resource, holder=holder, ttl=ttl, existing=True)
            raise
        # Request ids are per holder. Without a holder they would be per session, and not stop a repeated run.
        asked = LeaseRequest(
            resource=resource, holder=self._session.holder, keeps_on_success=self.keep_resource, **terms
        )
        self._block = self._session.block(asked)
        try:
            return await self._block.__aenter__()
        except Refused:
            await self._close_session()
            raise

    @override
    async def _run_holding_lease(self, lease: Lease) -> int:
        code = await self._run_command(lease)
        if self.keep_resource and code == 0:
            code = await self._wait_for_keep(self._session.release(lease, keep_resource=True), lease.resource)
            if code != Exit.DONE and not is_being_erased(self._keep_failure):
                return code
        return await self._release(lease) or code

    async def _release(self, lease: Lease) -> Exit | None:
        """Release the lease, and close the session. Return an exit code if the lease turns out to have been lost."""
        problem = "the cluster did not answer"
        try:
            await self._block.__aexit__(None, None, None)
        except LeaseLost:
            if not self._loss:
                print_note(
                    f"Error: the lease on {lease.resource} was lost before it could be released: {lease.lost.reason}"
                )
            await self._close_session()
            return Exit.PRECONDITION
        except GarbageTruckError as error:
            problem = error.message
        if lease.lost.is_given_back:
            await self._close_session()
        else:
            print_note(f"Warning: the lease could not be released and ends after its TTL: {problem}")
        return None

    async def _close_session(self) -> None:
        with suppress(GarbageTruckError):  # the session is lost already, or expires by itself
            await self._session.close()
