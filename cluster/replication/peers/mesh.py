"""The connections between the nodes' main loops, one to each peer.

`PeerMesh` keeps them by the rules of Raft's connections: mutual TLS or loopback, a greeting that names cluster,
incarnation, disk and format, and bounded queues. It sends requests over them, and answers those of the peers.

Invariants:
- Both nodes send requests over the same connection, so a follower need not connect when the leader changes.
- When a connection ends, the requests that were sent over it fail. They may or may not have been carried out.
- Requests that came over it are cancelled, which withdraws operations that are not sealed yet.

Must not know: what the requests mean, or which node leads.
"""

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from random import Random

from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.errors import OutcomeUnknown, Overloaded
from garbagetruck.cluster.fatal import Tasks
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.machine.model import MemberRecord
from garbagetruck.cluster.open_streams import OpenStreams, Sighting
from garbagetruck.cluster.raft.connections import Admission, ConnectionListener, Disks, PeerConnection, Peering
from garbagetruck.cluster.raft.network import Network, Refusals
from garbagetruck.cluster.raft.settings import Identity, RaftMember, RaftSettings
from garbagetruck.cluster.raft.wire import Frame
from garbagetruck.cluster.replication.peers.wire import (
    FRAME_BYTES_MAX,
    PEER,
    OutcomesResponse,
    PeerRequest,
    PeerResponse,
    StatusRequest,
    StatusResponse,
    StreamRequest,
    StreamResponse,
    WireAddresses,
    failure,
)
from garbagetruck.cluster.status import NodeStatus

CHECK_MS = 200
"""The interval between checks for silent connections. It is far below their timeouts."""
STOP_GRACE_S = 1.0
"""How long a stopping node waits for the answers it still owes."""
ENVELOPE_BYTES_MAX = 1_024
"""What a frame holds beside the outcomes."""
RUNS_MAX = 16
"""How many runs are remembered for each folder. Beyond that, the oldest is forgotten."""


class PeerRuns:
    """Detects two processes that serve copies of one data folder, as after a machine was cloned.

    Both have the right name and disk id, but neither knows the other's votes. Each process draws a random `run` at its
    start. A run that reappears after a later one proves a copy: a folder is locked until its process ends, and a peer's
    new connection ends the former before anything is read from it.

    Runs are kept by disk, not by name, because a dead node may come back while its replacement joins.
    """

    def __init__(self) -> None:
        self._runs: dict[str, list[str]] = {}

    def is_second(self, disk_id: str, run: str) -> bool:
        """Whether another process also serves this disk. True only once: the asking process then exits."""
        runs = self._runs.setdefault(disk_id, [])
        if not run or run in runs[-1:]:
            return False
        if run in runs:
            runs.remove(run)
            return True
        runs.append(run)
        del runs[:-RUNS_MAX]
        return False


class MemberDisks(Disks):
    """The disks that the cluster's own record names: `members` is the machine's."""

    def __init__(self, members: Callable[[], Iterable[MemberRecord]]) -> None:
        self._members = members

    @override
    def is_known_or_new(self, node_id: str, disk_id: str, *, is_founder: bool = True) -> bool:
        known = next((each.disk_id for each in self._members() if each.id == node_id), "")
        return known in ("", disk_id)

    @override
    def has_another(self, node_id: str, disk_id: str) -> bool:
        return not self.is_known_or_new(node_id, disk_id)


class PeerMesh(ConnectionListener):
    """Runs on the node's main loop, between `start` and `stop`.

    `members` lists all nodes with their peer addresses, including this one. Raft's `settings` apply here too. Without a
    `network` it uses TCP. Beyond `outstanding_max` requests of one peer, it answers `Overloaded`.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        members: Sequence[RaftMember],
        disks: Disks,
        settings: RaftSettings,
        outstanding_max: int,
        monotonic_ns: Callable[[], int],
        random: Random,
        on_fatal: Callable[[BaseException], None],
        network: Network | None,
    ) -> None:
        self._settings = settings
        self._outstanding_max = outstanding_max
        self._monotonic_ns = monotonic_ns
        self._on_fatal = on_fatal
        self._refusals = Refusals(identity.node_id, monotonic_ns, event="peer_refused")
        self._peering = Peering(
            identity=identity,
            members=members,
            make_admission=lambda peer_ids: Admission(
                identity, peer_ids, disks, entry_format=settings.entry_format, protocol=PEER.protocol
            ),
            settings=settings,
            refusals=self._refusals,
            monotonic_ns=monotonic_ns,
            random=Random(random.getrandbits(64)),
            listener=self,
            on_bug=on_fatal,
            wire_format=PEER,
        )
        self._connections = self._peering.connections
        self.check_links = self._peering.check_links
        self.run = f"{random.getrandbits(128):032x}"
        """This process's random id: see `PeerRuns`."""
        self._runs = PeerRuns()
        self._node_id = identity.node_id
        self.low_on_memory: frozenset[str] = frozenset()
        """The nodes whose memory alarm is on, among this one and its connected peers."""
        self.own_streams = OpenStreams(monotonic_ns)
        self._request_ids = itertools.count(1)
        self._sent: dict[PeerConnection, dict[int, asyncio.Future[Frame]]] = defaultdict(dict)
        self._serving: dict[PeerConnection, Tasks] = defaultdict(lambda: Tasks(on_fatal))
        self._network = network
        self._is_started = False
        self._timer: asyncio.TimerHandle | None = None
        self._checked_ns = 0

    def serve(
        self,
        handle: Callable[[PeerRequest], Awaitable[PeerResponse]],
        status: Callable[[], NodeStatus],
        places: Callable[[], tuple[WireAddresses, ...]],
        checked: Callable[[NodeStatus, Iterable[str], float], Awaitable[NodeStatus]],
    ) -> None:
        """Set the sources of this node's responses. Call it before `start`."""
        self._handle = handle
        self._status = status
        self._places = places
        self._checked = checked

    @property
    def connected(self) -> frozenset[str]:
        """The ids of the connected peers."""
        return self._connections.connected

    @property
    def refusals(self) -> Mapping[str, int]:
        """What was refused from the network, by cause."""
        return self._refusals.counts

    def set_members(self, members: Sequence[RaftMember]) -> None:
        """Connect to exactly these members. A change of this node's own address applies at the next start."""
        self._peering.set_members(members)

    async def start(self) -> None:
        """Listen, and connect to the peers. Raises OSError."""
        await self._peering.start(self._network)
        self._is_started = True
        self._checked_ns = self._monotonic_ns()
        self._schedule_check()

    async def stop(self) -> None:
        """Answer what can be answered soon, and end all connections. Idempotent."""
        if not self._is_started:
            return
        self._is_started = False
        await self._peering.leave()
        await asyncio.gather(*(each.wait(STOP_GRACE_S) for each in self._serving.values()))
        if self._timer is not None:
            self._timer.cancel()
        self._peering.close()

    def _schedule_check(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(CHECK_MS / 1_000, self._check)

    def _check(self) -> None:
        now_ns = self._monotonic_ns()
        held_up_ms = (now_ns - self._checked_ns) // NS_PER_MS - CHECK_MS
        self._checked_ns = now_ns
        if held_up_ms > self._settings.keep_alive_ms:
            self._connections.extend_timeouts()  # this process was paused: first read what has arrived
        else:
            self._connections.check()
        self._schedule_check()

    def request(self, node_id: str, build: Callable[[int], Frame]) -> asyncio.Future[Frame]:
        """Send the request that `build` makes from a new id. The caller sets the deadline, by cancelling.

        Raises `PeerUnreachable` if nothing was sent. The future raises it if the connection ends before the response.
        """
        connection = self._connections.get(node_id)
        if connection is None:
            raise PeerUnreachable(f"there is no connection to {node_id} at present")
        sent = self._sent[connection]
        request_id = next(self._request_ids)
        response = sent[request_id] = asyncio.get_running_loop().create_future()
        response.add_done_callback(lambda _: sent.pop(request_id))
        self._connections.send(connection, build(request_id))
        return response

    async def drain(self, node_id: str) -> None:
        """Wait while the peer is connected and slow to read."""
        if (connection := self._connections.get(node_id)) is not None:
            await connection.link.drain()

    async def ask_status(self, node_id: str, check: tuple[str, ...] = (), check_s: float = 0.0) -> StatusResponse:
        """Raises `PeerUnreachable`. The caller sets the deadline."""
        response = await self.request(node_id, partial(self._status_request, check=check, check_s=check_s))
        if not isinstance(response, StatusResponse):
            raise PeerUnreachable(f"{node_id} sent the wrong kind of response")
        return response

    async def query_stream_state(self, node_id: str, session_id: str, latest_stream_id: str) -> Sighting:
        """See `MemberStreams`."""
        if node_id == self._node_id:
            return self.own_streams.get_stream_state(session_id, latest_stream_id)
        response = await self.request(node_id, lambda number: StreamRequest(number, session_id, latest_stream_id))
        if not isinstance(response, StreamResponse):
            raise PeerUnreachable(f"{node_id} sent the wrong kind of response")
        return response.sighting

    def announce_memory(self, low: bool) -> None:
        """Tell every peer about this node's memory alarm, so that a new leader knows it at once."""
        self._note_memory(self._node_id, low=low)
        for node_id in sorted(self.connected):
            if (connection := self._connections.get(node_id)) is not None:
                self._connections.send(connection, self._status_request())

    def _note_memory(self, node_id: str, *, low: bool) -> None:
        self.low_on_memory = self.low_on_memory | {node_id} if low else self.low_on_memory - {node_id}

    def _status_request(self, request_id: int = 0, check: tuple[str, ...] = (), check_s: float = 0.0) -> StatusRequest:
        """Without an id it only announces the alarm, in a message that every version reads."""
        is_low = self._node_id in self.low_on_memory
        return StatusRequest(request_id, self.run if request_id else "", is_low, check, check_s)

    @override
    def on_connected(self, connection: PeerConnection) -> None:
        if self._node_id in self.low_on_memory:
            self._connections.send(connection, self._status_request())

    @override
    def on_peer_message(self, connection: PeerConnection, message: Frame) -> None:
        if isinstance(message, PeerRequest):
            serving = self._serving[connection]
            if len(serving) < self._outstanding_max:
                serving.start(self._answer(connection, message), "peer-request")
            else:
                error = Overloaded(f"the leader is serving {len(serving)} requests of this node; nothing was applied")
                self._connections.send(connection, failure(message.id, error))
        elif isinstance(message, StatusRequest) and message.check:
            self._serving[connection].start(self._answer_checked(connection, message), "peer-check")
        elif isinstance(message, StatusRequest):
            assert connection.hello is not None
            self._note_memory(connection.name, low=message.memory_low)
            is_second = self._runs.is_second(connection.hello.disk_id, message.run)
            status = StatusResponse.of(message.id, self._status(), self._places(), is_second=is_second)
            self._connections.send(connection, status)
        elif isinstance(message, StreamRequest):
            sighting = self.own_streams.get_stream_state(message.session_id, message.latest_stream_id)
            self._connections.send(connection, StreamResponse(message.id, sighting))
        else:
            assert isinstance(message, PeerResponse | StatusResponse | StreamResponse)
            waiting = self._sent[connection].get(message.id)
            if waiting is not None and not waiting.done():
                waiting.set_result(message)

    @override
    def on_disconnected(self, connection: PeerConnection) -> None:
        self._note_memory(connection.name, low=False)
        for waiting in self._sent.pop(connection, {}).values():
            if not waiting.done():
                waiting.set_exception(PeerUnreachable(f"the connection to {connection.name} ended"))
        if connection in self._serving:
            self._serving.pop(connection).cancel()

    async def _answer_checked(self, connection: PeerConnection, request: StatusRequest) -> None:
        status = await self._checked(self._status(), request.check, request.check_s)
        self._connections.send(connection, StatusResponse.of(request.id, status, (), is_second=False))

    async def _answer(self, connection: PeerConnection, request: PeerRequest) -> None:
        try:
            response = await self._handle(request)
        except Exception:  # operating errors are responses, so this is a bug
            connection.link.abort()
            raise
        if isinstance(response, OutcomesResponse) and len(response.outcomes) > FRAME_BYTES_MAX - ENVELOPE_BYTES_MAX:
            text = f"the outcomes are too large to send ({len(response.outcomes)} bytes); the operations were applied"
            response = failure(response.id, OutcomeUnknown(text))
        self._connections.send(connection, response)
