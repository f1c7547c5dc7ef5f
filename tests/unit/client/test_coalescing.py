"""Concurrent calls travel as one batch, and each caller gets what its own call would have got."""

import asyncio

import grpc
import pytest

import garbagetruck
from garbagetruck.client import errors
from garbagetruck.v1 import lease_pb2
from tests.unit.api.stand import stand
from tests.unit.client.fake_cluster import abort, acquired, hang, lease, refusal, truck_of, unavailable

FILE = "file:path=a"


async def grant_all(request, context):
    return batch_of(*({"lease": lease(id=item.resource)} for item in request.items))


def batch_of(*results):
    return lease_pb2.BatchAcquireResponse(results=results)


def together(*calls):
    return asyncio.gather(*calls, return_exceptions=True)


def described(error):
    return type(error), error.message, error.reason, error.metadata, error.violations


async def test_only_concurrent_calls_are_batched(node):
    node.answer("BatchAcquire", grant_all)
    node.answer("Acquire", acquired())
    node.answer("BatchRenew", lease_pb2.BatchRenewResponse(remaining_ms=[30_000] * 3))
    node.answer("BatchRelease", lease_pb2.BatchReleaseResponse())
    node.answer("Release", lease_pb2.ReleaseResponse())
    async with garbagetruck.connect(node.address, timeout=60) as truck:
        leases = await asyncio.gather(*map(truck.acquire, "abc"))
        assert [each.id for each in leases] == ["a", "b", "c"]
        await asyncio.gather(*map(truck.renew, leases))
        await asyncio.gather(*(truck.release(each, keep_resource=each.id == "b") for each in leases))
        await truck.acquire("d")
    assert sorted(name for name, _ in node.calls) == sorted(node.script.keys() - {"ListMembers"})
    assert [(each.lease_id, each.keep_resource) for each in node.requests("Release")] == [("b", True)]
    assert [(each.lease_ids, each.keep_resource) for each in node.requests("BatchRelease")] == [(["a", "c"], False)]


async def test_batched_errors_match_unary_errors():
    async with stand() as api, garbagetruck.connect(f"127.0.0.1:{api.port}", timeout=60) as truck:
        owner = await truck.acquire("a", ttl=60, cleanup=FILE, request_id="first")
        wrong = [
            lambda: truck.acquire("b", ttl=60, cleanup=FILE),
            lambda: truck.acquire("b", ttl=0.001),
            lambda: truck.acquire("b", session_id="unknown"),
            lambda: truck.acquire("b", ttl=60, request_id="first"),
            lambda: truck.acquire("b", ttl=60, request_id="x" * 200),
            lambda: truck.renew("unknown"),
            lambda: truck.release("unknown"),
            lambda: truck.release("x" * 100),
            lambda: truck.release("\udcff"),
        ]
        alone = [(await together(call()))[0] for call in wrong]
        repeats = [truck.acquire("a", ttl=60, cleanup=FILE, request_id="first") for _ in range(2)]
        first, second, left, *refused = await together(*repeats, truck.renew(owner), *(call() for call in wrong))
    assert first.id == second.id == owner.id
    assert left > 0
    assert list(map(described, refused)) == list(map(described, alone))


async def test_i1_i6_retried_item_keeps_id_and_send_time(node, clock):
    async def unknown(request, context):
        clock.advance(10)
        await abort(context, unavailable("OUTCOME_UNKNOWN"))

    too_old = refusal(grpc.StatusCode.FAILED_PRECONDITION, "REQUEST_TOO_OLD")
    node.answer(
        "BatchAcquire", unknown, batch_of({"lease": lease()}, {"error": unavailable("OVERLOADED")}, {"error": too_old})
    )
    node.answer("Acquire", acquired())
    async with truck_of([node], clock, timeout=60) as truck:
        granted, retried, forgotten = await together(*map(truck.acquire, "abc"))
    assert granted.remaining == retried.remaining == 20
    assert type(forgotten) is errors.OutcomeUnknown
    assert [each.request_id for each in node.requests("Acquire")] == [
        node.requests("BatchAcquire")[0].items[1].request_id
    ]


async def test_cancelled_call_is_dropped_from_retry(node, clock):
    async def cancel_one(request, context):
        calls[0].cancel()
        await abort(context, unavailable("NO_LEADER"))

    node.answer("BatchAcquire", cancel_one, grant_all)
    async with truck_of([node], clock, timeout=60) as truck:
        calls = [asyncio.create_task(truck.acquire(name)) for name in "abc"]
        assert [each.id for each in await together(*calls[1:])] == ["b", "c"]
    assert {item.resource for item in node.requests("BatchAcquire")[1].items} == {"b", "c"}


async def test_hung_batch_blocks_no_other_call(node):
    arrived, ended = asyncio.Event(), asyncio.Event()

    async def hanging(request, context):
        arrived.set()
        try:
            await hang(request, context)
        finally:
            ended.set()

    node.answer("BatchAcquire", hanging)
    node.answer("Acquire", acquired())
    node.answer("Renew", lease_pb2.RenewResponse(remaining_ms=60_000))
    async with garbagetruck.connect(node.address, timeout=600) as truck, asyncio.timeout(30):
        stuck = together(*map(truck.acquire, "ab"))
        await arrived.wait()
        assert await truck.renew(await truck.acquire("c")) > 0
        node.answer("BatchRelease", hang)
        first, second = await together(*(truck.release(each, timeout=0.1) for each in "ab"))
        assert type(first) is type(second) is errors.OutcomeUnknown
        assert first is not second
        stuck.cancel()
        with pytest.raises(asyncio.CancelledError):
            await stuck
        await ended.wait()


async def test_i1_i11_denied_retry_keeps_outcome_unknown(node, clock):
    denied = refusal(grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED")
    node.answer("Acquire", acquired())
    node.answer("Renew", unavailable("OUTCOME_UNKNOWN"), denied)
    node.answer("BatchAcquire", unavailable("OUTCOME_UNKNOWN"), batch_of({"error": denied}))
    async with truck_of([node], clock, timeout=60) as truck:
        held = await truck.acquire("a")
        failed = await together(truck.renew(held, ttl=1))
        failed += await truck.acquire_many([garbagetruck.LeaseRequest(resource="b")])
    assert held.remaining == 1
    assert list(map(type, failed)) == [errors.OutcomeUnknown] * 2
