"""Finds out who made a gRPC call: its token, its certificate, and the user who owns its connection."""

import ipaddress
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import unquote

from grpc import aio

from garbagetruck.base.addresses import split_address
from garbagetruck.cluster.access.grants import token_proof
from garbagetruck.cluster.access.guard import Credentials
from garbagetruck.cluster.access.local_users import LocalUsers, Owner

type Context = aio.ServicerContext[Any, Any]

LOOPBACK_PEERS = ("ipv4:127.", "ipv6:[::1]:", "ipv6:%5B::1%5D:")


def extract_call_credentials(context: Context) -> Credentials:
    """Extract the caller's bearer token and client certificate from a call. Only the token's hash is returned."""
    proof = ""
    properties = context.auth_context()
    for key, value in context.invocation_metadata() or ():
        if key == "authorization" and isinstance(value, str) and value[:7].lower() == "bearer ":
            proof = token_proof(value[7:].strip())
    if has_tls(properties):
        chain = (*properties.get("x509_pem_cert", ()), *properties.get("x509_pem_cert_chain", ()))
        return Credentials(proof, b"".join(chain))
    return Credentials(proof, exposed=not context.peer().startswith(LOOPBACK_PEERS))


def has_tls(properties: Mapping[str, Iterable[bytes]]) -> bool:
    return b"ssl" in properties.get("transport_security_type", ())


class Port:
    """A port of the API. gRPC tells a call only the caller's address, and this class supplies the node's end."""

    def __init__(self, address: str, number: int) -> None:
        """`address` is the configured "host:port", and `number` is the port that was bound."""
        self.number = number
        self._ipv4 = "127.0.0.1"
        host = address.rpartition(":")[0].strip("[]")
        try:
            bound = ipaddress.ip_address(host)
        except ValueError:  # The host is `localhost`.
            return
        ipv4 = bound if isinstance(bound, ipaddress.IPv4Address) else bound.ipv4_mapped
        if ipv4 is not None:
            self._ipv4 = str(ipv4)

    def find_owner(self, peer: str, users: LocalUsers) -> Owner:
        """Return the owner of the connection from `peer`, which is gRPC's text for the caller's address."""
        if not peer.startswith(LOOPBACK_PEERS):
            return Owner.STRANGER
        family, _, address = peer.partition(":")
        own_host = self._ipv4 if family == "ipv4" else "::1"
        return users.find_owner((own_host, self.number), split_address(unquote(address)))
