"""`Session`, as programs see it: its properties, its calls, and how it opens and closes.

- Closing the session, or its client, first marks the open blocks as lost. Their cleanups wait for the rest of the TTL.
- The heartbeat runs on the client's thread. Leaving raises its failure.
- A forked child that leaves a `with` block releases nothing of its parent's.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial
from types import TracebackType
from typing import Literal, Self

from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.client.calls.leases import Leases, One, lease_id_of
from garbagetruck.client.connection.caller import Caller, Openable, hiding, on_client_thread
from garbagetruck.client.connection.failures import NO_ANSWER
from garbagetruck.client.connection.process import is_forked
from garbagetruck.client.errors import (
    GarbageTruckError,
    OutcomeUnknown,
    PermissionDenied,
    SessionEnded,
    SessionNotFound,
    Unauthenticated,
)
from garbagetruck.client.lease import Lease, Lost
from garbagetruck.client.logs import logger_of
from garbagetruck.client.records import NOTHING, CleanupArgument, Duration, LeaseRequest
from garbagetruck.client.records.translate import cleanups_of
from garbagetruck.client.session.heartbeat import keep_alive
from garbagetruck.client.session.holdings import Block, Holdings
from garbagetruck.client.session.registration import Registration
from garbagetruck.client.session.state import Phase, SessionState, Step
from garbagetruck.client.session.tracked_lease import Event, TrackedLease, Wish

REPEATED = (*NO_ANSWER, Unauthenticated, PermissionDenied, asyncio.CancelledError)
"""After these, a heartbeat repeats a release."""

logger = logger_of("session")


@hiding(
    "abandon",
    "beat_now",
    "block",
    "crash",
    "is_beating",
    "is_idle",
    "is_keeping",
    "note_ticket",
    "owe",
    "skip",
    "start",
    "wait_for_stream",
)
class Session(Openable):
    """A holder's heartbeat. `async with` opens it and closes it; in between it renews itself."""

    def __init__(self, caller: Caller, leases: Leases, *, holder: str, ttl: float, resume: bool = False) -> None:
        self._caller = caller
        self._leases = leases
        self._state = SessionState(caller.world.boottime_ns, ttl=ttl, resumes=resume)
        self._registration = Registration(caller, leases, self._state, holder=holder)
        self._holdings = Holdings(caller, self._registration, self._state)
        self._heartbeat: asyncio.Task[None] | None = None

    @override
    def __repr__(self) -> str:
        return f"<Session {self.id} of {self.holder!r}, {len(self.leases)} leases, {self._state.lost}>"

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
        return self._state.ttl

    @property
    def remaining(self) -> float:
        """What is left, in seconds, if no further heartbeat gets through."""
        return self._state.deadline.remaining_s

    @property
    def lost(self) -> Lost:
        """Set when the session is over without having been closed here. Every lease in it is lost then, too."""
        return self._state.lost

    @property
    def in_doubt(self) -> bool:
        """Whether its deadline has passed, and it waits for the cluster's word. Only with `resume`."""
        return self._state.lost.is_in_doubt

    @property
    def leases(self) -> tuple[Lease, ...]:
        """The leases that were acquired in it and not released yet."""
        leases = self._state.tracked.copy().values()
        return tuple(each.lease for each in leases if each.wish is not Wish.ABANDON)

    @on_client_thread
    async def registered_anew(self, after: int = 0) -> int:
        """Wait until the session was registered anew more than `after` times; return the count.

        That happens after a restore, and with `resume` after an expiry. By then the session's `id` may have changed,
        and each lease that the cluster had lost has a new `id` and `fencing_token`. Use the new token from now on.
        A lease that could not be acquired again is lost.
        """
        return await self._registration.registered_anew(after)

    @on_client_thread
    async def wait_for_stream(self, within_s: float) -> str:
        """Wait until a node has accepted its stream. Returns why it gets no silence wait, or "" if it does."""
        return await self._registration.stream.confirm(within_s)

    def note_ticket(self, ticket: str) -> None:
        """Let this ticket admit the session, if it has to be opened while the cluster has no room."""
        self._registration.ticket = ticket or self._registration.ticket

    # -- Leases --------------------------------------------------------------------------------------------------------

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
        unkeep: bool | Literal["all"] = False,
    ) -> Lease:
        """Take a lease that lives as long as the session does, or until `release`. Renews the session.

        Parameters and errors as `Truck.acquire`, and `SessionLost`. Release it through this session, which otherwise
        remembers it.

        If it raises or is cancelled, the session releases the lease that it may have made, and the cleanup waits one
        TTL. With a `request_id` that lease stays instead: repeat the call to get it.
        """
        asked = LeaseRequest(
            resource=resource,
            cleanup=cleanups_of(cleanup),
            grace=grace,
            labels=labels,
            existing=existing,
            unkeep=unkeep,
            request_id=request_id,
        )
        return await self._holdings.acquire(TrackedLease(asked), timeout)

    async def release(self, lease: One, *, keep_resource: bool = False, timeout: float | None = None) -> None:
        """Release a lease of this session. Errors as `Truck.release`.

        A heartbeat repeats a release without keep that got no answer, was cancelled, or lacked valid credentials.

        With `resume`, a keep waits for the cluster's answer through any outage, or for `timeout` if that is given. The
        session goes on sending a keep whose caller has stopped waiting.
        """
        if self._holdings.has_crashed:
            raise self._holdings.loss()
        tracked = self._state.tracked.get(lease_id_of(lease))
        if tracked is None:
            await self._leases.release(lease_id_of(lease), keep_resource=keep_resource, timeout=timeout)
            return
        try:
            await self._caller.connection.run(self._holdings.release(tracked, timeout, keep_resource=keep_resource))
        except REPEATED:  # here, because a cancellation may come before the call has begun
            if not keep_resource:
                tracked.note(Event.RELEASE_LEFT)
            raise

    def lease(
        self,
        resource: str,
        *,
        cleanup: CleanupArgument = None,
        grace: Duration | None = None,
        labels: Mapping[str, str] = NOTHING,
        keep_resource: bool = False,
        existing: bool = False,
        unkeep: bool | Literal["all"] = False,
    ) -> AbstractAsyncContextManager[Lease]:
        """Hold a lease while the body runs, and release it after. Heartbeats go on until then, even if it is lost.

        `keep_resource` makes the resource permanent if the body succeeds and the lease is not lost. Unless the body
        failed, leaving raises `LeaseLost` for a lost lease, and the errors of `release`. A heartbeat retries a failed
        release, and with `resume` an outage is then no error. After a failed keep, the lease is instead held until you
        `release` it or the session ends.
        """
        asked = LeaseRequest(
            resource=resource,
            cleanup=cleanups_of(cleanup),
            grace=grace,
            labels=labels,
            existing=existing,
            unkeep=unkeep,
        )
        return Block(self._caller, self._holdings, asked, keep_resource=keep_resource)

    def block(self, asked: LeaseRequest) -> Block:
        """As `lease`, for the blocks of temporary things."""
        block = Block(self._caller, self._holdings, asked, keep_resource=False)
        block.note_admitted()
        return block

    def owe(self, call: Callable[[float], Awaitable[object]]) -> None:
        """Have heartbeats repeat a call until it succeeds. It takes its timeout."""
        self._registration.owed.append(call)
        self._state.hurry()

    @property
    def is_idle(self) -> bool:
        return not (self._state.tracked or self._registration.owed or self._holdings.is_acquiring)

    @property
    def is_keeping(self) -> bool:
        """Whether a keep still has to reach the cluster."""
        return any(each.wish is Wish.KEEP for each in self._state.tracked.copy().values())

    def abandon(self, lease: Lease) -> None:
        """For the synchronous client: its caller was interrupted before it got this lease."""
        if (tracked := self._state.tracked.get(lease.id)) is not None:
            self._holdings.abandon(tracked)

    # -- Opening and closing -------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        self._caller.connection.outage.admit()
        return await self.start()

    async def start(self) -> Self:
        """Open it even if the cluster is known to be down. A keep may need a session for its copy."""
        assert self._heartbeat is None, "a session is entered once"
        try:
            await self._open()
        except asyncio.CancelledError:
            await self._stop()  # the client's thread may have started the heartbeat just before
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if is_forked() or self._holdings.has_crashed:
            return
        if await self._caller.connection.sends_exit(lambda given: self.__aexit__(kind, given, traceback), error):
            return
        try:
            if self._caller.connection.is_open:
                await self._close()
        except GarbageTruckError as failure:
            if error is None:
                raise
            # What went wrong in the body matters more. The session ends by itself, at the latest after its TTL.
            error.add_note(f"session {self.id} could not be closed: {failure.message}")
        if error is None and self._state.lost.is_set():
            raise self._holdings.loss()

    @on_client_thread
    async def _open(self) -> None:
        self._registration.holder = self.holder or await self._caller.default_holder(None)
        await self._registration.open()
        closers = self._caller.connection.closers
        closers.add(self._disconnect)
        beating = keep_alive(self._state, self._registration, self._caller.world.random)
        self._heartbeat = asyncio.create_task(beating, name=f"heartbeat of session {self.id}")
        self._heartbeat.add_done_callback(lambda _: closers.discard(self._disconnect))
        self._caller.connection.observer.session_opened(self)

    @on_client_thread
    async def _close(self) -> None:
        self._state.take(Step.CLOSE_BEGINS)
        try:
            await self._finish_and_close()
        finally:
            self._state.take(Step.CLOSE_ENDS)

    async def _finish_and_close(self) -> None:
        is_lost = self._state.check_loss()
        is_acquiring = self._holdings.is_acquiring
        self._state.lost.give_back()
        for tracked in self._state.tracked.values():
            if tracked.leaving or tracked.wish is Wish.KEEP:
                continue  # its caller learns the outcome
            if tracked.in_block:
                tracked.lease.lost.set("its session was closed")
            else:
                tracked.lease.lost.give_back()
        with self._caller.connection.staying_open():
            try:
                await self._holdings.finish_keeps()
            finally:
                await self._stop()
            try:
                if not is_lost:
                    close = partial(self._registration.close, self._caller.timeout_s, is_busy=is_acquiring)
                    await self._caller.connection.postponed.send(close)
            except NO_ANSWER as error:
                if not self._state.resumes:
                    raise
                logger.warning("session %s could not be closed, and will expire: %s", self.id, error.message)

    async def _disconnect(self) -> None:
        """The client is closing under this session, which is left to expire."""
        self._state.lose("its client was closed")
        try:
            await self._holdings.finish_keeps()
        except OutcomeUnknown as error:
            logger.warning("%s", error.message)
        finally:
            await self._stop()

    @on_client_thread
    async def _stop(self) -> None:
        self._state.take(Step.HEARTBEAT_STOPS)
        heartbeat = self._heartbeat
        if heartbeat is None:
            return
        heartbeat.cancel()
        await self._holdings.stop()
        await asyncio.wait([heartbeat])
        await self._registration.stream.close()  # a heartbeat that is cancelled at once never begins
        if not heartbeat.cancelled() and (failure := heartbeat.exception()) is not None:
            raise failure

    # -- Driving the heartbeat from outside ----------------------------------------------------------------------------

    @property
    def is_beating(self) -> bool:
        """Whether its heartbeat goes on, or its close is under way."""
        phase = self._state.phase
        return phase in (Phase.FINISHING, Phase.CLOSING) or (phase is Phase.OPEN and self._state.needs_heartbeat())

    def skip(self, duration_ms: int) -> None:
        """Let time pass without a heartbeat, as in an outage."""
        self._state.deadline.until_ns -= duration_ms * NS_PER_MS

    async def beat_now(self, within_s: float) -> None:
        """Do what the next heartbeat would do, and wait for the keeps that are being sent again."""
        try:
            if self._state.phase is Phase.OPEN and self._state.needs_heartbeat():
                await self._registration.renew(within_s)
                await self._holdings.wait_for_keeps(within_s)
        except (SessionEnded, SessionNotFound) as error:
            self._state.lose(error.message)
            await self._stop()

    async def crash(self, reason: str = "its holder has crashed") -> None:
        """Send nothing more, as if the process had been killed."""
        self._state.take(Step.CRASH)
        self._state.lose(reason)
        await self._stop()
