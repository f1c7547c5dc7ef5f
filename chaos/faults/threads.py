"""Thread faults: one thread of a node stalls until it is healed, while the others run."""

from typing_extensions import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed, Node
from garbagetruck.chaos.processes.threads import HELD
from garbagetruck.chaos.processes.waiting import within

TOLD_S_MAX = 20.0
"""How long a node may take to report that its thread has stalled or resumed."""


class Stall(Fault):
    """The main loop of a node, or its Raft thread, as `chaos.processes.threads` names them."""

    def __init__(self, node_id: str, thread: str) -> None:
        self.name = f"the {thread} of {node_id} stands still"
        self._node_id = node_id
        self._thread = thread

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        node.threads.give(self._thread)
        await self._tells(node, 1)

    @override
    async def heal(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        if node.threads.take_back():
            await self._tells(node, 2)
        self.proof = "; ".join(each for each in node.threads.effects() if each != HELD)

    async def _tells(self, node: Node, lines: int) -> None:
        if not await within(TOLD_S_MAX, lambda: len(node.threads.effects()) >= lines):
            raise ClusterFailed(f"{node.id} does not follow an order to its threads within {TOLD_S_MAX:g} s")
