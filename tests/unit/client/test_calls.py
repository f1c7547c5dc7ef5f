"""One call through the failure of nodes: fail-over, repetition, and what is known at the end."""

import asyncio
import itertools
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
from google.protobuf.message import Message

from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.errors import exit_code
from garbagetruck.client import connect
from garbagetruck.client.errors import (
    DeadlineExceeded,
    LeaseNotFound,
    OutcomeUnknown,
    ResourceBeingCleaned,
    Unavailable,
)
from garbagetruck.v1 import header_pb2, lease_pb2, resource_pb2
from tests.unit.client.fake_cluster import (
    FakeClock,
    Node,
    acquired,
    hang,
    lease,
    refusal,
    truck_of,
    unavailable,
    unavailable_for_long,
)


async def test_call_fails_over_to_next_endpoint(three: list[Node], clock: FakeClock) -> None:
    await three[0].stop()
    three[1].answer("Acquire", acquired())
    async with truck_of(three, clock) as truck:
        taken = await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
        await truck.acquire("uploads/43", holder="resizer-7", ttl=30.0)
    assert taken.id == "lease-1"
    assert len(three[1].requests("Acquire")) == 2


async def test_request_carries_call_arguments(node: Node, clock: FakeClock) -> None:
    node.answer("Acquire", acquired())
    async with truck_of([node], clock, namespace="media") as truck:
        await truck.acquire("uploads/42", holder="resizer-7", ttl=0.25, grace=0.0, labels={"a": "b"})
    request = node.requests("Acquire")[0]
    assert request.namespace == "media"
    assert (request.resource, request.holder, request.ttl_ms) == ("uploads/42", "resizer-7", 250)
    assert request.HasField("grace_ms")
    assert request.grace_ms == 0
    assert not request.HasField("cleanup")
    assert dict(request.labels) == {"a": "b"}


async def test_i6_retry_sends_identical_request(three: list[Node], clock: FakeClock) -> None:
    three[0].answer("Acquire", unavailable("OUTCOME_UNKNOWN"))
    three[1].answer("Acquire", unavailable("NO_QUORUM"))
    three[2].answer("Acquire", acquired())
    async with truck_of(three, clock) as truck:
        await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
    first, second, third = (node.requests("Acquire")[0] for node in three)
    assert first.request_id == "request-1"
    assert first == second == third


async def test_i6_each_mutation_has_own_request_id(node: Node, clock: FakeClock) -> None:
    node.answer("Acquire", acquired())
    node.answer("Renew", lease_pb2.RenewResponse(remaining_ms=1))
    node.answer("Hold", resource_pb2.HoldResponse(hold_id="h"))
    async with truck_of([node], clock) as truck:
        await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0, request_id="mine")
        await truck.renew("lease-1")
        await truck.resources.hold("uploads/42", reason="audit")
    assert [request.request_id for _, request in node.calls] == ["mine", "request-1", "request-2"]


async def test_broken_connection_retries_on_next_node(three: list[Node], clock: FakeClock) -> None:
    async def die(request: Any, context: Any) -> Message:
        task = asyncio.create_task(three[0].stop())
        await asyncio.Event().wait()
        await task
        raise AssertionError

    three[0].answer("Acquire", die)
    three[1].answer("Acquire", acquired())
    async with truck_of(three, clock) as truck:
        await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
    assert three[1].requests("Acquire") == three[0].requests("Acquire")


async def test_hung_node_uses_only_part_of_timeout(three: list[Node], clock: FakeClock) -> None:
    three[0].answer("Acquire", hang)
    three[1].answer("Acquire", acquired())
    async with truck_of(three, clock) as truck:
        await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0, timeout=1)
    assert three[1].requests("Acquire")[0].request_id == "request-1"


async def test_unknown_outcome_is_raised_at_deadline(node: Node, clock: FakeClock) -> None:
    node.answer("Acquire", unavailable("OUTCOME_UNKNOWN"), unavailable_for_long("NO_LEADER"))
    async with truck_of([node], clock) as truck:
        with pytest.raises(OutcomeUnknown) as caught:
            await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0, timeout=30)
    assert caught.value.reason == "OUTCOME_UNKNOWN"
    assert len(node.calls) > 1


@pytest.mark.parametrize("answer", [hang, lambda _, proxy: proxy.abort(grpc.StatusCode.UNAVAILABLE, "upstream error")])
async def test_mutation_without_a_word_from_a_node_is_an_unknown_outcome(node, clock, answer):
    node.answer("Acquire", answer)
    async with truck_of([node], clock) as truck:
        await truck.members()  # connects
        with pytest.raises(OutcomeUnknown):
            await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0, timeout=0.2)


async def test_silence_after_a_read_is_an_exceeded_deadline(node: Node, clock: FakeClock) -> None:
    node.answer("GetLease", hang)
    async with truck_of([node], clock) as truck:
        await truck.members()  # connects
        with pytest.raises(DeadlineExceeded) as caught:
            await truck.get_lease("lease-1", timeout=0.2)
        assert isinstance(caught.value, TimeoutError)
        truck.leasing.caller.connection.call = Mock(side_effect=caught.value)
        with pytest.raises(Unavailable):  # a program that begins a block has asked for no read
            await truck.temp_file().__aenter__()


@pytest.mark.parametrize(
    "first", [unavailable("STARTING"), lambda _, context: context.abort(grpc.StatusCode.CANCELLED)]
)
async def test_read_at_a_restarting_node_is_unavailable(node, clock, first):
    node.answer("GetLease", first, hang)
    async with truck_of([node], clock) as truck:
        with pytest.raises(Unavailable) as caught:
            await truck.get_lease("lease-1", timeout=0.5)
    assert isinstance(caught.value, DeadlineExceeded), "a program for 0.5 catches that"
    assert exit_code(caught.value) is Exit.UNREACHABLE


async def test_unapplied_call_raises_unavailable(node: Node, clock: FakeClock) -> None:
    node.answer("Acquire", unavailable("NO_LEADER"), unavailable_for_long("NO_LEADER"))
    async with truck_of([node], clock) as truck:
        with pytest.raises(Unavailable) as caught:
            await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0, timeout=30)
    assert caught.value.reason == "NO_LEADER"


async def test_no_retry_too_close_to_deadline(node: Node, clock: FakeClock) -> None:
    """What is known by then would be unknown after it."""
    node.answer("Acquire", unavailable("NO_LEADER", retry_after_ms=29_950), hang)
    async with truck_of([node], clock) as truck:
        with pytest.raises(Unavailable) as caught:
            await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0, timeout=30)
    assert caught.value.reason == "NO_LEADER"
    assert len(node.calls) == 1


async def test_stalled_process_still_makes_one_attempt(node, clock, monkeypatch) -> None:
    node.answer("Acquire", hang)
    async with truck_of([node], clock) as truck:
        await truck.members()  # connects
        loop = asyncio.get_running_loop()
        with monkeypatch.context() as patch:
            patch.setattr(loop, "time", itertools.count(loop.time()).__next__)  # a second between any two readings
            with pytest.raises(OutcomeUnknown):
                await truck.acquire("uploads/42", timeout=0.5)


async def test_all_nodes_down_raises_unavailable(three: list[Node], clock: FakeClock) -> None:
    for node in three:
        await node.stop()
    async with truck_of(three, clock) as truck:
        with pytest.raises(Unavailable):
            await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0, timeout=0.3)


async def test_unknown_status_code_is_not_retried(node: Node, clock: FakeClock) -> None:
    node.answer("Acquire", refusal(grpc.StatusCode.UNKNOWN, "OUTCOME_UNKNOWN"))
    async with truck_of([node], clock) as truck:
        with pytest.raises(OutcomeUnknown):
            await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
    assert len(node.calls) == 1


async def test_i11_refusal_is_final_with_details(three: list[Node], clock: FakeClock) -> None:
    three[0].answer(
        "Acquire",
        refusal(grpc.StatusCode.FAILED_PRECONDITION, "RESOURCE_BEING_CLEANED", retry_after_ms=700),
    )
    async with truck_of(three, clock) as truck:
        with pytest.raises(ResourceBeingCleaned) as caught:
            await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
    assert caught.value.retry_after_s == 0.7
    assert len(three[0].calls) == 1
    assert not three[1].calls


async def test_refusal_after_retry_is_raised(node: Node, clock: FakeClock) -> None:
    node.answer("GetLease", unavailable("NO_QUORUM"), refusal(grpc.StatusCode.NOT_FOUND, "LEASE_NOT_FOUND"))
    async with truck_of([node], clock) as truck:
        with pytest.raises(LeaseNotFound):
            await truck.get_lease("lease-1")


async def test_request_too_old_keeps_outcome_unknown(node: Node, clock: FakeClock) -> None:
    node.answer(
        "Acquire",
        unavailable("OUTCOME_UNKNOWN"),
        refusal(grpc.StatusCode.FAILED_PRECONDITION, "REQUEST_TOO_OLD"),
    )
    async with truck_of([node], clock) as truck:
        with pytest.raises(OutcomeUnknown):
            await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)


async def test_i1_fails_over_from_lagging_node(three: list[Node], clock: FakeClock) -> None:
    """It stamps what it is told with a time long past. Heartbeats that stayed with it would end a session in use."""
    three[0].answer("Renew", refusal(grpc.StatusCode.FAILED_PRECONDITION, "REQUEST_TOO_OLD", retry_after_ms=0))
    three[1].answer("Renew", lease_pb2.RenewResponse(remaining_ms=30_000))
    async with truck_of(three, clock) as truck:
        for _ in range(2):
            await truck.renew("lease-1")
    assert [len(each.calls) for each in three] == [1, 2, 0]


async def test_server_retry_delay_is_honored(node: Node, clock: FakeClock) -> None:
    node.answer("GetLease", unavailable("OVERLOADED", retry_after_ms=200), lease_pb2.GetLeaseResponse(lease=lease()))
    loop = asyncio.get_running_loop()
    async with truck_of([node], clock) as truck:
        before = loop.time()
        await truck.get_lease("lease-1")
    assert loop.time() - before >= 0.2


@pytest.mark.parametrize("reason", ["NOT_LEADER", "DRAINING", "STARTING"])
async def test_non_serving_node_fails_over_at_once(three: list[Node], clock: FakeClock, reason: str) -> None:
    three[0].answer("GetLease", unavailable(reason, retry_after_ms=60_000))
    three[1].answer("GetLease", lease_pb2.GetLeaseResponse(lease=lease()))
    async with truck_of(three, clock) as truck:
        await truck.get_lease("lease-1")
    assert len(three[1].calls) == 1


@pytest.mark.parametrize("given", [1, 3])
async def test_not_leader_redirect_is_followed(three, clock, given):
    three[0].answer("Acquire", unavailable("NOT_LEADER", metadata={"leader": three[2].address}))
    three[2].answer("Acquire", acquired())
    async with truck_of(three[:given], clock) as truck:
        await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
    assert [len(each.calls) for each in three] == [1, 0, 1]


async def test_leader_hint_routes_next_call(three: list[Node], clock: FakeClock) -> None:
    three[0].answer("Acquire", acquired())
    three[0].trailing = (("garbagetruck-leader", three[2].address),)
    three[2].answer("Acquire", acquired())
    async with truck_of(three, clock, prefer_leader=True) as truck:
        await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
        await truck.acquire("uploads/43", holder="resizer-7", ttl=30.0)
    assert [len(each.calls) for each in three] == [1, 0, 1]


async def test_hint_to_unconfigured_leader_is_ignored(three: list[Node], clock: FakeClock) -> None:
    three[0].answer("Acquire", acquired())
    three[0].trailing = (("garbagetruck-leader", three[2].address),)
    async with truck_of(three[:1], clock, prefer_leader=True) as truck:
        await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
        await truck.acquire("uploads/43", holder="resizer-7", ttl=30.0)
    assert len(three[0].calls) == 2


async def test_unreachable_leader_is_not_retried_at_once(three: list[Node], clock: FakeClock) -> None:
    three[0].answer("Acquire", acquired())
    three[0].trailing = (("garbagetruck-leader", three[2].address),)
    await three[2].stop()
    async with truck_of([three[0], three[2]], clock, prefer_leader=True) as truck:
        for _ in range(3):
            await truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
    assert len(three[0].calls) == 3


async def test_reads_are_linearizable_unless_asked_otherwise(node: Node, clock: FakeClock) -> None:
    node.answer("GetLease", lease_pb2.GetLeaseResponse(lease=lease()))
    async with truck_of([node], clock) as truck:
        await truck.get_lease("lease-1")
        await truck.get_lease("lease-1", stale=True)
    fresh, stale = node.requests("GetLease")
    assert fresh.consistency == header_pb2.READ_CONSISTENCY_LINEARIZABLE
    assert stale.consistency == header_pb2.READ_CONSISTENCY_STALE


@pytest.mark.parametrize(
    "endpoints", ["", " , ", "localhost", ":7101", "host:", "host:0", "host:65536", "host:seven", "http://host:7101"]
)
def test_invalid_endpoints_are_refused_at_once(endpoints: str) -> None:
    with pytest.raises(ValueError, match="endpoint"):
        connect(endpoints)


async def test_call_before_async_with_raises() -> None:
    with pytest.raises(RuntimeError, match="async with"):
        await connect("127.0.0.1:1").get_lease("x")
