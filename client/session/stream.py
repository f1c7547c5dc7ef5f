"""Keeps a gRPC stream open for a session with `resume`, as a second sign of life besides the heartbeats.

While the stream is open, the node renews the session even if the process cannot send heartbeats, for example because a
native call holds the GIL.

- The stream uses the same node and credentials as the session's successful calls, and the session's current id.
- While native calls hold the GIL one after another, every gRPC call with a timeout fails. So the stream is also
  reopened when no call has succeeded.
- An accepted stream stays open until a node has accepted its replacement, because the process may lose the GIL again
  before the replacement is accepted.
- A failure of the stream is not raised. The session relies on its heartbeats, and retries later. It warns once if the
  node has no room for the stream, or if a proxy seems to be ending the streams.
"""

import asyncio
from contextlib import suppress

from garbagetruck.base.backoff import Backoff
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.session.state import SessionState
from garbagetruck.v1.session_pb2 import AttachSessionRequest, AttachSessionResponse

HEARTBEAT_S_MAX = 7
"""The longest heartbeat interval of a session with a stream, whatever its TTL.

Only with frequent heartbeats can a node distinguish the program's exit from a network failure.
"""
OPEN_S_MAX = 1.0
"""How long an acquire waits for a node to accept the session's new keep-alive stream.

Right after the acquire, the program may call native code that holds the GIL and so stops the heartbeats. The stream
should be open by then.
"""
UNANSWERED_S_MAX = 10.0
"""How long a new stream may go without a response before it is replaced."""
HEALTHY_S_MIN = 1.0
"""The minimum duration of a healthy stream. A stream that ends sooner counts as failed."""
REOPEN_S = 60.0
"""The interval at which the session's stream is replaced while heartbeats are failing.

This keeps the session alive. Opening a stream renews the session, and the node then keeps renewing it for another hour.
"""
RETRY_S_MIN = 0.05
RETRY_S_MAX = 30.0
NO_ROOM_S = 300.0
"""The delay before another try after a node had no room for the stream.

It is long because thousands of sessions may be waiting for room.
"""
SIMILAR_DURATION_S = 0.5
"""Two streams have a similar duration if the durations differ by less than this."""
SIMILAR_STREAMS_MAX = 3
"""After this many consecutive streams of similar duration, the session warns that a proxy may be ending them."""
REFUSED = (
    "the session could not open the stream that shows the cluster that this program still runs, so its resources are"
    " cleaned if this program is stopped or disconnected for a TTL"
)
CUT_SHORT = (
    "its streams keep ending, which the cluster may mistake for the program's exit; remove any proxy timeout on "
    "AttachSession"
)

logger = get_client_logger("session")


class Stream:
    """Manages the `AttachSession` stream of one session. Use it only on the connection's event loop."""

    def __init__(self, caller: Caller, state: SessionState) -> None:
        self._caller = caller
        self._state = state
        self._session_id = ""
        self._route: object = None
        """The session id, channel and token (see `Connection.route`) of the latest stream. None if it has ended."""
        self._readers: set[asyncio.Task[None]] = set()
        self._accepted_reader: asyncio.Task[None] | None = None
        """The task that reads the latest stream that a node has accepted."""
        self._answered = asyncio.Event()
        self._opened_s = 0.0
        self._valid_until_s = 0.0
        self._retry_at_s = 0.0
        self._backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        self._similar_streams = 0
        self._last_duration_s = 0.0
        self._warned: set[str] = set()

    def ensure_open(self, session_id: str) -> None:
        """Open a stream for this session id with the connection's current node and token, unless such a stream is open.

        Call this after each successful call in the session.
        """
        self._session_id = session_id
        # Behind a proxy, a successful call does not show that the stream's own node is still healthy.
        is_stale = _now_s() >= self._valid_until_s
        if self._may_open() and (is_stale or self._route != (session_id, self._caller.connection.route)):
            self._open(expects_failure=False)

    def reopen_after_failure(self) -> None:
        """Open a new stream after a heartbeat or a stream has failed, unless a recent stream is still open."""
        if self._may_open() and (self._route is None or _now_s() >= self._opened_s + REOPEN_S):
            self._open(expects_failure=True)

    async def wait_until_answered(self) -> None:
        """If a stream is being opened, wait for its first response, but at most until it is `OPEN_S_MAX` old."""
        while self._route and not self._answered.is_set() and _now_s() < self._opened_s + OPEN_S_MAX:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._opened_s + OPEN_S_MAX):
                    await self._answered.wait()

    async def close(self) -> None:
        self._answered.set()
        self._cancel_readers(except_for=None)
        if self._readers:
            await asyncio.wait(self._readers)

    def _may_open(self) -> bool:
        """Return True if the session uses a stream, and no retry delay is running."""
        connection = self._caller.connection
        state = self._state
        if not state.resumes or state.is_over:
            return False
        return connection.is_open and _now_s() >= self._retry_at_s

    def _open(self, *, expects_failure: bool) -> None:
        self._cancel_readers(except_for=self._accepted_reader)
        self._route = route = (self._session_id, self._caller.connection.route)
        self._answered = asyncio.Event()
        self._opened_s = _now_s()
        self._valid_until_s = self._opened_s + UNANSWERED_S_MAX
        reader = asyncio.create_task(self._read_stream(route, self._answered, expects_failure=expects_failure))
        self._readers.add(reader)
        reader.add_done_callback(self._readers.discard)

    async def _read_stream(self, route: object, answered: asyncio.Event, *, expects_failure: bool) -> None:
        """Read one stream until it ends, and then reopen it or schedule a retry."""
        reader = asyncio.current_task()
        connection = self._caller.connection
        reason = ""

        def on_response(response: AttachSessionResponse) -> None:
            if not answered.is_set():
                answered.set()
                self._accepted_reader = reader
                self._cancel_readers(except_for=reader)
            if self._route is route:
                self._valid_until_s = _now_s() + response.valid_for_ms / 1_000

        pace_ms = HEARTBEAT_S_MAX * 1_000
        request = self._caller.build_request(AttachSessionRequest, session_id=self._session_id, heartbeat_ms=pace_ms)
        try:
            if connection.is_open:
                reason = await connection.listen(lambda stubs: stubs.session.AttachSession, request, on_response)
        except asyncio.CancelledError:
            return  # A cancelled task would keep its traceback, whose frames keep gRPC's threads running.
        finally:
            answered.set()
        if self._route is not route:
            return
        self._route = None
        if self._accepted_reader is reader and _now_s() >= self._opened_s + HEALTHY_S_MIN:
            self._backoff.reset()
            previous_duration_s = self._last_duration_s
            self._last_duration_s = _now_s() - self._opened_s
            if abs(self._last_duration_s - previous_duration_s) < SIMILAR_DURATION_S:
                self._similar_streams += 1
            else:
                self._similar_streams = 1
            if self._similar_streams >= SIMILAR_STREAMS_MAX:
                self._warn_once(CUT_SHORT)
            self._state.request_heartbeat()  # The heartbeat will select a working node.
            self.reopen_after_failure()
        elif reason == "OVERLOADED":
            self._retry_at_s = _now_s() + NO_ROOM_S
            self._warn_once(f"{REFUSED}: the node has no room; raise api.streams_max")
        elif not expects_failure:  # Failures during an outage must not increase the backoff.
            self._retry_at_s = _now_s() + self._backoff.next_s()

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            logger.warning("session %s: %s", self._session_id, text)

    def _cancel_readers(self, *, except_for: asyncio.Task[None] | None) -> None:
        for reader in self._readers - {except_for}:
            reader.cancel()


def _now_s() -> float:
    return asyncio.get_running_loop().time()
