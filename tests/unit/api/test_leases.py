"""LeaseService, over a real server and a bare machine."""

import asyncio
from collections.abc import AsyncIterator

import grpc
import pytest

from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.lease import derive_item_request_id, keep_alive
from garbagetruck.cluster.gateway import Consistency
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.v1 import cleanup_spec_pb2, header_pb2, lease_pb2, resource_pb2, session_pb2
from tests.unit.api.stand import Stand, Told, refusal

FILE = cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": "uploads/42"})


async def test_acquire_returns_all_lease_fields(api: Stand) -> None:
    answer = await api.leases.Acquire(
        lease_pb2.AcquireRequest(
            resource="uploads/42", holder="resizer-7", ttl_ms=30_000, cleanup=FILE, labels={"b": "2", "a": "1"}
        )
    )
    assert answer.lease == lease_pb2.Lease(
        kind="timer",
        id=f"{1:026d}",
        namespace="default",
        resource="uploads/42",
        holder="resizer-7",
        fencing_token=(1 << 40) + 1,
        ttl_ms=30_000,
        remaining_ms=30_000,
        state=lease_pb2.LEASE_STATE_ACTIVE,
        labels={"a": "1", "b": "2"},
        created_ms=api.gateway.clock_ms,
        renewed_ms=api.gateway.clock_ms,
        generation=(1 << 40) + 1,
    )
    assert answer.header == header_pb2.ResponseHeader(
        cluster_id="c-1",
        node_id="n1",
        leader_id="n1",
        term=1,
        applied_index=7,
        clock_ms=1_000,
        incarnation=1,
        feature_level=LEVEL_NEWEST,
    )
    resource = (await api.resources.GetResource(resource_pb2.GetResourceRequest(resource="uploads/42"))).resource
    assert resource.target == "file:/uploads/42"
    assert resource.cleanup == FILE


async def test_i6_repeated_acquire_returns_first_lease(api: Stand) -> None:
    request = lease_pb2.AcquireRequest(request_id="r-1", resource="a", holder="h", ttl_ms=1_000)
    first = await api.leases.Acquire(request)
    second = await api.leases.Acquire(request)
    assert first.lease.id == second.lease.id
    assert api.gateway.machine.summary().leases == 1


async def test_i6_repeated_partly_failed_batch_applies_once(api: Stand) -> None:
    def item(resource: str, ttl_ms: int = 1_000) -> lease_pb2.AcquireItem:
        return lease_pb2.AcquireItem(resource=resource, holder="h", ttl_ms=ttl_ms)

    request = lease_pb2.BatchAcquireRequest(request_id="r-1", items=[item("a"), item("b", ttl_ms=0), item("c")])
    first = await api.leases.BatchAcquire(request)
    second = await api.leases.BatchAcquire(request)
    assert [result.WhichOneof("result") for result in first.results] == ["lease", "error", "lease"]
    assert [result.lease.id for result in first.results] == [result.lease.id for result in second.results]
    assert first.results[1].error.code == grpc.StatusCode.INVALID_ARGUMENT.value[0]
    assert [getattr(operation, "request_id", "") for operation in api.gateway.submitted[:2]] == [
        derive_item_request_id("r-1", position) for position in (0, 2)
    ]
    assert api.gateway.machine.summary().leases == 2


async def test_batch_results_keep_item_order(api: Stand) -> None:
    other = cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": "uploads/43"})
    answer = await api.leases.BatchAcquire(
        lease_pb2.BatchAcquireRequest(
            items=[
                lease_pb2.AcquireItem(resource="a", holder="h", ttl_ms=1_000, cleanup=FILE),
                lease_pb2.AcquireItem(resource="b", holder="h", ttl_ms=1_000, cleanup=FILE),
                lease_pb2.AcquireItem(resource="a", holder="h", ttl_ms=1_000, cleanup=other),
                lease_pb2.AcquireItem(resource="a", holder="g", ttl_ms=1_000, cleanup=FILE),
            ]
        )
    )
    told = [result.WhichOneof("result") for result in answer.results]
    assert told == ["lease", "error", "error", "lease"]
    codes = [result.error.code for result in answer.results if result.HasField("error")]
    assert codes == [grpc.StatusCode.FAILED_PRECONDITION.value[0]] * 2


async def test_renew_returns_remaining_time(api: Stand) -> None:
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))).lease
    answer = await api.leases.Renew(lease_pb2.RenewRequest(lease_id=lease.id, ttl_ms=5_000))
    assert answer.remaining_ms == 5_000


async def test_late_renewal_is_refused_with_end_reason(api: Stand) -> None:
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))).lease
    api.gateway.apply(at_ms=9_000)
    told = await refusal(api.leases.Renew(lease_pb2.RenewRequest(lease_id=lease.id)))
    assert (told.code, told.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "LEASE_ENDED")
    assert told.info.metadata["end_reason"] == "expired"
    assert told.info.metadata["ended_ms"] == "9000"


async def test_a_batch_of_renewals_reports_only_the_refused(api: Stand) -> None:
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))).lease
    answer = await api.leases.BatchRenew(lease_pb2.BatchRenewRequest(lease_ids=[lease.id, "unknown", lease.id]))
    assert list(answer.remaining_ms) == [1_000, 0, 1_000]
    assert [(error.index, error.status.code) for error in answer.errors] == [(1, grpc.StatusCode.NOT_FOUND.value[0])]


async def test_a_released_lease_may_be_released_again(api: Stand) -> None:
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))).lease
    await api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id))
    await api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id))
    ended = (await api.leases.GetLease(lease_pb2.GetLeaseRequest(lease_id=lease.id))).lease
    assert (ended.state, ended.end_reason) == (lease_pb2.LEASE_STATE_RELEASED, "released")


async def test_all_leases_of_a_holder_are_released_by_name(api: Stand) -> None:
    for resource in "abc":
        await api.leases.Acquire(lease_pb2.AcquireRequest(resource=resource, holder="h", ttl_ms=1_000))
    answer = await api.leases.BatchRelease(lease_pb2.BatchReleaseRequest(holder="h"))
    assert (answer.released, answer.remaining) == (3, 0)


async def test_unknown_namespace_or_lease_is_not_found(api: Stand) -> None:
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))).lease
    told = await refusal(api.leases.GetLease(lease_pb2.GetLeaseRequest(namespace="other", lease_id=lease.id)))
    assert (told.code, told.reason) == (grpc.StatusCode.NOT_FOUND, "NAMESPACE_NOT_FOUND")
    told = await refusal(api.leases.GetLease(lease_pb2.GetLeaseRequest(lease_id="unknown")))
    assert (told.code, told.reason, told.bad_fields) == (grpc.StatusCode.NOT_FOUND, "LEASE_NOT_FOUND", ["lease_id"])


async def test_a_list_goes_through_all_pages_once(api: Stand) -> None:
    for number in range(7):
        await api.leases.Acquire(lease_pb2.AcquireRequest(resource=f"r{number}", holder="h", ttl_ms=1_000))
    seen: list[str] = []
    token = ""
    while True:
        page = await api.leases.ListLeases(lease_pb2.ListLeasesRequest(holder="h", page_size=3, page_token=token))
        seen.extend(lease.resource for lease in page.leases)
        token = page.next_page_token
        if not token:
            break
        assert len(page.leases) == 3
    assert seen == [f"r{number}" for number in range(7)]


@pytest.mark.long
async def test_page_fits_client_message_limit(api: Stand) -> None:
    labels = {f"k{number:02d}": "v" * 256 for number in range(32)}
    for number in range(600):
        await api.leases.Acquire(
            lease_pb2.AcquireRequest(resource=f"{number:04d}", holder="h", ttl_ms=1_000, labels=labels)
        )
    seen: list[str] = []
    token = ""
    sizes = []
    while True:
        page = await api.leases.ListLeases(lease_pb2.ListLeasesRequest(page_size=1_000, page_token=token))
        sizes.append(page.ByteSize())
        seen.extend(lease.resource for lease in page.leases)
        token = page.next_page_token
        if not token:
            break
    assert len(sizes) == 2
    assert max(sizes) < 4 * 1024 * 1024
    assert seen == [f"{number:04d}" for number in range(600)]


async def test_stale_read_is_local_and_reports_age(api: Stand) -> None:
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))).lease
    request = lease_pb2.GetLeaseRequest(lease_id=lease.id, consistency=header_pb2.READ_CONSISTENCY_STALE)
    assert (await api.leases.GetLease(request)).header.age_ms == 12
    assert api.gateway.reads == [Consistency.STALE]
    assert (await api.leases.GetLease(lease_pb2.GetLeaseRequest(lease_id=lease.id))).header.age_ms == 0
    assert api.gateway.reads == [Consistency.STALE, Consistency.LINEARIZABLE]


async def test_session_lease_inherits_holder_and_ttl(api: Stand) -> None:
    session = (await api.sessions.OpenSession(session_pb2.OpenSessionRequest(holder="h", ttl_ms=4_000))).session
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", session_id=session.id))).lease
    assert (lease.holder, lease.session_id, lease.ttl_ms, lease.remaining_ms) == ("h", session.id, 4_000, 4_000)
    told = await refusal(api.leases.Acquire(lease_pb2.AcquireRequest(resource="b", holder="g", session_id=session.id)))
    assert (told.code, told.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "HOLDER_MISMATCH")


async def test_follower_response_names_leader(api: Stand) -> None:
    api.gateway.leader_id = "n2"
    call = api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))
    await call
    assert dict(tuple(await call.trailing_metadata()))["garbagetruck-leader"] == "127.0.0.1:7102"
    api.gateway.leader_id = "n1"
    call = api.leases.Acquire(lease_pb2.AcquireRequest(resource="b", holder="h", ttl_ms=1_000))
    await call
    assert "garbagetruck-leader" not in dict(tuple(await call.trailing_metadata()))


async def test_keep_alive_answers_in_order(api: Stand) -> None:
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))).lease

    async def requests() -> AsyncIterator[lease_pb2.KeepAliveRequest]:
        for sequence in range(1, 101):
            ids = [lease.id, "gone"] if sequence == 50 else [lease.id]
            yield lease_pb2.KeepAliveRequest(sequence=sequence, lease_ids=ids)

    answers = [answer async for answer in api.leases.KeepAlive(requests())]
    assert [answer.sequence for answer in answers] == list(range(1, 101))
    assert list(answers[49].remaining_ms) == [1_000, 0]
    assert [error.index for error in answers[49].errors] == [1]
    assert all(list(answer.remaining_ms) == [1_000] for answer in answers[50:])


async def test_invalid_keep_alive_ends_stream_in_order(api: Stand) -> None:
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))).lease
    api.gateway.blocked = asyncio.Event()  # gRPC loses the status of a stream that ends during a write
    call = api.leases.KeepAlive()
    for sequence, lease_ids in enumerate([[lease.id], [], [lease.id]], start=1):
        await call.write(lease_pb2.KeepAliveRequest(sequence=sequence, lease_ids=lease_ids))
    api.gateway.blocked.set()
    first = await call.read()
    assert isinstance(first, lease_pb2.KeepAliveResponse)
    assert first.sequence == 1
    with pytest.raises(grpc.aio.AioRpcError) as failed:
        await call.read()
    told = Told(failed.value)
    assert (told.code, told.bad_fields) == (grpc.StatusCode.INVALID_ARGUMENT, ["lease_ids"])


async def test_renewals_during_commit_are_batched(api: Stand) -> None:
    lease = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))).lease
    before = len(api.gateway.timeouts_s)
    blocked = api.gateway.blocked = asyncio.Event()

    async def requests() -> AsyncIterator[lease_pb2.KeepAliveRequest]:
        yield lease_pb2.KeepAliveRequest(sequence=0, lease_ids=[lease.id])
        await api.gateway.asked(before + 1)
        for sequence in range(1, 20):
            yield lease_pb2.KeepAliveRequest(sequence=sequence, lease_ids=[lease.id])
        blocked.set()  # all have been read by now, and none but the first can have been submitted

    answers = [answer async for answer in keep_alive(Call(api.backend, lambda: None), requests())]
    assert [answer.sequence for answer in answers] == list(range(20))
    assert len(api.gateway.timeouts_s) - before == 2


def acquire(api, resource, **more):
    return api.leases.Acquire(lease_pb2.AcquireRequest(resource=resource, **{"holder": "h", "ttl_ms": 60_000} | more))


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("caf\u00e9", "cafe\u0301"),
        ("cafe\u0301", "caf\u00e9"),
        ("uploads/42", "uploads/42/"),
        ("uploads/42", "uploads/42 "),
        ("uploads//42", "uploads/42"),
        ("IMG.jpg", "IMG.JPG"),
    ],
)
async def test_acquire_reports_similar_resource_name(api, written, read):
    assert not (await acquire(api, written, cleanup=FILE)).lease.similar_resource

    told = await refusal(acquire(api, read, existing=True))
    assert told.code is grpc.StatusCode.NOT_FOUND
    assert ascii(written) in told.message
    assert api.gateway.machine.summary().resources == 1

    assert (await acquire(api, read)).lease.similar_resource == written
    assert not (await acquire(api, written, existing=True)).lease.similar_resource


@pytest.mark.parametrize("on_behalf", [True, False])
@pytest.mark.parametrize("how", ["by id", "by holder", "by session"])
async def test_i1_release_on_behalf_waits_out_ttl(api, how, on_behalf):
    session = (await api.sessions.OpenSession(session_pb2.OpenSessionRequest(holder="h", ttl_ms=60_000))).session
    lease = (await acquire(api, "a", cleanup=FILE, session_id=session.id, ttl_ms=0)).lease
    other = (await acquire(api, "a", holder="other")).lease

    if how == "by id":
        await api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id, on_behalf=on_behalf))
    elif how == "by holder":
        await api.leases.BatchRelease(lease_pb2.BatchReleaseRequest(holder="h", on_behalf=on_behalf))
    else:
        await api.sessions.CloseSession(session_pb2.CloseSessionRequest(session_id=session.id, on_behalf=on_behalf))
    await api.leases.Release(lease_pb2.ReleaseRequest(lease_id=other.id))

    assert api.gateway.machine.resource("default", "a").due_ms == api.gateway.clock_ms + 2_001 + 60_000 * on_behalf


async def test_renewed_flag_reaches_the_operation_of_each_item(api: Stand) -> None:
    item = {"resource": "a", "holder": "h", "ttl_ms": 1_000}
    items = [lease_pb2.AcquireItem(renewed=True, **item), lease_pb2.AcquireItem(**item)]
    await api.leases.BatchAcquire(lease_pb2.BatchAcquireRequest(items=items))
    assert [each.renewed for each in api.gateway.submitted] == [True, False]
