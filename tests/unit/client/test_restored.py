"""A session goes on in a restored cluster that lost it (I9): what it registers anew, and what it never does."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import grpc
import pytest

from garbagetruck.client import Cleanup, Session, Truck
from garbagetruck.client.errors import LeaseNotFound, SessionLost, SessionNotFound, Unavailable
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import FakeClock, Node, nodes, refusal, truck_of, unavailable
from tests.unit.client.restorable import TTL_S, Cluster

PATIENCE_S = 30.0
BEAT_S = 25.0
"""After so long a heartbeat is due, by the test's clock: within a second of the machine's, however busy that is."""


@pytest.fixture
async def truck(node: Node, clock: FakeClock) -> AsyncIterator[Truck]:
    async with truck_of([node], clock) as connected:
        yield connected


@pytest.fixture
def disaster(cluster: Cluster, clock: FakeClock) -> Callable[..., None]:
    """Has the cluster restored with these sessions and leases, and a heartbeat due."""

    def strike(*, sessions: set[str] | None = None, leases: set[str] | None = None) -> None:
        cluster.restore(sessions=sessions, leases=leases)
        clock.advance(BEAT_S)

    return strike


@asynccontextmanager
async def session_of(truck: Truck) -> AsyncIterator[Session]:
    """Open for as long as the body runs, which must not be for ever."""
    async with asyncio.timeout(PATIENCE_S), truck.session(holder="resizer-7", ttl=TTL_S, resume=False) as session:
        yield session


async def test_session_and_leases_reregister_unchanged(
    cluster: Cluster, truck: Truck, disaster: Callable[..., None], caplog: pytest.LogCaptureFixture
) -> None:
    async with session_of(truck) as session:
        cleanup = Cleanup("file", path="uploads/1")
        lease = await session.acquire("uploads/1", cleanup=cleanup, labels={"a": "b"})
        before = (session.id, lease.id, lease.fencing_token)
        with caplog.at_level(logging.WARNING):
            disaster()
            assert await session.registered_anew() == 1
        assert before != (session.id, lease.id, lease.fencing_token)
        assert lease.fencing_token > 2 << 40 > before[2]
        assert session.leases == (lease,)
        assert cluster.leases == {lease.id: "uploads/1"}
        first, second = cluster.acquired
        assert second.cleanup == first.cleanup
        assert (second.session_id, dict(second.labels)) == (session.id, {"a": "b"})
        assert "incarnation 2 of cluster c-1, which was restored: 1 of 1 leases were registered anew" in caplog.text
        assert not lease.lost.is_set()
    assert cluster.released == ["uploads/1"]


async def test_only_unknown_leases_are_reregistered(
    cluster: Cluster, truck: Truck, disaster: Callable[..., None]
) -> None:
    async with session_of(truck) as session:
        kept, lost = await session.acquire("kept"), await session.acquire("lost")
        ids = (session.id, kept.id, lost.id)
        disaster(sessions={session.id}, leases={kept.id})
        await session.registered_anew()
        assert (session.id, kept.id) == ids[:2]
        assert lost.id != ids[2]
        assert cluster.leases == {kept.id: "kept", lost.id: "lost"}


async def test_reregisters_once_per_restore(cluster: Cluster, truck: Truck, disaster: Callable[..., None]) -> None:
    async with session_of(truck) as session:
        await session.acquire("a")
        for times in (1, 2, 3):
            disaster()
            assert await session.registered_anew(times - 1) == times
            await eventually(lambda: session.remaining == TTL_S)
        assert len(cluster.acquired) == 4


async def test_i1_unknown_session_is_lost_without_restore(cluster: Cluster, truck: Truck, clock: FakeClock) -> None:
    async def hold() -> None:
        async with session_of(truck) as session:
            lease = await session.acquire("a")
            cluster.sessions.clear()
            clock.advance(BEAT_S)
            await lease.lost

    with pytest.raises(SessionLost, match="SESSION_NOT_FOUND"):
        await hold()
    assert len(cluster.acquired) == 1


@pytest.mark.parametrize(("incarnation", "cluster_id"), [(2, "another"), (0, "c-1"), (2, "")])
async def test_i1_foreign_or_unknown_cluster_loses_session(
    cluster: Cluster, truck: Truck, disaster: Callable[..., None], incarnation: int, cluster_id: str
) -> None:
    async def hold() -> None:
        async with session_of(truck) as session:
            lease = await session.acquire("a")
            disaster()
            cluster.incarnation, cluster.cluster_id = incarnation, cluster_id
            await lease.lost

    with pytest.raises(SessionLost):
        await hold()
    assert len(cluster.acquired) == 1


async def test_i18_refusal_of_another_cluster_is_not_believed(clock: FakeClock) -> None:
    """It may have got the address of a retired member."""
    ours = Cluster()
    async with nodes(2) as running, truck_of(running, clock) as truck:
        for node in running:
            ours.serve(node)
        session = await truck.sessions.open(holder="h", ttl=10)
        (retired,) = (node for node in running if node.requests("OpenSession"))
        Cluster(cluster_id="another").serve(retired)
        await truck.sessions.renew(session.id)
        assert all(node.requests("RenewSession") for node in running)
        (member,) = (node for node in running if node is not retired)
        member.answer("RenewSession", unavailable("NO_LEADER"))
        with pytest.raises(Unavailable):
            await truck.sessions.renew(session.id, timeout=0.5)
        Cluster(cluster_id="another").serve(member)
        with pytest.raises(SessionNotFound):
            await truck.sessions.renew(session.id)


async def test_i1_locally_expired_session_stays_lost(cluster: Cluster, truck: Truck, clock: FakeClock) -> None:
    """Whatever became of its resources meanwhile, nobody was bound to leave them alone."""

    async def hold() -> None:
        async with session_of(truck) as session:
            lease = await session.acquire("a")
            clock.advance(TTL_S + 1)
            cluster.restore()
            await lease.lost
            assert not session.remaining

    with pytest.raises(SessionLost, match="its TTL ran out"):
        await hold()
    assert len(cluster.acquired) == 1


async def test_released_lease_is_not_reregistered(
    cluster: Cluster, truck: Truck, disaster: Callable[..., None]
) -> None:
    async with session_of(truck) as session:
        given_back, held = await session.acquire("given back"), await session.acquire("held")
        await session.release(given_back)
        disaster()
        await session.registered_anew()
        assert cluster.leases == {held.id: "held"}


async def test_possibly_released_lease_is_not_reregistered(
    node: Node, cluster: Cluster, truck: Truck, disaster: Callable[..., None]
) -> None:
    async with session_of(truck) as session:
        leaving, held = await session.acquire("leaving"), await session.acquire("held")
        node.answer("Release", refusal(grpc.StatusCode.UNKNOWN, "OUTCOME_UNKNOWN"))
        with pytest.raises(Exception, match="OUTCOME_UNKNOWN"):
            await session.release(leaving)
        cluster.serve(node)
        disaster()
        await session.registered_anew()
        assert cluster.leases == {held.id: "held"}
        with pytest.raises(LeaseNotFound):
            await session.release(leaving)
        assert cluster.leases == {held.id: "held"}


@pytest.mark.parametrize(
    "reason", ["RESOURCE_BEING_CLEANED", "TARGET_IN_USE", "TARGET_OVERLAPS", "CLEANUP_CONFLICT", "QUOTA_EXCEEDED"]
)
async def test_i1_refused_reregistration_loses_one_lease(
    cluster: Cluster, truck: Truck, disaster: Callable[..., None], reason: str
) -> None:
    async with session_of(truck) as session:
        gone, held = await session.acquire("gone"), await session.acquire("held")
        cluster.refuses["gone"] = reason
        disaster()
        await gone.lost
        await session.registered_anew()
        assert reason in gone.lost.reason
        assert (gone.remaining, held.remaining > 0) == (0.0, True), "though they shared their session's time"
        assert not held.lost.is_set()
        assert not session.lost.is_set()
        assert list(cluster.leases.values()) == ["held"]


async def test_i1_lease_on_cleaned_resource_is_lost(
    cluster: Cluster, truck: Truck, disaster: Callable[..., None]
) -> None:
    async with session_of(truck) as session:
        gone = await session.acquire("gone")
        await session.acquire("held")
        cluster.cleaned.add("gone")
        disaster()
        await gone.lost
        assert "was cleaned" in gone.lost.reason
        await session.registered_anew()
        assert list(cluster.leases.values()) == ["held"]


async def test_lease_ended_in_restored_cluster_is_lost(
    cluster: Cluster, truck: Truck, disaster: Callable[..., None]
) -> None:
    async with session_of(truck) as session:
        over = await session.acquire("over")
        cluster.ended.add(over.id)
        disaster(sessions={session.id})
        await over.lost
        assert "LEASE_ENDED" in over.lost.reason
        assert cluster.leases == {}


async def test_i1_ttl_restarts_only_after_all_reregister(
    node: Node, cluster: Cluster, truck: Truck, clock: FakeClock, disaster: Callable[..., None]
) -> None:
    """A session that the restored cluster knows is renewed there; its unknown leases must not live by that."""

    async def hold() -> None:
        async with session_of(truck) as session:
            lease = await session.acquire("a")
            node.answer("BatchAcquire", refusal(grpc.StatusCode.UNAVAILABLE, "NO_LEADER", retry_after_ms=10))
            disaster(sessions={session.id})
            await eventually(lambda: len(node.requests("BatchAcquire")) > 1)
            assert session.remaining == TTL_S - BEAT_S
            clock.advance(TTL_S - BEAT_S)
            await lease.lost

    with pytest.raises(SessionLost, match="its TTL ran out"):
        await hold()


async def test_interrupted_reregistration_is_completed(
    node: Node, cluster: Cluster, truck: Truck, disaster: Callable[..., None]
) -> None:
    async with session_of(truck) as session:
        leases = [await session.acquire(f"r/{number}") for number in range(3)]
        busy = refusal(grpc.StatusCode.RESOURCE_EXHAUSTED, "STORAGE_LOW")
        node.answer("OpenSession", busy, cluster._OpenSession)
        node.answer("BatchAcquire", refusal(grpc.StatusCode.INTERNAL, "INTERNAL"), cluster._BatchAcquire)
        disaster()
        await session.registered_anew()
        assert cluster.leases == {lease.id: lease.resource for lease in leases}
        assert {item.session_id for item in cluster.acquired[3:]} == {session.id}


async def test_close_after_restore_releases_leases(cluster: Cluster, truck: Truck) -> None:
    async with session_of(truck) as session:
        await session.acquire("a")
        cluster.restore()  # no heartbeat is due
    assert cluster.released == ["a"]
    assert (cluster.sessions, cluster.leases) == (set(), {})


async def test_unknown_session_raises_without_restore(cluster: Cluster, truck: Truck) -> None:
    async with session_of(truck) as session:
        await session.acquire("a")
        cluster.sessions.clear()
        with pytest.raises(SessionNotFound):
            await session.acquire("b")
        cluster.sessions.add(session.id)


async def test_renew_uses_new_lease_id_after_restore(
    cluster: Cluster, truck: Truck, disaster: Callable[..., None], node: Node
) -> None:
    async with session_of(truck) as session:
        lease = await session.acquire("a")
        former = lease.id
        disaster()
        await session.registered_anew()
        node.answer("Renew", refusal(grpc.StatusCode.NOT_FOUND, "LEASE_NOT_FOUND"))
        with pytest.raises(LeaseNotFound):
            await truck.renew(former)
        assert not lease.lost.is_set()
        with pytest.raises(LeaseNotFound):
            await truck.renew(lease)
        assert lease.lost.is_set()


async def test_i1_node_of_earlier_incarnation_is_ignored(three: list[Node], clock: FakeClock) -> None:
    """The old cluster may live on behind a partition that was taken for its loss."""
    old, new = (Cluster(ttl_ms=round(TTL_S * 1_000), incarnation=number) for number in (1, 2))
    old.serve(three[0])
    new.serve(three[1])

    async def hold(truck: Truck) -> None:
        async with session_of(truck) as session:
            lease = await session.acquire("a")
            await three[0].stop()
            clock.advance(BEAT_S)
            await session.registered_anew()
            await eventually(lambda: session.remaining == TTL_S)
            old.sessions.add(session.id)
            three[0].calls.clear()
            await three[0].start()
            await three[1].stop()
            clock.advance(BEAT_S)
            await eventually(lambda: bool(three[0].requests("RenewSession")))
            clock.advance(TTL_S - BEAT_S)
            await lease.lost

    async with truck_of(three[:2], clock) as truck:
        with pytest.raises(SessionLost, match="its TTL ran out"):
            await hold(truck)
    assert len(new.acquired) == 1
