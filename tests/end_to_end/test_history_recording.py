"""The history of three real nodes has each deletion once, through faults of nodes and PostgreSQL."""

import asyncio
import shutil
import signal
import tempfile
import time
from collections import Counter
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.client import Brake, LeaseRequest
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from tests import programs
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.long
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


async def kill_leader_while_it_deletes(cluster, load):
    leader = await cluster.leader()
    await load.abandon(AT_ONCE)
    cluster.signal(leader, signal.SIGKILL)
    load.assert_under_way()
    elected_ms = (await cluster.status(await cluster.leader(not_=leader))).clock_ms
    cluster.serve(leader)
    await cluster.until_status(leader, lambda status: status.clock_ms >= elected_ms)


async def test_i10_i13_each_deletion_is_recorded_once(cluster, server):
    async with garbagetruck.connect(cluster.endpoints, timeout=60) as truck:
        load = await Load(cluster, truck).begin()
        await kill_leader_while_it_deletes(cluster, load)
        await load.abandon(AT_ONCE)
        load.assert_under_way()
        await asyncio.to_thread(server.stop)
        await kill_leader_while_it_deletes(cluster, load)
        await load.abandon(AT_ONCE)
        print("the leader's backlog:", await cluster.metric(await cluster.leader(), "garbagetruck_history_backlog"))
        await asyncio.to_thread(server.start)
        await load.until_cleaned()
    history = await history_at(cluster.nodes["n1"])
    assert (len(load.names), history.gaps) == (4 * AT_ONCE, ())
    assert_has_once(history, load.names)
