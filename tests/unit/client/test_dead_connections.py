"""Connections that die silently: a firewall dropped them, or the node behind a balancer lost power.

Whoever stands between reads on and hands nothing over, so that no failure ever shows; a new connection works.
"""

import asyncio
import gc
from contextlib import suppress
from typing import Any

import pytest
from google.protobuf.message import Message

from garbagetruck.client import Truck, connect
from garbagetruck.client.errors import DeadlineExceeded, GarbageTruckError
from tests.support.silent_proxy import Between, behind
from tests.unit.client.fake_cluster import Node, acquired, hang, truck_of, unavailable, world
from tests.unit.client.idle_time import loop_ns
from tests.unit.client.sessions import outlives, serve_session

TTL_S = 1.5
TTL_MS = 1_500


def truck_through(ways: list[Between]) -> Truck:
    return connect([way.address for way in ways], world=world(loop_ns))


async def test_i1_a_session_outlives_its_only_connection(node: Node) -> None:
    beats = serve_session(node, TTL_MS)
    async with behind([node]) as ways, truck_through(ways) as truck, truck.session(ttl=TTL_S, holder="h") as session:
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
    async with behind(three) as ways, truck_through(ways) as truck, truck.session(ttl=3 * TTL_S, holder="h") as session:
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
    async with behind(three[:1]) as ways, truck_through(ways) as truck, truck.session(ttl=TTL_S, holder="h") as session:
        ways[0]._node = three[1]  # for new connections
        assert await outlives(session, beats, 1)


async def test_a_busy_node_gets_no_new_connection(node: Node) -> None:
    node.answer("Acquire", *[unavailable("OVERLOADED", retry_after_ms=200)] * 3, acquired())
    async with behind([node]) as ways, truck_through(ways) as truck:
        await truck.acquire("a", holder="h", ttl=30)
        assert ways[0].connections == 1
