"""A real leader cleans in small steps while a follower forwards calls to it, and in large ones afterwards."""

import re

import aiohttp
import pytest

import garbagetruck
from garbagetruck.client import LeaseRequest
from tests.support.waiting import eventually

FILES = 6_000


@pytest.mark.long
async def test_backlog_yields_until_the_calls_end(cluster):
    leader = await cluster.leader()
    follower = next(node for node_id, node in cluster.nodes.items() if node_id != leader)

    async def entries(above, up_to):
        """How many entries had so many operations."""
        async with aiohttp.ClientSession() as http, http.get(f"http://{cluster.nodes[leader].http}/metrics") as answer:
            buckets = dict(re.findall(r'batch_operations_bucket{le="(\d+).0"} (\S+)', await answer.text()))
        return float(buckets[str(up_to)]) - float(buckets[str(above)])

    def left():
        return len(list(cluster.files.glob("due-*")))

    async with garbagetruck.connect(follower.api) as truck:
        names = [f"due-{number}" for number in range(FILES)]
        requests = [
            LeaseRequest(resource=each, holder="h", ttl=600, cleanup=garbagetruck.Cleanup("file", path=each))
            for each in names
        ]
        leases = await truck.acquire_many(requests)
        for name in names:
            (cluster.files / name).touch()
        await truck.cleanups.pause(reason="test")
        await truck.release(leases)

        async def all_are_due():
            return (await truck.namespaces.get()).usage.due == FILES

        await eventually(all_are_due)
        large = await entries(128, 1024)
        await truck.acquire("called", holder="h", ttl=600)
        await truck.cleanups.resume(reason="test")
        while await entries(32, 64) < 24:
            await truck.acquire("called", holder="h", ttl=600)
        assert await entries(128, 1024) == large
        assert left() > FILES / 2
        await eventually(lambda: not left())
        assert await entries(128, 1024) > large
