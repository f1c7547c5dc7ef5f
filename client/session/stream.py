"""The open stream of a session with `resume`, by which a node renews it while a native call holds the GIL.

- It follows the calls that succeed: to their node, with their credentials, for the session's current id.
- Between native calls that follow each other, every call with a timeout fails. So it also reopens by itself.
- A stream is cancelled only once its successor counts. The GIL may be gone again before that.
- Its failure is no error. The session warns once, has only its heartbeats, and tries again after a while.
"""

import asyncio
from contextlib import suppress

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.levels import LOW_LEVEL_REMEDY
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.logs import logger_of
from garbagetruck.client.session.state import SessionState
from garbagetruck.v1.session_pb2 import AttachSessionRequest, AttachSessionResponse

STREAMS_LEVEL = 10
SILENCE_WAITS_LEVEL = 11
HEARTBEAT_S_MAX = 7
"""A session with a stream beats this often at any TTL. Only then can a node tell its exit from a cut."""
OPEN_S_MAX = 1.0
"""How long acquires wait for a new stream. A block's first statement may be the native call."""
UNANSWERED_S_MAX = 10.0
HEALTHY_S_MIN = 1.0
"""A stream that ends sooner has failed."""
REOPEN_S = 60.0
"""While heartbeats fail, a stream is replaced this often. That counts as a heartbeat, and starts its hour anew."""
RETRY_S_MIN = 0.05
RETRY_S_MAX = 30.0
NO_ROOM_S = 300.0
"""The pause after a node had no room for the stream. Thousands of sessions may be waiting for that."""
ALIKE_S, ALIKE_STREAMS_MAX = 0.5, 3
"""If so many streams in a row last equally long, something on the way limits their duration."""
REFUSED = "it has no stream, so if this program is stopped or cut off for a TTL, its things are cleaned"
CUT_SHORT = "its streams keep ending, which looks like an exit; let no proxy limit the duration of AttachSession"
TOO_OLD = f"the cluster waits for silent holders only from version 0.6 on; {LOW_LEVEL_REMEDY}"
NO_ROOM = "the node has no room for a stream; raise api.streams_max"
NO_STREAM = "no stream could be opened; let every proxy pass AttachSession"

logger = logger_of("session")


class Stream:
    """Use it on the loop of its connection."""

    def __init__(self, caller: Caller, state: SessionState) -> None:
        self._caller = caller
        self._state = state
        self._session_id = ""
        self._route: object = None
        """The session id and the connection's route of the latest stream; None once that has ended."""
        self._readers: set[asyncio.Task[None]] = set()
        self._counting: asyncio.Task[None] | None = None
        self._answered = asyncio.Event()
        self._opened_s = self._valid_until_s = self._retry_at_s = 0.0
        self._backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        self._alike_streams = 0
        self._lasted_s = 0.0
        self._warned: set[str] = set()
        self._has_no_room = False

    def follow(self, session_id: str) -> None:
        """Call it after a call in this session has succeeded. It opens a stream, unless the right one is open."""
        self._session_id = session_id
        is_stale = _now_s() >= self._valid_until_s  # behind a proxy, other calls say nothing of the stream's node
        if self._may_open() and (is_stale or self._route != (session_id, self._caller.connection.route)):
            self._open(expects_failure=False)

    def reopen(self) -> None:
        """Call it after a failure. It opens a stream, unless a recent one is open."""
        if self._may_open() and (self._route is None or _now_s() >= self._opened_s + REOPEN_S):
            self._open(expects_failure=True)

    async def wait(self) -> None:
        """Wait a little for a stream that is being opened."""
        while self._route and not self._answered.is_set() and _now_s() < self._opened_s + OPEN_S_MAX:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._opened_s + OPEN_S_MAX):
                    await self._answered.wait()

    async def confirm(self, within_s: float) -> str:
        """Wait until a node has accepted a stream. Returns why the session gets no silence wait, or "" if it does."""
        if (self._caller.connection.feature_level or 0) < SILENCE_WAITS_LEVEL:
            return TOO_OLD
        until_s = _now_s() + within_s
        while self._counting not in self._readers:
            if self._has_no_room:
                return NO_ROOM
            if _now_s() >= until_s:
                return NO_STREAM
            self.follow(self._session_id)
            await self.wait()
            if self._counting not in self._readers:
                await asyncio.sleep(RETRY_S_MIN)
        return ""

    async def close(self) -> None:
        self._answered.set()
        self._cancel(but=None)
        if self._readers:
            await asyncio.wait(self._readers)

    def _may_open(self) -> bool:
        connection = self._caller.connection
        state = self._state
        if not state.resumes or state.is_over or (connection.feature_level or 0) < STREAMS_LEVEL:
            return False
        return connection.is_open and _now_s() >= self._retry_at_s

    def _open(self, *, expects_failure: bool) -> None:
        self._cancel(but=self._counting)
        self._route = route = (self._session_id, self._caller.connection.route)
        self._answered, self._opened_s = asyncio.Event(), _now_s()
        self._valid_until_s = self._opened_s + UNANSWERED_S_MAX
        self._has_no_room = False
        reader = asyncio.create_task(self._read(route, self._answered, expects_failure=expects_failure))
        self._readers.add(reader)
        reader.add_done_callback(self._readers.discard)

    async def _read(self, route: object, answered: asyncio.Event, *, expects_failure: bool) -> None:
        reader = asyncio.current_task()
        connection = self._caller.connection
        reason = ""

        def note(response: AttachSessionResponse) -> None:
            if not answered.is_set():
                answered.set()
                self._counting = reader
                self._cancel(but=reader)
            if self._route is route:
                self._valid_until_s = _now_s() + response.valid_for_ms / 1_000

        pace_ms = HEARTBEAT_S_MAX * 1_000
        request = self._caller.request(AttachSessionRequest, session_id=self._session_id, heartbeat_ms=pace_ms)
        try:
            if connection.is_open:
                reason = await connection.listen(lambda stubs: stubs.session.AttachSession, request, note)
        except asyncio.CancelledError:
            return  # a cancelled task keeps its traceback, whose frames would keep gRPC's threads running
        finally:
            answered.set()
        if self._route is not route:
            return
        self._route = None
        if self._counting is reader and _now_s() >= self._opened_s + HEALTHY_S_MIN:
            self._backoff.reset()
            before_s = self._lasted_s
            self._lasted_s = _now_s() - self._opened_s
            self._alike_streams = self._alike_streams + 1 if abs(self._lasted_s - before_s) < ALIKE_S else 1
            if self._alike_streams >= ALIKE_STREAMS_MAX:
                self._warn(CUT_SHORT)
            self._state.hurry()  # a heartbeat finds a node that works
            self.reopen()
        elif reason == "OVERLOADED":
            self._retry_at_s = _now_s() + NO_ROOM_S
            self._has_no_room = True
            self._warn(f"{REFUSED}: the node has no room; raise api.streams_max")
        elif not expects_failure:  # an outage must not lengthen the pause
            self._retry_at_s = _now_s() + self._backoff.next_s()

    def _warn(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            logger.warning("session %s: %s", self._session_id, text)

    def _cancel(self, *, but: asyncio.Task[None] | None) -> None:
        for reader in self._readers - {but}:
            reader.cancel()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
