"""Thread faults: one thread of a node stalls until it is healed, while the others run."""

from typing import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed, Node
from garbagetruck.chaos.processes.threads import HELD
from garbagetruck.chaos.processes.waiting import poll_until

REPORT_TIMEOUT_S = 20.0
"""How long a node may take to report that its thread has stalled or resumed."""


class Stall(Fault):
    """Stalls a node's main loop or its Raft thread. `thread` is a name from `chaos.processes.threads`."""

    def __init__(self, node_id: str, thread: str) -> None:
        self.name = f"the {thread} of {node_id} stalls"
        self._node_id = node_id
        self._thread = thread

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        node.threads.write_order(self._thread)
        await self._wait_for_stall_reports(node, 1)

    @override
    async def heal(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        if node.threads.end_fault_and_read_effects():
            await self._wait_for_stall_reports(node, 2)
        self.proof = "; ".join(each for each in node.threads.read_effects() if each != HELD)

    async def _wait_for_stall_reports(self, node: Node, lines: int) -> None:
        """Wait until the node has written `lines` reports. It writes one whenever its thread stalls or resumes."""
        if not await poll_until(REPORT_TIMEOUT_S, lambda: len(node.threads.read_effects()) >= lines):
            raise ClusterFailed(f"{node.id} did not stall or resume its thread within {REPORT_TIMEOUT_S:g} s")
