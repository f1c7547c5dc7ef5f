"""A rolling upgrade from the last release's own code, as the manual describes it, and one step back, under load."""

import asyncio
import itertools
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.releases import NEWEST, RELEASES, ROOT, code_of
from tests.support.waiting import eventually, until

OLD, OLD_LEVEL = RELEASES[NEWEST]
NEW = garbagetruck.__version__
WRITERS = 2
WRITE_PAUSE_S = 0.05
"""On a busy host a node cannot catch up with writers that never rest."""
DAY_S = 86_400.0
HAND_OVER = """
import garbagetruck
with garbagetruck.temp_file(prefix="queued") as file:
    file.path.write_text(garbagetruck.__version__)
    print(file.hand_over("1d"))
"""
OPEN_BLOCKS = """
import sys, garbagetruck
with garbagetruck.temp_dir(prefix="scratch") as scratch, garbagetruck.temp_file(prefix="result") as result:
    (scratch.path / "part").write_text("done")
    print(scratch.path, result.path, flush=True)
    sys.stdin.read()
    result.path.write_text((scratch.path / "part").read_text())
    result.keep()
"""


@pytest.fixture
def sources(tmp_path_factory):
    """The folder of each version's code."""
    return {OLD: code_of(NEWEST, tmp_path_factory.mktemp(NEWEST)), NEW: ROOT}


@pytest.fixture
def cluster(tmp_path, sources):
    environ = {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(sources[OLD])}
    with LocalCluster(tmp_path, environ=environ, storage=tmp_path / "copies") as cluster:
        yield cluster


class Load:
    """Writes files, and ends their leases in every way. Any error fails the test."""

    def __init__(self, truck, session, files):
        self.truck, self.session, self.files = truck, session, files
        self.staying, self.going = set(), set()
        self.is_over = False
        self._numbers = itertools.count()

    async def run(self):
        ways = (self.in_use, self.in_session, self.kept, self.held, self.released, self.revoked, self.expired)
        while not self.is_over:
            number = next(self._numbers)
            await ways[number % len(ways)](f"file-{number}")
            await asyncio.sleep(WRITE_PAUSE_S)

    async def write(self, name, fate, *, ttl=DAY_S):
        (self.files / name).touch()
        lease = await self.truck.acquire(name, holder="load", ttl=ttl, cleanup=f"file:path={name}", labels={"a": "b"})
        fate.add(name)
        return lease

    async def in_use(self, name):
        await self.truck.renew((await self.write(name, self.staying)).id)

    async def in_session(self, name):
        lease = await self.write(name, self.staying)
        await self.session.acquire(name, existing=True)
        await self.truck.release(lease.id)

    async def kept(self, name):
        await self.truck.release((await self.write(name, self.staying)).id, keep_resource=True)

    async def held(self, name):
        lease = await self.write(name, self.staying)
        await self.truck.resources.hold(name, reason="audit")
        await self.truck.release(lease.id)

    async def released(self, name):
        await self.truck.release((await self.write(name, self.going)).id)

    async def revoked(self, name):
        await self.truck.release((await self.write(name, self.going, ttl=20.0)).id, on_behalf=True, reason="stuck")

    async def expired(self, name):
        await self.write(name, self.going, ttl=1.0)


async def lead_and_compare(cluster, truck, leader):
    """Let `leader` lead until both followers have matched a digest of its term."""
    await truck.transfer_leadership(leader)
    index = max(each.applied_index for each in (await cluster.status(leader)).nodes)
    for follower in set(cluster.nodes) - {leader}:

        async def has_agreed(follower=follower):
            return await cluster.agreed_index(follower) > index

        await eventually(has_agreed, period_s=0.5)


async def roll(cluster, truck, sources):
    nodes = dict.fromkeys(cluster.nodes, (OLD, OLD_LEVEL))

    def has_settled(status):
        others = [each for each in status.warnings if "can do more" not in each]
        is_level_right = status.feature_level == min(level for _, level in nodes.values())
        seen = {each.id: (each.version, each.feature_level) for each in status.nodes}
        return seen == nodes and is_level_right and not others

    steps = (  # the node, its new version and level, and who leads in turn afterwards
        ("n1", NEW, LEVEL_NEWEST, ["n2", "n1"]),
        ("n1", OLD, OLD_LEVEL, []),
        ("n1", NEW, OLD_LEVEL, []),
        ("n2", NEW, LEVEL_NEWEST, ["n3"]),
        ("n3", NEW, LEVEL_NEWEST, []),
        ("n1", NEW, LEVEL_NEWEST, ["n1"]),
    )
    for node_id, version, level, leaders in steps:
        await cluster.drain(node_id)
        cluster.serve(node_id, PYTHONPATH=str(sources[version]), GARBAGETRUCK_NODE_FEATURE_LEVEL=str(level))
        nodes[node_id] = version, level
        for each in cluster.nodes:
            await cluster.until_status(each, has_settled)
        for leader in leaders:
            await lead_and_compare(cluster, truck, leader)


def variables_of_release(cluster, sources):
    return os.environ | {"PYTHONPATH": str(sources[OLD]), "GARBAGETRUCK_ENDPOINTS": cluster.endpoints}


@contextmanager
def open_blocks_of_release(cluster, sources):
    command, variables = [sys.executable, "-Pc", OPEN_BLOCKS], variables_of_release(cluster, sources)
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        scratch, result = map(Path, program.stdout.readline().split())
        yield
    assert program.returncode == 0
    until(lambda: not scratch.exists())
    assert result.read_text() == "done"


def ticket_of_release(cluster, sources):
    variables = variables_of_release(cluster, sources)
    return subprocess.check_output([sys.executable, "-Pc", HAND_OVER], env=variables, text=True).strip()


async def ticket_is_open_and_ends(truck, ticket):
    assert len([each async for each in truck.list_leases(holder="garbagetruck/ticket")]) == 1
    async with truck.use(ticket) as file:
        assert file.path.read_text() == OLD
        await file.end_ticket()
    await eventually(lambda: not file.path.exists())


@pytest.mark.long
async def test_i3_mixed_versions_compute_same_state(cluster, sources):
    await cluster.until_all_serve()
    ticket = await asyncio.to_thread(ticket_of_release, cluster, sources)
    async with (
        garbagetruck.connect(cluster.endpoints, timeout=30) as truck,
        truck.session(holder="indexer", ttl=60.0) as session,
    ):
        load = Load(truck, session, cluster.files)
        async with asyncio.TaskGroup() as writers:
            for _ in range(WRITERS):
                writers.create_task(load.run())
            with open_blocks_of_release(cluster, sources):
                await roll(cluster, truck, sources)
            load.is_over = True
        await eventually(lambda: not any((cluster.files / each).exists() for each in load.going), period_s=0.5)
        print(f"{len(load.staying)} files stayed, and {len(load.going)} were deleted")
        assert load.going
        assert {each.name for each in cluster.files.glob("file-*")} == load.staying
        await ticket_is_open_and_ends(truck, ticket)
    assert all(len(set(each.values())) == 1 for each in (await cluster.digests_by_index(wanted=1)).values())
