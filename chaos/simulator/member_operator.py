"""Adds, removes and replaces simulated nodes that run the full server, by submitting operations to a leader.

`raft.operator` chooses the changes, and the nodes' own membership code carries them out.
"""

from typing import override

from garbagetruck.chaos.simulator.addresses import build_new_member_record
from garbagetruck.chaos.simulator.nodes import SimulatedNode, node_of
from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.raft.node import RaftNode
from garbagetruck.chaos.simulator.raft.operator import MemberChange, Operator
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.machine.records import MemberRole
from garbagetruck.cluster.machine.records.operations import AddMember, ClientOperation, RemoveMember
from garbagetruck.cluster.raft.log import Role

ACTOR = "operator"
TIMEOUT_S = 2.0


class MemberOperator(Operator):
    """A simulated operator who adds, removes and replaces nodes that run the full server, and not only Raft.

    Each change keeps the same request id across retries.
    """

    def stop(self) -> None:
        """Drop the pending membership changes and start no new ones. This is called when all disks are lost."""
        self._tasks = []
        self._suspects = []
        self._until_ns = 0

    def add_host_to_restored_cluster(self, host: Host) -> None:
        """Start adding a host to a restored cluster as a voter."""
        self._queue_promotion(host)

    @override
    def _request_change_at(self, leader: Host, running: RaftNode, task: MemberChange) -> None:
        assert isinstance(running, SimulatedNode)
        running.main.loop.start(self._submit(running, task))

    async def _submit(self, node: SimulatedNode, task: MemberChange) -> None:
        host = task.host
        now_ms = node.gateway.entered_ms()
        request_id = f"{ACTOR}-{task.number}"
        operation: ClientOperation
        if task.wanted:
            operation = AddMember(now_ms, request_id, ACTOR, build_new_member_record(host.name, host.disk_id))
        else:
            operation = RemoveMember(now_ms, request_id, ACTOR, host.name)
        try:
            (outcome,) = await node.gateway.submit((operation,), timeout_s=TIMEOUT_S)
        except OperatingError:
            return
        node.main.world.note(f"operator {type(operation).__name__} {host.name}: {type(outcome).__name__}")

    @override
    def _is_change_final(self, task: MemberChange) -> bool:
        """Return True if the membership change is complete according to some leader's list of members."""
        leaders = [each for each in map(node_of, self._hosts) if each is not None and each.role is Role.LEADER]
        records = [each.machine.member(task.host.name) for each in leaders]
        if not task.wanted:
            return None in records
        own = [each for each in records if each is not None and each.disk_id == task.host.disk_id]
        return any(each.role is MemberRole.VOTER for each in own)

    @override
    def _update_nodes_member_lists(self) -> None:
        """Do nothing, because nodes that run the full server learn the members from the replicated state."""
