"""Network faults between nodes: partitions, delays, cut connections. Clients can always reach every node."""

from collections.abc import Callable, Sequence
from typing import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.processes.node_proxies import NodeLink, links_between, links_between_halves, links_of_node


class Partition(Fault):
    """Blocks some directed links between nodes, or only the packets larger than `above_bytes` on those links.

    `shape` receives the ids of all nodes, and returns the links to block.
    """

    def __init__(
        self, name: str, shape: Callable[[Sequence[str]], list[NodeLink]], above_bytes: int | None = None
    ) -> None:
        self.name = name
        self._shape = shape
        self._above_bytes = above_bytes
        self._links: list[NodeLink] = []
        self._nodes: tuple[str, ...] = ()
        self._held_before = 0

    @override
    async def inject(self, cluster: Cluster) -> None:
        self._nodes = cluster.ids
        self._links = self._shape(cluster.ids)
        self._held_before = (await cluster.network.block(self._links, self._above_bytes)).held_bytes

    @override
    async def heal(self, cluster: Cluster) -> None:
        reply = await cluster.network.unblock()
        held = reply.held_bytes - self._held_before
        if held > 0:
            self.proof = f"{held} bytes were held back"

    @property
    @override
    def cut_off_nodes(self) -> tuple[str, ...]:
        """The nodes that cannot form a majority with the nodes that they can still reach in both directions."""
        blocked = set() if self._above_bytes else set(self._links)
        alone = []
        for node in self._nodes:
            reached = [other for other in self._nodes if other == node or not {(node, other), (other, node)} & blocked]
            if len(reached) * 2 <= len(self._nodes):
                alone.append(node)
        return tuple(alone)


def isolate_node(node: str) -> Partition:
    """Return a partition that blocks all traffic between one node and the other nodes."""
    return Partition(f"{node} is cut off", lambda nodes: links_of_node(node, nodes))


def block_inbound(node: str) -> Partition:
    """Return a partition in which the node can send to its peers, but receives nothing from them."""
    return Partition(
        f"{node} receives nothing from the other nodes", lambda nodes: links_of_node(node, nodes, outbound=False)
    )


def block_outbound(node: str) -> Partition:
    """Return a partition in which the node receives from its peers, but nothing that it sends arrives."""
    return Partition(f"{node} cannot send to the other nodes", lambda nodes: links_of_node(node, nodes, inbound=False))


def split_with_bridge(node: str) -> Partition:
    """Return a partition that splits the other nodes into two halves, both of which can still reach `node`."""
    return Partition(
        f"only {node} connects the two halves of the cluster", lambda nodes: links_between_halves(node, nodes)
    )


def split_off_minority(minority: Sequence[str]) -> Partition:
    """Return a partition that separates the `minority` nodes from all other nodes."""
    return Partition(
        f"{', '.join(minority)} and the others cannot reach each other",
        lambda nodes: links_between(minority, [node for node in nodes if node not in minority]),
    )


class Slow(Fault):
    """Delays all traffic between nodes by `delay_s` in each direction."""

    def __init__(self, delay_s: float) -> None:
        self.name = f"all traffic between nodes is delayed by {delay_s * 1_000:g} ms"
        self._delay_s = delay_s
        self._delayed_before = 0

    @override
    async def inject(self, cluster: Cluster) -> None:
        self._delayed_before = (await cluster.network.slow(self._delay_s)).delayed_bytes

    @override
    async def heal(self, cluster: Cluster) -> None:
        reply = await cluster.network.slow(0.0)
        delayed = reply.delayed_bytes - self._delayed_before
        if delayed > 0:
            self.proof = f"{delayed} bytes were delayed"


class Cut(Fault):
    """Aborts every connection between nodes, and drops the data in flight. The nodes reconnect by themselves."""

    name = "all connections between nodes are cut"

    @override
    async def inject(self, cluster: Cluster) -> None:
        if cut := (await cluster.network.cut()).cut:
            self.proof = f"{cut} connections were cut"
