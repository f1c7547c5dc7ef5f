"""Kept stays kept on real processes (I14): through every kind of restart, and for the clients of earlier releases."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys

import pytest

import garbagetruck
from tests.cluster_fixtures.local import STEADY, LocalCluster
from tests.cluster_fixtures.releases import code_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

COMMAND = (sys.executable, "-c", "from garbagetruck.cli.main import main; main()")


async def job(truck, name, *paths, keep=False):
    lease = await truck.acquire(name, holder="job", ttl=3.0, cleanup=[f"file:path={each}" for each in paths])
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

    with LocalCluster(tmp_path / "cluster", environ=STEADY, storage=tmp_path / "copies") as cluster:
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


OLD_PROGRAM = """
import asyncio, json, sys
import garbagetruck

async def main(endpoints, last_index):
    async with garbagetruck.connect(endpoints, timeout=30) as truck:
        events = []
        async for event in truck.watch(from_index=1):
            events.append([event.resource, event.type])
            if event.index >= last_index:
                break
        listed = [each.name async for each in truck.resources.list()]
        waiting = [each.resource async for each in truck.cleanups.list()]
        async with truck.session(holder="old", ttl=30.0) as session:
            async with session.lease("first", cleanup=garbagetruck.Cleanup("file", path="d/blob")):
                pass
        print(json.dumps([garbagetruck.__version__, events, listed, waiting, (await truck.status()).healthy]))

asyncio.run(main(sys.argv[1], int(sys.argv[2])))
"""


@pytest.mark.parametrize("release", ["28842f1", "afb48807"])
async def test_i13_old_client_never_sees_keep_as_deletion(release, tmp_path, tmp_path_factory):
    code = code_of(release, tmp_path_factory.mktemp(release))

    def run(*command):
        environ = os.environ | {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(code), "GARBAGETRUCK_ENDPOINTS": endpoints}
        return subprocess.run(command, env=environ, check=True, stdout=subprocess.PIPE, text=True, timeout=60).stdout

    with LocalCluster(tmp_path, environ=STEADY) as cluster:
        await cluster.until_all_serve()
        endpoints, blob = cluster.endpoints, cluster.files / "d/blob"
        blob.parent.mkdir()
        for each in blob, cluster.files / "row":
            each.touch()
        async with garbagetruck.connect(endpoints, timeout=30) as truck:
            await job(truck, "first", "d/blob", keep=True)
            await job(truck, "duplicate", "d/blob", "row")
            await until_over(truck)
            last_index = (await truck.resources.explain("duplicate")).history[-1].index
            await job(truck, "folder", "d")
            await cluster.until_status("n1", lambda status: status.cleanup.contains_kept == 1)

            for command in "status", "resource list", "cleanup list", "cleanup preview", "resource explain duplicate":
                run(*COMMAND, *command.split())
                json.loads(run(*COMMAND, *command.split(), "-o", "json"))
            if release == "afb48807":
                done = json.loads(run(*COMMAND, "cleanup", "list", "--state", "done", "-o", "json"))
                assert [each["target"].rpartition("/")[2] for each in done["cleanups"]] == ["row"]
            await truck.resources.forget("folder", reason="a test")
            version, events, *rest = json.loads(run(sys.executable, "-c", OLD_PROGRAM, endpoints, str(last_index)))
            await until_over(truck)
        assert (version, rest) == ("0.1.0", [[], [], True])
        assert events[-1] == ["duplicate", "resource_forgotten"]
        assert "cleanup_done" not in {kind for _, kind in events}
        assert blob.exists()
