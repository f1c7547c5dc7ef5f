"""docs/operations/security.md: its trial, its steps on a living cluster, and what must hold once that is closed."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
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
from tests.cluster_fixtures.ports import free_base_port
from tests.support.waiting import eventually
from tests.unit.api.callers import BY_ROLE, Caller, check_every_method, file, token

PAGE = "docs/operations/security.md"


def commands(heading):
    return [each.commands for each in blocks(PAGE) if each.heading == heading]


@pytest.mark.long
def test_trial_enforces_grants_and_cleans(tmp_path):
    (write_grants, up), second_terminal = commands("Try it")
    base = free_base_port(1)
    reader = Reader(tmp_path, "", {"localhost:7401": f"localhost:{base + 301}"})
    reader.run(write_grants)
    variables = os.environ | {"GARBAGETRUCK_UP_BASE_PORT": str(base), "GARBAGETRUCK_UP_NODES": "1"}
    command = [f"{sys.prefix}/bin/garbagetruck", *up.split()[1:]]
    with subprocess.Popen(command, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True) as cluster:
        try:
            assert cluster.stdout.readline().startswith("ready")
            seen = reader.run(*second_terminal)
        finally:
            cluster.terminate()
    assert re.search(r"^(Error: grant .*)…", (ROOT / PAGE).read_text(), re.MULTILINE)[1] in seen
    assert "42.jpg': No such file" in seen


def ports(cluster, host, number):
    return {f"{host}:{7301 + each}": f"127.0.0.1:{cluster.base_port + each + number}" for each in (300, 350)}


async def reconfigure(cluster, folder, settings):
    for number, node in enumerate(cluster.nodes.values(), start=1):
        text, config = settings, tomllib.loads(node.config.read_text())
        for old, new in ports(cluster, "0.0.0.0", number).items():
            text = text.replace(old, new)
        config |= tomllib.loads(text)
        node.config.write_text(tomlkit.dumps(config))
        await cluster.drain(node.id)
        cluster.serve(node.id)
        async with garbagetruck.connect(node.api, token=folder / "ann.token", timeout=60) as truck:
            await truck.resources.get("uploads/old")


async def close(cluster, folder):
    """Follow the page. Returns what a reader saw."""
    make, move, wait = commands("Secure a running cluster")
    (observe,) = re.findall(r"```toml\n(.*?)```", (ROOT / PAGE).read_text(), re.DOTALL)
    reader = Reader(folder, "", {"/srv/uploads": str(cluster.files)})
    for number in (1, 2, 3):
        reader.replace |= ports(cluster, f"n{number}.example.com", min(number, cluster.size))
    async with garbagetruck.connect(cluster.endpoints, timeout=60) as old:
        lease = await old.acquire("uploads/old", holder="resizer", ttl=3_600)
        seen = await asyncio.to_thread(reader.run, *make)
        for name in re.findall(r'"(.*\.(?:pem|key|toml))"', observe):
            shutil.copy(folder / name if name == "grants.toml" else folder / "tls" / name, cluster.folder)
        await reconfigure(cluster, folder, observe)
        await old.renew(lease.id)
    seen += await asyncio.to_thread(reader.run, *move, *wait)
    assert re.search(r"would be refused.*Renew", seen)
    await reconfigure(cluster, folder, re.sub(r"insecure.*", "", observe).replace('"observe"', '"enforce"'))
    renew = f"garbagetruck lease renew {lease.id} --token-file resizer.token"
    refused = f"garbagetruck lease renew {lease.id}  # exits 6"
    looks = [f"garbagetruck {each} --token-file ann.token" for each in ("status -o json", "snapshot save saved")]
    return seen + await asyncio.to_thread(reader.run, *move, refused, renew, *looks)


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
        monitor = {"Authorization": f"Bearer {token('monitor')}"}
        async with web.get(f"http://{node.http}/metrics", headers=monitor, raise_for_status=True) as metrics:
            return f"{await metrics.text()}{await admin('GetStatus')}{await admin('ListEvents', page_size=1_000)}"


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster(tmp_path / "cluster", nodes=1) as local:
        local.kill_supervisor()
        try:
            yield local
        finally:
            for node in local.nodes.values():
                if node.alive:
                    asyncio.run(local.drain(node.id))


@pytest.mark.long
async def test_securing_open_cluster_leaks_no_secret(cluster, tmp_path):
    seen = await close(cluster, tmp_path)
    (tmp_path / "new.toml").write_text(BY_ROLE)
    (tmp_path / "new.toml").rename(cluster.folder / "grants.toml")
    shown = "".join([await check_node(node) for node in cluster.nodes.values()])
    for node in cluster.nodes.values():
        await cluster.drain(node.id)

    kept = [tmp_path / "saved", *(each for each in cluster.folder.rglob("*") if each.is_file())]
    kept = [each for each in kept if each.suffix != ".key"]  # the operator put the API's key there
    written = shown.encode() + b"".join(each.read_bytes() for each in kept)
    tokens = [each.read_text().strip() for each in tmp_path.glob("*.token")]
    keys = [each.read_text().splitlines()[2] for each in tmp_path.glob("tls/*.key")]
    assert b"call_refused" in written
    assert not [each for each in ("gtk_", *tokens, *keys) if each.encode() in written or each in seen]
    assert not [each for each in tokens if token_proof(each).encode() in written]
