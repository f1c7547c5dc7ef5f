"""Programs that were given only the first node keep their things when the cluster grows, and that node freezes."""

import asyncio
import datetime as dt
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import psutil
import pytest
import tomlkit

import garbagetruck
from garbagetruck.client import Brake, CleanupSettings, MemberRole
from garbagetruck.cluster.access.grants import new_token, token_proof
from garbagetruck.cluster.access.issuing import make_api, make_authority, write
from tests.cluster_fixtures.local import NO_PROCESS, LocalCluster, Node
from tests.programs import program
from tests.support.waiting import eventually

TOKEN = new_token()
TTL_S, GRACE_MS = 15, 500
"""The programs' leases outlast an election."""
OFFSETS = {"api": 300, "http": 100, "raft": 200, "peer": 400}
PYTHON = f"""
import sys, garbagetruck
with garbagetruck.temp_dir(ttl={TTL_S}) as work:
    print(work.path, flush=True)
    sys.stdin.read()
"""
NODE = f"""
import {{ once }} from "node:events";
import {{ tempDir }} from "garbagetruck-cluster";
await tempDir({{ ttlMs: {TTL_S * 1_000} }}, async (work) => {{
  console.log(work.path);
  await once(process.stdin.resume(), "end");
}});
"""


def places(cluster, number):
    """A member's `api` is its TLS port."""
    return {part: f"127.0.0.1:{cluster.base_port + offset + number}" for part, offset in OFFSETS.items()}


def lay_out(cluster, number):
    name, folder = f"n{number}", cluster.folder
    plain = f"127.0.0.1:{cluster.base_port + number}"
    members = [{"id": f"n{each}", **places(cluster, each)} for each in range(1, number + 1)]
    config = {
        "node": {"id": name, "data_dir": str(folder / name), "api": plain},
        "cluster": {"id": "growing", "initial_grace_min": "2s", "members": members},
        "api_tls": {"listen": places(cluster, number)["api"], "certificate": "api.pem", "key": "api.key"},
        "access": {"mode": "enforce", "grants": "grants.toml"},
        "handlers": {"file": {"roots": [str(cluster.files)], "default_root": True, "directories": True, "trash": "0s"}},
    }
    (path := folder / f"{name}.toml").write_text(tomlkit.dumps(config))
    cluster.nodes[name] = Node(name, plain, "", folder / name, path, folder / f"{name}.log", NO_PROCESS)


@pytest.fixture
def growing(tmp_path, monkeypatch):
    """One node with TLS and grants, and the files of two more. The variables name only the first."""
    cluster, now = LocalCluster(tmp_path / "cluster"), dt.datetime.now(dt.UTC)
    cluster.files.mkdir(parents=True)
    write(cluster.folder, "ca", authority := make_authority("api", now=now, days=1))
    write(cluster.folder, "api", make_api(authority, ["localhost"], now=now, days=1))
    grant = {"role": "admin", "namespaces": ["*"], "cleanups": ["*"], "proofs": [token_proof(TOKEN)]}
    (cluster.folder / "grants.toml").write_text(tomlkit.dumps({"all": grant}))
    for number in (1, 2, 3):
        lay_out(cluster, number)
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", places(cluster, 1)["api"])
    monkeypatch.setenv("GARBAGETRUCK_TLS_AUTHORITY", str(cluster.folder / "ca.pem"))
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", TOKEN)
    try:
        cluster.serve("n1", "--bootstrap")
        yield cluster
    finally:
        cluster.stop()


@contextmanager
def running(command, folder):
    """A program that prints a path, and uses that until its input ends."""
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def commands(cluster):
    (held := cluster.files / "held").touch()
    truck, ttl = f"{sys.prefix}/bin/garbagetruck", f"--ttl={TTL_S}s"
    run = [truck, "run", ttl, "--", "sh", "-c", 'echo "$TMPDIR"; cat']
    hold = [truck, "lease", "exec", "held", ttl, "--cleanup=file:path=held", "--", "sh", "-c", f"echo {held}; cat"]
    return [sys.executable, "-c", PYTHON], [program("node"), "--input-type=module", "-e", NODE], run, hold


def has_met(program, address):
    first = psutil.Process(program.pid)
    peers = (each.raddr for process in (first, *first.children()) for each in process.net_connections())
    return any(each and address.endswith(f":{each.port}") for each in peers)


async def grow(cluster, truck):
    async def all_vote():
        return all(each.role is MemberRole.VOTER for each in await truck.members())

    for number in (2, 3):
        await truck.add_member(f"n{number}", **places(cluster, number))
        cluster.serve(f"n{number}", "--join")
        await eventually(all_vote, period_s=0.05)


@pytest.mark.long
async def test_i15_things_in_use_outlive_the_only_given_node(growing, node_project):
    with ExitStack() as stack:
        async with garbagetruck.connect(timeout=60) as truck:
            await truck.namespaces.set(brake=Brake(enabled=False), cleanup=CleanupSettings(grace_ms_min=GRACE_MS))
            await truck.cleanups.set_fleet_brake(enabled=False)
            programs = [stack.enter_context(running(each, node_project)) for each in commands(growing)]
            things = [(await asyncio.to_thread(each.stdout.readline)).strip() for each in programs]
            assert all(each.startswith(str(growing.files)) for each in things)
            await grow(growing, truck)
        # That takes up to two seconds, and this growth may be faster.
        await eventually(lambda: all(has_met(each, places(growing, 2)["api"]) for each in programs), period_s=0.1)
        growing.signal("n1", signal.SIGSTOP)  # unlike a kill, this closes no connection

        (control := growing.files / "control").touch()
        async with garbagetruck.connect([places(growing, each)["api"] for each in (2, 3)], timeout=60) as truck:
            cleanup = garbagetruck.Cleanup("file", path="control")
            await truck.acquire("control", holder="all", ttl=TTL_S + 5, cleanup=cleanup)
        await eventually(lambda: not control.exists())
        assert list(filter(os.path.exists, things)) == things

        for each in programs:
            each.stdin.close()
        assert [await asyncio.to_thread(each.wait, 60) for each in programs] == [0] * len(programs)
        await eventually(lambda: not any(map(os.path.exists, things)))
