"""Nodes talk to each other over connections of their own, on loopback, with certificates and without."""

import asyncio
import socket
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from garbagetruck.cluster.errors import NoLeader, NotLeader, OutcomeUnknown
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.node.health import NodeStatusBoard
from garbagetruck.cluster.replication.peers.wire import FailureResponse, SubmitRequest
from tests.integration.node.peer_nodes import NAMES, SETTINGS, STATUS, Node, free_members, meshed, record, secured
from tests.integration.raft.authorities import certificates
from tests.support.waiting import eventually
from tests.unit.replication.rig import NODE, Rig, acquire


@pytest.mark.parametrize("encrypted", [False, True])
async def test_forwarding_works_in_both_directions(tmp_path: Path, encrypted: bool) -> None:
    settings = secured(certificates(tmp_path, *NAMES)) if encrypted else (lambda _: SETTINGS)
    async with meshed(settings) as (first, second):
        for asking, answering, name in ((first, second, "n2"), (second, first, "n1")):
            forwarder = asking.forwarder
            many = [forwarder.submit(name, (acquire(number), acquire(number)), timeout_s=20) for number in range(50)]
            assert all(len(outcomes) == 2 for outcomes in await asyncio.gather(*many))
            assert answering.handler.asked < 50, "what waited went together"
            answer = await forwarder.read_index(name)
            assert (answer.commit_index, answer.clock_ms, answer.term) == (12, 3_400, 5)
            with pytest.raises(NotLeader, match="not I") as caught:
                await forwarder.submit(name, (acquire(666),), timeout_s=20)
            assert caught.value.leader == "127.0.0.1:9"
        assert not first.fatal
        assert not second.fatal


async def test_peer_loss_makes_outcome_unknown() -> None:
    async with meshed() as (leader, follower):
        await follower.forwarder.submit("n1", (acquire(1),), timeout_s=20)
        leader.handler.gate.clear()
        leader.handler.waiting.clear()
        task = asyncio.create_task(follower.forwarder.submit("n1", (acquire(2),), timeout_s=20))
        await leader.handler.waiting.wait()
        await leader.mesh.stop()
        with pytest.raises(OutcomeUnknown):
            await task
        with pytest.raises(NoLeader):
            await follower.forwarder.submit("n1", (acquire(3),), timeout_s=20)


async def test_stopping_node_answers_pending_request() -> None:
    async with meshed() as (leader, follower):
        leader.handler.gate.clear()
        task = asyncio.create_task(follower.forwarder.submit("n1", (acquire(1),), timeout_s=20))
        await leader.handler.waiting.wait()
        stopping = asyncio.create_task(leader.mesh.stop())
        await asyncio.sleep(0)
        leader.handler.gate.set()
        assert await task == (Acknowledged(0),)
        await stopping


async def test_disconnect_cancels_peers_pending_request() -> None:
    async with meshed() as (leader, follower):
        leader.handler.gate.clear()
        task = asyncio.create_task(follower.forwarder.submit("n1", (acquire(1),), timeout_s=20))
        await leader.handler.waiting.wait()
        await follower.stop()
        with pytest.raises(OutcomeUnknown):
            await task
        async with asyncio.timeout(20):
            await leader.handler.cancelled.wait()


async def test_unreachable_peer_fails_at_once() -> None:
    members = free_members()
    alone = Node("n2", members, SETTINGS)
    await alone.mesh.start()
    for node_id in ("n1", "never heard of"):
        with pytest.raises(NoLeader, match="no connection"):
            await alone.forwarder.submit(node_id, (acquire(1),), timeout_s=20)
        with pytest.raises(PeerUnreachable):
            await alone.mesh.request_status(node_id)
    await alone.stop()


async def test_reconnects_to_restarted_peer() -> None:
    async with meshed() as (leader, follower):
        await leader.stop()
        await follower.until_connected()
        again = Node("n1", leader.members, SETTINGS)
        await again.mesh.start()
        await follower.until_connected("n1")
        await follower.forwarder.submit("n1", (acquire(1),), timeout_s=20)
        await again.stop()


async def test_handler_bug_is_fatal() -> None:
    async with meshed() as (leader, follower):
        with pytest.raises(OutcomeUnknown):
            await follower.forwarder.submit("n1", (acquire(777),), timeout_s=20)
        assert isinstance(leader.fatal[0], ZeroDivisionError)


async def test_oversize_outcome_does_not_break_connection() -> None:
    async with meshed() as (_, follower):
        with pytest.raises(OutcomeUnknown, match="too large"):
            await follower.forwarder.submit("n1", (acquire(888),), timeout_s=20)
        await follower.forwarder.submit("n1", (acquire(1),), timeout_s=20)


async def test_requests_beyond_limit_are_refused() -> None:
    async with meshed(outstanding_max=2) as (leader, follower):
        leader.handler.gate.clear()
        sent = [follower.mesh.request("n1", lambda number: SubmitRequest(number, b"\x90", 1_000)) for _ in range(3)]
        refusal = await sent[2]
        assert isinstance(refusal, FailureResponse)
        assert refusal.reason == "OVERLOADED"
        assert leader.handler.asked == 2
        for each in sent:
            each.cancel()
        await follower.stop()


async def test_a_node_sends_its_status_to_a_peer() -> None:
    async with meshed() as (leader, _):
        board = NodeStatusBoard(NODE, lambda: STATUS, Rig().machine, leader.mesh, None)
        assert await board.fetch_status(record("n2", "")) == replace(STATUS, node_id="n2")
        with pytest.raises(PeerUnreachable):
            await board.fetch_status(record("n9", ""))


async def test_i2_same_name_on_other_disk_is_no_copy() -> None:
    """A dead node comes back while the one that takes its place, under its name, joins: neither must end as a copy."""
    members = free_members()
    asked = Node("n1", members, SETTINGS)
    await asked.mesh.start()

    async def is_second(disk_id: str, run: str) -> bool:
        asking = Node("n2", members, SETTINGS, disk_id=disk_id)
        asking.mesh.run = run
        await asking.mesh.start()
        try:
            await asking.until_connected("n1")
            return (await asking.mesh.request_status("n1")).is_second
        finally:
            await asking.stop()

    try:
        runs = (("old", "a"), ("new", "b"), ("old", "a"), ("new", "b"))
        assert not any([await is_second(*each) for each in runs])
        assert not await is_second("new", "c"), "it was started again"
        assert await is_second("new", "b"), "it is still there"
    finally:
        await asked.stop()


@pytest.mark.parametrize(("copied", "asked"), [("n1", "n2"), ("n2", "n1")])
async def test_i2_copied_data_folder_is_detected(copied: str, asked: str) -> None:
    """The copy is on another machine, at an address that nobody knows."""
    members = free_members()
    moved = [each for each in free_members() if each.node_id == copied]
    elsewhere = [*moved, *(each for each in members if each.node_id == asked)]
    nodes = [Node(asked, members, SETTINGS), Node(copied, members, SETTINGS), Node(copied, elsewhere, SETTINGS)]
    for run, node in enumerate(nodes):
        node.mesh.run = str(run)
        await node.mesh.start()
    try:
        async with asyncio.timeout(20):
            while not any([await is_second(each, asked) for each in nodes[1:]]):  # noqa: ASYNC110 - others answer
                await asyncio.sleep(0.001)  # the copy stays connected only until the peer dials again
    finally:
        for node in nodes:
            await node.stop()


async def is_second(node: Node, asked: str) -> bool:
    """What `asked` says of it, if they are connected."""
    try:
        return (await node.mesh.request_status(asked)).is_second
    except PeerUnreachable:
        return False


async def test_memory_alarm_lasts_while_peer_is_connected():
    async with meshed() as (first, second):
        second.mesh.announce_memory_alarm(True)
        await eventually(lambda: first.mesh.low_on_memory == {"n2"})
        second.mesh.announce_memory_alarm(False)
        await eventually(lambda: not first.mesh.low_on_memory)
        await second.stop()
        again = Node("n2", second.members, SETTINGS)
        again.mesh.announce_memory_alarm(True)
        try:
            await again.mesh.start()
            await eventually(lambda: first.mesh.low_on_memory == {"n2"})
        finally:
            await again.stop()
        await eventually(lambda: not first.mesh.low_on_memory)


@pytest.mark.parametrize("encrypted", [False, True])
async def test_silent_connections_do_not_bar_a_peer(tmp_path, encrypted):
    files, members = certificates(tmp_path, *NAMES), free_members()
    patient = replace(SETTINGS, election_timeout_ms_max=60_000, connection_timeout_ms=60_000, strangers_max=4)
    first, second = (Node(name, members, replace(patient, tls=files(name) if encrypted else None)) for name in NAMES)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(first.stop)
        stack.push_async_callback(second.stop)
        await first.mesh.start()
        for _ in range(20):
            stack.enter_context(socket.create_connection((members[0].host, members[0].port)))
        await eventually(lambda: first.mesh.refusals.get("too many strangers"))
        await second.mesh.start()
        await first.until_connected("n2")
    assert not first.fatal
