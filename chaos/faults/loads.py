"""Faults that overload the run's nodes with many callers, watchers or connections.

The load is cheap to generate: each batch request is a copy of a serialized request, and events are not decoded. Each
caller starts at the leader, and moves to the next node after an error.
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
from typing import Any, override

import grpc.aio

from garbagetruck.base.addresses import split_address
from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.workload.caller import classify_rpc_error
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
"""The number of connections to each node, which all callers of a load share."""
SPARE_DESCRIPTORS = 1_000
PLACEHOLDER = "#" * 16
"""The text in the serialized batch request that is replaced by random characters for each call."""


class Load(Fault):
    """The base class for faults that run concurrent callers from `inject` until `heal`.

    `errors` counts the failed calls by reason.
    """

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
        self._tasks = [asyncio.create_task(self._run_caller(number)) for number in range(self._callers)]

    @override
    async def heal(self, cluster: Cluster) -> None:
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result
        if effect := self.describe_effect():
            self.proof = effect + "".join(f"; {reason}: {count}" for reason, count in self.errors.items())

    async def _run_caller(self, number: int) -> None:
        for channel in itertools.cycle(self._channels[number % CONNECTIONS_MAX]):
            try:
                await self._generate_load(channel, number)
            except grpc.aio.AioRpcError as error:
                self.errors[classify_rpc_error(error)[1]] += 1
                await asyncio.sleep(RETRY_S)
            else:
                return

    @abstractmethod
    async def _generate_load(self, channel: grpc.aio.Channel, number: int) -> None:
        """Send the requests of caller `number` over `channel`.

        After a gRPC error, this is called again with the next node.
        """

    @abstractmethod
    def describe_effect(self) -> str:
        """Describe the load that the nodes have handled. Return "" while it is too little to count as a test."""


class Batches(Load):
    """Callers that lease new resources in full batches until they have `total` leases, or forever if `total` is 0."""

    def __init__(self, callers: int, *, total: int = 0, label_bytes: int = 0) -> None:
        super().__init__(f"{callers} callers send BatchAcquire requests of {BATCH} items", callers)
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
    async def _generate_load(self, channel: grpc.aio.Channel, number: int) -> None:
        acquire: Any = channel.unary_unary("/garbagetruck.v1.LeaseService/BatchAcquire")
        while self._total <= 0 or self.granted < self._total:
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
    def describe_effect(self) -> str:
        required = self._total or self._callers * BATCH
        return f"{self.granted} leases were granted" if self.granted >= required else ""


class MemoryFill(Batches):
    """Callers that acquire leases with batch requests to fill the nodes' memory.

    This fault counts as having had an effect only once a node has refused a lease for lack of memory.
    """

    @override
    def describe_effect(self) -> str:
        if self.granted and self.errors["MEMORY_LOW"]:
            return f"{self.granted} leases were granted"
        return ""


class EmptyLists(Load):
    """Callers that page through lists whose filters match nothing."""

    def __init__(self, callers: int) -> None:
        super().__init__(f"{callers} callers send list requests whose filters match nothing", callers)
        self._pages: Counter[int] = Counter()

    @override
    async def _generate_load(self, channel: grpc.aio.Channel, number: int) -> None:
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
    def describe_effect(self) -> str:
        if len(self._pages) == self._callers:
            return f"every caller was served, with {self._pages.total()} pages in total"
        return ""


class Watchers(Load):
    """Callers that watch the events of all namespaces. Each watcher must receive at least `bytes_min` bytes."""

    def __init__(self, callers: int, *, bytes_min: int) -> None:
        super().__init__(f"{callers} watchers of everything", callers)
        self._bytes_min = bytes_min
        self._bytes: Counter[int] = Counter()

    @property
    def are_all_watchers_connected(self) -> bool:
        """True once every watcher has received a response."""
        return len(self._bytes) == self._callers

    @override
    async def _generate_load(self, channel: grpc.aio.Channel, number: int) -> None:
        watch: Any = channel.unary_stream("/garbagetruck.v1.EventService/Watch")
        async for response in watch(event_pb2.WatchRequest(all_namespaces=True).SerializeToString()):
            self._bytes[number] += len(response)

    @override
    def describe_effect(self) -> str:
        least = min(self._bytes.values()) if self.are_all_watchers_connected else 0
        return f"each watcher received at least {least >> 10} KiB" if least >= self._bytes_min else ""


class SilentConnections(Load):
    """Opens connections to each port of the leader, and sends nothing on them.

    The connections are opened gradually over `spread_s`. If the node closes a connection, it is opened again.
    """

    PORTS = ("api", "http", "raft", "peer")

    def __init__(self, each_port: int, *, spread_s: float = 1.0) -> None:
        super().__init__(f"{each_port} silent connections to each port of the leader", each_port * len(self.PORTS))
        self._each_port = each_port
        self._spread_s = spread_s
        self._opened = Counter(dict.fromkeys(self.PORTS, 0))
        self._closed = 0

    @override
    def unavailable_reason(self, cluster: Cluster) -> str:
        needed = self._callers + SPARE_DESCRIPTORS
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, needed), hard))
        except ValueError:
            return f"the load needs {needed} file descriptors, and the hard limit is {hard}"
        return ""

    @override
    async def _generate_load(self, channel: grpc.aio.Channel, number: int) -> None:
        loop = asyncio.get_running_loop()
        node = self._nodes[0]
        kind = self.PORTS[number % len(self.PORTS)]
        address = split_address(getattr(node.places, kind))
        await asyncio.sleep(self._spread_s * number / self._callers)
        while node.alive:  # Once the node has exited, another process may use its port.
            with socket.socket() as connection, suppress(ConnectionError, TimeoutError):
                connection.settimeout(0)
                await loop.sock_connect(connection, address)
                self._opened[kind] += 1
                while await loop.sock_recv(connection, 4_096):
                    pass
            self._closed += 1
            await asyncio.sleep(RECONNECT_S)

    @override
    def describe_effect(self) -> str:
        enough = min(self._opened.values()) >= self._each_port
        return f"{self._opened.total()} connections were opened, and the node closed {self._closed}" if enough else ""
