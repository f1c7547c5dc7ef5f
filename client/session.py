"""A session that renews itself: one heartbeat for any number of leases, across node failures and restores.

- The session is lost only when the cluster says that it has ended, or when its TTL passes on the local clock without an
  acknowledged renewal. Until then the heartbeat tries every endpoint.
- When the session is lost, so is every lease in it.
- The heartbeat runs on the client's thread from entering to leaving. Leaving raises its failure.
- A forked child that leaves a `with` block releases nothing of its parent's.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from types import TracebackType
from typing import Self

from typing_extensions import override

from garbagetruck.client.caller import Caller, Openable, on_client_thread
from garbagetruck.client.connection import CallBackoff
from garbagetruck.client.errors import GarbageTruckError, SessionEnded, SessionLost, SessionNotFound
from garbagetruck.client.lease import CLOCK_CHECK_S_MAX, NO_HEARTBEAT, Lease, Lost
from garbagetruck.client.leases import Leases, One, lease_id_of
from garbagetruck.client.portal import is_forked
from garbagetruck.client.records import NOTHING, CleanupArgument, Duration, LeaseRequest
from garbagetruck.client.registration import Registration
from garbagetruck.client.translate import cleanups_of

BEAT_SHARE_MIN = 0.28
BEAT_SHARE_MAX = 1 / 3
"""Heartbeats are a random share of the TTL apart, between these two. That leaves time for two more tries."""

logger = logging.getLogger(__name__)


class Session(Openable):
    """A holder's heartbeat. `async with` opens it and closes it; in between it renews itself."""

    def __init__(self, caller: Caller, leases: Leases, *, holder: str, ttl: float, resume: bool = False) -> None:
        self._caller = caller
        self._ttl = ttl
        self._resume = resume
        self._registration = Registration(caller, leases, holder=holder, ttl=ttl)
        self._lost = Lost(self._registration.deadline, NO_HEARTBEAT)
        self._heartbeat: asyncio.Task[None] | None = None

    @override
    def __repr__(self) -> str:
        return f"<Session {self.id} of {self.holder!r}, {len(self.leases)} leases, {self._lost}>"

    async def __aenter__(self) -> Self:
        assert self._heartbeat is None, "a session is entered once"
        try:
            await self._open()
        except asyncio.CancelledError:
            await self._stop_heartbeat()  # the client's thread may have started it just before
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if not is_forked():
            await self._close(error)

    @on_client_thread
    async def _open(self) -> None:
        self._registration.holder = self.holder or await self._caller.default_holder(None)
        await self._registration.open()
        self._heartbeat = asyncio.create_task(self._keep_alive(), name=f"heartbeat of session {self.id}")

    @on_client_thread
    async def _close(self, error: BaseException | None) -> None:
        lost = self._lost.is_set()
        self._lost.give_back()
        for member in self._registration.members.values():
            member.lease.lost.give_back()
        try:
            if not lost:
                await self._registration.close(self._caller.timeout_s)
            elif error is None:
                raise self._loss()
        except GarbageTruckError as failure:
            if error is None:
                raise
            # What went wrong in the body matters more. The session ends by itself, at the latest after its TTL.
            error.add_note(f"session {self.id} could not be closed: {failure.message}")
        finally:
            await self._stop_heartbeat()

    @property
    def id(self) -> str:
        """Unguessable. It is empty before entering, and changes when the session is registered anew."""
        return self._registration.session_id

    @property
    def holder(self) -> str:
        """The holder of the session and of every lease in it."""
        return self._registration.holder

    @property
    def ttl(self) -> float:
        """How long it lives without a heartbeat, in seconds."""
        return self._ttl

    @property
    def remaining(self) -> float:
        """What is left, in seconds, if no further heartbeat gets through."""
        return self._registration.deadline.remaining_s

    @property
    def lost(self) -> Lost:
        """Set when the session is over without having been closed here. Every lease in it is lost then, too."""
        return self._lost

    @property
    def in_doubt(self) -> bool:
        """Whether its deadline has passed, and it waits for the cluster's word. Only with `resume`."""
        return False

    @property
    def leases(self) -> tuple[Lease, ...]:
        """The leases that were acquired in it and not released yet."""
        return tuple(member.lease for member in self._registration.members.copy().values())

    @on_client_thread
    async def registered_anew(self, after: int = 0) -> int:
        """Wait until restores have had the session registered anew more than `after` times; return the count.

        By then the session's `id` may have changed, and each lease that the cluster had lost has a new `id` and
        `fencing_token`. Use the new token from now on. A lease that could not be acquired again is lost.
        """
        return await self._registration.registered_anew(after)

    @on_client_thread
    async def acquire(
        self,
        resource: str,
        *,
        cleanup: CleanupArgument = None,
        grace: Duration | None = None,
        labels: Mapping[str, str] = NOTHING,
        request_id: str = "",
        timeout: float | None = None,
        existing: bool = False,
        unkeep: bool = False,
    ) -> Lease:
        """Take a lease that lives as long as the session does, or until `release`. Renews the session.

        Parameters and errors as `Truck.acquire`, and `SessionLost`. Release it through this session, which otherwise
        remembers it.

        An acquire that was cancelled, or has an unknown outcome, may leave a lease in the session until it closes. Pass
        a `request_id`, and repeat the call with it to get that lease.
        """
        asked = LeaseRequest(
            resource=resource,
            cleanup=cleanups_of(cleanup),
            grace=grace,
            labels=labels,
            existing=existing,
            unkeep=unkeep,
        )
        with self._registration.changing():
            lease = await self._registration.acquire(asked, request_id, timeout, self._caller.within_s(timeout))
        if self._lost.is_set():  # the cluster may still know the session, but no heartbeat would keep this lease
            lease.lost.set(f"its session is lost: {self._lost.reason}")
            raise self._loss()
        return lease

    @on_client_thread
    async def release(self, lease: One, *, keep_resource: bool = False, timeout: float | None = None) -> None:
        """Release a lease of this session. Errors as `Truck.release`."""
        with self._registration.changing():
            await self._registration.release(
                lease_id_of(lease), timeout, self._caller.within_s(timeout), keep_resource=keep_resource
            )

    def lease(
        self,
        resource: str,
        *,
        cleanup: CleanupArgument = None,
        grace: Duration | None = None,
        labels: Mapping[str, str] = NOTHING,
        keep_resource: bool = False,
        existing: bool = False,
        unkeep: bool = False,
    ) -> AbstractAsyncContextManager[Lease]:
        """Hold a lease while the body runs, and release it after.

        `keep_resource` makes the resource permanent if the body succeeds. Unless the body failed, leaving raises
        `LeaseLost` for a lost lease, and the errors of `Truck.release`. A heartbeat retries a failed release. If the
        resource was to be kept, the lease is instead held until you `release` it or the session ends.
        """
        return self._hold(
            resource, cleanup, grace, labels, keep_resource=keep_resource, existing=existing, unkeep=unkeep
        )

    @asynccontextmanager
    async def _hold(
        self,
        resource: str,
        cleanup: CleanupArgument,
        grace: Duration | None,
        labels: Mapping[str, str],
        *,
        keep_resource: bool,
        existing: bool,
        unkeep: bool,
    ) -> AsyncIterator[Lease]:
        taken: list[Lease] = []

        async def take() -> None:
            taken.append(
                await self.acquire(
                    resource, cleanup=cleanup, grace=grace, labels=labels, existing=existing, unkeep=unkeep
                )
            )

        try:
            await self._caller.connection.run(take())  # a cancellation may arrive after `take` has succeeded
            yield taken[0]
        except BaseException as error:
            if taken and not is_forked():
                await self._release_after_failure(taken[0], error)
            raise
        if not is_forked():
            await self._release_after_success(taken[0], keep_resource=keep_resource)

    @on_client_thread
    async def _release_after_failure(self, lease: Lease, error: BaseException) -> None:
        try:
            if not lease.lost.is_set():
                await self.release(lease)
        except GarbageTruckError as failure:
            error.add_note(f"the lease on {lease.resource!r} could not be released: {failure.message}")
        finally:
            self._registration.release_later(lease)

    @on_client_thread
    async def _release_after_success(self, lease: Lease, *, keep_resource: bool) -> None:
        if lease.lost.is_set():
            raise lease.loss()
        try:
            await self.release(lease, keep_resource=keep_resource)
        finally:
            if not keep_resource:  # otherwise the lease protects the resource until the caller decides
                self._registration.release_later(lease)

    async def _keep_alive(self) -> None:
        try:
            while not self._lost.is_set():
                await self._pause()
                if not await self._beat():
                    break  # a closing session can end without being marked lost
        finally:
            # This also runs after a bug: holders must learn that nothing renews their leases.
            if not self._lost.is_set():
                self._lost.set("its heartbeat has stopped")
            for member in self._registration.members.values():
                member.lease.lost.set(f"its session is lost: {self._lost.reason}")

    async def _pause(self) -> None:
        """Sleep until the next heartbeat is due."""
        share = self._caller.world.random.uniform(BEAT_SHARE_MIN, BEAT_SHARE_MAX)
        due_s = self._ttl * (1 - share)
        early_s = self._registration.heartbeat_deadline.remaining_s - due_s
        while early_s > 0:
            await asyncio.sleep(min(early_s, CLOCK_CHECK_S_MAX))
            early_s = self._registration.heartbeat_deadline.remaining_s - due_s

    async def _beat(self) -> bool:
        """Retry the renewal until it succeeds (True) or the session is over (False)."""
        backoff = CallBackoff(self._caller.world.random)
        while not self._lost.is_set() and self.remaining > 0:
            try:
                await self._registration.renew(self.remaining)
            except (SessionEnded, SessionNotFound) as error:
                self._lost.set(error.message)
                return False
            except GarbageTruckError as error:
                logger.warning("session %s: heartbeat failed: %s", self.id, error.message)
                delay_s = backoff.next_delay_s(error.retry_after_s)
                await asyncio.sleep(min(delay_s, self.remaining))
            else:
                return True
        return False

    @on_client_thread
    async def _stop_heartbeat(self) -> None:
        heartbeat = self._heartbeat
        if heartbeat is None:
            return
        heartbeat.cancel()
        await asyncio.wait([heartbeat])
        if not heartbeat.cancelled() and (failure := heartbeat.exception()) is not None:
            raise failure

    def _loss(self) -> SessionLost:
        text = f"session {self.id} is lost: {self._lost.reason}"
        return SessionLost(text, metadata={"session_id": self.id})
