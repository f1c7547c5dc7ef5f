"""Leases that an operator ended while their session lives: whoever holds them has to learn of it (I1)."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from garbagetruck.client import Session, Truck, connect
from garbagetruck.client.errors import LeaseLost
from garbagetruck.cluster.machine.records import Bounds
from garbagetruck.cluster.machine.records.operations import RenewSessions, SetBounds
from tests.support.waiting import eventually
from tests.unit.api.stand import Stand, stand
from tests.unit.client.fake_cluster import world

TTL_S = 60.0
BEAT_S = 21.0


@pytest.fixture
async def api() -> AsyncIterator[Stand]:
    async with stand() as api:
        yield api


@pytest.fixture
async def truck(api: Stand, clock) -> AsyncIterator[Truck]:
    async with connect(f"127.0.0.1:{api.port}", world=world(clock), timeout=30) as truck:
        yield truck


async def heartbeats(session, clock, count):
    for _ in range(count):
        clock.advance(BEAT_S)
        await eventually(lambda: session.remaining == TTL_S)


@pytest.mark.parametrize("by", ["forget", "release_holder"])
async def test_i1_ended_lease_is_lost_but_session_is_not(truck: Truck, clock, by: str) -> None:
    async with asyncio.timeout(60.0), truck.session(ttl=TTL_S, holder="resizer-7") as session:
        taken = await session.acquire("uploads/1")
        if by == "forget":
            left = await session.acquire("uploads/2")
            await truck.resources.forget("uploads/1", reason="not ours", force=True)
        else:
            await truck.release_holder("resizer-7")
            left = await session.acquire("uploads/2")
        clock.advance(BEAT_S)
        await taken.lost.wait()
        assert {"forget": "resource_forgotten", "release_holder": "released"}[by] in taken.lost.reason
        assert not left.lost.is_set()
        assert not session.lost.is_set()


async def test_forced_forget_cancels_guarded_body(truck: Truck, clock) -> None:
    async def work(session: Session) -> None:
        async with session.lease("uploads/1") as lease, lease.guard():
            await truck.resources.forget("uploads/1", reason="not ours", force=True)
            clock.advance(BEAT_S)
            await asyncio.Event().wait()

    async with asyncio.timeout(60.0), truck.session(ttl=TTL_S, holder="resizer-7") as session:
        with pytest.raises(LeaseLost, match="resource_forgotten"):
            await work(session)


async def test_own_release_outside_session_is_no_loss(api: Stand, truck: Truck, clock) -> None:
    async with asyncio.timeout(60.0), truck.session(ttl=TTL_S, holder="resizer-7") as session:
        taken = await session.acquire("uploads/1")
        await truck.release(taken)
        before = len(api.gateway.submitted)
        await heartbeats(session, clock, 3)
        assert {type(each) for each in api.gateway.submitted[before:]} == {RenewSessions}, "nothing was looked for"
        assert not taken.lost.is_set()


async def test_foreign_leases_in_session_hide_no_loss(api: Stand, truck: Truck, clock) -> None:
    async with asyncio.timeout(60.0), truck.session(ttl=TTL_S, holder="resizer-7") as session:
        taken = await session.acquire("uploads/1")
        others = [await truck.acquire(f"uploads/by-others/{each}", session_id=session.id) for each in range(3)]
        await heartbeats(session, clock, 1)
        await truck.resources.forget("uploads/1", reason="not ours", force=True)
        clock.advance(BEAT_S)
        await taken.lost.wait()
        assert not any(each.lost.is_set() for each in others)


async def test_i1_lease_unknown_to_cluster_is_lost(api: Stand, truck: Truck, clock) -> None:
    api.gateway.apply(SetBounds(Bounds(ended_leases_max=1)))
    async with asyncio.timeout(60.0), truck.session(ttl=TTL_S, holder="resizer-7") as session:
        taken = [await session.acquire(f"uploads/{each}") for each in range(3)]
        for lease in taken:
            await truck.resources.forget(lease.resource, reason="not ours", force=True)
        clock.advance(BEAT_S)
        for lease in taken:
            await lease.lost.wait()
        assert "no longer has a record of the lease" in taken[0].lost.reason


async def test_i1_replayed_acquire_returns_lost_lease(truck: Truck) -> None:
    """A repeated request gets the first answer, whatever became of the lease since."""
    async with truck.session(ttl=TTL_S, holder="resizer-7") as session:
        await session.acquire("uploads/1", request_id="once")
        await truck.resources.forget("uploads/1", reason="not ours", force=True)
        assert (await session.acquire("uploads/1", request_id="once")).lost.is_set()


async def test_i1_busy_session_detects_released_lease(truck: Truck, clock) -> None:
    """Acquires renew the session, but only a heartbeat counts its leases."""
    async with truck.session(ttl=TTL_S, holder="resizer-7") as session:
        taken = await session.acquire("uploads/taken")
        await truck.release_holder("resizer-7")
        for each in range(4):
            await session.acquire(f"uploads/{each}")
            clock.advance(TTL_S / 10)
        await eventually(taken.lost.is_set)
        assert "released" in taken.lost.reason
        assert not session.lost.is_set()


@pytest.mark.parametrize("as_batch", [False, True])
async def test_i1_release_on_behalf_marks_own_lease_lost(truck: Truck, as_batch: bool) -> None:
    async with truck.session(ttl=TTL_S, holder="resizer-7") as session:
        taken = await session.acquire("uploads/1")
        await truck.release([taken.id] if as_batch else taken.id, on_behalf=True)
        assert "released" in taken.lost.reason
        assert taken.remaining == 0
