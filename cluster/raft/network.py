"""Carries messages between nodes over TCP and TLS.

A `Link` is one socket. `TcpNetwork` accepts and dials links, `ResolvingLoop` resolves host names anew for every
attempt, and `Refusals` counts and logs what was refused.

Invariants:

- A link's owner gets `on_open` first and `on_lost` last, each once. An exception of the owner goes to `on_bug`, because
  asyncio would only log it.
- Where only the node's own user is served, no link to another user opens, whichever side has dialled.
- A malformed frame ends its link. The owner bounds the write buffer by checking `waiting_bytes` after every message.
- A failed connection never stops the listener. A slow TLS handshake is aborted. Beyond `strangers_max` handshakes,
  one of them is ended (`choose_connection_to_evict`).

Each object is used on the thread of its event loop. Each DNS lookup runs on a thread of its own.
"""

import asyncio
import errno
import ipaddress
import socket
import ssl
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, cast, override

import structlog

from garbagetruck.base.addresses import choose_bind_host
from garbagetruck.cluster.access.local_users import LocalUsers, Owner
from garbagetruck.cluster.raft.journal.writer import ThreadFactory
from garbagetruck.cluster.raft.settings import RaftMember
from garbagetruck.cluster.raft.tls import Credentials, PeerNames, describe_handshake_error, get_peer_names
from garbagetruck.cluster.raft.wire import (
    GREETING_BYTES_MAX,
    RAFT,
    Frame,
    FrameReader,
    FrameRefusedError,
    WireFormat,
    encode_frame,
)

try:
    from uvloop import Loop as Loop  # noqa: PLC0414  # an explicit export
except ImportError:  # on Windows, where only the test cluster runs
    from asyncio import SelectorEventLoop as Loop  # type: ignore[assignment]

_log = structlog.get_logger(__name__)


# -- Links -------------------------------------------------------------------------------------------------------------


class LinkOwner(Protocol):
    """The callbacks through which a `Link` reports that it has opened, received a message, or closed."""

    def on_open(self, link: Link) -> None: ...

    def on_message(self, link: Link, message: Frame) -> None: ...

    def on_malformed(self, link: Link, error: FrameRefusedError) -> None:
        """Handle a frame that could not be decoded. The link is then aborted, and `on_lost` is called."""

    def on_lost(self, link: Link) -> None: ...


class Link(asyncio.Protocol):
    """The asyncio protocol for one TCP connection between nodes, which sends and receives framed messages.

    With TLS, the link opens after the handshake, and `names` are the names in the peer's certificate. `expected` is the
    node that was dialled, or None for an incoming connection. `address` is the remote host, for log messages.
    If `admits` returns False for the connection, the link is aborted, and its owner never hears of it.
    """

    def __init__(
        self,
        *,
        wire_format: WireFormat,
        owner: LinkOwner,
        expected: str | None,
        address: str,
        monotonic_ns: Callable[[], int],
        on_bug: Callable[[BaseException], None],
        admits: Callable[[asyncio.BaseTransport], bool] | None = None,
    ) -> None:
        self._wire_format = wire_format
        self._admits = admits
        self.expected = expected
        self.address = address
        self.names: PeerNames | None = None
        self.read_ns = monotonic_ns()
        self._owner = owner
        self._monotonic_ns = monotonic_ns
        self._on_bug = on_bug
        self._reader = FrameReader(GREETING_BYTES_MAX, wire_format)
        self._transport: asyncio.Transport | None = None
        self._drained: asyncio.Future[None] | None = None
        """A future that exists while the write buffer is too full, and completes when writing may resume."""

    # -- The owner -----------------------------------------------------------------------------------------------------

    @property
    def waiting_bytes(self) -> int:
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    def set_frame_limit(self, frame_bytes_max: int) -> None:
        self._reader.frame_bytes_max = frame_bytes_max

    def send(self, message: Frame) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        try:
            self._transport.write(encode_frame(message, self._wire_format))
        except RuntimeError:
            # uvloop may have closed the socket before `is_closing` shows it. `connection_lost` follows.
            self._transport.abort()

    async def drain(self) -> None:
        """Wait until the write buffer is nearly empty, or the link has ended."""
        if self._drained is not None:
            await asyncio.shield(self._drained)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    # -- asyncio -------------------------------------------------------------------------------------------------------

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if self._admits is not None and not self._admits(transport):
            cast("asyncio.Transport", transport).abort()
            return
        self._transport = cast("asyncio.Transport", transport)
        self.names = get_peer_names(transport.get_extra_info("ssl_object"))
        self.read_ns = self._monotonic_ns()
        self._call_reporting_errors(self._owner.on_open, self)

    @override
    def data_received(self, data: bytes) -> None:
        self.read_ns = self._monotonic_ns()
        self._call_reporting_errors(self._dispatch_messages, data)

    def _dispatch_messages(self, data: bytes) -> None:
        assert self._transport is not None
        try:
            for message in self._reader.feed(data):
                if self._transport.is_closing():
                    return
                self._owner.on_message(self, message)
        except FrameRefusedError as error:
            self._owner.on_malformed(self, error)
            self.abort()

    @override
    def pause_writing(self) -> None:
        if self._drained is None:
            self._drained = asyncio.get_running_loop().create_future()

    @override
    def resume_writing(self) -> None:
        drained = self._drained
        self._drained = None
        if drained is not None and not drained.done():
            drained.set_result(None)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self.resume_writing()
        if self._transport is not None:
            self._transport = None
            self._call_reporting_errors(self._owner.on_lost, self)

    def _call_reporting_errors(self, callback: Callable[[Any], None], argument: object) -> None:
        try:
            callback(argument)
        except BaseException as error:  # noqa: BLE001  # `on_bug` stops the node, whereas asyncio would only log it
            self._on_bug(error)


# -- Resolving, listening and dialling ---------------------------------------------------------------------------------

ACCEPT_PAUSE_S = 0.1
"""The pause after a failed accept, for example when file descriptors have run out."""

BACKLOG = 64

USE_TLS = "give the nodes certificates (`garbagetruck tls init`), or set raft.insecure_plaintext = true"
ANOTHER_USER = f"without TLS, a node talks only to its own user and root; run the nodes as one user, or {USE_TLS}"

LOOKUPS_MAX = 1_024
"""The maximum number of distinct DNS lookups in progress on one loop. Further lookups fail immediately."""

_TRANSIENT_ACCEPT_ERRNOS = (errno.ECONNABORTED, errno.EINTR, errno.EPROTO)
"""The `accept` errors that affect only the incoming connection, and not the listening socket."""


class ResolvingLoop(Loop):
    """A uvloop event loop on which a hanging DNS lookup does not delay other lookups.

    libuv runs only two lookups at a time for all loops of a process, and cannot cancel one. A larger thread pool would
    not help, because retries would fill it too. In this class each lookup has its own thread, and identical concurrent
    lookups share that thread.
    """

    def __init__(self, make_thread: ThreadFactory) -> None:
        super().__init__()
        self._make_thread = make_thread
        self._lookups: dict[tuple[Any, ...], asyncio.Future[Any]] = {}

    @override
    async def getaddrinfo(
        self, host: Any, port: Any, *, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> Any:
        if not _is_host_name(host):
            return await super().getaddrinfo(host, port, family=family, type=type, proto=proto, flags=flags)
        query = (host, port, family, type, proto, flags)
        if query not in self._lookups:
            if len(self._lookups) >= LOOKUPS_MAX:
                raise socket.gaierror(socket.EAI_AGAIN, f"{LOOKUPS_MAX} other DNS lookups are still pending")
            try:
                self._make_thread(partial(self._run_dns_lookup, query), f"resolve-{host}").start()
            except RuntimeError as error:  # the process cannot start another thread
                raise socket.gaierror(socket.EAI_AGAIN, str(error)) from error
            self._lookups[query] = self.create_future()
        answer = await asyncio.shield(self._lookups[query])
        if isinstance(answer, Exception):
            raise answer
        return list(answer)

    @override
    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        """Resolve `host` here and try each address, because uvloop would bypass the `getaddrinfo` above."""
        if not _is_host_name(host):
            return await super().create_connection(protocol_factory, host, port, **options)
        if options.get("ssl") and options.get("server_hostname") is None:
            options["server_hostname"] = host
        failure = OSError(f"{host} has no address")
        for *_, place in await self.getaddrinfo(host, port, family=options.get("family", 0), type=socket.SOCK_STREAM):
            # Formatting the address with `getnameinfo` keeps its IPv6 scope id.
            address, _ = socket.getnameinfo(place, socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)
            try:
                return await super().create_connection(protocol_factory, address, port, **options)
            except ssl.SSLError:
                raise
            except OSError as error:
                failure = error
        raise failure

    def _run_dns_lookup(self, query: tuple[Any, ...]) -> None:
        """Call the blocking `getaddrinfo` on the lookup's own thread, and pass the result or exception to the loop."""
        answer: object
        try:
            answer = socket.getaddrinfo(*query)
        except Exception as error:  # noqa: BLE001  # it is re-raised in the coroutines that await the lookup
            answer = error
        with suppress(RuntimeError):  # the loop has been closed
            self.call_soon_threadsafe(lambda: self._lookups.pop(query).set_result(answer))


def _is_host_name(host: Any) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return bool(host)
    return False


def choose_connection_to_evict[StrangerT](addresses: Mapping[StrangerT, str]) -> StrangerT:
    """Choose an unauthenticated connection to close: the oldest one from the address that has the most.

    Refusing the newest connection instead would let idle connections lock out a real peer.
    """
    counts = Counter(addresses.values())
    return max(addresses, key=lambda each: counts[addresses[each]])


class Network(Protocol):
    """The interface for accepting and opening connections between nodes. Simulators have their own implementation."""

    async def listen(self, own: RaftMember, owner: LinkOwner) -> None:
        """Start accepting connections at the address of `own`. Raises OSError."""

    async def dial(self, peer: RaftMember, owner: LinkOwner) -> None:
        """Open a connection to `peer`, whose events go to `owner`. Raises OSError or TimeoutError on failure."""

    async def close(self) -> None:
        """Stop accepting connections. Links that are already open must be closed by their owner."""


class TcpNetwork:
    """The `Network` implementation for real TCP sockets, with optional TLS.

    `refuse` is called with (cause, address, details) for each incoming connection that fails before it opens. With
    `own_user_only`, it is also called for each connection whose other end belongs to neither this user nor root.
    """

    def __init__(
        self,
        *,
        tls: Credentials | None,
        own_user_only: bool,
        handshake_s: float,
        strangers_max: int,
        monotonic_ns: Callable[[], int],
        refuse: Callable[[str, str, str], None],
        on_bug: Callable[[BaseException], None],
        wire_format: WireFormat = RAFT,
    ) -> None:
        self._wire_format = wire_format
        self._tls = tls
        self._users = LocalUsers(USE_TLS) if own_user_only else None
        self._handshake_s = handshake_s
        self._strangers_max = strangers_max
        self._monotonic_ns = monotonic_ns
        self._refuse = refuse
        self._on_bug = on_bug
        self._listening: socket.socket | None = None
        self._accepting: asyncio.Task[None] | None = None
        self._securing: set[asyncio.Task[None]] = set()
        self._strangers: dict[socket.socket, str] = {}

    async def listen(self, own: RaftMember, owner: LinkOwner) -> None:
        loop = asyncio.get_running_loop()
        if self._users is not None:
            self._users.open()
        host = choose_bind_host(own.host)
        found = await loop.getaddrinfo(host, own.port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        family, _, _, _, address = found[0]
        self._listening = socket.create_server(
            address, family=family, backlog=BACKLOG, dualstack_ipv6=address[0] == "::"
        )
        self._listening.setblocking(False)
        self._accepting = loop.create_task(
            self._accept(self._listening, owner), name=f"{self._wire_format.name}-accept"
        )
        self._accepting.add_done_callback(self._report_task_error)

    async def dial(self, peer: RaftMember, owner: LinkOwner) -> None:
        async with asyncio.timeout(self._handshake_s):
            await asyncio.get_running_loop().create_connection(
                lambda: self._create_link(owner, peer.node_id, peer.host),
                peer.host,
                peer.port,
                **self._tls_options(None if self._tls is None else self._tls.contexts().client),
            )

    async def close(self) -> None:
        tasks = [*self._securing] if self._accepting is None else [self._accepting, *self._securing]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._listening is not None:
            self._listening.close()
        if self._users is not None:
            self._users.close()

    # -- Accepting -----------------------------------------------------------------------------------------------------

    async def _accept(self, listening: socket.socket, owner: LinkOwner) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                accepted, address = await self._accept_next_connection(listening)
            except OSError as error:
                if error.errno not in _TRANSIENT_ACCEPT_ERRNOS:
                    self._refuse("accept failed", "", str(error))
                    await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            if len(self._strangers) >= self._strangers_max:
                evicted = choose_connection_to_evict(self._strangers)
                self._refuse("too many strangers", self._strangers.pop(evicted), "")
                with suppress(OSError):
                    evicted.shutdown(socket.SHUT_RDWR)  # this makes its handshake fail, which closes the socket
            self._strangers[accepted] = str(address[0])
            task = loop.create_task(
                self._open_accepted_link(accepted, str(address[0]), owner), name=f"{self._wire_format.name}-secure"
            )
            self._securing.add(task)
            task.add_done_callback(partial(self._on_handshake_done, accepted))

    @staticmethod
    async def _accept_next_connection(listening: socket.socket) -> tuple[socket.socket, Any]:
        """Wait for a connection and accept it. Unlike the loop's `sock_accept`, this leaks no socket when cancelled."""
        while True:
            await _wait_until_readable(listening)
            with suppress(BlockingIOError):  # the client has already disconnected
                return listening.accept()

    async def _open_accepted_link(self, accepted: socket.socket, address: str, owner: LinkOwner) -> None:
        try:
            accepted.setblocking(False)
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            async with asyncio.timeout(self._handshake_s):
                await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: self._create_link(owner, None, address),
                    accepted,
                    **self._tls_options(None if self._tls is None else self._tls.contexts().server, server=True),
                )
        except ssl.SSLError as error:
            self._refuse("TLS handshake failed", address, describe_handshake_error(error))
        except TimeoutError:
            self._refuse("TLS handshake too slow", address, "")
        except OSError as error:
            self._refuse("TLS handshake broken off", address, str(error))

    def _tls_options(self, context: ssl.SSLContext | None, *, server: bool = False) -> dict[str, Any]:
        if context is None:
            return {}
        options: dict[str, Any] = {"ssl": context, "ssl_handshake_timeout": self._handshake_s}
        return options if server else options | {"server_hostname": ""}

    def _create_link(self, owner: LinkOwner, expected: str | None, address: str) -> Link:
        return Link(
            wire_format=self._wire_format,
            owner=owner,
            expected=expected,
            address=address,
            monotonic_ns=self._monotonic_ns,
            on_bug=self._on_bug,
            admits=None if self._users is None else partial(self._admits_user, self._users, address),
        )

    def _admits_user(self, users: LocalUsers, address: str, transport: asyncio.BaseTransport) -> bool:
        found = users.find_owner_of(transport)
        if found is Owner.STRANGER:
            self._refuse("another user", address, ANOTHER_USER)
        return found is Owner.OWN_USER

    def _on_handshake_done(self, accepted: socket.socket, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            accepted.close()  # a task that is cancelled before its first step cannot close the socket
        self._securing.discard(task)
        self._strangers.pop(accepted, None)
        self._report_task_error(task)

    def _report_task_error(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_bug(error)


async def _wait_until_readable(listening: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(listening, readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(listening)


# -- Refusals ----------------------------------------------------------------------------------------------------------

REPEAT_AFTER_S = 60
PEERS_MAX = 256
"""The maximum number of (cause, peer) pairs that are logged separately. Further pairs share a line, to limit memory."""

_OTHERS = ("several causes", "several peers")


class Refusals:
    """Counts refused connections and messages by cause, and logs them with a rate limit.

    Each pair of cause and peer is logged at most once in `REPEAT_AFTER_S`, with the number of suppressed lines.
    """

    def __init__(self, node_id: str, monotonic_ns: Callable[[], int], *, event: str = "raft_refused") -> None:
        """Create the counters. `event` is the event name under which refusals are logged."""
        self._event = event
        self._node_id = node_id
        self._monotonic_ns = monotonic_ns
        self.counts: Counter[str] = Counter()
        self._logged: dict[tuple[str, str], tuple[int, int]] = {}
        """For each (cause, peer), when it was last logged, and the number of refusals suppressed since then."""

    def refuse(self, cause: str, peer: str, **details: object) -> None:
        """Count a refusal, and log it unless the same cause and peer were logged recently.

        `peer` is a node id, or the address (without the port) of a peer that has not identified itself.
        """
        self.counts[cause] += 1
        key = (cause, peer)
        if key not in self._logged and len(self._logged) >= PEERS_MAX:
            key = _OTHERS
        logged_ns, suppressed = self._logged.get(key, (None, 0))
        now_ns = self._monotonic_ns()
        if logged_ns is not None and now_ns - logged_ns < REPEAT_AFTER_S * 1_000_000_000:
            self._logged[key] = (logged_ns, suppressed + 1)
            return
        self._logged[key] = (now_ns, 0)
        _log.warning(self._event, node=self._node_id, cause=cause, peer=peer, suppressed=suppressed, **details)
