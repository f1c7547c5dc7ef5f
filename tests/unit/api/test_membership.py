"""ClusterService: members come and go, and leadership is handed over, each refusal with its reason."""

from dataclasses import replace

import grpc

from garbagetruck.cluster.errors import TransferFailed
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import SettleMember
from garbagetruck.v1 import cluster_pb2
from tests.unit.api.stand import INVALID, Stand, refusal

NEW = cluster_pb2.Member(id="n4", api="host-4:1", http="host-4:2", raft="127.0.0.1:7304", peer="127.0.0.1:7404")
REFUSED = grpc.StatusCode.FAILED_PRECONDITION


async def test_added_member_is_listed_as_learner(api: Stand) -> None:
    added = (await api.cluster.AddMember(cluster_pb2.AddMemberRequest(member=NEW))).member
    expected = cluster_pb2.Member()
    expected.CopyFrom(NEW)
    expected.role = cluster_pb2.MEMBER_ROLE_LEARNER
    assert added == expected
    listed = (await api.cluster.ListMembers(cluster_pb2.ListMembersRequest())).members
    assert listed[3] == expected
    assert (listed[0].role, listed[0].version) == (cluster_pb2.MEMBER_ROLE_VOTER, "0.1.0")
    assert listed[0].feature_level == LEVEL_NEWEST


async def test_i6_repeated_membership_change_applies_once(api: Stand) -> None:
    adding = cluster_pb2.AddMemberRequest(member=NEW, request_id="a")
    first = await api.cluster.AddMember(adding)
    assert (await api.cluster.AddMember(adding)).member == first.member
    removing = cluster_pb2.RemoveMemberRequest(member_id="n4", request_id="r")
    gone = await api.cluster.RemoveMember(removing)
    assert (await api.cluster.RemoveMember(removing)).member == gone.member


async def test_repeated_removal_skips_quorum_check(api: Stand) -> None:
    removing = cluster_pb2.RemoveMemberRequest(member_id="n3", request_id="r")
    first = await api.cluster.RemoveMember(removing)
    api.peers.unreachable.add("n2")
    assert (await api.cluster.RemoveMember(removing)).member == first.member
    api.gateway.apply(SettleMember("n3", "gone"))
    assert (await api.cluster.RemoveMember(removing)).member == first.member


async def test_second_change_is_refused_while_one_is_pending(api: Stand) -> None:
    await api.cluster.AddMember(cluster_pb2.AddMemberRequest(member=NEW))
    told = await refusal(api.cluster.RemoveMember(cluster_pb2.RemoveMemberRequest(member_id="n3")))
    assert (told.code, told.reason) == (REFUSED, "MEMBERSHIP_CHANGE_PENDING")
    assert told.info.metadata["member"] == "n4"


async def test_duplicate_member_is_refused(api: Stand) -> None:
    taken = cluster_pb2.Member()
    taken.CopyFrom(NEW)
    taken.id = "n2"
    told = await refusal(api.cluster.AddMember(cluster_pb2.AddMemberRequest(member=taken)))
    assert (told.code, told.reason) == (grpc.StatusCode.ALREADY_EXISTS, "MEMBER_EXISTS")
    assert told.bad_fields == ["member.id"]


async def test_member_with_disallowed_address_is_refused(api: Stand) -> None:
    exposed = cluster_pb2.Member()
    exposed.CopyFrom(NEW)
    exposed.raft = "10.0.0.4:7304"
    with api.untouched():
        told = await refusal(api.cluster.AddMember(cluster_pb2.AddMemberRequest(member=exposed)))
    assert (told.code, told.bad_fields) == (INVALID, ["member.raft"])


async def test_removal_that_risks_quorum_is_refused(api: Stand) -> None:
    api.peers.unreachable.add("n2")
    for removed in ("n3", "n1"):
        with api.untouched():
            told = await refusal(api.cluster.RemoveMember(cluster_pb2.RemoveMemberRequest(member_id=removed)))
        assert (told.code, told.reason) == (REFUSED, "QUORUM_AT_RISK")
        assert dict(told.info.metadata) == {"reachable": "1", "remaining": "2"}
        assert "bring back n2 first" in told.message
    await api.cluster.RemoveMember(cluster_pb2.RemoveMemberRequest(member_id="n2"))


async def test_learner_does_not_count_for_quorum(api: Stand) -> None:
    await api.cluster.AddMember(cluster_pb2.AddMemberRequest(member=NEW))
    api.peers.unreachable |= {"n2", "n4"}
    await api.cluster.RemoveMember(cluster_pb2.RemoveMemberRequest(member_id="n4"))
    told = await refusal(api.cluster.RemoveMember(cluster_pb2.RemoveMemberRequest(member_id="n3")))
    assert told.reason == "QUORUM_AT_RISK"


async def test_removing_unknown_member_is_not_found(api: Stand) -> None:
    told = await refusal(api.cluster.RemoveMember(cluster_pb2.RemoveMemberRequest(member_id="n9")))
    assert (told.code, told.reason) == (grpc.StatusCode.NOT_FOUND, "MEMBER_NOT_FOUND")


async def test_learner_without_level_causes_no_level_warning(api: Stand) -> None:
    await api.cluster.AddMember(cluster_pb2.AddMemberRequest(member=NEW))
    status = (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
    assert list(status.warnings) == ["n4 (host-4:1) does not answer"]


async def test_status_warns_of_blocked_membership_change(api: Stand) -> None:
    own = api.peers.statuses["n1"]
    api.peers.statuses["n1"] = replace(own, membership_waits="n4 joins: nobody has come under this name yet")
    assert list(((await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status).warnings) == [
        "n4 joins: nobody has come under this name yet"
    ]


# -- who leads ----------------------------------------------------------------------------------------------------


async def test_leadership_transfers_to_named_member(api: Stand) -> None:
    answer = await api.cluster.TransferLeadership(cluster_pb2.TransferLeadershipRequest(member_id="n3"))
    assert (answer.leader_id, answer.header.leader_id) == ("n3", "n3")
    answer = await api.cluster.TransferLeadership(cluster_pb2.TransferLeadershipRequest())
    assert answer.leader_id == "n2"


async def test_transfer_to_unknown_member_is_not_found(api: Stand) -> None:
    told = await refusal(api.cluster.TransferLeadership(cluster_pb2.TransferLeadershipRequest(member_id="n9")))
    assert (told.code, told.reason) == (grpc.StatusCode.NOT_FOUND, "MEMBER_NOT_FOUND")


async def test_failed_transfer_is_reported(api: Stand) -> None:
    api.gateway.failure = TransferFailed("n2 did not take over")
    told = await refusal(api.cluster.TransferLeadership(cluster_pb2.TransferLeadershipRequest()))
    assert (told.code, told.reason) == (REFUSED, "TRANSFER_FAILED")


async def test_status_warns_of_node_holding_cleanups(api: Stand) -> None:
    own = api.peers.statuses["n1"]
    api.peers.statuses["n1"] = replace(own, cleanups_held=True)
    status = (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
    assert not status.healthy
    assert "n1 detected that the nodes' states differ, and starts no cleanup until that is resolved" in status.warnings
