"""Holders that come back. Once for each lease that expired, no limit refuses its holder or that one's session (I12).

- A lease that ends without its holder's doing leaves an `Absence`, which lasts as long as the resource's generation.
  So a comeback does not depend on the bounded records of ended leases and sessions.
- An acquire of the same holder that names the generation uses the absence up. Nobody else gains by it.
- A holder may have as many new sessions that have taken nothing back yet as it has absences from sessions.
- A restore leaves no record of the leases and sessions that it has lost. While its quarantine lasts, every session may
  be replaced, and a holder that names a lost lease may have one on a resource that the restored cluster would clean.

The receiver of an open ticket passes the limits, too: its thing would otherwise go when the ticket expires. Each ticket
admits one lease at a time. While that place is free, it also admits the session for such a lease. While it is
taken, it admits that session's copies: `keep_as` needs one, and a full queue could otherwise never drain.
"""

from msgspec.structs import replace

from garbagetruck.base.kinds import TICKET
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine import kinds, quarantine
from garbagetruck.cluster.machine.comeback_tables import Absence, Admission, Returning
from garbagetruck.cluster.machine.model import TOKEN_COUNTER_BITS, EndReason, Lease, ResourceKey, Session
from garbagetruck.cluster.machine.operations import AcquireLease, OpenSession
from garbagetruck.cluster.machine.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State

ABSENT_MS_MAX = 7 * DAY_MS
"""Others may use a resource for years. So each new absence drops the oldest, once that outlasts the grace by this."""
SESSIONS_PER_TICKET_MAX = 16
"""At a time. A receiver that fails keeps its session, and the ticket may go to another."""
COPIES_PER_TICKET_MAX = 4
"""At a time."""
NO_ROOM = Refused(
    Reason.OVERLOADED, "the cluster has room only for holders that come back; try again later", retry_after_ms=1_000
)


def note_absence(state: State, lease: Lease, reason: EndReason, ended_ms: int, *, may_return: bool) -> None:
    """Call it after the lease has left its resource."""
    key = (lease.namespace, lease.resource)
    if not state.features.comebacks or key not in state.resources:
        return
    oldest = state.absences.oldest(key)
    if oldest and oldest.ended_ms + state.grace_ms(state.resources[key]) + ABSENT_MS_MAX < state.clock_ms:
        state.absences.pop(oldest.id)
    state.absences.put(lease.id, Absence(lease.id, *key, lease.holder, lease.session_id, ended_ms, reason, may_return))


def is_too_late(state: State, key: ResourceKey, generation: int) -> bool:
    """Whether this generation is gone, or a cleanup may have touched it."""
    if not generation or not state.features.comebacks:
        return False
    resource = state.resources.get(key)
    return resource is None or resource.generation != generation or not resource.is_intact


def expired_lease(state: State, key: ResourceKey, generation: int, holder: str) -> str:
    """The id of a lease for which the holder may take this generation back; empty if there is none."""
    if not generation or not state.features.comebacks or is_too_late(state, key, generation):
        return ""
    for absence in state.absences.of_resource(key):
        if absence.holder == holder and absence.may_return:
            return absence.id
    unswept = _unswept_sessions(state, key[0], holder)
    return next((each for each in state.resources[key].leases if state.leases[each].session_id in unswept), "")


def _unswept_sessions(state: State, namespace: str, holder: str) -> set[str]:
    """The holder's expired sessions, as long as the sweep has not ended all their leases."""
    expired = (each for each in state.draining.values() if each.reason is EndReason.EXPIRED)
    return {each.id for each in expired if (each.namespace, each.holder) == (namespace, holder)}


def awaits_session(state: State, namespace: str, holder: str) -> bool:
    """Whether the holder needs one more session to take its resources back."""
    absent = state.absences.from_sessions[namespace, holder] + len(_unswept_sessions(state, namespace, holder))
    return state.features.comebacks and state.returning.counts[namespace, holder] < absent


def _is_in_quarantine(state: State, namespace: str) -> bool:
    return state.features.comebacks and quarantine.left_ms(state, namespace) is not None


def follows_restore(state: State, operation: AcquireLease) -> bool:
    """Whether it names a lease from before the latest restore, since which nothing has been cleaned."""
    generation = operation.lost_generation
    is_earlier = bool(generation) and generation >> TOKEN_COUNTER_BITS < state.incarnation
    return is_earlier and _is_in_quarantine(state, operation.namespace)


def is_comeback(state: State, operation: AcquireLease | OpenSession) -> bool:
    if isinstance(operation, OpenSession):
        is_awaited = operation.resumes and awaits_session(state, operation.namespace, operation.holder)
        return is_awaited or (operation.resumes and _is_in_quarantine(state, operation.namespace))
    if not operation.generation and not operation.lost_generation:
        return False
    key = (operation.namespace, operation.resource)
    session = state.sessions.get(operation.session_id)
    holder = operation.holder if session is None else session.holder
    if key in state.resources and follows_restore(state, operation):
        return all(state.leases[each].holder != holder for each in state.resources[key].leases)
    return bool(expired_lease(state, key, operation.generation, holder))


def note_session(state: State, session: Session) -> None:
    state.returning.put(session.id, Returning(session.id, session.namespace, session.holder))


def note_return(state: State, lease: Lease, expired_id: str) -> None:
    state.absences.discard(expired_id)
    state.returning.discard(lease.session_id)


# -- Tickets -----------------------------------------------------------------------------------------------------------


def passes_limits(state: State, operation: AcquireLease | OpenSession) -> bool:
    return is_comeback(state, operation) or is_admitted(state, operation)


def is_admitted(state: State, operation: AcquireLease | OpenSession) -> bool:
    if isinstance(operation, OpenSession):
        return admits(state, operation.namespace, operation.ticket_id, None)
    return admits(state, operation.namespace, operation.ticket_id, operation.resource, operation.session_id)


def admits(state: State, namespace: str, ticket_id: str, resource: str | None, session_id: str = "") -> bool:
    """Whether the ticket admits a lease on this resource now. None asks for a session instead."""
    ticket = state.leases.get(ticket_id) if state.features.ticket_admissions else None
    if ticket is None or ticket.namespace != namespace or kinds.of(state, ticket) is not TICKET:
        return False
    known = _admission(state, ticket)
    if not known.lease_id:
        return len(known.session_ids) < SESSIONS_PER_TICKET_MAX if resource is None else ticket.resource == resource
    if resource is None or not session_id or state.leases[known.lease_id].session_id != session_id:
        return False
    return (namespace, resource) not in state.resources and len(known.copies) < COPIES_PER_TICKET_MAX


def note_admitted(state: State, ticket_id: str, made: Lease | Session) -> None:
    known = _admission(state, state.leases[ticket_id])
    if isinstance(made, Session):
        known = replace(known, session_ids=(*known.session_ids, made.id))
    elif known.lease_id:
        known = replace(known, copies=(*known.copies, made.resource))
    else:
        known = replace(known, lease_id=made.id)
    state.admissions.put(ticket_id, known)


def _admission(state: State, ticket: Lease) -> Admission:
    """The ticket's record, without what has ended."""
    known = state.admissions.get(ticket.id) or Admission(ticket.id)
    return Admission(
        ticket.id,
        known.lease_id if known.lease_id in state.leases else "",
        tuple(each for each in known.session_ids if each in state.sessions),
        tuple(each for each in known.copies if _is_leased(state, (ticket.namespace, each))),
    )


def _is_leased(state: State, key: ResourceKey) -> bool:
    return key in state.resources and bool(state.resources[key].leases)
