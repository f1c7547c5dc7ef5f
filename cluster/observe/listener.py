"""Accepts the HTTP port's connections, and limits their number and duration. TLS and plain HTTP share the port.

Invariants:
- At most `CONNECTIONS_MAX` connections are open, so this port cannot use up the file descriptors that the Raft journal
  needs. This module has its own accept loop, because asyncio's servers accept every pending connection before a limit
  can be checked.
- Connections that have not sent a complete request are closed to make room for new connections, so health probes are
  still served during a flood.

This module must not depend on URL paths or pages.
"""

import asyncio
import errno
import socket
import ssl
from contextlib import suppress
from pathlib import Path
from typing import override

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler

from garbagetruck.base.addresses import choose_bind_host
from garbagetruck.base.following import FilesVersion, fingerprint_files
from garbagetruck.base.reading import check_pem_file, read_pem
from garbagetruck.cluster.access.certificates import is_valid_server_certificate

CONNECTIONS_MAX = 64
CONNECTION_S_MAX = 30.0
"""The timeout for a whole connection: the TLS handshake, one request and its response."""
ROOM_WAIT_S = 1.0
"""How long a new connection waits for a free slot before the oldest connection is closed."""
BACKLOG = 2_048
TLS_HANDSHAKE = b"\x16"
"""The first byte that a TLS client sends (RFC 8446, 5.1)."""

_log = structlog.get_logger(__name__)


class Certificate:
    """A TLS server certificate and its private key, which are reloaded when their files change."""

    def __init__(self, certificate: Path, key: Path) -> None:
        self._files = (certificate, key)
        self._version: FilesVersion | None = None
        self._context: ssl.SSLContext | None = None

    def get_ssl_context(self) -> ssl.SSLContext:
        """Return the SSL context, after reloading the certificate and key if their files have changed.

        If the new files are unusable, return the previous context. Raise `OSError` only if no context has been loaded
        yet.
        """
        version = fingerprint_files(self._files)
        try:
            if self._context is None or version != self._version:
                if self._context is not None and not is_valid_server_certificate(read_pem(self._files[0])):
                    return self._context
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                chain, key = map(check_pem_file, self._files)
                # The empty password stops OpenSSL from prompting on the terminal for an encrypted key.
                context.load_cert_chain(chain, key, password="")
                self._context = context
                self._version = version
        except OSError as error:  # The files may be in the middle of a renewal, so keep the last working context.
            if self._context is None:
                raise OSError("TLS certificate {} with key {}: {}".format(*self._files, error)) from error
        return self._context


class _Connection(asyncio.Protocol):
    """Wraps aiohttp's protocol and forwards every callback to it, in order to detect when the connection has closed."""

    def __init__(self, inner: asyncio.Protocol) -> None:
        self._inner = inner
        self.has_sent_request = False
        """True once the request has reached the application with its whole body."""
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
async def _mark_request_received(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Mark the connection as having sent a complete request, unless the request's body is still arriving."""
    if request.transport is not None:
        connection = request.transport.get_protocol()
        if isinstance(connection, _Connection):
            connection.has_sent_request = request.content.is_eof()
    return await handler(request)


async def _disable_keep_alive(_: web.Request, response: web.StreamResponse) -> None:
    response.force_close()
    response.headers["Connection"] = "close"


class Listener:
    """Serves an aiohttp application, with one request per connection. Call `start` once, and later `stop`."""

    def __init__(self, app: web.Application, certificate: Certificate | None) -> None:
        app.middlewares.append(_mark_request_received)
        app.on_response_prepare.append(_disable_keep_alive)
        self._runner = web.AppRunner(
            app, handler_cancellation=True, shutdown_timeout=ROOM_WAIT_S, access_log=None, auto_decompress=False
        )
        self._certificate = certificate
        self._accepting: dict[asyncio.Task[None], socket.socket] = {}
        self._open: dict[asyncio.Task[None], _Connection] = {}
        """The open connections, keyed by the task that serves each of them, the oldest first."""

    async def start(self, host: str, port: int) -> int:
        """Listen on every usable address of `host`, and return the port.

        Raise `OSError` if the certificate cannot be loaded, or if the port cannot be opened.
        """
        if self._certificate is not None:
            self._certificate.get_ssl_context()
        await self._runner.setup()
        found = await asyncio.get_running_loop().getaddrinfo(choose_bind_host(host), port, type=socket.SOCK_STREAM)
        for family, _, _, _, address in dict.fromkeys(found):
            try:
                bound = socket.create_server(
                    (address[0], port, *address[2:]), family=family, backlog=BACKLOG, dualstack_ipv6=address[0] == "::"
                )
            except OSError as error:
                # Skip an address that this machine lacks. For example, "localhost" may resolve to ::1 without IPv6.
                if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    continue
                await self.stop()
                raise OSError(error.errno, f"cannot listen on {host}:{port}: {error.strerror}".lower()) from error
            bound.settimeout(0)
            port = bound.getsockname()[1]
            self._accepting[asyncio.create_task(self._accept_connections(bound))] = bound
        if not self._accepting:
            raise OSError(errno.EADDRNOTAVAIL, f"cannot listen on {host}:{port}: it is not an address of this machine")
        return port

    async def stop(self) -> None:
        """Close the port and all connections. Idempotent."""
        while self._accepting:
            task, bound = self._accepting.popitem()
            await _cancel_and_wait(task)
            bound.close()
        if self._runner.server is not None:
            await self._runner.cleanup()
        for task in list(self._open):
            await _cancel_and_wait(task)

    async def _accept_connections(self, bound: socket.socket) -> None:
        assert self._runner.server is not None
        while True:
            await _wait_until_readable(bound)
            await self._wait_for_free_slot()
            try:
                accepted, _ = bound.accept()
            except BlockingIOError, ConnectionError:
                continue
            except OSError as error:
                _log.warning("http_accept_failed", reason=str(error))
                await asyncio.sleep(ROOM_WAIT_S)
                continue
            connection = _Connection(self._runner.server())
            task = asyncio.create_task(self._serve_connection(accepted, connection))
            self._open[task] = connection
            task.add_done_callback(self._open.pop)

    async def _wait_for_free_slot(self) -> None:
        """Wait until fewer than `CONNECTIONS_MAX` connections are open, and close old connections if necessary."""
        while len(self._open) >= CONNECTIONS_MAX:
            idle = [task for task, connection in self._open.items() if not connection.has_sent_request]
            # A small number of connections without a request is normal, because they may have only just been opened.
            if len(idle) >= CONNECTIONS_MAX // 2:
                await _cancel_and_wait(idle[0])
                continue
            oldest = next(iter(self._open))
            ended, _ = await asyncio.wait(self._open, timeout=ROOM_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
            if not ended:
                await _cancel_and_wait(oldest)

    async def _serve_connection(self, accepted: socket.socket, connection: _Connection) -> None:
        """Detect from the first byte whether the client uses TLS, and serve the connection until it ends."""
        # A timeout, a connection reset or a failed TLS handshake only ends this connection, so the error is ignored.
        with accepted, suppress(OSError):
            async with asyncio.timeout(CONNECTION_S_MAX):
                accepted.settimeout(0)
                await _wait_until_readable(accepted)
                wants_tls = accepted.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE
                if wants_tls and self._certificate is None:
                    return
                context = self._certificate.get_ssl_context() if wants_tls and self._certificate else None
                # Detach the socket, because the event loop takes over its descriptor and must be the one to close it.
                transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: connection, socket.socket(fileno=accepted.detach()), ssl=context
                )
                try:
                    await connection.ended.wait()
                finally:
                    if not connection.ended.is_set():
                        transport.abort()


async def _wait_until_readable(watched: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    loop.add_reader(watched.fileno(), ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(watched.fileno())


async def _cancel_and_wait(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait([task])
