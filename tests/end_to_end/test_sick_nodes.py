"""Real nodes that run and fail at their job, in an idle cluster. The chaos scenarios try the same under load."""

import asyncio
import json
import os
from itertools import permutations

import pytest

from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.processes.copies import fetch_gauge, fetch_http_body
from garbagetruck.chaos.processes.disk import FULL, HUNG, SLOW
from garbagetruck.chaos.processes.settings import CALM
from garbagetruck.cluster.node.health import ROUTINE_CHECK_S, STUCK_CHECKS_MAX
from garbagetruck.cluster.raft.disk import REAL_DISK
from tests.support.waiting import eventually

FAILING = "garbagetruck_checks_failing"


async def until_safe(cluster):
    async def is_safe():
        statuses = [await cluster.status(each) for each in cluster.ids]
        return all(each and each.healthy and each.quorum.safe_to_stop for each in statuses)

    await eventually(is_safe)


async def followers(cluster):
    return sorted({*cluster.ids} - {await cluster.leader()})


async def reasons(cluster, node_id):
    return json.loads(await fetch_http_body(cluster, node_id, "/readyz"))["reasons"]


@pytest.mark.long
async def test_the_first_status_after_a_fault_tells_of_it(tmp_path):
    """The alarm for a nearly full disk is off, so that only the check can name a full one."""
    async with Cluster(tmp_path, settings=CALM | {"raft": CALM["raft"] | {"free_bytes_alarm": 0}}) as cluster:
        await until_safe(cluster)
        leader, (one, other) = await cluster.leader(), await followers(cluster)

        cluster.nodes[one].disk.write_order(HUNG)
        for status in await asyncio.gather(*map(cluster.status, cluster.ids)):
            assert (status.healthy, status.quorum.safe_to_stop) == (False, False)
            assert f"{one} has failed to sync a write to its data disk within 0.5 s" in status.warnings
        hasty = await eventually(lambda: cluster.status(one, 0.45))
        assert any(each.startswith(f"{one} has failed to sync") for each in hasty.warnings)
        assert cluster.nodes[one].disk.end_fault_and_read_effects()
        await until_safe(cluster)

        await cluster.network.block([(one, other)], above_bytes=9_000)
        status = await cluster.status(leader)
        assert (status.healthy, status.quorum.safe_to_stop) == (False, False)
        assert f"{other} has failed to exchange a large message with {one}" in status.warnings
        assert (await cluster.network.unblock()).held_bytes
        await until_safe(cluster)

        await cluster.network.block([(one, other)], above_bytes=1_500)

        async def shows_unasked():
            return await fetch_gauge(cluster, one, FAILING) or await fetch_gauge(cluster, other, FAILING)

        await eventually(shows_unasked, period_s=0.1)
        await cluster.network.unblock()
        await until_safe(cluster)

        cluster.nodes[one].disk.write_order(FULL)
        because = (await cluster.status(leader)).quorum.unsafe_because
        assert because.startswith(f"{one} has failed to write to its data disk")
        assert "out of space" in because


async def test_i12_the_check_blocks_no_link_that_still_carries_small_messages(tmp_path):
    async with Cluster(tmp_path, settings=CALM) as cluster:
        await until_safe(cluster)
        before = await cluster.status("n1")
        await cluster.network.block(permutations(cluster.ids, 2), above_bytes=9_000)

        for node_id in cluster.ids:
            status = await cluster.status(node_id)
            assert [each for each in status.warnings if "large message" not in each] == []
            assert (status.quorum.safe_to_stop, status.term) == (False, before.term)
            assert await reasons(cluster, node_id) == []

        async def commits():
            return min(each.commit_index for each in (await cluster.status("n1")).nodes) > status.nodes[0].commit_index

        await eventually(commits)


def test_a_disk_without_inodes_has_no_room(tmp_path, monkeypatch):
    for total, free, has_room in ((100, 1, True), (100, 0, False), (0, 0, True)):
        figures = os.statvfs_result((4_096, 4_096, 10, 10, 10, total, free, free, 0, 255))
        monkeypatch.setattr(os, "statvfs", lambda _, figures=figures: figures)
        assert bool(REAL_DISK.free_bytes(tmp_path)) == has_room


@pytest.mark.long
async def test_a_node_whose_disk_hangs_is_not_ready(tmp_path):
    async with Cluster(tmp_path, nodes=1) as cluster:
        (sick,) = cluster.ids
        cluster.nodes[sick].disk.write_order(HUNG)
        assert await eventually(lambda: reasons(cluster, sick), period_s=0.1) == ["writes to the data disk hang"]
        assert await fetch_gauge(cluster, sick, FAILING) == 1
        assert not (await cluster.status(sick)).healthy
        cluster.nodes[sick].disk.end_fault_and_read_effects()

        async def has_recovered():
            return not await reasons(cluster, sick) and await fetch_gauge(cluster, sick, FAILING) == 0

        await eventually(has_recovered, period_s=0.1)


@pytest.mark.long
async def test_nodes_stay_ready_while_all_disks_are_slow(tmp_path):
    async with Cluster(tmp_path, settings=CALM) as cluster:
        for each in cluster.nodes.values():
            each.disk.write_order(f"{SLOW} 1.5")
        now_s = asyncio.get_running_loop().time
        until_s = now_s() + 2 * (STUCK_CHECKS_MAX + 1) * ROUTINE_CHECK_S
        while now_s() < until_s:
            assert not any([await reasons(cluster, each) for each in cluster.ids])
            await asyncio.sleep(0.1)
        assert all([await fetch_gauge(cluster, each, FAILING) for each in cluster.ids])
