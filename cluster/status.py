"""The status of one node: the record that the API, the metrics, the console and the peers all use.

`node/compose.py` fills it. A field reaches the peers if `StatusResponse` gives it a position on the wire.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from garbagetruck.base.space import Space
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.machine.model import StoreRecord

REACH = "reach"
"""Of the `failures`, this one is a link's, and either end may be to blame."""


class NodeRole(Enum):
    """What a node is to Raft."""

    LEADER = "leader"
    """It leads, and has applied an entry of its own term."""
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    """It is a candidate, or was elected and has not entered its epoch yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveFacts:
    """The archive's progress, as this node knows it."""

    archived_index: int = 0
    lag_s: float = 0.0
    """How long the first entry that is not archived has been applied here; 0 without one."""
    failing: bool = False
    """Whether the storage cannot be used at present."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryFacts:
    """The history of cleanups, as this node knows it."""

    lag_s: float = 0.0
    """How long the first entry that the history does not cover has been applied here; 0 without one."""
    backlog_bytes: int = 0
    gaps: int = 0
    last_gap_end_ms: int = 0
    """Since 1970; 0 without a gap."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerFacts:
    """One of the leader's handlers. The fields are those of `Handler` in cleanup.proto."""

    name: str
    kind: str
    waiting: int = 0
    waiting_for_worker: int = 0
    worker_count: int = 0
    absent_host_count: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartFacts:
    """What a node would find at its next start."""

    problem: str = ""
    """Why it could not start, rejoin or serve clients, with the remedy. Empty if it knows no reason."""
    chains: tuple[bytes, ...] = ()
    """The certificates that it would show to its peers, in PEM form."""
    authorities: bytes = b""
    """The CAs that it would trust for its peers, in PEM form."""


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
    """The 64-bit digest of the state at `applied_index`. It is 0 in metrics and probes, which skip its cost."""
    clock_ms: int
    """Cluster time: the running clock on the leader, the machine's elsewhere."""
    storage_low: bool = False
    """The journal's disk has less free space than it should."""
    membership_waits: str = ""
    """On the leader: why a membership change is stalled, as a sentence."""
    archive_waits: str = ""
    """On the leader: why archiving is stalled, as a sentence."""
    cleanups_held: bool = False
    """The node saw digests differ, and starts no cleanup, whatever the replicated state says."""
    leader_id: str | None = None
    """The leader, which may be the node itself. Empty if it knows none; None if it did not report one."""
    voters_apart: tuple[str, ...] = ()
    """On the leader: the voters that it has no Raft connection with."""
    unknown_handlers: tuple[tuple[str, int], ...] = ()
    """On the leader: (handler, waiting cleanups) for each handler that it lacks, sorted by name."""
    disabled_handlers: tuple[tuple[str, str], ...] = ()
    """(handler, reason) for each handler that is disabled on the node, sorted by name."""
    memory_low: bool = False
    """The node's memory alarm is on."""
    access: AccessFacts | None = None
    """None on a node without grants and certificates."""
    absent_workers: tuple[tuple[str, int], ...] = ()
    """On the leader: (handler, waiting cleanups that have no worker) for each handler with any, sorted by name."""
    handlers_problem: str = ""
    """Why the node has not taken the latest change of its handlers, as a sentence."""
    handlers_digest: str = ""
    """Equal on nodes whose handlers have the same names and lead to the same places."""
    memory_bytes: int = 0
    """The resident memory of the process."""
    memory_limit_bytes: int = 0
    disk_free_bytes: int = 0
    """On the journal's disk. Like the two above, it is 0 if the node did not report it."""
    history_warnings: tuple[str, ...] = ()
    """On the leader: that the history lags, or has a recent gap, as sentences."""
    stores: tuple[tuple[str, tuple[StoreRecord, ...]], ...] = ()
    """(handler, the stores that it sees) for each handler; none for one that cannot reach them."""
    not_ready: tuple[str, ...] = ()
    """Why this node is not ready to answer clients, as sentences; empty when it is."""
    spaces: tuple[Space, ...] = ()
    clock_speed: float = 1.0
    """On the leader: cluster time as a share of real time, lately. 1 until that is measured."""
    failures: tuple[tuple[str, str], ...] = ()
    """From its latest check: (what this node or a peer has failed to do, and that peer, if there is one)."""
    disabled_reasons: tuple[tuple[str, str], ...] = ()
    """(handler, `WarningReason`) for each of `disabled_handlers`. Empty before version 0.7, like the next."""
    handlers_reason: str = ""
    """The `WarningReason` of `handlers_problem`."""
    restart: RestartFacts | None = None
    """None unless the node was asked to check itself, and before version 0.7."""
    discarding_handlers: tuple[str, ...] = ()
    """On the leader: the handlers whose waits for a worker end by themselves, through `when_absent`. Sorted."""

    # The rest is not sent to peers.
    handlers: tuple[HandlerFacts, ...] = ()
    """Empty unless the node leads."""
    cluster_id: str = ""
    last_index: int = 0
    """The end of this node's own log."""
    operations_waiting: int = 0
    """Operations that wait on this node to be sealed into a batch."""
    batches_in_flight: int = 0
    """Batches that this node proposed and that are not yet applied."""
    peers_connected: int = 0
    feature_level: int = 0
    """The highest level that this node can read."""
    digest_agreed_index: int = 0
    """The last index at which this node's digest matched one that another node noted; 0 before the first."""
    digest_differences: int = 0
    """How often this node saw, or received a report of, a differing digest."""
    archive: ArchiveFacts | None = None
    """None without a storage."""
    history: HistoryFacts | None = None
    """None if this node records none."""
    refusals: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """Refusals on connections between nodes, by (kind of connection, cause). The causes are few and fixed."""
