"""A proxy for each directed pair of nodes and kind of connection, and the shapes of partitions.

A block applies to a direction between two nodes, whichever node dialled and whatever the connection is for.
"""

from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from itertools import permutations, product

from garbagetruck.base.addresses import split_address
from garbagetruck.chaos.processes.proxy import Direction, Wire

HOST = "127.0.0.1"

StorageLink = tuple[str, str]
"""From a node to another."""


class ConnectionKind(StrEnum):
    """What a connection between nodes is for."""

    RAFT = "raft"
    PEER = "peer"


class NodeProxies:
    """All proxies. They run in the `carrier` process."""

    def __init__(self, listening: Mapping[tuple[str, ConnectionKind], str]) -> None:
        """`listening`: where each node really listens, by node and kind."""
        self.pairs = tuple(permutations(dict.fromkeys(node for node, _ in listening), 2))
        """(dialling node, listening node) pairs."""
        self._wires: dict[tuple[str, str, ConnectionKind], Wire] = {}
        for (dialler, listener), kind in product(self.pairs, ConnectionKind):
            self._wires[dialler, listener, kind] = Wire(split_address(listening[listener, kind]))

    async def open(self) -> None:
        """Listen, on ports that the kernel chooses."""
        for wire in self._wires.values():
            await wire.open(HOST, 0)

    def address(self, dialler: str, listener: str, kind: ConnectionKind) -> str:
        """Where `dialler` finds `listener`."""
        return self._wires[dialler, listener, kind].address

    # -- faults -------------------------------------------------------------------------------------------------

    def block(self, ways: Iterable[StorageLink], above_bytes: int | None = None) -> None:
        """Let nothing, or no larger packet, pass from the first node of each way to the second."""
        for source, target in ways:
            for kind in ConnectionKind:
                self._wires[source, target, kind].block(Direction.OUT, above_bytes=above_bytes)
                self._wires[target, source, kind].block(Direction.BACK, above_bytes=above_bytes)

    def unblock(self) -> None:
        """Everything passes again, also what was held."""
        for wire in self._wires.values():
            wire.unblock()

    def slow(self, delay_s: float) -> None:
        for wire in self._wires.values():
            wire.slow(delay_s)

    def cut(self) -> int:
        """Close every connection between nodes, and return how many there were."""
        return sum(wire.cut() for wire in self._wires.values())

    # -- what was done ------------------------------------------------------------------------------------------

    @property
    def held_bytes(self) -> int:
        """The bytes that have waited for a blocked direction so far."""
        return sum(conditions.held_bytes for wire in self._wires.values() for conditions in wire.conditions.values())

    @property
    def delayed_bytes(self) -> int:
        return sum(conditions.delayed_bytes for wire in self._wires.values() for conditions in wire.conditions.values())


def between(group: Iterable[str], others: Iterable[str]) -> list[StorageLink]:
    """Every way from one group to the other, and back."""
    pairs = list(product(group, others))
    return [*pairs, *((other, one) for one, other in pairs)]


def context(node: str, nodes: Sequence[str], *, inbound: bool = True, outbound: bool = True) -> list[StorageLink]:
    """Every way to and from one node, or only one of them."""
    others = [other for other in nodes if other != node]
    to_it = [(other, node) for other in others] if inbound else []
    from_it = [(node, other) for other in others] if outbound else []
    return [*to_it, *from_it]


def all_but(bridge: str, nodes: Sequence[str]) -> list[StorageLink]:
    """Two halves that do not hear each other, and one node that hears both."""
    others = [node for node in nodes if node != bridge]
    half = len(others) // 2
    return between(others[:half], others[half:])
