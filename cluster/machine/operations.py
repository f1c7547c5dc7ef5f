"""Every operation that the log carries, one type for each.

The receiving node builds an operation, and it enters the log unchanged. Only `apply` gives it an outcome. `entered_ms`
is the cluster time at which it entered the cluster: `apply` refuses one older than `Bounds.request_age_ms_max`.

`forms` says how each is written and which feature level that takes, and `validation` checks the arguments.
"""

from enum import StrEnum
from typing import ClassVar, Literal

from garbagetruck.cluster.machine.model import (
    BatchCounts,
    BatchReport,
    Bounds,
    BrakeSettings,
    CleanupSettings,
    CleanupSpec,
    Entry,
    FleetSettings,
    HandlerStores,
    Labels,
    LockoutCause,
    MemberRecord,
    NamespaceLimits,
    Record,
    ReportResult,
    RootConflict,
)

Settled = Literal["voter", "gone"]
"""A member's status in Raft's configuration."""


class OnCluster(Entry, frozen=True):
    """The first fields of an operator's operation on the whole cluster."""

    entered_ms: int
    request_id: str
    actor: str
    namespace: ClassVar[str] = ""


class OnResource(Entry, frozen=True):
    """The first fields of an operator's operation on one resource."""

    entered_ms: int
    namespace: str
    request_id: str
    actor: str
    resource: str


class Caller(Record, frozen=True):
    """Who asks, as the receiving node authenticated it.

    Acquires and renewals record when its certificate expires (`lockouts`). With a caller, holds are limited to the
    actor's own. The receiving node checks whose lease or session an id names, since that never changes.
    """

    grant: str
    expires_unix_ms: int = 0
    """When its certificate expires; 0: it has none."""


# -- The cluster and its members ---------------------------------------------------------------------------------------


class EnterEpoch(Entry, frozen=True):
    """First operation of a leader's term. Leading begins when it is applied."""

    leader: str


class CreateCluster(Entry, frozen=True):
    """The very first operation of a cluster; refused ever after."""

    cluster_id: str
    incarnation: int
    members: tuple[MemberRecord, ...]


class RegisterMember(Entry, frozen=True):
    """A node states its addresses and version; refused for an unknown member or a foreign disk."""

    member: MemberRecord


class SetBounds(Entry, frozen=True):
    bounds: Bounds


class AddMember(OnCluster, frozen=True):
    """Add a learner. Only the id, addresses and disk of `member` count; the node registers the rest itself."""

    member: MemberRecord


class RemoveMember(OnCluster, frozen=True):
    """Remove a member. Its record is deleted once it no longer votes."""

    member_id: str


class SettleMember(Entry, frozen=True):
    """Proposed by the leader only, once Raft's configuration is what a member's record wants."""

    member_id: str
    settled: Settled


class NoteDigest(Entry, frozen=True):
    """The leader's digest right after the entry at `index`, for the other nodes to compare."""

    index: int
    digest: int


class ReportDigest(Entry, frozen=True):
    """A node's own digest for a noted entry, sent because some node differs."""

    index: int
    node_id: str
    digest: int


class NameIncarnation(Entry, frozen=True):
    """Give the incarnation its random id, once. Storage uses it to distinguish incarnations of the same number."""

    id: str


class KeepChronicles(Entry, frozen=True):
    """Keep resources' stories from here on: every member can read them."""


class AdoptLevel(Entry, frozen=True):
    """Give existing operations the effects of feature level `level` from here on.

    Earlier entries replay as they were first applied: changed behaviour asks `State.features`.
    """

    level: int


# -- Leases and sessions -----------------------------------------------------------------------------------------------


class AcquireLease(Entry, frozen=True):
    entered_ms: int
    namespace: str
    request_id: str
    lease_id: str
    """Drawn by the receiving node: unguessable, 26 characters."""
    resource: str
    holder: str
    """May be empty with a session: then it is the session's."""
    ttl_ms: int
    """0 with a session, whose TTL is then the lease's."""
    session_id: str = ""
    cleanup: CleanupSpec | None = None
    grace_ms: int = 0
    """Wanted grace after the last lease; the namespace's minimum holds in any case."""
    labels: Labels = ()
    renewed: bool = False
    """The holder will renew it. Otherwise the lease begins as a timer."""
    existing: bool = False
    """Refuse if the resource does not exist, instead of creating it."""
    later: tuple[CleanupSpec, ...] = ()
    """The cleanups that follow `cleanup`, in order."""
    caller: Caller | None = None
    unkeep: bool = False
    """Take back the namespace's keeps of the cleanups' targets, and of everything within them."""
    generation: int = 0
    """Refuse unless the resource is in this generation; 0: any."""
    unkeep_all: bool = False
    """With `unkeep`: also the keeps that were made under other names."""
    lost_generation: int = 0
    """The holder had a lease in this generation, and a restore has lost it."""
    only_comeback: bool = False
    """Set by a leader that has no room for new leases: refuse it unless it is a comeback."""
    is_ticket: bool = False
    ticket_id: str = ""
    """The lease of the ticket by which the holder has the resource."""
    is_drawn: bool = False
    """The holder has just drawn the names of the resource and its target. It is set only after a recent restore."""


class RenewLeases(Entry, frozen=True):
    """Renew many leases at once; renewing an attached lease renews its session."""

    entered_ms: int
    namespace: str
    lease_ids: tuple[str, ...]
    ttl_ms: int = 0
    """New TTL for leases without a session; 0 keeps each lease's own."""
    caller: Caller | None = None


class ReleaseLeases(Entry, frozen=True):
    entered_ms: int
    namespace: str
    lease_ids: tuple[str, ...]
    keep_resource: bool = False
    """Make the resource permanent. See `Features.keep_while_in_use`."""
    on_behalf: bool = False
    """Somebody other than the holder releases. The holder may rely on each lease until its deadline."""
    actor: str = ""
    """With `on_behalf` only, as is `reason`."""
    reason: str = ""
    unanswered: bool = False
    """With `on_behalf`: the holder never got these leases. One may have been a comeback, which it can then repeat."""
    moved_away: bool = False
    """The holder has seen that the name of each thing is gone."""
    kept_as: bool = False
    """With `moved_away`: it has renamed each to a kept name."""


class KeepTarget(Entry, frozen=True):
    """Keep the target of a cleanup, without a lease. A repetition changes nothing."""

    entered_ms: int
    namespace: str
    holder: str
    name: str
    """The keep's name, if no resource owns the target."""
    cleanup: CleanupSpec | None
    """None: only the name is kept, because a restore has lost the resource, and the caller knows no cleanup."""
    generation: int = 0
    """The owner that is kept with it. Any other owner refuses it."""
    is_destination: bool = False
    """The caller is about to put a file or folder there, so no resource may own anything within it either."""
    is_repeat: bool = False
    """A restore has lost this keep. The owners in its way get a hold."""
    labels: Labels = ()
    """Only for the history."""


class ReleaseHolder(Entry, frozen=True):
    """Release up to `limit` leases of a holder; the outcome says how many remain."""

    entered_ms: int
    namespace: str
    holder: str
    limit: int
    on_behalf: bool = False
    """As in `ReleaseLeases`."""
    actor: str = ""
    reason: str = ""


class OpenSession(Entry, frozen=True):
    entered_ms: int
    namespace: str
    request_id: str
    session_id: str
    holder: str
    ttl_ms: int
    caller: Caller | None = None
    resumes: bool = False
    """It replaces a session that expired."""
    only_comeback: bool = False
    """As in `AcquireLease`."""
    ticket_id: str = ""
    """The lease of a ticket whose resource the holder is about to lease."""


class RenewSessions(Entry, frozen=True):
    entered_ms: int
    namespace: str
    session_ids: tuple[str, ...]
    caller: Caller | None = None
    by_stream: bool = False
    """It is no heartbeat: a node sends it because the holder's stream is open."""
    stream_id: str = ""
    """The heartbeat opens this stream, which is the session's latest from now on."""
    on_time_ms: int = 0
    """With that stream, a heartbeat is late after this long, or after half of the TTL."""


class NoteStreamClosed(Entry, frozen=True):
    """The client's side closed a session's stream before a heartbeat was overdue. Unknown ids are ignored."""

    entered_ms: int
    namespace: str
    session_id: str
    stream_id: str
    heard_ms: int
    """When the session was last renewed, as the node saw it."""


class CloseSession(Entry, frozen=True):
    entered_ms: int
    namespace: str
    session_id: str
    on_behalf: bool = False
    """As in `ReleaseLeases`."""
    actor: str = ""
    if_silent_since_ms: int | None = None
    """Close it only if its holder was last heard at this time, more than a TTL ago. None: close it in any case."""


class NoteRefusal(Entry, frozen=True):
    """A node refused a call, which shows that the holder is alive. Unknown ids are ignored."""

    entered_ms: int
    namespace: str
    grant: str
    """Empty: the caller proved none."""
    lease_ids: tuple[str, ...] = ()
    session_ids: tuple[str, ...] = ()
    holder: str = ""
    """The renewal was for all leases of this holder."""
    keep: bool = False
    """The call was a release of `lease_ids` with `keep_resource`."""
    resources: tuple[tuple[str, str], ...] = ()
    """(resource, the end of a holder's name): the call was to acquire them again."""
    prefixes: tuple[str, ...] = ()
    """The caller's credentials were valid for all holders that begin so."""
    proven: bool = False
    """They were valid for `holder`."""
    cause: LockoutCause | None = None
    """No call was refused: holders of any namespace could not connect."""
    lost: tuple[str, ...] = ()
    """The call was to acquire these resources again, or with `keep` to keep them again, after a restore."""


# -- Resources and cleanups --------------------------------------------------------------------------------------------


class PlaceHold(OnResource, frozen=True):
    hold_id: str
    reason: str
    caller: Caller | None = None
    duration_ms: int = 0
    """0: it stays until it is removed."""


class RemoveHold(OnResource, frozen=True):
    hold_id: str
    caller: Caller | None = None


class ForgetResource(OnResource, frozen=True):
    """Remove a resource without cleaning it; its leases end."""

    generation: int
    """Only this generation; 0: the current one."""
    reason: str
    force: bool = False
    """Also while it has leases."""


class ClaimCleanup(Entry, frozen=True):
    """The leader's executor proposes a claim only for a free slot."""

    namespace: str
    resource: str
    generation: int
    revision: int
    executor: str
    duration_ms: int
    """How long the claim lasts, from the stamp of its batch."""
    identity: str
    embargo_ms: int | None = None
    """For a handler that cannot fence: name and target are under embargo for this long after the claim's deadline."""
    size_bytes: int | None = None
    """Of the whole target, if the handler saw it."""
    batches: BatchCounts = ()
    """The batches of rows that the attempt may commit. Empty for a cleanup without batches."""


class ReportCleanup(Entry, frozen=True):
    namespace: str
    resource: str
    token: int
    result: ReportResult
    error: str = ""
    again_in_ms: int = 0
    """The delay that the backend asks for; 0: none. Capped at `AGAIN_MS_MAX`."""
    of_target: bool = False
    """The failure concerns this target only, not its handler."""
    last: bool = False
    """`FAILED_FOR_GOOD` only because the handler's own limit of attempts is reached."""
    untouched: bool = False
    """A failure that certainly deleted nothing, and of which nothing can take effect later."""
    put_off: bool = False
    """With `ACCEPTED`: the backend only asked to wait, which is no sign that the target exists."""
    detailed: bool = True
    """False without `Features.cleanup_outcomes`. Then `DONE` may mean already gone, and no field follows `error`."""
    trash_until_ms: int = 0
    """With `DONE`: the handler has the target in its trash until then, in milliseconds since 1970."""
    unanswered: bool = False
    """With a failure: the attempt began, and did not answer in time."""
    removed_bytes: int | None = None
    """What this attempt has deleted, or moved into a trash. None: not known."""
    lifts_embargo: bool = False
    """The attempt has succeeded, and its handler's settings say that nothing of it can arrive later."""
    batches: BatchReport | None = None
    """What became of the batches that the claim has reserved."""


class PostponeCleanup(Entry, frozen=True):
    """The handler observed the target before a claim, and answered "not yet"."""

    namespace: str
    resource: str
    generation: int
    revision: int
    because: str
    again_in_ms: int = 0
    """The delay that the backend asks for; 0: none. Capped at `AGAIN_MS_MAX`."""
    is_locked: bool = False
    is_timed: bool = False


class KeepCleanup(Entry, frozen=True):
    """Proposed in place of a claim: the current cleanup ends without deleting anything."""

    namespace: str
    resource: str
    generation: int
    revision: int
    whole: bool
    """The handler said to keep the whole resource. Otherwise the current target is kept already."""
    because: str = ""


class OperatorVerdict(StrEnum):
    RETRY = "retry"
    """Try again, with the failures reset."""
    DONE = "done"
    """The target is gone: it was removed by hand."""
    ABANDONED = "abandoned"
    """The target stays, and the cluster stops tracking it."""
    DISCARD = "discard"
    """Like ABANDONED, but only for a dead letter, and actor and reason are optional."""
    NOW = "now"
    """End an orphan's grace. Every other obstacle still counts."""


class SettleCleanup(OnResource, frozen=True):
    """An operator's verdict on a cleanup."""

    verdict: OperatorVerdict
    reason: str
    generation: int = 0
    """Only this generation; 0: the current one."""
    revision: int = 0
    """Only at this revision; 0: at any."""
    target: str | None = None
    """With RETRY: try again at this target, which the cleanup's parameters name by now."""
    short: bool = False
    """A plain retry or discard in the form that every feature level reads: see `forms.shortened`."""


class PendingVerdict(Record, frozen=True):
    """A verdict of DONE or ABANDONED that waits for the end of a claim."""

    namespace: str
    name: str
    verdict: OperatorVerdict
    actor: str
    reason: str


# -- Pauses, brakes and settings ---------------------------------------------------------------------------------------


class PauseCleanups(Entry, frozen=True):
    """Pause one namespace, or with an empty one the whole cluster."""

    entered_ms: int
    namespace: str
    request_id: str
    actor: str
    reason: str


class ResumeCleanups(Entry, frozen=True):
    entered_ms: int
    namespace: str
    request_id: str
    actor: str
    reason: str
    release_brake: bool = False
    end_wait: bool = False
    """End the namespace's wait after a restore."""


class OpenBreaker(Entry, frozen=True):
    """The leader saw that a handler keeps failing: claim nothing of it for `pause_ms`, then try."""

    handler: str
    reason: str
    pause_ms: int
    pause_ms_max: int
    """The pause doubles with each trial that fails, up to this."""


class CloseBreaker(OnCluster, frozen=True):
    """An operator closes a handler's circuit breaker."""

    handler: str
    reason: str


class RecordStores(OnCluster, frozen=True):
    """Replace the rows of these handlers, each with its next revision: the leader's new stores, or an operator's."""

    rows: tuple[HandlerStores, ...]


class NoteRootConflict(Entry, frozen=True):
    """Record what the leader has found in a root. None: its conflict is over."""

    root_id: str
    conflict: RootConflict | None


class NoteReusedRoot(Entry, frozen=True):
    """Record that an earlier cluster with the same id has cleaned a root, or that this no longer matters."""

    progress_file: str
    is_reused: bool


class NoteAbsentHost(Entry, frozen=True):
    """Record that a host has no worker from now on, or drop that record."""

    handler: str
    host: str
    is_absent: bool


class DiscardAbsent(Entry, frozen=True):
    """Give up a resource, if its host has had no worker for `absent_ms_max`."""

    namespace: str
    resource: str
    generation: int
    absent_ms_max: int
    reason: str


class SetFleetBrake(OnCluster, frozen=True):
    """Make the fleet's brake, or change its settings."""

    settings: FleetSettings
    given: tuple[str, ...] = ()
    """The settings to apply; the others are ignored. The leader gives none, only to create the brake."""


class SetNamespace(Entry, frozen=True):
    """Create a namespace or change its settings; `revision` 0 skips the check for a concurrent change.

    It carries only what the caller asked for, and nothing read from the state. So concurrent changes of different
    settings both apply, and a retry is the same operation whatever happened in between.
    """

    entered_ms: int
    namespace: str
    request_id: str
    actor: str
    limits: NamespaceLimits
    cleanup: CleanupSettings
    brake: BrakeSettings
    revision: int = 0
    given: tuple[str, ...] | None = None
    """The settings to apply, such as `limits.leases_max`; the others are ignored. None: all of them."""
    brake_wait_ms_max: int | None = None
    """None: it stays as it is."""
    silence_wait_ms: int | None = None
    """Likewise."""
    scratch_grace_ms: int | None = None
    """Likewise, unless `grace_ms_min` rises, which unsets it."""


class BoundStories(OnCluster, frozen=True):
    """Forget tombstones, ended leases, ended sessions and chronicles that are older than `age_ms`."""

    age_ms: int
    first: bool = False
    """Only if no bound is set yet: the leader's default must not override an operator's choice."""


class SetLimits(OnCluster, frozen=True):
    """Change the given limits. One below what is in use takes nothing away, except history and keeps."""

    namespaces_max: int | None = None
    leases_per_resource_max: int | None = None
    holds_per_resource_max: int | None = None
    history_mib_max: int | None = None
    keeps_mib_max: int | None = None

    @property
    def given(self) -> dict[str, int]:
        limits = self.__struct_fields__[len(OnCluster.__struct_fields__) :]
        return {name: value for name in limits if (value := getattr(self, name)) is not None}


class DeleteNamespace(Entry, frozen=True):
    """Remove a namespace that has no resource, no session and no keep."""

    entered_ms: int
    namespace: str
    request_id: str
    actor: str


# -- Groups of operations, and the batch -------------------------------------------------------------------------------

OfResource = PlaceHold | RemoveHold | ForgetResource | SettleCleanup
"""An operator's operations on one resource."""

NamespaceOperation = (
    AcquireLease
    | RenewLeases
    | ReleaseLeases
    | KeepTarget
    | ReleaseHolder
    | OpenSession
    | RenewSessions
    | NoteStreamClosed
    | CloseSession
    | NoteRefusal
    | OfResource
)
"""Operations whose namespace must exist."""

OfCluster = (
    PauseCleanups
    | ResumeCleanups
    | SetNamespace
    | AddMember
    | RemoveMember
    | CloseBreaker
    | RecordStores
    | SetFleetBrake
    | BoundStories
    | SetLimits
    | DeleteNamespace
)
"""An operator's operations on the whole cluster, or on a namespace that may be new."""

ClientOperation = NamespaceOperation | OfCluster
"""What a node may submit for a client. All of them carry `entered_ms` and `namespace`."""

ForwardedOperation = ClientOperation | RegisterMember | ReportDigest
"""What a node may ask the leader to commit: its clients' operations, its own record, and its own digest."""

LeadersOperation = (
    EnterEpoch
    | CreateCluster
    | SetBounds
    | SettleMember
    | NoteDigest
    | NameIncarnation
    | KeepChronicles
    | AdoptLevel
    | ClaimCleanup
    | ReportCleanup
    | PostponeCleanup
    | KeepCleanup
    | OpenBreaker
    | NoteRootConflict
    | NoteReusedRoot
    | NoteAbsentHost
    | DiscardAbsent
)
"""What a leader's node proposes by itself."""

Operation = ForwardedOperation | LeadersOperation

Mutation = OfResource | OfCluster
"""Operators' operations: remembered by request id together with their outcome."""

WithCaller = AcquireLease | RenewLeases | OpenSession | RenewSessions | PlaceHold | RemoveHold


class Batch(Entry, frozen=True):
    """One log entry. A proposer recognises its batches by `(proposer, sequence)`."""

    format: int
    """At least the level of every operation, so that a node of a lower level can say why it refuses the entry."""
    epoch: int
    at_ms: int
    proposer: str
    sequence: int
    operations: tuple[Operation, ...]
    unix_ms: int = 0
    """The time of day at the stamp, when the state cannot derive it. It is not written while it is 0."""
