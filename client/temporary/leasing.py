"""A truck's side of temporary things: the calls of TemporaryService, and the sessions that hold its blocks' leases.

All processes of a host share one holder, so that the crash of one service does not look like a fleet that is cut off.
Coroutines run on the client's thread.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from contextlib import nullcontext, suppress
from copy import copy
from functools import partial
from typing import Any, TypeVar, cast

from garbagetruck.base.roots import TEMPORARY_HOLDER
from garbagetruck.client.calls.leases import Leases
from garbagetruck.client.connection import Reply
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.errors import (
    FeatureNotBuilt,
    GarbageTruckError,
    Refused,
    SessionEnded,
    SessionLost,
    SessionNotFound,
    Unavailable,
)
from garbagetruck.client.records import LeaseRequest
from garbagetruck.client.session import Session
from garbagetruck.client.session.holdings import Block, read_failure
from garbagetruck.client.world import user_at_host
from garbagetruck.v1.temporary_pb2 import (
    EndTicketRequest,
    FindFolderRequest,
    FindFolderResponse,
    FindOwnerRequest,
    FindOwnerResponse,
    HandOverRequest,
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
TOO_OLD = "temp_dir, temp_file, use and take_over need version 0.4 on every node; upgrade the cluster"


class Leasing:
    """Opens nothing before its first block."""

    def __init__(self, caller: Caller, leases: Leases) -> None:
        self.caller = caller
        self.blocks: set[object] = set()
        """The open blocks of the process's shared client. Any thread may change it."""
        self.folders: dict[tuple[str, bool], FindFolderResponse] = {}
        """The answers of `find_folder`, by location and `for_folders`. Any thread may change it."""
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
        began_s, waits = loop.time(), timeout is None and self._turns.locked()
        async with self._turns if timeout is None else nullcontext():
            if waits and loop.time() - max(began_s, self._answered_s) > self.caller.timeout_s / 2:
                raise Unavailable("the calls ahead of this one got no answer, so it was not sent")
            try:
                answer = await call()
            except Refused as error:
                self._answered_s = loop.time()
                if isinstance(error, FeatureNotBuilt):
                    raise FeatureNotBuilt(TOO_OLD, reason=error.reason) from None
                raise
            self._answered_s = loop.time()
        return answer.message

    async def find_folder(self, place: Place | None, *, for_folders: bool) -> FindFolderResponse:
        def call() -> Awaitable[Reply[FindFolderResponse]]:
            return self.caller.read(
                lambda stubs: stubs.temporary.FindFolder, None, FindFolderRequest, place=place, for_folders=for_folders
            )

        key = (None if place is None else place.SerializeToString(), for_folders)
        return await self._once(key, partial(self._in_turn, call))

    def remember(self, location: str, folder: FindFolderResponse, *, for_folders: bool) -> None:
        if len(self.folders) >= FOLDERS_REMEMBERED_MAX:
            self.folders.clear()
        self.folders[location, for_folders] = folder

    async def find_owner(self, place: Place | None, ticket: str) -> FindOwnerResponse:
        return await self._in_turn(
            lambda: self.caller.read(
                lambda stubs: stubs.temporary.FindOwner, None, FindOwnerRequest, place=place, ticket=ticket
            )
        )

    async def hand_over(self, place: Place, ticket: str, generation: int, ttl_ms: int, timeout: float | None) -> str:
        """`ticket`: the one by which the caller has the thing, if any."""
        answer = await self._in_turn(
            lambda: self.caller.mutate(
                lambda stubs: stubs.temporary.HandOver,
                timeout,
                HandOverRequest,
                place=None if ticket else place,
                ticket=ticket,
                generation=generation,
                secret=self.caller.world.new_secret(SECRET_BYTES),
                ttl_ms=ttl_ms,
            ),
            timeout,
        )
        return answer.ticket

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
        usual = await self.caller.default_holder(None)
        holder = usual.replace(user_at_host(), TEMPORARY_HOLDER + socket.gethostname())
        session = Session(self.caller, self._leases, holder=holder, ttl=ttl_s, resume=True)
        session.note_ticket(ticket)
        self._sessions[ttl_s] = await session

    async def close_idle(self, spared: int = 0) -> None:
        """Close the sessions without leases, except for the `spared` oldest."""
        idle = [ttl_s for ttl_s, each in self._sessions.items() if each.is_idle][spared:]
        closing = [self._sessions.pop(ttl_s) for ttl_s in idle]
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
