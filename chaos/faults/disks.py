"""Disk faults of one node: full, read-only, failing, slow. If the node exits, `heal` restarts it on a working disk."""

from typing_extensions import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.cluster import Cluster


class DiskFault(Fault):
    """`order` is one of `chaos.processes.disk`."""

    def __init__(self, node_id: str, order: str) -> None:
        self.name = f"the disk of {node_id}: {order}"
        self._node_id = node_id
        self._order = order

    @override
    async def inject(self, cluster: Cluster) -> None:
        cluster.nodes[self._node_id].disk.give(self._order)

    @override
    async def heal(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        if bites := node.disk.take_back():
            self.proof = f"{len(bites)} calls were hit, first {bites[0]}"
        if not (node.alive or node.ended_by_itself):  # the scenario has waited for its exit
            await cluster.start(node.id)
