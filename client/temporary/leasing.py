"""A truck's side of temporary things: the calls of TemporaryService, and the sessions that hold its blocks' leases.

All processes of a host share one holder, so that the crash of one service does not look like a fleet that is cut off.
Coroutines run on the client's thread.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from contextlib import nullcontext, suppress
from copy import copy
from functools import partial
from typing import Any, NamedTuple, TypeVar, cast

from garbagetruck.base.levels import LOW_LEVEL_REMEDY
from garbagetruck.base.roots import DRAWN_NAME, TEMPORARY_HOLDER
from garbagetruck.client.calls.keeps import PASSING, Kept
from garbagetruck.client.calls.leases import Leases
from garbagetruck.client.connection import CallBackoff, Reply
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.failures import NO_ANSWER
from garbagetruck.client.errors import (
    DeadlineExceeded,
    FeatureNotBuilt,
    FeatureNotEnabled,
    GarbageTruckError,
    Gone,
    LeaseLost,
    PermissionDenied,
    Refused,
    SessionEnded,
    SessionLost,
    SessionNotFound,
    Unanswered,
    Unavailable,
)
from garbagetruck.client.lease import Lease
from garbagetruck.client.logs import logger_of
from garbagetruck.client.records import LeaseRequest
from garbagetruck.client.session import Session
from garbagetruck.client.session.holdings import KEEP_RETRY_S_MAX, Block, read_failure
from garbagetruck.client.temporary import places
from garbagetruck.client.world import own_holder
from garbagetruck.v1.temporary_pb2 import (
    EndTicketRequest,
    FindFolderRequest,
    FindFolderResponse,
    FindOwnerRequest,
    FindOwnerResponse,
    HandOverRequest,
    KeepRequest,
    KeepResponse,
    Place,
)

T = TypeVar("T")

FOLDERS_REMEMBERED_MAX = 1_024
CALLS_AT_ONCE_MAX = 64
IDLE_SESSIONS_MAX = 4
"""Each TTL has a session of its own. Beyond this many, those without leases are closed."""
CLOSE_S_MAX = 1.0
"""How long a fork, or the end of the program, waits to close a session without leases. It would expire anyway."""
SECRET_BYTES = 16
UNWANTED_TICKET_MS = 60_000
TOO_OLD = "temp_dir, temp_file, use and take_over need version 0.4 on every node; upgrade the cluster"
KEEP_LEVEL = 10
KEEP_TOO_OLD = f"keep_as, and keep() without a lease, need version 0.5 on every node; {LOW_LEVEL_REMEDY}"
NOT_RECORDED = "has no lease and stays, but no keep is recorded, so a later lease could delete it"
NO_OUTAGE = ("HANDLER_DISABLED", "OWNER_UNKNOWN")
"""The cluster answers, so waiting may never end."""
WARNINGS_REMEMBERED_MAX = 1_024

logger = logger_of("temporary")


class Folder(NamedTuple):
    """An answer of `find_folder`, with the owner that this process's new files got there."""

    found: FindFolderResponse
    owner: int | None


class Leasing:
    """Opens nothing before its first block."""

    def __init__(self, caller: Caller, leases: Leases) -> None:
        self.caller = caller
        self.blocks: set[Any] = set()
        """The open blocks. Any thread may change it."""
        self.folders: dict[Hashable, Folder] = {}
        """Any thread may change it."""
        self._warned: set[str] = set()
        self._leases = leases
        self._sessions: dict[float, Session] = {}
        self._under_way: dict[Hashable, asyncio.Task[Any]] = {}
        self._turns = asyncio.Semaphore(CALLS_AT_ONCE_MAX)
        self._answered_s = 0.0

    async def _once(self, key: Hashable, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Let blocks that begin together share one call, and its failure. Thousands would otherwise wait in line."""
        closers = self.caller.connection.closers
        if (task := self._under_way.get(key)) is None:
            task = self._under_way[key] = asyncio.create_task(call())
            closers.add(cancel := partial(_cancel, task))
            task.add_done_callback(lambda _: closers.discard(cancel))
            task.add_done_callback(lambda _: self._under_way.pop(key))
            task.add_done_callback(read_failure)
        await asyncio.wait([task])
        if isinstance(error := task.exception(), GarbageTruckError):
            raise copy(error) from error.__cause__
        return cast("T", task.result())

    async def _in_turn(self, call: Callable[[], Awaitable[Reply[T]]], timeout: float | None = None) -> T:
        """Make a call of TemporaryService. Thousands at once would all time out, and take the heartbeats along.

        The wait for a turn does not count while the calls ahead are answered. One with a `timeout` goes at once.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        waits = timeout is None and self._turns.locked()
        async with self._turns if timeout is None else nullcontext():
            if waits and loop.time() - max(began_s, self._answered_s) > self.caller.timeout_s / 2:
                raise Unavailable("the calls ahead of this one got no answer, so it was not sent")
            try:
                answer = await call()
            except Refused as error:
                self._answered_s = loop.time()
                if isinstance(error, FeatureNotBuilt):
                    raise FeatureNotBuilt(TOO_OLD) from None
                raise
            except DeadlineExceeded as error:  # a program that begins a block has asked for no read
                raise error if timeout is not None else Unanswered.like(error) from None
            self._answered_s = loop.time()
        return answer.message

    async def find_folder(self, place: Place | None, *, for_folders: bool) -> FindFolderResponse:
        def call() -> Awaitable[Reply[FindFolderResponse]]:
            return self.caller.read(
                lambda stubs: stubs.temporary.FindFolder, None, FindFolderRequest, place=place, for_folders=for_folders
            )

        key = (None if place is None else place.SerializeToString(), for_folders)
        return await self._once(key, partial(self._in_turn, call))

    def remember(self, key: Hashable, folder: Folder) -> None:
        if len(self.folders) >= FOLDERS_REMEMBERED_MAX:
            self.folders.clear()
        self.folders[key] = folder

    def warn_once(self, subject: str, text: str) -> None:
        if subject not in self._warned and len(self._warned) < WARNINGS_REMEMBERED_MAX:
            self._warned.add(subject)
            logger.warning("%s", text)

    async def find_owner(
        self, place: Place | None, ticket: str, lease_id: str = "", timeout: float | None = None
    ) -> FindOwnerResponse:
        asked: dict[str, Any] = {"place": place, "ticket": ticket, "lease_id": lease_id}
        return await self._in_turn(
            lambda: self.caller.read(lambda stubs: stubs.temporary.FindOwner, timeout, FindOwnerRequest, **asked),
            timeout,
        )

    # -- Keeps ---------------------------------------------------------------------------------------------------------

    async def _patiently(self, call: Callable[[], Awaitable[T]], timeout: float | None) -> T:
        """Without a `timeout`, repeat a call through any outage."""
        backoff = CallBackoff(self.caller.world.random)
        while True:
            try:
                return await call()
            except NO_ANSWER as error:
                if not self.waits_after(error, timeout):
                    raise
                await asyncio.sleep(min(backoff.next_delay_s(error.retry_after_s), KEEP_RETRY_S_MAX))

    def waits_after(self, error: GarbageTruckError, timeout: float | None) -> bool:
        is_outage = isinstance(error, NO_ANSWER) and error.reason not in NO_OUTAGE
        return is_outage and timeout is None and self.caller.connection.is_open

    async def is_alone(self, place: Place, session: Session, lease: Lease, timeout: float | None) -> bool:
        """Whether nothing but this lease has a claim on the thing."""

        async def ask() -> FindOwnerResponse:
            try:
                if (found := await self.find_owner(place, "", lease.id, timeout)).is_alone:
                    return found
            except Unavailable as error:
                if error.reason != "OWNER_UNKNOWN":
                    raise
            await session.beat_now(self.caller.within_s(timeout))  # a restore may have lost the lease
            return await self.find_owner(place, "", lease.id, timeout)

        try:
            found = await self._patiently(ask, timeout)
        except Gone as error:  # a program takes that for the answer to its ticket
            raise LeaseLost(f"the lease on {lease.resource!r} is lost: {error.message}") from None
        if found.header.feature_level < KEEP_LEVEL:
            raise FeatureNotEnabled(KEEP_TOO_OLD)
        return found.is_alone

    async def keep(self, place: Place, ticket: str, timeout: float | None, **fields: Any) -> KeepResponse:
        """Keep a thing without a lease. The answer has its place as the nodes spell it."""
        request = KeepRequest(place=None if ticket else place, ticket=ticket, **fields)
        try:
            answer = await self._patiently(partial(self._send_keep, request, timeout), timeout)
        except FeatureNotBuilt:
            raise FeatureNotBuilt(KEEP_TOO_OLD) from None
        if answer.token:
            key = (self.caller.namespace, places.location_of(answer.place))
            self._leases.keeps.note(key, Kept(request.holder, answer.token, ticket=ticket, place=place))
        return answer

    async def keep_if_possible(self, place: Place, ticket: str, timeout: float | None) -> None:
        """Only warn if the keep cannot be recorded, and no lease owns the thing."""
        try:
            await self.keep(place, ticket, timeout)
        except Refused as error:
            if error.metadata.get("leased") != "no":
                if not isinstance(error, PermissionDenied | FeatureNotBuilt | FeatureNotEnabled):
                    raise
                found = await self.find_owner(None if ticket else place, ticket, timeout=timeout)  # older nodes
                if found.resource or found.doubt or DRAWN_NAME.search(place.mount):
                    raise
            self.warn_once(f"keep {error.reason}", f"{places.location_of(place)} {NOT_RECORDED}: {error.message}")

    async def _send_keep(self, request: KeepRequest, timeout: float | None) -> KeepResponse:
        request.holder = await self._holder()
        fields = {field.name: value for field, value in request.ListFields()}
        return await self._in_turn(
            lambda: self.caller.mutate(lambda stubs: stubs.temporary.Keep, timeout, KeepRequest, **fields), timeout
        )

    # -- Tickets -------------------------------------------------------------------------------------------------------

    def ticket_request(self, place: Place, ticket: str, generation: int, ttl_ms: int) -> dict[str, Any]:
        """The fields of a `HandOverRequest`. `ticket`: the one by which the caller has the thing, if any."""
        named = {"ticket": ticket} if ticket else {"place": place}
        secret = self.caller.world.new_secret(SECRET_BYTES)
        return {**named, "generation": generation, "secret": secret, "ttl_ms": ttl_ms}

    async def hand_over(self, fields: dict[str, Any], timeout: float | None) -> str:
        answer = await self._in_turn(
            lambda: self.caller.mutate(lambda stubs: stubs.temporary.HandOver, timeout, HandOverRequest, **fields),
            timeout,
        )
        return answer.ticket

    async def take_back(self, fields: dict[str, Any], timeout: float) -> None:
        """End the ticket of a `hand_over` whose answer nobody got.

        The same secret gives the same ticket. So this learns its text, and a first attempt that arrives later is void.
        """
        try:
            ticket = await self.hand_over(fields | {"ttl_ms": min(fields["ttl_ms"], UNWANTED_TICKET_MS)}, timeout)
        except PASSING:
            raise
        except Refused:  # there is no such ticket, or it protects nothing any more
            return
        await self.end_ticket(ticket, timeout)

    async def end_ticket(self, ticket: str, timeout: float | None = None) -> None:
        await self._in_turn(
            lambda: self.caller.mutate(
                lambda stubs: stubs.temporary.EndTicket, timeout, EndTicketRequest, ticket=ticket
            ),
            timeout,
        )

    # -- Sessions ------------------------------------------------------------------------------------------------------

    async def acquire(self, asked: LeaseRequest, ttl_s: float, note: Callable[[Session, Block], None]) -> None:
        """Enter a block for this lease. `note` gets it before that, so that an interrupted caller can abandon it."""
        for is_last in (False, True):
            session = await self._session(ttl_s, asked.ticket)
            session.note_ticket(asked.ticket)
            note(session, block := session.block(asked))
            try:
                await block.__aenter__()
            except (SessionEnded, SessionNotFound, SessionLost):
                if self._sessions.get(ttl_s) is session:
                    del self._sessions[ttl_s]  # its heartbeat finds out, too, and ends
                if is_last:
                    raise
            else:
                return

    async def _session(self, ttl_s: float, ticket: str) -> Session:
        while ttl_s not in self._sessions:  # another TTL's session may have closed it as idle
            await self._once(ttl_s, partial(self._open_session, ttl_s, ticket))
        return self._sessions[ttl_s]

    async def _open_session(self, ttl_s: float, ticket: str) -> None:
        await self.close_idle(spared=IDLE_SESSIONS_MAX)
        session = Session(self.caller, self._leases, holder=await self._holder(), ttl=ttl_s, resume=True)
        session.note_ticket(ticket)
        self._sessions[ttl_s] = await session.start()

    async def _holder(self) -> str:
        usual = await self.caller.default_holder(None)
        return usual.replace(own_holder(), TEMPORARY_HOLDER + own_holder().rpartition("@")[2])

    async def close_idle(self, spared: int = 0) -> None:
        """Close the sessions without leases, except for the `spared` oldest."""
        idle = [ttl_s for ttl_s, each in self._sessions.items() if each.is_idle][spared:]
        closing = [self._sessions.pop(ttl_s) for ttl_s in idle]
        if self.caller.connection.outage.is_suspected:  # nobody should wait for them, so they are left to expire
            await asyncio.gather(*(each.crash("it was closed during an outage") for each in closing))
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S_MAX):
                await asyncio.gather(*(each.close() for each in closing), return_exceptions=True)

    @property
    def has_sessions(self) -> bool:
        return bool(self._sessions)

    @property
    def is_busy(self) -> bool:
        """Whether a block is open, or a keep still has to reach the cluster. Any thread may ask."""
        return bool(self.blocks) or any(each.is_keeping for each in self._sessions.copy().values())


async def _cancel(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.wait([task])
