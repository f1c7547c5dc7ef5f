"""Sessions whose heartbeats are overdue, and which a node renews because their holder's stream is open (I15).

A native call can stop a program's heartbeats, while gRPC still answers pings. But a proxy can also keep the stream of a
dead program open. So such a renewal postpones the expiry, for an hour at most, and has no other effect of a heartbeat:

- The brakes count the holder as silent. Otherwise a few streams that outlast a network cut would keep them off.
- It clears no refusal: see `lockouts`.

Only a session with leases is renewed. It is overdue until its holder renews it, or until it ends.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine import brakes
from garbagetruck.cluster.machine.model import Overdue, Session
from garbagetruck.cluster.machine.state import State

POSTPONED_MS_MAX = 3_600_000


def due_in_ms(state: State, session: Session, clock_ms: int) -> int:
    """How long its stream has nothing to do; 0 or less: it should renew the session now.

    A client renews thrice a TTL, so a heartbeat is overdue when half of the TTL is left.
    """
    if session.id not in state.leases_by_session or session.deadline_ms >= _latest_deadline_ms(state, session):
        return session.ttl_ms // 2
    return session.deadline_ms - session.ttl_ms // 2 - clock_ms


def renew(state: State, session: Session) -> int:
    """Renew the session if that is due: a heartbeat may have overtaken this renewal. Return the time left."""
    if due_in_ms(state, session, state.clock_ms) > 0:
        return max(0, session.deadline_ms - state.clock_ms)
    if session.id not in state.overdue:
        state.overdue.put(session.id, Overdue(session.id, session.namespace, session.holder, state.heard_ms(session)))
        brakes.note_silence(state, session)
    deadline_ms = min(state.clock_ms + session.ttl_ms, _latest_deadline_ms(state, session))
    state.sessions.prolong({session.id: replace(session, deadline_ms=deadline_ms)})
    return max(0, deadline_ms - state.clock_ms)


def _latest_deadline_ms(state: State, session: Session) -> int:
    return state.heard_ms(session) + session.ttl_ms + POSTPONED_MS_MAX
