"""The form of a ticket, and the lease behind it.

A ticket is a lease of that kind, under a reserved holder. The lease's id is a hash of the ticket's whole text, which
has a secret and the thing's place. So nobody can derive a ticket from a list of leases, or change the place in one.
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
from garbagetruck.cluster.machine.model import Resource
from garbagetruck.cluster.machine.outcomes import LeaseView
from garbagetruck.v1 import lease_pb2, temporary_pb2

SECRET_BYTES = 16
CHECKSUM_BYTES = 4
TICKET_FORM = re.compile(rf"{TICKET_PREFIX}[\w-]*", re.ASCII)


class Ticket(msgspec.Struct, array_like=True, frozen=True):
    """FORMAT: tickets wait in applications' queues while the nodes are upgraded."""

    secret: bytes
    root: str
    path: str
    root_id: str
    host: str
    handler: str


def write(call: Call, secret: bytes, place: temporary_pb2.Place) -> str:
    """The text begins with a checksum, which also covers the cluster and the namespace."""
    body = msgspec.msgpack.encode(Ticket(secret, place.root, place.path, place.root_id, place.host, place.handler))
    issuer = f"{call.node.machine.cluster_id}\n{call.namespace}\n".encode()
    checksum = hashlib.blake2b(issuer + body, digest_size=CHECKSUM_BYTES).digest()
    return TICKET_PREFIX + base64.urlsafe_b64encode(checksum + body).decode().rstrip("=")


def place_of(call: Call, text: str) -> temporary_pb2.Place:
    """Raises `CallError`. A ticket that is damaged or misdirected is not called gone: its message would be dropped."""
    remedy = f"pass on exactly its text, which begins with {TICKET_PREFIX}"
    if not TICKET_FORM.fullmatch(text):
        raise errors.invalid("ticket", f"is not a ticket, or has quotes or other text around it; {remedy}")
    try:
        body = base64.urlsafe_b64decode(f"{text.removeprefix(TICKET_PREFIX)}==")[CHECKSUM_BYTES:]
        fields = msgspec.structs.asdict(msgspec.msgpack.decode(body, type=Ticket))
    except (ValueError, msgspec.MsgspecError):
        raise errors.invalid("ticket", f"is incomplete; {remedy}") from None
    secret = fields.pop("secret")
    if write(call, secret, place := temporary_pb2.Place(**fields)) != text:
        problem = f"was changed, or was made in another cluster or in another namespace than {call.namespace!r}"
        raise errors.invalid("ticket", f"{problem}; pass it on unchanged, and use the sender's cluster and namespace")
    return place


def lease_id_of(text: str) -> str:
    return encode_id(hashlib.blake2b(text.encode(), digest_size=ID_LENGTH, person=b"ticket").digest())


def lease_of(call: Call, text: str) -> LeaseView | None:
    """The ticket's lease, also if it has ended, as far as this node knows."""
    machine = call.node.machine
    lease = machine.lease(lease_id_of(text), machine.clock_ms)
    return lease if lease and (lease.namespace, lease.kind) == (call.namespace, LeaseKind.TICKET) else None


def is_for(lease: LeaseView, resource: Resource) -> bool:
    """Whether it is a lease of this generation. A later one began with a higher token."""
    return lease.resource == resource.name and resource.generation <= lease.fencing_token


def generation_for(call: Call, asked: lease_pb2.AcquireRequest | lease_pb2.AcquireItem) -> int:
    """The generation that an acquire may lease by its ticket. A holder that comes back needs no valid one."""
    machine = call.node.machine
    namespace = call.namespace
    lease = lease_of(call, asked.ticket)
    resource = machine.resource(namespace, asked.resource)
    if lease is not None and isinstance(resource, Resource) and is_for(lease, resource):
        return asked.generation or resource.generation
    if not machine.is_comeback_attempt(namespace, asked.resource, asked.generation, asked.holder, asked.session_id):
        why = "the cluster does not know the ticket" if lease is None else "the ticket's thing is gone"
        call.rights.refuse(why, "GONE", field="ticket")
    return asked.generation
