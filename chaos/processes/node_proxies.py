"""The proxies between the nodes, and functions that compute which links a partition blocks.

There is one proxy for each ordered pair of nodes and each kind of connection. Blocking a link stops all data from one
node to another, on every kind of connection, and no matter which node opened the connection.
"""

from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from itertools import permutations, product

from garbagetruck.base.addresses import split_address
from garbagetruck.chaos.processes.proxy import Direction, Wire

HOST = "127.0.0.1"

NodeLink = tuple[str, str]
"""A directed link between two nodes, as (source id, destination id)."""


class ConnectionKind(StrEnum):
    """The purpose of a connection between two nodes."""

    RAFT = "raft"
    PEER = "peer"


class NodeProxies:
    """All proxies between the nodes of a cluster. They run in the proxy process (`proxy_process`)."""

    def __init__(self, listening: Mapping[tuple[str, ConnectionKind], str]) -> None:
        """`listening` maps each node id and kind of connection to the node's real address."""
        self.pairs = tuple(permutations(dict.fromkeys(node for node, _ in listening), 2))
        """All ordered pairs of node ids, as (connecting node, listening node)."""
        self._wires: dict[tuple[str, str, ConnectionKind], Wire] = {}
        for (dialler, listener), kind in product(self.pairs, ConnectionKind):
            self._wires[dialler, listener, kind] = Wire(split_address(listening[listener, kind]))

    async def open(self) -> None:
        """Make every proxy listen on a port that the kernel chooses."""
        for wire in self._wires.values():
            await wire.open(HOST, 0)

    def address(self, dialler: str, listener: str, kind: ConnectionKind) -> str:
        """Return the address of the proxy through which the node `dialler` reaches the node `listener`."""
        return self._wires[dialler, listener, kind].address

    # -- faults -------------------------------------------------------------------------------------------------

    def block(self, links: Iterable[NodeLink], above_bytes: int | None = None) -> None:
        """Block the given (source, destination) links. With `above_bytes`, block only packets larger than that."""
        for source, target in links:
            for kind in ConnectionKind:
                self._wires[source, target, kind].block(Direction.OUT, above_bytes=above_bytes)
                self._wires[target, source, kind].block(Direction.BACK, above_bytes=above_bytes)

    def unblock(self) -> None:
        """Unblock all links, and deliver the data that was held back."""
        for wire in self._wires.values():
            wire.unblock()

    def slow(self, delay_s: float) -> None:
        for wire in self._wires.values():
            wire.slow(delay_s)

    def cut(self) -> int:
        """Close every connection between nodes, and return how many there were."""
        return sum(wire.cut() for wire in self._wires.values())

    # -- counters -----------------------------------------------------------------------------------------------

    @property
    def held_bytes(self) -> int:
        """The total number of bytes that blocked links have held back so far."""
        return sum(conditions.held_bytes for wire in self._wires.values() for conditions in wire.conditions.values())

    @property
    def delayed_bytes(self) -> int:
        return sum(conditions.delayed_bytes for wire in self._wires.values() for conditions in wire.conditions.values())


def links_between(group: Iterable[str], others: Iterable[str]) -> list[NodeLink]:
    """Return all links between two groups of nodes, in both directions."""
    pairs = list(product(group, others))
    return [*pairs, *((other, one) for one, other in pairs)]


def links_of_node(node: str, nodes: Sequence[str], *, inbound: bool = True, outbound: bool = True) -> list[NodeLink]:
    """Return the links to `node` if `inbound` is true, and the links from `node` if `outbound` is true."""
    others = [other for other in nodes if other != node]
    inbound_links = [(other, node) for other in others] if inbound else []
    outbound_links = [(node, other) for other in others] if outbound else []
    return [*inbound_links, *outbound_links]


def links_between_halves(bridge: str, nodes: Sequence[str]) -> list[NodeLink]:
    """Split the nodes other than `bridge` into two halves, and return all links between those halves."""
    others = [node for node in nodes if node != bridge]
    half = len(others) // 2
    return links_between(others[:half], others[half:])
