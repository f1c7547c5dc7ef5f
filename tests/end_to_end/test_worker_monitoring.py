"""What the metrics and the console of real nodes say about workers."""

import asyncio
from contextlib import asynccontextmanager

import aiohttp
import grpc.aio
import pytest

import garbagetruck
from garbagetruck.v1 import cluster_pb2, cluster_pb2_grpc, worker_pb2, worker_pb2_grpc
from tests.cluster_fixtures.local import steady_cluster
from tests.end_to_end.browser import chromium
from tests.support.console import MARKUP
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

HANDLERS = '[handlers.carts]\nkind = "worker"\n[handlers.scratch]\nkind = "worker"\nper_host = true\n'
PRESENT, ABSENT = "web-1-0123456789abcdef", "web-2-0123456789abcdef"
LACKING = {
    'garbagetruck_handler_cleanups_without_worker{handler="carts"} 1.0',
    'garbagetruck_handler_workers{handler="carts"} 0.0',
    'garbagetruck_handler_absent_hosts{handler="scratch"} 1.0',
    'garbagetruck_handler_workers{handler="scratch"} 1.0',
}


@pytest.fixture(scope="module")
def handlers(tmp_path_factory):
    (file := tmp_path_factory.mktemp("monitored") / "handlers.toml").write_text(HANDLERS)
    return file


@pytest.fixture(scope="module")
def local(handlers):
    with steady_cluster(handlers.with_name("cluster"), handlers=handlers) as started:
        with garbagetruck.connect_sync(started.endpoints, timeout=30.0) as truck:
            for name, more in ("carts", {}), ("scratch", {"host": ABSENT}):
                cleanup = garbagetruck.Cleanup(name, path="a", **more)
                truck.release(truck.acquire(name, ttl=60, grace=0, cleanup=cleanup))
        yield started


@asynccontextmanager
async def lacking_workers(local):
    """`carts` has an orphan and no worker. `scratch` has an idle worker, and an orphan on another host."""
    offer = worker_pb2.PollRequest(
        worker_id="w" * 16, handler="scratch", name=MARKUP, concurrency=8, host=PRESENT, machine="m"
    )

    async def poll(stub):
        while True:
            await asyncio.gather(stub.Poll(offer, timeout=30), return_exceptions=True)

    async with grpc.aio.insecure_channel(local.nodes["n1"].api) as channel:
        polling = asyncio.create_task(poll(worker_pb2_grpc.WorkerServiceStub(channel)))
        try:
            yield
        finally:
            polling.cancel()
            await asyncio.wait([polling])


async def text_of(node, path):
    async with aiohttp.ClientSession() as http, http.get(f"http://{node.http}{path}") as response:
        return await response.text()


async def until_only_the_leader_reports(local):
    async def holds():
        leader = await local.leader()
        lines = {name: set((await text_of(node, "/metrics")).splitlines()) for name, node in local.nodes.items()}
        reporting = [name for name in lines if any(each.startswith("garbagetruck_handler_") for each in lines[name])]
        return reporting == [leader] and LACKING | {"garbagetruck_members 3.0"} <= lines[leader] and leader

    return await eventually(holds, period_s=0.2)


async def test_handler_metrics_follow_leader(local):
    async with lacking_workers(local):
        former = await until_only_the_leader_reports(local)
        async with grpc.aio.insecure_channel(local.nodes[former].api) as channel:
            await cluster_pb2_grpc.ClusterServiceStub(channel).TransferLeadership(
                cluster_pb2.TransferLeadershipRequest(), timeout=30
            )
        assert await until_only_the_leader_reports(local) != former
        page = await text_of(local.nodes[former], "/handlers")
        assert (PRESENT in page, ABSENT in page) == (True, True)


async def test_console_notice_links_to_absent_host(local, tmp_path):
    async with lacking_workers(local), chromium(tmp_path / "profile") as browser:
        await until_only_the_leader_reports(local)
        await browser.open(f"http://{local.nodes['n2'].http}/")
        await browser.sees("scratch has no worker for 1 cleanup")
        await browser.at('//div[contains(p, "scratch")]/a', "click")
        await browser.sees(ABSENT)
        await browser.click("Show all handlers")
        await browser.emulate(360, 740, "dark")
        await browser.sees("onstart=alert(1)")
        shape = await browser.value("[document.documentElement.scrollWidth, document.querySelector('marquee')]")
        assert shape == [360, None]
        assert await browser.send("/se/log", type="browser") == []


async def test_invalid_handlers_file_shows_in_metrics(local, handlers):
    async def until_all_report(value):
        async def holds():
            return {await local.metric(name, "garbagetruck_handlers_file_invalid") for name in local.nodes} == {value}

        await eventually(holds, period_s=0.2)

    handlers.write_text("[handlers")
    await until_all_report(1)
    handlers.write_text(HANDLERS)
    await until_all_report(0)
