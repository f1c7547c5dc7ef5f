"""A session with `resume` (I15): only the cluster's word makes a lease lost."""

import asyncio
import os
from dataclasses import replace

import pytest
from msgspec import structs

from garbagetruck import LeaseEnded, OutcomeUnknown, SessionLost
from garbagetruck.cluster.machine.records.operations import AcquireLease, ClaimCleanup, CloseSession, ForgetResource
from garbagetruck.v1 import lease_pb2, session_pb2
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import acquired, refusal, truck_of
from tests.unit.client.outages import GRACE_S, TTL_S, hold, thing
from tests.unit.client.restorable import ENDED
from tests.unit.client.sessions import serve_session


def claim(scene, name):
    scene.pass_in_cluster(GRACE_S + 1)
    (resource,) = (each for each in scene.machine.ready(100) if each.name == name)
    what = ("default", name, resource.generation, resource.revision)
    scene.gateway.apply(ClaimCleanup(*what, "n1", 60_000, resource.cleanup.target))
    assert scene.machine.resource("default", name).claim


async def test_i15_outage_puts_leases_in_doubt(scene):
    async with scene.session(resume=True) as session, session.lease(**thing("a")) as lease, lease.guard():
        other, before = await session.acquire(**thing("b")), (session.id, lease.id)
        await scene.outage(session)
        assert (session.in_doubt, lease.in_doubt, other.in_doubt) == (True, True, True)
        assert (session.lost.is_set(), lease.lost.is_set()) == (False, False)
        scene.recover()
        await eventually(lambda: not lease.in_doubt)
        assert (session.id, lease.id) == before
        assert (scene.leased(), lease.remaining) == (["a", "b"], TTL_S)


async def test_i15_reacquire_omits_cleanup_and_unkeep(scene):
    async with scene.session(resume=True) as session:
        lease = await session.acquire(**thing("a"), labels={"k": "v"}, unkeep=True)
        token, first = lease.fencing_token, session.id
        await scene.cut_off(session)
        assert scene.leased() == []
        scene.recover()
        assert await session.registered_anew() == 1
        await eventually(lambda: not session.in_doubt)
        back = [each for each in scene.gateway.submitted if isinstance(each, AcquireLease)][-1]
        assert (back.generation, back.existing, back.cleanup, back.unkeep) == (lease.generation, True, None, False)
        assert (scene.leased(), lease.labels) == (["a"], {"k": "v"})
        assert lease.fencing_token > token
        assert lease.session_id == session.id != first
    scene.pass_in_cluster(0)
    assert scene.due(GRACE_S + 1) == ["a"]


async def test_i1_claimed_or_recreated_resource_is_lost(scene):
    async with scene.session(resume=True) as session:
        claimed, anew, held = [await session.acquire(**thing(each)) for each in "abc"]
        await scene.cut_off(session)
        claim(scene, "a")
        scene.gateway.apply(ForgetResource(scene.gateway.clock_ms, "default", "", "ann", "b", 0, "gone"))
        scene.gateway.apply(AcquireLease(scene.gateway.clock_ms, "default", "", "other", "b", "bob", 60_000))
        scene.recover()
        await eventually(lambda: not session.in_doubt)
        assert [each.lost.is_set() for each in (claimed, anew, held)] == [True, True, False]
        assert (claimed.in_doubt, claimed.remaining) == (False, 0)


async def test_i1_operator_release_prevents_reacquire(scene):
    async with scene.session(resume=True) as session:
        lease = await session.acquire(**thing("a"))
        await scene.truck.release_holder(session.holder)
        await scene.cut_off(session)
        scene.recover()
        await session.registered_anew()
        assert "released" in lease.lost.reason
        assert scene.leased() == []
        with pytest.raises(LeaseEnded):
            await session.release(lease, keep_resource=True)
        assert session.leases == ()


async def test_i1_an_operators_close_is_final(scene):
    session = await scene.session(resume=True)
    lease = await session.acquire(**thing("a"))
    await scene.outage(session)
    scene.gateway.apply(CloseSession(scene.gateway.clock_ms, "default", session.id))
    scene.recover()
    await lease.lost
    with pytest.raises(SessionLost):
        await session.acquire("b")
    assert scene.calls("OpenSession") == 1


@pytest.mark.parametrize("expires", [False, True])
async def test_i14_block_in_doubt_waits_for_its_keep(scene, expires):
    async with scene.session(resume=True) as session:
        done = asyncio.Event()
        block, _ = await hold(session, "a", done, keep_resource=True)
        await (scene.cut_off if expires else scene.outage)(session)
        done.set()
        await eventually(lambda: scene.calls("Release") > 2)
        assert not block.done()
        scene.recover()
        await block
        assert await scene.is_kept("a")


async def test_i21_keep_that_takes_an_expired_lease_back_syncs_first(scene, monkeypatch):
    connection, syncs = scene.truck._caller.connection, []
    monkeypatch.setattr(connection, "world", replace(connection.world, has_disk=True))
    monkeypatch.setattr(os, "sync", lambda: syncs.append(scene.machine.is_kept("file:/a")))
    async with scene.session(resume=True) as session:
        async with session.lease(**thing("a"), keep_resource=True) as lease:
            expired_id = lease.id
            await scene.cut_off(session)
            scene.recover()
        assert lease.id != expired_id
    assert (syncs, scene.machine.is_kept("file:/a")) == ([False], True)


async def test_i14_close_reports_undelivered_keep(scene):
    scene.truck._caller.timeout_s = 0.2
    session, done = await scene.session(resume=True), asyncio.Event()
    block, _ = await hold(session, "a", done, keep_resource=True)
    await scene.outage(session)
    done.set()
    await eventually(lambda: scene.calls("Release"))
    for ending in (session.close(), block):
        with pytest.raises(OutcomeUnknown, match="keep of 'a'"):
            await ending
    assert scene.calls("CloseSession") == 0


async def test_closing_an_expired_session_opens_no_other(scene):
    async with scene.session(resume=True):
        scene.pass_in_cluster(TTL_S + 1)
    assert scene.calls("OpenSession") == 1


async def test_i1_expired_lease_without_generation_is_lost(node, clock):
    """Its name may belong to a newer resource by now."""
    beats = serve_session(node, 60_000)
    opened = [session_pb2.OpenSessionResponse(session={"id": each, "remaining_ms": 60_000}) for each in "12"]
    node.answer("OpenSession", *opened)
    node.answer("Acquire", acquired(session_id="1"))
    node.answer("RenewSession", refusal(ENDED, "SESSION_ENDED", metadata={"end_reason": "expired"}), beats)
    expired = refusal(ENDED, "LEASE_ENDED", metadata={"end_reason": "session_expired"})
    node.answer("BatchRenew", lease_pb2.BatchRenewResponse(remaining_ms=[0], errors=[{"status": expired}]))
    async with truck_of([node], clock) as truck, truck.session(holder="h", ttl=TTL_S, resume=True) as session:
        lease = await session.acquire("a")
        clock.advance(TTL_S)
        await eventually(lease.lost.is_set)
        assert "generation" in lease.lost.reason
    assert node.requests("BatchAcquire") == []


async def test_i15_resumes_again_if_the_new_session_expires_first(scene, monkeypatch):
    submit, expired = scene.gateway.submit, []

    async def expire_once(operations, *, timeout_s):
        if not expired and any(getattr(each, "generation", 0) for each in operations):
            expired.append(session.id)
            scene.pass_in_cluster(TTL_S + 1)
            operations = [structs.replace(each, entered_ms=scene.gateway.clock_ms) for each in operations]
        return await submit(operations, timeout_s=timeout_s)

    async with scene.session(resume=True) as session, session.lease(**thing("a") | {"grace": 3_600}) as lease:
        await scene.cut_off(session)
        monkeypatch.setattr(scene.gateway, "submit", expire_once)
        scene.recover()
        await eventually(lambda: scene.leased() or lease.lost.is_set())
        assert expired
        assert not lease.lost.is_set()
