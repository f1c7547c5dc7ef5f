"""Heartbeats while a node, or a proxy in front of it, answers with errors or a misleading count (I1)."""

import asyncio
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from garbagetruck.client import OutcomeUnknown
from garbagetruck.v1 import lease_pb2, session_pb2
from tests.unit.client.fake_cluster import Node, refusal, truck_of, unavailable
from tests.unit.client.sessions import outlives, serve_session, truck_to


async def proxy_forbids(request: Any, context: Any) -> Message:
    await context.abort(grpc.StatusCode.PERMISSION_DENIED, "Received http2 header with status: 403")
    raise AssertionError


@pytest.mark.parametrize("answer", [refusal(grpc.StatusCode.INTERNAL, "INTERNAL"), proxy_forbids])
async def test_i1_session_survives_misbehaving_node(three: list[Node], answer: Any) -> None:
    beats = [serve_session(node, 1_000) for node in three]
    three[0].answer("RenewSession", answer)
    async with (
        truck_to(*three) as truck,
        asyncio.timeout(10.0),
        truck.session(ttl=1.0, holder="h", resume=False) as session,
    ):
        assert await outlives(session, beats[1], 3)


async def test_i1_session_survives_failed_lease_check(node: Node) -> None:
    """A thousand renewals may find no room where a single one does."""
    beats = serve_session(node, 1_000)

    async def one_is_missing(request: Any, context: Any) -> Message:
        await beats(request, context)
        return session_pb2.RenewSessionResponse(remaining_ms=1_000, lease_count=0)

    node.answer("RenewSession", one_is_missing)
    node.answer("BatchRenew", unavailable("OVERLOADED", retry_after_ms=20))
    async with (
        truck_to(node) as truck,
        asyncio.timeout(10.0),
        truck.session(ttl=1.0, holder="h", resume=False) as session,
    ):
        await session.acquire("uploads/43")
        assert await outlives(session, beats, 4)


async def test_i1_in_flight_acquire_hides_no_ended_lease(node: Node, clock) -> None:
    """The cluster counts the new lease and the client the ended one, so both count one."""
    serve_session(node, 60_000)
    ended = lease_pb2.BatchRenewResponse(remaining_ms=[0])
    ended.errors.add(index=0).status.message = "released by an operator"
    node.answer("BatchRenew", ended)
    node.answer("RenewSession", session_pb2.RenewSessionResponse(remaining_ms=60_000, lease_count=1))

    async def outlast_a_heartbeat(request, context):
        clock.advance(21)
        await taken.lost
        await context.abort(grpc.StatusCode.UNKNOWN, "no answer")

    async with truck_of([node], clock) as truck, truck.session(ttl=60, holder="h", resume=False) as session:
        taken = await session.acquire("uploads/43")
        node.answer("Acquire", outlast_a_heartbeat)
        with pytest.raises(OutcomeUnknown):
            await session.acquire("uploads/44", timeout=60)
        assert taken.lost.reason == "released by an operator"
