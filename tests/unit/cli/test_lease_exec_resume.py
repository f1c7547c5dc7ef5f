"""With --resume, `lease exec` takes back a resource whose lease has expired, and no other. Over a real server."""

import asyncio

import pytest

from garbagetruck.cli.exits import Exit
from garbagetruck.cli.processes.lease_holding import Holding
from garbagetruck.client import Cleanup, connect
from garbagetruck.v1.lease_pb2 import ReleaseRequest
from tests.support.orphans import claim
from tests.support.waiting import eventually

FILE = Cleanup("file", path="a")


@pytest.fixture
async def truck(api):
    async with connect(f"127.0.0.1:{api.port}", timeout=30) as connected:
        yield connected


async def expired(api, truck, *, resume=True):
    holding = Holding(truck, await truck.acquire("a", ttl=0.3, cleanup=FILE), 30, resume)
    for at_ms in (10_000, 20_000):
        api.gateway.apply(at_ms=at_ms)
    return holding


async def test_i15_an_expired_lease_is_replaced(api, truck):
    holding = await expired(api, truck)
    old, renewing = holding.lease, asyncio.create_task(holding.renew())
    await eventually(lambda: holding.lease is not old)
    renewing.cancel()
    await asyncio.wait({renewing})
    assert (await truck.resources.get("a")).state == "live"
    assert not holding.loss


@pytest.mark.parametrize(("resume", "code"), [(True, None), (False, Exit.PRECONDITION)])
async def test_keep_after_expiry_reacquires_first(api, truck, resume, code):
    holding = await expired(api, truck, resume=resume)
    assert await holding.keep(give_up=lambda: False) == code
    assert (await truck.resources.explain("a")).kept is resume


@pytest.mark.parametrize("meanwhile", ["claimed", "made anew", "released"])
async def test_released_or_maybe_deleted_lease_is_lost(api, truck, meanwhile):
    if meanwhile == "released":
        holding = Holding(truck, await truck.acquire("a", ttl=0.3, cleanup=FILE), 30, resume=True)
        await api.leases.Release(ReleaseRequest(lease_id=holding.lease.id))
    else:
        holding = await expired(api, truck)
    if meanwhile == "claimed":
        claim(api, "a")
    if meanwhile == "made anew":
        await truck.resources.forget("a", reason="test")
        await truck.acquire("a", holder="other", ttl=60, cleanup=FILE)
    await holding.renew()
    assert holding.loss
    assert [each async for each in truck.list_leases(holder=holding.lease.holder)] == []
