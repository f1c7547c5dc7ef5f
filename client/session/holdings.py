"""Carries out the program's operations in a session: acquires, releases, keeps, and `with` blocks (I15).

- An acquire that fails or is cancelled leaves no lease behind, unless the caller gave a request id and may repeat it.
- A block keeps its resource only if its body completed and its lease is not lost.
- A keep first syncs the lease's files (I21).
- A keep continues if its caller is cancelled. With `resume`, the keep is retried until the cluster answers.
- If an erasure refuses the keep of a block, the lease ends with the block, because the erasure waits for it (I20).
- A keep within a block leaves a *remainder* of the lease until the block ends, so that an erasure waits (I20).
"""

import asyncio
from contextlib import AbstractAsyncContextManager, AsyncContextDecorator, suppress
from functools import partial
from types import TracebackType
from typing import Any, override

from garbagetruck.client.calls.syncing import sync_leased_files
from garbagetruck.client.connection.caller import Caller, on_client_thread
from garbagetruck.client.connection.connection import CallBackoff
from garbagetruck.client.connection.failures import NO_ANSWER, is_being_erased
from garbagetruck.client.connection.process import is_forked
from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.errors import (
    GarbageTruckError,
    OutcomeUnknown,
    SessionEnded,
    SessionLost,
)
from garbagetruck.client.lease import Lease
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.records.leases import LeaseRequest, LeaseState
from garbagetruck.client.session.registration import Registration
from garbagetruck.client.session.state import Phase, SessionState
from garbagetruck.client.session.tracked_lease import Event, TrackedLease, Wish
from garbagetruck.v1.temporary_pb2 import Place

KEEP_RETRY_S_MAX = 1.0
OPTIONAL_RELEASE_S = 1.0
"""How long the end of a block waits for the release of a lease on a permanent file."""

logger = get_client_logger("holdings")


class Holdings:
    """Runs the program's acquires, releases and keeps in one session, and handles their cancellation."""

    def __init__(self, caller: Caller, registration: Registration, state: SessionState) -> None:
        self._caller = caller
        self._registration = registration
        self._state = state
        self._acquires: dict[asyncio.Task[None], asyncio.Event] = {}
        """The acquires in flight, each with an event that is set when it ends.

        Waiting for the event costs a third as much as `asyncio.wait`.
        """
        self._keeps: dict[asyncio.Task[None], TrackedLease] = {}

    @property
    def has_crashed(self) -> bool:
        return self._state.phase is Phase.CRASHED

    # -- Acquires ------------------------------------------------------------------------------------------------------

    async def acquire(self, tracked: TrackedLease, timeout: float | None) -> Lease:
        """Acquire a lease, and abandon the lease if this call fails or is cancelled.

        Raises the same errors as `Session.acquire`.

        Call this on the program's event loop, and not on the client's background thread. The program can still cancel
        the call on its own loop after the acquire has succeeded, and this method must see that.
        """
        try:
            await self._caller.connection.run(self._acquire(tracked, timeout))
        except BaseException:
            self.abandon(tracked)
            raise
        return tracked.lease

    def abandon(self, tracked: TrackedLease) -> None:
        """Have the next heartbeat release a lease that the program never received. This is thread-safe.

        This does nothing if the caller gave a request id, because the caller can then repeat the acquire.
        """
        if not tracked.asked.request_id:
            tracked.in_block = False
            tracked.apply_event(Event.ACQUIRE_GIVEN_UP)
            if hasattr(tracked, "lease"):
                self._state.request_heartbeat()

    async def _acquire(self, tracked: TrackedLease, timeout: float | None) -> None:
        self._require_open_session()
        if not tracked.is_admitted:
            self._caller.connection.outage.raise_if_down(timeout)
        if tracked.asked.request_id:
            await self._registration.acquire(tracked, timeout)
        else:
            # The call runs in its own task and survives a cancellation, so that its lease can be released by id.
            task = asyncio.create_task(self._send_acquire(tracked, timeout))
            ended = self._acquires[task] = asyncio.Event()
            task.add_done_callback(self._on_acquire_done)
            await ended.wait()
            if not task.cancelled():  # The task is cancelled only when the session stops.
                task.result()
        # If the session was closed during an acquire with `unkeep`, the resource may already be temporary again. A
        # refusal would wrongly suggest that nothing has changed, so raise `OutcomeUnknown`.
        if tracked.asked.unkeep and self._state.lost.is_given_back:
            raise OutcomeUnknown(
                f"the session was closed during the acquire of {tracked.asked.resource!r}, so the resource may no "
                "longer be kept, and may be erased; if you still need it, acquire it in another session and keep it"
            )
        self._require_open_session()

    async def _send_acquire(self, tracked: TrackedLease, timeout: float | None) -> None:
        try:
            await self._registration.acquire(tracked, timeout)
        except OutcomeUnknown:
            self._state.request_heartbeat()
            raise
        if tracked.wish is Wish.ABANDON:
            self._state.request_heartbeat()

    def _on_acquire_done(self, task: asyncio.Task[None]) -> None:
        retrieve_exception(task)
        self._acquires.pop(task).set()

    def _require_open_session(self) -> None:
        """Raise `SessionLost` if the session is lost, or `SessionEnded` if it was closed."""
        if self._state.lost.is_set():
            raise self.build_session_lost_error()
        if self._state.lost.is_given_back:
            message = f"session {self._registration.session_id!r} was closed; open a new one"
            raise SessionEnded(message, metadata={"end_reason": "released"})

    def build_session_lost_error(self) -> SessionLost:
        session_id = self._registration.session_id
        return SessionLost(
            f"session {session_id} is lost: {self._state.lost.reason}", metadata={"session_id": session_id}
        )

    # -- Releases ------------------------------------------------------------------------------------------------------

    async def release(self, tracked: TrackedLease, timeout: float | None, *, keep_resource: bool) -> None:
        """Release or keep a lease. Raises the same errors as `Session.release`."""
        resumes = self._state.resumes
        tracked.apply_event(Event.KEEP_DELEGATED if keep_resource and resumes else Event.RELEASE_REQUESTED)
        if not keep_resource:
            with self._caller.connection.delaying_close():
                await self._registration.release(tracked, timeout, keep_resource=False)
            return
        wait_s = self._caller.resolve_timeout_s(timeout) if resumes and timeout is not None else None
        task = self.start_keep(tracked, timeout)
        try:
            await asyncio.wait([task], timeout=wait_s)
        finally:
            if not task.done():
                tracked.apply_event(Event.KEEP_DELEGATED)  # The caller is gone, so the session must retry.
        if task.cancelled():
            raise _build_unconfirmed_keeps_error([tracked])
        if not task.done():
            raise OutcomeUnknown(
                f"the keep of {tracked.lease.resource!r} is not confirmed yet; the session will retry it"
            )
        task.result()

    def start_keep(self, tracked: TrackedLease, timeout: float | None) -> asyncio.Task[None]:
        """Start the task that makes a lease's resource permanent."""
        task = asyncio.create_task(self._send_keep(tracked, timeout))
        self._keeps[task] = tracked
        task.add_done_callback(self._on_keep_done)
        return task

    def _on_keep_done(self, task: asyncio.Task[None]) -> None:
        tracked = self._keeps.pop(task)
        failure = None if task.cancelled() else task.exception()
        if tracked.has_block_ended and (tracked.remainder or is_being_erased(failure)):
            self.release_with_next_heartbeat(tracked)

    async def _send_keep(self, tracked: TrackedLease, timeout: float | None) -> None:
        """Sync a lease's files, and send the request that makes its resource permanent.

        If the session has taken over that request from the caller (`Wish.KEEP`), it is retried until the cluster
        responds.
        """
        backoff = CallBackoff(self._caller.world.random)
        try:
            if tracked.place is None:  # A temporary block has synced its own path.
                await sync_leased_files(self._caller, (tracked.lease.id,))
            while True:
                try:
                    return await self._registration.release(tracked, timeout, keep_resource=True)
                except NO_ANSWER as error:
                    if tracked.wish is Wish.KEEP:
                        await asyncio.sleep(min(backoff.next_delay_s(error.retry_after_s), KEEP_RETRY_S_MAX))
                    if tracked.wish is not Wish.KEEP:  # A plain release may have replaced the keep during the sleep.
                        raise
        except GarbageTruckError as error:
            if tracked.wish is Wish.KEEP:  # The caller may have stopped waiting, so the error is logged.
                logger.warning("%r could not be kept: %s", tracked.lease.resource, error.message)
            raise
        finally:
            tracked.apply_event(Event.KEEP_ENDED)

    @on_client_thread
    async def exit_block(self, tracked: TrackedLease, error: BaseException | None, *, keep_resource: bool) -> None:
        """Release the lease at the end of a `with` block, and with `keep_resource` make its resource permanent.

        `error` is the exception that the block's body raised, or None. If the body raised and the release fails too,
        the release's failure is added to `error` as a note instead of being raised.
        """
        lease = tracked.lease
        resumes = self._state.resumes
        tracked.has_block_ended = True
        was_lost = lease.lost.is_set()
        keeps = keep_resource and error is None and not was_lost
        try:
            if keeps:
                await self.release(tracked, None, keep_resource=True)
            else:
                await self._release_or_postpone(tracked)
        except GarbageTruckError as failure:
            is_unanswered = isinstance(failure, NO_ANSWER)
            if error is not None:
                error.add_note(f"the lease on {lease.resource!r} could not be released: {failure.message}")
            elif was_lost or (resumes and lease.lost.is_set() and not is_unanswered):
                raise lease.loss() from failure
            elif keeps or not (resumes and is_unanswered):
                raise
        finally:
            tracked.in_block = False
        if was_lost and error is None:
            raise lease.loss()

    async def _release_or_postpone(self, tracked: TrackedLease) -> None:
        """Release the lease of a `with` block, either now or after an outage.

        The release is postponed if the program should not have to wait until the cluster is available again.
        """
        if tracked.lease.lost.is_given_back:
            if tracked.remainder:
                await self.release_optional(tracked.remainder)
            return
        connection = self._caller.connection
        wait = None
        # A block with `fallback=True` normally waits only briefly for the release. But if its file has vanished, the
        # program needs the cluster's response, because only the cluster knows whether a cleanup deleted the file.
        if tracked.has_fallback and not tracked.may_have_been_cleaned:
            wait = connection.create_fallback_time_limit()
        await connection.postponed.send(
            partial(self._release_block_lease, tracked), ticket=tracked.asked.ticket, wait=wait
        )

    @on_client_thread
    async def release_optional(self, tracked: TrackedLease) -> None:
        """Release the optional lease of a block. Unless that succeeds at once, leave it to a heartbeat."""
        is_reachable = not (self._caller.connection.outage.is_suspected or tracked.lease.in_doubt)
        try:
            if is_reachable and not self._state.is_over:
                with suppress(GarbageTruckError):
                    await self._registration.release_optional(tracked, OPTIONAL_RELEASE_S)
        finally:
            if tracked.lease.id in self._state.tracked:
                self.release_with_next_heartbeat(tracked)

    def release_with_next_heartbeat(self, tracked: TrackedLease) -> None:
        """End a block without waiting, and have the next heartbeat release its lease. This is thread-safe."""
        tracked = tracked.remainder or tracked
        tracked.in_block = False
        tracked.apply_event(Event.RELEASE_DELEGATED)
        self._state.request_heartbeat()

    async def _release_block_lease(self, tracked: TrackedLease) -> None:
        """Release a block's lease without keeping the resource. If that fails, a heartbeat retries the release."""
        lease = tracked.lease
        if tracked.wish is Wish.KEEP or tracked in self._keeps.values():  # The body has already requested a keep.
            return
        try:
            if lease.state is LeaseState.ACTIVE and not (self._state.is_over or lease.lost.is_given_back):
                await self.release(tracked, None, keep_resource=False)
        finally:
            tracked.apply_event(Event.RELEASE_DELEGATED)

    # -- Closing -------------------------------------------------------------------------------------------------------

    @property
    def is_acquiring(self) -> bool:
        return bool(self._acquires)

    async def wait_for_keeps(self, within_s: float) -> None:
        if self._keeps:
            await asyncio.wait(self._keeps, timeout=within_s)

    async def wait_for_keeps_or_raise(self) -> None:
        """Wait for the pending requests that make resources permanent, for at most the client's default timeout.

        Raises `OutcomeUnknown` if the cluster has not confirmed all of them by then.
        """
        await self.wait_for_keeps(self._caller.timeout_s)
        if unconfirmed := [tracked for task, tracked in self._keeps.items() if not task.done()]:
            for tracked in unconfirmed:
                tracked.lease.lost.set("its session was closed")
            raise _build_unconfirmed_keeps_error(unconfirmed)

    async def cancel_pending(self) -> None:
        """Cancel the acquires and keeps in flight, and wait for them to end."""
        tasks = [*self._acquires, *self._keeps]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)


class Block(ShortTracebacks, AbstractAsyncContextManager[Lease], AsyncContextDecorator):
    """The context manager that `Session.lease` returns. It holds a lease while the body of `async with` runs.

    It can also decorate an async function, and then holds a lease during each call.
    """

    def __init__(self, caller: Caller, holdings: Holdings, asked: LeaseRequest, *, keep_resource: bool) -> None:
        self._caller = caller
        self._holdings = holdings
        self._tracked = TrackedLease(asked, in_block=True)
        self._keep_resource = keep_resource
        self._was_entered = False

    @property
    def lease(self) -> Lease:
        """The block's lease, which is available only after the block has been entered."""
        return self._tracked.lease

    @property
    def has_crashed(self) -> bool:
        return self._holdings.has_crashed

    @property
    def has_kept(self) -> bool:
        """True if the cluster has confirmed a keep within the block, even if its caller had stopped waiting."""
        return self._tracked.remainder is not None

    @property
    def place_of_ticket(self) -> Place | None:
        """The location that the cluster has sent, if the acquire had a ticket but no resource."""
        return self._tracked.place_of_ticket

    def end_ticket_with_release(self, ticket: str) -> None:
        """Make the lease's release end this ticket, too."""
        self._tracked.ticket_to_end = ticket

    def take_ticket_to_end(self) -> str:
        """Undo `end_ticket_with_release`. Return the ticket, or "" if there is none, or a release has ended it."""
        ticket = self._tracked.ticket_to_end
        self._tracked.ticket_to_end = ""
        return ticket

    def abandon(self) -> None:
        """Have a heartbeat release the lease of a block whose body will not run. This is thread-safe."""
        self._holdings.abandon(self._tracked)

    def release_with_next_heartbeat(self) -> None:
        """End the block without waiting, and have the next heartbeat release its lease. This is thread-safe."""
        self._holdings.release_with_next_heartbeat(self._tracked)

    async def end_optional(self) -> None:
        """End a block whose lease is optional, in place of `__aexit__`. This raises no error of the cluster."""
        if self._caller.connection.is_open and not is_forked():
            await self._holdings.release_optional(self._tracked)

    def skip_fail_fast_check(self) -> None:
        """Make the block acquire its lease without first checking for a known outage (the `fail_fast` check).

        The caller has already made that check.
        """
        self._tracked.is_admitted = True

    def mark_as_fallback_block(self) -> None:
        """Record that the lease is for a temporary file or folder that was requested with `fallback=True`.

        At the end of such a block, the client waits only briefly for the cluster.
        """
        self._tracked.has_fallback = True

    def record_file_location(self, place: Place) -> None:
        """Record the location of the block's temporary file.

        If the file is made permanent and a restore loses that, the client needs the location to send the keep again.
        """
        self._tracked.place = place

    def stay_after_keep(self) -> None:
        """Make a keep leave the lease on the cluster until the block ends."""
        self._tracked.stays_after_keep = True

    def record_file_moved_or_removed(self, *, kept_as: bool) -> None:
        """Record that the program has renamed or removed the file, so that the release reports it.

        This is thread-safe.
        """
        self._tracked.moved_away = True
        self._tracked.kept_as = kept_as

    @override
    def _recreate_cm(self) -> Block:
        """Return a new block with the same arguments.

        When a block is used as a decorator, `AsyncContextDecorator` calls this for each call of the decorated function.
        """
        return Block(self._caller, self._holdings, self._tracked.asked, keep_resource=self._keep_resource)

    @override
    async def __aenter__(self) -> Lease:
        assert not self._was_entered, "a block must not be entered twice"
        self._was_entered = True
        lease = await self._holdings.acquire(self._tracked, None)
        if lease.lost.is_set():
            self._holdings.abandon(self._tracked)
            raise lease.loss()
        return lease

    @override
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if is_forked() or (self._holdings.has_crashed and not self._keep_resource):
            return
        if self._caller.connection.is_open:
            leave = partial(self._holdings.exit_block, self._tracked, keep_resource=self._keep_resource)
            if not await self._caller.connection.try_exit_in_background(leave, error):
                await leave(error)
        elif error is None and not self._tracked.lease.lost.is_given_back:
            raise self._tracked.lease.loss()


def retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Retrieve a finished task's exception, so that asyncio does not log it if the caller has stopped waiting."""
    if not task.cancelled():
        task.exception()


def _build_unconfirmed_keeps_error(leases: list[TrackedLease]) -> OutcomeUnknown:
    others = f" and {len(leases) - 1} more" if len(leases) > 1 else ""
    return OutcomeUnknown(
        f"the session was closed before the cluster confirmed the keep of {leases[0].lease.resource!r}{others}; "
        "acquire each such resource again with existing=True before its grace is over, and keep it"
    )
