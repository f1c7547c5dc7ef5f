"""The public `Session` class: its properties and calls, and how it opens and closes.

- When the session or its client is closed, the leases of any `with` blocks that are still running are first marked as
  lost. The cleanups of those resources wait for the rest of the TTL.
- The heartbeat runs on the client's thread. If it fails unexpectedly, leaving the session raises that error.
- A forked child that leaves a `with` block does not release its parent's leases.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial
from types import TracebackType
from typing import Literal, Self, override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.client.calls.leases import Leases, One, lease_id_of
from garbagetruck.client.connection.caller import Caller, Openable, hide_attributes, on_client_thread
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
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.records.leases import NOTHING, CleanupArgument, Duration, LeaseRequest
from garbagetruck.client.records.translate import parse_cleanup_argument
from garbagetruck.client.session.heartbeat import keep_alive
from garbagetruck.client.session.holdings import Block, Holdings
from garbagetruck.client.session.registration import Registration
from garbagetruck.client.session.state import Phase, SessionState, Step
from garbagetruck.client.session.tracked_lease import Event, TrackedLease, Wish

RETRIED_RELEASE_ERRORS = (*NO_ANSWER, Unauthenticated, PermissionDenied, asyncio.CancelledError)
"""The errors after which a heartbeat retries a failed release."""

logger = get_client_logger("session")


@hide_attributes(
    "abandon",
    "beat_now",
    "block",
    "crash",
    "has_unsent_calls",
    "holds",
    "is_beating",
    "is_idle",
    "is_keeping",
    "note_ticket",
    "owe",
    "pause",
    "skip",
    "start",
    "unpause",
)
class Session(Openable):
    """A group of leases that the client keeps alive with one heartbeat in the background.

    Create a session with `Truck.session`. Entering it with `async with` opens it, and leaving closes it and releases
    its leases. If the program dies instead, the leases expire and their resources are cleaned.

    Example:
        async with truck.session(ttl="10s") as session:
            async with session.lease("uploads/42", cleanup="file:path=42.jpg"):
                await resize("42.jpg")

    Raises:
        SessionLost: On leaving, if the session was lost and the body raised no error. Entering raises the same errors
            as `Sessions.open`.
    """

    def __init__(self, caller: Caller, leases: Leases, *, holder: str, ttl: float, resume: bool) -> None:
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
        """The session's unguessable id.

        It is "" before the session is opened, and may change (see `registered_anew`).
        """
        return self._registration.session_id

    @property
    def holder(self) -> str:
        """The name of the holder of the session and of all its leases."""
        return self._registration.holder

    @property
    def ttl(self) -> float:
        """The number of seconds for which the session stays alive without a heartbeat."""
        return self._state.ttl

    @property
    def remaining(self) -> float:
        """The number of seconds until the session expires if no further heartbeat succeeds."""
        return self._state.deadline.remaining_s

    @property
    def lost(self) -> Lost:
        """An awaitable flag that is set if the session ends without being closed here. All its leases are then lost."""
        return self._state.lost

    @property
    def in_doubt(self) -> bool:
        """True if the session's deadline has passed, and the cluster has not yet confirmed whether it is alive.

        A session with `resume=False` is lost at its deadline instead.
        """
        return self._state.lost.is_in_doubt

    @property
    def leases(self) -> tuple[Lease, ...]:
        """The leases that were acquired in this session and have not been released."""
        leases = self._state.tracked.copy().values()
        return tuple(each.lease for each in leases if each.wish is not Wish.ABANDON)

    @on_client_thread
    async def registered_anew(self, after: int = 0) -> int:
        """Wait until the client has had to register the session or its leases with the cluster again.

        This happens after the cluster was restored from a backup and, with `resume`, after the session expired. The
        session's `id` may then have changed, and each lease that the cluster had lost has a new `id` and
        `fencing_token`. Use the new token from then on. A lease that could not be acquired again is lost.

        Args:
            after: Wait until this has happened more than `after` times. Pass the previous result to wait for the next
                time.

        Returns:
            How many times this has happened so far.
        """
        return await self._registration.registered_anew(after)

    def note_ticket(self, ticket: str) -> None:
        """Remember a ticket from `hand_over`, to be sent when the session is opened. For internal use.

        With a valid ticket, the cluster opens the session even if a quota is exhausted or an alarm is raised.
        """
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
        """Acquire a lease that lasts until you release it or the session ends. This also renews the session.

        Release the lease with this session's `release`, because the session otherwise keeps tracking it. If this call
        fails or is cancelled, the session releases any lease that the call created, and the cleanup waits for one TTL.

        Args:
            resource: The name of the resource.
            cleanup: What to delete after the resource's last lease has ended: one cleanup, or up to eight that run in
                order.
            grace: The delay between the end of the last lease and the cleanup. None leaves it to the resource or its
                namespace.
            labels: Key-value pairs to store with the lease.
            request_id: An idempotency key. With a key, the lease of a failed or cancelled call is not released, and
                repeating the call returns that lease.
            timeout: The timeout in seconds, retries included. None uses the client's default.
            existing: Fail unless the resource already exists or was kept.
            unkeep: Make targets that were kept temporary again. See `Truck.acquire`.

        Returns:
            The new lease.

        Raises:
            SessionLost: The session is lost.
            SessionEnded: The session was closed.
            GarbageTruckError: Any other error of `Truck.acquire`.
        """
        asked = LeaseRequest(
            resource=resource,
            cleanup=parse_cleanup_argument(cleanup),
            grace=grace,
            labels=labels,
            existing=existing,
            unkeep=unkeep,
            request_id=request_id,
        )
        return await self._holdings.acquire(TrackedLease(asked), timeout)

    async def release(self, lease: One, *, keep_resource: bool = False, timeout: float | None = None) -> None:
        """Release a lease of this session.

        If a release without `keep_resource` gets no answer, is cancelled, or lacks valid credentials, the session
        retries it in the background. The session also keeps sending a keep whose caller has stopped waiting.

        Args:
            lease: The lease, or its id.
            keep_resource: Make the resource permanent, so that it is not cleaned.
            timeout: The timeout in seconds. None uses the client's default, except for a keep in a session with
                `resume`, which then waits through any outage.

        Raises:
            LeaseEnded: The lease had already expired.
            LeaseNotFound: The cluster does not know the lease.
            Unavailable: The cluster did not answer in time, and nothing was changed.
            OutcomeUnknown: The request was sent but not answered in time, so it may have been applied.
        """
        if self._holdings.has_crashed:
            raise self._holdings.build_session_lost_error()
        tracked = self._state.tracked.get(lease_id_of(lease))
        if tracked is None:
            await self._leases.release(lease_id_of(lease), keep_resource=keep_resource, timeout=timeout)
            return
        try:
            await self._caller.connection.run(self._holdings.release(tracked, timeout, keep_resource=keep_resource))
        except RETRIED_RELEASE_ERRORS:
            # Hand the release to the heartbeat here, because a cancellation may precede `Holdings.release`.
            if not keep_resource:
                tracked.apply_event(Event.RELEASE_DELEGATED)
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
        """Return a context manager that holds a lease while its body runs, and releases the lease afterwards.

        Heartbeats continue until the body ends, even if the lease is lost. If the release fails, the session retries it
        in the background, and with `resume` an outage is then not an error. If a keep fails, the lease stays held until
        you `release` it or the session ends, unless the keep was refused because the resource is being erased.

        Example:
            async with session.lease("uploads/42", cleanup="file:path=42.jpg") as lease:
                await resize("42.jpg")

        Args:
            resource: The name of the resource.
            cleanup: What to delete after the resource's last lease has ended: one cleanup, or up to eight that run in
                order.
            grace: The delay between the end of the last lease and the cleanup. None leaves it to the resource or its
                namespace.
            labels: Key-value pairs to store with the lease.
            keep_resource: Make the resource permanent if the body succeeds and the lease is not lost. A target that
                was there before the block becomes permanent at once, so that a failure deletes only what is new.
            existing: Fail unless the resource already exists or was kept.
            unkeep: Make targets that were kept temporary again. See `Truck.acquire`.

        Raises:
            LeaseLost: The lease was lost. Leaving the block raises this only if the body succeeded.
            GarbageTruckError: On entering, an error of `acquire`. On leaving after a successful body, an error of
                `release`.
        """
        asked = LeaseRequest(
            resource=resource,
            cleanup=parse_cleanup_argument(cleanup),
            grace=grace,
            labels=labels,
            existing=existing,
            unkeep=unkeep,
            keeps_on_success=keep_resource,
        )
        return Block(self._caller, self._holdings, asked, keep_resource=keep_resource)

    def block(self, asked: LeaseRequest) -> Block:
        """Return a context manager like that of `lease`, for a request with internal fields. For internal use."""
        block = Block(self._caller, self._holdings, asked, keep_resource=False)
        block.skip_fail_fast_check()
        return block

    def holds(self, lease_id: str) -> bool:
        """Return True if the session tracks this lease. For internal use."""
        return lease_id in self._state.tracked

    def owe(self, call: Callable[[float], Awaitable[object]]) -> None:
        """Queue a call that heartbeats retry until it succeeds.

        The call takes a timeout in seconds. For internal use.
        """
        self._registration.owed.append(call)
        self._state.request_heartbeat()

    @property
    def is_idle(self) -> bool:
        """True if the session has no leases in use, no acquires in flight and no queued calls. For internal use."""
        is_in_use = any(each.wish is not Wish.RELEASE for each in self._state.tracked.copy().values())
        return not (is_in_use or self._registration.owed or self._holdings.is_acquiring)

    @property
    def is_keeping(self) -> bool:
        """True if the session is still retrying a request that makes a resource permanent. For internal use."""
        return any(each.wish is Wish.KEEP for each in self._state.tracked.copy().values())

    def abandon(self, lease: Lease) -> None:
        """Have a later heartbeat release this lease. For internal use.

        This is for a lease that a synchronous caller never received, because the caller was interrupted.
        """
        if (tracked := self._state.tracked.get(lease.id)) is not None:
            self._holdings.abandon(tracked)

    # -- Opening and closing -------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        self._caller.connection.outage.raise_if_down()
        return await self.start()

    async def start(self) -> Self:
        """Open the session even during a known outage, by skipping the `fail_fast` check. For internal use.

        This is for `keep_as`, which needs a session to copy a file even if the cluster is known to be down.
        """
        assert self._heartbeat is None, "a session must not be entered twice"
        try:
            await self._open()
        except asyncio.CancelledError:
            await self._stop_heartbeat()  # The client's thread may have just started the heartbeat.
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if is_forked() or self._holdings.has_crashed:
            return
        if await self._caller.connection.try_exit_in_background(
            lambda given: self.__aexit__(kind, given, traceback), error
        ):
            return
        try:
            if self._caller.connection.is_open:
                await self._close()
        except GarbageTruckError as failure:
            if error is None:
                raise
            # The exception from the `with` body takes precedence over a failure to close. The session will expire by
            # itself.
            error.add_note(f"session {self.id} could not be closed: {failure.message}")
        if error is None and self._state.lost.is_set():
            raise self._holdings.build_session_lost_error()

    @on_client_thread
    async def _open(self) -> None:
        self._registration.holder = self.holder or await self._caller.default_holder(None)
        await self._registration.open()
        if self._state.resumes:
            self._leases.resuming.add(self)
        self._start_heartbeat()

    def _start_heartbeat(self) -> None:
        closers = self._caller.connection.closers
        closers.add(self._on_client_closing)
        beating = keep_alive(self._state, self._registration, self._caller.world.random)
        self._heartbeat = asyncio.create_task(beating, name=f"heartbeat of session {self.id}")
        self._heartbeat.add_done_callback(lambda _: closers.discard(self._on_client_closing))
        self._caller.connection.observer.on_session_opened(self)

    @on_client_thread
    async def _close(self) -> None:
        self._state.advance_phase(Step.CLOSE_BEGINS)
        try:
            await self._finish_keeps_and_close()
        finally:
            self._state.advance_phase(Step.CLOSE_ENDS)

    async def _finish_keeps_and_close(self) -> None:
        """Wait for the pending keeps, stop the heartbeat, and close the session on the cluster unless it is lost."""
        is_lost = self._state.detect_session_loss()
        is_acquiring = self._holdings.is_acquiring
        self._state.lost.give_back()
        for tracked in self._state.tracked.values():
            if tracked.leaving or tracked.wish is Wish.KEEP:
                continue  # The pending release or keep reports the outcome to its caller.
            if tracked.in_block:
                tracked.lease.lost.set("its session was closed")
            else:
                tracked.lease.lost.give_back()
        with self._caller.connection.delaying_close():
            try:
                await self._holdings.wait_for_keeps_or_raise()
            finally:
                await self._stop_heartbeat()
            try:
                if not is_lost:
                    close = partial(self._registration.close, self._caller.timeout_s, is_busy=is_acquiring)
                    await self._caller.connection.postponed.send(close)
            except NO_ANSWER as error:
                if not self._state.resumes:
                    raise
                logger.warning("session %s could not be closed, and will expire: %s", self.id, error.message)

    async def _on_client_closing(self) -> None:
        """Mark the session as lost and stop its heartbeat, because its client is closing. The session then expires."""
        self._state.mark_lost("its client was closed")
        try:
            await self._holdings.wait_for_keeps_or_raise()
        except OutcomeUnknown as error:
            logger.warning("%s", error.message)
        finally:
            await self._stop_heartbeat()

    @on_client_thread
    async def _stop_heartbeat(self) -> None:
        """Stop the heartbeat, the pending calls and the stream. If the heartbeat had crashed, raise its error."""
        self._state.advance_phase(Step.HEARTBEAT_STOPS)
        heartbeat = self._heartbeat
        if heartbeat is None:
            return
        heartbeat.cancel()
        await self._holdings.cancel_pending()
        await asyncio.wait([heartbeat])
        # The heartbeat normally closes the stream, but not if it was cancelled before it started.
        await self._registration.stream.close()
        if not heartbeat.cancelled() and (failure := heartbeat.exception()) is not None:
            raise failure

    # -- Forks ---------------------------------------------------------------------------------------------------------

    @property
    def has_unsent_calls(self) -> bool:
        """True if the session is retrying a keep, a release or another call in the background. For internal use."""
        has_wishes = any(each.wish is not Wish.HOLD for each in self._state.tracked.copy().values())
        has_calls = has_wishes or self._holdings.is_acquiring or self._registration.has_unsent_calls
        return has_calls and self._state.phase is Phase.OPEN

    async def pause(self) -> None:
        """Stop all calls, but remember what is left to send, so that the client can close. For internal use."""
        self._state.advance_phase(Step.PAUSE)
        being_kept = [each for each in self._state.tracked.values() if each.wish is Wish.KEEP]
        await self._stop_heartbeat()
        for tracked in being_kept:
            tracked.apply_event(Event.KEEP_DELEGATED)
        self._heartbeat = None  # A cancelled task keeps its traceback, which would keep gRPC's threads running.
        self._registration.leave_event_loop()

    def unpause(self) -> None:
        """Go on after `pause`, on the thread of the reopened client. For internal use."""
        if self._state.phase is not Phase.PAUSED:
            return
        self._state.advance_phase(Step.UNPAUSE)
        self._state.request_heartbeat()
        self._start_heartbeat()
        self._registration.stream.ensure_open(self.id)
        for tracked in self._state.tracked.values():
            if tracked.wish is Wish.KEEP:
                _ = self._holdings.start_keep(tracked, None)

    # -- Driving the heartbeat from outside ----------------------------------------------------------------------------

    @property
    def is_beating(self) -> bool:
        """True if the heartbeat is still running, or the session is being closed. For internal use."""
        phase = self._state.phase
        return phase in (Phase.FINISHING, Phase.CLOSING) or (phase is Phase.OPEN and self._state.needs_heartbeat())

    def skip(self, duration_ms: int) -> None:
        """Simulate that `duration_ms` has passed without a heartbeat, as in an outage. For internal use."""
        self._state.deadline.until_ns -= duration_ms * NS_PER_MS

    async def beat_now(self, within_s: float) -> None:
        """Send a heartbeat immediately, and wait for the keeps that are being retried. For internal use."""
        try:
            if self._state.phase is Phase.OPEN and self._state.needs_heartbeat():
                await self._registration.renew(within_s)
                await self._holdings.wait_for_keeps(within_s)
        except (SessionEnded, SessionNotFound) as error:
            self._state.mark_lost(error.message)
            await self._stop_heartbeat()

    async def crash(self, reason: str = "its holder has crashed") -> None:
        """Mark the session as lost and send nothing more, as if the process had been killed. For internal use."""
        self._state.advance_phase(Step.CRASH)
        self._state.mark_lost(reason)
        await self._stop_heartbeat()
