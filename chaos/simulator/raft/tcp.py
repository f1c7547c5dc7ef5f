"""Simulated TCP, in which bytes arrive in order, but may be delayed, held back, or lost in a reset.

A network partition, a lost packet or a machine without power holds bytes back until they are retransmitted. The kernel
closes or resets the connections of a dead process. A machine that lost power forgets its connections, which stay half
open until it is back and receives data on them. A paused process does not read.

Each direction between two machines has a separate random stream, so the order in which a node writes to its peers does
not affect the run.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.world import Process, RandomStream, World
from garbagetruck.cluster.raft.network import Link, LinkOwner
from garbagetruck.cluster.raft.network import Network as RaftNetwork
from garbagetruck.cluster.raft.settings import RaftMember
from garbagetruck.cluster.raft.wire import RAFT, WireFormat

RETRY_NS = 100 * NS_PER_MS
"""The delay before data that did not get through is retransmitted."""
SOCKET_BYTES = 128 * 1024
"""How many unread bytes the kernels at both ends buffer before the writer's own buffer starts to fill."""
HIGH_BYTES = 64 * 1024
"""The size of the write buffer above which a writer is paused, as in asyncio."""
LOW_BYTES = 16 * 1024
"""The size of the write buffer below which a paused writer is resumed, as in asyncio."""

Accept = Callable[["End"], None]


class NetworkInterface:
    """A machine's network interface, also called its station. `accept` is set while a process is listening."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_powered_off = False
        self.accept: Accept | None = None
        self.listening: Process | None = None
        self.ends: list[End] = []


class SimulatedTcp:
    """The simulated TCP connections of one protocol. `tap` is called with (source, target, data) for every write."""

    def __init__(self, world: World, network: Network, name: str = "wire") -> None:
        self.world = world
        self._name = name
        self.stations: dict[str, NetworkInterface] = {}
        self.tap: Callable[[str, str, bytes], None] = lambda _source, _target, _data: None
        self._network = network
        self._chances: dict[tuple[str, str], RandomStream] = {}

    def create_network_interface(self, name: str) -> NetworkInterface:
        """Create the network interface of a new machine, replacing any earlier interface with that name."""
        self.stations[name] = NetworkInterface(name)
        return self.stations[name]

    def can_deliver_segment(self, source: NetworkInterface, target: NetworkInterface) -> bool:
        """Return True if a segment that is sent now gets through, given power losses, cuts and random packet loss."""
        loss = self._network.conditions.loss
        return (
            not source.is_powered_off
            and not target.is_powered_off
            and self._network.can_reach(source.name, target.name)
            and not (loss and self._get_random_stream(source, target).happens(loss))
        )

    def delay_ns(self, source: NetworkInterface, target: NetworkInterface) -> int:
        low, high = self._network.conditions.delay_ms
        late_ms = self._network.conditions.late_ms.get((source.name, target.name), 0)
        return int((self._get_random_stream(source, target).uniform(low, high) + late_ms) * NS_PER_MS)

    def _get_random_stream(self, source: NetworkInterface, target: NetworkInterface) -> RandomStream:
        """Return the random stream of one direction between two machines."""
        pair = (source.name, target.name)
        if pair not in self._chances:
            self._chances[pair] = self.world.random(f"{self._name}-{source.name}-{target.name}")
        return self._chances[pair]

    def on_process_killed(self, station: NetworkInterface, chance: RandomStream) -> None:
        """Close or reset each connection of a killed process at random, as its kernel would."""
        self._stop_listening(station)
        for end in [*station.ends]:
            if chance.happens(0.5):
                end.send_reset()
            else:
                end.close_gracefully()

    def on_power_lost(self, station: NetworkInterface) -> None:
        """Drop the connections of a machine that has lost power, without notifying their other ends."""
        self._stop_listening(station)
        for end in [*station.ends]:
            end.drop_silently()

    @staticmethod
    def _stop_listening(station: NetworkInterface) -> None:
        station.accept = station.listening = None


class _Half:
    """One direction of a connection, which delivers data in order and retransmits it when necessary."""

    def __init__(self, wires: SimulatedTcp, source: End, target: End) -> None:
        self._wires = wires
        self._source = source
        self._target = target
        self._queue: deque[bytes | None] = deque()
        self._arrived_ns = 0
        self._retrying = False
        self.dropped = False
        self.unread_bytes = 0

    def enqueue(self, data: bytes | None) -> None:
        """Queue data for sending. None marks the end of the stream."""
        self._queue.append(data)
        self.unread_bytes += len(data or b"")
        if not self._retrying:
            self._send_queued()

    def drop(self) -> None:
        self.dropped = True
        self._queue.clear()

    def _send_queued(self) -> None:
        """Send the queued data. If a segment does not get through, retry after `RETRY_NS`."""
        self._retrying = False
        world = self._wires.world
        while self._queue:
            if not self._wires.can_deliver_segment(self._source.station, self._target.station):
                self._retrying = True
                world.after(RETRY_NS, self._send_queued)
                return
            delay_ns = self._wires.delay_ns(self._source.station, self._target.station)
            self._arrived_ns = max(world.now_ns + delay_ns, self._arrived_ns + 1)
            world.after(self._arrived_ns - world.now_ns, partial(self._on_arrival, self._queue.popleft()))

    def _on_arrival(self, data: bytes | None) -> None:
        target = self._target
        if self.dropped:
            return
        if target.station.is_powered_off:
            self._wires.world.after(RETRY_NS, partial(self._on_arrival, data))
        elif target.is_gone:
            self.drop()
            target.send_reset()
        else:
            target.process.deliver(partial(target.process.loop.call_soon, self._read, data))

    def _read(self, data: bytes | None) -> None:
        self.unread_bytes -= len(data or b"")
        self._source.resume_writer_if_drained()
        self._target.read(data)


class End(asyncio.Transport):
    """One endpoint of a simulated TCP connection, which its process uses as an asyncio transport."""

    def __init__(self, wires: SimulatedTcp, station: NetworkInterface, process: Process) -> None:
        super().__init__()
        self._wires = wires
        self.station = station
        self.process = process
        self.is_gone = False
        """True once the machine's kernel has forgotten this connection."""
        self._other: End | None = None
        self._out: _Half | None = None
        self._link: Link | None = None
        self._is_closing = False
        self._is_full = False
        station.ends.append(self)

    def pair_with(self, other: End) -> None:
        self._other = other
        self._out = _Half(self._wires, self, other)

    def open(self, link: Link) -> None:
        """Attach the process's protocol `link`. Raise `ConnectionResetError` if the connection was already reset."""
        if self.is_gone:
            raise ConnectionResetError("the connection was reset while it was being opened")
        self._link = link
        link.connection_made(self)

    @property
    def outgoing(self) -> _Half:
        assert self._out is not None
        return self._out

    @property
    def other(self) -> End:
        assert self._other is not None
        return self._other

    # --- asyncio's transport -----------------------------------------------------------------------------------------

    @override
    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing or self.is_gone:
            return
        content = bytes(data)
        self._wires.tap(self.station.name, self.other.station.name, content)
        self.outgoing.enqueue(content)
        if not self._is_full and self.get_write_buffer_size() > HIGH_BYTES and self._link is not None:
            self._is_full = True
            self._link.pause_writing()

    @override
    def get_write_buffer_size(self) -> int:
        return max(0, self.outgoing.unread_bytes - SOCKET_BYTES)

    @override
    def is_closing(self) -> bool:
        return self._is_closing

    @override
    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default

    @override
    def abort(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self.send_reset()
            self.process.loop.call_soon(self._notify_connection_lost)

    @override
    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self.close_gracefully()
            self.process.loop.call_soon(self._notify_connection_lost)

    # --- events of the network ---------------------------------------------------------------------------------------

    def read(self, data: bytes | None) -> None:
        """Pass received data to the protocol, or close the connection if `data` is None."""
        if self.is_gone or self._link is None:
            return
        if data is None:
            self.close()
        else:
            self._link.data_received(data)

    def resume_writer_if_drained(self) -> None:
        """Resume a paused writer if the other end has read enough of the buffered data."""
        if self._is_full and self.get_write_buffer_size() < LOW_BYTES:
            self._is_full = False
            self.process.post(0, lambda: self.process.loop.call_soon(self._resume_writing))

    def _resume_writing(self) -> None:
        if self._link is not None:
            self._link.resume_writing()

    def drop_silently(self) -> None:
        """Forget the connection without notifying the other end."""
        self.is_gone = True
        self.outgoing.drop()
        if self in self.station.ends:
            self.station.ends.remove(self)

    def close_gracefully(self) -> None:
        """Close the connection after the queued data is sent. Data that arrives later is answered with a reset."""
        if not self.is_gone:
            self.is_gone = True
            self.station.ends.remove(self)
            self.outgoing.enqueue(None)

    def send_reset(self) -> None:
        """Drop this endpoint, and send a reset to the other end.

        If the reset is lost, the other end stays half open.
        """
        self.drop_silently()
        wires = self._wires
        other = self.other
        if wires.can_deliver_segment(self.station, other.station):
            wires.world.after(wires.delay_ns(self.station, other.station), other.reset)

    def reset(self) -> None:
        """Drop this endpoint as if it had received a reset, and notify its process that the connection is lost."""
        if not self.is_gone:
            self.drop_silently()
            self._is_closing = True
            self.process.post(0, lambda: self.process.loop.call_soon(self._notify_connection_lost))

    def _notify_connection_lost(self) -> None:
        link = self._link
        self._link = None
        if link is not None:
            link.connection_lost(None)


@dataclass(frozen=True, kw_only=True)
class WireNetwork(RaftNetwork):
    """The Raft `Network` of one simulated process, which behaves like `TcpNetwork` without using sockets.

    A connection attempt waits while the network is cut, and is refused if no process is listening. It succeeds if the
    listening process is only paused, because the kernel accepts it. `on_bug` receives the exceptions that a
    connection's callbacks raise.
    """

    wires: SimulatedTcp
    station: NetworkInterface
    process: Process
    handshake_s: float
    on_bug: Callable[[BaseException], None]
    wire_format: WireFormat = RAFT

    @override
    async def listen(self, own: RaftMember, owner: LinkOwner) -> None:
        self.station.listening = self.process
        self.station.accept = lambda end: end.open(self._make_link(owner, None, end))

    @override
    async def dial(self, peer: RaftMember, owner: LinkOwner) -> None:
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[End | None] = loop.create_future()
        _Connect(self.wires, self.station, self.wires.stations[peer.node_id], self.process, answer).try_to_connect()
        async with asyncio.timeout(self.handshake_s):
            end = await answer
        if end is None:
            raise ConnectionRefusedError("no process is listening on the peer's host")
        end.open(self._make_link(owner, peer.node_id, end))

    @override
    async def close(self) -> None:
        if self.station.listening is self.process:
            self.station.accept = self.station.listening = None

    def _make_link(self, owner: LinkOwner, expected: str | None, end: End) -> Link:
        return Link(
            wire_format=self.wire_format,
            owner=owner,
            expected=expected,
            address=end.other.station.name,
            monotonic_ns=self.process.clock.monotonic_ns,
            on_bug=self.on_bug,
        )


@dataclass(frozen=True)
class _Connect:
    """One attempt to open a connection. `answer` resolves to the new endpoint, or to None if the attempt is refused."""

    wires: SimulatedTcp
    here: NetworkInterface
    there: NetworkInterface
    process: Process
    answer: asyncio.Future[End | None]

    def try_to_connect(self) -> None:
        wires = self.wires
        here = self.here
        there = self.there
        if not self.process.alive or self.answer.done():
            return
        if wires.can_deliver_segment(here, there) and wires.can_deliver_segment(there, here):
            wires.world.after(wires.delay_ns(here, there), self._on_arrival)
        else:
            wires.world.after(RETRY_NS, self.try_to_connect)

    def _on_arrival(self) -> None:
        wires = self.wires
        there = self.there
        if there.is_powered_off:
            self.try_to_connect()
            return
        mine = None
        if there.accept is not None and there.listening is not None and self.process.alive:
            accept = there.accept
            process = there.listening
            mine = End(wires, self.here, self.process)
            other = End(wires, there, process)
            mine.pair_with(other)
            other.pair_with(mine)
            process.post(0, lambda: process.loop.call_soon(self._accept, accept, other))
        self.process.post(wires.delay_ns(there, self.here), lambda: self.process.loop.call_soon(self._resolve, mine))

    @staticmethod
    def _accept(accept: Accept, end: End) -> None:
        if not end.is_gone:
            accept(end)

    def _resolve(self, end: End | None) -> None:
        """Give the result to the caller. If the caller has timed out, reset the new connection instead."""
        if not self.answer.done():
            self.answer.set_result(end)
        elif end is not None and not end.is_gone:
            end.send_reset()
