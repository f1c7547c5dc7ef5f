"""Replaces gRPC's transport with the simulated network, between the real client and the nodes' real API.

It carries unary calls, and the streams of sessions. A channel stays with one node until that node ends, also behind the
balancer. A stream outlasts a cut or a freeze, unless the fault itself ends it.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Sequence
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
from garbagetruck.chaos.simulator.rpc import Witness
from garbagetruck.chaos.simulator.world import Process, World
from garbagetruck.cluster.api.server import METHODS, PACKAGE, ApiServer
from garbagetruck.cluster.node.compose import api_server

BALANCER = "127.0.0.1:999"
"""One address in front of all nodes. It gives each new connection to the next node that listens."""
LOOK_S, STREAM_LOOK_S = 0.1, 0.5
"""How soon a waiting call or stream notices that its node was killed."""
REFUSED = "failed to connect to all addresses; last error: Connection refused"

CALL = "call"
"""The name of the task in which a node serves a call."""

Pairs = Sequence[tuple[str, Any]]


class Tap(Protocol):
    """Sees the calls of one process, and may hold them up."""

    async def sending(self, request: object) -> None: ...

    async def received(self, request: object, response: object) -> None: ...


class Transport:
    """The channels of all programs. `hosts` are the present members, and `names` all that there may ever be."""

    def __init__(
        self, world: World, network: Network, hosts: list[Host], names: Sequence[str], witness: Witness
    ) -> None:
        self.network = network
        self.hosts = hosts
        self.witness = witness
        self.taps: dict[str, Tap] = {}
        self.streams: list[Stream] = []
        """Those that a node serves now."""
        self._world = world
        self._names = {str(member_settings(name).api): name for name in names}
        self.addresses = list(self._names)
        self._turns = itertools.count()
        self._server = cache(lambda node: api_server(node.parts))
        self.handler = cache(self._handler)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Within the block, clients get simulated channels, and open no socket."""
        with mock.patch.object(aio, "insecure_channel", self._open):
            yield

    def host_at(self, address: str) -> Host | None:
        if address != BALANCER:
            return next((host for host in self.hosts if host.name == self._names[address]), None)
        listening = [host for host in self.hosts if _listening(host)]
        return listening[next(self._turns) % len(listening)] if listening else None

    def reset_streams(self, name: str) -> None:
        """End the streams of a process at both ends, as its death does, or a timeout."""
        for stream in [each for each in self.streams if each.client.name == name]:
            stream.reset()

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
            answer, trailers = await self._exchange(path, request, request_serializer(request), timeout_s, metadata)
            response = response_deserializer(answer)
            if tap:
                await tap.received(request, response)
            return response, trailers

        def call(request: Any, *, timeout: float, metadata: Pairs = (), **_: object) -> UnaryCall:
            return UnaryCall(partial(exchange, request, timeout, metadata))

        return call

    def unary_stream(self, path: str, request_serializer: Any, **_: object) -> Callable[..., "Stream"]:
        def call(request: Any, *, metadata: Pairs, wait_for_ready: bool) -> Stream:
            def serve(node: SimulatedNode, write: Callable[[Any], Awaitable[None]]) -> Any:
                async def answer(response: Any) -> None:
                    self._transport.witness.attached(request.session_id)
                    await write(response)

                context = Context(node.process.loop.time, None, metadata, answer)
                return self._transport.handler(node, path).unary_stream(request_serializer(request), context)

            return Stream(self._transport, self._process, partial(self._connect, waits=wait_for_ready), serve)

        return call

    def stream_stream(self, *_: object, **__: object) -> None:
        """The client does not use these."""

    async def _exchange(
        self, path: str, request: object, encoded: bytes, timeout_s: float, metadata: Pairs
    ) -> tuple[bytes, Pairs]:
        try:
            async with asyncio.timeout(timeout_s):
                host, node = await self._connect()
                if path.startswith("/grpc.health."):
                    return b"", ()
                context = Context(node.process.loop.time, node.process.loop.time() + timeout_s, metadata)
                serve = partial(self._transport.handler(node, path).unary_unary, encoded, context)
                return await self._ask(host, node, serve, self._transport.witness.sent(request)), context.trailers
        except TimeoutError:
            raise _error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded") from None

    async def _connect(self, *, waits: bool = False) -> tuple[Host, SimulatedNode]:
        passes = self._transport.network.passes
        name = self._process.name
        while self._connection is None or _was_killed(*self._connection):
            host = self._transport.host_at(self._address)
            is_silent = host is not None and (
                host.station.is_dark or host.is_paused or not (passes(name, host.name) and passes(host.name, name))
            )
            if host and not is_silent and (node := _listening(host)):
                self._connection = (host, node)
            elif is_silent or waits:
                await asyncio.sleep(LOOK_S)
            else:
                await asyncio.sleep(0.001)
                raise _error(grpc.StatusCode.UNAVAILABLE, REFUSED)
        return self._connection

    async def _ask(self, host: Host, node: SimulatedNode, serve: Any, on_answer: Callable[[Any], None]) -> bytes:
        """Send a request, and wait for its answer. As in gRPC, the node stops working on a call that is given up."""
        send = self._transport.network.send
        client = self._process
        answer: asyncio.Future[Any] = client.loop.create_future()
        serving: list[asyncio.Task[None]] = []

        async def work() -> None:
            try:
                result = await serve()
            except aio.AioRpcError as error:
                result = error
            on_answer(result)
            send(node.name, client, partial(answer.set_result, result))

        send(client.name, node.process, lambda: serving.append(node.process.loop.create_task(work(), name=CALL)))
        try:
            await _wait_for(answer, host, node, LOOK_S)
        except asyncio.CancelledError:
            send(client.name, node.process, lambda: [each.cancel() for each in serving])
            raise
        if isinstance(result := answer.result(), aio.AioRpcError):
            raise result
        return bytes(result.SerializeToString())


class Stream:
    """What the client uses of `grpc.aio.UnaryStreamCall`."""

    def __init__(
        self,
        transport: Transport,
        client: Process,
        connect: Callable[[], Awaitable[tuple[Host, SimulatedNode]]],
        serve: Callable[[SimulatedNode, Callable[[Any], Awaitable[None]]], Awaitable[None]],
    ) -> None:
        self.client = client
        self._transport = transport
        self._connect = connect
        self._serve = serve
        self._arrived: list[Any] = []
        """Responses, and at last an error or None."""
        self._has_news: asyncio.Future[None] = client.loop.create_future()
        self._node: SimulatedNode | None = None
        self._serving: asyncio.Task[None] | None = None

    async def __aiter__(self) -> AsyncIterator[Any]:
        host, node = await self._connect()
        self._node = node
        self._transport.streams.append(self)
        self._transport.network.insist(self.client.name, node.process, partial(self._begin, node))
        while True:
            await _wait_for(self._has_news, host, node, STREAM_LOOK_S)
            arrived, self._arrived, self._has_news = self._arrived, [], self.client.loop.create_future()
            for each in arrived:
                if isinstance(each, aio.AioRpcError):
                    raise each
                if each is None:
                    return
                yield each

    def cancel(self) -> None:
        """The node learns of it once the network allows."""
        if self._node is not None and self in self._transport.streams:
            self._transport.streams.remove(self)
            self._transport.network.insist(self.client.name, self._node.process, self._stop)

    def reset(self) -> None:
        assert self._node is not None, "only a stream that is served is reset"
        self._transport.streams.remove(self)
        self._node.process.deliver(self._stop)
        self.client.deliver(partial(self._arrive, _error(grpc.StatusCode.UNAVAILABLE, "Socket closed")))

    def _begin(self, node: SimulatedNode) -> None:
        async def write(message: Any) -> None:
            self._transport.network.insist(node.name, self.client, partial(self._arrive, message))

        async def work() -> None:
            try:
                await self._serve(node, write)
                await write(None)
            except aio.AioRpcError as error:
                await write(error)

        if self in self._transport.streams:
            self._serving = node.process.loop.create_task(work(), name=CALL)

    def _stop(self) -> None:
        if self._serving is not None:
            self._serving.cancel()

    def _arrive(self, message: Any) -> None:
        self._arrived.append(message)
        if not self._has_news.done():
            self._has_news.set_result(None)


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
    deadline_s: float | None
    metadata: Pairs
    write: Callable[[Any], Awaitable[None]] | None = None
    trailers: Pairs = ()

    def time_remaining(self) -> float | None:
        return None if self.deadline_s is None else max(0.0, self.deadline_s - self.now_s())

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


def is_in_call() -> bool:
    """Whether the running task serves a client's call."""
    return (task := asyncio.current_task()) is not None and task.get_name() == CALL


async def _wait_for(answer: "asyncio.Future[Any]", host: Host, node: SimulatedNode, look_s: float) -> None:
    while not (await asyncio.wait([answer], timeout=look_s))[0]:
        if _was_killed(host, node):
            raise _error(grpc.StatusCode.UNAVAILABLE, "Socket closed")


def _error(code: grpc.StatusCode, details: str, trailers: Pairs = ()) -> aio.AioRpcError:
    return aio.AioRpcError(code, aio.Metadata(), aio.Metadata(*trailers), details)


def _listening(host: Host) -> SimulatedNode | None:
    node = node_of(host)
    return node if node is not None and node.is_listening else None


def _was_killed(host: Host, node: SimulatedNode) -> bool:
    """A machine without power resets no connection."""
    return host.node is not node and not host.station.is_dark
