"""A session's acquire that raises or is cancelled leaves no lease (I4), and hurries no cleanup (I15)."""

import asyncio

import pytest

from garbagetruck import OutcomeUnknown, connect, connect_sync
from garbagetruck.client.session import leaked_leases
from garbagetruck.cluster.machine.records import Bounds
from garbagetruck.cluster.machine.records.operations import AcquireLease
from tests.support.waiting import eventually
from tests.unit.client.outages import GRACE_S, TTL_S, thing


def swallow_acquires(scene, monkeypatch):
    """Acquires get no answer from now on. The test applies those in the returned list when it likes."""
    swallowed, submit = [], scene.gateway.submit

    async def swallow(operations, *, timeout_s):
        if not isinstance(operations[0], AcquireLease):
            return await submit(operations, timeout_s=timeout_s)
        swallowed.extend(operations)
        return await asyncio.Event().wait()

    monkeypatch.setattr(scene.gateway, "submit", swallow)
    return swallowed


async def heartbeat(scene, session, *, cluster_s=0.0):
    scene.pass_in_cluster(cluster_s)
    scene.clock.advance(TTL_S / 2)
    await eventually(lambda: session.remaining == TTL_S)


async def test_i4_cancelled_acquire_delays_cleanup_one_ttl(scene):
    async with scene.session() as session:
        scene.gateway.blocked, asked = asyncio.Event(), len(scene.gateway.timeouts_s)
        acquiring = asyncio.create_task(session.acquire(**thing("a")))
        await scene.gateway.asked(asked + 1)
        acquiring.cancel()
        await asyncio.wait([acquiring])
        scene.gateway.blocked.set()
        await eventually(lambda: scene.calls("BatchRelease"))
        assert (scene.leased(), session.leases) == ([], ())
    assert scene.due(TTL_S - 1) == []
    assert scene.due(GRACE_S + 2) == ["a"]


async def test_i4_cancelled_blocks_leave_no_lease(scene):
    """With the client's own thread, a cancellation can also come between the answer and the program."""

    async def work(session, number):
        async with session.lease(f"r/{number}"):
            await asyncio.Event().wait()

    async with connect(f"127.0.0.1:{scene.api.port}", timeout=30) as truck, truck.session(ttl=TTL_S) as session:
        for number in range(100):
            task = asyncio.create_task(work(session, number))
            for _ in range(number // 2):
                await asyncio.sleep(0)
            if number % 2:
                await asyncio.sleep(number / 50_000)
            task.cancel()
            await asyncio.wait([task])
        await session.acquire("last")
        assert sum(each.type == "lease_acquired" for each in scene.machine.events_after(0, 1_000)) > 20
        await eventually(lambda: scene.machine.session(session.id, 0).lease_count == 1)


@pytest.mark.parametrize("count", [1, 3], ids=["alone", "coalesced"])
async def test_i4_acquire_applied_late_is_released(scene, monkeypatch, count):
    async with scene.session() as session:
        swallowed = swallow_acquires(scene, monkeypatch)
        calls = (session.acquire(**thing(each), timeout=0.3) for each in "abc"[:count])
        assert {type(each) for each in await asyncio.gather(*calls, return_exceptions=True)} == {OutcomeUnknown}
        await eventually(lambda: scene.calls("BatchRelease"))
        assert scene.leased() == [], "resolving makes no lease"
        scene.gateway.apply(*swallowed)
        assert len(scene.leased()) == count
        await heartbeat(scene, session)
        await eventually(lambda: not scene.leased())
        assert scene.due(TTL_S - 1) == []


@pytest.mark.parametrize("as_block", [False, True])
async def test_i4_interrupted_sync_acquire_leaves_no_lease(scene, monkeypatch, as_block):
    def interrupted(ended, _thread):
        ended.acquire()
        raise KeyboardInterrupt

    def program(session):
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
            patch.setattr("garbagetruck.client.connection.portal._wait_for_job_or_stuck_thread", interrupted)
            session.lease("a").__enter__() if as_block else session.acquire("a")

    with connect_sync(f"127.0.0.1:{scene.api.port}", timeout=30) as truck:
        session = await asyncio.to_thread(truck.session(ttl=TTL_S).open)
        await asyncio.to_thread(program, session)
        assert scene.calls("Acquire") == 1
        await eventually(lambda: not scene.leased())


async def test_release_retries_stop_at_request_age_limit(scene, monkeypatch):
    assert Bounds().request_age_ms_max == leaked_leases.REQUEST_AGE_MS_MAX
    async with scene.session() as session:
        await session.acquire(**thing("b"))
        swallow_acquires(scene, monkeypatch)
        with pytest.raises(OutcomeUnknown):
            await session.acquire("a", timeout=0.3)
        await eventually(lambda: scene.calls("BatchRelease"))
        for releases in (2, 3, 3, 3):
            await heartbeat(scene, session, cluster_s=40)
            await eventually(lambda expected=releases: scene.calls("BatchRelease") == expected)
    scene.pass_in_cluster(0)
    assert scene.due(GRACE_S + 1) == ["b"], "closing had nothing to wait for"


async def test_acquire_with_caller_id_is_not_released(scene, monkeypatch):
    async with scene.session() as session:
        with monkeypatch.context() as patch:
            swallowed = swallow_acquires(scene, patch)
            with pytest.raises(OutcomeUnknown):
                await session.acquire("a", request_id="mine", timeout=0.3)
        scene.gateway.apply(swallowed[0])
        for _ in range(2):
            await heartbeat(scene, session)
        assert (await session.acquire("a", request_id="mine")).id == swallowed[0].lease_id
        assert scene.leased() == ["a"]


async def test_a_block_can_decorate_a_function(scene):
    async with scene.session() as session:

        @session.lease(**thing("a"))
        async def work():
            return scene.leased()

        assert [await work(), await work(), scene.leased()] == [["a"], ["a"], []]


@pytest.mark.parametrize("turns", [1, 20])
async def test_i15_heartbeat_repeats_cancelled_release(scene, turns):
    async with scene.session() as session:
        lease = await session.acquire(**thing("a"))
        scene.gateway.blocked = asyncio.Event()
        releasing = asyncio.create_task(session.release(lease))
        for _ in range(turns):
            await asyncio.sleep(0)
        releasing.cancel()
        await asyncio.wait([releasing])
        scene.gateway.blocked.set()
        await heartbeat(scene, session)
        await eventually(lambda: not session.leases)
        assert scene.leased() == []


async def test_i11_close_during_unkeep_is_outcome_unknown(scene):
    async with scene.session() as session:
        scene.gateway.blocked, asked = asyncio.Event(), len(scene.gateway.timeouts_s)
        acquiring = asyncio.create_task(session.acquire(**thing("a"), unkeep=True))
        await scene.gateway.asked(asked + 1)
        closing = asyncio.create_task(session.close())
        with pytest.raises(OutcomeUnknown, match="may be erased"):
            await acquiring
        scene.gateway.blocked.set()
        await closing
