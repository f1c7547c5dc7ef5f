"""Network faults between nodes: partitions, delays, cut connections. Clients can always reach every node."""

from collections.abc import Callable, Sequence

from typing_extensions import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.processes.node_proxies import StorageLink, all_but, between, context


class Partition(Fault):
    """Blocks some directions between nodes, or only their larger packets. `shape` computes them from all node ids."""

    def __init__(
        self, name: str, shape: Callable[[Sequence[str]], list[StorageLink]], above_bytes: int | None = None
    ) -> None:
        self.name = name
        self._shape = shape
        self._above_bytes = above_bytes
        self._ways: list[StorageLink] = []
        self._nodes: tuple[str, ...] = ()
        self._held_before = 0

    @override
    async def inject(self, cluster: Cluster) -> None:
        self._nodes, self._ways = cluster.ids, self._shape(cluster.ids)
        self._held_before = (await cluster.network.block(self._ways, self._above_bytes)).held_bytes

    @override
    async def heal(self, cluster: Cluster) -> None:
        if (held := (await cluster.network.unblock()).held_bytes - self._held_before) > 0:
            self.proof = f"{held} bytes were held back"

    @property
    @override
    def cut_off(self) -> tuple[str, ...]:
        """The nodes that have a two-way link to fewer than half of the others."""
        blocked = set() if self._above_bytes else set(self._ways)
        alone = []
        for node in self._nodes:
            reached = [other for other in self._nodes if other == node or not {(node, other), (other, node)} & blocked]
            if len(reached) * 2 <= len(self._nodes):
                alone.append(node)
        return tuple(alone)


def isolated(node: str) -> Partition:
    """One node alone: nothing in, nothing out."""
    return Partition(f"{node} is cut off", lambda nodes: context(node, nodes))


def deaf(node: str) -> Partition:
    """The node can send, but receives nothing."""
    return Partition(f"{node} hears nothing", lambda nodes: context(node, nodes, outbound=False))


def mute(node: str) -> Partition:
    """The node receives, but nothing that it sends arrives."""
    return Partition(f"{node} is not heard", lambda nodes: context(node, nodes, inbound=False))


def bridged(node: str) -> Partition:
    """Two halves cannot reach each other, and this node reaches both."""
    return Partition(f"only {node} connects two halves", lambda nodes: all_but(node, nodes))


def split(minority: Sequence[str]) -> Partition:
    """These on one side, all others on the other."""
    return Partition(
        f"{', '.join(minority)} and the others do not hear each other",
        lambda nodes: between(minority, [node for node in nodes if node not in minority]),
    )


class Slow(Fault):
    """Everything between nodes takes longer, by `delay_s` in each direction."""

    def __init__(self, delay_s: float) -> None:
        self.name = f"everything between nodes takes {delay_s * 1_000:g} ms longer"
        self._delay_s = delay_s
        self._delayed_before = 0

    @override
    async def inject(self, cluster: Cluster) -> None:
        self._delayed_before = (await cluster.network.slow(self._delay_s)).delayed_bytes

    @override
    async def heal(self, cluster: Cluster) -> None:
        if (delayed := (await cluster.network.slow(0.0)).delayed_bytes - self._delayed_before) > 0:
            self.proof = f"{delayed} bytes were delayed"


class Cut(Fault):
    """Every connection between nodes ends at once, with what is under way on it. Nodes connect again by themselves."""

    name = "all connections between nodes are cut"

    @override
    async def inject(self, cluster: Cluster) -> None:
        if cut := (await cluster.network.cut()).cut:
            self.proof = f"{cut} connections were cut"
