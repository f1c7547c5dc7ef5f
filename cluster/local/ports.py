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
"""All offsets, beginning with the API's."""

BASES = range(18_000, 31_500, 20)
"""Below the ports that the kernel hands out by itself (32768 and up), so that no connection takes one meanwhile."""


class NoFreePorts(OSError):
    """Each of the `BASES` has a port that is in use."""


def free_base_port(nodes: int) -> int:
    """Choose a base for a throw-away cluster, all of whose ports are free now. Raises `NoFreePorts`."""
    for base in random.SystemRandom().sample(BASES, len(BASES)):
        if _are_free(base + offset + number for offset in PORT_OFFSETS for number in range(1, nodes + 1)):
            return base
    raise NoFreePorts("no free ports on this machine")


def _are_free(ports: Iterable[int]) -> bool:
    with ExitStack() as held:
        for port in ports:
            probe = held.enter_context(socket.socket())
            try:
                probe.bind((HOST, port))
            except OSError:
                return False
    return True
