"""Doubt is not death (I15): what a session without `resume` does past its deadline, and when it is closed."""

import asyncio

import pytest

from garbagetruck import LeaseLost, SessionEnded, SessionLost, Unavailable, connect_sync
from tests.support.waiting import eventually
from tests.unit.client.outages import GRACE_S, TTL_S, Gone, hold, thing


async def test_i21_default_session_keeps_the_result_after_an_outage(scene):
    session, done = await scene.truck.session(ttl=TTL_S), asyncio.Event()
    block, _ = await hold(session, "a", done, keep_resource=True)
    await scene.outage(session)
    scene.recover()
    done.set()
    await block
    assert await scene.is_kept("a")
    await session.close()


@pytest.mark.parametrize("is_batch", [False, True])
async def test_i21_keep_through_the_client_waits_like_the_session(scene, is_batch):
    session = await scene.session(resume=True)
    lease = await session.acquire(**thing("a"))
    alone = await scene.truck.acquire(**thing("b"), ttl=TTL_S)
    await scene.outage(session)
    keep = asyncio.create_task(scene.truck.release([alone, lease.id] if is_batch else lease.id, keep_resource=True))
    await eventually(lambda: keep.done() or scene.calls("Release"))
    scene.recover()
    assert await keep == ([None, None] if is_batch else None)
    assert (await scene.is_kept("a"), await scene.is_kept("b"), session.leases) == (True, is_batch, ())
    await session.close()


async def test_i15_lost_lease_protects_until_block_ends(scene):
    session, done = await scene.session(), asyncio.Event()
    block, lease = await hold(session, "a", done, keep_resource=True)
    await scene.outage(session)
    assert (lease.lost.is_set(), session.lost.is_set(), lease.in_doubt) == (True, True, False)
    scene.recover()
    await scene.live(session, 7)
    assert (scene.leased(), lease.remaining) == (["a"], 0)
    done.set()
    with pytest.raises(LeaseLost, match="its TTL ran out"):
        await block
    assert scene.due(GRACE_S + 1) == ["a"]
    with pytest.raises(SessionLost):
        await session.close()


async def test_i15_lost_lease_without_block_ends_at_ttl(scene):
    session = await scene.session()
    block, _ = await hold(session, "a", asyncio.Event())
    await session.acquire(**thing("b"))
    late = await session.acquire(**thing("c"))
    await scene.outage(session)
    scene.recover()
    await scene.live(session, 2)
    assert scene.leased() == ["a", "b", "c"]
    await session.release(late, keep_resource=True)
    await scene.live(session, 3)
    await eventually(lambda: scene.leased() == ["a"])
    assert scene.due(GRACE_S + 1) == ["b"]
    block.cancel()
    await asyncio.wait([block])


async def test_i4_lost_idle_session_stops_sending(scene):
    session = await scene.session()
    await session.acquire(**thing("a"))
    scene.clock.advance(TTL_S)
    await eventually(lambda: not any(each.get_name().startswith("heartbeat") for each in asyncio.all_tasks()))
    with scene.api.untouched(), pytest.raises(SessionLost):
        await session.acquire(**thing("b"))


async def test_i15_locally_lost_lease_stays_during_block(scene):
    async with scene.session() as session:
        done = asyncio.Event()
        block, lease = await hold(session, "a", done)
        lease.lost.set("a renewal was read too late")
        for _ in range(2):
            scene.clock.advance(TTL_S / 2)
            await eventually(lambda: session.remaining == TTL_S)
        assert scene.leased() == ["a"]
        done.set()
        with pytest.raises(LeaseLost):
            await block
        assert (scene.leased(), session.leases) == ([], ())


async def test_heartbeat_stops_when_cluster_confirms_end(scene):
    session, done = await scene.session(), asyncio.Event()
    block, _ = await hold(session, "a", done)
    await scene.cut_off(session)
    scene.recover()
    await eventually(lambda: not any(each.get_name().startswith("heartbeat") for each in asyncio.all_tasks()))
    assert (scene.leased(), scene.calls("OpenSession")) == ([], 1)
    done.set()
    with pytest.raises(LeaseLost):
        await block


@pytest.mark.parametrize("resume", [False, True])
@pytest.mark.parametrize("what", ["session", "truck"])
async def test_i15_close_during_block_delays_cleanup(scene, what, resume):
    session, done = await scene.session(resume=resume), asyncio.Event()
    block, lease = await hold(session, "a", done, keep_resource=True)
    await (session if what == "session" else scene.truck).close()
    assert "was closed" in lease.lost.reason
    with pytest.raises(SessionEnded if what == "session" else SessionLost):
        await session.acquire("b")
    await scene.truck.close()
    done.set()
    with pytest.raises(LeaseLost, match="was closed"):
        await block
    assert scene.due(TTL_S - 1) == []
    scene.pass_in_cluster(2)
    assert scene.due(GRACE_S + 1) == ["a"]


async def test_closing_without_running_work_delays_no_cleanup(scene):
    async with scene.session() as session:
        await session.acquire(**thing("a"))
    scene.pass_in_cluster(0)
    assert scene.due(GRACE_S + 1) == ["a"]


async def test_i15_sync_block_sees_client_close(scene):
    def program():
        with (
            connect_sync(f"127.0.0.1:{scene.api.port}", timeout=30) as truck,
            truck.session(ttl=TTL_S) as session,
            session.lease(**thing("a"), keep_resource=True) as lease,
        ):
            truck.close()
            assert lease.lost.wait()

    with pytest.raises(LeaseLost, match="its client was closed"):
        await asyncio.to_thread(program)
    assert scene.leased() == ["a"]


async def test_i14_keep_survives_block_cancellation(scene):
    async with scene.session() as session:
        done = asyncio.Event()
        block, _ = await hold(session, "a", done, keep_resource=True)
        scene.gateway.blocked, asked = asyncio.Event(), len(scene.gateway.timeouts_s)
        done.set()
        await scene.gateway.asked(asked + 1)
        block.cancel()
        await asyncio.wait([block])
        asyncio.get_running_loop().call_soon(scene.gateway.blocked.set)
    assert await scene.is_kept("a")


async def test_failed_keep_raises_and_can_be_retried(scene):
    async with scene.session() as session:
        with pytest.raises(Unavailable):
            async with session.lease(**thing("a"), keep_resource=True) as lease:
                scene.gateway.failure = Gone("no leader")
        scene.recover()
        await session.release(lease, keep_resource=True)
    assert await scene.is_kept("a")


@pytest.mark.parametrize("what", ["session", "block"])
async def test_client_close_awaits_pending_release(scene, what):
    session, done = await scene.session(), asyncio.Event()
    block, _ = await hold(session, "a", done)
    scene.gateway.blocked, asked = asyncio.Event(), len(scene.gateway.timeouts_s)
    ending = asyncio.create_task(session.close()) if what == "session" else block
    if what == "block":
        done.set()
    await scene.gateway.asked(asked + 1)
    closing = asyncio.create_task(scene.truck.close())
    assert not (await asyncio.wait([closing], timeout=0.05))[0]
    scene.gateway.blocked.set()
    await asyncio.gather(ending, closing)
    done.set()
    await asyncio.gather(block, return_exceptions=True)
    scene.pass_in_cluster(0)
    assert scene.leased() == []
