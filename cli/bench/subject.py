"""The cluster under measurement: calls to it, its processes if it is a throw-away one, and what they consume.

Calls use the generated gRPC stubs, because the retries of `garbagetruck.client` would hide failures as latency. The
figures still include what gRPC costs a Python client.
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
from pathlib import Path

import grpc.aio

from garbagetruck.base import children
from garbagetruck.base.batching import batched
from garbagetruck.base.units import KIB
from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.lifetime import PR_SET_PDEATHSIG
from garbagetruck.cli.bench.load import BenchError, Span, waiting
from garbagetruck.cli.bench.minio import Minio
from garbagetruck.client.connection.endpoints import CHANNEL_OPTIONS, Stubs
from garbagetruck.cluster.access.grants import new_token, proof_line
from garbagetruck.cluster.local.ports import free_base_port
from garbagetruck.v1 import cleanup_spec_pb2, cluster_pb2, header_pb2, lease_pb2, namespace_pb2


def resident_mib(pid: int, *, peak: bool = False) -> float | None:
    """Return a process's current or peak memory. None if the process or /proc is missing. psutil knows no peak."""
    with contextlib.suppress(OSError):
        status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8", errors="replace")
        if found := re.search(rf"^{'VmHWM' if peak else 'VmRSS'}:\s*(\d+)", status, re.MULTILINE):
            return round(int(found[1]) / KIB, 1)
    return None


def processor_s(pids: Iterable[int], *, since_s: float | None = None) -> float:
    """Return the user and system time of the processes that still exist, less `since_s`."""
    times = (each for pid in pids for each in proc.read(pid, "cpu_times").values())
    return round(float(sum(each.user + each.system for each in times)) - (since_s or 0), 2)


def with_descendants(pid: int) -> list[int]:
    return [pid, *proc.children(pid, recursive=True)]


# -- A throw-away cluster ----------------------------------------------------------------------------------------------

ENDS_WITH_PARENT = (
    f"import ctypes, sys; sys.platform == 'linux' and ctypes.CDLL(None).prctl({PR_SET_PDEATHSIG}, {signal.SIGTERM:d})\n"
)
"""Begins a program that stops when this process is gone, even by `kill -9`. It needs nothing of any one version."""
MAIN = "from garbagetruck.cli.main import main; main()"
GARBAGETRUCK = (*children.python(), "-c", ENDS_WITH_PARENT + MAIN)
"""The command itself, whatever PATH says."""
FILES_ONLY = "[handlers.file]\ndirectories = false\n"
"""The default of a node, which `up` changes."""
GRANT = '[bench]\nrole = "admin"\nnamespaces = ["bench"]\ncleanups = ["file:/"]\n'
NODES = 3
STOP_TIMEOUT_S = 60.0
POLL_S = 0.02


@dataclass(slots=True)
class LocalNode:
    """One node, as `cluster.json` names it, and its present process."""

    api: str
    data_dir: Path
    config: Path
    log: Path
    pid: int
    process: subprocess.Popen[bytes] | None = None
    """Set once `Throwaway.serve` has restarted it."""


@dataclass(eq=False)
class Throwaway:
    """A cluster of three, run by `garbagetruck up` for one measurement. Its methods block.

    It signals only processes that it started or that its own `cluster.json` names. Call `start` once. `stop` removes
    all processes and the folder, and is safe at any time, also twice. If this process is killed first, the nodes end by
    themselves and the temporary folder stays.
    """

    storage: str = "directory"
    """That of `up`. With `postgres` it runs a server of its own."""
    closed: bool = False
    """With TLS and grants."""
    handlers: str = ""
    """The TOML of further handlers."""
    with_minio: bool = False
    """It also runs a MinIO, and has a handler for it."""
    python: str = sys.executable
    """It runs the nodes, with its own version of them."""

    def __post_init__(self) -> None:
        self.token = new_token() if self.closed else ""
        self.minio: Minio | None = None
        self.nodes: dict[str, LocalNode] = {}
        self._folder: Path | None = None
        self._up: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Return when every node serves. Raises `BenchError`, `NoFreePorts`."""
        self._folder = Path(tempfile.mkdtemp(prefix="garbagetruck-bench-"))
        if self.storage == "postgres":
            self._folder.chmod(0o711)  # the server may run under another account
        handlers = FILES_ONLY + self.handlers
        if self.with_minio:
            self.minio = Minio(self._folder / "minio")
            self.minio.start()
            handlers += self.minio.handlers
        log = self._folder / "up.log"
        data_dir = self._folder / "cluster"
        flags = ["--data-dir", data_dir, "--base-port", str(free_base_port(NODES)), "--storage", self.storage]
        if self.token:
            (self._folder / "grants.toml").write_text(GRANT + proof_line(self.token), encoding="ascii")
            flags += ["--tls", "--grants", self._folder / "grants.toml"]
        (self._folder / "handlers.toml").write_text(handlers, encoding="utf-8")
        flags += ["--handlers", self._folder / "handlers.toml"]
        self._up = _spawn(self.python, MAIN, ["up", *flags], log, piped=True)
        _until_ready(self._up, log)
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

    def writing_snapshots(self) -> set[str]:
        """Return the ids of the nodes that are writing a snapshot now."""
        return {node_id for node_id, node in self.nodes.items() if any(node.data_dir.glob("raft/snapshots/*.tmp"))}

    @property
    def files(self) -> Path:
        """The root of its handler, `file`. Once it was started."""
        assert self._folder is not None, "it was started"
        return self._folder / "cluster" / "files"

    def kill(self, node_id: str) -> None:
        """End a node as `kill -9` does."""
        os.kill(self.nodes[node_id].pid, signal.SIGKILL)

    def serve(self, node_id: str, *flags: str) -> None:
        """Start a node again that was killed, with `garbagetruck serve --config`."""
        node = self.nodes[node_id]
        if node.process is not None:
            node.process.wait(STOP_TIMEOUT_S)
        node.process = _spawn(self.python, MAIN, ["serve", "--config", node.config, *flags], node.log)
        node.pid = node.process.pid

    def require_running(self) -> None:
        """Raise `BenchError` with the last log line of a node that `serve` started, and that has ended."""
        for node in self.nodes.values():
            if node.process is not None and node.process.poll() is not None:
                raise BenchError(node.log.read_text(encoding="utf-8", errors="replace").strip().rpartition("\n")[2])

    def join(self, node_id: str, *, incarnation: int) -> None:
        """Start a killed node with an empty folder, as a new member of a restored cluster."""
        node = self.nodes[node_id]
        shutil.rmtree(node.data_dir)
        config = node.config.read_text(encoding="utf-8")
        node.config.write_text(config.replace("[cluster]", f"[cluster]\nincarnation = {incarnation}"), encoding="utf-8")
        self.serve(node_id, "--join")

    def restore(self, node_id: str, source: str = "") -> tuple[int, float, float]:
        """Restore the killed cluster onto one node, by default from PostgreSQL.

        Return nanoseconds, processor time and peak MiB.
        """
        node = self.nodes[node_id]
        config = node.config.read_text(encoding="utf-8")
        folder = node.data_dir.with_name("restored")
        source = source or tomllib.loads(config)["storage"]["dsn"]
        flags = ["--from", source, "--data-dir", folder, "--config", node.config]
        log = node.log.with_suffix(".restore")
        began_ns = time.perf_counter_ns()
        peak_mib = 0.0
        process = _spawn(self.python, MAIN, ["snapshot", "restore", *flags, "--yes"], log)
        while not (ended := os.wait4(process.pid, os.WNOHANG))[0]:  # wait4 gives this process's own usage
            # Keep the last reading: the first ones still show the parent's memory.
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
                    _end(node.process)
            if self._up is not None:
                _end(self._up)
                if self._up.stdout is not None:
                    self._up.stdout.close()
            for node in self.nodes.values():  # if `up` had to be killed, its nodes are still running
                if str(node.config) in proc.read(node.pid, "cmdline").get("cmdline", ()):
                    with contextlib.suppress(OSError):
                        os.kill(node.pid, signal.SIGKILL)
        finally:
            if self.minio is not None:
                self.minio.stop()
            if self._folder is not None:
                shutil.rmtree(self._folder, ignore_errors=True)


@contextlib.contextmanager
def running(python: str, program: str, arguments: Sequence[object], log: Path) -> Iterator[tuple[int, str]]:
    """Run the text of a program while the block lasts. Yield its pid, and what it has printed after `ready`."""
    with _spawn(python, program, arguments, log, piped=True) as process:
        try:
            yield process.pid, _until_ready(process, log)
        finally:
            _end(process)


def _spawn(
    python: str, program: str, arguments: Sequence[object], log: Path, *, piped: bool = False
) -> subprocess.Popen[bytes]:
    # Measurements are comparable only with default settings.
    variables = {name: value for name, value in os.environ.items() if not name.startswith("GARBAGETRUCK_")}
    interpreter = children.python() if python == sys.executable else (python,)
    with log.open("ab") as output:
        return subprocess.Popen(  # noqa: S603  # our own program, with our own arguments
            [*interpreter, "-c", ENDS_WITH_PARENT + program, *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE if piped else output,
            stderr=output,
            cwd="/",  # in a checkout, any Python would import that checkout's version
            start_new_session=True,  # Ctrl-C must not reach it: it is ended after the load has ended
            env=variables | {"AWS_EC2_METADATA_DISABLED": "true"},
        )


def _until_ready(process: subprocess.Popen[bytes], log: Path) -> str:
    """Return the rest of the line `ready`. Raises `BenchError` with the log of a process that ends instead."""
    assert process.stdout is not None
    if not (line := os.fsdecode(process.stdout.readline())).startswith("ready"):
        process.wait(STOP_TIMEOUT_S)
        raise BenchError(log.read_text(encoding="utf-8", errors="replace").strip())
    return line.removeprefix("ready").strip()


def _end(process: subprocess.Popen[bytes]) -> None:
    """SIGTERM, then SIGKILL after a bound. A process that has ended gets neither."""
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
"""Long enough that nothing ends by itself while it is measured."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Subject:
    """A cluster and what a scenario needs to know of it."""

    nodes: Mapping[str, Stubs]
    """By node id, those that were given as endpoints."""
    leader_id: str
    holder: str
    """The unique holder of all leases of this run."""
    throwaway: Throwaway | None
    """None for a cluster given by --endpoints."""
    numbers: Iterator[int] = field(default_factory=itertools.count)

    @property
    def processes(self) -> Throwaway:
        assert self.throwaway is not None, "the command refuses such scenarios with --endpoints"
        return self.throwaway

    @property
    def leader(self) -> Stubs:
        return self.nodes[self.leader_id]

    @property
    def follower(self) -> Stubs:
        """One and the same follower each time. Raises `BenchError`."""
        for node_id, stubs in sorted(self.nodes.items()):
            if node_id != self.leader_id:
                return stubs
        raise BenchError("no endpoint of a follower was given")

    def processor_s(self) -> float | None:
        """Processor time of all nodes so far; None unless the cluster is a throw-away one."""
        if self.throwaway is None:
            return None
        return processor_s(node.pid for node in self.throwaway.nodes.values())

    def acquire_request(self) -> lease_pb2.AcquireRequest:
        """Build the request for a lease on a new resource."""
        name = f"{self.holder}/{next(self.numbers)}"
        return lease_pb2.AcquireRequest(
            namespace=NAMESPACE,
            request_id=name,
            resource=name,
            holder=self.holder,
            ttl_ms=LEASE_TTL_MS,
            cleanup=self._cleanup(name),
        )

    async def acquire(self, node: Stubs | None = None) -> None:
        await (node or self.leader).lease.Acquire(self.acquire_request(), timeout=CALL_TIMEOUT_S)

    async def status(self) -> cluster_pb2.ClusterStatus:
        return (await self.leader.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=SETUP_TIMEOUT_S)).status

    async def leader_now(self) -> str:
        """Return the current leader's id; empty if none is known."""
        return (await self.status()).leader_id

    async def make_namespace(self, name: str, cleanup: namespace_pb2.CleanupSettings | None = None) -> None:
        """With every other setting at its default."""
        request = namespace_pb2.NamespaceServiceSetRequest(namespace=name, request_id=new_id(), cleanup=cleanup)
        await self.leader.namespace.Set(request, timeout=SETUP_TIMEOUT_S)

    async def shorten(self, namespace: str, lease_ids: Sequence[str], ttl_ms: int) -> None:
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

        def item(number: int) -> lease_pb2.AcquireItem:
            made = self._item(f"{self.holder}/{group}/{number}", handler)
            if holders:
                made.holder = f"{self.holder}-{number % holders}"
            if sessions:
                made.session_id = sessions[number % len(sessions)]
                made.ttl_ms = 0
            return made

        return await self.acquire_items(namespace, map(item, range(count)))

    async def acquire_batch(self, count: int) -> None:
        await self.acquire_items(NAMESPACE, [self._item(f"{self.holder}/{next(self.numbers)}") for _ in range(count)])

    def _item(self, name: str, handler: str = "file") -> lease_pb2.AcquireItem:
        return lease_pb2.AcquireItem(
            resource=name, holder=self.holder, ttl_ms=LEASE_TTL_MS, cleanup=self._cleanup(name, handler)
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

    async def acquire_cleanups(
        self, namespace: str, handler: str, parameters: Mapping[str, dict[str, str]]
    ) -> list[str]:
        """Lease each resource with a cleanup that has its parameters."""
        item = partial(lease_pb2.AcquireItem, holder=self.holder, ttl_ms=LEASE_TTL_MS)
        cleanup = partial(cleanup_spec_pb2.CleanupSpec, handler=handler)
        items = (item(resource=name, cleanup=cleanup(parameters=each)) for name, each in parameters.items())
        return await self.acquire_items(namespace, items)

    async def copy_snapshot(self, node_id: str) -> tuple[Span, int]:
        """Repeat one request until the snapshot is durable, as `snapshot create` does. Return its span and bytes."""
        request = cluster_pb2.CreateSnapshotRequest(request_id=new_id())
        began_ns = time.perf_counter_ns()
        async with waiting(LONG_WAIT_S_MAX, lambda: "a snapshot to be copied"):
            while True:
                try:
                    answer = await self.nodes[node_id].cluster.CreateSnapshot(request, timeout=CALL_TIMEOUT_S)
                    return (began_ns, time.perf_counter_ns()), answer.snapshot.size_bytes
                except grpc.aio.AioRpcError as failure:
                    if failure.code() not in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}:
                        raise
                await asyncio.sleep(POLL_S)

    def _cleanup(self, name: str, handler: str = "file") -> cleanup_spec_pb2.CleanupSpec | None:
        """Only a throw-away cluster gets cleanups: a benchmark must not be able to delete real data."""
        if self.throwaway is None:
            return None
        return cleanup_spec_pb2.CleanupSpec(handler=handler, parameters={"path": name})


def new_id() -> str:
    return secrets.token_hex(16)


async def until_usage(
    nodes: list[Stubs],
    namespace: str,
    counter: str,
    wanted: int,
    *,
    poll_s: float = POLL_S,
    wait_s: float = LONG_WAIT_S_MAX,
) -> int:
    """Wait until a counter of the namespace's usage has this value on every node, and return the time."""

    async def poll(node: Stubs) -> None:
        async with waiting(wait_s, lambda: f"{namespace} to have {wanted} {counter}"):
            while getattr((await read_locally(node, namespace)).usage, counter) != wanted:  # noqa: ASYNC110
                await asyncio.sleep(poll_s)

    await asyncio.gather(*map(poll, nodes))
    return time.perf_counter_ns()


async def read_locally(node: Stubs, namespace: str) -> namespace_pb2.Namespace:
    stale = header_pb2.READ_CONSISTENCY_STALE
    request = namespace_pb2.NamespaceServiceGetRequest(namespace=namespace, consistency=stale)
    return (await node.namespace.Get(request, timeout=CALL_TIMEOUT_S)).namespace


async def _stubs(stack: contextlib.AsyncExitStack, endpoint: str, throwaway: Throwaway | None) -> Stubs:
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
    """Find the leader and create the namespace. On a user's cluster, release the run's leases at the end."""
    async with contextlib.AsyncExitStack() as stack:
        nodes = {}
        leader_id = ""
        for endpoint in endpoints:
            node = await _stubs(stack, endpoint, throwaway)
            try:
                answer = await node.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=SETUP_TIMEOUT_S)
            except grpc.aio.AioRpcError as failure:
                raise BenchError(f"{endpoint} does not answer: {failure.details()}") from failure
            nodes[answer.header.node_id] = node
            leader_id = answer.status.leader_id or leader_id
        if leader_id not in nodes:
            raise BenchError(
                f"the leader ({leader_id or 'none is known'}) is not among the endpoints: give all of them"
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
async def second_cluster(first: Subject) -> AsyncIterator[Subject]:
    """Another throw-away cluster like the first, for a scenario that compares two."""
    processes = replace(first.processes, closed=False)
    try:
        processes.start()  # on this thread, because its processes end with the thread that started them
        async with connect([node.api for node in processes.nodes.values()], processes) as subject:
            yield subject
    finally:
        processes.stop()
