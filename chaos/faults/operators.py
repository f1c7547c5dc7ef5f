"""Operator actions as faults: add, remove and upgrade members, and transfer leadership.

New members and leaders stay, and removed members stay removed. `heal` leaves nothing half done.
"""

from typing_extensions import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.faults.processes import Drain
from garbagetruck.chaos.processes import operating
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.cluster.node.lifecycle import EXIT_REMOVED
from garbagetruck.v1.cluster_pb2 import MEMBER_ROLE_VOTER


class AddNode(Fault):
    """A new node is added, started, and votes."""

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is let in"
        self._node_id = node_id

    @override
    async def inject(self, cluster: Cluster) -> None:
        await operating.add_member(cluster, self._node_id)
        cluster.introduce(self._node_id)
        await cluster.start(self._node_id, "--join")
        voter = await operating.until_member(
            cluster, self._node_id, "has no vote", lambda it: it.role == MEMBER_ROLE_VOTER
        )
        if voter.disk_id:
            self.proof = f"{self._node_id} votes, with disk {voter.disk_id}"
        cluster.admit(self._node_id)


class Remove(Fault):
    """A member is removed: it drains and ends by itself."""

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is removed"
        self._node_id = node_id

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        await operating.remove_member(cluster, self._node_id)
        if await node.ended() == EXIT_REMOVED and node.said("removed"):
            self.proof = f"{self._node_id} ended with {EXIT_REMOVED}, and said that it was removed"
        cluster.dismiss(self._node_id)


class Replace(Fault):
    """Removes a dead member, empties its folder, and adds a new one with the same name and addresses."""

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is replaced by a node without its disk"
        self._node_id = node_id

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        record = await operating.member(cluster, self._node_id)
        before = record.disk_id if record is not None else ""
        if node.alive:
            await cluster.kill([self._node_id])
        cluster.dismiss(self._node_id)
        await operating.remove_member(cluster, self._node_id)
        await node.wipe()
        let_in = AddNode(self._node_id)
        await let_in.inject(cluster)
        record = await operating.member(cluster, self._node_id)
        after = record.disk_id if record is not None else ""
        if before and after and before != after:
            self.proof = f"{self._node_id} had disk {before}, and votes with {after}"


class Upgrade(Drain):
    """Drains a node, and restarts it with a higher or lower feature level."""

    def __init__(self, node_id: str, level: int) -> None:
        super().__init__(node_id)
        self.name = f"{node_id} is drained, and started with feature level {level}"
        self._level = level

    @override
    async def heal(self, cluster: Cluster) -> None:
        cluster.nodes[self._node_id].feature_level = self._level
        await super().heal(cluster)
        otherwise = f"does not tell of level {self._level}"
        await operating.until_member(cluster, self._node_id, otherwise, lambda it: it.feature_level == self._level)
        if self.proof:
            self.proof += f"; now it tells of level {self._level}"


class Transfer(Fault):
    """Leadership is handed over through the API."""

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is to lead"
        self._node_id = node_id

    @override
    async def inject(self, cluster: Cluster) -> None:
        led_before = await cluster.leader()
        leads = await operating.transfer_leadership(cluster, self._node_id)
        if leads == self._node_id != led_before:
            self.proof = f"{led_before} led, and {leads} took over"
