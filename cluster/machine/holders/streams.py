"""Records the stream of each session, and decides whether its close shows that the holder has exited.

The kernel closes a stream when its program dies. `api/session_stream.py` decides which closes are reported.

Invariants:
- A close counts only if it is of the session's latest stream, and only until the session is renewed again.
- After a late heartbeat, a close counts only once a further heartbeat has arrived on time.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import Session, SessionStream
from garbagetruck.cluster.machine.records.operations import NoteStreamClosed, RenewSessions
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import State

CLOSE_SHOWN_TTL_MS_MAX = 60_000
"""The longest session TTL for which the close of the session's stream is trusted to mean that the client exited.

With a longer TTL, clients older than version 0.6 send heartbeats too rarely for the close to be trusted.
"""
ON_TIME_MS_MAX = 21_000
"""The close of a session's stream counts as the client's exit only if it comes within this time of a heartbeat.

This is safely below the timeout of the node's keepalive pings, which also closes streams.
"""


def on_stream_opened(state: State, session: Session, opening: RenewSessions) -> None:
    """Record that the session has opened a new stream, which replaces its previous stream."""
    previous = state.streams.get(session.id)
    steady_ms = previous.steady_ms if previous else 0
    on_time_ms = min(opening.on_time_ms, session.ttl_ms // 2)
    state.streams.put(session.id, SessionStream(session.id, opening.stream_id, 0, False, on_time_ms, steady_ms))


def record_if_heartbeat_late(state: State, session: Session) -> None:
    """If this heartbeat is late, stop treating a close of the session's stream as the holder's exit for a while.

    Such a close can be misleading. When a broken network recovers for a moment, it can deliver old heartbeats followed
    by a close that a timeout caused, although the client is still running.

    Call this before renewing the session.
    """
    stream = state.streams.rows[session.id]
    if 0 < stream.on_time_ms <= state.clock_ms - state.last_heartbeat_ms(session):
        state.streams.put(session.id, replace(stream, steady_ms=state.clock_ms + stream.on_time_ms // 2))


def should_record_close(state: State, session_id: str, stream_id: str) -> bool:
    """Return True if the close of this stream should be recorded as the exit of the session's holder.

    The same close may have to be recorded twice: if a last renewal from the exiting program arrives after the close,
    that renewal invalidates the first record.
    """
    stream = state.streams.get(session_id)
    session = state.sessions.get(session_id)
    if stream is None or session is None or stream.stream_id != stream_id:
        return False
    if state.last_heartbeat_ms(session) < stream.steady_ms:
        return False
    is_already_recorded = is_stream_closed(state, session) if state.features.silence_waits else stream.is_closed
    is_counted = state.features.idle_holders or session_id in state.leases_by_session
    return not is_already_recorded and is_counted and session_id not in state.overdue


def record_stream_closed(state: State, operation: NoteStreamClosed) -> Acknowledged:
    """Record that the client closed a session's stream, unless the session has since renewed or opened a new stream."""
    if should_record_close(state, operation.session_id, operation.stream_id):
        session = state.sessions[operation.session_id]
        if (session.namespace, state.last_heartbeat_ms(session)) == (operation.namespace, operation.heard_ms):
            closed = replace(state.streams[session.id], heard_ms=operation.heard_ms, is_closed=True)
            if state.features.scale_ins:
                closed = replace(closed, closed_ms=state.clock_ms)
            state.streams.put(session.id, closed)
    return Acknowledged()


def is_stream_closed(state: State, session: Session) -> bool:
    """Return True if the client closed the session's stream, and the session has not been renewed since.

    Every renewal moves the deadline, including renewals by an open stream or a restore. So an unchanged deadline proves
    that there was no renewal.
    """
    stream = state.streams.get(session.id)
    return stream is not None and stream.is_closed and stream.heard_ms + session.ttl_ms == session.deadline_ms


def is_exit_detectable(state: State, session: Session) -> bool:
    """Return True if the session has had a stream, with heartbeats frequent enough that an exit would be detected."""
    stream = state.streams.get(session.id)
    return stream is not None and heartbeat_gap_ms_max(stream, session.ttl_ms) <= CLOSE_SHOWN_TTL_MS_MAX


def heartbeat_gap_ms_max(stream: SessionStream | None, ttl_ms: int) -> int:
    """Return the longest time that can lie between a holder's last heartbeat and the moment when it went silent.

    If the client announced a short heartbeat timeout for its stream, the result is that timeout. Otherwise it is the
    TTL.
    """
    return stream.on_time_ms if stream is not None and 0 < stream.on_time_ms < ON_TIME_MS_MAX else ttl_ms


def is_renewing(state: State, session: Session, since_ms: int) -> bool:
    """Return True if the session was renewed after `since_ms`, its heartbeats are on time, and no close is recorded."""
    on_time_since_ms = state.clock_ms - session.ttl_ms // 2
    return state.last_heartbeat_ms(session) > max(since_ms, on_time_since_ms) and not is_stream_closed(state, session)


def is_connected(state: State, session: Session) -> bool:
    """Return True if heartbeats or an open stream keep the session alive.

    Return False if the session survives only because of the silence wait.
    """
    if session.id not in state.overdue.rows:
        return True
    wait_ends_ms = (
        state.last_heartbeat_ms(session) + session.ttl_ms + state.namespaces[session.namespace].silence_wait_ms
    )
    return session.deadline_ms != wait_ends_ms and session.deadline_ms <= state.clock_ms + session.ttl_ms


def record_session_end(state: State, session: Session, heard_ms: int) -> None:
    """Store the time of an ended session's last heartbeat, and whether its stream was closed.

    Both are needed later, when the session's leases are removed.
    """
    if (stream := state.streams.get(session.id)) is not None:
        state.streams.put(session.id, replace(stream, heard_ms=heard_ms, is_closed=is_stream_closed(state, session)))
