"""The open stream of a session with `resume`, by which a node renews it while a native call holds the GIL.

- It follows the calls that succeed: to their node, with their credentials, for the session's current id.
- A stream is cancelled only once its successor counts. The GIL may be gone again before that.
- Its failure is no error. The session then has only its heartbeats, and tries again after a while.
"""

import asyncio
from contextlib import suppress

from garbagetruck.base.backoff import Backoff
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.process import PROCESS
from garbagetruck.client.session.state import SessionState
from garbagetruck.v1.session_pb2 import AttachSessionRequest

STREAMS_LEVEL = 10
OPEN_S_MAX = 1.0
"""How long acquires wait for a new stream. A block's first statement may be the native call."""
HEALTHY_S_MIN = 1.0
"""A stream that ends sooner has failed."""
RETRY_S_MIN = 0.05
RETRY_S_MAX = 30.0
NO_ROOM_S = 300.0
"""The pause after a node had no room for the stream. Thousands of sessions may be waiting for that."""
CANCEL_S = 0.01
"""gRPC's threads need a moment to finish a cancelled call, and do not say when they have."""


class Stream:
    """Use it on the loop of its connection."""

    def __init__(self, caller: Caller, state: SessionState) -> None:
        self._caller = caller
        self._state = state
        self._session_id = ""
        self._route: object = None
        """The session id and the connection's route of the latest stream; None once that has ended."""
        self._readers: set[asyncio.Task[None]] = set()
        self._open: asyncio.Task[None] | None = None
        """The reader of the stream that counts."""
        self._answered = asyncio.Event()
        self._wait_until_s = self._retry_at_s = 0.0
        self._backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        self._forks = 0
        """How many are under way."""

    def follow(self, session_id: str) -> None:
        """Call it after a call in this session has succeeded. It opens a stream, unless the right one is open."""
        connection, self._session_id = self._caller.connection, session_id
        if not self._state.resumes or (connection.feature_level or 0) < STREAMS_LEVEL or not connection.is_open:
            return
        route, now_s = (session_id, connection.route), asyncio.get_running_loop().time()
        if route == self._route or now_s < self._retry_at_s or self._forks or self._state.is_over:
            return
        self._cancel(but=self._open)
        self._route, self._answered, self._wait_until_s = route, asyncio.Event(), now_s + OPEN_S_MAX
        reader = asyncio.create_task(self._read(route, self._answered), name=f"stream of session {session_id}")
        self._readers.add(reader)
        reader.add_done_callback(self._readers.discard)
        if connection.world.own_thread:
            PROCESS.pausable.add(self._pause)

    async def wait(self) -> None:
        """Wait a little for a stream that is being opened."""
        while self._route and not self._answered.is_set() and asyncio.get_running_loop().time() < self._wait_until_s:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._wait_until_s):
                    await self._answered.wait()

    async def close(self) -> None:
        PROCESS.pausable.discard(self._pause)
        await self._end()

    async def _read(self, route: object, answered: asyncio.Event) -> None:
        loop, reader = asyncio.get_running_loop(), asyncio.current_task()
        began_s = loop.time()

        def note_message() -> None:
            if not answered.is_set():
                answered.set()
                self._open = reader
                self._cancel(but=reader)

        request = self._caller.request(AttachSessionRequest, session_id=self._session_id)
        connection, reason = self._caller.connection, ""
        try:
            if connection.is_open:
                reason = await connection.listen(lambda stubs: stubs.session.AttachSession, request, note_message)
        except asyncio.CancelledError:
            return  # a cancelled task keeps its traceback, whose frames would keep gRPC's threads running
        finally:
            answered.set()
        if route != self._route:
            return
        self._route = None
        if self._open is reader and loop.time() - began_s >= HEALTHY_S_MIN:
            self._backoff.reset()
            self._state.hurry()  # a heartbeat finds a node that works
        else:
            self._retry_at_s = loop.time() + (NO_ROOM_S if reason == "OVERLOADED" else self._backoff.next_s())

    def _cancel(self, *, but: asyncio.Task[None] | None) -> None:
        for reader in self._readers - {but}:
            reader.cancel()

    async def _end(self) -> None:
        self._route = self._open = None
        self._answered.set()
        self._cancel(but=None)
        if self._readers:
            await asyncio.wait(self._readers)

    async def _pause(self, is_paused: bool) -> None:
        self._forks = max(0, self._forks + (1 if is_paused else -1))
        if is_paused:
            await self._end()
            await asyncio.sleep(CANCEL_S)
        else:
            self.follow(self._session_id)
            await self.wait()
