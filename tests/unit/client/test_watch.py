"""Events are followed through broken streams."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import grpc
import pytest

from garbagetruck.client.errors import EventsLost, InvalidArgument, Unauthenticated, Unavailable
from garbagetruck.v1 import event_pb2
from tests.unit.client.fake_cluster import FakeClock, Node, refusal, truck_of, unavailable


def event(index: int) -> event_pb2.Event:
    return event_pb2.Event(index=index, at_ms=index * 10, type=event_pb2.EVENT_TYPE_LEASE_EXPIRED, resource="a")


def streaming(*responses: event_pb2.WatchResponse, then: str = "end") -> Any:
    async def stream(request: Any, context: Any) -> AsyncIterator[event_pb2.WatchResponse]:
        for response in responses:
            yield response
        if then == "wait":
            await asyncio.Event().wait()
        if then == "fail":
            await context.abort(grpc.StatusCode.UNAVAILABLE, "draining")

    return stream


def response(*indexes: int, next_index: int) -> event_pb2.WatchResponse:
    return event_pb2.WatchResponse(events=map(event, indexes), next_index=next_index)


async def test_watch_resumes_at_next_index(three: list[Node], clock: FakeClock) -> None:
    three[0].answer("Watch", streaming(response(5, 6, next_index=7), response(next_index=9), then="fail"))
    three[1].answer("Watch", streaming(response(9, next_index=10)))
    three[2].answer("Watch", streaming(response(12, next_index=13), then="wait"))
    seen = []
    async with truck_of(three, clock) as truck, aclosing(truck.watch(from_index=5)) as events:
        async for found in events:
            seen.append(found.index)
            if found.index == 12:
                break
    assert seen == [5, 6, 9, 12]
    assert [node.requests("Watch")[0].from_index for node in three] == [5, 9, 10]


@pytest.mark.parametrize("code", ["INTERNAL", "CANCELLED", "RESOURCE_EXHAUSTED", "PERMISSION_DENIED"])
async def test_watch_resumes_after_proxy_reset(three, clock, code):
    async def reset(request, context):
        yield response(5, next_index=6)
        await context.abort(grpc.StatusCode[code], "Stream removed (RST_STREAM (Received RST_STREAM))")

    three[0].answer("Watch", reset)
    three[1].answer("Watch", streaming(response(6, next_index=7), then="wait"))
    async with truck_of(three, clock) as truck, aclosing(truck.watch()) as events:
        assert [(await anext(events)).index for _ in range(2)] == [5, 6]


async def test_refusal_quoting_rst_stream_is_raised(node, clock):
    status = refusal(grpc.StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT")
    status.message = "resource: 'RST_STREAM ' ends with a space"
    node.answer("Watch", status)
    async with truck_of([node], clock) as truck, aclosing(truck.watch()) as events:
        with pytest.raises(InvalidArgument):
            await anext(events)


async def test_watch_sends_its_filters(node: Node, clock: FakeClock) -> None:
    node.answer("Watch", streaming(response(1, next_index=2), then="wait"))
    async with truck_of([node], clock, namespace="media") as truck:
        async with aclosing(truck.watch(resource="a", types=("lease_expired",))) as events:
            found = await anext(events)
        async with aclosing(truck.watch(all_namespaces=True)) as events:
            await anext(events)
    assert (found.type, found.resource, found.at_ms) == ("lease_expired", "a", 10)
    narrow, wide = node.requests("Watch")
    assert (narrow.namespace, narrow.all_namespaces, narrow.resource) == ("media", False, "a")
    assert list(narrow.types) == [event_pb2.EVENT_TYPE_LEASE_EXPIRED]
    assert (wide.namespace, wide.all_namespaces) == ("", True)


async def test_dropped_events_raise_events_lost(node: Node, clock: FakeClock) -> None:
    node.answer("Watch", refusal(grpc.StatusCode.OUT_OF_RANGE, "EVENT_INDEX_TOO_OLD", metadata={"oldest_index": "900"}))
    async with truck_of([node], clock) as truck:
        with pytest.raises(EventsLost) as caught:
            await anext(truck.watch(from_index=3))
    assert caught.value.metadata["oldest_index"] == "900"


async def test_watch_gives_up_after_patience_timeout(node: Node, clock: FakeClock) -> None:
    node.answer("Watch", unavailable("DRAINING"))
    async with truck_of([node], clock) as truck, asyncio.timeout(10.0):
        with pytest.raises(Unavailable):
            await anext(truck.watch(patience=0.3))
    assert len(node.calls) > 1


async def test_unknown_event_type_is_refused_locally(node: Node, clock: FakeClock) -> None:
    async with truck_of([node], clock) as truck:
        with pytest.raises(InvalidArgument, match="lease_acquired"):
            await anext(truck.watch(types=("lease_forgotten",)))
    assert not node.calls


async def test_leaving_a_watch_ends_its_stream(node: Node, clock: FakeClock) -> None:
    ended = asyncio.Event()

    async def stream(request: Any, context: Any) -> AsyncIterator[event_pb2.WatchResponse]:
        try:
            yield response(1, next_index=2)
            await asyncio.Event().wait()
        finally:
            ended.set()

    node.answer("Watch", stream)
    async with truck_of([node], clock) as truck:
        async with aclosing(truck.watch()) as events:
            await anext(events)
        async with asyncio.timeout(20.0):
            await ended.wait()


def of_incarnation(incarnation: int, *indexes: int, next_index: int) -> event_pb2.WatchResponse:
    answer = response(*indexes, next_index=next_index)
    answer.header.cluster_id, answer.header.incarnation = "c-1", incarnation
    return answer


@pytest.mark.parametrize(("cluster_id", "told"), [("c-1", "restored as incarnation 2"), ("c-2", "another cluster")])
async def test_watch_raises_events_lost_in_another_history(node, clock, cluster_id, told):
    """It counts on from its copy: what it calls 7 is not what came after 6, and it is silent until it has got there."""
    other = of_incarnation(2, next_index=7)
    other.header.cluster_id = cluster_id
    node.answer("Watch", streaming(of_incarnation(1, 6, next_index=7), then="fail"), streaming(other, then="wait"))
    async with truck_of([node], clock) as truck, asyncio.timeout(10.0), aclosing(truck.watch(from_index=6)) as events:
        assert (await anext(events)).index == 6
        with pytest.raises(EventsLost, match=told):
            await anext(events)


async def test_watch_reconnects_when_token_is_withdrawn(node, clock):
    def until_refused(*responses):
        async def stream(_request, context):
            for each in responses:
                yield each
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "no known token")

        return stream

    streams = [until_refused(response(6, next_index=7)), until_refused(response(7, next_index=8)), until_refused()]
    node.answer("Watch", *streams)
    async with truck_of([node], clock) as truck, asyncio.timeout(10.0), aclosing(truck.watch(from_index=6)) as events:
        assert [(await anext(events)).index for _ in range(2)] == [6, 7]
        with pytest.raises(Unauthenticated):
            await anext(events)


async def test_watch_ignores_node_of_earlier_incarnation(three: list[Node], clock: FakeClock) -> None:
    three[0].answer("Watch", streaming(of_incarnation(2, 6, next_index=7), then="fail"))
    three[1].answer("Watch", streaming(of_incarnation(1, 7, next_index=8), then="wait"))
    three[2].answer("Watch", streaming(of_incarnation(2, 7, 8, next_index=9), then="wait"))
    async with truck_of(three, clock) as truck, asyncio.timeout(10.0), aclosing(truck.watch(from_index=6)) as events:
        assert [(await anext(events)).index for _ in range(3)] == [6, 7, 8]
    assert three[2].requests("Watch")


async def test_watch_prefers_follower_over_leader(three, clock):
    def of_node(node_id, index):
        header = {"node_id": node_id, "leader_id": "n0"}
        return event_pb2.WatchResponse(header=header, events=[event(index)], next_index=index + 1)

    cut_off = event_pb2.WatchResponse(header={"node_id": "n1"}, next_index=3)
    three[0].answer("Watch", streaming(of_node("n0", 1), then="wait"), streaming(of_node("n0", 3), of_node("n0", 4)))
    three[1].answer("Watch", streaming(of_node("n1", 2), cut_off, then="wait"))
    await three[2].stop()
    async with truck_of(three, clock) as truck, aclosing(truck.watch()) as events, asyncio.timeout(20):
        assert [(await anext(events)).index for _ in range(4)] == [1, 2, 3, 4]
    assert [[each.from_index for each in node.requests("Watch")] for node in three] == [[0, 3], [2], []]


async def test_watch_leaves_cut_off_node_also_without_preference_for_leader(three, clock):
    cut_off = event_pb2.WatchResponse(header={"node_id": "n0"}, next_index=2)
    three[0].answer("Watch", streaming(response(1, next_index=2), cut_off, then="wait"))
    three[1].answer("Watch", streaming(response(2, next_index=3), then="wait"))
    async with truck_of(three, clock, prefer_leader=False) as truck, aclosing(truck.watch()) as events:
        async with asyncio.timeout(5):
            assert [(await anext(events)).index for _ in range(2)] == [1, 2]
