"""The sockets of the HTTP port: bounded in number and in time, with TLS and plain HTTP on one port.

Invariants:
- At most `CONNECTIONS_MAX` connections are open, so this port cannot use up the descriptors that the journal needs.
  The loop's own servers accept all that waits before anybody can count, which is why this module accepts by itself.
- Silent connections give way to new ones, so probes are answered during a flood.

Must not know: paths and pages.
"""

import asyncio
import errno
import socket
import ssl
from contextlib import suppress
from pathlib import Path

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler
from typing_extensions import override

from garbagetruck.base.addresses import listening_host
from garbagetruck.base.following import FilesVersion, fingerprint_files
from garbagetruck.base.reading import pem_path, read_pem
from garbagetruck.cluster.access.certificates import is_for_servers_now

CONNECTIONS_MAX = 64
CONNECTION_S_MAX = 30.0
"""The time for the handshake, one request and its response."""
ROOM_WAIT_S = 1.0
"""How long a new connection waits for a busy one to end, before the oldest is cut."""
BACKLOG = 2_048
TLS_HANDSHAKE = b"\x16"
"""The first byte that a TLS client sends (RFC 8446, 5.1)."""

_log = structlog.get_logger(__name__)


class Certificate:
    """A server's certificate and key, read again when they change. Only the first `context` raises `OSError`."""

    def __init__(self, certificate: Path, key: Path) -> None:
        self._files = (certificate, key)
        self._version: FilesVersion | None = None
        self._context: ssl.SSLContext | None = None

    def context(self) -> ssl.SSLContext:
        version = fingerprint_files(self._files)
        try:
            if self._context is None or version != self._version:
                if self._context is not None and not is_for_servers_now(read_pem(self._files[0])):
                    return self._context
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                with pem_path(self._files[0]) as chain, pem_path(self._files[1]) as key:
                    context.load_cert_chain(chain, key, password="")  # without one, OpenSSL would ask on the terminal
                self._context = context
                self._version = version
        except OSError as error:  # in the middle of a renewal, the last good pair stays
            if self._context is None:
                raise OSError("TLS certificate {} with key {}: {}".format(*self._files, error)) from error
        return self._context


class _Connection(asyncio.Protocol):
    """Passes everything on to aiohttp's protocol, which does not tell when its connection has ended."""

    def __init__(self, inner: asyncio.Protocol) -> None:
        self._inner = inner
        self.has_asked = False
        self.ended = asyncio.Event()

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._inner.connection_made(transport)

    @override
    def data_received(self, data: bytes) -> None:
        self._inner.data_received(data)

    @override
    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    @override
    def pause_writing(self) -> None:
        self._inner.pause_writing()

    @override
    def resume_writing(self) -> None:
        self._inner.resume_writing()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._inner.connection_lost(exc)
        self.ended.set()


@web.middleware
async def _note_request(request: web.Request, handler: Handler) -> web.StreamResponse:
    if request.transport is not None and isinstance(connection := request.transport.get_protocol(), _Connection):
        connection.has_asked = request.content.is_eof()  # one whose body is unfinished still counts as silent
    return await handler(request)


async def _close_after(_: web.Request, response: web.StreamResponse) -> None:
    response.force_close()
    response.headers["Connection"] = "close"


class Listener:
    """Serves `app`, one request for each connection. `start` once, then `stop`."""

    def __init__(self, app: web.Application, certificate: Certificate | None) -> None:
        app.middlewares.append(_note_request)
        app.on_response_prepare.append(_close_after)
        self._runner = web.AppRunner(
            app, handler_cancellation=True, shutdown_timeout=ROOM_WAIT_S, access_log=None, auto_decompress=False
        )
        self._certificate = certificate
        self._accepting: dict[asyncio.Task[None], socket.socket] = {}
        self._open: dict[asyncio.Task[None], _Connection] = {}
        """The oldest first."""

    async def start(self, host: str, port: int) -> int:
        """Listen, and return the port. Raises `OSError`."""
        if self._certificate is not None:
            self._certificate.context()
        await self._runner.setup()
        found = await asyncio.get_running_loop().getaddrinfo(listening_host(host), port, type=socket.SOCK_STREAM)
        for family, _, _, _, address in dict.fromkeys(found):
            try:
                bound = socket.create_server(
                    (address[0], port, *address[2:]), family=family, backlog=BACKLOG, dualstack_ipv6=address[0] == "::"
                )
            except OSError as error:
                if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):  # as "localhost" without IPv6
                    continue
                await self.stop()
                raise OSError(error.errno, f"cannot listen on {host}:{port}: {error.strerror}".lower()) from error
            bound.settimeout(0)
            port = bound.getsockname()[1]
            self._accepting[asyncio.create_task(self._accept(bound))] = bound
        if not self._accepting:
            raise OSError(errno.EADDRNOTAVAIL, f"cannot listen on {host}:{port}: it is no address of this machine")
        return port

    async def stop(self) -> None:
        """Close the port and all connections. Idempotent."""
        while self._accepting:
            task, bound = self._accepting.popitem()
            await _cancel(task)
            bound.close()
        if self._runner.server is not None:
            await self._runner.cleanup()
        for task in list(self._open):
            await _cancel(task)

    async def _accept(self, bound: socket.socket) -> None:
        assert self._runner.server is not None
        while True:
            await _readable(bound)
            await self._make_room()
            try:
                accepted, _ = bound.accept()
            except (BlockingIOError, ConnectionError):
                continue
            except OSError as error:
                _log.warning("http_accept_failed", reason=str(error))
                await asyncio.sleep(ROOM_WAIT_S)
                continue
            connection = _Connection(self._runner.server())
            task = asyncio.create_task(self._serve(accepted, connection))
            self._open[task] = connection
            task.add_done_callback(self._open.pop)

    async def _make_room(self) -> None:
        while len(self._open) >= CONNECTIONS_MAX:
            silent = [task for task, each in self._open.items() if not each.has_asked]
            if len(silent) >= CONNECTIONS_MAX // 2:  # a few may only have arrived a moment ago
                await _cancel(silent[0])
                continue
            oldest = next(iter(self._open))
            ended, _ = await asyncio.wait(self._open, timeout=ROOM_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
            if not ended:
                await _cancel(oldest)

    async def _serve(self, accepted: socket.socket, connection: _Connection) -> None:
        with accepted, suppress(OSError):  # a timeout, a reset, or a failed handshake
            async with asyncio.timeout(CONNECTION_S_MAX):
                accepted.settimeout(0)
                await _readable(accepted)
                wants_tls = accepted.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE
                if wants_tls and self._certificate is None:
                    return
                context = self._certificate.context() if wants_tls and self._certificate else None
                # From here on the loop owns the descriptor, and nobody else may close it.
                transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: connection, socket.socket(fileno=accepted.detach()), ssl=context
                )
                try:
                    await connection.ended.wait()
                finally:
                    if not connection.ended.is_set():
                        transport.abort()


async def _readable(watched: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(watched.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(watched.fileno())


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
