"""A cluster from before 0.8 is stopped whole, and adopts a level that today's nodes serve. It runs its own code."""

import asyncio
import os
import subprocess
import sys

import pytest

import garbagetruck
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.raft.connections import TOO_OLD
from garbagetruck.cluster.replication.level_gate import REFUSING
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.releases import RELEASES, ROOT, code_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

RELEASE = "bae022cc"
TODAY = {"PYTHONPATH": str(ROOT)}
TTL_S = 20.0
ACQUIRE = """
import sys, garbagetruck
with garbagetruck.connect_sync(sys.argv[1], timeout=60) as truck:
    name = sys.argv[2]
    print(truck.acquire(name, holder="job", ttl=float(sys.argv[3]), cleanup=f"file:path={name}").id)
"""


@pytest.fixture
def old_code(tmp_path_factory):
    return {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(code_of(RELEASE, tmp_path_factory.mktemp(RELEASE)))}


@pytest.fixture
def cluster(tmp_path, old_code):
    with LocalCluster(tmp_path, environ=old_code) as cluster:
        asyncio.run(cluster.until_all_serve())
        for node in cluster.nodes.values():  # as `config check` advises for a kind of storage that lacks its folder
            node.config.write_text(node.config.read_text().replace('[storage]\nkind = "directory"\n', ""))
        yield cluster


async def lease_as_old_client(cluster, old_code, name, ttl_s):
    (cluster.files / name).touch()
    command = [sys.executable, "-c", ACQUIRE, cluster.endpoints, name, str(ttl_s)]
    said = await asyncio.to_thread(subprocess.check_output, command, env=os.environ | old_code, text=True)
    return said.strip()


def has_logged(cluster, node_id, **fields):
    return any(fields.items() <= line.items() for line in cluster.log_of(node_id))


async def test_node_that_meets_old_members_says_what_to_do_and_can_go_back(cluster, old_code):
    await cluster.drain("n1")
    cluster.serve("n1", **TODAY)

    await eventually(lambda: has_logged(cluster, "n1", event="raft_refused", cause=TOO_OLD))
    await eventually(lambda: any(has_logged(cluster, each, why=TOO_OLD) for each in ("n2", "n3")))
    await cluster.until_status("n1", lambda status: REFUSING in status.warnings)
    await lease_as_old_client(cluster, old_code, "meanwhile", 0.5)
    await eventually(lambda: not (cluster.files / "meanwhile").exists())

    await cluster.drain("n1")
    cluster.serve("n1")
    await cluster.until_all_serve()
    assert (await cluster.status("n1")).feature_level == RELEASES[RELEASE].level


async def test_i7_nothing_expires_until_a_lost_old_member_is_removed(cluster, old_code):
    in_use = await lease_as_old_client(cluster, old_code, "in-use", TTL_S)
    await lease_as_old_client(cluster, old_code, "abandoned", TTL_S)
    await asyncio.gather(*map(cluster.drain, cluster.nodes))
    for each in "n1", "n2":
        cluster.serve(each, **TODAY)

    await cluster.until_status("n1", lambda status: "start n3 with this version" in str(status))
    leader = await cluster.leader()
    began_ms = (await cluster.status(leader)).clock_ms
    async with garbagetruck.connect(cluster.endpoints, timeout=30) as truck:
        with pytest.raises(garbagetruck.Unavailable, match="member remove"):
            await truck.renew(in_use, timeout=3)
        assert (await cluster.status(leader)).clock_ms - began_ms < 1_000
        await eventually(lambda: has_logged(cluster, "n1", event="waiting_for_upgrade"))

        await truck.remove_member("n3")
        await truck.renew(in_use, ttl=600.0)
        await eventually(lambda: not (cluster.files / "abandoned").exists())
        status = await truck.status()
    assert (status.feature_level, status.healthy) == (LEVEL_NEWEST, True)
    assert (cluster.files / "in-use").exists()
