"""Loads as faults: many callers, watchers or connections at the run's own nodes.

They are cheap for the sender: a batch is a copy of serialized bytes, and events are not decoded. Each caller begins at
the leader, and moves to the next node after an error.
"""

import asyncio
import itertools
import resource
import secrets
import socket
import time
from abc import abstractmethod
from collections import Counter
from contextlib import suppress
from typing import Any

import grpc.aio
from typing_extensions import override

from garbagetruck.base.addresses import split_address
from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.workload.caller import failed
from garbagetruck.client.connection.endpoints import Stubs
from garbagetruck.client.connection.failures import error_from_status
from garbagetruck.v1 import cleanup_pb2, event_pb2, lease_pb2, resource_pb2

NAMESPACE = HOLDER = "load"
BATCH = 1_000
TTL_MS = 3_600_000
CALL_S = 60.0
RETRY_S = 0.2
RECONNECT_S = 5.0
CONNECTIONS_MAX = 20
"""Callers share this many connections to each node."""
SPARE_DESCRIPTORS = 1_000
PLACEHOLDER = "#" * 16


class Load(Fault):
    """Concurrent callers, from `inject` until `heal`. `errors` counts their failures by reason."""

    def __init__(self, name: str, callers: int) -> None:
        self.name = name
        self.errors: Counter[str] = Counter()
        self._callers = callers
        self._tasks: list[asyncio.Task[None]] = []

    @override
    async def inject(self, cluster: Cluster) -> None:
        leader = await cluster.leader()
        self._nodes = [cluster.nodes[each] for each in sorted(cluster.ids, key=lambda each: each != leader)]
        self._channels = [[cluster.channel(node.api) for node in self._nodes] for _ in range(CONNECTIONS_MAX)]
        self._tasks = [asyncio.create_task(self._run(number)) for number in range(self._callers)]

    @override
    async def heal(self, cluster: Cluster) -> None:
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result
        if effect := self.effect():
            self.proof = effect + "".join(f"; {reason}: {count}" for reason, count in self.errors.items())

    async def _run(self, number: int) -> None:
        for channel in itertools.cycle(self._channels[number % CONNECTIONS_MAX]):
            try:
                await self._call(channel, number)
            except grpc.aio.AioRpcError as error:
                self.errors[failed(error)[1]] += 1
                await asyncio.sleep(RETRY_S)
            else:
                return

    @abstractmethod
    async def _call(self, channel: grpc.aio.Channel, number: int) -> None:
        """Work as one of the callers, until it is done."""

    @abstractmethod
    def effect(self) -> str:
        """Describe what the nodes did for the callers; empty while that is too little."""


class Batches(Load):
    """Callers that lease new resources in full batches, until they have `total` leases, or without end."""

    def __init__(self, callers: int, *, total: int = 0, label_bytes: int = 0) -> None:
        super().__init__(f"{callers} callers of BatchAcquire with {BATCH} items", callers)
        self.granted = 0
        self.calls_ms: list[float] = []
        self._total = total
        labels = {f"label-{start}": PLACEHOLDER * 15 for start in range(0, label_bytes, 240)}
        items = (
            lease_pb2.AcquireItem(
                resource=f"{PLACEHOLDER}/{number}",
                holder=HOLDER,
                ttl_ms=TTL_MS,
                labels={name: f"{number}{value}" for name, value in labels.items()},
            )
            for number in range(BATCH)
        )
        self._template = lease_pb2.BatchAcquireRequest(namespace=NAMESPACE, items=items).SerializeToString()

    @override
    async def _call(self, channel: grpc.aio.Channel, number: int) -> None:
        acquire: Any = channel.unary_unary("/garbagetruck.v1.LeaseService/BatchAcquire")
        while not 0 < self._total <= self.granted:
            request = self._template.replace(PLACEHOLDER.encode(), secrets.token_hex(len(PLACEHOLDER) // 2).encode())
            began_s = time.monotonic()
            answer = lease_pb2.BatchAcquireResponse.FromString(await acquire(request, timeout=CALL_S))
            self.calls_ms.append(1_000 * (time.monotonic() - began_s))
            refused = [each.error for each in answer.results if each.HasField("error")]
            self.granted += BATCH - len(refused)
            if refused:
                self.errors[error_from_status(refused[0]).reason] += 1
                await asyncio.sleep(RETRY_S)

    @override
    def effect(self) -> str:
        return f"{self.granted} leases were granted" if self.granted >= (self._total or self._callers * BATCH) else ""


class MemoryFill(Batches):
    """Batches that count as a fault only once they are refused for lack of memory."""

    @override
    def effect(self) -> str:
        return f"{self.granted} leases were granted" if self.granted and self.errors["MEMORY_LOW"] else ""


class EmptyLists(Load):
    """Callers that page through lists whose filters match nothing."""

    def __init__(self, callers: int) -> None:
        super().__init__(f"{callers} callers of lists that find nothing", callers)
        self._pages: Counter[int] = Counter()

    @override
    async def _call(self, channel: grpc.aio.Channel, number: int) -> None:
        stubs = Stubs(channel)
        labels = {"absent": "label"}
        lists: list[tuple[Any, Any]] = [
            (stubs.resource.ListResources, resource_pb2.ListResourcesRequest(labels=labels)),
            (stubs.resource.ListResources, resource_pb2.ListResourcesRequest(name_prefix="absent/")),
            (stubs.lease.ListLeases, lease_pb2.ListLeasesRequest(labels=labels)),
            (stubs.cleanup.ListCleanups, cleanup_pb2.ListCleanupsRequest()),
        ]
        method, request = lists[number % len(lists)]
        request.namespace = NAMESPACE
        while True:
            request.page_token = (await method(request, timeout=CALL_S)).next_page_token
            self._pages[number] += 1

    @override
    def effect(self) -> str:
        return f"all were served, {self._pages.total()} pages in all" if len(self._pages) == self._callers else ""


class Watchers(Load):
    """Watchers of every namespace. Each must receive at least `bytes_min`."""

    def __init__(self, callers: int, *, bytes_min: int) -> None:
        super().__init__(f"{callers} watchers of everything", callers)
        self._bytes_min = bytes_min
        self._bytes: Counter[int] = Counter()

    @property
    def watching(self) -> bool:
        return len(self._bytes) == self._callers

    @override
    async def _call(self, channel: grpc.aio.Channel, number: int) -> None:
        watch: Any = channel.unary_stream("/garbagetruck.v1.EventService/Watch")
        async for response in watch(event_pb2.WatchRequest(all_namespaces=True).SerializeToString()):
            self._bytes[number] += len(response)

    @override
    def effect(self) -> str:
        least = min(self._bytes.values()) if self.watching else 0
        return f"each received at least {least >> 10} KiB" if least >= self._bytes_min else ""


class SilentConnections(Load):
    """Connections to each port of the leader that send nothing. They are opened over `spread_s`.

    One that the node closes is opened again.
    """

    PORTS = ("api", "http", "raft", "peer")

    def __init__(self, each_port: int, *, spread_s: float = 1.0) -> None:
        super().__init__(f"{each_port} silent connections to each port of the leader", each_port * len(self.PORTS))
        self._each_port = each_port
        self._spread_s = spread_s
        self._opened = Counter(dict.fromkeys(self.PORTS, 0))
        self._closed = 0

    @override
    def unavailable(self, cluster: Cluster) -> str:
        needed, (soft, hard) = self._callers + SPARE_DESCRIPTORS, resource.getrlimit(resource.RLIMIT_NOFILE)
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, needed), hard))
        except ValueError:
            return f"it needs {needed} file descriptors, and the hard limit is {hard}"
        return ""

    @override
    async def _call(self, channel: grpc.aio.Channel, number: int) -> None:
        loop = asyncio.get_running_loop()
        node = self._nodes[0]
        kind = self.PORTS[number % len(self.PORTS)]
        address = split_address(getattr(node.places, kind))
        await asyncio.sleep(self._spread_s * number / self._callers)
        while node.alive:  # afterwards the port may be somebody else's
            with socket.socket() as connection, suppress(ConnectionError, TimeoutError):
                connection.settimeout(0)
                await loop.sock_connect(connection, address)
                self._opened[kind] += 1
                while await loop.sock_recv(connection, 4_096):
                    pass
            self._closed += 1
            await asyncio.sleep(RECONNECT_S)

    @override
    def effect(self) -> str:
        enough = min(self._opened.values()) >= self._each_port
        return f"{self._opened.total()} were opened, and the node closed {self._closed}" if enough else ""
