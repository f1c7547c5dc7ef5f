"""A rolling upgrade from a release's own code, and one step back, under load."""

import asyncio
import itertools
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.client import CleanupSettings
from garbagetruck.client.errors import FeatureNotEnabled
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.releases import RELEASES, ROOT, code_of
from tests.support.waiting import eventually, until

VERSIONS = {commit: each.version for commit, each in RELEASES.items() if each.level >= 7}
WITHOUT_HISTORY = {"0.1.0"}
WITHOUT_TICKETS = {"0.1.0", "0.3.0"}
WITHOUT_SILENCE_WAIT = WITHOUT_TICKETS | {"0.4.0", "0.5.0"}
HISTORY_GAP = "the history of cleanups has a gap"
CATCH_UP_S = 15
WRITERS = 4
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


@pytest.fixture(params=VERSIONS)
def sources(request, tmp_path_factory):
    """The folder of each version's code, the release's first."""
    release = request.param
    return {VERSIONS[release]: code_of(release, tmp_path_factory.mktemp(release)), garbagetruck.__version__: ROOT}


@pytest.fixture
def cluster(tmp_path, sources):
    released, _ = sources.values()
    environ = {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(released)}
    # Without a storage, a release's `up` writes a `storage.kind` that has no effect, and today's nodes warn of it.
    with LocalCluster(tmp_path, environ=environ, storage=tmp_path / "copies") as cluster:
        yield cluster


class Load:
    """Writes files, and ends their leases in every way. Any error fails the test."""

    def __init__(self, truck, session, files):
        self.truck, self.session, self.files = truck, session, files
        self.staying, self.going = set(), set()
        self.is_over = False
        self._numbers = itertools.count()
        self._may_write = asyncio.Event()
        self._may_write.set()

    @contextmanager
    def giving_way(self):
        """Pause if the block takes long: on a busy host a node cannot catch up with writers that never rest."""
        pause = asyncio.get_running_loop().call_later(CATCH_UP_S, self._may_write.clear)
        try:
            yield
        finally:
            pause.cancel()
            self._may_write.set()

    async def run(self):
        ways = (self.in_use, self.in_session, self.kept, self.held, self.released, self.revoked, self.expired)
        while not self.is_over:
            await self._may_write.wait()
            number = next(self._numbers)
            await ways[number % len(ways)](f"file-{number}")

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


async def roll(cluster, truck, sources, load):
    old, new = sources
    versions = dict.fromkeys(cluster.nodes, old)
    expected_warnings = ["feature level", "keeps"]
    if old in WITHOUT_HISTORY:  # No node writes the history while the only upgraded one has stepped back.
        expected_warnings.append(HISTORY_GAP)

    def has_settled(status):
        others = [each for each in status.warnings if not any(words in each for words in expected_warnings)]
        return {each.id: each.version for each in status.nodes} == versions and not others

    steps = (  # the node, its new version, and who leads in turn afterwards
        ("n1", new, ["n2", "n1"]),
        ("n1", old, ["n1"]),
        ("n1", new, []),
        ("n2", new, ["n3", "n2"]),
        ("n3", new, ["n3"]),
    )
    for node_id, version, leaders in steps:
        await cluster.drain(node_id)
        cluster.serve(node_id, PYTHONPATH=str(sources[version]))
        versions[node_id] = version
        with load.giving_way():
            for each in cluster.nodes:
                await cluster.until_status(each, has_settled)
        for leader in leaders:
            await lead_and_compare(cluster, truck, leader)


def variables_of_release(cluster, sources):
    released, _ = sources.values()
    return os.environ | {"PYTHONPATH": str(released), "GARBAGETRUCK_ENDPOINTS": cluster.endpoints}


@contextmanager
def open_blocks_of_release(cluster, sources):
    """A client before 0.6 takes no lock, so only its leases protect these blocks."""
    old, _ = sources
    if old in WITHOUT_TICKETS:
        yield
        return
    command, variables = [sys.executable, "-Pc", OPEN_BLOCKS], variables_of_release(cluster, sources)
    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
        scratch, result = map(Path, program.stdout.readline().split())
        yield
    assert program.returncode == 0
    until(lambda: not scratch.exists())
    assert result.read_text() == "done"


def tickets_of_release(cluster, sources):
    """One ticket that the release's client got from the release's nodes, if that version has tickets."""
    old, _ = sources
    if old in WITHOUT_TICKETS:
        return []
    variables = variables_of_release(cluster, sources)
    return [subprocess.check_output([sys.executable, "-Pc", HAND_OVER], env=variables, text=True).strip()]


async def ticket_is_open_and_ends(truck, ticket, version):
    assert len([each async for each in truck.list_leases(holder="garbagetruck/ticket")]) == 1
    async with truck.take_over(ticket) as file:
        assert file.path.read_text() == version
    await eventually(lambda: not file.path.exists())


async def keeps_wait_for_their_budget(cluster, truck):
    async def keep_and_lease_again(name):
        (cluster.files / name).touch()
        for keep in True, False:
            lease = await truck.acquire(name, holder="job", ttl=DAY_S, cleanup=f"file:path={name}")
            await truck.release(lease, keep_resource=keep)
        return lease.kept

    def has_kept_one(status):
        return status.cleanup.kept == 1 and all(HISTORY_GAP in each for each in status.warnings)

    await cluster.until_status("n3", lambda status: "--keeps-mib-max 64" in "".join(status.warnings))
    assert not await keep_and_lease_again("erased")
    await truck.namespaces.set_limits(keeps_mib_max=64)
    assert await keep_and_lease_again("retried")
    await cluster.until_status("n3", has_kept_one)
    await eventually(lambda: not (cluster.files / "erased").exists())
    assert (cluster.files / "retried").exists()


@pytest.mark.long
async def test_i3_mixed_versions_compute_same_state(cluster, sources):
    await cluster.until_all_serve()
    old, _ = sources
    tickets = await asyncio.to_thread(tickets_of_release, cluster, sources)
    async with (
        garbagetruck.connect(cluster.endpoints, timeout=30) as truck,
        truck.session(holder="indexer", ttl=60.0) as session,
    ):
        if old in WITHOUT_SILENCE_WAIT:
            with pytest.raises(FeatureNotEnabled):
                await truck.namespaces.set(cleanup=CleanupSettings(silence_wait_ms=1))
        load = Load(truck, session, cluster.files)
        async with asyncio.TaskGroup() as writers:
            for _ in range(WRITERS):
                writers.create_task(load.run())
            with open_blocks_of_release(cluster, sources):
                await roll(cluster, truck, sources, load)
            load.is_over = True
        await eventually(lambda: not any((cluster.files / each).exists() for each in load.going), period_s=0.5)
        print(f"{len(load.staying)} files stayed, and {len(load.going)} were deleted")
        assert load.going
        assert {each.name for each in cluster.files.glob("file-*")} == load.staying
        for ticket in tickets:
            await ticket_is_open_and_ends(truck, ticket, old)
        if old == "0.1.0":
            await keeps_wait_for_their_budget(cluster, truck)
    assert all(len(set(each.values())) == 1 for each in (await cluster.digests_by_index(wanted=1)).values())
