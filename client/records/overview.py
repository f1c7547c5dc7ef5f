"""Immutable records of the cluster, its members and its namespaces. The conventions of `records` apply."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from garbagetruck.base.quorum import Quorum
from garbagetruck.base.reasons import WarningDetail
from garbagetruck.base.space import Space
from garbagetruck.client.records import CleanupOutcome


class NodeRole(StrEnum):
    """A node's role in Raft."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    UNREACHABLE = "unreachable"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """A namespace's quotas. In `set`, None leaves a limit as it is."""

    leases_max: int | None = None
    leases_per_holder_max: int | None = None
    resources_max: int | None = None
    sessions_max: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanupSettings:
    """How a namespace cleans. In `set`, None leaves a setting as it is."""

    grace_ms_min: int | None = None
    attempts_max: int | None = None
    retry_delay_ms_min: int | None = None
    retry_delay_ms_max: int | None = None
    silence_wait_ms: int | None = None
    scratch_grace_ms: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Brake:
    """When cleanups stop because too many holders went silent at once. In `set`, None leaves a setting as it is."""

    enabled: bool | None = None
    holders_min: int | None = None
    share: float | None = None
    window_ms: int | None = None
    wait_ms_max: int | None = None


@dataclass(frozen=True, slots=True)
class BrakeState:
    """What a namespace's brake does at this moment."""

    engaged: bool
    since_ms: int
    missing_holders: int
    holders: int
    reason: str


@dataclass(frozen=True, slots=True)
class Usage:
    """What a namespace has at this moment."""

    leases: int
    sessions: int
    resources: int
    holders: int
    orphaned: int
    due: int
    claimed: int
    dead_letters: int
    keeps: int = 0
    """Keeps that the cluster remembers."""


@dataclass(frozen=True, slots=True)
class Namespace:
    """A tenant."""

    name: str
    limits: Limits
    cleanup: CleanupSettings
    cleanups_paused: bool
    """Paused in this namespace, or in the whole cluster if `pause_is_global`."""
    pause_is_global: bool
    pause_reason: str
    brake: Brake
    brake_state: BrakeState
    usage: Usage
    revision: int


@dataclass(frozen=True, slots=True)
class Grant:
    """What a caller may do; docs/reference/grants.md describes the fields."""

    name: str
    role: str
    verbs: tuple[str, ...]
    namespaces: tuple[str, ...]
    resources: tuple[str, ...]
    cleanups: tuple[str, ...]
    holders: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Identity:
    """Who the answering node takes this client for."""

    mode: str
    """The node's access mode: "off", "observe" or "enforce"."""
    grant: Grant | None
    """None: the client proved none."""
    expires_wall_ms: int
    """When its token or certificate expires; 0: never."""


@dataclass(frozen=True, slots=True)
class GrantsCheck:
    """What another grants file would do to the leases that exist."""

    changes: tuple[str, ...]
    leases_refused: int
    resources_held: int
    warnings: tuple[str, ...] = ()
    """One for each entry of `cleanups` that allows nothing, as when it matches no store."""


@dataclass(frozen=True, slots=True)
class Refusals:
    """How often a node refused a method to a grant, or would have with `enforce`."""

    grant: str
    """Empty: the caller proved none."""
    method: str
    count: int
    last_wall_ms: int


@dataclass(frozen=True, slots=True)
class Expiry:
    """When a certificate or token expires."""

    name: str
    expires_wall_ms: int
    lifetime_ms: int = 0
    """How long the certificate is valid in all. 0 for a token, and from a node before version 0.7."""


@dataclass(frozen=True, slots=True)
class AccessStatus:
    """Access and certificates on one node."""

    mode: str
    grants_digest: str
    grants_problem: str
    """Why the grants file is not in force. Empty: it is."""
    refusals: tuple[Refusals, ...]
    expiries: tuple[Expiry, ...]


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node, as the asked node sees it."""

    id: str
    api: str
    role: NodeRole
    reachable: bool
    applied_index: int
    commit_index: int
    term: int
    version: str
    digest: bytes
    clock_ms: int
    feature_level: int
    """The highest level it can read (docs/operations/upgrading.md); 0 until it has reported one."""
    access: AccessStatus | None = None
    storage_low: bool = False
    memory_low: bool = False
    disk_free_bytes: int = 0
    """Like the two below, it is 0 if the node did not report it, as before version 0.3."""
    memory_bytes: int = 0
    memory_limit_bytes: int = 0
    spaces: tuple[Space, ...] = ()


@dataclass(frozen=True, slots=True)
class FleetBrake:
    """The settings and state of the fleet's brake. Times are cluster time."""

    enabled: bool
    holders_min: int
    share: float
    engaged: bool
    since_ms: int
    reason: str
    missing_holders: int
    holders: int
    """How many there were when it engaged."""
    revision: int
    """0: it was never set yet, since not every member can read it."""


@dataclass(frozen=True, slots=True)
class Breaker:
    """An open circuit breaker. The handler's cleanups are not claimed, except for one trial after each pause."""

    handler: str
    reason: str
    since_ms: int
    trial_ms: int
    """The earliest time of the next trial."""
    trying: bool
    failed_trials: int


@dataclass(frozen=True, slots=True)
class Notice:
    """Something that an operator should know about cleanups."""

    kind: str
    """A value of `PendingCleanup.blocked_by`, or "finds_nothing"."""
    description: str
    look: str
    """The command that lists the cleanups concerned."""
    go_on: str
    """The command that lets them go on; empty where there is none."""
    namespace: str
    handler: str
    ends_ms: int
    """When it ends by itself; 0: at no known time."""
    ends_wall_ms: int
    severity: str = ""
    """One of "critical" (somebody must act tonight), "warning" and "info". Empty from a node before version 0.5."""
    keep_all: str = ""
    """For things in doubt after a restore: a pipe of commands that keeps them all."""


@dataclass(frozen=True, slots=True)
class OverdueCleanup:
    """How long the oldest thing of one namespace has been due and not deleted, for one reason."""

    namespace: str
    """Empty: the row stands for all namespaces that are not listed."""
    reason: str
    """A value of `PendingCleanup.blocked_by`; "due" if it only waits for its turn."""
    age_ms: int
    """The time since it first fell due. A retry does not reset it."""
    severity: str
    """It is "warning" once that is too long, and else "info"."""


@dataclass(frozen=True, slots=True)
class Removed:
    """The bytes that one handler has removed in one namespace. A row without names sums those that are not listed."""

    namespace: str
    handler: str
    deleted_bytes: int
    trashed_bytes: int
    """Moved into a trash. They are freed only when it is purged."""
    unknown_sizes: int
    """How many cleanups removed something of unknown size."""


@dataclass(frozen=True, slots=True)
class CleanupStatus:
    """Cleanups of the whole cluster."""

    due: int
    claimed: int
    dead_letter: int
    paused: bool
    pause_reason: str
    braked: tuple[str, ...]
    paused_namespaces: tuple[str, ...]
    oldest_overdue_ms: int
    unknown_handlers: Mapping[str, int]
    """Handlers that the leader does not have, with how many cleanups wait for each."""
    fleet_brake: FleetBrake
    breakers: tuple[Breaker, ...]
    """The open ones, by rising handler."""
    held_back: tuple[Notice, ...] = ()
    finds_nothing: tuple[Notice, ...] = ()
    """One for each namespace in which most of the latest cleanups found nothing to delete."""
    deleted: int = 0
    """A running total, like `already_gone`. The fields after these two count unfinished cleanups."""
    already_gone: int = 0
    goes_on: int = 0
    accepted: int = 0
    not_yet: int = 0
    not_yet_long: int = 0
    """Put off for more than a week."""
    record_since_ms: int = 0
    """How far back the record of deletions reaches; 0: it is empty."""
    record_since_wall_ms: int = 0
    kept: int = 0
    """A running total of the cleanups that deleted nothing because their target is kept."""
    contains_kept: int = 0
    """Orphans that are not cleaned because their target contains something that was kept."""
    trashed: int = 0
    """A running total of the cleanups that moved their target into a trash. `deleted` includes them."""
    removed: tuple[Removed, ...] = ()
    overdue: tuple[OverdueCleanup, ...] = ()
    """What is due and not deleted, whatever holds it back. Warnings come first, and then the oldest."""


@dataclass(frozen=True, slots=True)
class KeepStatus:
    """The cluster's memory of keeps."""

    remembered: bool = False
    """If not, a later lease with the same cleanup makes a kept thing temporary again."""
    count: int = 0
    bytes: int = 0
    """What they take on each node, of `Bounds.keeps_mib_max`."""
    forgotten: int = 0
    """How many were forgotten because the memory was full."""
    since_ms: int = 0
    """Every keep after this time is remembered; 0: every keep since the cluster was founded."""
    since_wall_ms: int = 0


@dataclass(frozen=True, slots=True)
class Bounds:
    """Replicated bounds that callers meet."""

    ttl_ms_min: int
    ttl_ms_max: int
    request_age_ms_max: int
    events_max: int
    stories_ms_max: int = 0
    """How long ended leases and cleaned resources are remembered; 0: as long as there is room."""
    namespaces_max: int = 0
    """0 from a node that does not report it, like the next three."""
    leases_per_resource_max: int = 0
    holds_per_resource_max: int = 0
    history_mib_max: int = 0
    keeps_mib_max: int = 0
    """0: the cluster does not remember keeps."""


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The cluster at a glance."""

    cluster_id: str
    healthy: bool
    leader_id: str
    """Empty: none is known."""
    term: int
    clock_ms: int
    nodes: tuple[NodeStatus, ...]
    leases: int
    sessions: int
    resources: int
    cleanup: CleanupStatus
    incarnation: int
    warnings: tuple[str, ...]
    bounds: Bounds
    feature_level: int
    """What the cluster uses: the lowest level of its members."""
    age_ms: int
    """How old the counts may be, in milliseconds of real time; above 0 when there is no leader."""
    keeps: KeepStatus = KeepStatus()
    warning_advice: Mapping[str, str] = field(default_factory=dict)
    quorum: Quorum | None = None
    """None from a node before version 0.4."""
    critical_warnings: tuple[str, ...] = ()
    """Those of `warnings` on which somebody must act tonight."""
    warning_details: tuple[WarningDetail, ...] = ()
    """The node and the typed reason of each of `warnings`. Empty from a node before version 0.7."""


class MemberRole(StrEnum):
    """The role that a member has on record."""

    VOTER = "voter"
    LEARNER = "learner"
    """Added; it becomes a voter once it has joined and caught up."""
    LEAVING = "leaving"
    """Removed; its record is dropped once it no longer votes."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Member:
    """A node of the cluster."""

    id: str
    api: str
    raft: str
    http: str
    disk_id: str
    """Empty until a data folder has joined under this member's id."""
    peer: str = ""
    role: MemberRole = MemberRole.UNKNOWN
    version: str = ""
    feature_level: int = 0
    """The highest level it can read; 0 until it has reported one."""


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happened."""

    index: int
    at_ms: int
    type: str
    """For example "lease_expired"; "unknown" when this version of the client does not know it."""
    namespace: str = ""
    resource: str = ""
    lease_id: str = ""
    session_id: str = ""
    holder: str = ""
    fencing_token: int = 0
    detail: str = ""
    at_wall_ms: int = 0
    outcome: CleanupOutcome | None = None
    """Of "cleanup_done": deleted, already gone, or settled by an operator."""
    target: str = ""
    """Of "cleanup_done", while the record of deletions has it."""
    step_outcomes: tuple[CleanupOutcome, ...] = ()
    """Of "cleanup_done" and "resource_forgotten": how each cleanup ended. Empty for a single one that was not kept."""
    trash_until_wall_ms: int = 0
    """Of the end of a cleanup or of a resource: until when its target is in the handler's trash. 0: it is in none."""


@dataclass(frozen=True, slots=True)
class Worker:
    """A connected worker."""

    name: str
    host: str
    """The id of its host. Empty: its handler is not `per_host`."""
    grant: str
    """Empty: access is not checked."""
    concurrency: int
    running: int
    fences: bool
    contested: bool
    """Whether another machine uses the same host id. The worker then gets no tasks."""
    namespaces: tuple[str, ...] = ()
    """Those of its grant; "*" stands for all."""


@dataclass(frozen=True, slots=True)
class AcceptedStores:
    """What the cluster has recorded for a handler. `keeps_lost`: the former places whose keeps do not move along."""

    name: str
    changed: bool
    places: tuple[str, ...]
    keeps_lost: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AbsentHost:
    """A host that has waiting cleanups and no worker."""

    host: str
    waiting: int


@dataclass(frozen=True, slots=True)
class Handler:
    """A handler, as the leader has it."""

    name: str
    kind: str
    """Such as "file" or "worker". Empty: the leader lacks it."""
    per_host: bool
    disabled_because: str
    """Empty: it is not disabled."""
    breaker_open: bool
    waiting: int
    """How many of its cleanups are due and not held, whether paused or not."""
    waiting_for_worker: int
    running: int
    worker_count: int
    workers: tuple[Worker, ...]
    """By name."""
    absent_host_count: int
    absent_hosts: tuple[AbsentHost, ...]
    """The 100 with the most cleanups."""
