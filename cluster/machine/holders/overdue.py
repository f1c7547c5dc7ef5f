"""Keeps a session alive while its heartbeats are overdue, as long as its holder is not known to have exited (I15, I18).

A program may be suspended, cut off from the network, or in a native call that blocks its heartbeats. Two mechanisms
postpone the expiry of its session:

- *Renewal by stream*: while the session's gRPC stream is open, a node renews the session. A proxy can keep the stream
  of a dead program open, so these renewals stop after an hour.
- The *silence wait*: if a session has had a stream, the close of that stream shows that the program has exited.
  Without such a close, the session outlives its TTL by the namespace's `silence_wait_ms`.

Neither mechanism has any other effect of a heartbeat:

- The brakes still count the holder as silent. Otherwise a few streams that survive a network cut would keep the brakes
  from engaging.
- If the cluster has recorded that it refused the holder's calls, that record is not cleared: see `lockouts`.
- The extra time is not promised to the holder, so an operator can end the wait immediately.

Only a session with leases has a silence wait. A session stays overdue until its holder renews it, or until it ends.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from msgspec.structs import replace

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.waits import CLOSE_IF_SILENT, CLOSE_IF_SILENT_RISK
from garbagetruck.cluster.machine.holders import brakes, lockouts, streams
from garbagetruck.cluster.machine.records import Overdue, Resource, Session
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import TimerKind

POSTPONED_MS_MAX = 3_600_000
"""The longest time by which an open stream can postpone a session's expiry without any heartbeat."""

# -- Renewals by a stream ----------------------------------------------------------------------------------------------


def stream_renewal_due_in_ms(state: State, session: Session, clock_ms: int) -> int:
    """Return the time until a node should renew the session because its gRPC stream is open. Zero or less means now.

    A node does so when the client's heartbeat is late. A client renews three times per TTL, so its heartbeat is late
    once only half of the TTL is left. If the node must not renew the session at present, the result is half of the TTL,
    after which the caller checks again.
    """
    is_needed = session.id in state.leases_by_session or _is_idle(state, session)
    if not is_needed or session.deadline_ms >= _stream_renewal_limit_ms(state, session):
        return session.ttl_ms // 2
    return session.deadline_ms - session.ttl_ms // 2 - clock_ms


def _is_idle(state: State, session: Session) -> bool:
    """Return True if the session had no leases at its holder's last heartbeat.

    While its gRPC stream is open, such a session is kept alive without heartbeats, just like one with leases. Otherwise
    a holder that is busy in a long native call would seem to have lost its connection.
    """
    if known := state.overdue.get(session.id):
        return known.is_idle
    return state.features.idle_holders and session.id not in state.leases_by_session


def renew_by_stream(state: State, session: Session) -> int:
    """Renew a session because its gRPC stream is still open, and return the time until the session's deadline.

    If no renewal is due, the session is left as it is. That can happen if a heartbeat has arrived in the meantime.
    """
    if stream_renewal_due_in_ms(state, session, state.clock_ms) > 0:
        return max(0, session.deadline_ms - state.clock_ms)
    if _mark_overdue(state, session):
        brakes.after_missed_heartbeats(state, session.namespace)
    deadline_ms = min(state.clock_ms + session.ttl_ms, _stream_renewal_limit_ms(state, session))
    state.sessions.prolong({session.id: replace(session, deadline_ms=deadline_ms)})
    return max(0, deadline_ms - state.clock_ms)


def record_heartbeat(state: State, session: Session, deadline_ms: int) -> None:
    """Record that an overdue session's holder has renewed it until `deadline_ms`, so that it is no longer overdue."""
    state.overdue.pop(session.id)
    # The session had outlived its TTL, so its timer may be set to the end of the silence wait. That would be too late
    # for the new deadline.
    state.timers.schedule(deadline_ms + 1, TimerKind.SESSION, session.id, session.namespace)


def _stream_renewal_limit_ms(state: State, session: Session) -> int:
    """Return the latest deadline that the session can get without a heartbeat, just because its gRPC stream is open."""
    return state.last_heartbeat_ms(session) + session.ttl_ms + POSTPONED_MS_MAX


def _mark_overdue(state: State, session: Session) -> bool:
    """Record that the session's heartbeats are overdue. Return True if the caller must evaluate the brakes.

    The brakes need to be evaluated only if the delay was not recorded before, and the session had leases at its last
    heartbeat.
    """
    if session.id in state.overdue:
        return False
    is_idle = _is_idle(state, session)
    record = Overdue(session.id, session.namespace, session.holder, state.last_heartbeat_ms(session), is_idle=is_idle)
    state.overdue.put(session.id, record)
    if is_idle:
        return False
    stream = state.streams.get(session.id)
    if stream and stream.verdict:
        state.streams.put(session.id, replace(stream, verdict=None))
    brakes.on_session_overdue(state, session)
    return True


# -- The silence wait --------------------------------------------------------------------------------------------------


def extend_for_silence_wait(state: State, session: Session) -> bool:
    """Extend a session whose deadline has passed by the silence wait.

    Return True if the session was extended. Return False if it gets no such wait, or the wait is over. The caller must
    then expire the session.
    """
    deadline_ms = _silence_wait_end_ms(state, session)
    if deadline_ms < state.clock_ms:
        return False
    _mark_overdue(state, session)
    brakes.on_silence_wait_begun(state, session)
    _set_deadline(state, session, deadline_ms)
    return True


def _silence_wait_end_ms(state: State, session: Session) -> int:
    """Return until when the cluster waits for the session's silent holder, or 0 if it does not wait beyond the TTL.

    The cluster does not wait for a holder that access control has refused. That holder's resources get a hold instead,
    which alerts an operator immediately.
    """
    if not (state.features.silence_waits and session.id in state.streams and session.id in state.leases_by_session):
        return 0
    if streams.is_stream_closed(state, session) or lockouts.is_refused(state, session):
        return 0
    restore = state.restores.get(state.incarnation)
    if restore and state.last_heartbeat_ms(session) <= restore.clock_ms:
        # The holder has not renewed since the restore, which may have lost the record of its exit. No wait is needed,
        # because restored resources are cleaned only after an operator approves: see `lost_writes/doubts.py`.
        return 0
    return state.last_heartbeat_ms(session) + session.ttl_ms + state.namespaces[session.namespace].silence_wait_ms


def cap_deadlines_at_ttl(state: State, session_ids: Iterable[str]) -> None:
    """Cap the deadlines of these sessions, whose heartbeats are late, at one TTL from now.

    When a capped deadline passes, the sweep recomputes how long to wait for the silent holder.
    """
    for session_id in session_ids:
        session = state.sessions.rows[session_id]
        _set_deadline(state, session, min(session.deadline_ms, state.clock_ms + session.ttl_ms))


def _set_deadline(state: State, session: Session, deadline_ms: int) -> None:
    """Set the session's deadline, and schedule its expiry timer to match."""
    state.sessions.prolong({session.id: replace(session, deadline_ms=deadline_ms)})
    state.timers.schedule(deadline_ms + 1, TimerKind.SESSION, session.id, session.namespace)


def promised_deadline_ms(state: State, session: Session) -> int:
    """Return the deadline on which the session's holder may rely.

    If the session's heartbeats are late, the cluster may actually keep the session alive for longer.
    """
    if state.features.silence_waits and (overdue := state.overdue.rows.get(session.id)):
        return max(state.clock_ms, overdue.heard_ms + session.ttl_ms, overdue.promised_ms)
    return session.deadline_ms


def promised_remaining_ms(state: State, session_id: str) -> int:
    """Return the session's remaining time, to be reported in the response to a repeated request.

    The result is never negative, even if the deadline has passed and the expiry has not been processed yet.
    """
    return max(0, promised_deadline_ms(state, state.sessions[session_id]) - state.clock_ms)


# -- Ending the wait ---------------------------------------------------------------------------------------------------


class Spared(StrEnum):
    """The reason why a request to close a silent session was refused. The API sends it as the metadata `because`."""

    HEARD = "heard"
    REFUSED = "refused"
    CONNECTED = "connected"
    NODE_UNREACHABLE = "node_unreachable"
    NODE_RESTARTED = "node_restarted"


def build_silent_close_refusal(holder: str, because: Spared, predicate: str) -> Refused:
    """Return the refusal of a request of the form "close this session only if its holder is silent".

    `predicate` completes the message "its holder NAME ...".
    """
    metadata = (("because", because.value), ("holder", holder))
    return Refused(Reason.SESSION_NOT_SILENT, f"its holder {holder} {predicate}", "session_id", metadata=metadata)


def refuse_unless_silent(state: State, session: Session, since_ms: int) -> Refused | None:
    """Return a refusal unless the session's holder has been silent since `since_ms`. Otherwise return None.

    The holder's last renewal must have been at `since_ms`, and more than a TTL ago. Open streams are not checked here,
    because `api/silent_sessions.py` has already checked for them.
    """
    heard_ms = state.last_heartbeat_ms(session)
    is_within_ttl = state.clock_ms <= heard_ms + session.ttl_ms
    if is_within_ttl or heard_ms != since_ms:
        return build_silent_close_refusal(
            session.holder, Spared.HEARD, f"sent a heartbeat {format_remaining(state.clock_ms - heard_ms)} ago"
        )
    if lockouts.is_refused(state, session):
        return build_silent_close_refusal(
            session.holder, Spared.REFUSED, "was not allowed to renew, so it may still be running"
        )
    return None


# -- Listing silent sessions -------------------------------------------------------------------------------------------


class Silence(NamedTuple):
    """A session whose TTL has passed without a heartbeat, and for whose holder the cluster is still waiting."""

    heard_ms: int
    """When the holder last renewed the session."""
    namespace: str
    holder: str
    session_id: str
    until_ms: int
    """When the cluster stops waiting for the silent holder."""
    has_stream: bool
    """True if the session's open stream still keeps it alive, as when a native call blocks the heartbeats.

    The stream can keep the session alive beyond `until_ms`.
    """

    @property
    def advice(self) -> str:
        """The command with which an operator can end the wait."""
        return f"{CLOSE_IF_SILENT} -n {self.namespace} {self.session_id}"

    def describe(self, clock_ms: int) -> str:
        """Return a message that says how long the holder has been silent, and how an operator can end the wait."""
        silent = f"{self.holder} has been silent for {format_remaining(clock_ms - self.heard_ms)}"
        return f"{silent}, and may be stopped or cut off; `{self.advice}` ends the wait; {CLOSE_IF_SILENT_RISK}"


def find_silence(state: State, session_id: str) -> Silence | None:
    """Return the details of a silent session, or None if the cluster is not waiting for its holder past the TTL."""
    if session_id not in state.overdue.rows:
        return None
    session = state.sessions[session_id]
    heard_ms = state.last_heartbeat_ms(session)
    until_ms = _silence_wait_end_ms(state, session)
    is_waiting = session_id in state.leases_by_session and session.deadline_ms > state.clock_ms + session.ttl_ms
    if state.features.silence_waits and is_waiting and lockouts.is_refused(state, session):
        until_ms = session.deadline_ms  # If the wait for the holder has begun, a refused call does not end it.
    if not until_ms or state.clock_ms <= heard_ms + session.ttl_ms:
        return None
    # The deadline shows what keeps the session alive. An open stream sets it at most one TTL ahead, whereas the silence
    # wait sets it to `until_ms`.
    has_stream = session.deadline_ms != until_ms and session.deadline_ms <= state.clock_ms + session.ttl_ms
    ends_ms = max(until_ms, session.deadline_ms)
    return Silence(heard_ms, session.namespace, session.holder, session_id, ends_ms, has_stream)


def list_silences(state: State, resource: Resource | None = None) -> list[Silence]:
    """Return the silent sessions that have a lease on `resource`, the longest silent first.

    Without a resource, return all silent sessions. That requires reading every session whose heartbeats are late.
    """
    session_ids: Iterable[str] = state.overdue
    if resource is not None:
        session_ids = {state.leases[each].session_id for each in resource.leases}
    found = (find_silence(state, each) for each in session_ids)
    return sorted(filter(None, found))


def group_by_host(silences: Iterable[Silence]) -> list[list[Silence]]:
    """Group the sessions that went silent at about the same time, and whose holder names end in the same `@host`.

    `silences` must be sorted by time. The groups are only for display.
    """
    groups: list[list[Silence]] = []
    latest_group: dict[str, list[Silence]] = {}
    for each in silences:
        host = each.holder.rpartition("@")[2]
        if host not in latest_group or each.heard_ms > latest_group[host][0].heard_ms + streams.ON_TIME_MS_MAX:
            latest_group[host] = []
            groups.append(latest_group[host])
        latest_group[host].append(each)
    return groups
