"""The second lease of `garbagetruck lease exec --resume`, which protects the resource during a network outage (I18).

The command's own (first) lease has no session, so it expires when this machine cannot reach the cluster. The cluster
waits longer for a silent program (the *silence wait*), but only if the program's session has opened a stream to a node.
So the same holder takes a second lease, with the same TTL, in such a session.

- The second lease is acquired only while the first is active, for the same generation, and with no cleanup or grace.
- The client's session object is not told about the second lease, because it would otherwise create the resource again
  after a restore.
- The second lease is released after the first, or soon after somebody else has released the first.
- If the cluster refuses the second lease, the command runs without it, and one warning is printed.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, field

from garbagetruck.cli.output.render import print_note
from garbagetruck.cli.processes.lease_holding import Holding
from garbagetruck.client import LeaseState, Session
from garbagetruck.client.connection.failures import is_outage
from garbagetruck.client.errors import (
    GarbageTruckError,
    LeaseNotFound,
    Refused,
    ResourceBeingCleaned,
    ResourceNotFound,
    SessionEnded,
    SessionNotFound,
)
from garbagetruck.client.session import heartbeat, registration, stream

CHECK_S = 7.0
"""The interval for polling the state of the command's main lease, and of the extra lease that backs it up.

Polling is needed because the main lease's next renewal may be hours away.
"""
CLOSE_IN_OUTAGE_S = 1.0
"""The timeout for ending the second lease if the release of the first lease has just failed."""

# The session's logs are silenced: `Holding` already reports an outage, and the user did not ask for a session.
for _logger in (heartbeat.logger, registration.logger, stream.logger):
    _logger.addHandler(logging.NullHandler())


@dataclass
class SecondLease:
    """An extra lease in a session, which protects the resource while this machine cannot reach the cluster.

    Call `start`, run `watch` while the command runs, and call `close` after the first lease is released.
    """

    first: Holding
    _session: Session | None = None
    _lease_id: str = ""
    _first_lease_id: str = ""
    """The id of the command's main lease at the time when the cluster last granted or refused this extra lease."""
    _has_warned: bool = False
    _is_replaced: asyncio.Event = field(default_factory=asyncio.Event)

    async def start(self) -> None:
        """Acquire the second lease, or print a warning if the cluster refuses it.

        An outage raises an error instead of only a warning, because this machine may already be cut off from the
        cluster.
        """
        if self.first.lease.state is not LeaseState.ACTIVE:  # a reused --request-id can return an ended lease
            return
        try:
            await self._acquire_or_warn()
        except (ResourceNotFound, ResourceBeingCleaned) as error:
            self.first.mark_lost(error.message)

    def on_first_lease_change(self) -> None:
        """Wake the `watch` task if the command's main lease has been replaced by a new one.

        Call this after each renewal of the main lease.
        """
        if self.first.lease.id != self._first_lease_id:
            self._is_replaced.set()

    async def watch(self) -> None:
        """Periodically acquire or release the second lease to match the first, until this task is cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_S):
                    await self._is_replaced.wait()
            self._is_replaced.clear()
            with suppress(GarbageTruckError):  # the next check tries again
                await self._sync_with_first_lease()

    async def close(self) -> None:
        """Release the second lease, and close its session.

        Failures are ignored. The cluster then ends the lease by itself, either when the session's stream closes, or
        when it stops waiting for the silent holder.
        """
        has_answered = self.first.lease.lost.is_given_back or bool(self.first.loss)
        timeout_s = self.first.timeout_s if has_answered else CLOSE_IN_OUTAGE_S
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._close_session()

    async def _sync_with_first_lease(self) -> None:
        was_refused = self._session is None and self._first_lease_id == self.first.lease.id
        if was_refused:  # asking for the second lease again could use up quota that another command needs
            return
        has_second = await self._fetch_lease_state(self._lease_id) is LeaseState.ACTIVE
        first_id = self.first.lease.id
        # The first lease is read last, because an operator may release both leases between the two reads.
        first_state = await self._fetch_lease_state(first_id)
        if first_state is LeaseState.RELEASED:
            await self._close_session()
            self._first_lease_id = first_id
        elif has_second:
            self._first_lease_id = first_id
        elif first_state is LeaseState.ACTIVE and not self.first.loss:
            await self._acquire_or_warn()

    async def _fetch_lease_state(self, lease_id: str) -> LeaseState | None:
        """Fetch a lease's state. Return None if the id is empty, or if the cluster does not know the lease."""
        if lease_id:
            with suppress(LeaseNotFound):
                return (await self.first.truck.get_lease(lease_id)).state
        return None

    async def _acquire_or_warn(self) -> None:
        """Acquire the second lease, or print a warning. Raise only during an outage, or if the resource is gone."""
        first_id = self.first.lease.id
        self._lease_id = ""
        self._first_lease_id = ""
        try:
            problem = await self._acquire()
        except ResourceNotFound, ResourceBeingCleaned:
            raise
        except Refused as error:
            await self._close_session()
            self._first_lease_id = first_id
            problem = (
                f"a second lease would protect the resource during such an outage, but it was refused: {error.message}"
            )
        except GarbageTruckError as error:
            if is_outage(error):
                raise
            problem = (
                "a second lease would protect the resource during such an outage, but it is not granted yet:"
                f" {error.message}"
            )
        else:
            self._first_lease_id = first_id
        if problem and not self._has_warned:
            self._has_warned = True
            risk = f"{self.first.lease.resource} can be cleaned while the command runs"
            print_note(f"Warning: if this machine is cut off for the TTL and the grace, {risk}; {problem}")

    async def _acquire(self) -> str:
        """Acquire the second lease, retrying once in a new session if the old session has ended.

        Return "" if the cluster will delay the lease's expiry during a network outage (the silence wait). Otherwise
        return the reason why it will not.
        """
        try:
            return await self._acquire_in_session()
        except SessionEnded, SessionNotFound:  # the session ended before its heartbeat noticed
            await self._close_session()
            return await self._acquire_in_session()

    async def _acquire_in_session(self) -> str:
        truck = self.first.truck
        first = self.first.lease
        if self._session is not None and self._session.lost.is_set():
            await self._close_session()
        if self._session is None:
            self._session = await truck.session(holder=first.holder, ttl=first.ttl, resume=True)
        problem = await self._session.wait_for_stream(self.first.timeout_s)
        second = await truck.acquire(
            first.resource, session_id=self._session.id, labels=first.labels, existing=True, generation=first.generation
        )
        self._lease_id = second.id
        return problem

    async def _close_session(self) -> None:
        if self._lease_id:  # closing only the session would leave the resource live until the next expiry check
            with suppress(GarbageTruckError):
                await self.first.truck.release(self._lease_id)
            self._lease_id = ""
        if self._session is not None:
            with suppress(GarbageTruckError):  # the session was already lost, or will expire by itself
                await self._session.close()
            self._session = None
