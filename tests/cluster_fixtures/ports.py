"""Ports for a whole cluster, which no other test takes.

A port is bound only some time after it was found free, and is free again while its node restarts. So each node's ports
are reserved, by a name among the abstract Unix sockets. Every process that shares the ports sees that name, and it
disappears with its process.
"""

import os
import random
import socket
from collections import deque
from contextlib import ExitStack, suppress

from garbagetruck.cluster.local.ports import BASES, PORT_OFFSETS
from garbagetruck.storage.embedded.server import PORTS as POSTGRES_PORTS

NODES_PER_BLOCK = 50
"""The smallest distance between two of `PORT_OFFSETS`. So no two nodes of a block have a port in common."""
BLOCKS = range(10_000, min(BASES.start, POSTGRES_PORTS.start), 500)
"""Below the ports that the kernel hands out, and those that `bench`, `chaos`, the demo and PostgreSQL choose."""
RESERVED_MAX = 32
"""A process keeps the reservations of this many nodes, the latest ones."""

_reserved: deque[int] = deque()


def free_base_port(nodes: int) -> int:
    """A base whose ports, as `up` lays them out for so many nodes, are free and reserved."""
    bases = [block + shift for block in BLOCKS for shift in range(NODES_PER_BLOCK - nodes + 1)]
    random.SystemRandom().shuffle(bases)
    for base in bases:
        with suppress(OSError):
            _reserve(range(base + 1, base + 1 + nodes))
            return base
    raise AssertionError(f"no ports for {nodes} nodes are free in {BLOCKS}")


def _reserve(api_ports: range) -> None:
    with ExitStack() as stack:
        names = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in api_ports]
        for name, port in zip(names, api_ports, strict=True):
            name.bind(f"\0garbagetruck-tests-{port}")
            for offset in PORT_OFFSETS:
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port + offset))
        _reserved.extend(name.detach() for name in names)
    while len(_reserved) > RESERVED_MAX:
        os.close(_reserved.popleft())
