"""I15 with real processes: whatever happens to the cluster, no file of a running block is deleted.

Each test runs programs of both clients at once, by default and *strict* (`resume=False`).
Two more are killed during the fault.
"""

import asyncio
import datetime as dt
import signal
import socket
import subprocess
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import product

import pytest

import garbagetruck
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.processes.node_proxies import links_between
from garbagetruck.client import Brake, CleanupSettings
from garbagetruck.cluster.access import issuing
from tests.cluster_fixtures.local import STEADY_RAFT, LocalCluster
from tests.cluster_fixtures.ports import free_base_port
from tests.end_to_end.client_drivers import Failed, ProcessDriver
from tests.programs import program
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

TTL_MS = 6_000
HEALTHY_S = 90
BALANCER = """
global
    stats socket {socket} level admin
defaults
    mode tcp
    timeout connect 1s
    timeout client 1h
    timeout server 1h
    option redispatch
listen api
    bind fd@{descriptor}
    balance roundrobin
    option httpchk GET /readyz
    default-server inter 500ms fall 2 rise 1
"""
"""As by default, haproxy leaves the connections of a node open when its check fails."""


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    """Nodes that can be cut off. Their ports are reserved, because they are free while the nodes are away."""
    monkeypatch.setattr("garbagetruck.chaos.processes.cluster.free_base_port", free_base_port)
    async with Cluster(tmp_path / "cluster", settings={"raft": STEADY_RAFT}) as running:
        async with garbagetruck.connect(running.endpoints, timeout=30) as operator:
            # A brake or the silence wait would hide an expiry.
            await operator.namespaces.set(brake=Brake(enabled=False), cleanup=CleanupSettings(silence_wait_ms=0))
            await operator.cleanups.set_fleet_brake(enabled=False)
        yield running


class Balancer:
    def __init__(self, address, socket_path):
        self.address, self._socket_path = address, socket_path

    async def order(self, command):
        reader, writer = await asyncio.open_unix_connection(self._socket_path)
        writer.write(f"{command}\n".encode())
        answer = await reader.read()
        writer.close()
        await writer.wait_closed()
        return answer.decode()

    async def column(self, name):
        """A column of haproxy's statistics, by node."""
        head, *rows = (line.split(",") for line in (await self.order("show stat")).split("\n") if line)
        return {row[1]: row[head.index(name)] for row in rows if row[1] not in ("FRONTEND", "BACKEND")}


@pytest.fixture
async def balancer(cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("lb")  # the path of a Unix socket has to be short
    with socket.create_server(("127.0.0.1", 0)) as listening:
        servers = [
            f"    server {node.id} {node.api} check port {node.places.http.rpartition(':')[2]}\n"
            for node in cluster.nodes.values()
        ]
        text = BALANCER.format(socket=folder / "admin", descriptor=listening.fileno())
        (folder / "haproxy.cfg").write_text(text + "".join(servers))
        command = [program("haproxy"), "-db", "-f", folder / "haproxy.cfg"]
        process = await asyncio.create_subprocess_exec(
            *command, pass_fds=[listening.fileno()], stdin=subprocess.DEVNULL
        )
        try:
            await eventually((folder / "admin").exists)
            yield Balancer(f"127.0.0.1:{listening.getsockname()[1]}", folder / "admin")
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


class Programs:
    """Each one runs a block that keeps its file when it completes. The file has the name of the program."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.survivors, self.victims = {}, {}

    @classmethod
    @asynccontextmanager
    async def running(cls, cluster, command_of, endpoints, **options):
        def start(language):
            return stack.enter_async_context(ProcessDriver.running(*command_of(language)))

        programs = cls(cluster)
        async with AsyncExitStack() as stack:
            for language, mode in product(("python", "node"), ("strict", "default")):
                programs.survivors[f"{language}-{mode}"] = await start(language)
            for language, mode in ("python", "default"), ("node", "strict"):
                programs.victims[f"killed-{language}-{mode}"] = await start(language)
            everybody = programs.survivors | programs.victims
            options |= {"timeoutMs": 30_000}
            await asyncio.gather(*(driver("connect", endpoints, **options) for driver in everybody.values()))
            for name, driver in everybody.items():
                await driver("open", TTL_MS, **({} if name.endswith("default") else {"resume": False}))
                await programs.begin_job(driver, name)
            yield programs

    async def begin_job(self, driver, name):
        """The file is written under its lease, because one from before would be kept at once."""
        await driver.enter(name, cleanup={"handler": "file", "path": name}, keepResource=True)
        self.written(name)

    def written(self, name):
        (self._cluster.files / name).touch()
        return {"handler": "file", "path": name}

    def files(self):
        return {path.name for path in self._cluster.files.glob("[!.]*")}  # without the handler's fences

    async def kill_victims(self):
        for driver in self.victims.values():
            await driver.kill()

    async def shown(self, field):
        return {name for name, driver in self.survivors.items() if (await driver("show", name))[field]}

    async def until_only_survivors_have_files(self, *others):
        """Call it after the fault. The files are counted once a session without heartbeats would have lost them."""
        async with garbagetruck.connect(self._cluster.endpoints, timeout=30) as operator:
            await operator.acquire("timer", ttl=f"{2 * TTL_MS}ms", cleanup=garbagetruck.Cleanup("file", path="timer"))
        self.written("timer")
        await eventually(lambda: not self.files() & {"timer", *self.victims})
        assert self.files() == {*self.survivors, *others}

    async def finish(self):
        """Complete every block, and go on working where it was not lost. Returns the programs that lost theirs."""
        lost = await self.shown("lost")
        assert not any(name.endswith("default") for name in lost)
        for name, driver in self.survivors.items():
            if name in lost:
                with pytest.raises(Failed, match=r"^lost"):
                    await driver.leave(name)
            else:
                await driver.leave(name)
                await driver.job("next", cleanup=self.written("next"))
                await eventually(lambda: "next" not in self.files())
        await eventually(lambda: self.files() == set(self.survivors) - lost)
        return lost


async def test_i15_files_survive_outage_of_two_ttls(cluster, command_of):
    async with Programs.running(cluster, command_of, ",".join(cluster.endpoints)) as programs:
        resuming = {name: driver for name, driver in programs.survivors.items() if name.endswith("default")}
        for name, driver in resuming.items():
            await programs.begin_job(driver, f"meanwhile-{name}")
        await cluster.kill(cluster.ids)
        await programs.kill_victims()
        for name, driver in resuming.items():
            await driver("end", f"meanwhile-{name}", "completed")
        await asyncio.sleep(2 * TTL_MS / 1_000)  # the length of the outage
        in_doubt = await programs.shown("inDoubt")
        for node_id in cluster.ids:
            await cluster.start(node_id)
        await cluster.wait_until_healthy(timeout_s=HEALTHY_S)
        await programs.until_only_survivors_have_files(*(f"meanwhile-{name}" for name in resuming))
        assert in_doubt == set(resuming)
        for name, driver in resuming.items():
            assert await driver("outcome", f"meanwhile-{name}") == "completed"
            assert (await driver.job(f"meanwhile-{name}", existing=True))["kept"]
            (cluster.files / f"meanwhile-{name}").unlink()
        assert await programs.finish() == {"python-strict", "node-strict"}


async def restart_in_turn(cluster, programs):
    term = (await cluster.wait_until_healthy(timeout_s=HEALTHY_S)).term
    for node in cluster.nodes.values():
        node.signal(signal.SIGTERM)
        assert await node.wait_for_exit() == 0
        if node.id == "n2":
            await programs.kill_victims()
        await cluster.start(node.id)
        status = await cluster.wait_until_healthy(timeout_s=HEALTHY_S)
    assert status.term > term


async def test_i15_files_survive_restarts_behind_proxy(cluster, balancer, command_of):
    async with Programs.running(cluster, command_of, balancer.address) as programs:
        connections = sum(map(int, (await balancer.column("stot")).values()))
        await restart_in_turn(cluster, programs)
        await programs.until_only_survivors_have_files()
        await programs.finish()
        assert sum(map(int, (await balancer.column("stot")).values())) >= connections + len(programs.survivors)


async def test_i15_files_survive_pinning_to_isolated_leader(cluster, balancer, command_of):
    pinned = await cluster.leader()
    others = [each for each in cluster.ids if each != pinned]
    for node_id in others:
        await balancer.order(f"set server api/{node_id} state drain")
    async with Programs.running(cluster, command_of, balancer.address) as programs:
        for node_id in others:
            await balancer.order(f"set server api/{node_id} state ready")
        assert [node_id for node_id, count in (await balancer.column("scur")).items() if int(count)] == [pinned]
        await cluster.network.block(links_between([pinned], others))
        await programs.kill_victims()
        await programs.until_only_survivors_have_files()
        await programs.finish()
        assert (await balancer.column("status"))[pinned] == "DOWN"
        assert not (await cluster.status(pinned)).healthy


async def test_i15_files_survive_certificate_expiry(tmp_path, command_of):
    tls, now = tmp_path / "tls", dt.datetime.now(dt.UTC)
    issuing.ensure_loopback_certificates(tls)
    with LocalCluster(tmp_path / "cluster", nodes=1) as cluster:
        address = f"127.0.0.1:{cluster.base_port + 301}"
        settings = {"LISTEN": address, "CERTIFICATE": tls / "api-localhost.pem", "KEY": tls / "api-localhost.key"}
        environ = {f"GARBAGETRUCK_API_TLS_{name}": str(value) for name, value in settings.items()}

        async def restart():
            await cluster.drain("n1")
            cluster.serve("n1", **environ)
            await cluster.until_status("n1", lambda status: status.leader_id)

        cluster.kill_supervisor()
        await restart()
        async with Programs.running(cluster, command_of, address, tls={"authority": tls / "api-ca.pem"}) as programs:
            issuing.renew(tls, "api-localhost", now=now - dt.timedelta(days=2), days=1)
            await restart()  # open connections would outlast the certificate
            await programs.kill_victims()
            held, programs.victims = set(programs.victims), {}  # they look like holders that gave up connecting
            await asyncio.sleep(2 * TTL_MS / 1_000)  # the length of the outage
            assert await programs.shown("inDoubt") == {"python-default", "node-default"}
            issuing.renew(tls, "api-localhost", now=now, days=1)

            async def have_reconnected():
                return not await programs.shown("inDoubt")

            await eventually(have_reconnected)
            await programs.until_only_survivors_have_files(*held)
            for name in held:
                (cluster.files / name).unlink()
            assert await programs.finish() == {"python-strict", "node-strict"}
