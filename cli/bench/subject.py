"""The cluster that is being benchmarked: calls to it, its processes if it is temporary, and their CPU and memory use.

Calls use the generated gRPC stubs, because the retries of `garbagetruck.client` would turn failures into latency. The
results still include gRPC's overhead in a Python client.
"""

import asyncio
import contextlib
import itertools
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import batched
from pathlib import Path

import grpc.aio

from garbagetruck.base import children
from garbagetruck.base.units import KIB
from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.lifetime import PR_SET_PDEATHSIG
from garbagetruck.cli.bench.load import BenchError, Span, fail_after
from garbagetruck.cli.bench.minio import Minio
from garbagetruck.client.connection.endpoints import CHANNEL_OPTIONS, Stubs
from garbagetruck.cluster.access.grants import format_proof_line, new_token
from garbagetruck.cluster.local.ports import free_base_port
from garbagetruck.v1 import cleanup_spec_pb2, cluster_pb2, header_pb2, lease_pb2, namespace_pb2


def resident_mib(pid: int, *, peak: bool = False) -> float | None:
    """Return a process's current or peak resident memory in MiB, or None if the process or /proc does not exist.

    This reads /proc directly, because psutil does not report the peak.
    """
    with contextlib.suppress(OSError):
        status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8", errors="replace")
        key = "VmHWM" if peak else "VmRSS"
        if found := re.search(rf"^{key}:\s*(\d+)", status, re.MULTILINE):
            return round(int(found[1]) / KIB, 1)
    return None


def cpu_time_s(pids: Iterable[int], *, since_s: float | None = None) -> float:
    """Return the total CPU time (user and system) of those processes that still exist, minus `since_s`."""
    times = (each for pid in pids for each in proc.read_attributes(pid, "cpu_times").values())
    return round(float(sum(each.user + each.system for each in times)) - (since_s or 0), 2)


def list_pid_and_descendants(pid: int) -> list[int]:
    return [pid, *proc.children(pid, recursive=True)]


# -- A throw-away cluster ----------------------------------------------------------------------------------------------

ENDS_WITH_PARENT = (
    f"import ctypes, sys; sys.platform == 'linux' and ctypes.CDLL(None).prctl({PR_SET_PDEATHSIG}, {signal.SIGTERM:d})\n"
)
"""Python code to prepend to a child's program, so that the child exits when this process dies, even by `kill -9`.

It uses only the standard library, so it works with any version of GarbageTruck.
"""
MAIN = "from garbagetruck.cli.main import main; main()"
GARBAGETRUCK = (*children.python(), "-c", ENDS_WITH_PARENT + MAIN)
"""The command line that runs this installation's `garbagetruck` command, regardless of PATH."""
FILES_ONLY = "[handlers.file]\ndirectories = false\n"
"""Configuration that forbids deleting folders. That is a node's default, but `garbagetruck up` would allow it."""
GRANT = '[bench]\nrole = "admin"\nnamespaces = ["bench"]\ncleanups = ["file:/"]\n'
NODES = 3
STOP_TIMEOUT_S = 60.0
POLL_S = 0.02


@dataclass(slots=True)
class LocalNode:
    """One node of a temporary cluster: its address and paths from `cluster.json`, and its current process."""

    api: str
    data_dir: Path
    config: Path
    log: Path
    pid: int
    process: subprocess.Popen[bytes] | None = None
    """The node's process if `Throwaway.restart_node` has restarted it, and None while `garbagetruck up` runs it."""


@dataclass(eq=False)
class Throwaway:
    """A temporary three-node cluster, which `garbagetruck up` runs for one measurement. All methods block.

    Call `start` once. `stop` ends all processes and removes the folder, and is safe to call at any time, even twice.
    Signals are sent only to processes that this object started, or that its own `cluster.json` names. If the
    benchmark's process is killed before `stop`, the nodes exit by themselves, but the temporary folder remains.
    """

    storage: str = "none"
    """The value of --storage for `garbagetruck up`. With `postgres`, `up` starts its own PostgreSQL server."""
    closed: bool = False
    """True to run the cluster with TLS and access control."""
    handlers: str = ""
    """The TOML configuration of additional handlers."""
    with_folders: bool = False
    """True to let the `file` handler delete folders."""
    with_minio: bool = False
    """True to also start a MinIO server, and configure an `s3` handler for it."""
    python: str = sys.executable
    """The Python interpreter that runs the nodes. It may have another version of GarbageTruck installed."""

    def __post_init__(self) -> None:
        self.token = new_token() if self.closed else ""
        self.minio: Minio | None = None
        self.nodes: dict[str, LocalNode] = {}
        self._folder: Path | None = None
        self._up: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the cluster, and wait until every node is serving. Raises `BenchError` and `NoFreePorts`."""
        self._folder = Path(tempfile.mkdtemp(prefix="garbagetruck-bench-"))
        if self.storage == "postgres":
            self._folder.chmod(0o711)  # the server may run under another account
        handlers = self.handlers if self.with_folders else FILES_ONLY + self.handlers
        if self.with_minio:
            self.minio = Minio(self._folder / "minio")
            self.minio.start()
            handlers += self.minio.handler_toml
        log = self._folder / "up.log"
        data_dir = self._folder / "cluster"
        flags = ["--data-dir", data_dir, "--base-port", str(free_base_port(NODES)), "--storage", self.storage]
        if self.token:
            (self._folder / "grants.toml").write_text(GRANT + format_proof_line(self.token), encoding="ascii")
            flags += ["--tls", "--grants", self._folder / "grants.toml"]
        (self._folder / "handlers.toml").write_text(handlers, encoding="utf-8")
        flags += ["--handlers", self._folder / "handlers.toml"]
        self._up = _spawn_python_process(self.python, MAIN, ["up", *flags], log, piped=True)
        _wait_until_ready(self._up, log)
        for node in json.loads((data_dir / "cluster.json").read_bytes())["nodes"]:
            paths = Path(node["data_dir"]), Path(node["config"]), Path(node["log"])
            self.nodes[node["id"]] = LocalNode(node["api_tls" if self.token else "api"], *paths, node["pid"])

    @property
    def endpoints(self) -> str:
        return ",".join(node.api for node in self.nodes.values())

    def resident_mib_max(self, *, peak: bool = False) -> float:
        largest = max(resident_mib(node.pid, peak=peak) or 0 for node in self.nodes.values())
        if not largest:
            raise BenchError("this machine does not report the memory of processes")
        return largest

    def nodes_writing_snapshots(self) -> set[str]:
        """Return the ids of the nodes that are writing a snapshot now."""
        return {node_id for node_id, node in self.nodes.items() if any(node.data_dir.glob("raft/snapshots/*.tmp"))}

    @property
    def files(self) -> Path:
        """The root folder of the cluster's `file` handler. It is available only after `start`."""
        assert self._folder is not None, "the cluster must be started first"
        return self._folder / "cluster" / "files"

    def kill(self, node_id: str) -> None:
        """Kill a node with SIGKILL."""
        os.kill(self.nodes[node_id].pid, signal.SIGKILL)

    def restart_node(self, node_id: str, *flags: str) -> None:
        """Restart a killed node with `garbagetruck serve --config`."""
        node = self.nodes[node_id]
        if node.process is not None:
            node.process.wait(STOP_TIMEOUT_S)
        node.process = _spawn_python_process(self.python, MAIN, ["serve", "--config", node.config, *flags], node.log)
        node.pid = node.process.pid

    def require_running(self) -> None:
        """Raise `BenchError`, with the node's last log line, if a restarted node has exited."""
        for node in self.nodes.values():
            if node.process is not None and node.process.poll() is not None:
                raise BenchError(node.log.read_text(encoding="utf-8", errors="replace").strip().rpartition("\n")[2])

    def rejoin_node(self, node_id: str, *, incarnation: int) -> None:
        """Start a killed node with an empty folder, as a new member of a restored cluster."""
        node = self.nodes[node_id]
        shutil.rmtree(node.data_dir)
        config = node.config.read_text(encoding="utf-8")
        node.config.write_text(config.replace("[cluster]", f"[cluster]\nincarnation = {incarnation}"), encoding="utf-8")
        self.restart_node(node_id, "--join")

    def restore(self, node_id: str, source: str = "") -> tuple[int, float, float]:
        """Restore the killed cluster onto one node, by default from PostgreSQL.

        Return the restore command's elapsed nanoseconds, its CPU seconds, and its peak memory in MiB.
        """
        node = self.nodes[node_id]
        config = node.config.read_text(encoding="utf-8")
        folder = node.data_dir.with_name("restored")
        source = source or tomllib.loads(config)["storage"]["dsn"]
        flags = ["--from", source, "--data-dir", folder, "--config", node.config]
        log = node.log.with_suffix(".restore")
        began_ns = time.perf_counter_ns()
        peak_mib = 0.0
        process = _spawn_python_process(self.python, MAIN, ["snapshot", "restore", *flags, "--yes"], log)
        while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:  # wait4 also returns the child's CPU time
            # Keep the latest memory reading: just after the fork, /proc may still show the parent's memory.
            peak_mib = resident_mib(process.pid, peak=True) or peak_mib
            time.sleep(POLL_S)
        _, status, used = ended
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            raise BenchError(log.read_text(encoding="utf-8", errors="replace").strip())
        node.config.write_text(config.replace(str(node.data_dir), str(folder)), encoding="utf-8")
        node.data_dir = folder
        return time.perf_counter_ns() - began_ns, round(used.ru_utime + used.ru_stime, 2), peak_mib

    def stop(self) -> None:
        """End every process and remove the folder."""
        try:
            for node in self.nodes.values():
                if node.process is not None:
                    _stop_process(node.process)
            if self._up is not None:
                _stop_process(self._up)
                if self._up.stdout is not None:
                    self._up.stdout.close()
            for node in self.nodes.values():  # if `up` had to be killed, its nodes are still running
                if str(node.config) in proc.read_attributes(node.pid, "cmdline").get("cmdline", ()):
                    with contextlib.suppress(OSError):
                        os.kill(node.pid, signal.SIGKILL)
        finally:
            if self.minio is not None:
                self.minio.stop()
            if self._folder is not None:
                shutil.rmtree(self._folder, ignore_errors=True)


@contextlib.contextmanager
def run_program(python: str, program: str, arguments: Sequence[object], log: Path) -> Iterator[tuple[int, str]]:
    """Run Python source code in a child process during the block. Yield its pid, and what it printed after `ready`."""
    with _spawn_python_process(python, program, arguments, log, piped=True) as process:
        try:
            yield process.pid, _wait_until_ready(process, log)
        finally:
            _stop_process(process)


@contextlib.contextmanager
def run_programs_with_input(
    python: str, program: str, arguments: Sequence[object], log: Path, *, count: int
) -> Iterator[tuple[list[subprocess.Popen[bytes]], str]]:
    """Like `run_program`, for several equal processes. Yield them with pipes for their standard input and output."""
    with contextlib.ExitStack() as stack:
        processes = []
        for _ in range(count):
            process = _spawn_python_process(python, program, arguments, log, piped=True, fed=True)
            processes.append(stack.enter_context(process))
            stack.callback(_stop_process, process)
        announced = [_wait_until_ready(process, log) for process in processes]
        yield processes, announced[0]


def _spawn_python_process(
    python: str, program: str, arguments: Sequence[object], log: Path, *, piped: bool = False, fed: bool = False
) -> subprocess.Popen[bytes]:
    variables = {name: value for name, value in os.environ.items() if _is_inherited(name)}
    interpreter = children.python() if python == sys.executable else (python,)
    with log.open("ab") as output:
        return subprocess.Popen(  # noqa: S603  # our own program, with our own arguments
            [*interpreter, "-c", ENDS_WITH_PARENT + program, *map(str, arguments)],
            stdin=subprocess.PIPE if fed else subprocess.DEVNULL,
            stdout=subprocess.PIPE if piped else output,
            stderr=output,
            cwd="/",  # if it ran inside a checkout, Python would import that checkout's version
            start_new_session=True,  # Ctrl-C must not reach the child, which has to outlive the benchmark's load
            env=variables | {"AWS_EC2_METADATA_DISABLED": "true"},
        )


def _is_inherited(variable: str) -> bool:
    """Return False for our own settings, since figures compare only at the defaults. One is there to be measured."""
    return variable == "GARBAGETRUCK_PREFER_LEADER" or not variable.startswith("GARBAGETRUCK_")


def _wait_until_ready(process: subprocess.Popen[bytes], log: Path) -> str:
    """Wait until the process prints `ready`, and return the rest of that line.

    Otherwise raise `BenchError` with its log.
    """
    assert process.stdout is not None
    line = os.fsdecode(process.stdout.readline())
    if not line.startswith("ready"):
        process.wait(STOP_TIMEOUT_S)
        raise BenchError(log.read_text(encoding="utf-8", errors="replace").strip())
    return line.removeprefix("ready").strip()


def _stop_process(process: subprocess.Popen[bytes]) -> None:
    """Stop a process with SIGTERM, and with SIGKILL if it has not exited after `STOP_TIMEOUT_S`."""
    process.terminate()
    try:
        process.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


# -- Calls to the cluster ----------------------------------------------------------------------------------------------

NAMESPACE = "bench"
CALL_TIMEOUT_S = 10.0
SETUP_TIMEOUT_S = 30.0
LONG_WAIT_S_MAX = 300.0
BATCH_ITEMS_MAX = 1_000
LEASE_TTL_MS = 3_600_000
"""The TTL of the benchmark's leases. It is long enough that none expires during a measurement."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Subject:
    """A connection to the cluster that is being benchmarked, with helpers that the scenarios share."""

    nodes: Mapping[str, Stubs]
    """The gRPC stubs of the nodes that were given as endpoints, by node id."""
    leader_id: str
    holder: str
    """The holder name for this run's leases, which is unique to the run."""
    throwaway: Throwaway | None
    """The temporary cluster's processes, or None for an existing cluster given with --endpoints."""
    numbers: Iterator[int] = field(default_factory=itertools.count)

    @property
    def processes(self) -> Throwaway:
        assert self.throwaway is not None, "this scenario needs a throw-away cluster, and must not run with --endpoints"
        return self.throwaway

    @property
    def leader(self) -> Stubs:
        return self.nodes[self.leader_id]

    @property
    def follower(self) -> Stubs:
        """The stubs of one follower, which is always the same node. Raises `BenchError` if no follower is known."""
        for node_id, stubs in sorted(self.nodes.items()):
            if node_id != self.leader_id:
                return stubs
        raise BenchError("this scenario needs a follower; add a follower's address to --endpoints")

    def cpu_time_s(self) -> float | None:
        """Return the total CPU time of all nodes so far, or None if the cluster was given with --endpoints."""
        if self.throwaway is None:
            return None
        return cpu_time_s(node.pid for node in self.throwaway.nodes.values())

    def build_acquire_request(self) -> lease_pb2.AcquireRequest:
        """Build the request for a lease on a new resource."""
        name = f"{self.holder}/{next(self.numbers)}"
        return lease_pb2.AcquireRequest(
            namespace=NAMESPACE,
            request_id=name,
            resource=name,
            holder=self.holder,
            ttl_ms=LEASE_TTL_MS,
            cleanup=self._build_cleanup_spec(name),
        )

    async def acquire(self, node: Stubs | None = None) -> None:
        await (node or self.leader).lease.Acquire(self.build_acquire_request(), timeout=CALL_TIMEOUT_S)

    async def status(self) -> cluster_pb2.ClusterStatus:
        return (await self.leader.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=SETUP_TIMEOUT_S)).status

    async def fetch_leader_id(self) -> str:
        """Return the current leader's id; empty if none is known."""
        return (await self.status()).leader_id

    async def make_namespace(self, name: str, cleanup: namespace_pb2.CleanupSettings | None = None) -> None:
        """Create or update a namespace, with default settings except for `cleanup`."""
        request = namespace_pb2.NamespaceServiceSetRequest(namespace=name, request_id=new_id(), cleanup=cleanup)
        await self.leader.namespace.Set(request, timeout=SETUP_TIMEOUT_S)

    async def shorten_lease_ttls(self, namespace: str, lease_ids: Sequence[str], ttl_ms: int) -> None:
        request = lease_pb2.BatchRenewRequest(namespace=namespace, lease_ids=lease_ids, ttl_ms=ttl_ms)
        if errors := (await self.leader.lease.BatchRenew(request, timeout=SETUP_TIMEOUT_S)).errors:
            raise BenchError(f"a renewal was refused: {errors[0].status.message}")

    async def acquire_many(
        self,
        count: int,
        *,
        namespace: str = NAMESPACE,
        holders: int = 0,
        sessions: Sequence[str] = (),
        group: str = "",
        handler: str = "file",
    ) -> list[str]:
        """Take leases on new resources in batches, spread over `holders` or `sessions`. Return their ids.

        Resources and their files are named `HOLDER/GROUP/0` and so on. The default group is random.
        """
        await self.make_namespace(namespace)
        group = group or secrets.token_hex(4)

        def build_numbered_acquire_item(number: int) -> lease_pb2.AcquireItem:
            item = self._make_acquire_item(f"{self.holder}/{group}/{number}", handler)
            if holders:
                item.holder = f"{self.holder}-{number % holders}"
            if sessions:
                item.session_id = sessions[number % len(sessions)]
                item.ttl_ms = 0
            return item

        return await self.acquire_items(namespace, map(build_numbered_acquire_item, range(count)))

    async def acquire_batch(self, count: int) -> None:
        await self.acquire_items(
            NAMESPACE, [self._make_acquire_item(f"{self.holder}/{next(self.numbers)}") for _ in range(count)]
        )

    def _make_acquire_item(self, name: str, handler: str = "file") -> lease_pb2.AcquireItem:
        return lease_pb2.AcquireItem(
            resource=name, holder=self.holder, ttl_ms=LEASE_TTL_MS, cleanup=self._build_cleanup_spec(name, handler)
        )

    async def acquire_items(self, namespace: str, items: Iterable[lease_pb2.AcquireItem]) -> list[str]:
        """Take the leases in batches, and return their ids."""
        ids: list[str] = []
        for batch in batched(items, BATCH_ITEMS_MAX):
            request = lease_pb2.BatchAcquireRequest(namespace=namespace, request_id=new_id(), items=batch)
            for result in (await self.leader.lease.BatchAcquire(request, timeout=SETUP_TIMEOUT_S)).results:
                if result.HasField("error"):
                    raise BenchError(f"a lease could not be taken: {result.error.message}")
                ids.append(result.lease.id)
        return ids

    async def acquire_leases_with_cleanups(
        self, namespace: str, handler: str, parameters: Mapping[str, dict[str, str]]
    ) -> list[str]:
        """Acquire leases with cleanups for `handler`.

        `parameters` maps each resource's name to its cleanup's parameters.
        """
        item = partial(lease_pb2.AcquireItem, holder=self.holder, ttl_ms=LEASE_TTL_MS)
        cleanup = partial(cleanup_spec_pb2.CleanupSpec, handler=handler)
        items = (item(resource=name, cleanup=cleanup(parameters=each)) for name, each in parameters.items())
        return await self.acquire_items(namespace, items)

    async def copy_snapshot(self, node_id: str) -> tuple[Span, int]:
        """Have a node create a snapshot, retrying until it is durable, as `snapshot create` does.

        Return the time span that this took, and the snapshot's size in bytes.
        """
        request = cluster_pb2.CreateSnapshotRequest(request_id=new_id())
        began_ns = time.perf_counter_ns()
        async with fail_after(LONG_WAIT_S_MAX, lambda: "a snapshot to be copied"):
            while True:
                try:
                    answer = await self.nodes[node_id].cluster.CreateSnapshot(request, timeout=CALL_TIMEOUT_S)
                    return (began_ns, time.perf_counter_ns()), answer.snapshot.size_bytes
                except grpc.aio.AioRpcError as failure:
                    if failure.code() not in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}:
                        raise
                await asyncio.sleep(POLL_S)

    def _build_cleanup_spec(self, name: str, handler: str = "file") -> cleanup_spec_pb2.CleanupSpec | None:
        """Return the cleanup for a resource, or None on a user's cluster, where nothing must ever be deleted."""
        if self.throwaway is None:
            return None
        return cleanup_spec_pb2.CleanupSpec(handler=handler, parameters={"path": name})


def new_id() -> str:
    return secrets.token_hex(16)


async def wait_for_usage(
    nodes: list[Stubs],
    namespace: str,
    counter: str,
    wanted: int,
    *,
    poll_s: float = POLL_S,
    wait_s: float = LONG_WAIT_S_MAX,
) -> int:
    """Wait until a usage counter of the namespace equals `wanted` on each node.

    Return `time.perf_counter_ns()` then.
    """

    async def poll_node(node: Stubs) -> None:
        async with fail_after(wait_s, lambda: f"{namespace} to have {wanted} {counter}"):
            while getattr((await read_namespace_stale(node, namespace)).usage, counter) != wanted:  # noqa: ASYNC110
                await asyncio.sleep(poll_s)

    await asyncio.gather(*map(poll_node, nodes))
    return time.perf_counter_ns()


async def read_namespace_stale(node: Stubs, namespace: str) -> namespace_pb2.Namespace:
    stale = header_pb2.READ_CONSISTENCY_STALE
    request = namespace_pb2.NamespaceServiceGetRequest(namespace=namespace, consistency=stale)
    return (await node.namespace.Get(request, timeout=CALL_TIMEOUT_S)).namespace


async def _open_stubs(stack: contextlib.AsyncExitStack, endpoint: str, throwaway: Throwaway | None) -> Stubs:
    if throwaway is None or not throwaway.token:
        return Stubs(await stack.enter_async_context(grpc.aio.insecure_channel(endpoint, CHANNEL_OPTIONS)))
    tls = grpc.ssl_channel_credentials((throwaway.files.parent / "tls" / "api-ca.pem").read_bytes())
    stubs = Stubs(await stack.enter_async_context(grpc.aio.secure_channel(endpoint, tls, CHANNEL_OPTIONS)))
    metadata = (("authorization", f"Bearer {throwaway.token}"),)
    for stub in stubs.lease, stubs.session, stubs.cluster, stubs.namespace:
        vars(stub).update({name: partial(method, metadata=metadata) for name, method in vars(stub).items()})
    return stubs


@contextlib.asynccontextmanager
async def connect(endpoints: Sequence[str], throwaway: Throwaway | None) -> AsyncIterator[Subject]:
    """Connect to the nodes, find the leader, and create the benchmark's namespace.

    On a user's cluster, the run's leases are released when the block ends.
    """
    async with contextlib.AsyncExitStack() as stack:
        nodes = {}
        leader_id = ""
        for endpoint in endpoints:
            node = await _open_stubs(stack, endpoint, throwaway)
            try:
                answer = await node.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=SETUP_TIMEOUT_S)
            except grpc.aio.AioRpcError as failure:
                raise BenchError(f"{endpoint} does not answer: {failure.details()}") from failure
            nodes[answer.header.node_id] = node
            leader_id = answer.status.leader_id or leader_id
        if leader_id not in nodes:
            raise BenchError(
                f"the leader ({leader_id or 'none is known'}) is not among the endpoints;"
                " list every node in --endpoints"
            )
        subject = Subject(nodes=nodes, leader_id=leader_id, holder=f"bench-{secrets.token_hex(4)}", throwaway=throwaway)
        await subject.make_namespace(NAMESPACE)
        try:
            yield subject
        finally:
            while throwaway is None:
                request = lease_pb2.BatchReleaseRequest(namespace=NAMESPACE, request_id=new_id(), holder=subject.holder)
                if not (await subject.leader.lease.BatchRelease(request, timeout=SETUP_TIMEOUT_S)).remaining:
                    break


@contextlib.asynccontextmanager
async def start_second_cluster(first: Subject) -> AsyncIterator[Subject]:
    """Start a second temporary cluster with the settings of the first, but without TLS and access control."""
    processes = replace(first.processes, closed=False)
    try:
        # Block rather than use a helper thread: PR_SET_PDEATHSIG kills the nodes when the thread that started them
        # ends.
        processes.start()
        async with connect([node.api for node in processes.nodes.values()], processes) as subject:
            yield subject
    finally:
        processes.stop()
