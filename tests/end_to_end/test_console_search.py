"""The console's search on a real node with many resources. With `-s` the test prints its measurements."""

import asyncio
import os
import statistics
import time

import aiohttp
import psutil
import pytest

import garbagetruck
from tests.cluster_fixtures.local import LocalCluster
from tests.support.figures import print_figures
from tests.unit.observe.site import Page

RESOURCES = int(os.environ.get("SEARCHED_RESOURCES", "20000"))
SEARCHES = int(os.environ.get("SEARCHES", "1"))


def request(number):
    name = f"uploads/2031/{number:07}.pdf"
    return garbagetruck.LeaseRequest(
        resource=name,
        holder="the-Needle-1" if number == RESOURCES - 1 else f"web-{number % 1_000}",
        ttl=86_400,
        cleanup=garbagetruck.Cleanup("worker", path=name),
        labels={"tenant": f"t{number % 97}", "team": "billing"},
    )


async def search(node, text):
    """Follow the search to its end."""
    pages, paths = [], [f"/resources?q={text}"]
    async with aiohttp.ClientSession(f"http://{node.http}") as http:
        while paths:
            async with http.get(paths[0]) as response:
                pages.append(Page(response, await response.text()))
            paths = pages[-1].links("after=")
    return pages


async def renew_during(truck, lease, work):
    """The work's result, and how many milliseconds each renewal took meanwhile, sorted."""
    task, took_ms = asyncio.ensure_future(work), []
    while not task.done():
        began_s = time.monotonic()
        await truck.renew(lease.id)
        took_ms.append(round(1_000 * (time.monotonic() - began_s)))
    return task.result(), sorted(took_ms)


@pytest.mark.long
@pytest.mark.timeout(3_600)
async def test_long_search_does_not_block_renewals(tmp_path):
    with LocalCluster(tmp_path, nodes=1) as cluster:
        node, searches_s = cluster.nodes["n1"], []
        async with garbagetruck.connect(cluster.endpoints, timeout=60.0) as truck:
            for first in range(0, RESOURCES, 1_000):
                *_, lease = await truck.acquire_many([request(each) for each in range(first, first + 1_000)])
            for _ in range(SEARCHES):
                _, idle_ms = await renew_during(truck, lease, asyncio.sleep(3))
                began_s, used_s = time.monotonic(), sum(psutil.Process(node.pid).cpu_times()[:2])
                pages, took_ms = await renew_during(truck, lease, search(node, "NEEDLE"))
                took_s, used_s = time.monotonic() - began_s, sum(psutil.Process(node.pid).cpu_times()[:2]) - used_s
                searches_s.append(took_s)
                print(f"\n{len(pages)} pages in {took_s:.1f} s; the node's processor time: {used_s:.1f} s")
                for label, times in ("idle", idle_ms), ("searching", took_ms):
                    print(f"{label}: {len(times)} renewals, median {times[len(times) // 2]} ms, longest {times[-1]} ms")
                assert [link for each in pages for link in each.links("/r/")] == [f"/r/default/{lease.resource}"]
                assert all("has not looked at everything" in each.text for each in pages[:-1])
                assert len(took_ms) > RESOURCES // 20_000, "the search lets renewals through"
    print_figures(search_ms=1_000 * statistics.median(searches_s))
