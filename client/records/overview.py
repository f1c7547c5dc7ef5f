"""The records that describe the cluster: its status, members, namespaces, handlers and events.

See `records.leases` for the conventions of time fields.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from garbagetruck.base.quorum import Quorum
from garbagetruck.base.reasons import WarningDetail
from garbagetruck.base.space import Space
from garbagetruck.client.records.leases import CleanupOutcome
from garbagetruck.client.records.places import EndedPlace, HandlerPlace


class NodeRole(StrEnum):
    """A node's role in Raft."""

    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    UNREACHABLE = "unreachable"
    """The node did not answer the node that reported the status."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The quotas of a namespace. In `Namespaces.set`, a field that is None stays unchanged."""

    leases_max: int | None = None
    leases_per_holder_max: int | None = None
    resources_max: int | None = None
    """The maximum number of resources that have not been cleaned yet."""
    sessions_max: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanupSettings:
    """The cleanup settings of a namespace. In `Namespaces.set`, a field that is None stays unchanged."""

    grace_ms_min: int | None = None
    """The minimum delay between the end of a resource's last lease and its cleanup."""
    attempts_max: int | None = None
    """The number of failed attempts after which a cleanup becomes a dead letter."""
    retry_delay_ms_min: int | None = None
    """The delay before the second attempt. The delay doubles for each further attempt."""
    retry_delay_ms_max: int | None = None
    """The maximum delay between two attempts."""
    silence_wait_ms: int | None = None
    """How long past its TTL the cluster waits for a session whose holder is silent, but not known to have exited."""
    scratch_grace_ms: int | None = None
    """A shorter grace for a temporary file that only its creator has leased, and has released.

    None if it is not set.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Brake:
    """The settings of a namespace's brake, which pauses cleanups when many holders lose their leases at the same time.

    The brake engages when, within `window_ms`, the leases of at least `holders_min` holders and of more than `share` of
    all holders expire. In `Namespaces.set`, a field that is None stays unchanged.
    """

    enabled: bool | None = None
    holders_min: int | None = None
    """The minimum number of holders whose leases must expire within `window_ms` for the brake to pause cleanups."""
    share: float | None = None
    """A fraction from 0 to 1.

    The brake pauses cleanups only if more than this fraction of all holders have leases that expire.
    """
    window_ms: int | None = None
    """How long an expiry counts towards engaging the brake."""
    wait_ms_max: int | None = None
    """The longest time for which the brake pauses cleanups while it waits for holders with expired leases to return."""


@dataclass(frozen=True, slots=True)
class BrakeState:
    """The current state of a namespace's brake."""

    engaged: bool
    """True while cleanups wait for holders that stopped renewing to return, or for an operator to release the brake."""
    since_ms: int
    """The cluster time at which the brake engaged, or 0 if it is not engaged."""
    missing_holders: int
    """The number of holders whose leases expired within `Brake.window_ms`, and that have not returned."""
    holders: int
    """The number of the namespace's holders, including those that have lost their leases and not returned."""
    reason: str


@dataclass(frozen=True, slots=True)
class Usage:
    """The current numbers of leases, sessions, holders and resources in a namespace."""

    leases: int
    sessions: int
    resources: int
    """The number of resources that have not been cleaned yet."""
    holders: int
    orphaned: int
    """The number of resources in the state ORPHANED."""
    due: int
    """The number of resources in the state DUE."""
    claimed: int
    """The number of resources in the state CLAIMED."""
    dead_letters: int
    keeps: int = 0
    """The number of keeps that the cluster remembers for the namespace."""


@dataclass(frozen=True, slots=True)
class Namespace:
    """The settings and current usage of a namespace, which is a separate area of the cluster for one team or tenant."""

    name: str
    limits: Limits
    cleanup: CleanupSettings
    cleanups_paused: bool
    """True if cleanups are paused, either in this namespace or in the whole cluster."""
    pause_is_global: bool
    """True if the pause applies to the whole cluster."""
    pause_reason: str
    brake: Brake
    brake_state: BrakeState
    usage: Usage
    revision: int
    """A number that increases with every change of the settings. See `Namespaces.set`."""


@dataclass(frozen=True, slots=True)
class Grant:
    """The permissions of an access token or a client certificate. See docs/reference/grants.md."""

    name: str
    role: str
    verbs: tuple[str, ...]
    """The kinds of action that the role allows, such as "read" and "lease"."""
    namespaces: tuple[str, ...]
    """The allowed namespaces. "*" means all."""
    resources: tuple[str, ...]
    """The allowed resource names. A name that ends in "/" allows all names below it. Empty means all."""
    cleanups: tuple[str, ...]
    """The targets that the caller's cleanups may delete. Empty means none."""
    holders: tuple[str, ...]
    """The allowed holder names. A trailing "*" matches any suffix."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The result of `Access.who`: how the answering node has authenticated this client."""

    mode: str
    """The node's access mode: "off", "observe" or "enforce"."""
    grant: Grant | None
    """The client's grant, or None if the client presented no valid token or certificate."""
    expires_wall_ms: int
    """The expiry of the client's token or certificate, in milliseconds since 1970, or 0 if it never expires."""


@dataclass(frozen=True, slots=True)
class GrantsCheck:
    """The result of `Access.check`: how a new grants file would affect the existing leases."""

    changes: tuple[str, ...]
    """A human-readable description of each difference from the current grants."""
    leases_refused: int
    """The number of active leases that no grant in the new file could renew."""
    resources_held: int
    """The number of resources that would get a hold because their leases could not be renewed."""
    warnings: tuple[str, ...] = ()
    """A warning for each `cleanups` entry in the file that allows nothing, such as one that matches no store."""


@dataclass(frozen=True, slots=True)
class Refusals:
    """How often a node has denied one RPC to the callers with one grant (set of permissions).

    If the node only logs violations of access control, this counts the calls that it would have denied.
    """

    grant: str
    """The name of the grant, or "" for callers without a grant."""
    method: str
    """The name of the RPC, such as "LeaseService.Acquire"."""
    count: int
    last_wall_ms: int
    """The time of the latest refusal, in milliseconds since 1970."""


@dataclass(frozen=True, slots=True)
class Expiry:
    """The expiry of one certificate or token."""

    name: str
    expires_wall_ms: int
    lifetime_ms: int = 0
    """The certificate's total validity period. It is 0 for a token."""


@dataclass(frozen=True, slots=True)
class AccessStatus:
    """The state of access control and of the certificates on one node."""

    mode: str
    """The node's access mode: "off", "observe" or "enforce"."""
    grants_digest: str
    """A hash of the grants that the node currently uses."""
    grants_problem: str
    """The reason why the node has rejected its grants file, or "" if the file is in use."""
    refusals: tuple[Refusals, ...]
    expiries: tuple[Expiry, ...]
    """The expiries of the node's certificates, and of recent callers' credentials."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The status of one node, as seen by the node that answered the request."""

    id: str
    api: str
    """The address of the node's API, as "host:port"."""
    role: NodeRole
    reachable: bool
    """True if the node responded. Otherwise the other fields have their last known values, or 0."""
    applied_index: int
    commit_index: int
    term: int
    version: str
    digest: bytes
    """The hash of the node's state. Nodes with the same `applied_index` must have the same digest."""
    clock_ms: int
    """The node's current cluster time."""
    feature_level: int
    """The highest feature level (version of the cluster's operations) that the node supports, or 0 if not yet reported.

    See docs/operations/upgrading.md.
    """
    access: AccessStatus | None = None
    """The node's access control and certificates, or None if it has neither."""
    storage_low: bool = False
    """True if the node's disk is almost full."""
    memory_low: bool = False
    """True if the node's memory is almost used up."""
    disk_free_bytes: int = 0
    """The free space on the disk of the node's data folder, or 0 if not reported."""
    memory_bytes: int = 0
    """The memory that the node uses, or 0 if not reported."""
    memory_limit_bytes: int = 0
    """The memory that the node may use, or 0 if not reported."""
    spaces: tuple[Space, ...] = ()
    """The disk usage of up to 100 stores of the node's handlers. Only callers with a grant on all namespaces get it."""


@dataclass(frozen=True, slots=True)
class FleetBrake:
    """The settings and state of the cluster-wide brake, which pauses cleanups when many holders expire together.

    Unlike the brake of a namespace, it counts the holders of all namespaces whose own brake is enabled.
    """

    enabled: bool
    holders_min: int
    """The minimum number of holders whose leases must expire for the brake to pause cleanups."""
    share: float
    """The brake pauses cleanups only if the leases of more than this fraction of all holders expire."""
    engaged: bool
    since_ms: int
    """The cluster time at which the brake engaged, or 0 if it is not engaged."""
    reason: str
    missing_holders: int
    """The number of holders that have stopped renewing, and whose return the brake is waiting for."""
    holders: int
    """The total number of holders when the brake engaged, or 0 if it is not engaged."""
    revision: int
    """The revision of the brake's settings. It is 0 if they were never set."""


@dataclass(frozen=True, slots=True)
class Breaker:
    """A handler's open circuit breaker. The handler's cleanups are paused, except for an occasional trial attempt."""

    handler: str
    reason: str
    since_ms: int
    """The cluster time at which the breaker opened."""
    trial_ms: int
    """The cluster time from which the next attempt may start, to test whether the paused handler works again."""
    trying: bool
    """True while a trial attempt is running."""
    failed_trials: int


@dataclass(frozen=True, slots=True)
class Notice:
    """A message for operators about cleanups that are blocked, or that find nothing to delete."""

    kind: str
    """The kind of problem: a value of `PendingCleanup.blocked_by`, "silent" or "finds_nothing"."""
    description: str
    look: str
    """The command that lists the affected cleanups."""
    go_on: str
    """The command that unblocks the cleanups, or "" if there is none."""
    namespace: str
    """The affected namespace, or "" for all."""
    handler: str
    """The affected handler, or "" for all."""
    ends_ms: int
    """The cluster time at which the problem ends by itself, or 0 if no such time is known."""
    ends_wall_ms: int
    """`ends_ms` in milliseconds since 1970, or 0 if unknown."""
    severity: str = ""
    """The severity: "critical" (act now, even at night), "warning" or "info"."""
    keep_all: str = ""
    """A shell pipeline that keeps every resource whose keep may have been lost in a restore from a backup.

    It is "" unless the notice is about such resources.
    """


@dataclass(frozen=True, slots=True)
class OverdueCleanup:
    """The longest delay among the cleanups of one namespace that are held up for the same reason."""

    namespace: str
    """The namespace, or "" for a row that summarizes all namespaces that are not listed."""
    reason: str
    """The cause of the delay: a value of `PendingCleanup.blocked_by`, or "due" if nothing blocks the cleanup."""
    age_ms: int
    """The time since the oldest of these cleanups first became due. A retry does not reset it."""
    severity: str
    """The severity: "warning" if the delay is too long, and otherwise "info". A deliberate hold is always "info"."""


@dataclass(frozen=True, slots=True)
class Removed:
    """The number of bytes that one handler has removed in one namespace.

    A row with an empty namespace and handler is the sum of all rows that are not listed.
    """

    namespace: str
    handler: str
    deleted_bytes: int
    trashed_bytes: int
    """The bytes that were moved to a trash. Their space is freed only when the trash is purged."""
    unknown_sizes: int
    """The number of cleanups that removed something of unknown size."""


@dataclass(frozen=True, slots=True)
class CleanupStatus:
    """The counts and problems of cleanups in the whole cluster."""

    due: int
    """The number of resources in the state DUE."""
    claimed: int
    """The number of resources in the state CLAIMED."""
    dead_letter: int
    """The number of resources in the state DEAD_LETTER."""
    paused: bool
    """True if cleanups are paused in the whole cluster."""
    pause_reason: str
    braked: tuple[str, ...]
    """The names of the namespaces whose brake is engaged."""
    paused_namespaces: tuple[str, ...]
    oldest_overdue_ms: int
    """The longest time that any cleanup has been due, or 0 if none is due.

    Cleanups that are stopped by a pause, a brake or a hold are not counted.
    """
    unknown_handlers: Mapping[str, int]
    """The number of waiting cleanups for each handler that the leader does not have."""
    fleet_brake: FleetBrake
    breakers: tuple[Breaker, ...]
    """The open circuit breakers, ordered by handler name."""
    held_back: tuple[Notice, ...] = ()
    """A notice for each problem that blocks cleanups, except for holds on single resources. At most 250 are listed."""
    finds_nothing: tuple[Notice, ...] = ()
    """A notice for each namespace in which most of the recent cleanups found nothing to delete, up to 250."""
    deleted: int = 0
    """The total number of cleanups that have deleted their target."""
    already_gone: int = 0
    """The total number of cleanups that found nothing to delete."""
    goes_on: int = 0
    """The number of cleanups that are currently partly done."""
    accepted: int = 0
    """The number of cleanups that an external service has accepted, but not carried out yet."""
    not_yet: int = 0
    """The number of cleanups that their handler is currently postponing."""
    not_yet_long: int = 0
    """The number of cleanups that their handler has been postponing for more than a week."""
    record_since_ms: int = 0
    """The cluster time of the oldest deletion that the cluster remembers, or 0 if it remembers none."""
    record_since_wall_ms: int = 0
    """`record_since_ms` in milliseconds since 1970, or 0 if unknown."""
    kept: int = 0
    """The total number of cleanups that deleted nothing because their target is kept, or their handler kept it."""
    contains_kept: int = 0
    """The number of orphans that are not cleaned because their target contains something that was kept."""
    trashed: int = 0
    """The total number of cleanups that moved their target to a trash. They are included in `deleted`."""
    removed: tuple[Removed, ...] = ()
    """The bytes that were removed, by namespace and handler."""
    overdue: tuple[OverdueCleanup, ...] = ()
    """The delays of cleanups that are due but not done, for any reason.

    Entries with the severity "warning" come first. Within each severity, the oldest comes first.
    """


@dataclass(frozen=True, slots=True)
class KeepStatus:
    """The state of the cluster's record of kept targets, which protects them from later cleanups."""

    remembered: bool = False
    """True if the cluster remembers which targets were made permanent.

    If False, a later lease with the same cleanup makes such a target temporary again.
    """
    count: int = 0
    """The number of remembered keeps. A resource with several targets counts once for each target."""
    bytes: int = 0
    """The memory that the keeps use on each node. The limit is `Bounds.keeps_mib_max`."""
    forgotten: int = 0
    """The number of keeps that were forgotten because the memory limit was reached."""
    since_ms: int = 0
    """The cluster time after which every keep is remembered. 0 means since the cluster was founded."""
    since_wall_ms: int = 0
    """`since_ms` in milliseconds since 1970, or 0 if unknown."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The limits that apply to the whole cluster."""

    ttl_ms_min: int
    ttl_ms_max: int
    request_age_ms_max: int
    """How long the cluster remembers the result of a request id, so that the request can be repeated safely."""
    events_max: int
    """The number of recent events that the cluster retains for `Truck.watch`."""
    stories_ms_max: int = 0
    """How long ended leases and cleaned resources are remembered. 0 means for as long as there is room."""
    namespaces_max: int = 0
    leases_per_resource_max: int = 0
    holds_per_resource_max: int = 0
    history_mib_max: int = 0
    """The MiB of memory that each node uses to remember deletions, ended leases and resources' events."""
    keeps_mib_max: int = 0
    """The MiB of memory that each node uses to remember which targets were made permanent. 0 turns that record off."""


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The result of `Truck.status`: the health of the cluster and its nodes, with counts and warnings."""

    cluster_id: str
    healthy: bool
    """True if there is a leader, and all nodes are reachable and up to date.

    The nodes must also agree on the hash of their state, and on the feature level (version of what they can read).
    """
    leader_id: str
    """The id of the leader, or "" if no leader is known."""
    term: int
    clock_ms: int
    """The current cluster time."""
    nodes: tuple[NodeStatus, ...]
    leases: int
    """The number of active leases in all namespaces."""
    sessions: int
    """The number of active sessions."""
    resources: int
    """The number of resources that have not been cleaned yet."""
    cleanup: CleanupStatus
    incarnation: int
    """A number that is 1 for a new cluster, and increases with each restore from a backup."""
    warnings: tuple[str, ...]
    """Human-readable descriptions of problems. Even a healthy cluster can have some."""
    bounds: Bounds
    feature_level: int
    """The feature level (version of its operations) that the cluster uses: the lowest level of its members."""
    age_ms: int
    """How out of date this status's counts may be, in milliseconds of real time.

    It is above 0 when there is no leader.
    """
    keeps: KeepStatus = KeepStatus()
    warning_advice: Mapping[str, str] = field(default_factory=dict)
    """The `garbagetruck` command that each warning recommends, if any, by the warning's text."""
    quorum: Quorum | None = None
    """The number of voting nodes, and how many of them may fail."""
    critical_warnings: tuple[str, ...] = ()
    """The subset of `warnings` that needs immediate action, even at night."""
    warning_details: tuple[WarningDetail, ...] = ()
    """The node and a machine-readable reason for each of `warnings`.

    It is empty if the caller's grant covers only a part of the cluster.
    """
    places: tuple[HandlerPlace, ...] = ()
    """The declarations of places, as far as the caller's grant covers their namespaces."""


class MemberRole(StrEnum):
    """A node's role in the cluster's membership."""

    VOTER = "voter"
    LEARNER = "learner"
    """The node has been added, and becomes a voter once it has joined and caught up."""
    LEAVING = "leaving"
    """The node has been removed, and stays listed until it no longer votes."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Member:
    """The cluster's record of one of its nodes."""

    id: str
    api: str
    """The address of the node's API, as "host:port"."""
    raft: str
    """The address of the node's Raft port, as "host:port"."""
    http: str
    """The address of the node's HTTP port, as "host:port"."""
    disk_id: str
    """The id of the node's data folder, or "" until the node has joined. The node cannot rejoin with another folder."""
    peer: str = ""
    """The address to which other nodes forward calls when this node is the leader, as "host:port"."""
    role: MemberRole = MemberRole.UNKNOWN
    version: str = ""
    feature_level: int = 0
    """The highest feature level (version of the cluster's operations) that the node supports, or 0 if not reported."""


@dataclass(frozen=True, slots=True)
class Event:
    """An entry in the cluster's event log, such as the expiry of a lease. Fields that do not apply are empty."""

    index: int
    """The event's sequence number, which starts at 1 and is the same on every node."""
    at_ms: int
    """The cluster time of the event."""
    type: str
    """The event's type, such as "lease_expired".

    It is "unknown" if this version of the client does not know the type.
    """
    namespace: str = ""
    """The event's namespace, or "" if the event concerns the whole cluster."""
    resource: str = ""
    lease_id: str = ""
    session_id: str = ""
    holder: str = ""
    """The holder, operator or node that the event concerns."""
    fencing_token: int = 0
    detail: str = ""
    """A human-readable detail, such as a reason or an error message."""
    at_wall_ms: int = 0
    """`at_ms` in milliseconds since 1970, or 0 if unknown."""
    outcome: CleanupOutcome | None = None
    """The cleanup's outcome, for the types "cleanup_done" and "cleanup_step_done"."""
    target: str = ""
    """For an event of the type "cleanup_done": the cleaned target, as long as the cluster remembers the deletion."""
    step_outcomes: tuple[CleanupOutcome, ...] = ()
    """The outcome of each of the resource's cleanups, in events of the types "cleanup_done" and "resource_forgotten".

    It is empty if there was only one cleanup, and its target was not kept.
    """
    trash_until_wall_ms: int = 0
    """For an event that ends a cleanup or a resource: the time until which the target stays in a trash, or else 0."""


@dataclass(frozen=True, slots=True)
class Worker:
    """A worker process that is connected to the leader."""

    name: str
    host: str
    """The id of the worker's host, or "" unless the worker's handler ties each cleanup to one host (`per_host`)."""
    grant: str
    """The name of the worker's grant, or "" if access is not checked."""
    concurrency: int
    """The maximum number of tasks that the worker runs concurrently."""
    running: int
    """The number of tasks (requests from the cluster) that the worker currently has, including those in its queue."""
    fences: bool
    """True if a delayed cleanup by this worker never deletes a target that was created again under the same name."""
    contested: bool
    """True if another machine uses the same host id (the random id in a worker's root).

    The worker then gets no tasks.
    """
    namespaces: tuple[str, ...] = ()
    """The namespaces that the worker's grant allows. "*" means all."""


@dataclass(frozen=True, slots=True)
class AcceptedStores:
    """The result of `Cleanups.accept_stores` for one handler."""

    name: str
    """The handler's name."""
    changed: bool
    """True if the recorded stores differ from the previous ones."""
    places: tuple[str, ...]
    """The locations in which the handler deletes from now on."""
    keeps_lost: tuple[str, ...]
    """The handler's former locations whose keeps do not carry over to its new locations.

    What was permanent in such a location is not recorded as permanent in the new ones.
    """
    ended: tuple[EndedPlace, ...] = ()
    """The declarations that the call has ended."""
    taken_over: tuple[str, ...] = ()
    """The paths or URLs of the places that the call has taken over from another cluster."""


@dataclass(frozen=True, slots=True)
class AbsentHost:
    """A host that has waiting cleanups, but no connected worker."""

    host: str
    waiting: int
    """The number of cleanups that are waiting for the host."""


@dataclass(frozen=True, slots=True)
class Handler:
    """The status of a cleanup handler on the leader."""

    name: str
    kind: str
    """The kind of handler, such as "file" or "worker". It is "" if the leader does not have this handler."""
    per_host: bool
    """True if each cleanup names a host, and only that host's worker can run it."""
    disabled_because: str
    """The reason why the handler is disabled, or "" if it is enabled."""
    breaker_open: bool
    waiting: int
    """The number of the handler's cleanups that are due and have no hold, including paused ones."""
    waiting_for_worker: int
    """The number of waiting cleanups for which no worker is connected."""
    running: int
    """The number of attempts that are currently running."""
    worker_count: int
    workers: tuple[Worker, ...]
    """The connected workers, ordered by name."""
    absent_host_count: int
    """The number of hosts that have waiting cleanups, but no connected worker."""
    absent_hosts: tuple[AbsentHost, ...]
    """The hosts that have waiting cleanups but no worker, limited to the 100 with the most cleanups."""
    places: tuple[HandlerPlace, ...] = ()
    """The places whose files are held by the rows of the handler's database, ordered by name."""
