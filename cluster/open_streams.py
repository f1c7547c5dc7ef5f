"""Tracks which sessions have an open gRPC stream on this node, and which streams have recently ended.

The replicated state does not show whether a stream is open, because an idle stream writes nothing to the log. The node
that closes a silent session therefore queries every node first. Nothing here survives a restart.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Protocol

from garbagetruck.base.units import MINUTE_MS, NS_PER_MS

ENDED_STREAMS_MAX = 10_000
"""The most ended streams that a node remembers. Beyond this number, the oldest is dropped."""
RECONNECT_MS = 10 * MINUTE_MS
"""How long after a node's restart its clients may take to reopen their streams.

The time is long because a client cannot reconnect while it is blocked in a call to native code.
"""


class Sighting(Enum):
    """The state of a session's stream as one node reports it. The values are sent to peers."""

    OPEN = "open"
    """The session has an open stream at this node."""
    ENDED = "ended"
    """The session's latest stream was on this node, and the client closed it or stopped answering pings."""
    RESTARTED = "restarted"
    """This node has no record of the stream, but it restarted recently, which may have broken the stream."""
    NONE = "none"


class OpenStreams:
    """Tracks the open and recently ended session streams of this node. Use it on the node's main loop."""

    def __init__(self, monotonic_ns: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        self._started_ns = monotonic_ns()
        self._open_by_session: Counter[str] = Counter()
        self._ended_ids: deque[str] = deque(maxlen=ENDED_STREAMS_MAX)

    @contextmanager
    def serving(self, session_id: str) -> Iterator[None]:
        """Count one stream of this session as open for the duration of the `with` block."""
        self._open_by_session[session_id] += 1
        try:
            yield
        finally:
            self._open_by_session[session_id] -= 1
            if not self._open_by_session[session_id]:
                del self._open_by_session[session_id]

    def record_stream_end(self, stream_id: str) -> None:
        """Record that this stream was ended from the client's side."""
        self._ended_ids.append(stream_id)

    def get_stream_state(self, session_id: str, latest_stream_id: str) -> Sighting:
        """Return the state of the session's stream on this node."""
        if session_id in self._open_by_session:
            return Sighting.OPEN
        if latest_stream_id in self._ended_ids:
            return Sighting.ENDED
        running_ms = (self._monotonic_ns() - self._started_ns) // NS_PER_MS
        return Sighting.RESTARTED if running_ms < RECONNECT_MS else Sighting.NONE


class MemberStreams(Protocol):
    """Provides the state of session streams on this node and on its peers."""

    own_streams: OpenStreams

    async def query_stream_state(self, node_id: str, session_id: str, latest_stream_id: str) -> Sighting:
        """Query a member for the state of a session's stream.

        The caller must set a timeout. Raises `PeerUnreachable`.
        """
        ...
