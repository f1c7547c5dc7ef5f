"""Scripted nodes that know their cluster's members, and tell a test which of them its client has called."""

from garbagetruck.v1 import cluster_pb2, lease_pb2
from tests.unit.client.fake_cluster import lease

LEASE = {"ttlMs": 3_600_000, "holder": "tester"}


def serve(node, members, **header):
    """Let the node list these members, and grant a lease whose id is its own address. The last member leads."""
    header = {"cluster_id": "ours", "feature_level": 13, "incarnation": 1, "node_id": node.address, **header}
    header["leader_id"] = members[-1].address
    listed = [{"id": each.address, "api": each.address, "role": "MEMBER_ROLE_VOTER"} for each in members]
    node.answer("ListMembers", cluster_pb2.ListMembersResponse(header=header, members=listed))
    node.answer("Acquire", lease_pb2.AcquireResponse(header=header, lease=lease(id=node.address)))


async def granting(driver):
    """The address of the node that grants the next lease."""
    return (await driver("acquire", "a", **LEASE))["id"]
