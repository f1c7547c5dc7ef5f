"""The six steps of docs/security.md on a living cluster, and what must hold once it is closed."""

import asyncio
import re
import tomllib

import aiohttp
import grpc
import pytest
import tomlkit

import garbagetruck
from garbagetruck.cluster.access.grants import token_proof
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.local import LocalCluster
from tests.cluster_fixtures.pages import Reader, blocks
from tests.support.waiting import eventually
from tests.unit.api.callers import BY_ROLE, Caller, check_every_method, file

PAGE = "docs/security.md"


def ports(cluster, host, number):
    return {f"{host}:{7101 + each}": f"127.0.0.1:{cluster.base_port + each + number}" for each in (300, 350)}


async def reconfigure(cluster, folder, settings):
    for number, node in enumerate(cluster.nodes.values(), start=1):
        text, config = settings, tomllib.loads(node.config.read_text())
        for old, new in {"/etc/garbagetruck": str(folder), **ports(cluster, "0.0.0.0", number)}.items():
            text = text.replace(old, new)
        for section, keys in tomllib.loads(text).items():
            config.setdefault(section, {}).update(keys)
        node.config.write_text(tomlkit.dumps(config))
        await cluster.drain(node.id)
        cluster.serve(node.id)
        async with garbagetruck.connect(node.api, token=folder / "ann.token", timeout=60) as truck:
            await truck.resources.get("uploads/old")


async def close(cluster, folder):
    """Follow the page. Returns what a reader saw."""
    certificates, grants, move, wait, enforced = (each.commands for each in blocks(PAGE))
    observe, enforce = re.findall(r"```toml\n(.*?)```", (ROOT / PAGE).read_text(), re.DOTALL)
    reader = Reader(folder, "", {"/srv/files": str(cluster.files), **ports(cluster, "truck.example.org", 1)})
    async with garbagetruck.connect(cluster.endpoints, timeout=60) as old:
        lease = await old.acquire("uploads/old", holder="resizer", ttl=3_600)
        seen = await asyncio.to_thread(reader.run, *certificates, *grants)
        await reconfigure(cluster, folder, observe)
        await old.renew(lease.id)
    seen += await asyncio.to_thread(reader.run, *move, *wait)
    assert re.search(r"would be refused.*Renew", seen)
    await reconfigure(cluster, folder, enforce)
    renew = f"garbagetruck lease renew {lease.id} --token-file resizer.token"
    looks = [f"garbagetruck {each} --token-file ann.token" for each in ("status -o json", "snapshot save saved")]
    seen += await asyncio.to_thread(reader.run, move[0], *enforced, renew, *looks)
    assert 'grant "resizer" may not lease "backups/7"' in seen
    return seen


async def check_node(node):
    """Every right holds here, and a refused renewal leads to a hold. Returns what the node shows."""
    async with grpc.aio.insecure_channel(node.api) as channel, aiohttp.ClientSession() as web:
        admin = Caller(channel, "admin")

        async def has_grants():
            return await admin.reason("WhoAmI") == "OK"

        async def is_held():
            assert await Caller(channel, "unknown").reason("Renew", lease_id=lease.id) != "OK"
            return (await admin("GetResource", resource=node.id)).resource.holds

        await eventually(has_grants)
        lease = await admin.acquire(node.id, holder="h", ttl_ms=1_000, grace_ms=60_000, cleanup=file(node.id))
        await eventually(is_held)
        await check_every_method(channel)
        async with web.get(f"http://{node.http}/metrics") as metrics:
            return f"{await metrics.text()}{await admin('GetStatus')}{await admin('ListEvents', page_size=1_000)}"


@pytest.fixture(params=[1, pytest.param(3, marks=pytest.mark.long)])
def cluster(request, tmp_path):
    with LocalCluster(tmp_path / "cluster", nodes=request.param) as local:
        local.kill_supervisor()
        try:
            yield local
        finally:
            for node in local.nodes.values():
                if node.alive:
                    asyncio.run(local.drain(node.id))


@pytest.mark.timeout(300)
async def test_an_open_cluster_is_closed_in_six_steps_and_keeps_no_secret(cluster, tmp_path):
    seen = await close(cluster, tmp_path)
    (tmp_path / "new.toml").write_text(BY_ROLE)
    (tmp_path / "new.toml").rename(tmp_path / "grants.toml")
    shown = "".join([await check_node(node) for node in cluster.nodes.values()])
    for node in cluster.nodes.values():
        await cluster.drain(node.id)

    kept = [tmp_path / "saved", *(each for each in cluster.folder.rglob("*") if each.is_file())]
    written = shown.encode() + b"".join(each.read_bytes() for each in kept)
    tokens = [each.read_text().strip() for each in tmp_path.glob("*.token")]
    keys = [each.read_text().splitlines()[2] for each in tmp_path.glob("tls/*.key")]
    assert b"call_refused" in written
    assert not [each for each in ("gtk_", *tokens, *keys) if each.encode() in written or each in seen]
    assert not [each for each in tokens if token_proof(each).encode() in written]
