"""The interfaces between a node and its API: the gateway to the machine, and smaller ones.

The API knows only these interfaces, and nothing of handlers, peer connections or Prometheus. The node implements
`Gateway` in `replication/submit.py`; tests implement it over a bare machine. Everything runs on the node's main loop.
"""

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Protocol

import msgspec
from google.protobuf.message import Message

from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import CleanupSpec, MemberRecord
from garbagetruck.cluster.machine.operations import ClientOperation
from garbagetruck.cluster.machine.outcomes import Outcome
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.v1 import history_pb2

# -- The gateway -------------------------------------------------------------------------------------------------------


class Consistency(Enum):
    LINEARIZABLE = "linearizable"
    STALE = "stale"


@dataclass(frozen=True, slots=True)
class ReadView:
    """What a read may answer from. Use it before the next await: the machine moves on."""

    machine: Machine
    clock_ms: int
    """Cluster time to count remaining times from: never before the machine's own."""
    applied_index: int
    age_ms: int
    """An upper bound on the view's age: 0 if linearizable, else the time since a leader was heard; -1 if unknown."""


class Header(msgspec.Struct, frozen=True):
    """The node's position, which every response carries."""

    cluster_id: str
    node_id: str
    leader_id: str
    leader_api: str
    term: int
    applied_index: int
    clock_ms: int
    age_ms: int
    incarnation: int
    """0 until this node has applied the cluster's first entry."""


class Gateway(Protocol):
    """Access to the replicated machine from any node."""

    def header(self) -> Header: ...

    def entered_ms(self) -> int:
        """Cluster time for `entered_ms` of an operation made now: never ahead of the leader's."""
        ...

    async def submit(self, operations: Sequence[ClientOperation], *, timeout_s: float) -> Sequence[Outcome]:
        """Apply the operations in order, one outcome each; together in one batch where it has room.

        Raises `OperatingError` subclasses as their names say. `timeout_s` is positive.
        """
        ...

    async def read(self, consistency: Consistency, *, timeout_s: float) -> ReadView:
        """Wait until the machine may answer. Raises `NoLeader`, `NoQuorum`, `Starting`, `NotLeader`."""
        ...

    async def transfer_leadership(self, to: str, *, timeout_s: float) -> str:
        """Make `to` the leader, or the most advanced peer if `to` is empty. Returns the new leader.

        Raises `TransferFailed`, and what `submit` raises. Harmless to repeat.
        """
        ...

    async def wait_applied_past(self, event_index: int) -> None:
        """Return when the machine's last event index exceeds `event_index` (for Watch)."""
        ...


# -- Handlers, members, status and metrics -----------------------------------------------------------------------------


class CleanupResolver(Protocol):
    """The API's view of the registered handlers."""

    def complete(self, handler: str, parameters: Mapping[str, str]) -> CleanupSpec:
        """Check what a client named, and derive its canonical target. No I/O.

        Raises the `CallError` of `errors.unknown_handler`, `handler_disabled` or `invalid_parameters`.
        """
        ...

    def search_spelling(self, text: str) -> str:
        """A target that somebody searches for, as the cluster spells it."""
        ...

    def own_spelling(self, cleanup: CleanupSpec) -> str:
        """Its target, spelled with the place where its store is now. See `store_comparison`."""
        ...

    def may_keep(self, handler: str, parameters: Mapping[str, str]) -> bool:
        """Whether this cleanup, which `complete` accepted, can decide to keep its resource."""
        ...

    def knows(self, handler: str) -> bool:
        """Whether it is registered on this node."""
        ...

    def has_workers(self, handler: str) -> bool:
        """Whether it is registered on this node with the kind `worker`."""
        ...

    def disabled(self) -> Mapping[str, str]:
        """The handlers of this node that clean nothing now, each with the reason."""
        return {}

    def temporary_roots(self) -> Sequence[tuple[str, TemporaryRoot]]:
        """The roots and buckets of all handlers, each with its handler's name."""
        return ()

    def built_in_roots(self) -> Sequence[TemporaryRoot]:
        """Those of them that need no call of a plug-in, which might fail."""
        return ()

    def per_host_handlers(self) -> Sequence[str]:
        """The handlers whose workers have roots of their own."""
        return ()

    async def is_there(self, handler: str, parameters: Mapping[str, str]) -> bool | None:
        """Whether the handler finds something at this target. None if it cannot tell."""
        del handler, parameters
        return None


class WorkerRefused(Exception):
    """The leader does not take a worker. `reason` is a name of `ErrorReason`, and `problem` includes the remedy."""

    def __init__(self, reason: str, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.reason = reason
        self.field = field
        self.problem = problem


class WorkerCalls(Protocol):
    """Access to the leader's workers from any node."""

    async def call(self, request: Message, grant: Grant, *, timeout_s: float) -> Any:
        """Have the leader answer a checked request of `WorkerService`, or `ListHandlers`, for a caller with `grant`.

        Raises `WorkerRefused` and `OperatingError`. Harmless to repeat.
        """
        ...


class MemberCheck(Protocol):
    """Checks a new member against this node's settings."""

    def problem(self, member: MemberRecord) -> tuple[str, str] | None:
        """The field at fault and its problem, if no node of this cluster could connect to the member."""
        ...


class PeerUnreachable(Exception):
    """A peer is not connected, or the stream to it broke. A client never sees this error."""


class PeerStatus(Protocol):
    """The status of this node and of its peers."""

    def own(self) -> NodeStatus:
        """This node, at this moment."""
        ...

    async def ask(self, member: MemberRecord, *, check_s: float = 0.0) -> NodeStatus:
        """Its status, with the `failures` of a check of up to `check_s`. Raises `PeerUnreachable`. Has no deadline."""
        ...


class MethodObserver(Protocol):
    """What is counted of one method."""

    def started(self) -> None:
        """A call began."""

    def finished(self, code: str, seconds: float) -> None:
        """It ended with this status code (as `OK`, `NOT_FOUND`) after so long."""


class CallObserver(Protocol):
    """Where calls are counted."""

    def method(self, service: str, method: str, kind: str) -> MethodObserver:
        """The counters of one method; called once for each.

        `kind` is unary, server_stream, client_stream or bidi_stream.
        """
        ...


# -- Snapshots ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotRecord:
    """A complete snapshot in the storage. Meanings and units are those of cluster.proto."""

    id: str
    node_id: str
    applied_index: int
    term: int
    clock_ms: int
    incarnation: int
    size_bytes: int
    chunks: int
    digest: str
    """The state's digest, in hexadecimal."""
    format: int
    taken_at_ms: int
    location: str

    @property
    def place(self) -> str:
        """A sort key: later snapshots have greater keys."""
        return f"{self.incarnation:019d}.{self.applied_index:019d}.{self.id}"


@dataclass(frozen=True, slots=True)
class Verified:
    """The progress of a verification. It ends at the first damage or the last chunk."""

    snapshot: SnapshotRecord
    chunks: int
    size_bytes: int
    is_done: bool = False
    damage: str = ""


class UnknownSnapshot(Exception):
    """The storage has no such snapshot, or none any more."""


class SnapshotSource(Protocol):
    """A node's access to the snapshots in the storage. Runs on the node's main loop.

    Each raises `StorageAbsent`, `StorageAway`, `StorageRefused`.
    """

    async def create(self, member: MemberRecord | None, request_id: str, *, timeout_s: float) -> SnapshotRecord:
        """Have `member` take a snapshot and copy it; None is this node. Goes on when `timeout_s` is over.

        Raises `SnapshotNotTaken`, `MemberUnreachable`, `FeatureNotEnabled`, `Overloaded`, `OutcomeUnknown`.
        """
        ...

    async def list(self) -> Sequence[SnapshotRecord]:
        """All complete snapshots."""
        ...

    def save(self) -> AsyncGenerator[bytes, None]:
        """A snapshot of this node as a file, in chunks of at most 1 MiB. It needs no storage.

        Raises `SnapshotNotTaken`, `Overloaded`.
        """
        ...

    def verify(self, snapshot_id: str) -> AsyncGenerator[Verified, None]:
        """Read a snapshot to its end, or to its first damage.

        Raises `UnknownSnapshot`, and `Overloaded` while others are read.
        """
        ...


# -- The history -------------------------------------------------------------------------------------------------------

HistoryCursor = tuple[int, int]
"""The place after which a search goes on. Only the storage knows its meaning."""


class HistorySource(Protocol):
    """A node's access to the history in its storage. Each method raises `StorageAway` and `StorageRefused`."""

    async def coverage(self, wanted: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryResponse:
        """A response without rows: both ends of the history, and the gaps in the wanted period."""
        ...

    async def search(
        self, wanted: history_pb2.ListHistoryRequest, after: HistoryCursor | None, rows_max: int, grant: Grant
    ) -> tuple[Iterable[tuple[HistoryCursor, history_pb2.HistoryRow]], HistoryCursor | None]:
        """The matching rows that the grant covers, the latest first, and where to go on; None at the end.

        An empty namespace matches all.
        """
        ...
