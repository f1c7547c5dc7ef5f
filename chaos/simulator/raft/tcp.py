"""Simulated TCP: bytes arrive in order, but may be delayed, held back or lost in a reset.

A cut, a lost segment or a machine without power holds bytes back, and they are silently retransmitted. The kernel
closes or resets the connections of a dead process. A machine that lost power forgets its connections, which stay half
open until it is back and receives something. A stopped process does not read.

Each direction between two machines has its own random stream, so the order in which a node writes to its peers changes
nothing.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.world import Process, RandomStream, World
from garbagetruck.cluster.raft.network import Link, LinkOwner
from garbagetruck.cluster.raft.network import Network as RaftNetwork
from garbagetruck.cluster.raft.settings import RaftMember
from garbagetruck.cluster.raft.wire import RAFT, WireFormat

RETRY_NS = 100 * NS_PER_MS
"""What did not get through is sent again after this."""
SOCKET_BYTES = 128 * 1024
"""What the kernels of both ends take before a writer's own buffer fills."""
HIGH_BYTES, LOW_BYTES = 64 * 1024, 16 * 1024
"""The watermarks at which a writer is paused and resumed, as in asyncio."""

Accept = Callable[["End"], None]


class NetworkInterface:
    """A machine's network interface. `accept` is set while a process listens."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_dark = False
        self.accept: Accept | None = None
        self.listening: Process | None = None
        self.ends: list[End] = []


class SimulatedTcp:
    """All connections of one kind. `tap` receives everything that is sent, with its source and target."""

    def __init__(self, world: World, network: Network, name: str = "wire") -> None:
        self.world = world
        self._name = name
        self.stations: dict[str, NetworkInterface] = {}
        self.tap: Callable[[str, str, bytes], None] = lambda _source, _target, _data: None
        self._network = network
        self._chances: dict[tuple[str, str], RandomStream] = {}

    def station(self, name: str) -> NetworkInterface:
        """Create the station of a new machine, replacing any of that name."""
        self.stations[name] = NetworkInterface(name)
        return self.stations[name]

    def passes(self, source: NetworkInterface, target: NetworkInterface) -> bool:
        """Whether what is sent now gets through."""
        loss = self._network.conditions.loss
        return (
            not source.is_dark
            and not target.is_dark
            and self._network.passes(source.name, target.name)
            and not (loss and self._chance(source, target).happens(loss))
        )

    def delay_ns(self, source: NetworkInterface, target: NetworkInterface) -> int:
        low, high = self._network.conditions.delay_ms
        late_ms = self._network.conditions.late_ms.get((source.name, target.name), 0)
        return int((self._chance(source, target).uniform(low, high) + late_ms) * NS_PER_MS)

    def _chance(self, source: NetworkInterface, target: NetworkInterface) -> RandomStream:
        pair = (source.name, target.name)
        if pair not in self._chances:
            self._chances[pair] = self.world.random(f"{self._name}-{source.name}-{target.name}")
        return self._chances[pair]

    def killed(self, station: NetworkInterface, chance: RandomStream) -> None:
        """The process is gone: the kernel ends its connections, or resets them."""
        self._leave(station)
        for end in [*station.ends]:
            if chance.happens(0.5):
                end.reset_other()
            else:
                end.finish()

    def went_dark(self, station: NetworkInterface) -> None:
        """The machine lost power, and sends nothing."""
        self._leave(station)
        for end in [*station.ends]:
            end.vanish()

    @staticmethod
    def _leave(station: NetworkInterface) -> None:
        station.accept = station.listening = None


class _Half:
    """The way from one end to the other."""

    def __init__(self, wires: SimulatedTcp, source: "End", target: "End") -> None:
        self._wires = wires
        self._source = source
        self._target = target
        self._queue: deque[bytes | None] = deque()
        self._arrived_ns = 0
        self._retrying = False
        self.dropped = False
        self.unread_bytes = 0

    def put(self, data: bytes | None) -> None:
        """Send it; None is the end of what is sent."""
        self._queue.append(data)
        self.unread_bytes += len(data or b"")
        if not self._retrying:
            self._pump()

    def drop(self) -> None:
        self.dropped = True
        self._queue.clear()

    def _pump(self) -> None:
        self._retrying = False
        world = self._wires.world
        while self._queue:
            if not self._wires.passes(self._source.station, self._target.station):
                self._retrying = True
                world.after(RETRY_NS, self._pump)
                return
            delay_ns = self._wires.delay_ns(self._source.station, self._target.station)
            self._arrived_ns = max(world.now_ns + delay_ns, self._arrived_ns + 1)
            world.after(self._arrived_ns - world.now_ns, partial(self._arrive, self._queue.popleft()))

    def _arrive(self, data: bytes | None) -> None:
        target = self._target
        if self.dropped:
            return
        if target.station.is_dark:
            self._wires.world.after(RETRY_NS, partial(self._arrive, data))
        elif target.is_gone:
            self.drop()
            target.reset_other()
        else:
            target.process.deliver(partial(target.process.loop.call_soon, self._read, data))

    def _read(self, data: bytes | None) -> None:
        self.unread_bytes -= len(data or b"")
        self._source.relieve()
        self._target.read(data)


class End(asyncio.Transport):
    """One end of a connection, for the process that has it."""

    def __init__(self, wires: SimulatedTcp, station: NetworkInterface, process: Process) -> None:
        super().__init__()
        self._wires = wires
        self.station = station
        self.process = process
        self.is_gone = False
        """Whether the machine knows nothing of it any more."""
        self._other: End | None = None
        self._out: _Half | None = None
        self._link: Link | None = None
        self._is_closing = False
        self._is_full = False
        station.ends.append(self)

    def join(self, other: "End") -> None:
        self._other = other
        self._out = _Half(self._wires, self, other)

    def open(self, link: Link) -> None:
        """Give it to the process. Raises ConnectionResetError."""
        if self.is_gone:
            raise ConnectionResetError("reset while it was being opened")
        self._link = link
        link.connection_made(self)

    @property
    def out(self) -> _Half:
        assert self._out is not None
        return self._out

    @property
    def other(self) -> "End":
        assert self._other is not None
        return self._other

    # --- asyncio's transport ----------------------------------------------------------------------------------------

    @override
    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_closing or self.is_gone:
            return
        content = bytes(data)
        self._wires.tap(self.station.name, self.other.station.name, content)
        self.out.put(content)
        if not self._is_full and self.get_write_buffer_size() > HIGH_BYTES and self._link is not None:
            self._is_full = True
            self._link.pause_writing()

    @override
    def get_write_buffer_size(self) -> int:
        return max(0, self.out.unread_bytes - SOCKET_BYTES)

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
            self.reset_other()
            self.process.loop.call_soon(self._lose)

    @override
    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self.finish()
            self.process.loop.call_soon(self._lose)

    # --- what happens to it -----------------------------------------------------------------------------------------

    def read(self, data: bytes | None) -> None:
        if self.is_gone or self._link is None:
            return
        if data is None:
            self.close()
        else:
            self._link.data_received(data)

    def relieve(self) -> None:
        """What was written has been read, in part."""
        if self._is_full and self.get_write_buffer_size() < LOW_BYTES:
            self._is_full = False
            self.process.post(0, lambda: self.process.loop.call_soon(self._go_on))

    def _go_on(self) -> None:
        if self._link is not None:
            self._link.resume_writing()

    def vanish(self) -> None:
        """Forget the connection without notifying the other end."""
        self.is_gone = True
        self.out.drop()
        if self in self.station.ends:
            self.station.ends.remove(self)

    def finish(self) -> None:
        """Flush and close. Later input is answered with a reset."""
        if not self.is_gone:
            self.is_gone = True
            self.station.ends.remove(self)
            self.out.put(None)

    def reset_other(self) -> None:
        """Send a reset. If it is lost, the other end stays half open."""
        self.vanish()
        wires = self._wires
        other = self.other
        if wires.passes(self.station, other.station):
            wires.world.after(wires.delay_ns(self.station, other.station), other.reset)

    def reset(self) -> None:
        """The connection is over, as if by itself."""
        if not self.is_gone:
            self.vanish()
            self._is_closing = True
            self.process.post(0, lambda: self.process.loop.call_soon(self._lose))

    def _lose(self) -> None:
        link = self._link
        self._link = None
        if link is not None:
            link.connection_lost(None)


# A simulated node's `Network`: `TcpNetwork` without sockets.
#
# A cut delays a connect, a host without a listener refuses it, and the kernel of a stopped process accepts it.


@dataclass(frozen=True, kw_only=True)
class WireNetwork(RaftNetwork):
    """One process's network. `on_bug` receives the errors that a link's owner raises."""

    wires: SimulatedTcp
    station: NetworkInterface
    process: Process
    handshake_s: float
    on_bug: Callable[[BaseException], None]
    wire_format: WireFormat = RAFT

    @override
    async def listen(self, own: RaftMember, owner: LinkOwner) -> None:
        self.station.listening = self.process
        self.station.accept = lambda end: end.open(self._link(owner, None, end))

    @override
    async def dial(self, peer: RaftMember, owner: LinkOwner) -> None:
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[End | None] = loop.create_future()
        _Connect(self.wires, self.station, self.wires.stations[peer.node_id], self.process, answer).attempt()
        async with asyncio.timeout(self.handshake_s):
            end = await answer
        if end is None:
            raise ConnectionRefusedError("nobody listens there")
        end.open(self._link(owner, peer.node_id, end))

    @override
    async def close(self) -> None:
        if self.station.listening is self.process:
            self.station.accept = self.station.listening = None

    def _link(self, owner: LinkOwner, expected: str | None, end: End) -> Link:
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
    """One attempt to connect."""

    wires: SimulatedTcp
    here: NetworkInterface
    there: NetworkInterface
    process: Process
    answer: "asyncio.Future[End | None]"

    def attempt(self) -> None:
        wires = self.wires
        here = self.here
        there = self.there
        if not self.process.alive or self.answer.done():
            return
        if wires.passes(here, there) and wires.passes(there, here):
            wires.world.after(wires.delay_ns(here, there), self._arrive)
        else:
            wires.world.after(RETRY_NS, self.attempt)

    def _arrive(self) -> None:
        wires = self.wires
        there = self.there
        if there.is_dark:
            self.attempt()
            return
        mine = None
        if there.accept is not None and there.listening is not None and self.process.alive:
            accept = there.accept
            process = there.listening
            mine = End(wires, self.here, self.process)
            other = End(wires, there, process)
            mine.join(other)
            other.join(mine)
            process.post(0, lambda: process.loop.call_soon(self._accept, accept, other))
        self.process.post(wires.delay_ns(there, self.here), lambda: self.process.loop.call_soon(self._settle, mine))

    @staticmethod
    def _accept(accept: Accept, end: End) -> None:
        if not end.is_gone:
            accept(end)

    def _settle(self, end: End | None) -> None:
        if not self.answer.done():
            self.answer.set_result(end)
        elif end is not None and not end.is_gone:
            end.reset_other()
