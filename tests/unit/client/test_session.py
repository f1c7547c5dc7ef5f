"""A session keeps itself alive, and says so when it could not."""

import asyncio
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message

from garbagetruck.client import Session, Truck
from garbagetruck.client.errors import LeaseLost, OutcomeUnknown, SessionLost, Unavailable
from garbagetruck.v1 import lease_pb2
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import (
    FakeClock,
    FirstFirst,
    Node,
    acquired,
    hang,
    refusal,
    truck_of,
    unavailable,
    unavailable_for_long,
)
from tests.unit.client.sessions import serve_session, truck_to

SESSION_ENDED = refusal(grpc.StatusCode.FAILED_PRECONDITION, "SESSION_ENDED")


def heartbeats() -> list[str]:
    return [task.get_name() for task in asyncio.all_tasks() if task.get_name().startswith("heartbeat")]


async def test_a_session_is_opened_renewed_and_closed(node: Node, clock) -> None:
    beats = serve_session(node, 60_000)
    async with (
        truck_of([node], clock) as truck,
        asyncio.timeout(10.0),
        truck.session(ttl=60.0, holder="resizer-7", resume=False) as session,
    ):
        assert (session.id, session.holder, session.ttl) == ("session-1", "resizer-7", 60.0)
        await beats.cause(3, clock)
        assert 0 < session.remaining <= 60.0
        assert not session.lost.is_set()
    assert node.requests("OpenSession")[0].ttl_ms == 60_000
    assert node.requests("CloseSession")[0].session_id == "session-1"
    assert {request.session_id for request in node.requests("RenewSession")} == {"session-1"}


async def test_one_heartbeat_serves_all_leases(node: Node, clock) -> None:
    beats = serve_session(node, 60_000)
    node.answer(
        "Acquire",
        *(acquired(id=f"lease-{number}", session_id="session-1", remaining_ms=60_000) for number in range(3)),
    )
    async with (
        truck_of([node], clock) as truck,
        asyncio.timeout(10.0),
        truck.session(ttl=60.0, holder="resizer-7", resume=False) as session,
    ):
        leases = [await session.acquire(f"uploads/{number}") for number in range(3)]
        await beats.cause(3, clock)
        assert all(lease.remaining == pytest.approx(session.remaining, abs=0.01) for lease in leases)
        assert session.leases == tuple(leases)
    assert not any(lease.lost.is_set() for lease in leases)


async def test_resource_is_kept_only_if_block_succeeds(node: Node) -> None:
    serve_session(node, 10_000)
    async with truck_to(node) as truck, truck.session(ttl=10.0, holder="resizer-7", resume=False) as session:
        async with session.lease("uploads/43", keep_resource=True):
            pass
        with pytest.raises(ZeroDivisionError):
            async with session.lease("uploads/44", keep_resource=True):
                raise ZeroDivisionError
    assert [request.keep_resource for request in node.requests("Release")] == [True, False]


async def test_i1_a_session_outlives_the_loss_of_an_endpoint(three: list[Node], clock) -> None:
    first = serve_session(three[0], 6_000)
    others = [serve_session(node, 6_000) for node in three[1:]]
    async with (
        truck_of(three, clock) as truck,
        asyncio.timeout(20.0),
        truck.session(ttl=6.0, holder="resizer-7", resume=False) as session,
        session.lease("uploads/43") as lease,
    ):
        await first.cause(1, clock)
        await eventually(lambda: session.remaining == 6)
        await three[0].stop()
        await others[0].cause(2, clock)
        await eventually(lambda: session.remaining == 6)
        three[1].answer("RenewSession", hang)
        await others[1].cause(2, clock)
        assert not lease.lost.is_set()
    assert not session.lost.is_set()


async def test_heartbeat_retries_without_leader(node: Node, clock) -> None:
    beats = serve_session(node, 60_000)
    refused = unavailable("NO_LEADER", retry_after_ms=20)
    node.answer("RenewSession", refused, refused, refused, beats)
    async with (
        truck_of([node], clock) as truck,
        asyncio.timeout(10.0),
        truck.session(ttl=60.0, holder="resizer-7", resume=False) as session,
    ):
        await beats.cause(2, clock)
        assert not session.lost.is_set()


async def test_nonfinal_heartbeat_refusal_is_retried(node: Node, clock) -> None:
    beats = serve_session(node, 60_000)
    node.answer("RenewSession", refusal(grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED"), beats)
    async with (
        truck_of([node], clock) as truck,
        asyncio.timeout(10.0),
        truck.session(ttl=60.0, holder="resizer-7", resume=False) as session,
    ):
        await beats.cause(1, clock)
        assert not session.lost.is_set()


async def test_ended_session_loses_all_leases(node: Node, clock: FakeClock) -> None:
    serve_session(node, 10_000)
    node.answer("RenewSession", SESSION_ENDED)

    async def hold(truck: Truck) -> None:
        async with truck.session(ttl=10.0, holder="resizer-7", resume=False) as session:
            lease = await session.acquire("uploads/43")
            clock.advance(4.0)
            await lease.lost
            assert session.lost.is_set()
            assert "session" in lease.lost.reason

    async with truck_of([node], clock) as truck, asyncio.timeout(10.0):
        with pytest.raises(SessionLost, match="SESSION_ENDED"):
            await hold(truck)
    assert not node.requests("CloseSession")


async def test_i1_session_is_lost_at_local_deadline(node: Node) -> None:
    serve_session(node, 400)
    node.answer("RenewSession", hang)
    loop = asyncio.get_running_loop()

    async def hold(truck: Truck) -> None:
        opened_at = loop.time()
        async with truck.session(ttl=0.4, holder="resizer-7", resume=False) as session:
            lease = await session.acquire("uploads/43")
            await lease.lost
            assert loop.time() - opened_at >= 0.35
            assert session.remaining == 0.0

    async with truck_to(node) as truck, asyncio.timeout(10.0):
        with pytest.raises(SessionLost, match="its TTL ran out"):
            await hold(truck)


async def test_lost_session_grants_no_lease(node: Node, clock) -> None:
    serve_session(node, 10_000)
    node.answer("RenewSession", hang)
    taken = []

    async def hold(truck: Truck) -> None:
        async with truck.session(ttl=10.0, holder="resizer-7", resume=False) as session:
            clock.advance(11.0)
            await session.lost
            taken.append(await session.acquire("uploads/43"))

    async with truck_of([node], clock) as truck:
        with pytest.raises(SessionLost):
            await hold(truck)
    assert taken == []


async def test_guarded_block_aborts_on_lease_loss(node: Node, clock) -> None:
    serve_session(node, 60_000)
    node.answer("RenewSession", SESSION_ENDED)

    async def work_past_a_heartbeat():
        clock.advance(21)
        await asyncio.Event().wait()

    async with truck_of([node], clock) as truck, asyncio.timeout(10.0):
        with pytest.raises(LeaseLost):
            async with (
                truck.session(ttl=60.0, holder="resizer-7", resume=False) as session,
                session.lease("uploads/43") as lease,
                lease.guard(),
            ):
                await work_past_a_heartbeat()
    assert not node.requests("Release")


async def test_block_error_wins_over_close_error(node: Node) -> None:
    serve_session(node, 10_000)
    node.answer("Release", unavailable_for_long("NO_LEADER"))
    node.answer("CloseSession", unavailable_for_long("NO_LEADER"))
    async with truck_to(node) as truck:
        with pytest.raises(ZeroDivisionError) as caught:
            async with (
                truck.session(ttl=10.0, holder="resizer-7", resume=False) as session,
                session.lease("uploads/43"),
            ):
                raise ZeroDivisionError
    assert len(caught.value.__notes__) == 2


async def test_failed_close_raises(node: Node) -> None:
    serve_session(node, 10_000)
    node.answer("CloseSession", unavailable_for_long("NO_LEADER"))
    async with truck_to(node) as truck:
        with pytest.raises(Unavailable):
            async with truck.session(ttl=10.0, holder="resizer-7", resume=False):
                pass


async def test_failed_open_leaves_no_heartbeat(node: Node) -> None:
    node.answer("OpenSession", unavailable_for_long("NO_LEADER"))
    async with truck_to(node) as truck:
        with pytest.raises(Unavailable):
            async with truck.session(ttl=10.0, holder="resizer-7", resume=False):
                pass
    assert not heartbeats()


async def test_no_heartbeat_outlives_its_session(node: Node) -> None:
    serve_session(node, 10_000)
    async with truck_to(node) as truck:
        async with truck.session(ttl=10.0, holder="resizer-7", resume=False):
            assert heartbeats() == ["heartbeat of session session-1"]
        assert not heartbeats()


async def test_heartbeat_bug_loses_session(node: Node, clock: FakeClock, monkeypatch) -> None:
    serve_session(node, 10_000)

    async def hold(truck: Truck) -> None:
        async with truck.session(ttl=10.0, holder="resizer-7", resume=False) as session:
            lease = await session.acquire("uploads/43")
            monkeypatch.setattr(FirstFirst, "uniform", lambda *_: 1 / 0)  # the jitter of the next heartbeat
            clock.advance(4.0)
            await lease.lost
            assert session.lost.reason == "its heartbeat has stopped"

    async with truck_of([node], clock) as truck, asyncio.timeout(10.0):
        with pytest.raises(ZeroDivisionError):
            await hold(truck)


def unanswered_while_time_passes(clock):
    async def answer(request, context):
        for _ in range(4):
            clock.advance(21)
            await asyncio.sleep(0.1)  # room for heartbeats that must not come
        await context.abort(grpc.StatusCode.UNKNOWN, "no answer")

    return answer


async def test_session_end_during_close_stops_renewals(node: Node, clock) -> None:
    """The close was applied, and its answer does not come."""
    beats = serve_session(node, 60_000)
    node.answer("CloseSession", unanswered_while_time_passes(clock))

    async def hold(truck: Truck) -> None:
        async with asyncio.timeout(10.0), truck.session(ttl=60.0, holder="resizer-7", resume=False):
            await beats.cause(1, clock)
            node.answer("RenewSession", SESSION_ENDED)

    async with truck_of([node], clock) as truck:
        with pytest.raises(OutcomeUnknown):
            await hold(truck)
    assert len(node.requests("RenewSession")) <= beats.count + 1


async def test_expiry_during_close_stops_renewals(node: Node, clock, caplog: pytest.LogCaptureFixture) -> None:
    serve_session(node, 60_000)
    node.answer("CloseSession", unanswered_while_time_passes(clock))
    node.answer("RenewSession", unavailable("NO_LEADER"))
    async with truck_of([node], clock) as truck:
        with pytest.raises(OutcomeUnknown):
            async with asyncio.timeout(10.0), truck.session(ttl=60.0, holder="resizer-7", resume=False):
                pass
    assert len([each for each in caplog.messages if "heartbeat failed" in each]) < 10


@pytest.mark.parametrize("keep_resource", [False, True])
async def test_i4_failed_release_is_retried_unless_keep(node: Node, clock, keep_resource: bool) -> None:
    """The session would keep it for as long as its process lives. But nobody cleans what was to be kept."""
    beats = serve_session(node, 60_000)
    node.answer("Release", unavailable_for_long("NO_LEADER"))
    node.answer("BatchRelease", lease_pb2.BatchReleaseResponse(released=1))

    async def hold(session: Session) -> None:
        async with session.lease("uploads/43", keep_resource=keep_resource):
            pass

    async with truck_of([node], clock) as truck, truck.session(ttl=60.0, holder="resizer-7", resume=False) as session:
        with pytest.raises(Unavailable):
            await hold(session)
        await beats.cause(3, clock)
        assert len(session.leases) == keep_resource
    released = [(list(each.lease_ids), each.keep_resource) for each in node.requests("BatchRelease")]
    assert released == ([] if keep_resource else [(["lease-1"], False)])


async def test_i4_locally_expired_lease_is_released(node: Node, clock: FakeClock) -> None:
    """The process was kept from reading the answer to its heartbeat, and looked at the lease before it did."""
    beats = serve_session(node, 10_000)
    node.answer("BatchRelease", lease_pb2.BatchReleaseResponse(released=1))
    looked = asyncio.Event()

    async def read_late(request: Any, context: Any) -> Message:
        clock.advance(5.0)
        assert lease.lost.is_set()
        looked.set()
        return await beats(request, context)

    async with (
        truck_of([node], clock) as truck,
        asyncio.timeout(10.0),
        truck.session(ttl=10.0, holder="h", resume=False) as session,
    ):
        lease = await session.acquire("uploads/43")
        node.answer("RenewSession", read_late, beats)
        clock.advance(6.0)
        await looked.wait()
        clock.advance(4.0)
        await beats.wait_for(2)
        assert not session.lost.is_set()
        assert session.leases == ()
    assert list(node.requests("BatchRelease")[0].lease_ids) == ["lease-1"]
