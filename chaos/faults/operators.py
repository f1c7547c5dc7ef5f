"""Operator actions that are run as faults: adding, removing and upgrading members, and transferring leadership.

These changes are permanent. Only `Upgrade` has a `heal`, which restarts the drained node.
"""

from typing import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.faults.processes import Drain
from garbagetruck.chaos.processes import operating
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.cluster.node.lifecycle import EXIT_REMOVED
from garbagetruck.v1.cluster_pb2 import MEMBER_ROLE_VOTER


class AddNode(Fault):
    """Adds a new member, starts its node, and waits until it is a voter."""

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is added to the cluster"
        self._node_id = node_id

    @override
    async def inject(self, cluster: Cluster) -> None:
        await operating.add_member(cluster, self._node_id)
        cluster.configure_for_join(self._node_id)
        await cluster.start(self._node_id, "--join")
        voter = await operating.wait_for_member(
            cluster, self._node_id, "did not become a voter", lambda it: it.role == MEMBER_ROLE_VOTER
        )
        if voter.disk_id:
            self.proof = f"{self._node_id} votes, with disk {voter.disk_id}"
        cluster.add_to_members(self._node_id)


class Remove(Fault):
    """Removes a member, and waits for its node to drain and exit by itself."""

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is removed"
        self._node_id = node_id

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        await operating.remove_member(cluster, self._node_id)
        if await node.wait_for_exit() == EXIT_REMOVED and node.find_log_line("removed"):
            self.proof = f"{self._node_id} exited with code {EXIT_REMOVED}, and logged that it was removed"
        cluster.remove_from_members(self._node_id)


class Replace(Fault):
    """Replaces a member by a new one with the same id and addresses, but an empty data folder.

    If the old node is still running, it is killed first.
    """

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is replaced by a node with an empty disk"
        self._node_id = node_id

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        record = await operating.fetch_member(cluster, self._node_id)
        before = record.disk_id if record is not None else ""
        if node.alive:
            await cluster.kill([self._node_id])
        cluster.remove_from_members(self._node_id)
        await operating.remove_member(cluster, self._node_id)
        await node.delete_data_folder()
        add_node = AddNode(self._node_id)
        await add_node.inject(cluster)
        record = await operating.fetch_member(cluster, self._node_id)
        after = record.disk_id if record is not None else ""
        if before and after and before != after:
            self.proof = f"{self._node_id} had disk {before}, and is now a voter with disk {after}"


class Upgrade(Drain):
    """Shuts a node down gracefully, and restarts it as a newer or older version (another feature level)."""

    def __init__(self, node_id: str, level: int) -> None:
        super().__init__(node_id)
        self.name = f"{node_id} is drained, and started with feature level {level}"
        self._level = level

    @override
    async def heal(self, cluster: Cluster) -> None:
        cluster.nodes[self._node_id].feature_level = self._level
        await super().heal(cluster)
        timeout_message = f"did not report feature level {self._level}"
        await operating.wait_for_member(
            cluster, self._node_id, timeout_message, lambda it: it.feature_level == self._level
        )
        if self.proof:
            self.proof += f"; it then reported feature level {self._level}"


class Transfer(Fault):
    """Transfers leadership to the given node through the API."""

    def __init__(self, node_id: str) -> None:
        self.name = f"leadership is transferred to {node_id}"
        self._node_id = node_id

    @override
    async def inject(self, cluster: Cluster) -> None:
        old_leader = await cluster.leader()
        new_leader = await operating.transfer_leadership(cluster, self._node_id)
        if new_leader == self._node_id and new_leader != old_leader:
            self.proof = f"{old_leader} led, and {new_leader} took over"
