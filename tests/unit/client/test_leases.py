"""Many leases in one call, and lists of them."""

from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from garbagetruck.client import Cleanup, Lease, LeaseRequest, PendingCleanup, Verdict
from garbagetruck.client.errors import (
    LeaseEnded,
    LeaseNotFound,
    OutcomeUnknown,
    PermissionDenied,
    QuotaExceeded,
    ResourceHasOtherHolders,
)
from garbagetruck.client.records.translate import record_from_message
from garbagetruck.v1 import cleanup_pb2, lease_pb2
from tests.unit.client.fake_cluster import FakeClock, Node, abort, acquired, lease, refusal, truck_of, unavailable

ENDED = refusal(grpc.StatusCode.FAILED_PRECONDITION, "LEASE_ENDED")
DENIED = refusal(grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED")


async def test_a_batch_of_acquires_is_answered_item_by_item(node: Node, clock: FakeClock) -> None:
    full = refusal(grpc.StatusCode.RESOURCE_EXHAUSTED, "QUOTA_EXCEEDED")
    node.answer(
        "BatchAcquire",
        lease_pb2.BatchAcquireResponse(
            results=[lease_pb2.AcquireResult(lease=lease()), lease_pb2.AcquireResult(error=full)]
        ),
    )
    wanted = [
        LeaseRequest(resource="a", holder="h", ttl=1.5, cleanup=Cleanup("file", path="a"), grace=0.0),
        LeaseRequest(resource="b", session_id="s"),
    ]
    async with truck_of([node], clock) as truck:
        first, second = await truck.acquire_many(wanted)
    assert isinstance(first, Lease)
    assert first.remaining == 30.0
    assert isinstance(second, QuotaExceeded)
    one, two = node.requests("BatchAcquire")[0].items
    assert (one.resource, one.ttl_ms, one.cleanup.handler) == ("a", 1_500, "file")
    assert dict(one.cleanup.parameters) == {"path": "a"}
    assert one.HasField("grace_ms")
    assert (two.session_id, two.HasField("cleanup"), two.HasField("grace_ms")) == ("s", False, False)


async def test_batches_are_split_by_item_limit(node: Node, clock: FakeClock) -> None:
    async def renew(request: Any, context: Any) -> Message:
        return lease_pb2.BatchRenewResponse(remaining_ms=[1_000] * len(request.lease_ids))

    node.answer("BatchRenew", renew)
    async with truck_of([node], clock) as truck:
        results = await truck.renew([f"lease-{number}" for number in range(2_500)])
    assert results == [1.0] * 2_500
    assert [len(request.lease_ids) for request in node.requests("BatchRenew")] == [1_000, 1_000, 500]
    assert len({request.request_id for request in node.requests("BatchRenew")}) == 3


async def test_batches_are_split_by_message_size(node: Node, clock: FakeClock) -> None:
    """A thousand leases with all the parameters and labels that are allowed are far more than gRPC's 4 MiB."""

    async def grant(request: Any, context: Any) -> Message:
        results = [lease_pb2.AcquireResult(lease=lease(id=item.resource)) for item in request.items]
        return lease_pb2.BatchAcquireResponse(results=results)

    node.answer("BatchAcquire", grant)
    cleanup = Cleanup("sql", **{f"p{number}": "x" * 4_096 for number in range(32)})
    wanted = [LeaseRequest(resource=f"r-{number}", holder="h", ttl=1.0, cleanup=cleanup) for number in range(50)]
    async with truck_of([node], clock) as truck:
        answers = await truck.acquire_many(wanted, request_id="once")
    assert [each.id for each in answers if isinstance(each, Lease)] == [each.resource for each in wanted]
    requests = node.requests("BatchAcquire")
    assert max(request.ByteSize() for request in requests) < 3 * 1024 * 1024
    assert [request.request_id for request in requests] == ["once", "once-15", "once-30", "once-45"]


async def test_empty_batch_sends_no_rpc(node: Node, clock: FakeClock) -> None:
    async with truck_of([node], clock) as truck:
        assert await truck.renew([]) == []
        assert await truck.release([]) == []
        assert await truck.acquire_many([]) == []
    assert not node.calls


async def test_a_batch_of_renewals_has_a_result_for_each(node: Node, clock: FakeClock) -> None:
    response = lease_pb2.BatchRenewResponse(remaining_ms=[30_000, 0])
    response.errors.add(index=1, status=ENDED)
    node.answer("Acquire", acquired(id="a"), acquired(id="b"))
    node.answer("BatchRenew", response)
    async with truck_of([node], clock) as truck:
        kept = await truck.acquire("a", holder="h", ttl=30.0)
        over = await truck.acquire("b", holder="h", ttl=30.0)
        clock.advance(10.0)
        left, error = await truck.renew([kept, over])
    assert left == 30.0
    assert isinstance(error, LeaseEnded)
    assert kept.remaining == 30.0
    assert not kept.lost.is_set()
    assert over.lost.is_set()


async def test_a_batch_of_releases_has_a_result_for_each(node: Node, clock: FakeClock) -> None:
    response = lease_pb2.BatchReleaseResponse(released=1)
    response.errors.add(index=0, status=refusal(grpc.StatusCode.NOT_FOUND, "LEASE_NOT_FOUND"))
    node.answer("BatchRelease", response)
    async with truck_of([node], clock) as truck:
        error, done = await truck.release(["a", "b"], keep_resource=True)
    assert isinstance(error, LeaseNotFound)
    assert done is None
    assert node.requests("BatchRelease")[0].keep_resource


async def test_i11_denied_retry_keeps_item_outcome_unknown(node, clock):
    """Another node may have allowed the first attempt. But all nodes agree on what the log decided."""
    errors = [{"index": 0, "status": DENIED}, {"index": 1, "status": ENDED}]
    unknown = unavailable("OUTCOME_UNKNOWN")
    node.answer("BatchRenew", unknown, lease_pb2.BatchRenewResponse(remaining_ms=[0, 0], errors=errors))
    node.answer("BatchRelease", unknown, lease_pb2.BatchReleaseResponse(errors=errors))
    node.answer("BatchSettle", unknown, cleanup_pb2.BatchSettleResponse(errors=errors))
    cleanups = [record_from_message(PendingCleanup, cleanup_pb2.Cleanup())] * 2
    async with truck_of([node], clock) as truck:
        for denied in (OutcomeUnknown, PermissionDenied):
            results = [
                *await truck.renew(["a", "b"]),
                *await truck.release(["a", "b"]),
                *await truck.cleanups.settle_many(cleanups, Verdict.RETRY, reason="mended", actor="ann"),
            ]
            assert list(map(type, results)) == [denied, LeaseEnded] * 3


@pytest.mark.parametrize("by_holder", [False, True])
async def test_i1_shorter_ttl_counts_for_uncertain_item(node, clock, by_holder):
    async def unknown(request, context):
        clock.advance(2)
        await abort(context, unavailable("OUTCOME_UNKNOWN"))

    denied = lease_pb2.BatchRenewResponse(lease_ids=["lease-1"], remaining_ms=[0], errors=[{"status": DENIED}])
    node.answer("Acquire", acquired())
    node.answer("BatchRenew", unknown, denied)
    async with truck_of([node], clock) as truck:
        held = await truck.acquire("a")
        await (truck.renew_holder(held.holder, ttl=5) if by_holder else truck.renew([held], ttl=5))
    assert held.remaining == 3


async def test_refused_release_leaves_lease_unchanged(node: Node, clock: FakeClock) -> None:
    node.answer("Acquire", acquired())
    node.answer("Release", refusal(grpc.StatusCode.FAILED_PRECONDITION, "RESOURCE_HAS_OTHER_HOLDERS"))
    async with truck_of([node], clock) as truck:
        mine = await truck.acquire("a", holder="h", ttl=30.0)
        with pytest.raises(ResourceHasOtherHolders):
            await truck.release(mine, keep_resource=True)
    assert not mine.lost.is_set()
    clock.advance(60.0)
    assert mine.lost.is_set()


@pytest.mark.parametrize("batches", [[(1_000, 5), (5, 0)], [(0, 101), (1, 3), (0, 3)]], ids=["all", "ended"])
async def test_release_holder_repeats_while_that_helps(node, clock, batches):
    """A batch first ends the leases whose session is over, and those do not count as released."""
    answers = [lease_pb2.BatchReleaseResponse(released=released, remaining=left) for released, left in batches]
    node.answer("BatchRelease", *answers)
    async with truck_of([node], clock) as truck:
        assert await truck.release_holder("resizer-7") == sum(each.released for each in answers)
    requests = node.requests("BatchRelease")
    assert [each.holder for each in requests] == ["resizer-7"] * len(batches)
    assert len({each.request_id for each in requests}) == len(batches)


async def test_a_list_goes_through_all_pages(node: Node, clock: FakeClock) -> None:
    node.answer(
        "ListLeases",
        lease_pb2.ListLeasesResponse(leases=[lease(id="a"), lease(id="b")], next_page_token="more"),
        lease_pb2.ListLeasesResponse(leases=[], next_page_token="still more"),
        lease_pb2.ListLeasesResponse(leases=[lease(id="c")]),
    )
    async with truck_of([node], clock) as truck:
        listed = [found.id async for found in truck.list_leases(holder="h", labels={"k": "v"}, page_size=2)]
    assert listed == ["a", "b", "c"]
    requests = node.requests("ListLeases")
    assert [request.page_token for request in requests] == ["", "more", "still more"]
    assert {(request.holder, request.page_size, request.labels["k"]) for request in requests} == {("h", 2, "v")}


async def test_single_page_can_be_fetched(node: Node, clock: FakeClock) -> None:
    node.answer("ListLeases", lease_pb2.ListLeasesResponse(leases=[lease(id="a")], next_page_token="more"))
    async with truck_of([node], clock) as truck:
        page = await truck.list_leases().page("here")
    assert [found.id for found in page.items] == ["a"]
    assert page.next_page_token == "more"
    assert node.requests("ListLeases")[0].page_token == "here"
