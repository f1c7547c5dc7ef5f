"""What a program does in a session: acquires, releases, keeps, and `with` blocks around them (I15).

- An acquire that raises or is cancelled leaves no lease, unless the caller gave a request id and may repeat it.
- A block keeps its resource only if its body completed and its lease is not lost.
- A keep outlives the cancellation of its caller. With `resume` it is sent until the cluster answers.
"""

import asyncio
from contextlib import AbstractAsyncContextManager, AsyncContextDecorator
from functools import partial
from types import TracebackType
from typing import Any

from typing_extensions import override

from garbagetruck.client.connection import CallBackoff
from garbagetruck.client.connection.caller import Caller, on_client_thread
from garbagetruck.client.connection.failures import NO_ANSWER
from garbagetruck.client.connection.process import is_forked
from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.errors import (
    GarbageTruckError,
    OutcomeUnknown,
    SessionEnded,
    SessionLost,
)
from garbagetruck.client.lease import Lease
from garbagetruck.client.logs import logger_of
from garbagetruck.client.records import LeaseRequest, LeaseState
from garbagetruck.client.session.registration import Registration
from garbagetruck.client.session.state import Phase, SessionState
from garbagetruck.client.session.tracked_lease import Event, TrackedLease, Wish
from garbagetruck.v1.temporary_pb2 import Place

KEEP_RETRY_S_MAX = 1.0

logger = logger_of("holdings")


class Holdings:
    """The program's side of one session."""

    def __init__(self, caller: Caller, registration: Registration, state: SessionState) -> None:
        self._caller = caller
        self._registration = registration
        self._state = state
        self._acquires: dict[asyncio.Task[None], asyncio.Event] = {}
        """Each with the event of its end. Waiting for that costs a third of `asyncio.wait`."""
        self._keeps: dict[asyncio.Task[None], TrackedLease] = {}

    @property
    def has_crashed(self) -> bool:
        return self._state.phase is Phase.CRASHED

    # -- Acquires ------------------------------------------------------------------------------------------------------

    async def acquire(self, tracked: TrackedLease, timeout: float | None) -> Lease:
        """Raises as `Session.acquire`. Call it on the program's loop, where a cancellation can arrive after success."""
        try:
            await self._caller.connection.run(self._acquire(tracked, timeout))
        except BaseException:
            self.abandon(tracked)
            raise
        return tracked.lease

    def abandon(self, tracked: TrackedLease) -> None:
        """Have a heartbeat release a lease that the program never got. Any thread may call it."""
        if not tracked.asked.request_id:
            tracked.in_block = False
            tracked.note(Event.ACQUIRE_GIVEN_UP)
            if hasattr(tracked, "lease"):
                self._state.hurry()

    async def _acquire(self, tracked: TrackedLease, timeout: float | None) -> None:
        self._require_session()
        if not tracked.is_admitted:
            self._caller.connection.outage.admit(timeout)
        if tracked.asked.request_id:
            await self._registration.acquire(tracked, timeout)
        else:  # a cancellation lets the call finish, so that its lease can be released by id
            task = asyncio.create_task(self._send_acquire(tracked, timeout))
            ended = self._acquires[task] = asyncio.Event()
            task.add_done_callback(self._end_acquire)
            await ended.wait()
            if not task.cancelled():  # otherwise the session was closed
                task.result()
        if tracked.asked.unkeep and self._state.lost.is_given_back:  # a refusal would say that the keep still stands
            raise OutcomeUnknown(
                f"the session was closed during the acquire of {tracked.asked.resource!r}, which may be erased now; "
                "if you still need it, acquire it in another session and keep it"
            )
        self._require_session()

    async def _send_acquire(self, tracked: TrackedLease, timeout: float | None) -> None:
        try:
            await self._registration.acquire(tracked, timeout)
        except OutcomeUnknown:
            self._state.hurry()
            raise
        if tracked.wish is Wish.ABANDON:
            self._state.hurry()

    def _end_acquire(self, task: asyncio.Task[None]) -> None:
        read_failure(task)
        self._acquires.pop(task).set()

    def _require_session(self) -> None:
        if self._state.lost.is_set():
            raise self.loss()
        if self._state.lost.is_given_back:
            message = f"session {self._registration.session_id!r} was closed; open a new one"
            raise SessionEnded(message, metadata={"end_reason": "released"})

    def loss(self) -> SessionLost:
        """Build the exception for the loss of the session."""
        session_id = self._registration.session_id
        return SessionLost(
            f"session {session_id} is lost: {self._state.lost.reason}", metadata={"session_id": session_id}
        )

    # -- Releases ------------------------------------------------------------------------------------------------------

    async def release(self, tracked: TrackedLease, timeout: float | None, *, keep_resource: bool) -> None:
        """Raises as `Session.release`."""
        resumes = self._state.resumes
        tracked.note(Event.KEEP_LEFT if keep_resource and resumes else Event.RELEASE_ASKED)
        if not keep_resource:
            with self._caller.connection.staying_open():
                await self._registration.release(tracked, timeout, keep_resource=False)
            return
        patience_s = self._caller.within_s(timeout) if resumes and timeout is not None else None
        task = asyncio.create_task(self._send_keep(tracked, timeout))
        self._keeps[task] = tracked
        task.add_done_callback(read_failure)
        task.add_done_callback(self._keeps.pop)
        try:
            await asyncio.wait([task], timeout=patience_s)
        finally:
            if not task.done():
                tracked.note(Event.KEEP_LEFT)  # nobody else would send it again
        if task.cancelled():
            raise _not_kept([tracked])
        if not task.done():
            raise OutcomeUnknown(
                f"the keep of {tracked.lease.resource!r} is not confirmed yet; the session sends it again"
            )
        task.result()

    async def _send_keep(self, tracked: TrackedLease, timeout: float | None) -> None:
        backoff = CallBackoff(self._caller.world.random)
        try:
            while True:
                try:
                    return await self._registration.release(tracked, timeout, keep_resource=True)
                except NO_ANSWER as error:
                    if tracked.wish is Wish.KEEP:
                        await asyncio.sleep(min(backoff.next_delay_s(error.retry_after_s), KEEP_RETRY_S_MAX))
                    if tracked.wish is not Wish.KEEP:  # also if a release without keep has replaced it meanwhile
                        raise
        except GarbageTruckError as error:
            if tracked.wish is Wish.KEEP:  # its caller may not be waiting any more
                logger.warning("%r could not be kept: %s", tracked.lease.resource, error.message)
            raise
        finally:
            tracked.note(Event.KEEP_ENDED)

    @on_client_thread
    async def leave(self, tracked: TrackedLease, error: BaseException | None, *, keep_resource: bool) -> None:
        """End a block whose body raised `error`, or completed."""
        lease = tracked.lease
        resumes = self._state.resumes
        was_lost = lease.lost.is_set()
        keeps = keep_resource and error is None and not was_lost
        try:
            await (self.release(tracked, None, keep_resource=True) if keeps else self._let_go_soon(tracked))
        except GarbageTruckError as failure:
            if error is not None:
                error.add_note(f"the lease on {lease.resource!r} could not be released: {failure.message}")
            elif was_lost or (resumes and lease.lost.is_set() and not isinstance(failure, NO_ANSWER)):
                raise lease.loss() from failure
            elif keeps or not (resumes and isinstance(failure, NO_ANSWER)):
                raise
        finally:
            tracked.in_block = False
        if was_lost and error is None:
            raise lease.loss()

    async def _let_go_soon(self, tracked: TrackedLease) -> None:
        """Release a block's lease now, or after an outage for which the program does not want to wait."""
        if tracked.lease.lost.is_given_back:
            return
        connection = self._caller.connection
        wait = None
        if tracked.is_scratch and not tracked.may_be_cleaned:  # otherwise the program needs the answer
            wait = connection.brief_wait()
        await connection.postponed.send(partial(self._let_go, tracked), ticket=tracked.asked.ticket, wait=wait)

    def leave_to_heartbeat(self, tracked: TrackedLease) -> None:
        """End a block without waiting, and have the next heartbeat release its lease. Any thread may call it."""
        tracked.in_block = False
        tracked.note(Event.RELEASE_LEFT)
        self._state.hurry()

    async def _let_go(self, tracked: TrackedLease) -> None:
        """Release a block's lease without keep. If that fails, a heartbeat repeats it."""
        lease = tracked.lease
        if tracked.wish is Wish.KEEP or tracked in self._keeps.values():  # the body has asked for a keep itself
            return
        try:
            if lease.state is LeaseState.ACTIVE and not (self._state.is_over or lease.lost.is_given_back):
                await self.release(tracked, None, keep_resource=False)
        finally:
            tracked.note(Event.RELEASE_LEFT)

    # -- Closing -------------------------------------------------------------------------------------------------------

    @property
    def is_acquiring(self) -> bool:
        return bool(self._acquires)

    async def wait_for_keeps(self, within_s: float) -> None:
        if self._keeps:
            await asyncio.wait(self._keeps, timeout=within_s)

    async def finish_keeps(self) -> None:
        """Give the keeps that are under way the time of one call. Raises `OutcomeUnknown` if one is left."""
        await self.wait_for_keeps(self._caller.timeout_s)
        if left := [tracked for task, tracked in self._keeps.items() if not task.done()]:
            for tracked in left:
                tracked.lease.lost.set("its session was closed")
            raise _not_kept(left)

    async def stop(self) -> None:
        """Cancel all that is under way."""
        tasks = [*self._acquires, *self._keeps]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)


class Block(ShortTracebacks, AbstractAsyncContextManager[Lease], AsyncContextDecorator):
    """Holds a lease while the body of `async with`, or a call of a decorated function, runs."""

    def __init__(self, caller: Caller, holdings: Holdings, asked: LeaseRequest, *, keep_resource: bool) -> None:
        self._caller = caller
        self._holdings = holdings
        self._tracked = TrackedLease(asked, in_block=True)
        self._keep_resource = keep_resource
        self._was_entered = False

    @property
    def lease(self) -> Lease:
        """Only after entering."""
        return self._tracked.lease

    @property
    def has_crashed(self) -> bool:
        return self._holdings.has_crashed

    def abandon(self) -> None:
        """Give up a block whose body will not run. Any thread may call it."""
        self._holdings.abandon(self._tracked)

    def leave_to_heartbeat(self) -> None:
        """End the block without waiting. Any thread may call it."""
        self._holdings.leave_to_heartbeat(self._tracked)

    def note_admitted(self) -> None:
        self._tracked.is_admitted = True

    def note_scratch(self) -> None:
        self._tracked.is_scratch = True

    def note_place(self, place: Place) -> None:
        self._tracked.place = place

    def note_moved_away(self, *, kept_as: bool) -> None:
        """Have the release say that the thing's name is gone. Any thread may call it."""
        self._tracked.moved_away, self._tracked.kept_as = True, kept_as

    @override
    def _recreate_cm(self) -> "Block":
        """`AsyncContextDecorator` asks for this before each call."""
        return Block(self._caller, self._holdings, self._tracked.asked, keep_resource=self._keep_resource)

    @override
    async def __aenter__(self) -> Lease:
        assert not self._was_entered, "a block is entered once"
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
            leave = partial(self._holdings.leave, self._tracked, keep_resource=self._keep_resource)
            if not await self._caller.connection.sends_exit(leave, error):
                await leave(error)
        elif error is None and not self._tracked.lease.lost.is_given_back:
            raise self._tracked.lease.loss()


def read_failure(task: asyncio.Task[Any]) -> None:
    """Its caller may have stopped waiting, and asyncio would log a failure that nobody has read."""
    if not task.cancelled():
        task.exception()


def _not_kept(leases: list[TrackedLease]) -> OutcomeUnknown:
    others = f" and {len(leases) - 1} more" if len(leases) > 1 else ""
    return OutcomeUnknown(
        f"the session was closed before the cluster confirmed the keep of {leases[0].lease.resource!r}{others}; "
        "acquire it again with existing=True before its grace is over, and keep it"
    )
