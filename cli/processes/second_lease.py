"""The second lease of `garbagetruck lease exec --resume`, which gives its resource the silence wait (I18).

The command's own lease has no session, so it expires when this machine is cut off. The cluster waits only for a
session that has had a stream. So the same holder takes a second lease in such a session, with the same TTL.

- It is taken only while the first lease is active, for the same generation, and without a cleanup or a grace.
- The session does not track it, because a session would create the resource again after a restore.
- It ends after the first lease, or soon after somebody has released that one.
- If the cluster does not permit it, the command runs without it, and there is one warning.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass, field

from garbagetruck.cli.output.render import note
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
"""How often both leases are read. The first one's next renewal may be hours away."""
CLOSE_IN_OUTAGE_S = 1.0
"""The timeout for ending the second lease if the release of the first lease has just failed."""

for _logger in (heartbeat.logger, registration.logger, stream.logger):
    _logger.addHandler(logging.NullHandler())  # `Holding` reports an outage, and its user has asked for no session


@dataclass
class SecondLease:
    """Call `start`, run `watch` while the command runs, and call `close` after the first lease is released."""

    first: Holding
    _session: Session | None = None
    _lease_id: str = ""
    _beside_id: str = ""
    """The first lease for which the cluster has last granted or refused a second one."""
    _has_warned: bool = False
    _is_replaced: asyncio.Event = field(default_factory=asyncio.Event)

    async def start(self) -> None:
        """Take the lease, or warn. Raises during an outage, because this machine may be cut off already."""
        if self.first.lease.state is not LeaseState.ACTIVE:  # a repeated --request-id names a lease that has ended
            return
        try:
            await self._take()
        except (ResourceNotFound, ResourceBeingCleaned) as error:
            self.first.lose(error.message)

    def note_renewal(self) -> None:
        """Call it after each renewal of the first lease, which may have been replaced."""
        if self.first.lease.id != self._beside_id:
            self._is_replaced.set()

    async def watch(self) -> None:
        """Keep the second lease in step with the first, until this is cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_S):
                    await self._is_replaced.wait()
            self._is_replaced.clear()
            with suppress(GarbageTruckError):  # the next check tries again
                await self._check()

    async def close(self) -> None:
        """Release the lease, and close its session. If that fails, the cluster sees the stream end, or waits."""
        has_answered = self.first.lease.lost.is_given_back or bool(self.first.loss)
        with suppress(TimeoutError):
            async with asyncio.timeout(self.first.timeout_s if has_answered else CLOSE_IN_OUTAGE_S):
                await self._close_session()

    async def _check(self) -> None:
        was_refused = self._session is None and self._beside_id == self.first.lease.id
        if was_refused:  # a retry would take the quota's next free place from another command
            return
        has_second = await self._state_of(self._lease_id) is LeaseState.ACTIVE
        first_id = self.first.lease.id
        first_state = await self._state_of(first_id)  # last, because an operator may release both at once
        if first_state is LeaseState.RELEASED:
            await self._close_session()
            self._beside_id = first_id
        elif has_second:
            self._beside_id = first_id
        elif first_state is LeaseState.ACTIVE and not self.first.loss:
            await self._take()

    async def _state_of(self, lease_id: str) -> LeaseState | None:
        """The lease's state, or None if the cluster does not know it."""
        if lease_id:
            with suppress(LeaseNotFound):
                return (await self.first.truck.get_lease(lease_id)).state
        return None

    async def _take(self) -> None:
        """Take the lease, or warn. Raises only during an outage, and if the resource is gone."""
        first_id = self.first.lease.id
        self._lease_id = self._beside_id = ""
        try:
            problem = await self._acquire()
        except (ResourceNotFound, ResourceBeingCleaned):
            raise
        except Refused as error:
            await self._close_session()
            self._beside_id = first_id
            problem = f"a second lease, which prevents that, was refused: {error.message}"
        except GarbageTruckError as error:
            if is_outage(error):
                raise
            problem = f"a second lease, which prevents that, is not granted yet: {error.message}"
        else:
            self._beside_id = first_id
        if problem and not self._has_warned:
            self._has_warned = True
            risk = f"{self.first.lease.resource} can be cleaned while the command runs"
            note(f"Warning: if this machine is cut off for the TTL and the grace, {risk}; {problem}")

    async def _acquire(self) -> str:
        """Acquire the lease. Returns why the cluster will not wait for it, or "" if it will."""
        try:
            return await self._acquire_in_session()
        except (SessionEnded, SessionNotFound):  # its heartbeat has not noticed that yet
            await self._close_session()
            return await self._acquire_in_session()

    async def _acquire_in_session(self) -> str:
        truck = self.first.truck
        first = self.first.lease
        if not first.generation:
            return stream.TOO_OLD
        if self._session is not None and self._session.lost.is_set():
            await self._close_session()
        if self._session is None:
            self._session = await truck.session(holder=first.holder, ttl=first.ttl, resume=True)
        problem = await self._session.wait_for_stream(self.first.timeout_s)
        if problem == stream.TOO_OLD:
            await self._close_session()
            return problem
        second = await truck.acquire(
            first.resource, session_id=self._session.id, labels=first.labels, existing=True, generation=first.generation
        )
        self._lease_id = second.id
        return problem

    async def _close_session(self) -> None:
        if self._lease_id:  # the close alone would leave the resource live until the next sweep
            with suppress(GarbageTruckError):
                await self.first.truck.release(self._lease_id)
            self._lease_id = ""
        if self._session is not None:
            with suppress(GarbageTruckError):  # it was lost, or it expires
                await self._session.close()
            self._session = None
