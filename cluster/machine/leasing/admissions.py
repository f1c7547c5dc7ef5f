"""Lets the receiver of an open ticket lease its file, regardless of quotas and other limits.

This is called an *admission*. Without it, the file would be deleted when the ticket expires.

Each ticket admits one lease at a time. While there is no such lease, the ticket also admits sessions in which to take
it. While there is one, the ticket admits new resources in that lease's session, which count as copies of the file.
`keep_as` needs such a copy, and without it a full queue could never drain.
"""

from msgspec.structs import replace

from garbagetruck.base.kinds import TICKET
from garbagetruck.cluster.machine.records import Admission, Lease, ResourceKey, Session
from garbagetruck.cluster.machine.records.operations import AcquireLease, OpenSession
from garbagetruck.cluster.machine.state import State, kinds

SESSIONS_PER_TICKET_MAX = 16
"""The most sessions that the receivers of one ticket may have open despite quotas and other limits.

One is not enough, because a receiver that fails keeps its session, and the ticket may pass to another receiver.
"""
COPIES_PER_TICKET_MAX = 4
"""How many copies of a ticket's file the ticket's receiver may lease at once while exempt from quotas and limits."""


def is_admitted_by_ticket(state: State, operation: AcquireLease | OpenSession) -> bool:
    """Return True if the operation names an open ticket that lets it bypass limits."""
    if isinstance(operation, OpenSession):
        return ticket_admits(state, operation.namespace, operation.ticket_id, None)
    return ticket_admits(state, operation.namespace, operation.ticket_id, operation.resource, operation.session_id)


def ticket_admits(state: State, namespace: str, ticket_id: str, resource: str | None, session_id: str = "") -> bool:
    """Return True if the ticket currently lets a new lease on `resource` bypass limits.

    Pass `resource=None` to check a new session instead of a lease.
    """
    ticket = state.leases.get(ticket_id) if state.features.ticket_admissions else None
    if ticket is None or ticket.namespace != namespace or kinds.kind_of(state, ticket) is not TICKET:
        return False
    admission = _active_ticket_exemptions(state, ticket)
    if not admission.lease_id:
        if resource is None:
            return len(admission.session_ids) < SESSIONS_PER_TICKET_MAX
        return ticket.resource == resource
    if resource is None or not session_id or state.leases[admission.lease_id].session_id != session_id:
        return False
    return (namespace, resource) not in state.resources and len(admission.copies) < COPIES_PER_TICKET_MAX


def record_ticket_admission(state: State, ticket_id: str, admitted: Lease | Session) -> None:
    """Record that a new lease or session was allowed to bypass limits because of this ticket."""
    admission = _active_ticket_exemptions(state, state.leases[ticket_id])
    if isinstance(admitted, Session):
        admission = replace(admission, session_ids=(*admission.session_ids, admitted.id))
    elif admission.lease_id:
        admission = replace(admission, copies=(*admission.copies, admitted.resource))
    else:
        admission = replace(admission, lease_id=admitted.id)
    state.admissions.put(ticket_id, admission)


def _active_ticket_exemptions(state: State, ticket: Lease) -> Admission:
    """Return the lease, sessions and copies that this ticket has exempted from quotas, and that have not ended yet."""
    admission = state.admissions.get(ticket.id) or Admission(ticket.id)
    return Admission(
        ticket.id,
        admission.lease_id if admission.lease_id in state.leases else "",
        tuple(each for each in admission.session_ids if each in state.sessions),
        tuple(each for each in admission.copies if _is_leased(state, (ticket.namespace, each))),
    )


def _is_leased(state: State, key: ResourceKey) -> bool:
    return key in state.resources and bool(state.resources[key].leases)
