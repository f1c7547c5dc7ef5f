"""Disk faults of one node: a full, read-only, failing or slow disk."""

from typing import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.cluster import Cluster


class DiskFault(Fault):
    """Makes one node's disk misbehave in the way that `order` names, such as `full` (see `chaos.processes.disk`).

    If the node exits as expected, `heal` restarts it on a working disk.
    """

    def __init__(self, node_id: str, order: str) -> None:
        self.name = f"the disk of {node_id}: {order}"
        self._node_id = node_id
        self._order = order

    @override
    async def inject(self, cluster: Cluster) -> None:
        cluster.nodes[self._node_id].disk.write_order(self._order)

    @override
    async def heal(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        if effects := node.disk.end_fault_and_read_effects():
            self.proof = f"{len(effects)} disk operations were affected; the first was {effects[0]}"
        exited_as_expected = not node.alive and not node.exited_unexpectedly
        if exited_as_expected:
            await cluster.start(node.id)
