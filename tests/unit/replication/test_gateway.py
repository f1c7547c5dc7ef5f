"""The gateway on each node: finds the leader, tries again only what cannot have been applied, answers honest reads."""

import asyncio

import msgspec
import pytest
from msgspec import msgpack
from msgspec.structs import replace

from garbagetruck.cluster.errors import Draining, NoLeader, StorageLow, TransferFailed
from garbagetruck.cluster.gateway import Consistency
from garbagetruck.cluster.machine.records import Bounds
from garbagetruck.cluster.machine.records.codec import decode_outcomes, encode_operations
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import AcquireLease, AddMember, RegisterMember
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason, Refused
from garbagetruck.cluster.replication.peers.wire import (
    FailureResponse,
    OutcomesResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    SubmitRequest,
    TransferRequest,
    TransferResponse,
)
from tests.support.machine_driver import member
from tests.unit.replication.gateway_rig import Node, ScriptedPeer
from tests.unit.replication.rig import acquire, renew, turns


async def test_the_leader_commits_and_reads_its_own_writes(node: Node) -> None:
    await node.lead()
    await node.create()
    (granted,) = await node.gateway.submit((acquire(1),), timeout_s=20)
    assert isinstance(granted, LeaseGranted)
    view = await node.gateway.read(Consistency.LINEARIZABLE, timeout_s=20)
    assert view.age_ms == 0
    assert view.machine.lease("lease-1", view.clock_ms) is not None
    header = node.gateway.header()
    assert (header.leader_id, header.leader_api, header.cluster_id) == ("n1", "127.0.0.1:7101", "c1")


async def test_a_call_waits_through_an_election_within_its_time(node: Node) -> None:
    task = asyncio.create_task(node.gateway.submit((acquire(1),), timeout_s=20))
    await turns()
    await node.lead()
    assert isinstance((await task)[0], LeaseGranted)


async def test_unapplied_call_retries_with_next_leader(node: Node) -> None:
    peer = node.link.handlers["n2"] = ScriptedPeer("NOT_LEADER", "DRAINING")
    node.log.follow(2, "n2")
    task = asyncio.create_task(node.gateway.submit((acquire(1),), timeout_s=20))
    await peer.done.wait()
    await node.lead(3)
    assert isinstance((await task)[0], LeaseGranted)


async def test_unreachable_leader_raises_no_leader(node: Node) -> None:
    node.log.follow(2, "n2")
    with pytest.raises(NoLeader) as caught:
        await node.gateway.submit((acquire(1),), timeout_s=0.2)
    assert caught.value.leader == "127.0.0.1:7102", "the caller may try it by itself"


async def test_follower_read_waits_for_read_index(node: Node) -> None:
    node.link.handlers["n2"] = ScriptedPeer("index")
    node.log.follow(2, "n2")
    task = asyncio.create_task(node.gateway.read(Consistency.LINEARIZABLE, timeout_s=20))
    await turns(30)
    assert not task.done()
    for _ in range(3):
        node.log.commit_foreign(b"unreadable, but an entry")
    view = await task
    assert view.applied_index == 3
    assert view.clock_ms == 5_000


async def test_draining_node_refuses_with_leader_address(node: Node) -> None:
    node.log.follow(2, "n2")
    node.gateway.drain()
    with pytest.raises(Draining) as caught:
        await node.gateway.submit((acquire(1),), timeout_s=20)
    assert caught.value.leader == "127.0.0.1:7102"


async def test_entered_ms_is_never_ahead_of_any_leader(node: Node) -> None:
    await node.lead()
    await node.create()
    node.monotonic.advance_ms(200)
    assert node.gateway.entered_ms() <= node.clock.now_ms()
    node.log.follow(2, "n2")
    assert node.gateway.entered_ms() == node.machine.clock_ms


# -- handing leadership over --------------------------------------------------------------------------------------


async def test_transfer_returns_new_leader(node: Node) -> None:
    await node.lead()
    await node.create()
    assert await node.gateway.transfer_leadership("n3", timeout_s=20) == "n3"
    assert not node.leadership.leading
    await node.lead(5)
    assert await node.gateway.transfer_leadership("", timeout_s=20) == "n2"


async def test_transfer_to_current_leader_is_no_op(node: Node) -> None:
    await node.lead()
    assert await node.gateway.transfer_leadership("n1", timeout_s=20) == "n1"
    assert node.leadership.leading


@pytest.mark.parametrize(("to", "told"), [("n9", "n9 has no vote"), ("n3", "n3 is not connected to the leader, n1")])
async def test_an_impossible_transfer_does_not_stop_the_leader(node: Node, to: str, told: str) -> None:
    await node.lead()
    node.log.connect("n2")
    with pytest.raises(TransferFailed, match=told):
        await node.gateway.transfer_leadership(to, timeout_s=20)
    assert node.leadership.leading


async def test_failed_transfer_keeps_leader(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    async def in_vain(to: str | None = None) -> bool:
        return False

    await node.lead()
    monkeypatch.setattr(node.log, "transfer_leadership", in_vain)
    with pytest.raises(TransferFailed, match="n2 did not take over in time"):
        await node.gateway.transfer_leadership("n2", timeout_s=20)
    await turns()
    assert node.leadership.leading, "once an entry of its own has been applied again"


async def test_follower_forwards_transfer_to_leader(node: Node) -> None:
    peer = node.link.handlers["n2"] = ScriptedPeer("NOT_LEADER", "TRANSFER_FAILED", "handed over")
    node.log.follow(4, "n2")
    with pytest.raises(TransferFailed):
        await node.gateway.transfer_leadership("n3", timeout_s=20)
    assert await node.gateway.transfer_leadership("n3", timeout_s=20) == "n3"
    assert [each.to for each in peer.asked if isinstance(each, TransferRequest)] == ["n3"] * 3


async def test_only_leader_accepts_transfer_request(node: Node) -> None:
    response = await node.handler.handle(TransferRequest(1, "n2"))
    assert isinstance(response, FailureResponse)
    assert response.reason == "NOT_LEADER"
    await node.lead()
    assert await node.handler.handle(TransferRequest(2, "n2")) == TransferResponse(2, "n2")


# -- the leader's side of forwarding ------------------------------------------------------------------------------


async def test_an_invalid_forwarded_operation_is_refused_alone(node: Node) -> None:
    await node.lead()
    await node.create()
    bad: AcquireLease = replace_ttl(acquire(2), Bounds().ttl_ms_max + 1)
    request = SubmitRequest(7, encode_operations((acquire(1), bad, acquire(3))), 1_000)
    response = await node.handler.handle(request)
    assert isinstance(response, OutcomesResponse)
    granted, refused, third = decode_outcomes(response.outcomes)
    assert isinstance(granted, LeaseGranted)
    assert isinstance(refused, Refused)
    assert refused.reason is Reason.INVALID_ARGUMENT
    assert isinstance(third, LeaseGranted)
    assert node.machine.summary().leases == 2


@pytest.mark.parametrize("operation", [acquire(1), renew(["a"]), AddMember(0, "", "op", member(4))], ids=type)
async def test_extreme_forwarded_values_do_not_crash_leader(node, operation):
    await node.lead()
    await node.create()
    await node.queue.submit(
        [RegisterMember(replace(node.machine.members()[0], feature_level=LEVEL_NEWEST))], timeout_s=20
    )
    [written] = msgpack.decode(encode_operations([operation]))
    for place in range(1, len(written)):
        for value in (-(2**63), 2**64 - 1, "", "\0" * 5_000, (), ("",)):
            encoded = msgpack.encode([[*written[:place], value, *written[place + 1 :]]])
            response = await node.handler.handle(SubmitRequest(7, encoded, 20_000))
            assert isinstance(response, OutcomesResponse) or "could not be read" in response.message
    assert not node.fatal


async def test_i1_renewal_passes_while_others_are_refused(node: Node) -> None:
    await node.lead()
    await node.create()
    node.link.handlers["n1"] = node.handler
    node.low_on_space = frozenset({"n2"})
    forwarded = (acquire(1),), (renew(["lease-9"]),), (acquire(2),)
    calls = [node.forwarder.submit("n1", operations, timeout_s=20) for operations in forwarded]
    first, renewed, second = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(first, StorageLow)
    assert isinstance(second, StorageLow)
    assert isinstance(renewed, tuple), "the leader takes renewals while a disk is almost full"


async def test_follower_refuses_with_leader_address(node: Node) -> None:
    node.log.follow(2, "n2")
    for request in (SubmitRequest(1, encode_operations((acquire(1),)), 1_000), ReadIndexRequest(2)):
        response = await node.handler.handle(request)
        assert isinstance(response, FailureResponse)
        assert (response.reason, response.leader) == ("NOT_LEADER", "127.0.0.1:7102")


async def test_undecodable_request_is_refused(node: Node) -> None:
    await node.lead()
    response = await node.handler.handle(SubmitRequest(1, b"\xc1", 1_000))
    assert isinstance(response, FailureResponse)
    assert response.reason == "NOT_LEADER"


async def test_draining_leader_refuses_peer_requests(node: Node) -> None:
    await node.lead()
    node.handler.drain()
    response = await node.handler.handle(ReadIndexRequest(1))
    assert isinstance(response, FailureResponse)
    assert response.reason == "DRAINING"


async def test_read_index_is_confirmed_commit_index(node: Node) -> None:
    await node.lead()
    await node.create()
    response = await node.handler.handle(ReadIndexRequest(4))
    assert isinstance(response, ReadIndexResponse)
    assert response.commit_index == node.log.status.commit_index
    assert response.term == 1


def replace_ttl(operation: AcquireLease, ttl_ms: int) -> AcquireLease:
    return msgspec.structs.replace(operation, ttl_ms=ttl_ms)
