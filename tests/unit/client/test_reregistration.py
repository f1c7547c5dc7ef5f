"""What of a session has to be known in a restored cluster, though it is easily left out (I1, I9)."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from garbagetruck.client import Cleanup, Lease, Session
from garbagetruck.client.errors import OutcomeUnknown, ResourceHasOtherHolders, Unavailable
from garbagetruck.v1.lease_pb2 import AcquireResponse, ReleaseResponse
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import FakeClock, Node, abort, lease, refusal, truck_of, unavailable
from tests.unit.client.restorable import TTL_S, Cluster


@pytest.fixture
async def session(cluster: Cluster, node: Node, clock: FakeClock) -> AsyncIterator[Session]:
    async with truck_of([node], clock) as truck, truck.session(holder="resizer-7", ttl=TTL_S, resume=False) as opened:
        yield opened


async def disaster(cluster: Cluster, clock: FakeClock, session: Session) -> None:
    """Restore the cluster without anything of the session, and wait for a heartbeat that is through."""
    cluster.restore()
    await heartbeat(clock, session)


async def heartbeat(clock: FakeClock, session: Session) -> None:
    """Let the next one be due, and wait until the session has all of its time again."""
    clock.advance(25.0)
    await eventually(lambda: session.remaining >= TTL_S, 30.0)


async def test_i1_refused_release_still_reregisters_lease(
    cluster: Cluster, node: Node, clock: FakeClock, session: Session
) -> None:
    """It is held as before: a cluster that did not know it would clean what is in use."""
    lease = await session.acquire("a")
    node.answer("Release", refusal(grpc.StatusCode.FAILED_PRECONDITION, "RESOURCE_HAS_OTHER_HOLDERS"))
    with pytest.raises(ResourceHasOtherHolders):
        await session.release(lease, keep_resource=True)
    await disaster(cluster, clock, session)
    assert cluster.leases == {lease.id: "a"}


async def keep_without_answer(node: Node, session: Session, lease: Lease) -> None:
    release = node.next_answer("Release")
    node.answer("Release", refusal(grpc.StatusCode.UNKNOWN, "OUTCOME_UNKNOWN"))
    with pytest.raises(OutcomeUnknown):
        await session.release(lease, keep_resource=True, timeout=0.1)
    node.answer("Release", release)


async def test_i15_lease_with_unanswered_keep_is_reregistered(
    cluster: Cluster, node: Node, clock: FakeClock, session: Session
) -> None:
    """Either the keep or the lease protected the resource, and the restore has lost both."""
    lease = await session.acquire("a")
    await keep_without_answer(node, session, lease)
    await disaster(cluster, clock, session)
    assert cluster.leases == {lease.id: "a"}
    await disaster(cluster, clock, session)
    assert cluster.leases == {lease.id: "a"}


async def test_i15_lease_is_reregistered_while_its_keep_is_in_flight(
    cluster: Cluster, node: Node, clock: FakeClock, session: Session
) -> None:
    """The keep may end without an answer, and no later heartbeat would look for the lease."""
    recovered = asyncio.Event()

    async def lose_answer(request: Any, context: Any) -> None:
        await recovered.wait()
        await abort(context, refusal(grpc.StatusCode.UNKNOWN, "OUTCOME_UNKNOWN"))

    lease = await session.acquire("a")
    node.answer("Release", lose_answer)
    keeping = asyncio.create_task(session.release(lease, keep_resource=True, timeout=40.0))
    await eventually(lambda: node.requests("Release"))
    await disaster(cluster, clock, session)
    assert not keeping.done()
    clock.advance(20.0)
    recovered.set()
    with pytest.raises(OutcomeUnknown):
        await keeping
    assert cluster.leases == {lease.id: "a"}


@pytest.mark.parametrize("applied_before_restore", [False, True])
async def test_i14_keep_in_flight_goes_on_with_the_reregistered_lease(
    cluster: Cluster, node: Node, clock: FakeClock, session: Session, applied_before_restore: bool
) -> None:
    """The new lease has the cleanup, so an answer about the former lease does not finish the keep."""
    recovered = asyncio.Event()

    async def answer_late(request: Any, context: Any) -> Message:
        if applied_before_restore and not recovered.is_set():
            await recovered.wait()
            return ReleaseResponse()
        await recovered.wait()
        return await cluster._Release(request, context)

    lease = await session.acquire("a")
    node.answer("Release", answer_late)
    keeping = asyncio.create_task(session.release(lease, keep_resource=True, timeout=40.0))
    await eventually(lambda: node.requests("Release"))
    await disaster(cluster, clock, session)
    assert cluster.leases == {lease.id: "a"}
    recovered.set()
    await keeping
    assert (cluster.leases, cluster.released) == ({}, ["a"])
    assert all(each.keep_resource for each in node.requests("Release"))


async def test_i14_unanswered_keep_can_be_retried_after_restore(cluster: Cluster, node: Node, session: Session) -> None:
    lease = await session.acquire("a")
    await keep_without_answer(node, session, lease)
    cluster.restore()
    await session.release(lease, keep_resource=True)
    assert cluster.released == ["a"]
    assert node.requests("Release")[-1].keep_resource


async def test_i4_failed_release_is_repeated_after_restore(
    cluster: Cluster, node: Node, clock: FakeClock, session: Session
) -> None:
    """A cluster that does not know it has nothing to clean: so it is registered first, and given back then."""

    async def hold() -> None:
        async with session.lease("a"):
            pass

    node.answer("Release", unavailable("NO_LEADER", retry_after_ms=60_000))
    with pytest.raises(Unavailable):
        await hold()
    await disaster(cluster, clock, session)
    await eventually(lambda: not session.leases, 30.0)
    assert cluster.released == ["a"]


async def test_i4_heartbeat_release_survives_restore(
    cluster: Cluster, node: Node, clock: FakeClock, session: Session
) -> None:
    """The disaster comes between the renewal of the session and what the same heartbeat gives back."""
    restored = asyncio.Event()

    async def restore_first(request: Any, context: Any) -> Message:
        if not restored.is_set():
            cluster.restore()
            restored.set()
        return await cluster._BatchRelease(request, context)

    async def hold() -> None:
        async with session.lease("a"):
            pass

    node.answer("Release", unavailable("NO_LEADER", retry_after_ms=60_000))
    node.answer("BatchRelease", restore_first)
    with pytest.raises(Unavailable):
        await hold()
    await heartbeat(clock, session)
    await restored.wait()
    await heartbeat(clock, session)
    await eventually(lambda: not session.leases, 30.0)
    assert cluster.released == ["a"]


async def test_i1_large_reregistration_is_split_in_batches(
    cluster: Cluster, node: Node, clock: FakeClock, session: Session
) -> None:
    cleanup = Cleanup("sql", **{f"p{number}": "x" * 4_096 for number in range(32)})
    for number in range(40):
        await session.acquire(f"r-{number}", cleanup=cleanup)
    await disaster(cluster, clock, session)
    assert len(cluster.leases) == 40
    assert not any(lease.lost.is_set() for lease in session.leases)
    assert len(node.requests("BatchAcquire")) == 3


async def test_i14_reregistration_preserves_keeps(
    cluster: Cluster, node: Node, clock: FakeClock, session: Session
) -> None:
    """Somebody may have kept the first target since. The keep of the second may be among what the restore lost."""
    await session.acquire("erased", cleanup="file:path=erased", unkeep=True)
    node.answer("Acquire", AcquireResponse(header=cluster._header(), lease=lease(resource="kept", kept=True)))
    await session.acquire("kept", cleanup="file:path=kept")
    await disaster(cluster, clock, session)
    (again,) = node.requests("BatchAcquire")
    assert [(each.unkeep, each.HasField("cleanup")) for each in again.items] == [(False, True), (False, False)]


@pytest.mark.parametrize("resume", [False, True])
async def test_i15_open_block_resumes_after_long_restore(
    cluster: Cluster, node: Node, clock: FakeClock, resume: bool
) -> None:
    async with truck_of([node], clock) as truck:
        session = await truck.session(holder="resizer-7", ttl=TTL_S, resume=resume)
        held = await session.lease("in a block").__aenter__()
        await session.acquire("without a block")
        cluster.restore()
        clock.advance(6 * TTL_S)
        await session.registered_anew()
        assert list(cluster.leases.values()) == ["in a block", "without a block"][: 1 + resume]
        assert held.lost.is_set() is not resume
