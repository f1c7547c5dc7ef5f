"""The history of three real nodes has each deletion once, or states a gap, through faults of nodes and PostgreSQL."""

import asyncio
import shutil
import signal
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.client import Brake, LeaseRequest
from garbagetruck.client.errors import FeatureNotBuilt, TransferFailed
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from tests import programs
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.releases import ROOT, code_of
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_800)]
PATIENCE_S = 600.0
AT_ONCE = 1_000


@pytest.fixture
def server():
    # Not in pytest's own folder, which is closed to the account that the server has when tests run as root.
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-postgres-"))
    folder.chmod(0o711)
    with EmbeddedPostgres(folder / "server", programs.postgres()) as server:
        yield server
    shutil.rmtree(folder)


@pytest.fixture
def storage(server):
    return {"kind": "postgres", "dsn": server.dsn, "password_file": str(server.password_file)}


@pytest.fixture
def cluster(tmp_path, storage):
    with LocalCluster(tmp_path / "cluster", storage=storage) as cluster:
        yield cluster


@pytest.fixture
def old_cluster(tmp_path, tmp_path_factory, storage):
    release = {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(code_of("afb48807", tmp_path_factory.mktemp("release")))}
    with LocalCluster(tmp_path / "cluster", environ=release, storage=storage) as cluster:
        yield cluster


class Load:
    """Files whose leases expire at once."""

    def __init__(self, cluster, truck):
        self.cluster, self.truck = cluster, truck
        self.names = []

    async def begin(self):
        await self.cluster.until_all_serve()
        await self.truck.namespaces.set(brake=Brake(enabled=False))
        return self

    async def abandon(self, count):
        """Return once the first of so many files is gone."""
        names = [f"file-{number}" for number in range(len(self.names), len(self.names) + count)]
        self.names += names
        for first in range(0, count, AT_ONCE):
            part = names[first : first + AT_ONCE]
            for name in part:
                (self.cluster.files / name).touch()
            requests = [
                LeaseRequest(resource=name, holder="job", ttl=1.0, cleanup=f"file:path={name}") for name in part
            ]
            assert not [each for each in await self.truck.acquire_many(requests) if isinstance(each, Exception)]
        await eventually(lambda: not (self.cluster.files / names[0]).exists(), PATIENCE_S, period_s=0.002)
        return names

    def assert_under_way(self):
        assert any((self.cluster.files / name).exists() for name in self.names[-AT_ONCE:]), "the fault came too late"

    async def until_cleaned(self):
        async def is_empty():
            return not (await self.truck.status()).resources

        await eventually(is_empty, PATIENCE_S, period_s=0.2)
        assert not list(self.cluster.files.glob("file-*"))

    async def delete(self, count):
        names = await self.abandon(count)
        await self.until_cleaned()
        return names


async def history_at(node):
    """The whole history, once it reaches the present."""
    now_ms = time.time_ns() // 1_000_000
    async with garbagetruck.connect(node.api, timeout=60) as truck:

        async def reaches():
            try:
                return (await truck.cleanups.history(limit=1)).history_until_wall_ms > now_ms
            except garbagetruck.Unavailable:
                return False

        await eventually(reaches, 120.0, period_s=0.2)
        return await truck.cleanups.history()


def assert_has_once(history, names):
    found, wanted = Counter(row.resource for row in history.rows), Counter(names)
    assert (sorted(found - wanted)[:5], sorted(wanted - found)[:5]) == ([], [])


async def kill_leader(cluster, load):
    leader = await cluster.leader()
    cluster.signal(leader, signal.SIGKILL)
    load.assert_under_way()
    elected_ms = (await cluster.status(await cluster.leader(not_=leader))).clock_ms
    cluster.serve(leader)
    await cluster.until_status(leader, lambda status: status.clock_ms >= elected_ms)


@pytest.mark.parametrize("count", [4_000, 100_000])
async def test_i10_i13_each_deletion_is_recorded_once(cluster, server, count):
    async with garbagetruck.connect(cluster.endpoints, timeout=60) as truck:
        load = await Load(cluster, truck).begin()
        await load.abandon(count // 4)
        await kill_leader(cluster, load)
        await load.abandon(count // 4)
        load.assert_under_way()
        await asyncio.to_thread(server.stop)
        await load.abandon(count // 4)
        await kill_leader(cluster, load)
        await load.abandon(count // 4)
        print("the leader's backlog:", await cluster.metric(await cluster.leader(), "garbagetruck_history_backlog"))
        await asyncio.to_thread(server.start)
        await load.until_cleaned()
    history = await history_at(cluster.nodes["n1"])
    assert (len(load.names), history.gaps) == (count, ())
    assert_has_once(history, load.names)


async def test_i13_unrecorded_deletions_fall_within_gap(cluster, server):
    async with garbagetruck.connect(cluster.endpoints, timeout=60) as truck:
        load = await Load(cluster, truck).begin()
        before = await load.delete(100)
        await history_at(cluster.nodes["n1"])
        await asyncio.to_thread(server.stop)
        since_ms = time.time_ns() // 1_000_000 + 1_000  # the leases last that long
        await load.delete(100)
        until_ms = time.time_ns() // 1_000_000 - 1_000  # the time of day of a cluster may be that far off
        for node in cluster.nodes.values():  # each takes a snapshot, and does not apply those entries again
            await cluster.until_status(node.id, lambda status: not status.resources)
            async with garbagetruck.connect(node.api, timeout=60) as one:
                assert [chunk async for chunk in one.snapshots.save()]
        for node_id in cluster.nodes:
            cluster.signal(node_id, signal.SIGKILL)
        for node_id in cluster.nodes:
            cluster.serve(node_id)
        await asyncio.to_thread(server.start)
        after = await load.delete(100)
        history = await history_at(cluster.nodes["n1"])
        await cluster.until_status("n2", lambda status: status.healthy and "has a gap" in "".join(status.warnings))
    assert_has_once(history, before + after)
    (gap,) = history.gaps
    assert gap.since_wall_ms < since_ms < until_ms < gap.until_wall_ms


@pytest.mark.parametrize("kind", ["postgres", "directory"])
async def test_i13_old_and_new_nodes_share_the_history(request, tmp_path, tmp_path_factory, kind):
    storage = request.getfixturevalue("storage") if kind == "postgres" else tmp_path / "storage"
    release = {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(code_of("9c829873", tmp_path_factory.mktemp("release")))}

    async def restart(node_id, **environ):
        await cluster.drain(node_id)
        cluster.serve(node_id, **environ)
        await cluster.until_status(node_id, lambda status: all(each.reachable for each in status.nodes))

    async def delete_under(leader):
        async def leads():
            with suppress(TransferFailed):  # a restarted node may not be connected yet
                await truck.transfer_leadership(leader)
            return await cluster.leader() == leader

        await eventually(leads, 60.0, period_s=0.2)
        await load.delete(20)
        for node in cluster.nodes.values():
            history = await history_at(node)
            assert history.gaps == ()
            assert_has_once(history, load.names)

    with LocalCluster(tmp_path / "cluster", environ=release, storage=storage) as cluster:
        async with garbagetruck.connect(cluster.endpoints, timeout=60) as truck:
            load = await Load(cluster, truck).begin()
            await delete_under("n3")
            await restart("n1", PYTHONPATH=str(ROOT))
            await delete_under("n1")
            await restart("n3", **release)
            await delete_under("n3")
        async with garbagetruck.connect(cluster.nodes["n3"].api, timeout=60) as old:
            with pytest.raises(FeatureNotBuilt):
                await old.cleanups.history(causes=["expired"])


async def test_i13_rolling_upgrade_leaves_no_history_gap(old_cluster):
    cluster = old_cluster

    async def restart(node_id):
        await cluster.drain(node_id)
        cluster.serve(node_id, PYTHONPATH=str(ROOT))
        await cluster.until_status(node_id, lambda status: all(each.reachable for each in status.nodes))

    async with garbagetruck.connect(cluster.endpoints, timeout=60) as truck:
        load = await Load(cluster, truck).begin()
        await restart("n1")
        await truck.transfer_leadership("n3")
        await load.delete(100)
        assert_has_once(await history_at(cluster.nodes["n1"]), load.names)
        assert await cluster.leader() == "n3", "so a follower wrote"
        assert not await cluster.metric("n3", "garbagetruck_snapshot_archive_failing")
        for node_id in "n2", "n3", "n1", "n2", "n3":
            await load.abandon(200)
            await restart(node_id)
        await load.until_cleaned()
    history = await history_at(cluster.nodes["n1"])
    assert history.gaps == ()
    assert_has_once(history, load.names)
