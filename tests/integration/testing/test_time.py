"""`advance`: what falls due, and what lives through it."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta

import pytest

import garbagetruck
from garbagetruck.testing import ClusterError


def lease(truck, name, ttl="30s", **more):
    return truck.acquire(name, **{"holder": "web", "ttl": ttl, "cleanup": f"blobs:path={name}", **more})


def test_orphan_is_cleaned_after_ttl_and_grace(cluster, truck):
    held = lease(truck, "a", "1h")
    cluster.advance("1h")
    cluster.advance("1900ms")
    assert cluster.cleaned == []
    cluster.advance(0.1)
    assert cluster.cleaned == ["a"]
    assert held.lost.is_set()


def test_client_counts_skipped_time(cluster, truck):
    held = lease(truck, "a", "1h")
    cluster.advance(timedelta(minutes=45))
    assert 890 < held.remaining <= 900
    assert truck.renew(held) > 3_590
    cluster.advance("45m")
    assert (cluster.cleaned, held.lost.is_set()) == ([], False)


def test_cleaned_is_in_order_of_time(cluster, truck):
    lease(truck, "last", grace="20d")
    lease(truck, "second", "1h")
    for name in "cab":
        lease(truck, name)
    cluster.advance("30d")
    assert cluster.cleaned == ["c", "a", "b", "second", "last"]


@pytest.mark.long
def test_mass_expiry_is_done_on_return(cluster, truck):
    names = [f"r{number}" for number in range(1_000)]
    truck.acquire_many(
        [garbagetruck.LeaseRequest(resource=each, holder="web", ttl=5, cleanup=f"x:path={each}") for each in names]
    )
    cluster.advance("7s")
    assert sorted(cluster.cleaned) == sorted(names)


def test_nothing_is_cleaned_outside_advance(cluster, truck):
    truck.release(lease(truck, "a", grace="30d"))
    truck.cleanups.now("a", reason="erasure")
    assert truck.resources.get("a").state == "due"
    assert cluster.cleanups == []
    cluster.advance(0)
    assert cluster.cleaned == ["a"]


def test_sync_session_survives_long_advance(cluster, truck):
    with truck.session() as session:
        with session.lease("a", cleanup="blobs:path=a") as held:
            cluster.advance("30d")
            assert (cluster.cleaned, held.lost.is_set()) == ([], False)
        cluster.advance("2s")
        assert cluster.cleaned == ["a"]


async def test_async_session_survives_blocking_advance(cluster):
    async with garbagetruck.connect(cluster.endpoints) as truck, truck.session() as session:
        await session.acquire("a", cleanup="blobs:path=a")
        cluster.advance("30d")
        await cluster.advance_async("30d")
        assert cluster.cleaned == []
    cluster.advance("2s")
    assert cluster.cleaned == ["a"]


def test_real_heartbeat_during_advance_loses_nothing(cluster, truck):
    with truck.session(ttl="5s") as session, session.lease("held", cleanup="blobs:path=held"):
        cluster.handle("beats", lambda task: truck.sessions.renew(session.id) > 0)
        lease(truck, "a", cleanup="beats:path=a")
        cluster.advance("1d")
        assert cluster.cleaned == ["a"]


def test_session_of_closed_client_expires(cluster):
    truck = garbagetruck.connect_sync().open()
    truck.session().open().acquire("a", cleanup="blobs:path=a")
    truck.close()
    cluster.advance("1m")
    assert cluster.cleaned == ["a"]


def test_other_process_session_lasts_until_crash(cluster):
    program = """
import garbagetruck
garbagetruck.connect_sync().open().session(holder="job").open().acquire("a", cleanup="blobs:path=a")
print(flush=True)
input()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job:
        assert job.stdout.readline()
        cluster.advance("1d")
        assert cluster.cleaned == []
        job.kill()
    cluster.crash("job")
    cluster.advance("12s")
    assert cluster.cleaned == ["a"]


def test_brake_holds_until_its_limit(cluster, truck):
    for name in "abc":
        lease(truck, name, holder=name, renewed=True)
    cluster.advance("23h")
    assert cluster.cleaned == []
    cluster.advance("2h")
    assert cluster.cleaned == ["a", "b", "c"]


def test_rate_counts_skipped_time(cluster, truck):
    cluster.handle("blobs", lambda task: None, rate="1/h")
    for name in "abc":
        lease(truck, name)
    cluster.advance("30m")
    assert cluster.cleaned == ["a"]
    cluster.advance("1d")
    assert cluster.cleaned == ["a", "b", "c"]


def test_paused_cleanups_wait(cluster, truck):
    truck.cleanups.pause(reason="test")
    lease(truck, "a")
    cluster.advance("30d")
    assert cluster.cleaned == []


@pytest.mark.parametrize("duration", ["soon", -1, float("nan"), "200000d"])
def test_bad_duration_is_refused(cluster, duration):
    with pytest.raises(garbagetruck.InvalidArgument, match="duration"):
        cluster.advance(duration)


def test_worker_on_a_thread_takes_any_name(cluster, truck):
    deleted = []
    lease(truck, "a", cleanup="carts:path=cart:1")
    with garbagetruck.connect_sync() as own:
        ready = threading.Event()
        worker = threading.Thread(
            target=own.work, args=("carts", lambda task: deleted.append(task.path)), kwargs={"on_ready": ready.set}
        )
        worker.start()
        assert ready.wait(30)
        cluster.advance("1h")
    worker.join()
    assert (deleted, cluster.cleaned) == (["cart:1"], ["a"])


async def test_worker_on_the_loop_needs_advance_async(cluster):
    deleted = []
    async with garbagetruck.connect() as truck:
        worker = asyncio.create_task(truck.work("carts", lambda task: deleted.append(task.path)))
        await truck.acquire("a", ttl=5, cleanup="carts:path=cart:1")
        with pytest.raises(ClusterError, match="advance_async"):
            cluster.advance("1h")
        await cluster.advance_async("1h")
        assert deleted == ["cart:1"]
    await worker


@pytest.mark.long
def test_absent_worker_makes_a_dead_letter(cluster, truck):
    cluster.handle("carts", kind="worker")
    lease(truck, "a", cleanup="carts:path=a")
    cluster.advance("8d")
    assert truck.resources.get("a").state == "dead_letter"


async def test_worker_whose_task_has_not_begun_is_awaited(cluster):
    class AheadOfTheLoop(ThreadPoolExecutor):
        def submit(self, *work):
            wait([future := super().submit(*work)], timeout=0.5)
            return future

    deleted = []
    async with garbagetruck.connect() as truck:
        await truck.acquire("a", ttl=5, cleanup="carts:path=cart:1")
        asyncio.get_running_loop().set_default_executor(AheadOfTheLoop())
        worker = asyncio.create_task(truck.work("carts", lambda task: deleted.append(task.path)))
        await cluster.advance_async("1h")
        assert deleted == ["cart:1"]
    await worker


async def test_worker_is_awaited_after_an_outage(cluster):
    deleted = []
    async with garbagetruck.connect() as truck:
        await truck.acquire("a", ttl=5, cleanup="carts:path=cart:1")
        with cluster.unavailable():
            worker = asyncio.create_task(truck.work("carts", lambda task: deleted.append(task.path)))
            await cluster.advance_async("1h")
        await cluster.advance_async("1h")
        assert deleted == ["cart:1"]
    await worker


@pytest.mark.long
def test_clients_come_and_go_during_advance(cluster):
    def job(name):
        with garbagetruck.connect_sync() as truck, truck.session() as session:
            session.acquire(name, cleanup=f"blobs:path={name}")

    names = [f"job-{number:02}" for number in range(40)]
    with ThreadPoolExecutor(1) as thread:
        jobs = [thread.submit(job, name) for name in names]
        while not jobs[-1].done():
            cluster.advance("1h")
    assert [each.result() for each in jobs] == [None] * len(names)
    cluster.advance("1h")
    assert cluster.cleaned == names


def test_skips_for_client_of_localhost(cluster):
    with garbagetruck.connect_sync(cluster.endpoints.replace("127.0.0.1", "localhost")) as truck:
        held = lease(truck, "a", "1h")
        cluster.advance("2h")
        assert held.lost.is_set()


def test_lease_in_session_keeps_its_deadline(cluster, truck):
    with truck.session(holder="web") as session:
        held = truck.acquire("a", session_id=session.id)
        cluster.advance("1h")
        assert not held.lost.is_set()
