"""I12 on a whole node: holders that lose their token, or cannot connect, lose no file."""

import asyncio
import datetime as dt
from contextlib import asynccontextmanager

import pytest

import garbagetruck
from garbagetruck.cluster.access import issuing
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.cluster.machine.records import REFUSED_HOLD, Resource
from tests.support.one_node import prepared, running
from tests.support.waiting import eventually
from tests.unit.api.callers import grant, token
from tests.unit.cli.running import as_printed

ROOT = grant("root", "admin", cleanups=["*"])
WORKER = grant("worker", "client", ["default"], cleanups=["*"])
ROTATED = grant("worker", "client", ["default"], cleanups=["*"], proofs=["dns:new"])
CERTIFIED = grant("worker", "client", ["default"], cleanups=["*"], proofs=[issuing.client_certificate_uri("worker")])


class Site:
    """One node with TLS and grants, across restarts."""

    def __init__(self, folder):
        self.place, self.tls, self.grants = prepared(folder), folder / "tls", folder / "grants.toml"
        self.grants.write_text(ROOT + WORKER)
        issuing.ensure_loopback_certificates(self.tls, ["worker"])
        options = UpOptions(data_dir=folder, nodes=1, base_port=self.place.base_port, tls=True, grants=self.grants)
        write_node_configs(cluster := plan_cluster(options, new_cluster_id="tests"), options)
        self.ports, self.node = cluster.nodes[0].tls, None

    @asynccontextmanager
    async def running(self):
        async with running(self.place, bootstrap=self.node is None) as self.node:
            await self.node.become_ready()
            async with garbagetruck.connect(self.place.api, token=token("root"), timeout=30) as self.root:
                yield

    async def lease(self, truck, name, ttl=2, **more):
        (self.place.files / name).touch()
        return await truck.acquire(name, ttl=ttl, cleanup=garbagetruck.Cleanup("file", path=name), grace=0, **more)

    def end_of(self, name):
        if not (self.place.files / name).exists():
            return "deleted"
        found = self.node.core.machine.resource("default", name)
        return isinstance(found, Resource) and not found.leases and REFUSED_HOLD in [each.id for each in found.holds]

    async def until_held(self, *names):
        await eventually(lambda: all(map(self.end_of, names)))
        assert "deleted" not in map(self.end_of, names)
        assert "holder_refused" in [each.kind for each in (await self.root.status()).cleanup.held_back]

    async def until_deleted(self, name):
        await eventually(lambda: self.end_of(name) == "deleted")

    async def until_warned(self, words):
        async with asyncio.timeout(30):
            while not any(words in each for each in (await self.root.status()).warnings):  # noqa: ASYNC110 - a poll
                await asyncio.sleep(0.05)


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


ACQUIRE = "lease acquire a --ttl 2s --cleanup file:path=a"
IMPORT = "resource import a.jsonl --ttl 2s"
NAMED = ["lease list --resource a", "lease list --holder {holder}", "lease renew {id}", ACQUIRE, IMPORT]
WAYS = [(token("worker"), line) for line in ("lease list", "lease list -A", *NAMED)] + [("", line) for line in NAMED]


@pytest.mark.parametrize(
    ("content", "line"),
    [pytest.param(*each, marks=[] if each is WAYS[0] else pytest.mark.long) for each in WAYS],
    ids=[f"{'rotated' if content else 'empty'}: {line}" for content, line in WAYS],
)
async def test_i12_refused_renewal_protects_file(site, tmp_path, monkeypatch, content, line):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "token").write_text(content)
    (tmp_path / "a.jsonl").write_text('{"resource": "a", "cleanup": "file:path=a"}')
    async with site.running():
        await site.root.cleanups.pause(reason="a slow start of the command must not decide the test")
        async with garbagetruck.connect(site.place.api, token=token("worker"), timeout=30) as truck:
            lease = await site.lease(truck, "a")
        await site.lease(site.root, "crashed")
        site.grants.write_text(ROOT + ROTATED)
        site.node.core.access.refresh()
        command = line.format(holder=lease.holder, id=lease.id)
        await as_printed(f"garbagetruck {command} --endpoints {site.place.api} --token-file token", 6)
        await site.root.cleanups.resume()
        await site.until_held("a")
        await site.until_deleted("crashed")


async def test_i12_certificate_expiry_protects_holders_file(site):
    now = dt.datetime.now(dt.UTC)
    issuing.renew(site.tls, "api-localhost", now=now, days=30)
    async with site.running():
        await site.lease(site.root, "gave-up", renewed=True)
        back = await site.lease(site.root, "came-back", ttl=60, renewed=True)
        access = site.node.core.access
        wall_ms, access.wall_ms = access.wall_ms, lambda: wall_ms() + 60 * 86_400_000
        await site.until_warned("cluster time stands still")
        assert not (await site.root.status()).healthy
        await eventually(lambda: site.node.core.clock.time_since_last_probe_ms() > site.node.settings.clock.step_ms)
        issuing.renew(site.tls, "api-localhost", now=now, days=90)
        await site.until_held("gave-up")
        await site.root.renew(back, ttl=1)
        await site.until_deleted("came-back")


@pytest.mark.parametrize("how", ["running", "stopped", "replaced while stopped"])
@pytest.mark.long
async def test_i12_removed_authority_protects_clients_files(site, tmp_path, how):
    authorities, other = site.tls / "api-ca.pem", tmp_path / "other"
    issuing.ensure_loopback_certificates(other)
    old, new = authorities.read_bytes(), (other / "api-ca.pem").read_bytes()
    (tmp_path / "old.pem").write_bytes(old)
    authorities.write_bytes(old if how == "replaced while stopped" else old + new)
    site.grants.write_text(ROOT + CERTIFIED)
    tls = garbagetruck.Tls(tmp_path / "old.pem", site.tls / "client-worker.pem", site.tls / "client-worker.key")

    async def check():
        await site.until_warned("client CA was removed")
        await site.until_held("a")
        await site.until_deleted("by-token")

    async with site.running():
        async with garbagetruck.connect(site.ports["api_certificates"], tls=tls, timeout=30) as truck:
            await site.lease(truck, "a", ttl=4)
        await site.lease(site.root, "by-token", ttl=4)
        if how == "running":
            authorities.write_bytes(new)
            await check()
            return
    authorities.write_bytes(new)
    if how == "replaced while stopped":
        (site.node.settings.node.data_dir / "client-authority.pem").unlink()
    async with site.running():
        await check()
