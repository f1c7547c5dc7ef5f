"""A cluster of real processes: started by `up`, watched, hurt, and gone afterwards whatever happened.

Duty: what tests of whole clusters share. Invariant: `stop` leaves no process behind, and says so if the product would
have: only processes that name this test's own folder are ever killed.
It must not know: what a test is about.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import aiohttp
import grpc.aio
import psutil
import tomlkit

from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.v1 import cluster_pb2, cluster_pb2_grpc
from tests.cluster_fixtures.ports import free_base_port
from tests.support.waiting import eventually

PATIENCE_S = 60.0
STOP_TIMEOUT_S = 60.0
CALL_TIMEOUT_S = 20.0
POLL_S = 0.05
KILL_POLL_S = 0.002
NO_PROCESS = 1 << 30
"""In the place of the pid of a node that was never started; above any that there is."""
STEADY_RAFT = {
    "election_timeout_min": "3s",
    "election_timeout_max": "4500ms",
    "leader_fallback": "4500ms",
    "connection_timeout": "10s",
}
"""With the defaults, a stall of half a second deposes the leader. With these, each election takes three seconds."""
STEADY = {f"GARBAGETRUCK_RAFT_{key.upper()}": value for key, value in STEADY_RAFT.items()}

UP = """
import json
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest import mock
from garbagetruck.cluster.local import supervisor
from garbagetruck.cluster.local.layout import UpOptions
from garbagetruck.cluster.local.supervisor import up
if storage := json.loads(sys.argv[4]):
    mock.patch.object(supervisor, "set_up_postgres", lambda *_: nullcontext(storage)).start()
handlers = Path(sys.argv[5]) if sys.argv[5] else None
options = UpOptions(data_dir=Path(sys.argv[1]), base_port=int(sys.argv[2]), nodes=int(sys.argv[3]), handlers=handlers)
sys.exit(up(options, new_cluster_id=sys.argv[6]))
"""
"""It also runs on the code of the last release."""


@dataclass(slots=True)
class Node:
    """One node as `cluster.json` names it, and its present process."""

    id: str
    api: str
    http: str
    data_dir: Path
    config: Path
    log: Path
    pid: int
    process: subprocess.Popen[bytes] | None = None
    """When the test started it by itself."""

    @property
    def alive(self) -> bool:
        """Whether it runs, or is stopped."""
        return not has_exited(self.pid) if self.process is None else self.process.poll() is None


def has_exited(pid: int) -> bool:
    """Whether nothing of a process is left that could write, be it that nobody has waited for it yet."""
    try:
        process = psutil.Process(pid)
        return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
    except psutil.NoSuchProcess:
        return True


def is_stopped(pid: int) -> bool:
    """Whether SIGSTOP has reached every thread of a process."""
    try:
        return all(psutil.Process(each.id).status() == psutil.STATUS_STOPPED for each in psutil.Process(pid).threads())
    except psutil.NoSuchProcess:
        return False


def processes_of(folder: Path) -> list[psutil.Process]:
    """Every other live process whose command line names the folder."""
    return [
        process
        for process in psutil.process_iter(["cmdline"])
        if process.pid != os.getpid() and any(str(folder) in each for each in process.info["cmdline"] or [])
    ]


def lay_out_one_node(folder: Path, handlers: Path | None = None):
    """Write the configuration of a cluster of one node, and return the node's plan. Nothing is started."""
    folder.mkdir(exist_ok=True)
    options = UpOptions(data_dir=folder, nodes=1, base_port=free_base_port(1), handlers=handlers)
    cluster = plan_cluster(options, new_cluster_id="tests")
    write_node_configs(cluster, options)
    return cluster.nodes[0]


@contextmanager
def ready_node(command, log: Path, environment=None, **options) -> Iterator[subprocess.Popen[bytes]]:
    """A node's process from its line `ready` on, which is killed afterwards. It logs to a file, which never blocks."""
    with log.open("wb") as output, subprocess.Popen(command, env=environment, stderr=output, **options) as process:
        try:
            deadline_s = time.monotonic() + PATIENCE_S
            while b'"event": "ready"' not in log.read_bytes():
                assert process.poll() is None, "it ended before it was ready"
                assert time.monotonic() < deadline_s, "it was not ready in time"
                time.sleep(POLL_S)
            yield process
        finally:
            process.kill()
            print(log.read_text(errors="replace"))


class LocalCluster:
    """`with` starts and stops it."""

    def __init__(
        self,
        folder: Path,
        *,
        nodes: int = 3,
        spare: int = 0,
        environ: Mapping[str, str] = frozendict(),
        storage: Path | Mapping[str, str] | None = None,
        handlers: Path | None = None,
        cluster_id: str = "tests",
        steady: bool = True,
    ) -> None:
        """`spare`: how many nodes may be added later. `environ` is added to that of the nodes.
        `storage`: a folder for their copies, or their table `[storage]`. `handlers`: a file with further handlers.
        `steady`: the nodes get the timeouts of `STEADY`. A node that stays alone cannot be deposed, and gets none.
        """
        self._environ = (STEADY if steady and nodes + spare > 1 else {}) | dict(environ)
        self._storage = {"kind": "directory", "folder": str(storage)} if isinstance(storage, Path) else storage
        self._handlers = handlers
        self._cluster_id = cluster_id
        self.folder = folder
        self.size = nodes
        self.base_port = free_base_port(nodes + spare)
        self.nodes: dict[str, Node] = {}
        self._supervisor: subprocess.Popen[str] | None = None

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def files(self) -> Path:
        """Where the `file` handler may clean."""
        return self.folder / "files"

    @property
    def endpoints(self) -> str:
        return ",".join(node.api for node in self.nodes.values())

    # -- processes ----------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Run `up` until it says `ready`; again on the same folder after a `stop`."""
        arguments = (self.folder, self.base_port, self.size, json.dumps(self._storage), self._handlers or "")
        self._supervisor = subprocess.Popen(
            [sys.executable, "-c", UP, *map(str, arguments), self._cluster_id],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=os.environ | self._environ,
        )
        assert self._supervisor.stdout is not None
        line = self._supervisor.stdout.readline()
        if not line.startswith("ready"):
            told = self._end_of_up()
            self._supervisor = None
            raise AssertionError(f"up said {line!r}, then {told}")
        content = json.loads((self.folder / "cluster.json").read_text())
        assert content["supervisor_pid"] == self._supervisor.pid
        self.nodes = {
            each["id"]: Node(
                each["id"],
                each["api"],
                each["http"],
                Path(each["data_dir"]),
                Path(each["config"]),
                Path(each["log"]),
                each["pid"],
            )
            for each in content["nodes"]
        }

    def stop(self) -> None:
        """Stop as a person would, then make sure that nothing is left. Raises when something had to be killed."""
        self.resume_all()
        for node in self.nodes.values():
            if node.process is not None and node.process.poll() is None:
                node.process.send_signal(signal.SIGTERM)
                node.process.wait(STOP_TIMEOUT_S)
        code: int | None = None
        if self._supervisor is not None:
            self._supervisor.send_signal(signal.SIGTERM)
            try:
                code = self._supervisor.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                self._supervisor.kill()
                self._supervisor.wait()
            self._end_of_up()
            self._supervisor = None
        left = self.processes()
        for process in left:
            process.kill()
        psutil.wait_procs(left)
        assert not left, f"processes were left: {left}"
        assert code in (0, None), f"up ended with {code}"

    def processes(self) -> list[psutil.Process]:
        """Every live process whose command line names this cluster's folder."""
        return processes_of(self.folder)

    def signal(self, node_id: str, number: signal.Signals) -> None:
        """Waits for the effect of SIGSTOP, and of SIGKILL: the process has let go of its folder and its ports."""
        pid = self.nodes[node_id].pid
        os.kill(pid, number)
        deadline_s = time.monotonic() + STOP_TIMEOUT_S
        took_effect = {signal.SIGKILL: has_exited, signal.SIGSTOP: is_stopped}.get(number)
        while took_effect and not took_effect(pid):
            assert time.monotonic() < deadline_s, f"{node_id} runs on after {number.name}"
            time.sleep(KILL_POLL_S)

    async def drain(self, node_id: str) -> None:
        """Send SIGTERM, and wait until the process has ended. Its last log line comes earlier."""
        node = self.nodes[node_id]
        self.signal(node_id, signal.SIGTERM)
        await eventually(lambda: not node.alive)
        assert node.process is None or node.process.returncode == 0

    def kill_supervisor(self) -> None:
        """As `kill -9` of `up` does: its nodes live on."""
        assert self._supervisor is not None
        self._supervisor.kill()
        self._supervisor.wait()
        self._end_of_up()
        self._supervisor = None

    def resume_all(self) -> None:
        """Let stopped processes go on, so that they can be ended."""
        for node in self.nodes.values():
            if node.alive:
                with suppress(ProcessLookupError):
                    os.kill(node.pid, signal.SIGCONT)

    def mend(self) -> None:
        """Have every node serve again that was stopped or killed, and wait until they do."""
        self.resume_all()
        for node in self.nodes.values():
            if not node.alive:
                self.serve(node.id)
        asyncio.run(self.until_all_serve())

    def add(self, node_id: str, number: int, *, knowing: Sequence[str]) -> dict[str, str]:
        """Lay out a node that shall join at the addresses of that number; the answer is those. Nothing is started.

        `knowing`: the members that its configuration names beside itself.
        """
        names = {"api": 0, "http": 100, "raft": 200, "peer": 400}
        places = {part: f"127.0.0.1:{self.base_port + offset + number}" for part, offset in names.items()}
        config = tomllib.loads(self.nodes[knowing[0]].config.read_text())
        known: dict[str, dict[str, str]] = {}
        for other in self.nodes.values():
            named = tomllib.loads(other.config.read_text())["cluster"]["members"]
            known |= {each["id"]: each for each in named if each["id"] == other.id}
        config["cluster"]["members"] = [*(known[each] for each in knowing), {"id": node_id, **places}]
        config["node"] = {"id": node_id, "data_dir": str(self.folder / node_id)}
        self._reap(node_id)
        path = self.folder / f"{node_id}.toml"
        path.write_text(tomlkit.dumps(config))
        log = self.folder / f"{node_id}.log"
        self.nodes[node_id] = Node(
            node_id, places["api"], places["http"], self.folder / node_id, path, log, pid=NO_PROCESS
        )
        return places

    def serve(self, node_id: str, *flags: str, under: Sequence[str] = (), **environ: str) -> None:
        """Start a node again that was killed, or another one, as `garbagetruck serve --config` does.

        `environ` is added to its own. `under`: a command that becomes the node, such as `unshare`.
        """
        node = self.nodes[node_id]
        self._reap(node_id)
        with node.log.open("ab") as log:
            node.process = subprocess.Popen(
                [*under, sys.executable, "-m", "garbagetruck.cluster.node", "--config", str(node.config), *flags],
                stdout=log,
                stderr=log,
                env=os.environ | self._environ | environ,
            )
        node.pid = node.process.pid

    def _reap(self, node_id: str) -> None:
        """Wait for the end of what the test started under this name and has ended by now."""
        node = self.nodes.get(node_id)
        if node is not None and node.process is not None:
            node.process.wait(STOP_TIMEOUT_S)

    def log_of(self, node_id: str) -> list[dict[str, object]]:
        """The lines of a node's log, all its processes so far."""
        lines = self.nodes[node_id].log.read_bytes().split(b"\n")[:-1]  # the last may be half written
        return [json.loads(line) for line in lines if line.startswith(b"{")]

    def _end_of_up(self) -> str:
        assert self._supervisor is not None
        try:
            _, told = self._supervisor.communicate(timeout=STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._supervisor.kill()
            _, told = self._supervisor.communicate()
        return told

    # -- what the cluster says ----------------------------------------------------------------------------------

    async def status(self, node_id: str) -> cluster_pb2.ClusterStatus:
        """The cluster as one node sees it."""
        async with grpc.aio.insecure_channel(self.nodes[node_id].api) as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            return (await stub.GetStatus(cluster_pb2.GetStatusRequest(), timeout=CALL_TIMEOUT_S)).status

    async def leader(self, *, not_: str = "", timeout_s: float = 60.0) -> str:
        """Id of the node that says of itself that it leads; `not_` is one that no longer counts."""
        async with asyncio.timeout(timeout_s):
            while True:
                for node_id in self.nodes:
                    with suppress(grpc.aio.AioRpcError):
                        roles = {each.id: each.role for each in (await self.status(node_id)).nodes}
                        if node_id != not_ and roles.get(node_id) == cluster_pb2.NODE_ROLE_LEADER:
                            return node_id
                await asyncio.sleep(POLL_S)

    async def until_status(self, node_id: str, condition: Callable[[cluster_pb2.ClusterStatus], bool]) -> None:
        """Wait until this node's own status meets the condition. Another node may learn the same later."""
        latest = cluster_pb2.ClusterStatus()

        async def holds() -> bool:
            nonlocal latest
            try:
                return condition(latest := await self.status(node_id))
            except grpc.aio.AioRpcError:  # it may be starting
                return False

        try:
            await eventually(holds, period_s=POLL_S)
        except AssertionError as error:
            error.add_note(f"{node_id} warns: {latest.warnings}")
            raise

    async def until_all_serve(self) -> None:
        """Wait until each node has found the cluster healthy."""
        for node_id in self.nodes:
            await self.until_status(node_id, lambda status: len(status.nodes) == self.size and status.healthy)

    async def agreed_index(self, node_id: str) -> int:
        """The last index at which this node's digest matched the leader's; 0 before the first."""
        return int(await self.metric(node_id, "garbagetruck_digest_agreed_index"))

    async def metric(self, node_id: str, name: str) -> float:
        async with aiohttp.ClientSession() as http, http.get(f"http://{self.nodes[node_id].http}/metrics") as answer:
            lines = (await answer.text()).splitlines()
        return next(float(each.split()[1]) for each in lines if each.startswith(name))

    async def digests_by_index(self, *, wanted: int, timeout_s: float = 60.0) -> dict[int, dict[str, bytes]]:
        """What each node's state digest was at each applied index seen, until `wanted` indexes were seen on all."""
        seen: dict[int, dict[str, bytes]] = {}
        deadline_s = time.monotonic() + timeout_s
        while sum(len(digests) == self.size for digests in seen.values()) < wanted:
            assert time.monotonic() < deadline_s, f"no index was seen on all nodes often enough: {seen}"
            status = await self.status(next(iter(self.nodes)))
            for each in status.nodes:
                if each.reachable:
                    seen.setdefault(each.applied_index, {})[each.id] = each.digest
            await asyncio.sleep(POLL_S)
        return seen


@contextmanager
def steady_cluster(folder: Path, **options) -> Iterator[LocalCluster]:
    """Three nodes that each know all members, and whose leader stays on a busy machine."""
    with LocalCluster(folder, **options) as cluster:
        asyncio.run(cluster.until_all_serve())
        yield cluster
