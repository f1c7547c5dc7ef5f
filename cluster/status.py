"""The status of one node, which the API, the metrics, the console and the peers all use.

`node/compose.py` fills in the status. A field is sent to peers only if `StatusResponse` includes it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from garbagetruck.base.references import PlaceFacts
from garbagetruck.base.space import Space
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.machine.records import StoreRecord

REACH = "reach"
"""The action in `NodeStatus.failures` that means "could not reach a peer". Either end of the link may be at fault."""


class NodeRole(Enum):
    """A node's role in Raft."""

    LEADER = "leader"
    """The node is the leader, and has applied an entry of its own term."""
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    """The node is a candidate, or has won the election but not yet applied an entry of its own term."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveFacts:
    """This node's view of how far the log has been copied to the archive in the backup storage."""

    archived_index: int = 0
    lag_s: float = 0.0
    """The time since this node applied the oldest entry that is not archived yet, or 0 if all are archived."""
    failing: bool = False
    """True if the backup storage is currently unusable."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryFacts:
    """This node's view of how far the history of cleanups has been written to the backup storage."""

    lag_s: float = 0.0
    """The time since this node applied the oldest entry that is not in the history yet, or 0 if there is none."""
    backlog_bytes: int = 0
    gaps: int = 0
    last_gap_end_ms: int = 0
    """The Unix time at which the history's latest gap ended, or 0 if it has no gap."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerFacts:
    """The status of one handler on the leader. `Handler` in cleanup.proto documents the fields."""

    name: str
    kind: str
    waiting: int = 0
    waiting_for_worker: int = 0
    worker_count: int = 0
    absent_host_count: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartFacts:
    """The result of a node's check of whether it could restart with the files that it has now."""

    problem: str = ""
    """Why the node could not restart, rejoin or serve clients, and how to fix that. Empty if no problem was found."""
    chains: tuple[bytes, ...] = ()
    """The certificate chains that the node would present to its peers after a restart, in PEM form."""
    authorities: bytes = b""
    """The CAs that the node would trust for its peers after a restart, in PEM form."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """What a node reports about itself at one moment."""

    node_id: str
    role: NodeRole
    term: int
    applied_index: int
    commit_index: int
    """The highest index that the node knows to be committed."""
    version: str
    digest: int
    """The 64-bit hash of the state at `applied_index`.

    It is 0 in a status that is built for metrics or health probes, to avoid computing the hash.
    """
    clock_ms: int
    """The cluster time: the running clock on the leader, and the state machine's clock on other nodes."""
    storage_low: bool = False
    """True if the disk that holds the Raft log is low on free space."""
    membership_waits: str = ""
    """A sentence that explains why a membership change is stalled. Only the leader sets it."""
    archive_waits: str = ""
    """A sentence that explains why archiving the log is stalled. Only the leader sets it."""
    cleanups_held: bool = False
    """True if the node has detected, or been told, that the hashes (digests) of the nodes' states do not match.

    The node then starts no cleanups, even if cleanups are not paused.
    """
    leader_id: str | None = None
    """The id of the leader, which may be this node. Empty if no leader is known; None if the node did not report it."""
    voters_apart: tuple[str, ...] = ()
    """The voters to which the leader has no Raft connection. Only the leader sets it."""
    unknown_handlers: tuple[tuple[str, int], ...] = ()
    """(handler, number of waiting cleanups) for each handler that the leader lacks, sorted. Only the leader sets it."""
    disabled_handlers: tuple[tuple[str, str], ...] = ()
    """(handler, reason) for each handler that is disabled on the node, sorted by name."""
    memory_low: bool = False
    """True if the node is almost out of memory, so that its memory alarm is on."""
    access: AccessFacts | None = None
    """The status of the node's grants and certificates, or None if it has neither."""
    absent_workers: tuple[tuple[str, int], ...] = ()
    """(handler, number of cleanups) for each handler whose cleanups wait for a worker, sorted.

    Only the leader sets it.
    """
    handlers_problem: str = ""
    """A sentence that explains why the node could not reload the latest configuration of its handlers."""
    handlers_digest: str = ""
    """A hash of the handlers' names, stores and trash settings. It is empty while members run different versions."""
    memory_bytes: int = 0
    """The resident memory of the process."""
    memory_limit_bytes: int = 0
    disk_free_bytes: int = 0
    """The free space on the disk that holds the Raft log.

    This and the memory fields are 0 if they were not reported.
    """
    history_warnings: tuple[str, ...] = ()
    """Warnings that leave the cluster healthy. The field's name is part of the wire format.

    The leader warns if the history of cleanups lags behind or has a recent gap. Any node warns of a wrong
    `cluster.incarnation`, and of its settings that have no effect.
    """
    stores: tuple[tuple[str, tuple[StoreRecord, ...]], ...] = ()
    """(handler, its stores on this node) for each handler.

    The stores are empty if the handler cannot reach them, or one of its roots has a problem.
    """
    not_ready: tuple[str, ...] = ()
    """Sentences that explain why this node is not ready to serve clients. Empty if it is ready."""
    is_replaying: bool = False
    """True until this node has first caught up with a leader. It may be ready before that. Peers do not report it."""
    spaces: tuple[Space, ...] = ()
    clock_speed: float = 1.0
    """The recent speed of cluster time relative to real time. It is 1 until the leader has measured it."""
    failures: tuple[tuple[str, str], ...] = ()
    """The failures that the node's latest health check found, as (action that failed, peer id).

    The peer id is "" if no peer was involved.
    """
    disabled_reasons: tuple[tuple[str, str], ...] = ()
    """(handler, `WarningReason`) for each of `disabled_handlers`."""
    handlers_reason: str = ""
    """The `WarningReason` for `handlers_problem`."""
    restart: RestartFacts | None = None
    """Whether the node could restart. None if no check was requested or has finished."""
    discarding_handlers: tuple[str, ...] = ()
    """The handlers that discard the cleanups of absent hosts (`when_absent`), sorted. Only the leader sets it.

    Their cleanups that wait for a worker need no operator.
    """
    places: tuple[PlaceFacts, ...] = ()
    """The places whose files are held by rows, whether this node declares them or the cluster has recorded them."""

    # The remaining fields are not sent to peers.
    handlers: tuple[HandlerFacts, ...] = ()
    """The status of each handler. Empty unless the node is the leader."""
    cluster_id: str = ""
    last_index: int = 0
    """The index of the last entry in this node's log."""
    operations_waiting: int = 0
    """The number of operations that are queued on this node, and not yet in a batch."""
    batches_in_flight: int = 0
    """The number of batches that this node has proposed and that are not yet applied."""
    peers_connected: int = 0
    feature_level: int = 0
    """The highest feature level that this node can read."""
    digest_agreed_index: int = 0
    """The last log index at which this node's state digest matched another node's, or 0 before the first match."""
    digest_differences: int = 0
    """The number of state digest mismatches that this node has detected or that were reported to it."""
    archive: ArchiveFacts | None = None
    """The progress of archiving the log, or None if the node has no backup storage."""
    history: HistoryFacts | None = None
    """The progress of writing the history of cleanups, or None if this node records no history."""
    refusals: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """The number of refusals on connections between nodes, by (kind of connection, cause).

    Each cause is one of a fixed set of strings.
    """
