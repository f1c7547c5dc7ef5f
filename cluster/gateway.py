"""The interfaces through which the API uses the rest of a node. The main one, `Gateway`, leads to the state machine.

The API depends only on these interfaces, and not on handlers, peer connections or Prometheus. The node implements
`Gateway` in `replication/submit.py`; tests implement it over a bare state machine. Everything runs on the node's main
loop.
"""

from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Protocol

import msgspec
from google.protobuf.message import Message

from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import CleanupSpec, MemberRecord
from garbagetruck.cluster.machine.records.operations import ClientOperation, RecordPlace
from garbagetruck.cluster.machine.records.outcomes import Outcome
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.v1 import history_pb2

# -- The gateway -------------------------------------------------------------------------------------------------------


class Consistency(Enum):
    LINEARIZABLE = "linearizable"
    STALE = "stale"


@dataclass(frozen=True, slots=True)
class ReadView:
    """The state from which a read request may be answered.

    Use it before the next `await`, because the state keeps changing.
    """

    machine: Machine
    clock_ms: int
    """The cluster time from which remaining times are computed. It is never earlier than the state machine's clock."""
    applied_index: int
    age_ms: int
    """An upper bound on how stale the view is, or -1 if that is unknown.

    It is 0 for a linearizable read, and otherwise the time since the last contact with a leader.
    """


class Header(msgspec.Struct, frozen=True):
    """The header of every API response: which node answered, who leads, and how far the node has applied the log."""

    cluster_id: str
    node_id: str
    leader_id: str
    leader_api: str
    term: int
    applied_index: int
    clock_ms: int
    age_ms: int
    incarnation: int
    """A number that rises each time the cluster is restored.

    It is 0 until this node has applied its first log entry.
    """


class Gateway(Protocol):
    """Reads and writes the replicated state machine from any node, whether it is the leader or a follower."""

    def header(self) -> Header: ...

    def entered_ms(self) -> int:
        """Return the cluster time of the last applied log entry. A new operation gets this time as its `entered_ms`.

        The result is never ahead of the leader's clock.
        """
        ...

    async def submit(
        self, operations: Sequence[ClientOperation | RecordPlace], *, timeout_s: float
    ) -> Sequence[Outcome]:
        """Replicate and apply the operations in order, and return one outcome for each.

        The operations share one log entry if it has room for them. `timeout_s` must be positive. Raises a subclass of
        `OperatingError` on failure.
        """
        ...

    async def read(self, consistency: Consistency, *, timeout_s: float) -> ReadView:
        """Wait until the local state is current enough for `consistency`, and return a view of it.

        Raises `NoLeader`, `NoQuorum`, `Starting` or `NotLeader`.
        """
        ...

    async def transfer_leadership(self, to: str, *, timeout_s: float) -> str:
        """Make `to` the leader, or the most up-to-date peer if `to` is empty. Return the new leader.

        The call is idempotent. Raises `TransferFailed`, or any error that `submit` raises.
        """
        ...

    async def wait_applied_past(self, event_index: int) -> None:
        """Wait until the index of the state machine's last event exceeds `event_index`. The Watch RPC uses this."""
        ...


# -- Handlers, members, status and metrics -----------------------------------------------------------------------------


class Presence(Enum):
    """What a store has at a target."""

    FILE = auto()
    """A file or an object."""
    FOLDER = auto()
    ABSENT = auto()
    UNKNOWN = auto()


class StoreUnavailable(Exception):
    """A handler cannot say what its store has. The message says why."""


class TargetUnobservable(Exception):
    """A handler cannot tell whether a target exists, and asking again will not help. The message says why."""


class CleanupResolver(Protocol):
    """The API's view of the registered handlers."""

    def resolve_cleanup(self, handler: str, parameters: Mapping[str, str]) -> CleanupSpec:
        """Validate the handler and parameters that a client gave, and return the cleanup with its canonical target.

        Performs no I/O. Raises the `CallError` of `errors.unknown_handler`, `handler_disabled` or `invalid_parameters`.
        """
        ...

    def normalize_search_target(self, text: str) -> str:
        """Convert a target or file path from a search request to the form in which the cluster stores targets."""
        ...

    def to_current_target(self, cleanup: CleanupSpec) -> str:
        """Return the cleanup's target with the current location of its store, which may have moved.

        See `store_comparison`.
        """
        ...

    def may_keep(self, handler: str, parameters: Mapping[str, str]) -> bool:
        """Return True if the handler may decide to keep the resource, so that it is not deleted.

        `resolve_cleanup` must have accepted the cleanup.
        """
        ...

    def who_is_asked(self, cleanup: CleanupSpec) -> str:
        """Return whom the cleanup asks whether it may delete, in words such as "the database".

        Return "" if it asks nobody, or if this node lacks its handler. Performs no I/O.
        """
        del cleanup
        return ""

    def has_handler(self, handler: str) -> bool:
        """Return True if the handler is registered on this node."""
        ...

    def has_workers(self, handler: str) -> bool:
        """Return True if the handler is registered on this node with the kind `worker`."""
        ...

    def disabled(self) -> Mapping[str, str]:
        """Return the handlers that are disabled on this node, each with the reason."""
        return {}

    def temporary_roots(self) -> Sequence[tuple[str, TemporaryRoot]]:
        """Return (handler name, root) for every folder or bucket in which clients can create temporary files."""
        return ()

    def built_in_roots(self) -> Sequence[TemporaryRoot]:
        """Return the temporary roots of the built-in handlers only. This calls no plug-in code, which might fail."""
        return ()

    def per_host_handlers(self) -> Sequence[str]:
        """Return the names of the `per_host` handlers, whose workers each clean a root on their own host."""
        return ()

    async def target_exists(self, handler: str, parameters: Mapping[str, str]) -> bool | None:
        """Return whether the target exists in the handler's store, or None if the handler cannot determine that."""
        del handler, parameters
        return None

    async def inspect_target(self, handler: str, parameters: Mapping[str, str]) -> Presence:
        """Return what the handler's store has at the target. Unlike `target_exists`, this recognizes a local folder.

        Raises `StoreUnavailable` if the fault lies with this node or the store, and not with the target.
        """
        is_there = await self.target_exists(handler, parameters)
        if is_there is None:
            return Presence.UNKNOWN
        return Presence.FILE if is_there else Presence.ABSENT

    async def is_target_there(self, cleanup: CleanupSpec) -> bool:
        """Return whether the target exists, and never guess. Raises `TargetUnobservable` or `StoreUnavailable`."""
        del cleanup
        raise TargetUnobservable("it does not look at its targets")

    async def find_traces(self, handler: str, parameters: Mapping[str, str], namespace: str) -> Traces | None:
        """Return what the handler's store and trash have of the target, or None if the handler cannot search them.

        Raises `StoreUnavailable` if the handler is disabled, or its store does not answer. The caller sets a timeout.
        """
        del handler, parameters, namespace
        return None

    async def list_traces(
        self, handler: str, parameters: Mapping[str, str], namespace: str, limit: int
    ) -> Mapping[str, Traces] | None:
        """Return the traces of each file, link or object below a folder or prefix, or None if the handler cannot list.

        The keys are relative paths, at most `limit + 1` of them. They are as the store has them, so the handler may
        refuse some as targets. Raises `StoreUnavailable` rather than leave one out. The caller sets a timeout.
        """
        del handler, parameters, namespace, limit
        return None

    def list_keepers(self) -> Mapping[str, str]:
        """Return the handlers that may keep a resource, each with who decides that, in words such as "a query"."""
        return {}

    async def find_reason_to_keep(self, cleanup: CleanupSpec) -> str | None:
        """Return why the handler would keep the resource now, as for `keep_if`, or None. No worker is asked.

        Raises `StoreUnavailable` if the handler cannot say. The caller sets a timeout.
        """
        del cleanup
        return None


class WorkerRefused(Exception):
    """The leader rejects a worker's request.

    `reason` is the name of an `ErrorReason`, and `problem` describes what is wrong and how to fix it.
    """

    def __init__(self, reason: str, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.reason = reason
        self.field = field
        self.problem = problem


class WorkerCalls(Protocol):
    """Routes the RPCs of workers to the leader, from any node."""

    async def call(self, request: Message, grant: Grant, *, timeout_s: float) -> Any:
        """Send a validated `WorkerService` or `ListHandlers` request to the leader, and return the response.

        An `AcquireRequest` has a worker observe the target of its `cleanup`, and returns the `TaskAnswer`.

        `grant` holds the caller's permissions. The call is idempotent. Raises `WorkerRefused` or `OperatingError`.
        """
        ...


class MemberCheck(Protocol):
    """Checks a new member against this node's settings."""

    def problem(self, member: MemberRecord) -> tuple[str, str] | None:
        """Return (invalid field, problem) if no node of this cluster could connect to the member, or else None."""
        ...


class PeerUnreachable(Exception):
    """A peer is not connected, or the stream to it broke. A client never sees this error."""


class PeerStatus(Protocol):
    """Provides the status of this node and of its peers."""

    def local_status(self) -> NodeStatus:
        """Return this node's current status."""
        ...

    async def fetch_status(self, member: MemberRecord, *, check_s: float = 0.0) -> NodeStatus:
        """Request a member's status. With `check_s`, the member first runs a health check of at most that many seconds.

        The result of the check is in `NodeStatus.failures`. The caller must set a timeout. Raises `PeerUnreachable`.
        """
        ...


class MethodObserver(Protocol):
    """Records the metrics of one gRPC method."""

    def record_call_started(self) -> None:
        """Record that a call has started."""

    def record_call_finished(self, code: str, seconds: float) -> None:
        """Record that a call has ended after `seconds` with the status `code`, such as `OK` or `NOT_FOUND`."""


class CallObserver(Protocol):
    """Provides the metrics recorder for each gRPC method."""

    def create_method_observer(self, service: str, method: str, kind: str) -> MethodObserver:
        """Return the metrics recorder for one gRPC method. This is called once for each method.

        `kind` is unary, server_stream, client_stream or bidi_stream.
        """
        ...


# -- Snapshots ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotRecord:
    """The metadata of a complete snapshot in the backup storage. cluster.proto documents the fields and their units."""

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
        """The key by which snapshots are sorted. A later snapshot has a greater key."""
        return f"{self.incarnation:019d}.{self.applied_index:019d}.{self.id}"


@dataclass(frozen=True, slots=True)
class Verified:
    """A progress report from verifying a snapshot. Verification stops at the first damage or after the last chunk."""

    snapshot: SnapshotRecord
    chunks: int
    size_bytes: int
    is_done: bool = False
    damage: str = ""


class UnknownSnapshot(Exception):
    """The requested snapshot is not in the backup storage. It never existed, or it was deleted."""


class SnapshotSource(Protocol):
    """Creates, lists and verifies the snapshots in the backup storage. Runs on the node's main loop.

    The methods that use the storage raise `StorageAbsent`, `StorageAway` or `StorageRefused`.
    """

    async def create(self, member: MemberRecord | None, request_id: str, *, timeout_s: float) -> SnapshotRecord:
        """Make `member`, or this node if it is None, take a snapshot and upload it to the storage.

        The work continues in the background after `timeout_s`. Raises `SnapshotNotTaken`, `MemberUnreachable`,
        `FeatureNotEnabled`, `Overloaded` or `OutcomeUnknown`.
        """
        ...

    async def list(self) -> Sequence[SnapshotRecord]:
        """Return all complete snapshots in the storage."""
        ...

    def save(self) -> AsyncGenerator[bytes]:
        """Take a snapshot of this node, and yield the file in chunks of at most 1 MiB. This needs no backup storage.

        Raises `SnapshotNotTaken` or `Overloaded`.
        """
        ...

    def verify(self, snapshot_id: str) -> AsyncGenerator[Verified]:
        """Read a stored snapshot up to its end or its first damage, and yield progress reports.

        Raises `UnknownSnapshot`, or `Overloaded` while other snapshots are being read.
        """
        ...


# -- The history -------------------------------------------------------------------------------------------------------

HistoryCursor = tuple[int, int]
"""An opaque pagination cursor for searching the history. Only the storage interprets it."""


class HistorySource(Protocol):
    """Reads the history of cleanups from the backup storage.

    Each method can raise `StorageAway` or `StorageRefused`.
    """

    async def coverage(self, wanted: history_pb2.ListHistoryRequest) -> history_pb2.ListHistoryResponse:
        """Return which period the history covers: its start, its end, and its gaps within the requested period.

        The result is a `ListHistoryResponse` without rows.
        """
        ...

    async def search(
        self,
        wanted: history_pb2.ListHistoryRequest,
        after: HistoryCursor | None,
        rows_max: int,
        grant: Grant,
        other_targets: Iterable[str] = (),
    ) -> tuple[Iterable[tuple[HistoryCursor, history_pb2.HistoryRow]], HistoryCursor | None]:
        """Return one page of the matching rows that `grant` may see, newest first, and the cursor for the next page.

        The cursor is None after the last page. An empty namespace in the request matches all namespaces.
        A row with one of the `other_targets` passes the request's filter `target`, too.
        """
        ...
