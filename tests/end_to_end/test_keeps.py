"""Kept stays kept on real processes (I14), through every kind of restart."""

import asyncio
import shutil
import signal
import subprocess
import sys

import pytest

import garbagetruck
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

COMMAND = (sys.executable, "-c", "from garbagetruck.cli.main import main; main()")


async def job(truck, name, *paths, keep=False):
    lease = await truck.acquire(name, holder="job", ttl=10.0, cleanup=[f"file:path={each}" for each in paths])
    await truck.release(lease, keep_resource=keep)
    return lease


async def until_over(truck):
    async def is_over():
        return not (await truck.status()).resources

    await eventually(is_over, period_s=0.2)


async def test_i14_keeps_survive_restarts_and_restore(tmp_path):
    kept = []

    async def keep(name):
        (cluster.files / name).touch()
        await job(truck, name, name, keep=True)
        kept.append(name)

    async def fail_every_job_again():
        (cluster.files / "scratch").touch()
        assert [(await job(truck, each, each)).kept for each in (*kept, "scratch")] == [True] * len(kept) + [False]
        await until_over(truck)
        assert {each.name for each in cluster.files.glob("[!.]*")} == set(kept)

    with LocalCluster(tmp_path / "cluster", storage=tmp_path / "copies") as cluster:
        await cluster.until_all_serve()
        async with garbagetruck.connect(cluster.endpoints, timeout=60) as truck:
            await keep("in-the-snapshots")
            for node_id in cluster.nodes:
                await truck.snapshots.create(member_id=node_id)
            await keep("in-the-log")
            cluster.signal(await cluster.leader(), signal.SIGKILL)
            await fail_every_job_again()

            await keep("after-an-election")
            kill_all(cluster)
            for node_id in cluster.nodes:
                cluster.serve(node_id)
            await fail_every_job_again()

            await keep("in-the-archive")
            await until_archived(cluster, max(each.applied_index for each in (await truck.status()).nodes))
            kill_all(cluster)
            await asyncio.to_thread(restore_from_storage, cluster, tmp_path / "copies")
            await truck.cleanups.resume(all_namespaces=True)
            assert (await truck.status()).incarnation == 2
            await fail_every_job_again()


def kill_all(cluster):
    for node in cluster.nodes.values():
        if node.alive:
            cluster.signal(node.id, signal.SIGKILL)


async def until_archived(cluster, index):
    leader = await cluster.leader()

    async def is_archived():
        return await cluster.metric(leader, "garbagetruck_snapshot_archived_index") >= index

    await eventually(is_archived, period_s=0.2)


def restore_from_storage(cluster, copies):
    for node in cluster.nodes.values():
        shutil.rmtree(node.data_dir)
    flags = ["--from", copies, "--config", cluster.nodes["n1"].config, "--yes", "--old-cluster-is-dead"]
    subprocess.run([*COMMAND, "snapshot", "restore", *flags], check=True, stdin=subprocess.DEVNULL)
    cluster.serve("n1")
