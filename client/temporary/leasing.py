"""The requests that `temp_file` and the related functions send to the cluster, and the sessions that hold their leases.

All processes on a host share one holder name, so that the crash of one service does not look like a network failure of
many holders. The coroutines here run on the client's background thread.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from contextlib import nullcontext, suppress
from copy import copy
from functools import partial
from typing import Any, NamedTuple, cast

from garbagetruck.base.roots import TEMPORARY_HOLDER
from garbagetruck.client.calls.keeps import TEMPORARY_REFUSALS, Kept
from garbagetruck.client.calls.leases import Leases
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.connection import CallBackoff, Reply
from garbagetruck.client.connection.failures import NO_ANSWER, is_being_erased
from garbagetruck.client.errors import (
    DeadlineExceeded,
    GarbageTruckError,
    Gone,
    LeaseLost,
    MemoryLow,
    OutcomeUnknown,
    QuotaExceeded,
    Refused,
    ResourceBeingCleaned,
    SessionEnded,
    SessionLost,
    SessionNotFound,
    StorageLow,
    Unanswered,
    Unavailable,
)
from garbagetruck.client.lease import Lease
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.records.leases import LeaseRequest
from garbagetruck.client.session import Session
from garbagetruck.client.session.holdings import KEEP_RETRY_S_MAX, Block, retrieve_exception
from garbagetruck.client.temporary import places
from garbagetruck.client.temporary.scratch_folders import ScratchFolders
from garbagetruck.client.world import default_holder_name
from garbagetruck.v1.temporary_pb2 import (
    EndTicketRequest,
    FindFolderRequest,
    FindFolderResponse,
    FindOwnerRequest,
    FindOwnerResponse,
    HandOverRequest,
    KeepRequest,
    KeepResponse,
    NoteCopyRequest,
    NoteCopyResponse,
    Place,
)

CACHED_FOLDERS_MAX = 1_024
CONCURRENT_CALLS_MAX = 64
IDLE_SESSIONS_MAX = 4
"""How many sessions without leases may stay open. Each distinct TTL gets its own session."""
CLOSE_S_MAX = 1.0
"""How long to wait for idle sessions to close, as before a fork or at exit. They would expire anyway."""
SECRET_BYTES = 16
UNWANTED_TICKET_MS = 60_000
"""The longest TTL of a ticket that is requested only in order to end it.

After a failed `hand_over`, `end_undelivered_ticket` repeats the request to learn the ticket, and then ends it.
"""
BY_TICKET_LEVEL = 14
"""The feature level from which an acquire needs only a ticket, and a release can end one."""
NO_OUTAGE = ("HANDLER_DISABLED", "OWNER_UNKNOWN")
"""The reasons of an `Unavailable` error that do not mean an outage.

These conditions may last indefinitely, so a request to make a file permanent is not retried if it fails with one of
them.
"""
WARNINGS_REMEMBERED_MAX = 1_024

logger = get_client_logger("temporary")


class Folder(NamedTuple):
    """A cached response of `find_folder`, with the uid that owns the files that this process creates in the folder."""

    found: FindFolderResponse
    owner: int | None


class Leasing:
    """Sends one client's requests for temporary files, and opens the sessions for their leases on demand."""

    def __init__(self, caller: Caller, leases: Leases) -> None:
        self.caller = caller
        self.blocks: set[Any] = set()
        """The `BlockState` of each open block of the client. Any thread may add or remove one."""
        self.folders: dict[Hashable, Folder] = {}
        """The cache of `find_folder` responses. Any thread may change it."""
        self.folders_of_rows: set[str] = set()
        """The folders that were in a place whose files rows hold when the cluster last said so. "" is the default."""
        self.scratch = ScratchFolders(caller.connection)
        self._warned: set[str] = set()
        self._leases = leases
        self._sessions: dict[float, Session] = {}
        self._shared_calls: dict[Hashable, asyncio.Task[Any]] = {}
        self._call_slots = asyncio.Semaphore(CONCURRENT_CALLS_MAX)
        self._answered_s = 0.0

    async def _deduplicate_concurrent_call[T](self, key: Hashable, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run `call`, or wait for the running call that has the same `key`, and return or raise its outcome.

        Without this, thousands of blocks that begin together would each queue an identical request.
        """
        closers = self.caller.connection.closers
        task = self._shared_calls.get(key)
        if task is None:
            task = self._shared_calls[key] = asyncio.create_task(call())
            cancel = partial(_cancel_and_wait, task)
            closers.add(cancel)
            task.add_done_callback(lambda _: closers.discard(cancel))
            task.add_done_callback(lambda _: self._shared_calls.pop(key))
            task.add_done_callback(retrieve_exception)
        await asyncio.wait([task])
        error = task.exception()
        if isinstance(error, GarbageTruckError):
            raise copy(error) from error.__cause__
        return cast("T", task.result())

    async def _call_with_concurrency_limit[T](
        self, call: Callable[[], Awaitable[Reply[T]]], timeout: float | None = None
    ) -> T:
        """Make a call of TemporaryService once fewer than `CONCURRENT_CALLS_MAX` are running, and return its response.

        Without the limit, thousands of concurrent calls would all time out, and so would the heartbeats. A queued call
        does not time out as long as the calls ahead of it get responses. A call with its own `timeout` skips the queue.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        is_queued = timeout is None and self._call_slots.locked()
        async with self._call_slots if timeout is None else nullcontext():
            if is_queued and loop.time() - max(began_s, self._answered_s) > self.caller.timeout_s / 2:
                raise Unavailable("this call was not sent, because the calls queued before it got no answer")
            try:
                answer = await call()
            except Refused:
                self._answered_s = loop.time()
                raise
            except DeadlineExceeded as error:
                if timeout is not None:
                    raise error from None
                # A timeout is raised as `Unavailable`, which is the error that callers of `temp_file` and the related
                # functions expect.
                raise Unanswered.like(error) from None
            self._answered_s = loop.time()
        return answer.message

    async def find_folder(self, place: Place | None, *, for_folders: bool) -> FindFolderResponse:
        """Ask the cluster which cleanup and resource name a new file or folder in `place` needs.

        If `place` is None, the default root is used.
        """

        def call() -> Awaitable[Reply[FindFolderResponse]]:
            return self.caller.read(
                lambda stubs: stubs.temporary.FindFolder, None, FindFolderRequest, place=place, for_folders=for_folders
            )

        key = (None if place is None else place.SerializeToString(), for_folders)
        with places.advising_on_unseen_root(place):
            return await self._deduplicate_concurrent_call(key, partial(self._call_with_concurrency_limit, call))

    def cache_folder(self, key: Hashable, folder: Folder) -> None:
        if len(self.folders) >= CACHED_FOLDERS_MAX:
            self.folders.clear()
        self.folders[key] = folder

    def note_rows(self, location: str, found: FindFolderResponse) -> None:
        """Remember whether rows hold the files of this folder. Unlike the cache, this outlasts an outage."""
        if not found.is_held_by_rows:
            self.folders_of_rows.discard(location)
        elif len(self.folders_of_rows) < CACHED_FOLDERS_MAX:
            self.folders_of_rows.add(location)

    def warn_once(self, subject: str, text: str) -> None:
        if subject not in self._warned and len(self._warned) < WARNINGS_REMEMBERED_MAX:
            self._warned.add(subject)
            logger.warning("%s", text)

    async def find_owner(
        self, place: Place | None, ticket: str, lease_id: str = "", timeout: float | None = None
    ) -> FindOwnerResponse:
        """Ask the cluster which resource's cleanup would delete `place`, or the file of `ticket`."""
        asked: dict[str, Any] = {"place": place, "ticket": ticket, "lease_id": lease_id}
        with places.advising_on_unseen_root(place):
            return await self._call_with_concurrency_limit(
                lambda: self.caller.read(lambda stubs: stubs.temporary.FindOwner, timeout, FindOwnerRequest, **asked),
                timeout,
            )

    # -- Keeps ---------------------------------------------------------------------------------------------------------

    async def _retry_through_outage[T](self, call: Callable[[], Awaitable[T]], timeout: float | None) -> T:
        """Await `call`. If `timeout` is None, retry it with backoff for as long as the cluster is unreachable."""
        backoff = CallBackoff(self.caller.world.random)
        while True:
            try:
                return await call()
            except NO_ANSWER as error:
                if not self.should_retry(error, timeout):
                    raise
                await asyncio.sleep(min(backoff.next_delay_s(error.retry_after_s), KEEP_RETRY_S_MAX))

    def should_retry(self, error: GarbageTruckError, timeout: float | None) -> bool:
        """Return True if `error` indicates an outage, the caller has set no `timeout`, and the client is still open."""
        is_outage = isinstance(error, NO_ANSWER) and error.reason not in NO_OUTAGE
        return is_outage and timeout is None and self.caller.connection.is_open

    def should_wait_for_cluster(self, error: GarbageTruckError, timeout: float | None) -> bool:
        """Return True if a `hand_over`, or a `use` within an open block, should be tried again after `error`.

        They wait like a keep, because their failure would end a block and so delete its result (I21). Unlike a keep,
        they do not wait in a program that has chosen to fail fast.
        """
        return self.should_retry(error, timeout) and not self.caller.connection.outage.fail_fast

    async def is_alone(self, place: Place, session: Session, lease: Lease, timeout: float | None) -> bool:
        """Return True if nothing but `lease` protects the file or folder, so that `keep_as` may rename it."""

        async def find_owner_or_reacquire() -> FindOwnerResponse:
            try:
                found = await self.find_owner(place, "", lease.id, timeout)
                if found.is_alone:
                    return found
            except Unavailable as error:
                if error.reason != "OWNER_UNKNOWN":
                    raise
            # A restore from backup may have lost the lease. A heartbeat then acquires it again.
            await session.beat_now(self.caller.resolve_timeout_s(timeout))
            return await self.find_owner(place, "", lease.id, timeout)

        try:
            found = await self._retry_through_outage(find_owner_or_reacquire, timeout)
        except Gone as error:  # a program would misread `Gone` as meaning that its ticket has expired
            raise LeaseLost(f"the lease on {lease.resource!r} is lost: {error.message}") from None
        return found.is_alone

    async def find_owner_through_outage(self, place: Place, timeout: float | None) -> FindOwnerResponse:
        """Do what `find_owner` does, but without a `timeout` wait through any outage."""
        return await self._retry_through_outage(partial(self.find_owner, place, "", timeout=timeout), timeout)

    async def is_kept(self, place: Place, timeout: float | None) -> bool:
        """Return True if the cluster confirms that the file or folder is kept."""
        try:
            found = await self.find_owner_through_outage(place, timeout)
        except Refused:
            return False
        return found.is_kept

    async def refuse_if_being_erased(self, place: Place, ticket: str, timeout: float | None) -> None:
        """Raise `ResourceBeingCleaned` if the file is marked for erasure. No other refusal matters to a copy."""
        find_owner = partial(self.find_owner, None if ticket else place, ticket, timeout=timeout)
        try:
            await self._retry_through_outage(find_owner, timeout)
        except Refused as error:
            if is_being_erased(error):
                raise ResourceBeingCleaned(error.message, metadata=error.metadata) from None
        except Unavailable as error:
            if error.reason not in NO_OUTAGE:
                raise

    async def keep(self, place: Place, ticket: str, timeout: float | None, **fields: Any) -> KeepResponse:
        """Have the cluster record a path as permanent, without using a lease.

        The response has the path as the nodes see it, which may differ from this process's view.
        """
        request = KeepRequest(place=None if ticket else place, ticket=ticket, **fields)
        with places.advising_on_unseen_root(None if ticket else place):
            answer = await self._retry_through_outage(partial(self._send_keep, request, timeout), timeout)
        if answer.token:
            key = (self.caller.namespace, places.format_path_or_url(answer.place))
            self._leases.keeps.remember(key, Kept(request.holder, answer.token, ticket=ticket, place=place))
        return answer

    async def _send_keep(self, request: KeepRequest, timeout: float | None) -> KeepResponse:
        request.holder = await self._holder_name()
        fields = {field.name: value for field, value in request.ListFields()}
        return await self._call_with_concurrency_limit(
            lambda: self.caller.mutate(lambda stubs: stubs.temporary.Keep, timeout, KeepRequest, **fields), timeout
        )

    async def note_copy(self, lease: Lease, timeout: float | None) -> None:
        """Have the cluster record that the leased file has a permanent copy, so that it skips the trash."""

        def send() -> Awaitable[Reply[NoteCopyResponse]]:
            return self.caller.mutate(
                lambda stubs: stubs.temporary.NoteCopy, timeout, NoteCopyRequest, lease_id=lease.id
            )

        await self._retry_through_outage(partial(self._call_with_concurrency_limit, send, timeout), timeout)

    # -- Tickets -------------------------------------------------------------------------------------------------------

    def build_hand_over_fields(self, place: Place, ticket: str, generation: int, ttl_ms: int) -> dict[str, Any]:
        """Return the fields of a `HandOverRequest`, with a new secret. `ticket` is the caller's own ticket, if any."""
        named = {"ticket": ticket} if ticket else {"place": place}
        secret = self.caller.world.new_secret(SECRET_BYTES)
        return {**named, "generation": generation, "secret": secret, "ttl_ms": ttl_ms}

    async def hand_over(self, fields: dict[str, Any], timeout: float | None) -> str:
        answer = await self._call_with_concurrency_limit(
            lambda: self.caller.mutate(lambda stubs: stubs.temporary.HandOver, timeout, HandOverRequest, **fields),
            timeout,
        )
        return answer.ticket

    async def end_undelivered_ticket(self, fields: dict[str, Any], timeout: float) -> None:
        """End the ticket that a failed or cancelled `hand_over` may have created.

        To learn the ticket's text, this method repeats the request: it contains a secret, and the same secret always
        gives the same ticket. For the same reason, the original request has no effect if it arrives later.
        """
        try:
            ticket = await self.hand_over(fields | {"ttl_ms": min(fields["ttl_ms"], UNWANTED_TICKET_MS)}, timeout)
        except TEMPORARY_REFUSALS:
            raise
        except Refused:  # the ticket does not exist, or its file is already gone
            return
        await self.end_ticket(ticket, timeout)

    async def end_ticket(self, ticket: str, timeout: float | None = None) -> None:
        await self._call_with_concurrency_limit(
            lambda: self.caller.mutate(
                lambda stubs: stubs.temporary.EndTicket, timeout, EndTicketRequest, ticket=ticket
            ),
            timeout,
        )

    # -- Sessions ------------------------------------------------------------------------------------------------------

    async def acquire(self, asked: LeaseRequest, ttl_s: float, note: Callable[[Session, Block], None]) -> None:
        """Take a lease in the session for `ttl_s`. If that session has ended, retry once in a new session.

        `note` receives the session and the lease's context manager before the request is sent, so that an interrupted
        caller can still abandon the lease.
        """
        for is_last in (False, True):
            session = await self._get_or_open_session(ttl_s, asked.ticket)
            session.note_ticket(asked.ticket)
            block = session.block(asked)
            note(session, block)
            try:
                await block.__aenter__()
            except SessionEnded, SessionNotFound, SessionLost:
                if self._sessions.get(ttl_s) is session:
                    del self._sessions[ttl_s]  # the session's heartbeat gets the same error, and stops
                if is_last:
                    raise
            else:
                return

    async def try_acquire_by_ticket(
        self, asked: LeaseRequest, ttl_s: float, note: Callable[[Session, Block], None]
    ) -> bool:
        """Do what `acquire` does, for a request with a ticket but no resource. Return False if it needs a lookup.

        The lookup also explains every refusal. An unanswered attempt may have been refused, too, and the session
        releases any lease that it has made.
        """
        connection = self.caller.connection
        try:
            _ = await self._get_or_open_session(ttl_s, asked.ticket)
            if connection.feature_level < BY_TICKET_LEVEL:
                return False
            await self.acquire(asked, ttl_s, note)
        except Refused, OutcomeUnknown:
            if connection.outage.has_just_timed_out:
                raise
            return False
        return True

    async def _get_or_open_session(self, ttl_s: float, ticket: str) -> Session:
        """Return the session for this TTL, and open it if needed."""
        while ttl_s not in self._sessions:  # opening a session for another TTL may close this one as idle
            joins_other_block = ttl_s in self._shared_calls
            try:
                await self._deduplicate_concurrent_call(ttl_s, partial(self._open_session, ttl_s, ticket))
            except StorageLow, MemoryLow, QuotaExceeded:
                if not (ticket and joins_other_block):  # A ticket passes these limits, but only in its own request.
                    raise
        return self._sessions[ttl_s]

    async def _open_session(self, ttl_s: float, ticket: str) -> None:
        await self.close_idle(spared=IDLE_SESSIONS_MAX)
        session = Session(self.caller, self._leases, holder=await self._holder_name(), ttl=ttl_s, resume=True)
        session.note_ticket(ticket)
        self._sessions[ttl_s] = await session.start()

    async def _holder_name(self) -> str:
        """Return the holder for temporary files: the client's default, with `temp@HOST` in place of `user@HOST`."""
        usual = await self.caller.default_holder(None)
        return usual.replace(default_holder_name(), TEMPORARY_HOLDER + default_holder_name().rpartition("@")[2])

    async def close_idle(self, spared: int = 0) -> None:
        """Close the sessions without leases, except for the `spared` oldest."""
        idle = [ttl_s for ttl_s, each in self._sessions.items() if each.is_idle][spared:]
        closing = [self._sessions.pop(ttl_s) for ttl_s in idle]
        if (
            self.caller.connection.outage.is_suspected
        ):  # closing would block during an outage, so the sessions just expire
            await asyncio.gather(*(each.crash("the session was closed during an outage") for each in closing))
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S_MAX):
                await asyncio.gather(*(each.close() for each in closing), return_exceptions=True)

    @property
    def has_sessions(self) -> bool:
        return bool(self._sessions)

    @property
    def is_busy(self) -> bool:
        """True if a `with` block is open, or a request to make a file permanent is still pending.

        Any thread may read this property.
        """
        return bool(self.blocks) or any(each.is_keeping for each in self._sessions.copy().values())

    # -- Forks ---------------------------------------------------------------------------------------------------------

    @property
    def has_only_unsent_calls(self) -> bool:
        """True if all blocks have ended, but some of their calls are still being retried. Any thread may read this."""
        if self.blocks:
            return False
        sessions = self._sessions.copy().values()
        return bool(self.caller.connection.postponed) or any(each.has_unsent_calls for each in sessions)

    async def pause(self) -> Callable[[], Awaitable[None]]:
        """Stop the sessions and the postponed calls, so that closing the client does not end them.

        Return the function that lets them go on. Call it on the client's thread, once the client has reopened.
        """
        self.scratch.retire_all()
        connection = self.caller.connection
        was_suspected = connection.outage.is_suspected
        was_down = connection.outage.is_down
        calls = await connection.postponed.take_all()
        sessions = self._sessions
        self._sessions = {}
        for session in sessions.values():
            await session.pause()

        async def unpause() -> None:
            self._call_slots = asyncio.Semaphore(CONCURRENT_CALLS_MAX)  # The old one belongs to another event loop.
            if was_suspected:
                connection.outage.continue_after_fork(is_down=was_down)
            self._sessions = sessions
            for session in sessions.values():
                session.unpause()
            for call, ticket in calls:
                connection.postponed.add(call, ticket=ticket)

        return unpause


async def _cancel_and_wait(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.wait([task])
