"""Runs the benchmark's workloads against a temporary three-node etcd cluster with default settings, for comparison.

An acquire follows etcd's own recipes: grant a lease, and then create a key under it in a transaction.
"""

import asyncio
import contextlib
import itertools
import math
import shutil
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any

import grpc.aio
from google.protobuf import descriptor_pb2, message_factory

from garbagetruck.chaos.processes.lifetime import wrap_command_to_die_with_parent
from garbagetruck.cli.bench import scenarios
from garbagetruck.cli.bench.load import (
    BenchError,
    Row,
    Run,
    Samples,
    Stream,
    fail_after,
    milliseconds,
    run_closed_loop,
    run_in_background,
)
from garbagetruck.cli.bench.subject import CALL_TIMEOUT_S, LEASE_TTL_MS, LONG_WAIT_S_MAX, NODES, cpu_time_s
from garbagetruck.cluster.local.ports import free_base_port

FIELDS: Mapping[str, Mapping[str, tuple[int, str]]] = {
    "Header": {"member": (2, "uint64"), "term": (4, "uint64")},
    "Grant": {"ttl": (1, "int64")},
    "LeaseId": {"id": (1, "int64")},
    "Lease": {"id": (2, "int64"), "ttl": (3, "int64")},
    "Compare": {"target": (2, "int64"), "key": (3, "bytes"), "create_revision": (5, "int64")},
    "Put": {"key": (1, "bytes"), "value": (2, "bytes"), "lease": (3, "int64")},
    "Operation": {"put": (2, "Put")},
    "Txn": {"compare": (1, "Compare"), "success": (2, "Operation")},
    "Done": {"header": (1, "Header"), "succeeded": (2, "bool")},
    "Range": {"key": (1, "bytes"), "range_end": (2, "bytes"), "count_only": (9, "bool")},
    "Count": {"count": (4, "int64")},
    "Empty": {},
    "Status": {"header": (1, "Header"), "version": (2, "string"), "leader": (4, "uint64")},
}
"""The protobuf messages of etcd's API, with the number and type of each field that the benchmark uses."""
METHODS = {
    "Lease/LeaseGrant": ("Grant", "Lease"),
    "Lease/LeaseRevoke": ("LeaseId", "Empty"),
    "KV/Txn": ("Txn", "Done"),
    "KV/Range": ("Range", "Count"),
    "Maintenance/Status": ("Empty", "Status"),
}
COMPARE_CREATION = 1
OPTIONS = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
)
FILL_IN_FLIGHT = 256
FILLED_PER_S_MIN = 1_000
"""The lowest expected number of etcd leases that can be created per second.

The mass-expiry scenario needs all leases to expire together. An etcd lease cannot be shortened later, so the scenario
uses this rate to choose their deadline in advance.
"""
COUNT_INTERVAL_S = 0.5


@cache
def _build_protobuf_classes() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto")
    for name, fields in FIELDS.items():
        message = file.message_type.add(name=name)
        for field, (number, kind) in fields.items():
            if kind in FIELDS:
                message.field.add(name=field, number=number, type="TYPE_MESSAGE", type_name=f".{kind}")
            else:
                message.field.add(name=field, number=number, type=f"TYPE_{kind.upper()}")
    return message_factory.GetMessages([file])


class Etcd:
    """A local etcd cluster of three processes, named "0" to "2", and a gRPC client for each."""

    def __init__(self, program: str, folder: Path) -> None:
        self._program = program
        self._folder = folder
        self._base = free_base_port(NODES)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.channels = [grpc.aio.insecure_channel(f"127.0.0.1:{self._base + 1 + n}", OPTIONS) for n in range(NODES)]
        self.leader = 0
        self.version = ""
        self._numbers = itertools.count()
        self._calls = {
            (position, method): channel.unary_unary(
                f"/etcdserverpb.{method}",
                _build_protobuf_classes()[request].SerializeToString,
                _build_protobuf_classes()[response].FromString,
            )
            for position, channel in enumerate(self.channels)
            for method, (request, response) in METHODS.items()
        }

    def serve(self, name: str) -> None:
        peers = {str(n): f"http://127.0.0.1:{self._base + 101 + n}" for n in range(NODES)}
        clients = f"http://127.0.0.1:{self._base + 1 + int(name)}"
        flags = {
            "name": name,
            "data-dir": self._folder / name,
            "listen-client-urls": clients,
            "advertise-client-urls": clients,
            "listen-peer-urls": peers[name],
            "initial-advertise-peer-urls": peers[name],
            "initial-cluster": ",".join(map("=".join, peers.items())),
        }
        command = [self._program, *(f"--{flag}={value}" for flag, value in flags.items())]
        self.processes[name] = subprocess.Popen(  # noqa: S603 - the program on the user's PATH
            wrap_command_to_die_with_parent(command, {}), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()

    def cpu_time_s(self) -> float | None:
        return cpu_time_s(each.pid for each in self.processes.values())

    def call(self, position: int, method: str, timeout_s: float = CALL_TIMEOUT_S, **fields: object) -> Any:
        return self._calls[position, method](_build_protobuf_classes()[METHODS[method][0]](**fields), timeout=timeout_s)

    async def acquire(
        self, position: int, ttl_s: int = LEASE_TTL_MS // 1_000, timeout_s: float = CALL_TIMEOUT_S
    ) -> tuple[int, int]:
        """Grant a lease and create a key under it, at the node with this index.

        Return the lease id and the Raft term.
        """
        key = b"bench/%d" % next(self._numbers)
        lease = await self.call(position, "Lease/LeaseGrant", timeout_s, ttl=ttl_s)
        absent = {"target": COMPARE_CREATION, "key": key, "create_revision": 0}
        done = await self.call(
            position,
            "KV/Txn",
            timeout_s,
            compare=absent,
            success={"put": {"key": key, "value": b"holder", "lease": lease.id}},
        )
        if not done.succeeded:
            raise BenchError(f"etcd did not create the key {key!r}")
        return lease.id, done.header.term

    async def acquire_at_node(self, position: int) -> int:
        return (await self.acquire(position, timeout_s=scenarios.ATTEMPT_TIMEOUT_S))[1]

    async def create_leases(self, count: int, ttl_s: Callable[[], int] = lambda: LEASE_TTL_MS // 1_000) -> list[int]:
        leases: list[int] = []

        async def acquire_one() -> None:
            lease_id, _ = await self.acquire(self.leader, ttl_s())
            leases.append(lease_id)

        samples = await run_closed_loop(acquire_one, FILL_IN_FLIGHT, count, math.inf)
        if samples.errors:
            raise BenchError(f"etcd refused leases: {dict(samples.errors)}")
        return leases

    async def wait_until_healthy(self) -> tuple[str, int]:
        async with fail_after(scenarios.WAIT_S_MAX, lambda: "the nodes of etcd to agree on a leader"):
            while True:
                with contextlib.suppress(grpc.aio.AioRpcError):
                    nodes = [await self.call(position, "Maintenance/Status") for position in range(NODES)]
                    for position, node in enumerate(nodes):
                        if all(each.leader == node.header.member for each in nodes):
                            self.leader = position
                            self.version = node.version
                            return str(position), node.header.term
                await asyncio.sleep(scenarios.SLOW_POLL_S)


@contextlib.asynccontextmanager
async def start_cluster() -> AsyncIterator[Etcd]:
    with tempfile.TemporaryDirectory(prefix="garbagetruck-bench-") as folder:
        etcd = Etcd(shutil.which("etcd") or "etcd", Path(folder))
        try:
            for position in range(NODES):
                etcd.serve(str(position))
            await etcd.wait_until_healthy()
            yield etcd
        finally:
            for name in etcd.processes:
                etcd.kill(name)
            for channel in etcd.channels:
                await channel.close()


async def measure_acquire(
    etcd: Etcd, run: Run, levels: tuple[int, ...] = scenarios.LEVELS, offset_from_leader: int = 0
) -> list[Row]:
    """Measure acquires at the leader, or at a follower if `offset_from_leader` is 1."""

    async def acquire_one() -> None:
        await etcd.acquire((etcd.leader + offset_from_leader) % NODES)

    return [await run.measure(acquire_one, level) for level in levels]


async def measure_keep_alive(etcd: Etcd, run: Run) -> list[Row]:
    """Measure lease renewals in etcd, whose only way to renew is a stream with one lease in each message."""
    leases = enumerate(itertools.cycle(await etcd.create_leases(scenarios.POOL)))
    request = _build_protobuf_classes()["LeaseId"]
    method = etcd.channels[etcd.leader].stream_stream(
        "/etcdserverpb.Lease/LeaseKeepAlive", request.SerializeToString, _build_protobuf_classes()["Lease"].FromString
    )
    streams = [Stream(method()) for _ in range(scenarios.STREAMS)]

    async def renew_one() -> int:
        number, lease_id = next(leases)
        response = await streams[number % len(streams)].send_request(request(id=lease_id))
        is_refused = response.ttl <= 0
        return 1 if is_refused else 0

    async with run_in_background(*(stream.read_responses() for stream in streams)):
        return [await run.measure(renew_one, len(streams) * window) for window in scenarios.WINDOWS]


async def measure_release(etcd: Etcd, run: Run) -> list[Row]:
    async def revoke_one(leases: list[int]) -> None:
        await etcd.call(etcd.leader, "Lease/LeaseRevoke", id=leases.pop())

    pool = scenarios.RELEASES_MAX if run.operations is None else 2 * run.operations
    return [
        await run.measure(partial(revoke_one, await etcd.create_leases(pool)), level, calls_max=pool)
        for level in scenarios.LEVELS
    ]


async def measure_mass_expiry(etcd: Etcd, run: Run) -> list[Row]:
    """Measure how long etcd takes to delete the keys of many leases that expire together.

    etcd's TTLs are whole seconds, so the expiries are spread over up to one second. The time is measured from the end
    of that second.
    """
    count = run.operations or scenarios.ENDING_LEASES
    deadline_s = time.perf_counter() + count / FILLED_PER_S_MIN + scenarios.EXPIRY_TTL_MS / 1_000
    await etcd.create_leases(count, lambda: int(deadline_s - time.perf_counter()))
    if time.perf_counter() > deadline_s:
        raise BenchError("etcd's leases began to expire before all were granted; try again on a quiet machine")
    await asyncio.sleep(deadline_s - time.perf_counter())
    with run.timed() as cost:
        async with fail_after(LONG_WAIT_S_MAX, lambda: "etcd's keys to expire"):
            every_key = partial(etcd.call, etcd.leader, "KV/Range", key=b"bench/", range_end=b"bench0", count_only=True)
            while (await every_key()).count:  # noqa: ASYNC110
                await asyncio.sleep(COUNT_INTERVAL_S)
    return [run.make_row(Samples(), count, cost) | {"ended_ms": milliseconds(cost.elapsed_ns)}]


async def measure_failover(etcd: Etcd, run: Run) -> list[Row]:
    return await scenarios.measure_failover(run, etcd, etcd.kill, etcd.serve)


async def measure_growth(etcd: Etcd, run: Run) -> list[Row]:
    rows = []
    for before, leases in itertools.pairwise((0, *scenarios.GROWTH)):
        await etcd.create_leases(leases - before)
        rows += [row | {"leases": leases} for row in await measure_acquire(etcd, run, (scenarios.GROWTH_IN_FLIGHT,))]
    return rows


SCENARIOS: Mapping[str, Callable[[Etcd, Run], Awaitable[list[Row]]]] = {
    "acquire": measure_acquire,
    "acquire-follower": partial(measure_acquire, offset_from_leader=1),
    "acquire-client": partial(measure_acquire, levels=scenarios.CLIENT_LEVELS),
    "renew": measure_keep_alive,
    "renew-batch": measure_keep_alive,
    "session-heartbeat": measure_keep_alive,
    "release": measure_release,
    "mass-expiry": measure_mass_expiry,
    "failover": measure_failover,
    "growth": measure_growth,
}
"""The scenarios that have a counterpart in etcd."""
