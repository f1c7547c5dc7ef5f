"""What one node knows about the streams of sessions: which are open, and which it has seen end.

The replicated state cannot tell whether a stream is open, because an idle stream writes nothing. So whoever closes a
silent session asks every node. Nothing here survives a restart.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Protocol

from garbagetruck.base.units import MINUTE_MS, NS_PER_MS

ENDED_STREAMS_MAX = 10_000
"""Beyond this, the oldest ended stream is forgotten."""
RECONNECT_MS = 10 * MINUTE_MS
"""How long after a node's start its former clients may lack a stream, as they do during a native call."""


class Sighting(Enum):
    """One node's answer about a session's stream. The values are sent to peers."""

    OPEN = "open"
    """The session has an open stream at this node."""
    ENDED = "ended"
    """Its latest stream was at this node, until the client closed it or stopped answering pings."""
    RESTARTED = "restarted"
    """The node does not know the stream, but its recent restart may have broken it."""
    NONE = "none"


class OpenStreams:
    """The streams of this node. Use it on the node's main loop."""

    def __init__(self, monotonic_ns: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        self._started_ns = monotonic_ns()
        self._open_by_session: Counter[str] = Counter()
        self._ended_ids: deque[str] = deque(maxlen=ENDED_STREAMS_MAX)

    @contextmanager
    def serving(self, session_id: str) -> Iterator[None]:
        """Count one stream of this session as open during the block."""
        self._open_by_session[session_id] += 1
        try:
            yield
        finally:
            self._open_by_session[session_id] -= 1
            if not self._open_by_session[session_id]:
                del self._open_by_session[session_id]

    def note_end(self, stream_id: str) -> None:
        """Record that the client's side has ended this stream."""
        self._ended_ids.append(stream_id)

    def sighting(self, session_id: str, latest_stream_id: str) -> Sighting:
        if session_id in self._open_by_session:
            return Sighting.OPEN
        if latest_stream_id in self._ended_ids:
            return Sighting.ENDED
        running_ms = (self._monotonic_ns() - self._started_ns) // NS_PER_MS
        return Sighting.RESTARTED if running_ms < RECONNECT_MS else Sighting.NONE


class MemberStreams(Protocol):
    """The streams of this node and of its peers."""

    own_streams: OpenStreams

    async def ask_stream(self, node_id: str, session_id: str, latest_stream_id: str) -> Sighting:
        """Ask any member of feature level 12. Raises `PeerUnreachable`. The caller sets the deadline."""
        ...
