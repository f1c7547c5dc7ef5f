"""The ports of a cluster on one machine. Node number `i` listens on `base + offset + i`, for each offset below."""

import random
import socket
from collections.abc import Iterable
from contextlib import ExitStack

HOST = "127.0.0.1"

HTTP_PORT_OFFSET = 100
RAFT_PORT_OFFSET = 200
PEER_PORT_OFFSET = 400
TLS_PORT_OFFSETS = {"api_tls": 300, "api_certificates": 350}
PORT_OFFSETS = (0, HTTP_PORT_OFFSET, RAFT_PORT_OFFSET, *TLS_PORT_OFFSETS.values(), PEER_PORT_OFFSET)
"""The offsets from the base port of all of a node's listeners. The first, 0, is that of the API."""

BASES = range(18_000, 31_500, 20)
"""The base ports to try. They lie below the ephemeral range (32768 and up), so no outgoing connection takes one."""


class NoFreePorts(OSError):
    """No base port is usable, because every candidate in `BASES` needs a port that is in use."""


def free_base_port(nodes: int) -> int:
    """Return a random base port for a temporary cluster, for which all ports are currently free.

    Raises `NoFreePorts`.
    """
    for base in random.SystemRandom().sample(BASES, len(BASES)):
        if _are_ports_free(base + offset + number for offset in PORT_OFFSETS for number in range(1, nodes + 1)):
            return base
    raise NoFreePorts("no free ports on this machine")


def _are_ports_free(ports: Iterable[int]) -> bool:
    with ExitStack() as held:
        for port in ports:
            probe = held.enter_context(socket.socket())
            try:
                probe.bind((HOST, port))
            except OSError:
                return False
    return True
