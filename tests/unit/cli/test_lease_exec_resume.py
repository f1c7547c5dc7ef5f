"""With --resume, `lease exec` takes back a resource whose lease has expired, and no other. Over a real server."""

import asyncio
from dataclasses import replace

import pytest

from garbagetruck.cli.exits import Exit
from garbagetruck.cli.processes.lease_holding import Holding
from garbagetruck.client import Cleanup, LeaseRequest, connect
from garbagetruck.client.errors import InvalidArgument, LeaseNotFound
from garbagetruck.v1.lease_pb2 import ReleaseRequest
from tests.support.orphans import claim
from tests.support.waiting import eventually

FILE = Cleanup("file", path="a")
ASKED = LeaseRequest(resource="a", cleanup=FILE)


@pytest.fixture
async def truck(api):
    async with connect(f"127.0.0.1:{api.port}", timeout=30) as connected:
        yield connected


async def expired(api, truck, *, resume=True):
    holding = Holding(truck, await truck.acquire("a", ttl=0.3, cleanup=FILE), 30, resume, ASKED)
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
        holding = Holding(truck, await truck.acquire("a", ttl=0.3, cleanup=FILE), 30, resume=True, asked=ASKED)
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


async def test_i12_restore_that_refuses_cleanup_and_grace_grants_the_name(api, truck, monkeypatch):
    lease, sent = await truck.acquire("a", ttl=60, cleanup=FILE), []

    async def refuse_terms(requests):
        sent.append((requests[0].cleanup, requests[0].grace))
        return [InvalidArgument("not here") if any(sent[-1]) else lease]

    async def release(lease_id, **_):
        if (None, None) not in sent:
            raise LeaseNotFound("restored", metadata={"cluster_id": "c", "incarnation": "2"})

    monkeypatch.setattr(truck, "acquire_many", refuse_terms)
    monkeypatch.setattr(truck, "release", release)
    holding = Holding(truck, lease, 30, resume=True, asked=replace(ASKED, grace=5))
    assert await holding.keep(give_up=lambda: len(sent) > 3) is None
    assert sent == [(FILE, 5), (None, 5), (None, None)]
