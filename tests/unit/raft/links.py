"""The stage's clock and connections, which only the test drives."""

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.connections import PeerConnection
from garbagetruck.cluster.raft.network import LinkOwner
from garbagetruck.cluster.raft.pysyncobj import Consensus, StockTransport
from garbagetruck.cluster.raft.tls import PeerNames
from garbagetruck.cluster.raft.voters import Voters
from garbagetruck.cluster.raft.wire import Frame


def voting(node_id: str, *others: str) -> Voters:
    """The voters as a founder of that name has them before the first entry."""
    voters = Voters(node_id, f"disk-{node_id}")
    voters.set_initial(dict.fromkeys((node_id, *others), ""), is_founder=True)
    return voters


class VirtualTime:
    """The clock of all nodes on the stage; seconds for pysyncobj, nanoseconds for us."""

    def __init__(self) -> None:
        self.now_ns = 1_000_000_000_000

    def monotonic_ns(self) -> int:
        return self.now_ns

    def monotonic(self) -> float:
        return self.now_ns / 1e9

    def advance(self, milliseconds: float) -> None:
        self.now_ns += int(milliseconds * 1_000_000)


class FakeLink:
    """A link whose other end is the test. Unlike a real one, it reports its end synchronously."""

    def __init__(
        self,
        owner: LinkOwner,
        clock: VirtualTime,
        *,
        expected: str | None = None,
        names: PeerNames | None = None,
        address: str = "192.0.2.1",
    ) -> None:
        self._owner = owner
        self._clock = clock
        self.expected = expected
        self.names = names
        self.address = address
        self.read_ns = clock.now_ns
        self.sent: list[wire.Message] = []
        self.unread_bytes = 0
        self.is_open = True
        self.frame_bytes_max = 0

    def open(self) -> FakeLink:
        self._owner.on_open(self)
        return self

    def hear(self, message: wire.Message) -> None:
        self.read_ns = self._clock.now_ns
        self._owner.on_message(self, wire.decode(wire.encode(message)))

    @property
    def waiting_bytes(self) -> int:
        return self.unread_bytes

    def set_frame_limit(self, frame_bytes_max: int) -> None:
        self.frame_bytes_max = frame_bytes_max

    def send(self, message: Frame) -> None:
        if self.is_open:
            self.sent.append(wire.decode(wire.encode(message)))

    async def drain(self) -> None:
        """Nothing waits for the test."""

    def abort(self) -> None:
        if self.is_open:
            self.is_open = False
            self._owner.on_lost(self)

    def close(self) -> None:
        self.abort()


class Plug:
    """A connection of a bare node."""

    def __init__(self, transport: BareTransport, peer_id: str) -> None:
        self.sent: list[wire.Message] = []
        self._transport = transport
        self._peer_id = peer_id

    def hear(self, message: wire.Message) -> None:
        if isinstance(message, wire.RaftMessage):
            self._transport.deliver(self._peer_id, message)

    def abort(self) -> None:
        del self._transport.plugs[self._peer_id]
        self._transport.mark_disconnected(self._peer_id)


class BareTransport(StockTransport):
    """No guard: pysyncobj's messages go out, and come in, as they are."""

    def __init__(self, consensus: Consensus) -> None:
        super().__init__(consensus)
        self.plugs: dict[str, Plug] = {}

    def connect(self, peer_id: str) -> Plug:
        plug = self.plugs[peer_id] = Plug(self, peer_id)
        self.mark_connected(peer_id)
        return plug

    def send_to(self, node_id: str, message: wire.RaftMessage) -> bool:
        plug = self.plugs.get(node_id)
        if plug is not None:
            plug.sent.append(wire.decode(wire.encode(message)))
        return plug is not None


class _Nobody:
    """Hears nothing."""

    def on_connected(self, connection: PeerConnection) -> None: ...
    def on_peer_message(self, connection: PeerConnection, message: Frame) -> None: ...
    def on_disconnected(self, connection: PeerConnection) -> None: ...


NOBODY = _Nobody()
