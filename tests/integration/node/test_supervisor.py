"""The supervisor against processes that only pretend to be nodes: started, announced, watched, stopped."""

import asyncio
import io
import json
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from garbagetruck.cluster.local import supervisor
from garbagetruck.cluster.local.layout import LocalCluster, LocalNode, UpOptions, plan_cluster, write_node_configs
from garbagetruck.cluster.local.supervisor import Supervisor, up
from garbagetruck.cluster.members.identity import DataFolder
from tests.cluster_fixtures.ports import free_base_port

PRETENDER = """
import http.server, signal, sys, tomllib
settings = tomllib.load(open(sys.argv[1], "rb"))
own = next(each for each in settings["cluster"]["members"] if each["id"] == settings["node"]["id"])
class Answer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(503 if sys.argv[2] == "slow" else 200); self.end_headers()
        self.wfile.write(b'{"reasons": ["no leader is known"]}')
    def log_message(self, *arguments): pass
if sys.argv[2] == "deaf":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
else:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
if sys.argv[2] == "broken":
    print("the disk is on fire"); sys.exit(3)
host, _, port = own["http"].rpartition(":")
http.server.HTTPServer((host, int(port)), Answer).serve_forever()
"""


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(supervisor, "POLL_S", 0.02)
    monkeypatch.setattr(supervisor, "RESTART_DELAY_S_MIN", 0.05)


class Running:
    """A supervisor at work, and what it said."""

    def __init__(self, cluster: LocalCluster, folder: Path, *, manner: str, restart: bool, ready_s_max: float) -> None:
        self.cluster = cluster
        self.out, self.err = io.StringIO(), io.StringIO()
        program = folder / "pretender.py"
        program.write_text(PRETENDER)

        def command(node: LocalNode) -> Sequence[str]:
            return (sys.executable, "-S", str(program), str(node.config), manner)

        supervising = Supervisor(
            cluster, restart=restart, ready_s_max=ready_s_max, out=self.out, err=self.err, command=command
        )
        self.task = asyncio.get_running_loop().create_task(supervising.run())

    async def until(self, text: str) -> None:
        """Wait until the supervisor has printed this."""
        await self.until_true(lambda: text in self.out.getvalue() + self.err.getvalue())

    async def until_true(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(30):
            while not condition():
                assert not self.task.done(), self.err.getvalue()
                await asyncio.sleep(0.02)

    def pids(self) -> dict[str, int]:
        content = json.loads((self.cluster.folder / "cluster.json").read_text())
        return {node["id"]: node["pid"] for node in content["nodes"]}


def is_alive(pid: int) -> bool:
    with suppress(ProcessLookupError):
        os.kill(pid, 0)
        return True
    return False


def arguments_of(pid: int) -> list[bytes]:
    return Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")


@asynccontextmanager
async def running(
    folder: Path, *, manner: str = "good", restart: bool = False, ready_s_max: float = 60.0
) -> AsyncIterator[Running]:
    options = UpOptions(data_dir=folder, nodes=2, base_port=free_base_port(2))
    cluster = plan_cluster(options, new_cluster_id="c-1")
    write_node_configs(cluster, options)
    run = Running(cluster, folder, manner=manner, restart=restart, ready_s_max=ready_s_max)
    try:
        yield run
    finally:
        if not run.task.done():
            os.kill(os.getpid(), signal.SIGTERM)
            await run.task


async def test_reports_ready_and_stops_on_signal(tmp_path: Path) -> None:
    async with running(tmp_path) as run:
        await run.until("ready")
        assert run.out.getvalue().startswith("ready 2 nodes of cluster c-1; endpoints 127.0.0.1:")
        pids = run.pids()
        assert all(is_alive(pid) for pid in pids.values())
        os.kill(os.getpid(), signal.SIGINT)
        assert await run.task == 0
        assert not any(is_alive(pid) for pid in pids.values())


async def test_killed_node_stays_down_and_is_reported(tmp_path: Path) -> None:
    async with running(tmp_path) as run:
        await run.until("ready")
        pids = run.pids()
        os.kill(pids["n1"], signal.SIGKILL)
        await run.until("was killed by SIGKILL; start it again with: garbagetruck serve --config")
        assert run.pids() == pids
        assert is_alive(pids["n2"])


async def test_with_restart_a_killed_node_is_started_again(tmp_path: Path) -> None:
    async with running(tmp_path, restart=True) as run:
        await run.until("ready")
        before = run.pids()
        os.kill(before["n1"], signal.SIGKILL)
        await run.until("starting it again")
        await run.until_true(lambda: run.pids()["n1"] != before["n1"])
        assert is_alive(run.pids()["n1"])


@pytest.mark.long
async def test_removed_node_is_not_restarted(tmp_path: Path) -> None:
    """Neither when it ends, nor at the next start."""
    async with running(tmp_path, restart=True) as run:
        await run.until("ready")
        pids = run.pids()
        with DataFolder(run.cluster.nodes[0].data_dir) as folder:
            folder.record_removal(folder.open(cluster_id="c-1", node_id="n1", bootstrap_disk_id="d"))
        os.kill(pids["n1"], signal.SIGTERM)
        await run.until("n1 was removed from the cluster; the others go on without it")
        assert is_alive(pids["n2"])
    async with running(tmp_path) as run:
        await run.until("ready")
        assert list(run.pids()) == ["n2"]


async def test_i2_lost_folder_is_not_bootstrapped_again(tmp_path: Path) -> None:
    async with running(tmp_path, restart=True) as run:
        await run.until("ready")
        before = run.pids()
        assert b"--bootstrap" in arguments_of(before["n1"])
        assert not (run.cluster.nodes[0].data_dir / "node.json").exists()
        os.kill(before["n1"], signal.SIGKILL)
        await run.until_true(lambda: run.pids()["n1"] != before["n1"])
        assert b"--bootstrap" not in arguments_of(run.pids()["n1"])


async def test_failed_node_start_exits_with_log_tail(tmp_path: Path) -> None:
    async with running(tmp_path, manner="broken") as run:
        assert await run.task == 1
        assert "ended with exit code 3" in run.err.getvalue()
        assert "the disk is on fire" in run.err.getvalue()
        assert run.out.getvalue() == ""
        assert not (tmp_path / "cluster.json").exists()


async def test_up_reports_waiting_and_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor, "WAITING_REPORT_S", 0.2)
    async with running(tmp_path, manner="slow") as run:
        await run.until("waiting for n1: no leader is known; n2: no leader is known")
    async with running(tmp_path, manner="slow", ready_s_max=0) as run:
        assert await run.task == 1
        assert "not ready after 0 s: n1: " in run.err.getvalue()


async def test_second_signal_kills_remaining_nodes(tmp_path: Path) -> None:
    async with running(tmp_path, manner="deaf") as run:
        await run.until("ready")
        pids = run.pids()
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.sleep(0)
        os.kill(os.getpid(), signal.SIGTERM)
        assert await run.task == 0
        assert not any(is_alive(pid) for pid in pids.values())


def test_up_reports_port_in_use(tmp_path: Path) -> None:
    base = free_base_port(2)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", base + 102))
        taken.listen()
        out, err = io.StringIO(), io.StringIO()
        options = UpOptions(data_dir=tmp_path, nodes=2, base_port=base)
        assert up(options, new_cluster_id="c-1", out=out, err=err) == 1
    assert f"127.0.0.1:{base + 102} (n2's http)" in err.getvalue()
    assert not (tmp_path / "cluster.toml").exists()


def test_up_refuses_unknown_storage(tmp_path: Path) -> None:
    err = io.StringIO()
    assert up(UpOptions(data_dir=tmp_path, storage="tape"), new_cluster_id="c-1", err=err) == 2
    assert "none, folder, postgres" in err.getvalue()


async def test_closing_the_terminal_stops_the_nodes(tmp_path):
    before = signal.signal(signal.SIGHUP, lambda *_: None)  # the tests themselves may run under nohup
    try:
        async with running(tmp_path) as run:
            await run.until("ready")
            os.kill(os.getpid(), signal.SIGHUP)
            assert await run.task == 0
            assert not any(is_alive(pid) for pid in run.pids().values())
    finally:
        signal.signal(signal.SIGHUP, before)
