"""Completes an acquire that has a ticket but no resource, which spares the ticket's receiver a call of `FindOwner`.

Only the usual case is served: the ticket is open, and its resource owns exactly the ticket's thing. This node's state
may lag. That is safe, because the acquire names a generation, which the state machine checks (I1).
"""

from contextlib import suppress

from garbagetruck.cluster.api import errors, marked_things, places, tickets
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.machine.records import LeaseState, Resource
from garbagetruck.v1.lease_pb2 import AcquireItem, AcquireRequest
from garbagetruck.v1.temporary_pb2 import Place


def is_incomplete(request: AcquireRequest | AcquireItem) -> bool:
    return not request.resource and bool(request.ticket)


def complete(call: Call, request: AcquireRequest | AcquireItem) -> Place:
    """Fill in the ticket's resource and generation, and return the place of its thing. Raises `CallError`."""
    with suppress(CallError):
        if found := _find_owner(call, request.ticket):
            owner, place = found
            request.resource = owner.name
            request.generation = owner.generation
            request.existing = True
            return place
    raise errors.from_reason("LOOKUP_NEEDED", "this ticket does not lead straight to a resource; call FindOwner")


def _find_owner(call: Call, ticket: str) -> tuple[Resource, Place] | None:
    lease = tickets.find_ticket_lease(call, ticket)
    if lease is None or lease.state is not LeaseState.ACTIVE:
        return None
    for match in places.find_handlers_for_place(call, tickets.decode_ticket_location(call, ticket)):
        found = call.node.machine.find_ownership(match.resolve_cleanup(call).target)
        owner = found.owner
        is_usual = not (found.is_part or found.is_kept or found.is_going or marked_things.is_marked(found))
        if is_usual and owner and owner.namespace == call.namespace and tickets.is_lease_of_generation(lease, owner):
            return owner, match.to_place()
    return None
