"""Replaces gRPC's transport with the simulated network, between the real client and the nodes' real API.

Only unary calls are carried. A channel stays with one node until that node ends, also behind the balancer.
"""

import asyncio
import itertools
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, NoReturn, Protocol
from unittest import mock

import grpc
from grpc import aio

from garbagetruck.chaos.simulator.addresses import member_settings
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.nodes import SimulatedNode, node_of
from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.world import Process, World
from garbagetruck.cluster.api.server import METHODS, PACKAGE, ApiServer
from garbagetruck.cluster.node.compose import api_server

BALANCER = "127.0.0.1:999"
"""One address in front of all nodes. It gives each new connection to the next node that listens."""
LOOK_S = 0.1
"""How soon a waiting call notices that its node was killed."""
REFUSED = "failed to connect to all addresses; last error: Connection refused"

Pairs = Sequence[tuple[str, Any]]


class Tap(Protocol):
    """Sees the calls of one process, and may hold them up."""

    async def sending(self, request: object) -> None: ...

    async def received(self, request: object, response: object) -> None: ...


class Transport:
    """The channels of all programs."""

    def __init__(self, world: World, network: Network, hosts: list[Host]) -> None:
        self.network = network
        self.taps: dict[str, Tap] = {}
        self._world = world
        self.hosts = hosts
        self._by_address = {str(member_settings(host.name).api): host for host in hosts}
        self._in_turn = itertools.cycle(hosts)
        self._server = cache(lambda node: api_server(node.parts))
        self.handler = cache(self._handler)

    @property
    def addresses(self) -> list[str]:
        return list(self._by_address)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Within the block, clients get simulated channels, and open no socket."""
        with mock.patch.object(aio, "insecure_channel", self._open):
            yield

    def host_at(self, address: str) -> Host:
        if address != BALANCER:
            return self._by_address[address]
        turns = itertools.islice(self._in_turn, len(self.hosts))
        return next((host for host in turns if _listening(host)), self.hosts[0])

    def _open(self, address: str, **_: object) -> "Channel":
        loop = asyncio.get_running_loop()
        return Channel(self, next(each for each in self._world.processes if each.loop is loop), address)

    def _handler(self, node: SimulatedNode, path: str) -> Any:
        server: ApiServer = self._server(node)
        name = path.removeprefix("/").replace("/", ".")
        return server._handler(name, METHODS[name.removeprefix(f"{PACKAGE}.")])  # noqa: SLF001 - what gRPC would call


class Channel:
    """What the client uses of `grpc.aio.Channel`."""

    def __init__(self, transport: Transport, process: Process, address: str) -> None:
        self._transport = transport
        self._process = process
        self._address = address
        self._connection: tuple[Host, SimulatedNode] | None = None

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        del try_to_connect
        is_ready = self._connection is not None and not _was_killed(*self._connection)
        return grpc.ChannelConnectivity.READY if is_ready else grpc.ChannelConnectivity.IDLE

    async def close(self, grace: float | None = None) -> None:
        del grace
        self._connection = None

    def unary_unary(
        self, path: str, request_serializer: Any = bytes, response_deserializer: Any = bytes, **_: object
    ) -> Callable[..., "UnaryCall"]:
        async def exchange(request: Any, timeout_s: float, metadata: Pairs) -> tuple[Any, Pairs]:
            if tap := self._transport.taps.get(self._process.name):
                await tap.sending(request)
            answer, trailers = await self._exchange(path, request_serializer(request), timeout_s, metadata)
            response = response_deserializer(answer)
            if tap:
                await tap.received(request, response)
            return response, trailers

        def call(request: Any, *, timeout: float, metadata: Pairs = ()) -> UnaryCall:
            return UnaryCall(partial(exchange, request, timeout, metadata))

        return call

    def unary_stream(self, *_: object, **__: object) -> Callable[..., "RefusedStream"]:
        return lambda *_, **__: RefusedStream()

    stream_stream = unary_stream

    async def _exchange(self, path: str, request: bytes, timeout_s: float, metadata: Pairs) -> tuple[bytes, Pairs]:
        try:
            async with asyncio.timeout(timeout_s):
                host, node = await self._connect()
                if path.startswith("/grpc.health."):
                    return b"", ()
                context = Context(node.process.loop.time, node.process.loop.time() + timeout_s, metadata)
                return await self._ask(
                    host, node, partial(self._transport.handler(node, path).unary_unary, request), context
                )
        except TimeoutError:
            raise _error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded") from None

    async def _connect(self) -> tuple[Host, SimulatedNode]:
        network, name = self._transport.network, self._process.name
        while self._connection is None or _was_killed(*self._connection):
            host = self._transport.host_at(self._address)
            if (
                host.station.is_dark
                or host.is_paused
                or not (network.passes(name, host.name) and network.passes(host.name, name))
            ):
                await asyncio.sleep(LOOK_S)
            elif node := _listening(host):
                self._connection = (host, node)
            else:
                await asyncio.sleep(0.001)
                raise _error(grpc.StatusCode.UNAVAILABLE, REFUSED)
        return self._connection

    async def _ask(self, host: Host, node: SimulatedNode, serve: Any, context: "Context") -> tuple[bytes, Pairs]:
        """Send a request, and wait for its answer. As in gRPC, the node stops working on a call that is given up."""
        send, client = self._transport.network.send, self._process
        answer: asyncio.Future[bytes | aio.AioRpcError] = client.loop.create_future()
        serving: list[asyncio.Task[None]] = []

        async def work() -> None:
            try:
                result = (await serve(context)).SerializeToString()
            except aio.AioRpcError as error:
                result = error
            send(node.name, client, partial(answer.set_result, result))

        send(client.name, node.process, lambda: serving.append(node.process.loop.create_task(work())))
        try:
            while not (await asyncio.wait([answer], timeout=LOOK_S))[0]:
                if _was_killed(host, node):
                    raise _error(grpc.StatusCode.UNAVAILABLE, "Socket closed")
        except asyncio.CancelledError:
            send(client.name, node.process, lambda: [each.cancel() for each in serving])
            raise
        if isinstance(result := answer.result(), aio.AioRpcError):
            raise result
        return result, context.trailers


class RefusedStream:
    """Sessions have only their heartbeats here, as behind a proxy that carries no streams."""

    def __aiter__(self) -> NoReturn:
        raise _error(grpc.StatusCode.UNIMPLEMENTED, "no streams")

    def cancel(self) -> None:
        pass


@dataclass(slots=True)
class UnaryCall:
    """What the client uses of `grpc.aio.UnaryUnaryCall`."""

    exchange: Callable[[], Any]
    trailers: Pairs = ()

    def __await__(self) -> Generator[Any, None, Any]:
        response, self.trailers = yield from self.exchange().__await__()
        return response

    async def trailing_metadata(self) -> aio.Metadata:
        return aio.Metadata(*self.trailers)


@dataclass(slots=True)
class Context:
    """What the API uses of `grpc.aio.ServicerContext`, for a caller on loopback without TLS."""

    now_s: Callable[[], float]
    deadline_s: float
    metadata: Pairs
    trailers: Pairs = ()

    def time_remaining(self) -> float:
        return max(0.0, self.deadline_s - self.now_s())

    def invocation_metadata(self) -> Pairs:
        return self.metadata

    def auth_context(self) -> dict[str, Any]:
        return {}

    def peer(self) -> str:
        return "ipv4:127.0.0.1:1"

    def set_trailing_metadata(self, trailers: Pairs) -> None:
        self.trailers = trailers

    async def abort(self, code: grpc.StatusCode, details: str, trailers: Pairs) -> NoReturn:
        raise _error(code, details, trailers)


def _error(code: grpc.StatusCode, details: str, trailers: Pairs = ()) -> aio.AioRpcError:
    return aio.AioRpcError(code, aio.Metadata(), aio.Metadata(*trailers), details)


def _listening(host: Host) -> SimulatedNode | None:
    node = node_of(host)
    return node if node is not None and node.is_listening else None


def _was_killed(host: Host, node: SimulatedNode) -> bool:
    """A machine without power resets no connection."""
    return host.node is not node and not host.station.is_dark
