"""`lease exec` as real processes, behind a wire that can drop everything, as a cut network does (I18)."""

import asyncio
import signal
import subprocess
import time
from contextlib import AsyncExitStack

import pytest

import garbagetruck
from garbagetruck.chaos.processes.proxy import Direction, Wire
from garbagetruck.client import Brake, CleanupSettings
from tests.cluster_fixtures.command_line import GARBAGETRUCK, environment
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import eventually

long = pytest.mark.long
SCRIPT = 'touch "$0"; echo $GARBAGETRUCK_LEASE_ID; read line; test -e "$0"'


class Host:
    """A machine that reaches the cluster only through its wire."""

    def __init__(self, cluster, operator, wire, stack):
        self.cluster, self.operator, self.wire, self._stack = cluster, operator, wire, stack

    async def start(self, name, *flags, ttl="1s"):
        """Return the process, its file, and the id of its lease."""
        file = self.cluster.files / name
        line = f"lease exec {name} --ttl {ttl} --cleanup file:path={name} --holder {name}"
        command = ("--", "sh", "-c", SCRIPT, file)
        process = await asyncio.create_subprocess_exec(
            *GARBAGETRUCK,
            *line.split(),
            *flags,
            *command,
            env=environment(self.cluster) | {"GARBAGETRUCK_ENDPOINTS": self.wire.address},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        self._stack.push_async_callback(_kill, process)
        return process, file, (await process.stdout.readline()).decode().strip()

    async def cut_beyond(self, name):
        """Cut the wire, and outlast the TTL."""
        self.wire.block(*Direction)
        await self.outlast(name)

    async def outlast(self, name):
        """Wait until a file has been deleted whose lease of two TTLs began now."""
        (witness := self.cluster.files / f"{name}.witness").touch()
        await self.operator.acquire(witness.name, ttl=2, cleanup=garbagetruck.Cleanup("file", path=witness.name))
        await eventually(lambda: not witness.exists())

    async def leases(self, name):
        return [each async for each in self.operator.list_leases(resource=name)]


async def _kill(process):
    if process.returncode is None:
        process.kill()
    await process.communicate()


async def finish(process):
    """Let the command end. Returns the exit code and standard error."""
    _, told = await process.communicate(b"\n")
    return process.returncode, told.decode()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("cut") / "c", nodes=1) as local:
        with garbagetruck.connect_sync(local.endpoints, timeout=30) as operator:
            operator.namespaces.set("default", cleanup=CleanupSettings(grace_ms_min=0), brake=Brake(enabled=False))
        yield local


@pytest.fixture
async def host(cluster):
    name, _, port = cluster.endpoints.rpartition(":")
    wire = Wire((name, int(port)))
    await wire.open("127.0.0.1", 0)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(wire.close)
        operator = await stack.enter_async_context(garbagetruck.connect(cluster.endpoints, timeout=30))
        yield Host(cluster, operator, wire, stack)


async def test_i18_cut_off_command_keeps_its_file(host):
    process, file, _ = await host.start("cut")
    await host.cut_beyond("cut")
    assert file.exists()
    host.wire.unblock()
    assert (await finish(process))[0] == 0
    await eventually(lambda: not file.exists())


@long
async def test_i21_suspended_wrapper_costs_neither_the_command_nor_its_result(host):
    process, file, _ = await host.start("frozen", "--keep-resource", "--resume")
    process.send_signal(signal.SIGSTOP)
    await host.outlast("frozen")
    process.send_signal(signal.SIGCONT)
    assert (await finish(process))[0] == 0
    assert (await host.operator.resources.explain("frozen")).kept
    assert file.exists()


@long
async def test_i14_keep_during_a_cut_waits_for_its_end(host):
    process, file, _ = await host.start("kept", "--keep-resource")
    await host.cut_beyond("kept")
    process.stdin.write(b"\n")
    host.wire.cut()
    host.wire.unblock()
    assert await process.wait() == 0
    assert (await host.operator.resources.explain("kept")).kept
    assert file.exists()
    assert not any(each.session_id for each in await host.leases("kept"))


@long
@pytest.mark.parametrize("ttl", ["1s", "5s"])
async def test_i4_killed_command_is_not_waited_for(host, ttl):
    process, file, _ = await host.start(f"killed-{ttl}", ttl=ttl)
    process.kill()
    await eventually(lambda: not file.exists())


@long
async def test_i4_signal_releases_the_lease(host):
    process, file, _ = await host.start("ended", ttl="4h")
    assert len(await host.leases("ended")) == 1
    process.terminate()
    assert await process.wait() == 128 + signal.SIGTERM
    assert await process.stderr.read() == b""
    await eventually(lambda: not file.exists())


@long
async def test_i15_release_ends_the_command_despite_a_long_ttl(host):
    process, _, lease_id = await host.start("released", ttl="4h")
    await host.operator.release(lease_id)
    assert await process.wait() == 5


@long
async def test_exit_during_a_cut_waits_for_one_timeout(host):
    process, _, _ = await host.start("late", "--timeout", "10s", ttl="1m")
    host.wire.block(*Direction)
    began_s = time.monotonic()
    code, told = await finish(process)
    assert time.monotonic() - began_s < 17
    assert (code, told.count("could not be released")) == (0, 1), told
