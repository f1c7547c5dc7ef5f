"""Connections that die silently: a firewall dropped them, or the node behind a balancer lost power.

Whoever stands between reads on and hands nothing over, so that no failure ever shows; a new connection works.
"""

import asyncio
import gc
from contextlib import suppress
from typing import Any
from unittest import mock

import grpc.aio
import pytest
from google.protobuf.message import Message

from garbagetruck.client import Truck, connect
from garbagetruck.client.errors import DeadlineExceeded, GarbageTruckError
from garbagetruck.v1 import lease_pb2
from tests.support.silent_proxy import Between, behind
from tests.unit.client.fake_cluster import Node, abort, acquired, hang, truck_of, unavailable, world
from tests.unit.client.idle_time import loop_ns
from tests.unit.client.sessions import outlives, serve_session

TTL_S = 1.5
TTL_MS = 1_500


def truck_through(ways: list[Between]) -> Truck:
    return connect([way.address for way in ways], world=world(loop_ns))


async def test_i1_a_session_outlives_its_only_connection(node: Node) -> None:
    beats = serve_session(node, TTL_MS)
    async with (
        behind([node]) as ways,
        truck_through(ways) as truck,
        truck.session(ttl=TTL_S, holder="h", resume=False) as session,
    ):
        await beats.wait_for(1)
        ways[0].forget()
        assert await outlives(session, beats, 2)


@pytest.mark.long
async def test_i1_a_session_outlives_all_its_connections(three: list[Node]) -> None:
    beats = serve_session(three[0], 3 * TTL_MS)
    for node in three[1:]:
        serve_session(node, 3 * TTL_MS)
        node.answer("RenewSession", beats)
    for node in three[:2]:
        node.answer("RenewSession", unavailable("DRAINING"), beats)
    async with (
        behind(three) as ways,
        truck_through(ways) as truck,
        truck.session(ttl=3 * TTL_S, holder="h", resume=False) as session,
    ):
        await beats.wait_for(1)
        assert [way.connections for way in ways] == [1, 1, 1]
        for way in ways:
            way.forget()
        assert await outlives(session, beats, 2)


async def test_i1_slow_handshake_outlasts_one_attempt(node: Node) -> None:
    """A slow handshake never finishes if every attempt starts a new one."""
    beats = serve_session(node, TTL_MS)
    async with behind([node]) as ways, truck_through(ways) as truck:
        ways[0].connecting_s = 0.3
        for _ in range(10):
            with suppress(GarbageTruckError):
                await truck.sessions.renew("session-1", timeout=0.3)
                break
        assert beats.count


async def test_waits_for_late_answer_of_only_node(node: Node) -> None:
    """A retry doubles a busy node's work, so the client must keep waiting for the first answer."""

    async def busy(request: Any, context: Any) -> Message:
        await asyncio.sleep(0.6)
        return acquired()

    node.answer("Acquire", busy)
    async with truck_of([node], loop_ns) as truck:
        assert (await truck.acquire("uploads/43", holder="h", ttl=30.0, timeout=1.0)).id == "lease-1"


async def test_timeout_does_not_cut_off_other_call(node: Node) -> None:
    """Another one that gave up earlier took its connection for dead."""
    may_answer = asyncio.Event()

    async def late(request: Any, context: Any) -> Message:
        await may_answer.wait()
        return acquired()

    node.answer("Acquire", late)
    node.answer("GetLease", hang)
    async with truck_of([node], loop_ns) as truck, asyncio.timeout(10.0):
        await truck.members()  # connects
        taking = asyncio.create_task(truck.acquire("uploads/43", holder="h", ttl=30.0, timeout=10.0))
        with pytest.raises(DeadlineExceeded):
            await truck.get_lease("lease-1", timeout=0.3)
        gc.collect()
        may_answer.set()
        assert (await taking).id == "lease-1"
    assert len(node.requests("Acquire")) == 1


@pytest.mark.parametrize("reason", ["NO_LEADER", "NO_QUORUM", "DRAINING"])
async def test_i15_session_reconnects_past_partitioned_node(three: list[Node], reason: str) -> None:
    serve_session(three[0], TTL_MS)
    beats = serve_session(three[1], TTL_MS)
    three[0].answer("RenewSession", unavailable(reason, retry_after_ms=200))
    async with (
        behind(three[:1]) as ways,
        truck_through(ways) as truck,
        truck.session(ttl=TTL_S, holder="h", resume=False) as session,
    ):
        ways[0]._node = three[1]  # for new connections
        assert await outlives(session, beats, 1)


class Balancer:
    """Gives each new connection to the next of these nodes, and then all to the last."""

    def __init__(self, *turns: Node) -> None:
        self.turns = list(turns)

    @property
    def address(self) -> str:
        return (self.turns.pop(0) if len(self.turns) > 1 else self.turns[0]).address


async def test_i15_session_outlasts_unlucky_balancer(three: list[Node]) -> None:
    """A node that is cut off keeps a call waiting, and a new connection may lead to it again."""
    cut_off, serving, _ = three
    serve_session(cut_off, 4_000)
    cut_off.answer("RenewSession", hang)
    beats = serve_session(serving, 4_000)
    async with (
        behind([Balancer(*[cut_off] * 4, serving)]) as ways,
        truck_through(ways) as truck,
        truck.session(ttl=4, holder="h", resume=False) as session,
    ):
        assert await outlives(session, beats, 1)
    assert len(cut_off.requests("RenewSession")) == 4


@pytest.mark.parametrize("leases", [1, 2], ids=["alone", "in a batch"])
async def test_i15_renewal_outlasts_unlucky_balancer(three: list[Node], leases: int) -> None:
    cut_off, serving, _ = three
    cut_off.answer("Renew", hang)
    cut_off.answer("BatchRenew", hang)
    serving.answer("Renew", lease_pb2.RenewResponse(remaining_ms=4_000))
    serving.answer("BatchRenew", lease_pb2.BatchRenewResponse(remaining_ms=[4_000] * leases))
    async with behind([Balancer(*[cut_off] * 4, serving)]) as ways, truck_through(ways) as truck:
        left_s = await asyncio.gather(*(truck.renew(f"lease-{each}", timeout=3) for each in range(leases)))
    assert min(left_s) > 3


async def test_i1_slow_heartbeats_keep_a_session(node: Node) -> None:
    """Each answer comes after several further attempts have begun."""
    beats = serve_session(node, TTL_MS)

    async def slow(request: Any, context: Any) -> Message:
        await asyncio.sleep(TTL_S * 0.4)
        return await beats(request, context)

    node.answer("RenewSession", slow)
    async with truck_of([node], loop_ns) as truck, truck.session(ttl=TTL_S, holder="h", resume=False) as session:
        assert await outlives(session, beats, 3)


async def test_i15_a_name_leads_to_each_of_its_nodes(three: list[Node]) -> None:
    """Resolvers sort a name's addresses, so a node that is cut off may always come first."""
    first, second, _ = three

    async def until_both_were_asked(request: Any, context: Any) -> Message:
        if not (first.calls and second.calls):
            await abort(context, unavailable("NO_LEADER", retry_after_ms=100))
        return acquired()

    for node in (first, second):
        node.answer("Acquire", until_both_were_asked)
    channel, resolved = grpc.aio.insecure_channel, f"ipv4:{first.address},{second.address}"
    with mock.patch.object(grpc.aio, "insecure_channel", lambda _, options: channel(resolved, options)):
        async with connect("nodes:7400", world=world(loop_ns)) as truck:
            assert (await truck.acquire("a", holder="h", ttl=30, timeout=15)).id == "lease-1"


async def test_a_busy_node_gets_no_new_connection(node: Node) -> None:
    node.answer("Acquire", *[unavailable("OVERLOADED", retry_after_ms=200)] * 3, acquired())
    async with behind([node]) as ways, truck_through(ways) as truck:
        await truck.acquire("a", holder="h", ttl=30)
        assert ways[0].connections == 1
