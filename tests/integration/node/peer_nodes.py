"""Two nodes' connections to each other, and what answers on them."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

from garbagetruck.cluster.machine.records import MemberRecord
from garbagetruck.cluster.machine.records.codec import decode_operations, encode_outcomes
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.raft.connections import Disks
from garbagetruck.cluster.raft.settings import Identity, RaftMember, RaftSettings
from garbagetruck.cluster.raft.tls import TlsFiles
from garbagetruck.cluster.replication.peers.forwarding import Forwarder, MessageBounds
from garbagetruck.cluster.replication.peers.mesh import PeerMesh
from garbagetruck.cluster.replication.peers.wire import (
    FRAME_BYTES_MAX,
    FailureResponse,
    OutcomesResponse,
    PeerRequest,
    PeerResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    SubmitRequest,
)
from garbagetruck.cluster.status import NodeRole, NodeStatus
from tests.integration.clock import loop_clock
from tests.integration.ports import reserved_port
from tests.support.waiting import eventually
from tests.unit.replication.rig import acquire

BOUNDS = MessageBounds(1_000, 1 << 20, 100)
SETTINGS = RaftSettings(connection_retry_ms=10, connection_retry_ms_max=50)
STATUS = NodeStatus("", NodeRole.FOLLOWER, 4, 7, 8, "1.2.3", 2**64 - 1, 9_000)
NAMES = ("n1", "n2")


class EchoHandler:
    """Acknowledges every operation, unless the test holds it back."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.gate.set()
        self.waiting = asyncio.Event()
        self.asked = 0
        self.cancelled = asyncio.Event()

    async def handle(self, request: PeerRequest) -> PeerResponse:
        self.asked += 1
        if isinstance(request, ReadIndexRequest):
            return ReadIndexResponse(request.id, 12, 3_400, 5)
        assert isinstance(request, SubmitRequest)
        self.waiting.set()
        try:
            await self.gate.wait()
        except asyncio.CancelledError:
            self.cancelled.set()
            raise
        operations = decode_operations(request.operations)
        if operations[0] == acquire(666):
            return FailureResponse(request.id, "NOT_LEADER", "not I", "127.0.0.1:9")
        if operations[0] == acquire(777):
            raise ZeroDivisionError("a bug")
        if operations[0] == acquire(888):
            return OutcomesResponse(request.id, bytes(FRAME_BYTES_MAX))
        return OutcomesResponse(request.id, encode_outcomes([Acknowledged(n) for n, _ in enumerate(operations)]))


class AnyDisk(Disks):
    def accepts_disk(self, node_id: str, disk_id: str, *, is_founder: bool = True) -> bool:
        return True

    def has_different_disk(self, node_id: str, disk_id: str) -> bool:
        return False


class Node:
    """A mesh, what answers on it, and a way to ask."""

    def __init__(
        self,
        name: str,
        members: list[RaftMember],
        settings: RaftSettings,
        *,
        cluster_id: str = "c",
        disks: Disks | None = None,
        disk_id: str = "",
        outstanding_max: int = 100,
    ) -> None:
        self.members = members
        self.handler = EchoHandler()
        self.fatal: list[BaseException] = []
        self.mesh = PeerMesh(
            identity=Identity(cluster_id, name, disk_id or f"disk-{name}"),
            members=members,
            disks=disks or AnyDisk(),
            settings=settings,
            outstanding_max=outstanding_max,
            monotonic_ns=loop_clock(),
            random=random.Random(name),
            on_fatal=self.fatal.append,
            network=None,
        )
        self.mesh.set_request_handlers(self.handler.handle, lambda: STATUS, tuple, None)
        self.forwarder = Forwarder(link=self.mesh, bounds=BOUNDS, on_fatal=self.fatal.append)

    async def stop(self) -> None:
        await self.forwarder.stop()
        await self.mesh.stop()

    async def until_connected(self, *names: str) -> None:
        await eventually(lambda: self.mesh.connected == set(names), 10)


def free_members() -> list[RaftMember]:
    return [RaftMember(name, f"127.0.0.1:{reserved_port()}") for name in NAMES]


@asynccontextmanager
async def meshed(
    settings: Callable[[str], RaftSettings] = lambda _: SETTINGS, *, outstanding_max: int = 100
) -> AsyncIterator[tuple[Node, Node]]:
    members = free_members()
    first, second = (Node(name, members, settings(name), outstanding_max=outstanding_max) for name in NAMES)
    try:
        await first.mesh.start()
        await second.mesh.start()
        await first.until_connected("n2")
        await second.until_connected("n1")
        yield first, second
    finally:
        await first.stop()
        await second.stop()


def secured(files: Callable[[str], TlsFiles]) -> Callable[[str], RaftSettings]:
    return lambda name: replace(SETTINGS, tls=files(name))


def record(node_id: str, disk_id: str) -> MemberRecord:
    return MemberRecord(node_id, "", "", "", "", disk_id, 1)
