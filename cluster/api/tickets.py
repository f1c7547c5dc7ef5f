"""Encodes and decodes tickets, and finds the lease that belongs to a ticket.

A ticket is backed by a lease of the kind TICKET, under a reserved holder name. The lease's id is a hash of the ticket's
whole text, which contains a secret and the file's location. So nobody can derive a ticket from a list of leases, or
change the location in a ticket.
"""

import base64
import hashlib
import re

import msgspec

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.base.roots import TICKET_PREFIX
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.ids import ID_LENGTH, encode_id
from garbagetruck.cluster.machine.records import Resource
from garbagetruck.cluster.machine.records.outcomes import LeaseView
from garbagetruck.v1 import lease_pb2, temporary_pb2

SECRET_BYTES = 16
CHECKSUM_BYTES = 4
TICKET_FORM = re.compile(rf"{TICKET_PREFIX}[\w-]*", re.ASCII)


class Ticket(msgspec.Struct, array_like=True, frozen=True):
    """The contents of a ticket.

    FORMAT: this must stay compatible, because tickets wait in applications' queues while the nodes are upgraded.
    """

    secret: bytes
    root: str
    path: str
    root_id: str
    host: str
    handler: str


def encode_ticket(call: Call, secret: bytes, place: temporary_pb2.Place) -> str:
    """Encode a ticket as text. The text starts with a checksum that also covers the cluster's id and the namespace."""
    body = msgspec.msgpack.encode(Ticket(secret, place.root, place.path, place.root_id, place.host, place.handler))
    issuer = f"{call.node.machine.cluster_id}\n{call.namespace}\n".encode()
    checksum = hashlib.blake2b(issuer + body, digest_size=CHECKSUM_BYTES).digest()
    return TICKET_PREFIX + base64.urlsafe_b64encode(checksum + body).decode().rstrip("=")


def decode_ticket_location(call: Call, text: str) -> temporary_pb2.Place:
    """Decode a ticket, and return the location of its file. Raise `CallError` if the ticket is invalid.

    A ticket that is damaged or was sent to the wrong cluster deliberately does not get the error reason GONE. That
    reason would make the receiving program drop the message that carried the ticket.
    """
    remedy = f"pass the ticket's exact text, which begins with {TICKET_PREFIX}"
    if not TICKET_FORM.fullmatch(text):
        raise errors.invalid("ticket", f"is not a ticket, or has quotes or other text around it; {remedy}")
    try:
        body = base64.urlsafe_b64decode(f"{text.removeprefix(TICKET_PREFIX)}==")[CHECKSUM_BYTES:]
        fields = msgspec.structs.asdict(msgspec.msgpack.decode(body, type=Ticket))
    except ValueError, msgspec.MsgspecError:
        raise errors.invalid("ticket", f"is incomplete; {remedy}") from None
    secret = fields.pop("secret")
    place = temporary_pb2.Place(**fields)
    if encode_ticket(call, secret, place) != text:
        problem = (
            f"was changed, or was made in another cluster or another namespace (this call uses {call.namespace!r})"
        )
        raise errors.invalid("ticket", f"{problem}; pass it on unchanged, and use the sender's cluster and namespace")
    return place


def ticket_to_lease_id(text: str) -> str:
    return encode_id(hashlib.blake2b(text.encode(), digest_size=ID_LENGTH, person=b"ticket").digest())


def find_ticket_lease(call: Call, text: str) -> LeaseView | None:
    """Return the ticket's lease, active or ended, from this node's state. Return None if the lease is not known."""
    machine = call.node.machine
    lease = machine.lease(ticket_to_lease_id(text), machine.clock_ms)
    return lease if lease and (lease.namespace, lease.kind) == (call.namespace, LeaseKind.TICKET) else None


def is_lease_of_generation(lease: LeaseView, resource: Resource) -> bool:
    """Return True if the lease belongs to the resource's current generation, and not to an earlier one.

    The test relies on a generation that began after the lease having a number above the lease's fencing token.
    """
    return lease.resource == resource.name and resource.generation <= lease.fencing_token


def generation_allowed_by_ticket(call: Call, request: lease_pb2.AcquireRequest | lease_pb2.AcquireItem) -> int:
    """Return the generation that an acquire may lease by presenting its ticket. Refuse the call if there is none.

    A holder that is regaining an expired lease is allowed even if its ticket is no longer valid.
    """
    machine = call.node.machine
    namespace = call.namespace
    lease = find_ticket_lease(call, request.ticket)
    resource = machine.resource(namespace, request.resource)
    if lease is not None and isinstance(resource, Resource) and is_lease_of_generation(lease, resource):
        return request.generation or resource.generation
    if not machine.is_comeback_attempt(
        namespace, request.resource, request.generation, request.holder, request.session_id
    ):
        why = "the ticket's resource is gone"
        if lease is None:
            why = "the cluster does not know the ticket, so it is lost, although its file may still exist"
        call.rights.refuse(why, "GONE", field="ticket")
    return request.generation
