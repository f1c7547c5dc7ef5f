"""An ordinary rolling restart leaves no warning behind."""

import asyncio
import itertools

import pytest

import garbagetruck
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import eventually


async def make_garbage(cluster):
    async with garbagetruck.connect(cluster.endpoints, timeout=60) as truck:
        for number in itertools.count():
            (cluster.files / str(number)).touch()
            await truck.acquire(str(number), ttl=1, cleanup=f"file:path={number}")
            await asyncio.sleep(0.3)


@pytest.mark.long
async def test_nothing_warns_once_a_restarted_node_is_ready(tmp_path):
    with LocalCluster(tmp_path / "cluster", storage=tmp_path / "copies") as cluster:

        def times_ready():
            return sum(line["event"] == "ready" for each in cluster.nodes for line in cluster.log_of(each))

        await cluster.until_all_serve()
        warned = []
        async with asyncio.TaskGroup() as tasks:
            load = tasks.create_task(make_garbage(cluster))
            for node_id in cluster.nodes:
                await cluster.drain(node_id)
                before = times_ready()
                cluster.serve(node_id)
                await eventually(lambda before=before: times_ready() > before, period_s=0.05)
                for asked in [node_id, *cluster.nodes] * 5:
                    status = await cluster.status(asked)
                    warned += [(node_id, asked, each) for each in (*status.warnings, *status.cleanup.held_back)]
            load.cancel()
        assert status.resources
        assert warned == []
