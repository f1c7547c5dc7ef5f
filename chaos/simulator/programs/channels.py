"""Replaces gRPC's transport with the simulated network, between the real client and the nodes' real API.

The transport carries unary calls and the streams of sessions. A channel stays connected to one node until that node
exits, even behind the load balancer. A stream survives a cut or a pause, unless the fault explicitly resets it.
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
from garbagetruck.cluster.node.compose import build_api_server

BALANCER = "127.0.0.1:999"
"""The address of a simulated load balancer, which assigns new connections to the listening nodes in turn."""
POLL_S = 0.1
"""How often a waiting call checks whether its node was killed, or retries its connection."""
STREAM_POLL_S = 0.5
"""How often a waiting stream checks whether its node was killed."""
REFUSED = "failed to connect to all addresses; last error: Connection refused"

CALL = "call"
"""The name of every asyncio task in which a node serves a client's call."""

Pairs = Sequence[tuple[str, Any]]


class Tap(Protocol):
    """An interceptor that observes the unary calls of one process, and may delay them."""

    async def before_request(self, request: object) -> None: ...

    async def after_response(self, request: object, response: object) -> None: ...


class Transport:
    """Creates the simulated gRPC channels of all clients.

    `hosts` are the cluster's current members, and `names` are all node names that the run may ever use.
    """

    def __init__(
        self, world: World, network: Network, hosts: list[Host], names: Sequence[str], witness: Witness
    ) -> None:
        self.network = network
        self.hosts = hosts
        self.witness = witness
        self.taps: dict[str, Tap] = {}
        self.streams: list[Stream] = []
        """The session streams that are currently open."""
        self._world = world
        self._names = {str(member_settings(name).api): name for name in names}
        self.addresses = list(self._names)
        self._turns = itertools.count()
        self._server = cache(lambda node: build_api_server(node.parts))
        self.handler = cache(self._get_method_handler)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Patch gRPC for the duration of the block, so that clients get simulated channels and open no sockets."""
        with mock.patch.object(aio, "insecure_channel", self._open_channel):
            yield

    def find_host_by_address(self, address: str) -> Host | None:
        """Return the host that a new connection to `address` reaches, or None if there is no such host."""
        if address != BALANCER:
            return next((host for host in self.hosts if host.name == self._names[address]), None)
        listening = [host for host in self.hosts if _get_listening_node(host)]
        return listening[next(self._turns) % len(listening)] if listening else None

    def reset_streams(self, name: str) -> None:
        """Reset all streams of the client `name` at both ends, as if it had died or a keepalive had timed out."""
        for stream in [each for each in self.streams if each.client.name == name]:
            stream.reset()

    def _open_channel(self, address: str, **_: object) -> Channel:
        loop = asyncio.get_running_loop()
        return Channel(self, next(each for each in self._world.processes if each.loop is loop), address)

    def _get_method_handler(self, node: SimulatedNode, path: str) -> Any:
        """Return the node's gRPC method handler for a method path."""
        server: ApiServer = self._server(node)
        name = path.removeprefix("/").replace("/", ".")
        return server._build_handler(name, METHODS[name.removeprefix(f"{PACKAGE}.")])  # noqa: SLF001 - as gRPC does


class Channel:
    """A simulated `grpc.aio.Channel`, with only the methods that the client uses."""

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
    ) -> Callable[..., UnaryCall]:
        async def exchange(request: Any, timeout_s: float, metadata: Pairs) -> tuple[Any, Pairs]:
            if tap := self._transport.taps.get(self._process.name):
                await tap.before_request(request)
            answer, trailers = await self._make_unary_call(
                path, request, request_serializer(request), timeout_s, metadata
            )
            response = response_deserializer(answer)
            if tap:
                await tap.after_response(request, response)
            return response, trailers

        def call(request: Any, *, timeout: float, metadata: Pairs = (), **_: object) -> UnaryCall:
            return UnaryCall(partial(exchange, request, timeout, metadata))

        return call

    def unary_stream(self, path: str, request_serializer: Any, **_: object) -> Callable[..., Stream]:
        def call(request: Any, *, metadata: Pairs, wait_for_ready: bool) -> Stream:
            def serve(node: SimulatedNode, write: Callable[[Any], Awaitable[None]]) -> Any:
                async def send_response(response: Any) -> None:
                    self._transport.witness.on_stream_response(request.session_id)
                    await write(response)

                context = Context(node.process.loop.time, None, metadata, send_response)
                return self._transport.handler(node, path).unary_stream(request_serializer(request), context)

            return Stream(self._transport, self._process, partial(self._connect, waits=wait_for_ready), serve)

        return call

    def stream_stream(self, *_: object, **__: object) -> None:
        """Return None, because the client makes no bidirectional streaming calls."""

    async def _make_unary_call(
        self, path: str, request: object, encoded: bytes, timeout_s: float, metadata: Pairs
    ) -> tuple[bytes, Pairs]:
        """Connect and make one unary call within a timeout. Return the serialized response and its trailers."""
        try:
            async with asyncio.timeout(timeout_s):
                host, node = await self._connect()
                if path.startswith("/grpc.health."):
                    return b"", ()
                context = Context(node.process.loop.time, node.process.loop.time() + timeout_s, metadata)
                serve = partial(self._transport.handler(node, path).unary_unary, encoded, context)
                on_answer = self._transport.witness.on_request_sent(request)
                response = await self._send_request(host, node, serve, on_answer)
                return response, context.trailers
        except TimeoutError:
            raise _make_rpc_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded") from None

    async def _connect(self, *, waits: bool = False) -> tuple[Host, SimulatedNode]:
        """Return the connected host and node, and connect first if necessary.

        Keep retrying while the host does not respond. If it refuses the connection, raise UNAVAILABLE unless `waits` is
        set.
        """
        can_reach = self._transport.network.can_reach
        name = self._process.name
        while self._connection is None or _was_killed(*self._connection):
            host = self._transport.find_host_by_address(self._address)
            is_silent = host is not None and (
                host.station.is_powered_off
                or host.is_paused
                or not (can_reach(name, host.name) and can_reach(host.name, name))
            )
            if host and not is_silent and (node := _get_listening_node(host)):
                self._connection = (host, node)
            elif is_silent or waits:
                await asyncio.sleep(POLL_S)
            else:
                await asyncio.sleep(0.001)
                raise _make_rpc_error(grpc.StatusCode.UNAVAILABLE, REFUSED)
        return self._connection

    async def _send_request(
        self, host: Host, node: SimulatedNode, serve: Any, on_answer: Callable[[Any], None]
    ) -> bytes:
        """Send a request to a node, and wait for the response.

        As in gRPC, cancelling also cancels the node's handler.
        """
        send = self._transport.network.send
        client = self._process
        answer: asyncio.Future[Any] = client.loop.create_future()
        serving: list[asyncio.Task[None]] = []

        async def serve_and_respond() -> None:
            try:
                result = await serve()
            except aio.AioRpcError as error:
                result = error
            on_answer(result)
            send(node.name, client, partial(answer.set_result, result))

        send(
            client.name,
            node.process,
            lambda: serving.append(node.process.loop.create_task(serve_and_respond(), name=CALL)),
        )
        try:
            await _await_response_or_node_death(answer, host, node, POLL_S)
        except asyncio.CancelledError:
            send(client.name, node.process, lambda: [each.cancel() for each in serving])
            raise
        result = answer.result()
        if isinstance(result, aio.AioRpcError):
            raise result
        return bytes(result.SerializeToString())


class Stream:
    """A simulated `grpc.aio.UnaryStreamCall`, with only the methods that the client uses."""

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
        """The responses that the client has not read yet. An error or None marks the end of the stream."""
        self._has_news: asyncio.Future[None] = client.loop.create_future()
        self._node: SimulatedNode | None = None
        self._serving: asyncio.Task[None] | None = None

    async def __aiter__(self) -> AsyncIterator[Any]:
        host, node = await self._connect()
        self._node = node
        self._transport.streams.append(self)
        self._transport.network.send_with_retry(self.client.name, node.process, partial(self._start_serving, node))
        while True:
            await _await_response_or_node_death(self._has_news, host, node, STREAM_POLL_S)
            arrived = self._arrived
            self._arrived = []
            self._has_news = self.client.loop.create_future()
            for each in arrived:
                if isinstance(each, aio.AioRpcError):
                    raise each
                if each is None:
                    return
                yield each

    def cancel(self) -> None:
        """Cancel the stream. The node is notified as soon as the network lets the cancellation through."""
        if self._node is not None and self in self._transport.streams:
            self._transport.streams.remove(self)
            self._transport.network.send_with_retry(self.client.name, self._node.process, self._cancel_serving)

    def reset(self) -> None:
        """Break the stream at both ends immediately, regardless of the network's state."""
        assert self._node is not None, "only a connected stream can be reset"
        self._transport.streams.remove(self)
        self._node.process.deliver(self._cancel_serving)
        self.client.deliver(partial(self._on_message, _make_rpc_error(grpc.StatusCode.UNAVAILABLE, "Socket closed")))

    def _start_serving(self, node: SimulatedNode) -> None:
        async def write(message: Any) -> None:
            self._transport.network.send_with_retry(node.name, self.client, partial(self._on_message, message))

        async def serve_and_respond() -> None:
            try:
                await self._serve(node, write)
                await write(None)
            except aio.AioRpcError as error:
                await write(error)

        if self in self._transport.streams:
            self._serving = node.process.loop.create_task(serve_and_respond(), name=CALL)

    def _cancel_serving(self) -> None:
        if self._serving is not None:
            self._serving.cancel()

    def _on_message(self, message: Any) -> None:
        self._arrived.append(message)
        if not self._has_news.done():
            self._has_news.set_result(None)


@dataclass(slots=True)
class UnaryCall:
    """A simulated `grpc.aio.UnaryUnaryCall`, with only the methods that the client uses."""

    exchange: Callable[[], Any]
    trailers: Pairs = ()

    def __await__(self) -> Generator[Any, None, Any]:
        response, self.trailers = yield from self.exchange().__await__()
        return response

    async def trailing_metadata(self) -> aio.Metadata:
        return aio.Metadata(*self.trailers)


@dataclass(slots=True)
class Context:
    """A simulated `grpc.aio.ServicerContext` for a caller on loopback without TLS, with what the API uses."""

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
        raise _make_rpc_error(code, details, trailers)


def is_serving_client_call() -> bool:
    """Return True if the current task is serving a client's call."""
    task = asyncio.current_task()
    return task is not None and task.get_name() == CALL


async def _await_response_or_node_death(
    answer: asyncio.Future[Any], host: Host, node: SimulatedNode, poll_s: float
) -> None:
    """Wait until `answer` is done. Check every `poll_s` whether the node was killed, and raise UNAVAILABLE if so."""
    while not (await asyncio.wait([answer], timeout=poll_s))[0]:
        if _was_killed(host, node):
            raise _make_rpc_error(grpc.StatusCode.UNAVAILABLE, "Socket closed")


def _make_rpc_error(code: grpc.StatusCode, details: str, trailers: Pairs = ()) -> aio.AioRpcError:
    return aio.AioRpcError(code, aio.Metadata(), aio.Metadata(*trailers), details)


def _get_listening_node(host: Host) -> SimulatedNode | None:
    node = node_of(host)
    return node if node is not None and node.is_listening else None


def _was_killed(host: Host, node: SimulatedNode) -> bool:
    """Return True if the node has exited and its host has power, so that the kernel would reset its connections."""
    return host.node is not node and not host.station.is_powered_off
