"""A TCP proxy whose two directions can be blocked or delayed, and whose connections can be aborted.

An open connection never loses, changes or reorders bytes. A blocked direction holds the bytes back until it is
unblocked or the connection is aborted. While either direction is blocked, neither a close nor a new connection gets
through, as in a real partition. Everything runs on the event loop that opened the proxy.
"""

import asyncio
from collections import deque
from dataclasses import dataclass
from enum import StrEnum
from typing import cast, override

HELD_BYTES_MAX = 1 << 20
"""How many bytes are held back for one direction of a connection.

Above this limit the proxy stops reading, so that the sender's buffers fill up.
"""
DIAL_TIMEOUT_S = 5.0


class Direction(StrEnum):
    """The direction of data on a connection: OUT from the side that connected, or BACK to that side."""

    OUT = "out"
    BACK = "back"


@dataclass(slots=True)
class Conditions:
    """The current faults and the byte counters of one direction of a proxy."""

    blocked: bool = False
    packet_bytes_max: int | None = None
    """The size of the largest chunk of data that gets through, or None for no limit.

    A larger chunk is held back along with all later data, as when TCP keeps retransmitting a lost packet.
    """
    delay_s: float = 0.0
    held_bytes: int = 0
    """The total number of bytes that were held back because this direction was blocked."""
    delayed_bytes: int = 0
    passed_bytes: int = 0


class Wire:
    """A TCP proxy that forwards all connections to one target address. Call `open` and `close` once each."""

    def __init__(self, target: tuple[str, int]) -> None:
        self.conditions = {direction: Conditions() for direction in Direction}
        self.kept_out = 0
        """The number of new connections that had to wait because a direction was blocked."""
        self.address = ""
        self.target = target
        self._server: asyncio.Server | None = None
        self.pairs: set[_Pair] = set()

    async def open(self, host: str, port: int) -> None:
        """Start listening, and set `address`. Raises `OSError`."""
        self._server = await asyncio.get_running_loop().create_server(lambda: _Pair(self).dialler, host, port)
        self.address = f"{host}:{self._server.sockets[0].getsockname()[1]}"

    async def close(self) -> None:
        for pair in list(self.pairs):
            pair.cut()
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()

    @property
    def blocked(self) -> bool:
        return any(each.blocked for each in self.conditions.values())

    def block(self, *directions: Direction, above_bytes: int | None = None) -> None:
        """Block the given directions. With `above_bytes`, block only chunks of data larger than that."""
        for each in directions:
            self.conditions[each].blocked = above_bytes is None
            self.conditions[each].packet_bytes_max = above_bytes

    def unblock(self) -> None:
        """Unblock both directions. Deliver the held data in order, and complete pending connects and closes."""
        for conditions in self.conditions.values():
            conditions.blocked = False
            conditions.packet_bytes_max = None
        for pair in list(self.pairs):
            pair.resume_after_unblock()

    def slow(self, delay_s: float) -> None:
        """Delay both directions by `delay_s`. A delay of 0 ends the fault."""
        for conditions in self.conditions.values():
            conditions.delay_s = delay_s

    def cut(self) -> int:
        """Abort every established connection, dropping the bytes in flight. Return the number of connections."""
        alive = [pair for pair in self.pairs if pair.is_established]
        for pair in alive:
            pair.cut()
        return len(alive)


class _Pair:
    """One proxied connection: the socket that the proxy accepted, and the proxy's socket to the target."""

    def __init__(self, wire: Wire) -> None:
        self.wire = wire
        self.dialler = _End(self, Direction.OUT)
        self.listener = _End(self, Direction.BACK)
        self.dialler.other = self.listener
        self.listener.other = self.dialler
        self._dialling: asyncio.Task[None] | None = None
        self.is_closed = False

    @property
    def is_established(self) -> bool:
        return self.dialler.transport is not None and self.listener.transport is not None

    def on_accepted(self) -> None:
        """Register a newly accepted connection, and connect to the target unless the proxy is blocked."""
        self.wire.pairs.add(self)
        if self.wire.blocked:
            self.wire.kept_out += 1
        else:
            self._start_connecting()

    def resume_after_unblock(self) -> None:
        """Continue after the proxy was unblocked: connect to the target if needed, and forward the held data."""
        if self._dialling is None and not self.dialler.ended:
            self._start_connecting()
        for end in (self.dialler, self.listener):
            end.forward_held_data()
        self.close_if_finished()

    def close_if_finished(self) -> None:
        """Close both sockets if one side has closed, unless the proxy is blocked or data still has to be forwarded."""
        ended = self.dialler.ended or self.listener.ended
        if not ended or self.wire.blocked or self.dialler.has_pending_data or self.listener.has_pending_data:
            return
        self._close_sockets(abort=False)

    def cut(self) -> None:
        self._close_sockets(abort=True)

    def _start_connecting(self) -> None:
        self._dialling = asyncio.get_running_loop().create_task(self._connect(), name="chaos-wire-dial")

    async def _connect(self) -> None:
        host, port = self.wire.target
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                await asyncio.get_running_loop().create_connection(lambda: self.listener, host, port)
        except OSError, TimeoutError:
            self.cut()

    def _close_sockets(self, *, abort: bool) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self.wire.pairs.discard(self)
        if self._dialling is not None and not self._dialling.done() and asyncio.current_task() is not self._dialling:
            self._dialling.cancel()
        for end in (self.dialler, self.listener):
            if end.transport is not None:
                if abort:
                    end.transport.abort()
                else:
                    end.transport.close()


class _End(asyncio.Protocol):
    """One socket of a proxied connection. It forwards the data that it reads to the `other` socket."""

    other: _End

    def __init__(self, pair: _Pair, direction: Direction) -> None:
        self._pair = pair
        self._conditions = pair.wire.conditions[direction]
        self._held: deque[bytes] = deque()
        self._held_bytes = 0
        self._delayed: deque[tuple[float, bytes]] = deque()
        """The delayed chunks of data, each with the event loop time at which it is due."""
        self._delivery_timer: asyncio.TimerHandle | None = None
        self.transport: asyncio.Transport | None = None
        self.ended = False

    @property
    def has_pending_data(self) -> bool:
        """True if held or delayed data still has to be forwarded, and the other socket has not closed."""
        return bool(self._held or self._delayed) and not self.other.ended

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)  # uvloop's transports are no subclass of it.
        if self._pair.is_closed:
            self.transport.abort()
        elif self is self._pair.dialler:
            self._pair.on_accepted()
        else:
            self.other.forward_held_data()

    @override
    def data_received(self, data: bytes) -> None:
        if self._conditions.delay_s or self._delayed:
            self._conditions.delayed_bytes += len(data)
            self._delayed.append((asyncio.get_running_loop().time() + self._conditions.delay_s, data))
            self._schedule_delivery()
        else:
            self._forward_or_hold(data)

    @override
    def pause_writing(self) -> None:
        if self.other.transport is not None and not self.other.transport.is_closing():
            self.other.transport.pause_reading()

    @override
    def resume_writing(self) -> None:
        if self.other.transport is not None and not self.other.transport.is_closing():
            self.other.transport.resume_reading()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self.ended = True
        self._pair.close_if_finished()

    def forward_held_data(self) -> None:
        """Forward held data and resume reading, unless the direction is blocked or the other end is not connected."""
        if self._conditions.blocked or self.other.transport is None:
            return
        while self._held:
            self._write(self._held.popleft())
        self._held_bytes = 0
        if self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()

    def _schedule_delivery(self) -> None:
        if self._delivery_timer is None and self._delayed:
            self._delivery_timer = asyncio.get_running_loop().call_at(self._delayed[0][0], self._deliver_due_chunks)

    def _deliver_due_chunks(self) -> None:
        """Forward the delayed chunks that are due, and schedule the next delivery."""
        self._delivery_timer = None
        now_s = asyncio.get_running_loop().time()
        while self._delayed and self._delayed[0][0] <= now_s:
            self._forward_or_hold(self._delayed.popleft()[1])
        self._schedule_delivery()
        self._pair.close_if_finished()

    def _forward_or_hold(self, data: bytes) -> None:
        """Forward a chunk to the other socket, or hold it back if it cannot be forwarded yet."""
        size_limit = self._conditions.packet_bytes_max or len(data)
        is_blocked = self._conditions.blocked or len(data) > size_limit
        if not is_blocked and not self._held and self.other.transport is not None:
            self._write(data)
            return
        if is_blocked:
            self._conditions.held_bytes += len(data)
        self._held.append(data)
        self._held_bytes += len(data)
        if self._held_bytes > HELD_BYTES_MAX and self.transport is not None and not self.transport.is_closing():
            self.transport.pause_reading()

    def _write(self, data: bytes) -> None:
        transport = self.other.transport
        if transport is not None and not transport.is_closing():
            self._conditions.passed_bytes += len(data)
            transport.write(data)
