"""The connections between the nodes' main loops. Each node has one connection to each peer.

`PeerMesh` sends requests over these connections, and answers the peers' requests. The connections follow the same rules
as Raft's. They need mutual TLS, loopback or `insecure_plaintext`, and have bounded queues. They begin with a handshake
that identifies the cluster, its incarnation, the node's disk and the format.

Invariants:
- Both nodes send requests over the same connection, so a follower does not have to connect when the leader changes.
- When a connection closes, the requests that this node sent over it fail. They may or may not have been carried out.
- The requests that this node received over a closed connection are cancelled. That removes their operations from the
  commit queue, unless they are already in a batch.

This module does not deal with what the requests mean, or with which node is the leader.
"""

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from random import Random
from typing import override

from garbagetruck.base.pacing import seconds_until_in_step
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.errors import OutcomeUnknown, Overloaded
from garbagetruck.cluster.fatal import Tasks
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.machine.records import MemberRecord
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
    build_failure_response,
)
from garbagetruck.cluster.status import NodeStatus

CHECK_MS = 200
"""The interval at which connections are checked for timeouts. It is much shorter than those timeouts."""
STOP_GRACE_S = 1.0
"""How long a stopping node waits to finish the peers' requests that it is still serving."""
ENVELOPE_BYTES_MAX = 1_024
"""The space reserved in a response to a peer for everything other than the encoded results of the operations."""
RUNS_MAX = 16
"""How many random process ids `PeerRuns` remembers for each peer's data folder. Beyond this, the oldest is dropped."""


class PeerRuns:
    """Detects two processes that run on copies of the same data folder, for example after a machine was cloned.

    Both processes have a valid node id and disk id, but neither knows how the other has voted. To tell them apart, each
    process picks a random id, its `run`, when it starts. If an earlier `run` reappears after a later one, there must be
    a copy. It cannot be an ordinary restart, because a folder stays locked until its process ends, and a peer's old
    connection is closed before anything is read from its new one.

    Runs are tracked by disk id rather than by node id, because a dead node may come back while its replacement is
    joining.
    """

    def __init__(self) -> None:
        self._runs: dict[str, list[str]] = {}

    def detect_duplicate_process(self, disk_id: str, run: str) -> bool:
        """Record a request from the process `run`. Return True if another process also uses the disk `disk_id`.

        True is returned only once for each duplicate, because a process exits when it is told that it is a duplicate.
        """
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
    """Checks peers' disk ids against the member records. `members` returns those records from the state machine."""

    def __init__(self, members: Callable[[], Iterable[MemberRecord]]) -> None:
        self._members = members

    @override
    def accepts_disk(self, node_id: str, disk_id: str, *, is_founder: bool = True) -> bool:
        known = next((each.disk_id for each in self._members() if each.id == node_id), "")
        return known in ("", disk_id)

    @override
    def has_different_disk(self, node_id: str, disk_id: str) -> bool:
        return not self.accepts_disk(node_id, disk_id)


class PeerMesh(ConnectionListener):
    """Maintains the connections to all peers, and sends and serves requests over them.

    It runs on the node's main loop, between `start` and `stop`. `members` lists all nodes with their peer addresses,
    including this node. `settings` are Raft's settings, which apply to these connections too. If `network` is None, TCP
    is used. Once a peer has `outstanding_max` requests in progress, its further requests fail with `Overloaded`.
    Status and stream requests are exempt.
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
                identity,
                peer_ids,
                disks,
                entry_format=settings.entry_format,
                entry_format_min=settings.entry_format_min,
                protocol=PEER.protocol,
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
        self.check_links = self._peering.send_health_checks
        self.run = f"{random.getrandbits(128):032x}"
        """A random id for this process, by which peers detect a copied data folder. See `PeerRuns`."""
        self._runs = PeerRuns()
        self._node_id = identity.node_id
        self.low_on_memory: frozenset[str] = frozenset()
        """The ids of the nodes whose memory alarm is on, among this node and its connected peers."""
        self.own_streams = OpenStreams(monotonic_ns)
        self._request_ids = itertools.count(1)
        self._sent: dict[PeerConnection, dict[int, asyncio.Future[Frame]]] = defaultdict(dict)
        self._serving: dict[PeerConnection, Tasks] = defaultdict(lambda: Tasks(on_fatal))
        self._network = network
        self._is_started = False
        self._timer: asyncio.TimerHandle | None = None
        self._checked_ns = 0

    def set_request_handlers(
        self,
        handle: Callable[[PeerRequest], Awaitable[PeerResponse]],
        status: Callable[[], NodeStatus],
        places: Callable[[], tuple[WireAddresses, ...]],
        checked: Callable[[NodeStatus, Iterable[str], float], Awaitable[NodeStatus]],
    ) -> None:
        """Set the callbacks that produce the responses to peers' requests. Call this before `start`.

        `handle` serves forwarded requests. `status` returns this node's status, and `places` the members' addresses.
        `checked` runs health checks, and adds their results to a status.
        """
        self._handle = handle
        self._status = status
        self._get_addresses = places
        self._run_health_checks = checked

    @property
    def connected(self) -> frozenset[str]:
        """The ids of the connected peers."""
        return self._connections.connected

    @property
    def refusals(self) -> Mapping[str, int]:
        """The number of times that a connection or its input was refused, by cause."""
        return self._refusals.counts

    def set_members(self, members: Sequence[RaftMember]) -> None:
        """Connect to exactly these members. A change of this node's own address takes effect only at the next start."""
        self._peering.set_members(members)

    async def start(self) -> None:
        """Start listening, and connect to the peers. Raise `OSError` if the port cannot be opened."""
        await self._peering.start(self._network)
        self._is_started = True
        self._checked_ns = self._monotonic_ns()
        self._schedule_timeout_check()

    async def stop(self) -> None:
        """Give requests in progress a moment to finish, and then close all connections. This is idempotent."""
        if not self._is_started:
            return
        self._is_started = False
        await self._peering.stop_connecting()
        await asyncio.gather(*(each.wait(STOP_GRACE_S) for each in self._serving.values()))
        if self._timer is not None:
            self._timer.cancel()
        self._peering.close()

    def _schedule_timeout_check(self) -> None:
        delay_s = seconds_until_in_step(CHECK_MS / 1_000)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._check_timeouts)

    def _check_timeouts(self) -> None:
        now_ns = self._monotonic_ns()
        delay_ms = (now_ns - self._checked_ns) // NS_PER_MS - CHECK_MS
        self._checked_ns = now_ns
        if delay_ms > self._settings.keep_alive_ms:
            # This process was paused, so messages may be waiting unread. Do not mistake that for silent peers.
            self._connections.extend_timeouts()
        else:
            self._connections.check_timeouts()
        self._schedule_timeout_check()

    def request(self, node_id: str, build: Callable[[int], Frame]) -> asyncio.Future[Frame]:
        """Send a request to a peer, and return a future for the response. `build` creates the request from its id.

        Raise `PeerUnreachable` if nothing was sent. The future fails with `PeerUnreachable` if the connection closes
        before the response arrives. There is no timeout, so the caller must cancel the future when it gives up.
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
        """Wait until the send buffer to a peer has drained. Return immediately if the peer is not connected."""
        if (connection := self._connections.get(node_id)) is not None:
            await connection.link.drain()

    async def request_status(self, node_id: str, check: tuple[str, ...] = (), check_s: float = 0.0) -> StatusResponse:
        """Request a peer's status.

        If `check` lists node ids, the peer first checks its own health and its connections to those nodes, for at most
        `check_s`. Raise `PeerUnreachable` on failure. The caller must apply a timeout.
        """
        response = await self.request(node_id, partial(self._build_status_request, check=check, check_s=check_s))
        if not isinstance(response, StatusResponse):
            raise PeerUnreachable(f"{node_id} sent the wrong kind of response")
        return response

    async def query_stream_state(self, node_id: str, session_id: str, latest_stream_id: str) -> Sighting:
        """Return the state of a session's gRPC stream on the node `node_id`, which may be this node.

        See `MemberStreams`.
        """
        if node_id == self._node_id:
            return self.own_streams.get_stream_state(session_id, latest_stream_id)
        response = await self.request(node_id, lambda number: StreamRequest(number, session_id, latest_stream_id))
        if not isinstance(response, StreamResponse):
            raise PeerUnreachable(f"{node_id} sent the wrong kind of response")
        return response.sighting

    def announce_memory_alarm(self, low: bool) -> None:
        """Tell every peer whether this node is low on memory, so that a newly elected leader already knows."""
        self._record_memory_alarm(self._node_id, low=low)
        for node_id in sorted(self.connected):
            if (connection := self._connections.get(node_id)) is not None:
                self._connections.send(connection, self._build_status_request())

    def _record_memory_alarm(self, node_id: str, *, low: bool) -> None:
        if low:
            self.low_on_memory |= {node_id}
        else:
            self.low_on_memory -= {node_id}

    def _build_status_request(
        self, request_id: int = 0, check: tuple[str, ...] = (), check_s: float = 0.0
    ) -> StatusRequest:
        """Build a status request.

        With a `request_id` of 0, the request only tells the peer whether this node is low on memory. A status request
        is used for that purpose because every version can decode it.
        """
        is_low = self._node_id in self.low_on_memory
        run = self.run if request_id else ""
        return StatusRequest(request_id, run, is_low, check, check_s)

    @override
    def on_connected(self, connection: PeerConnection) -> None:
        if self._node_id in self.low_on_memory:
            self._connections.send(connection, self._build_status_request())

    @override
    def on_peer_message(self, connection: PeerConnection, message: Frame) -> None:
        if isinstance(message, PeerRequest):
            serving = self._serving[connection]
            if len(serving) < self._outstanding_max:
                serving.start(self._serve_request(connection, message), "peer-request")
            else:
                error = Overloaded(
                    f"the leader is busy with {len(serving)} requests from this node; nothing was applied"
                )
                self._connections.send(connection, build_failure_response(message.id, error))
        elif isinstance(message, StatusRequest) and message.check:
            self._serving[connection].start(self._serve_health_check(connection, message), "peer-check")
        elif isinstance(message, StatusRequest):
            assert connection.hello is not None
            self._record_memory_alarm(connection.name, low=message.memory_low)
            is_second = self._runs.detect_duplicate_process(connection.hello.disk_id, message.run)
            status = StatusResponse.from_status(message.id, self._status(), self._get_addresses(), is_second=is_second)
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
        self._record_memory_alarm(connection.name, low=False)
        for waiting in self._sent.pop(connection, {}).values():
            if not waiting.done():
                waiting.set_exception(PeerUnreachable(f"the connection to {connection.name} ended"))
        if connection in self._serving:
            self._serving.pop(connection).cancel()

    async def _serve_health_check(self, connection: PeerConnection, request: StatusRequest) -> None:
        """Run the health checks that a status request asks for, and send the resulting status."""
        status = await self._run_health_checks(self._status(), request.check, request.check_s)
        self._connections.send(connection, StatusResponse.from_status(request.id, status, (), is_second=False))

    async def _serve_request(self, connection: PeerConnection, request: PeerRequest) -> None:
        try:
            response = await self._handle(request)
        except Exception:  # expected errors are returned as responses, so an exception here is a bug
            connection.link.abort()
            raise
        if isinstance(response, OutcomesResponse) and len(response.outcomes) > FRAME_BYTES_MAX - ENVELOPE_BYTES_MAX:
            text = f"the outcomes are too large to send ({len(response.outcomes)} bytes); the operations were applied"
            response = build_failure_response(response.id, OutcomeUnknown(text))
        self._connections.send(connection, response)
