"""Sessions whose heartbeats are overdue, and which live on because their holder has not shown an exit (I15, I18).

A program may be stopped, be cut off, or be in a native call that stops its heartbeats. Two things postpone the expiry:

- While its stream is open, a node renews it. A proxy can keep the stream of a dead program open, so that ends after an
  hour.
- A session that has had a stream can show its exit, by that stream's close. Until it does, it outlives its TTL by its
  namespace's silence wait.

Neither has any other effect of a heartbeat:

- The brakes count the holder as silent. Otherwise a few streams that outlast a network cut would keep them off.
- It clears no refusal: see `lockouts`.
- Its holder is promised nothing, so an operator can end the wait at once.

Only a session with leases has a silence wait. A session is overdue until its holder renews it, or until it ends.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from msgspec.structs import replace

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.waits import CLOSE_IF_SILENT, CLOSE_IF_SILENT_RISK
from garbagetruck.cluster.machine import brakes, cuts, departures, lockouts
from garbagetruck.cluster.machine.indexes import TimerKind
from garbagetruck.cluster.machine.model import Overdue, Resource, Session
from garbagetruck.cluster.machine.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State

POSTPONED_MS_MAX = 3_600_000

# -- Renewals by a stream ----------------------------------------------------------------------------------------------


def due_in_ms(state: State, session: Session, clock_ms: int) -> int:
    """How long its stream has nothing to do; 0 or less: it should renew the session now.

    A client renews thrice a TTL, so a heartbeat is overdue when half of the TTL is left.
    """
    is_needed = session.id in state.leases_by_session or _is_idle(state, session)
    if not is_needed or session.deadline_ms >= _latest_deadline_ms(state, session):
        return session.ttl_ms // 2
    return session.deadline_ms - session.ttl_ms // 2 - clock_ms


def _is_idle(state: State, session: Session) -> bool:
    """Whether it had no leases when it was last heard. Its stream renews it, or a native call would look like a cut."""
    if known := state.overdue.get(session.id):
        return known.is_idle
    return state.features.idle_holders and session.id not in state.leases_by_session


def renew(state: State, session: Session) -> int:
    """Renew the session if that is due: a heartbeat may have overtaken this renewal. Return the time left."""
    if due_in_ms(state, session, state.clock_ms) > 0:
        return max(0, session.deadline_ms - state.clock_ms)
    if _note(state, session):
        brakes.judge(state, session.namespace)
        brakes.judge_fleet(state, alarmed=True)
    deadline_ms = min(state.clock_ms + session.ttl_ms, _latest_deadline_ms(state, session))
    state.sessions.prolong({session.id: replace(session, deadline_ms=deadline_ms)})
    return max(0, deadline_ms - state.clock_ms)


def _latest_deadline_ms(state: State, session: Session) -> int:
    return state.heard_ms(session) + session.ttl_ms + POSTPONED_MS_MAX


def _note(state: State, session: Session) -> bool:
    """Record that the session is overdue. Return whether that is news, which the brakes have yet to judge."""
    if session.id in state.overdue:
        return False
    is_idle = _is_idle(state, session)
    record = Overdue(session.id, session.namespace, session.holder, state.heard_ms(session), is_idle=is_idle)
    state.overdue.put(session.id, record)
    if is_idle:
        return False
    if (stream := state.streams.get(session.id)) and stream.verdict:
        state.streams.put(session.id, replace(stream, verdict=None))
    brakes.note_silence(state, session)
    return True


# -- The silence wait --------------------------------------------------------------------------------------------------


def outlives(state: State, session: Session) -> bool:
    """Call it in place of an expiry. If the session is waited for, its deadline becomes the end of that wait."""
    if (deadline_ms := _waited_until_ms(state, session)) < state.clock_ms:
        return False
    _note(state, session)
    cuts.judge(state, session)
    _move(state, session, deadline_ms)
    return True


def _waited_until_ms(state: State, session: Session) -> int:
    """0: it is not waited for. The things of a refused holder get a hold instead, which alerts an operator at once."""
    if not (state.features.silence_waits and session.id in state.streams and session.id in state.leases_by_session):
        return 0
    if departures.is_closed(state, session) or lockouts.is_refused(state, session):
        return 0
    if (restore := state.restores.get(state.incarnation)) and state.heard_ms(session) <= restore.clock_ms:
        return 0  # the restore may have lost its exit, and has put its things in doubt
    return state.heard_ms(session) + session.ttl_ms + state.namespaces[session.namespace].silence_wait_ms


def reconsider(state: State, session_ids: Iterable[str]) -> None:
    """Bring back the deadlines of these overdue sessions to one TTL, after which the sweep decides anew."""
    for session in map(state.sessions.rows.__getitem__, session_ids):
        _move(state, session, min(session.deadline_ms, state.clock_ms + session.ttl_ms))


def _move(state: State, session: Session, deadline_ms: int) -> None:
    state.sessions.prolong({session.id: replace(session, deadline_ms=deadline_ms)})
    state.timers.schedule(deadline_ms + 1, TimerKind.SESSION, session.id, session.namespace)


def promised_ms(state: State, session: Session) -> int:
    """The deadline on which its holder may rely."""
    if state.features.silence_waits and (overdue := state.overdue.rows.get(session.id)):
        return max(state.clock_ms, overdue.heard_ms + session.ttl_ms, overdue.promised_ms)
    return session.deadline_ms


def promise_left_ms(state: State, session_id: str) -> int:
    """What the answer to a repeated request tells its holder. The sweep may not have reached the deadline yet."""
    return max(0, promised_ms(state, state.sessions[session_id]) - state.clock_ms)


# -- Ending the wait ---------------------------------------------------------------------------------------------------


class Spared(StrEnum):
    """Why a session was not closed as silent. The API sends it as the metadata `because`."""

    HEARD = "heard"
    REFUSED = "refused"
    CONNECTED = "connected"
    NODE_UNREACHABLE = "node_unreachable"
    NODE_RESTARTED = "node_restarted"


def spare(holder: str, because: Spared, predicate: str) -> Refused:
    """The refusal to close a session. `predicate` continues a sentence about its holder."""
    metadata = (("because", because.value), ("holder", holder))
    return Refused(Reason.SESSION_NOT_SILENT, f"its holder {holder} {predicate}", "session_id", metadata=metadata)


def refuse_unless_silent(state: State, session: Session, since_ms: int) -> Refused | None:
    """Why the session may not be closed as silent, or None. `api/silent_sessions.py` has looked for open streams."""
    heard_ms = state.heard_ms(session)
    is_within_ttl = state.clock_ms <= heard_ms + session.ttl_ms
    if is_within_ttl or heard_ms != since_ms:
        return spare(session.holder, Spared.HEARD, f"was heard {format_remaining(state.clock_ms - heard_ms)} ago")
    if lockouts.is_refused(state, session):
        return spare(session.holder, Spared.REFUSED, "was not allowed to renew, so it may still be running")
    return None


# -- Who is waited for -------------------------------------------------------------------------------------------------


class Silence(NamedTuple):
    """An overdue session whose own TTL has passed."""

    heard_ms: int
    namespace: str
    holder: str
    session_id: str
    until_ms: int
    has_stream: bool
    """Its stream still renews it, as during a native call. That can outlast `until_ms`."""

    @property
    def advice(self) -> str:
        return f"{CLOSE_IF_SILENT} -n {self.namespace} {self.session_id}"

    def told(self, clock_ms: int) -> str:
        silent = f"{self.holder} has been silent for {format_remaining(clock_ms - self.heard_ms)}"
        return f"{silent}, and may be stopped or cut off; `{self.advice}` ends the wait; {CLOSE_IF_SILENT_RISK}"


def silence_of(state: State, session_id: str) -> Silence | None:
    """None unless the session is waited for, and would have expired by now otherwise."""
    if session_id not in state.overdue.rows:
        return None
    session = state.sessions[session_id]
    heard_ms = state.heard_ms(session)
    until_ms = _waited_until_ms(state, session)
    is_waiting = session_id in state.leases_by_session and session.deadline_ms > state.clock_ms + session.ttl_ms
    if state.features.silence_waits and is_waiting and lockouts.is_refused(state, session):
        until_ms = session.deadline_ms  # a refusal does not end a wait that has begun
    if not until_ms or state.clock_ms <= heard_ms + session.ttl_ms:
        return None
    has_stream = until_ms != session.deadline_ms <= state.clock_ms + session.ttl_ms
    ends_ms = max(until_ms, session.deadline_ms)
    return Silence(heard_ms, session.namespace, session.holder, session_id, ends_ms, has_stream)


def silences(state: State, resource: Resource | None = None) -> list[Silence]:
    """The earliest first. Without a resource, it reads every overdue session."""
    session_ids = state.overdue if resource is None else {state.leases[each].session_id for each in resource.leases}
    return sorted(filter(None, (silence_of(state, each) for each in session_ids)))


def by_machine(silences: Iterable[Silence]) -> list[list[Silence]]:
    """Group sorted sessions that went silent together, and whose holders end in the same `@host`. It is only shown."""
    groups: list[list[Silence]] = []
    latest: dict[str, list[Silence]] = {}
    for each in silences:
        host = each.holder.rpartition("@")[2]
        if host not in latest or each.heard_ms > latest[host][0].heard_ms + departures.ON_TIME_MS_MAX:
            latest[host] = []
            groups.append(latest[host])
        latest[host].append(each)
    return groups
