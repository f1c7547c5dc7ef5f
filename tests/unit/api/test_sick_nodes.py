"""What a status makes of the nodes' checks: whom it names, and whether a node may stop."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from garbagetruck.cluster.api.status import _compute_quorum_status, status_warnings
from garbagetruck.cluster.machine.records import MemberRole
from garbagetruck.cluster.status import NodeRole, NodeStatus
from garbagetruck.v1 import cluster_pb2

DISK = {"failures": (("sync a write", ""),)}
LARGE = "has failed to exchange a large message with"


def broken(*peers):
    return {"failures": tuple(("reach", each) for each in peers)}


@pytest.mark.parametrize(
    ("size", "reports", "warnings", "is_safe"),
    [
        (3, {}, [], True),
        (3, {"n2": DISK}, ["n2 has failed to sync a write"], False),
        (3, {"n1": DISK}, ["n1 has failed to sync a write"], False),
        (3, {"n1": {"failures": (("store an entry", "n2"),)}}, ["n2 has failed to store an entry"], False),
        (3, {"n2": broken("n3")}, [f"n3 {LARGE} n2"], False),
        (3, {"n1": broken("n2"), "n2": broken("n1")}, [f"n2 {LARGE} n1"], False),
        (3, {"n2": broken("n1"), "n3": broken("n1")}, [f"n1 {LARGE} n2, n3"], False),
        (3, {"n3": broken("n2"), "n2": None}, ["n2 (api) does not answer", f"n2 {LARGE} n3"], False),
        (5, {"n2": DISK}, ["n2 has failed to sync a write"], True),
        (5, {"n1": DISK}, ["n1 has failed to sync a write"], False),
        (5, {"n2": broken("n1", "n3", "n4", "n5"), "n5": broken("n2")}, [f"n2 {LARGE} n1, n3, n4, n5"], True),
        (5, {"n2": broken("n3"), "n4": broken("n5")}, [f"n5 {LARGE} n4", f"n3 {LARGE} n2"], False),
        (5, {"n2": DISK, "n3": None}, ["n3 (api) does not answer", "n2 has failed to sync a write"], False),
        (5, {"n2": {"storage_low": True}}, [], False),
    ],
)
def test_the_sick_node_is_named_and_does_not_count(size, reports, warnings, is_safe):
    """n1 leads. A node whose report is None is silent."""
    names = [f"n{number + 1}" for number in range(size)]
    members = [SimpleNamespace(id=name, api="api", role=MemberRole.VOTER) for name in names]
    heard = {
        name: NodeStatus(name, NodeRole.LEADER if name == "n1" else NodeRole.FOLLOWER, 1, 7, 7, "v", 9, 1, **report)
        for name in names
        if (report := reports.get(name, {})) is not None
    }
    assert [getattr(each, "warning", each) for each in status_warnings(members, heard, "n1")] == warnings
    assert _compute_quorum_status(members, heard, "n1").safe_to_stop == is_safe


async def test_a_sick_node_degrades_the_cluster_and_is_why_none_may_stop(api):
    api.peers.statuses["n2"] = replace(api.peers.statuses["n2"], **DISK)
    status = (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
    assert (status.healthy, status.quorum.voters_ready, status.quorum.safe_to_stop) == (False, 2, False)
    assert list(status.warnings) == [status.quorum.unsafe_because] == ["n2 has failed to sync a write"]
