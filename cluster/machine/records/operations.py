"""The operations that the replicated log carries, with one type for each.

The node that receives a request builds the operation. The operation enters the log unchanged, except that the leader
may set the flag `only_comeback` of an acquire. Only `Machine.apply` decides an operation's outcome.

The field `entered_ms` is the cluster time at which the request was received. `apply` refuses an operation that is older
than `Bounds.request_age_ms_max`.

The module `forms` defines how each operation is encoded, and which feature level it needs. The module `validation`
checks the arguments.
"""

from enum import StrEnum
from typing import ClassVar, Literal

from garbagetruck.cluster.machine.records.attempts import ReportResult
from garbagetruck.cluster.machine.records.bounds import Bounds
from garbagetruck.cluster.machine.records.brakes import FleetSettings
from garbagetruck.cluster.machine.records.cleanups import CleanupSpec
from garbagetruck.cluster.machine.records.keys import Labels
from garbagetruck.cluster.machine.records.lockouts import LockoutCause
from garbagetruck.cluster.machine.records.members import MemberRecord
from garbagetruck.cluster.machine.records.namespaces import BrakeSettings, CleanupSettings, NamespaceLimits
from garbagetruck.cluster.machine.records.record import Entry, Record
from garbagetruck.cluster.machine.records.roots import RootConflict
from garbagetruck.cluster.machine.records.row_batches import RowBatchCounts, RowBatchReport
from garbagetruck.cluster.machine.records.stores import HandlerStores

Settled = Literal["voter", "gone"]
"""A member's status in Raft's configuration after a membership change has finished."""


class OnCluster(Entry, frozen=True):
    """The base class of an operator's operations on the whole cluster, with the fields that they all start with."""

    entered_ms: int
    request_id: str
    actor: str
    namespace: ClassVar[str] = ""


class OnResource(Entry, frozen=True):
    """The base class of an operator's operations on one resource, with the fields that they all start with."""

    entered_ms: int
    namespace: str
    request_id: str
    actor: str
    resource: str


class Caller(Record, frozen=True):
    """The identity of the client that made a request, as the receiving node authenticated it.

    The state machine uses it in two ways. Acquires and renewals record when the caller's certificate expires (see
    `holders/lockouts.py`). And an operation on holds that has a `Caller` may affect only the actor's own holds.

    The ownership of a lease or session is checked by the receiving node instead. That is safe, because the owner never
    changes.
    """

    grant: str
    expires_unix_ms: int = 0
    """When the caller's certificate expires, in Unix ms. 0 if the caller has no certificate."""


# -- The cluster and its members ---------------------------------------------------------------------------------------


class EnterEpoch(Entry, frozen=True):
    """The first operation of a leader's term. The node begins to act as the leader once this is applied."""

    leader: str


class CreateCluster(Entry, frozen=True):
    """Found the cluster. This follows the first `EnterEpoch`, and is refused if the cluster already exists."""

    cluster_id: str
    incarnation: int
    members: tuple[MemberRecord, ...]


class RegisterMember(Entry, frozen=True):
    """Record a node's addresses and version. Refused if the node is not a member, or has a different data folder."""

    member: MemberRecord


class SetBounds(Entry, frozen=True):
    bounds: Bounds


class AddMember(OnCluster, frozen=True):
    """Add a node to the cluster as a learner, which receives the log but does not vote.

    Only the id, addresses and disk id of `member` are used. The node later registers the other fields itself.
    """

    member: MemberRecord


class RemoveMember(OnCluster, frozen=True):
    """Remove a member. Its record is deleted once it no longer votes."""

    member_id: str


class SettleMember(Entry, frozen=True):
    """Record that Raft's configuration has been changed to match a member's record. Only the leader proposes this."""

    member_id: str
    settled: Settled


class NoteDigest(Entry, frozen=True):
    """Publish the digest of the leader's state right after the log entry at `index`.

    The other nodes compare it with the hash of their own state.
    """

    index: int
    digest: int


class ReportDigest(Entry, frozen=True):
    """Report a node's own digest at a log entry for which the leader has published one.

    The leader publishes its digest with `NoteDigest`. Nodes send this report only if some node's digest differs.
    """

    index: int
    node_id: str
    digest: int


class NameIncarnation(Entry, frozen=True):
    """Set the random id of the cluster's current incarnation.

    The id can be set only once. Incarnations are also numbered, and the backup storage uses the id to distinguish two
    that have the same number.
    """

    id: str


class KeepChronicles(Entry, frozen=True):
    """Start storing each resource's notable events, such as failures, in a `Chronicle`.

    The leader proposes this once every member can read such records.
    """


class AdoptLevel(Entry, frozen=True):
    """Switch all later operations to the behaviour of feature level `level`, a numbered set of features.

    Earlier log entries still replay as they were first applied, because code whose behaviour has changed always checks
    `State.features`.
    """

    level: int


# -- Leases and sessions -----------------------------------------------------------------------------------------------


class AcquireLease(Entry, frozen=True):
    """Create a lease on a resource, and create the resource too if it does not exist yet."""

    entered_ms: int
    namespace: str
    request_id: str
    lease_id: str
    """The id of the new lease: 26 unguessable random characters, generated by the receiving node."""
    resource: str
    holder: str
    """The holder's name. It may be empty for a lease in a session, which then uses the session's holder."""
    ttl_ms: int
    """The lease's TTL. 0 for a lease in a session, which uses the session's TTL."""
    session_id: str = ""
    cleanup: CleanupSpec | None = None
    grace_ms: int = 0
    """The requested grace between the end of the last lease and the cleanup. The namespace's minimum still applies."""
    labels: Labels = ()
    renewed: bool = False
    """True if the holder promises to renew the lease, which makes it a heartbeat. Otherwise it begins as a timer."""
    existing: bool = False
    """If True, refuse the acquire if the resource does not exist, instead of creating the resource."""
    later: tuple[CleanupSpec, ...] = ()
    """Further cleanups to run after `cleanup`, in order."""
    caller: Caller | None = None
    unkeep: bool = False
    """If True, make the cleanups' targets temporary again, along with everything inside those targets.

    This cancels the keeps that were made in this namespace.
    """
    generation: int = 0
    """The generation that the resource must be in, or else the acquire is refused. 0 accepts any generation."""
    unkeep_all: bool = False
    """If True, `unkeep` also cancels the keeps that were made under other resource names."""
    lost_generation: int = 0
    """If this acquire replaces a lease that a restore has lost, the generation under that lease. Otherwise 0."""
    only_comeback: bool = False
    """If True, grant the lease only if it replaces a lost lease, or if the holder presents a ticket.

    The leader sets this flag when it has no room for new leases.

    See `leasing/comebacks.py` and `leasing/admissions.py`.
    """
    is_ticket: bool = False
    ticket_id: str = ""
    """The lease id of the ticket through which the holder received the resource, if there is one."""
    is_drawn: bool = False
    """True if the holder has just generated the names of the resource and its target at random.

    Until the cluster has enabled the feature `Features.scratch_graces`, this flag is set only after a recent restore.
    """
    only_protects: bool = False
    """If True, `cleanup` only names the target that the lease protects, and must not run.

    See `resources/protections.py`.
    """
    reads: str = ""
    """The target of a kept or untracked thing that the holder uses. See `resources/permanent_uses.py`."""


class RenewLeases(Entry, frozen=True):
    """Renew several leases in one operation. Renewing a lease that belongs to a session renews the whole session."""

    entered_ms: int
    namespace: str
    lease_ids: tuple[str, ...]
    ttl_ms: int = 0
    """A new TTL for the leases that have no session. 0 leaves each lease's TTL unchanged."""
    caller: Caller | None = None


class ReleaseLeases(Entry, frozen=True):
    entered_ms: int
    namespace: str
    lease_ids: tuple[str, ...]
    keep_resource: bool = False
    """If True, make each lease's resource permanent. See `Features.keep_while_in_use`."""
    on_behalf: bool = False
    """True if somebody other than the holder releases the leases.

    The holder may still rely on each lease until the lease's deadline, unless the lease is a ticket.
    """
    actor: str = ""
    """Who releases the leases. Both `actor` and `reason` are set only with `on_behalf`."""
    reason: str = ""
    unanswered: bool = False
    """True if the holder never received the response that granted these leases. Set only with `on_behalf`.

    A holder whose lease has expired may reacquire the resource despite quotas. If one of these leases was such a
    replacement, this flag lets the holder keep that right.
    """
    moved_away: bool = False
    """True if the holder has seen that the target of each lease's resource has been renamed or removed."""
    kept_as: bool = False
    """True if the holder has renamed each lease's target to a kept name. Set only with `moved_away`."""
    lease_stays: bool = False
    """True if the leases make their resources permanent, but do not end. Set only with `keep_resource`."""


class NoteCopy(Entry, frozen=True):
    """Record that a lease's holder has saved a permanent copy of what it leases. This operation is idempotent."""

    entered_ms: int
    namespace: str
    lease_id: str


class KeepTarget(Entry, frozen=True):
    """Make a cleanup's target permanent, without needing a lease on it. This operation is idempotent."""

    entered_ms: int
    namespace: str
    holder: str
    name: str
    """The resource name under which the keep is recorded, if no resource owns the target."""
    cleanup: CleanupSpec | None
    """The cleanup whose target is to be kept.

    If None, only the name is kept. That happens when a restore has lost the resource, and the caller does not know its
    cleanup.
    """
    generation: int = 0
    """The generation of the resource that is expected to own the target. That resource is made permanent too.

    If a different resource owns the target, the operation is refused.
    """
    is_destination: bool = False
    """True if the caller is about to put a file or folder at the target.

    In that case, nothing inside the target may be the target of a resource's cleanup.
    """
    is_repeat: bool = False
    """True if this repeats a keep that a restore has lost.

    Any resource whose target conflicts with the kept target then gets a hold.
    """
    labels: Labels = ()
    """Labels to record with the keep in the history. They have no other effect."""


class ReleaseHolder(Entry, frozen=True):
    """Release up to `limit` of a holder's leases. The outcome reports how many leases remain."""

    entered_ms: int
    namespace: str
    holder: str
    limit: int
    on_behalf: bool = False
    """True if somebody other than the holder releases the leases.

    The holder may still rely on each lease until the lease's deadline, unless the lease is a ticket.
    """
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
    """True if the new session replaces a session of the same holder that has expired, or that a restore lost."""
    only_comeback: bool = False
    """If True, open the session only if it is needed to replace lost leases, or if the holder presents a valid ticket.

    See `leasing/comebacks.py` and `leasing/admissions.py`.
    """
    ticket_id: str = ""
    """The lease id of a ticket whose resource the holder is about to lease in this session, if there is one."""


class RenewSessions(Entry, frozen=True):
    entered_ms: int
    namespace: str
    session_ids: tuple[str, ...]
    caller: Caller | None = None
    by_stream: bool = False
    """True if this is not a heartbeat from the holder, but a renewal that a node sends because the stream is open."""
    stream_id: str = ""
    """The id of the stream that this heartbeat opens, if any. That stream becomes the session's latest stream."""
    on_time_ms: int = 0
    """The longest interval between heartbeats on the newly opened stream, after which a heartbeat counts as late.

    It is capped at half of the session's TTL.
    """


class NoteStreamClosed(Entry, frozen=True):
    """Record that the client closed a session's keep-alive stream while its heartbeats were still on time.

    Unknown ids are ignored.
    """

    entered_ms: int
    namespace: str
    session_id: str
    stream_id: str
    heard_ms: int
    """When the session was last renewed, according to the node that saw the close."""


class CloseSession(Entry, frozen=True):
    entered_ms: int
    namespace: str
    session_id: str
    on_behalf: bool = False
    """True if somebody other than the holder closes the session. The holder may still rely on it until its deadline."""
    actor: str = ""
    if_silent_since_ms: int | None = None
    """If set, close the session only if its last renewal was at exactly this time, and that is more than a TTL ago."""


class NoteRefusal(Entry, frozen=True):
    """Record that access control refused a holder's call, which shows that the holder is alive.

    Unknown ids are ignored.

    See `holders/lockouts.py`.
    """

    entered_ms: int
    namespace: str
    grant: str
    """The name of the caller's grant, or empty if the caller's credentials matched no grant."""
    lease_ids: tuple[str, ...] = ()
    session_ids: tuple[str, ...] = ()
    holder: str = ""
    """The holder's name, if the refused call concerned all leases of one holder."""
    keep: bool = False
    """True if the refused call tried to make resources permanent, for example with `keep_resource`."""
    resources: tuple[tuple[str, str], ...] = ()
    """(resource name, suffix of the holder's name) for each resource that the refused call tried to acquire again."""
    prefixes: tuple[str, ...] = ()
    """The prefixes of the holder names that the refused caller's credentials used to be valid for."""
    proven: bool = False
    """True if the refused call named `holder`, and the caller's credentials used to be valid for that holder."""
    cause: LockoutCause | None = None
    """The reason why holders, in whichever namespace, could not connect to the cluster.

    It is set only if this operation reports such a connection problem instead of a refused call.
    """
    lost: tuple[str, ...] = ()
    """The resources that the refused call tried to acquire again after a restore.

    If `keep` is set, the call tried to make them permanent again instead.
    """


# -- Resources and cleanups --------------------------------------------------------------------------------------------


class PlaceHold(OnResource, frozen=True):
    hold_id: str
    reason: str
    caller: Caller | None = None
    duration_ms: int = 0
    """How long the hold lasts. 0 means that it stays until somebody removes it."""


class RemoveHold(OnResource, frozen=True):
    hold_id: str
    caller: Caller | None = None


class ForgetResource(OnResource, frozen=True):
    """Remove a resource from the records without running its cleanup. Any leases on the resource end."""

    generation: int
    """The generation that the resource must be in. 0 means the current generation."""
    reason: str
    force: bool = False
    """If True, forget the resource even if it still has leases."""


class ClaimCleanup(Entry, frozen=True):
    """Claim a due cleanup before attempting it.

    The leader proposes this only when it has capacity for another attempt.
    """

    namespace: str
    resource: str
    generation: int
    revision: int
    executor: str
    duration_ms: int
    """How long the claim lasts, counted from the timestamp of the log entry that contains this operation."""
    identity: str
    embargo_ms: int | None = None
    """How long after the claim's deadline the resource's name and target cannot be leased again.

    Set for a handler that cannot fence, whose delayed delete request could otherwise remove a newer target. Also set if
    the handler's settings ask for an embargo, or if other hosts may still reach the target through a cache.
    """
    size_bytes: int | None = None
    """The size of the whole target, if the handler observed it."""
    batches: RowBatchCounts = ()
    """How many row batches the attempt may commit in each step. Empty for a cleanup that does not use row batches."""


class ReportCleanup(Entry, frozen=True):
    """Report the result of the cleanup attempt whose claim has this `token`."""

    namespace: str
    resource: str
    token: int
    result: ReportResult
    error: str = ""
    again_in_ms: int = 0
    """The retry delay that the store requested, or 0 for none. It is capped at `AGAIN_MS_MAX`."""
    of_target: bool = False
    """True if the failure concerns only this target, and does not suggest that the handler itself is failing."""
    last: bool = False
    """True if the result is `FAILED_FOR_GOOD` only because the handler's own limit on attempts has been reached."""
    untouched: bool = False
    """True if the attempt is known to have deleted nothing, and none of its requests can take effect later."""
    put_off: bool = False
    """True if the result is `ACCEPTED` (deletion in progress) only because the store asked the handler to retry later.

    Such a response does not prove that the target exists.
    """
    detailed: bool = True
    """True if the report has the newer, detailed format, which the feature `Features.cleanup_outcomes` introduced.

    In the older format, `DONE` may also mean that the target was already gone, and no field after `error` is written.
    """
    trash_until_ms: int = 0
    """The Unix time in ms until which the target stays in the handler's trash. Set only with the result `DONE`."""
    unanswered: bool = False
    """True if the attempt failed because it started but did not respond in time."""
    removed_bytes: int | None = None
    """How many bytes this attempt has deleted or moved into a trash, or None if that is unknown."""
    lifts_embargo: bool = False
    """True if the resource's name can be leased again without waiting for the embargo that the claim set.

    The embargo is lifted if the attempt succeeded, and the handler's settings guarantee that none of the attempt's
    requests can still reach the store later.
    """
    batches: RowBatchReport | None = None
    """For a cleanup that deletes row batches, how many of those allowed by its claim were committed.

    None for any other cleanup.
    """
    is_referenced: bool = False
    """True if the result is `KEEP` because a row refers to one of the resource's targets. `error` then says which."""


class PostponeCleanup(Entry, frozen=True):
    """Postpone a due cleanup, because its handler inspected the target before the claim and responded "not yet"."""

    namespace: str
    resource: str
    generation: int
    revision: int
    because: str
    again_in_ms: int = 0
    """The retry delay that the store requested, or 0 for none. It is capped at `AGAIN_MS_MAX`."""
    is_locked: bool = False
    is_timed: bool = False
    is_undo_window: bool = False
    """True if the cleanup waits for the undo window of a row that may be gone without a trace. Set with `is_timed`."""


class KeepCleanup(Entry, frozen=True):
    """End the resource's current cleanup without deleting anything. The leader proposes this instead of a claim."""

    namespace: str
    resource: str
    generation: int
    revision: int
    whole: bool
    """True if the handler decided to keep the whole resource.

    False if only the current step of the cleanup is skipped. That happens if the step's target is kept, or if the step
    was already done before a restore.
    """
    because: str = ""
    is_referenced: bool = False
    """True if a row refers to one of the resource's targets. The whole resource is then forgotten, but not kept."""


class OperatorVerdict(StrEnum):
    """An operator's decision on what should happen to a cleanup."""

    RETRY = "retry"
    """Try the cleanup again, and reset its failure count."""
    DONE = "done"
    """Treat the cleanup as finished, because somebody has removed the target by hand."""
    ABANDONED = "abandoned"
    """Leave the target in place, and stop tracking it."""
    DISCARD = "discard"
    """Give up a dead letter and leave its target in place. Unlike with ABANDONED, actor and reason are optional."""
    NOW = "now"
    """End an orphan's grace, or its wait for a retry, immediately. Holds, pauses and brakes still apply.

    This verdict also approves a cleanup that is waiting because a restore may have lost a keep (see
    `lost_writes/doubts.py`). It also skips the checks of whether the target is still in use (see
    `holders/witnesses.py`).
    """


class SettleCleanup(OnResource, frozen=True):
    """Apply an operator's decision on a cleanup, such as to retry it or to give it up."""

    verdict: OperatorVerdict
    reason: str
    generation: int = 0
    """The generation that the resource must be in. 0 means the current generation."""
    revision: int = 0
    """The revision that the resource must be at. 0 accepts any revision."""
    target: str | None = None
    """The new target for a RETRY, if the cleanup's parameters now resolve to a different target."""
    short: bool = False
    """True if this is a plain retry or discard that is written in the log's oldest, shorter format (feature level 1).

    See `forms.to_short_verdict_form`.
    """


class PendingVerdict(Record, frozen=True):
    """An operator's decision (DONE or ABANDONED) that takes effect only when the resource's running claim ends."""

    namespace: str
    name: str
    verdict: OperatorVerdict
    actor: str
    reason: str


# -- Places whose files are held by rows -------------------------------------------------------------------------------


class RecordPlace(Entry, frozen=True):
    """Record that rows hold the files within `target`. This is idempotent and only protects, so any node may submit it.

    Below feature level 14, it is refused if the target is recorded for another declaration.
    """

    target: str
    handler: str
    name: str
    location: str


class NoteTables(Entry, frozen=True):
    """Note the identity of a place's tables. If another identity was noted before, the tables count as rebuilt now."""

    target: str
    tables: str


class TrustTables(OnCluster, frozen=True):
    """End the wait that began at `rebuilt_ms`, after a rebuild of a place's tables. A later rebuild is noticed."""

    target: str
    rebuilt_ms: int


class RenamePlace(OnCluster, frozen=True):
    """Let another declaration take over a recorded place. Its resources, and any wait, stay as they are."""

    target: str
    handler: str
    name: str


class EndPlace(OnCluster, frozen=True):
    """Remove the record of a place, and keep what would be cleaned in or around it and no other place covers."""

    target: str
    handler: str = ""
    name: str = ""
    """With these two, only that declaration ends. The place ends with its last declaration."""


class OrphanDropped(Entry, frozen=True):
    """Make an orphan of a file in a place, because a row has dropped its value and the undo window is over."""

    namespace: str
    resource: str
    cleanup: CleanupSpec


class SetSurveyKey(Entry, frozen=True):
    """Set the secret of the cluster's surveys, unless there is one. It is hexadecimal."""

    key: str


class NoteSurvey(Entry, frozen=True):
    """Note a complete survey of a place. It is refused unless the survey has gone on from the last one."""

    target: str
    handler: str
    """The handler in whose store the place lies."""
    previous_serial: str
    serial: str
    missing: int
    summary: str


class NoteRival(Entry, frozen=True):
    """Note that another cluster has marked a place as its own."""

    target: str
    rival: str


class OverruleRival(OnCluster, frozen=True):
    """Let the next survey take a place over from this rival."""

    target: str
    rival: str


class ApproveSurvey(OnCluster, frozen=True):
    """Approve what the survey that ended at `ended_ms` has found, with its number of values that name no file."""

    target: str
    ended_ms: int
    missing: int


class WithdrawOrphan(Entry, frozen=True):
    """Forget an orphan that a survey has made, and that is still in its grace, because a later survey spares it."""

    namespace: str
    resource: str
    generation: int
    because: str


class EndPostponement(Entry, frozen=True):
    """Make a cleanup due at once that was postponed without a claim, because a survey has ruled on its files."""

    namespace: str
    resource: str
    generation: int


class NoteReturn(Entry, frozen=True):
    """Tell the history that a deleted file was brought back."""

    namespace: str
    resource: str
    cleanup: CleanupSpec
    because: str


# -- Erasures ----------------------------------------------------------------------------------------------------------


class EraseResource(OnResource, frozen=True):
    """Mark a resource for a final erasure, and create the resource if it does not exist. This may be repeated."""

    reason: str
    thing: str
    """The thing as the caller named it. A retry is recognised by this, because it may find another resource."""
    generation: int
    """The generation that the resource must be in, or 0 if it must not exist."""
    cleanups: tuple[CleanupSpec, ...] = ()
    """What to erase if the resource does not exist, or has no cleanup."""
    is_by_path: bool = False
    """True if the caller named the target. One keep of it is then ended, whatever name that keep was made under."""
    is_listed: bool = False
    """True if the caller found the resource in a listing. It is then refused if anything of it is kept, or may be."""
    may_be_folder: bool = False
    """True if one of the `cleanups` may delete a folder that is at its path, because that folder was kept."""
    must_find: bool = False
    """True if the node knows no trace of the thing, and cannot ask its store."""


class CancelErasure(OnResource, frozen=True):
    """Remove a resource's mark for erasure."""

    reason: str
    thing: str
    """As in `EraseResource`."""
    erasure_id: int


# -- Pauses, brakes and settings ---------------------------------------------------------------------------------------


class PauseCleanups(Entry, frozen=True):
    """Pause the cleanups of one namespace, or of the whole cluster if `namespace` is empty."""

    entered_ms: int
    namespace: str
    request_id: str
    actor: str
    reason: str


class ResumeCleanups(Entry, frozen=True):
    """Resume the cleanups of one namespace, or of the whole cluster if `namespace` is empty."""

    entered_ms: int
    namespace: str
    request_id: str
    actor: str
    reason: str
    release_brake: bool = False
    end_wait: bool = False
    """If True, end the namespace's wait after a restore, instead of lifting a pause."""


class OpenBreaker(Entry, frozen=True):
    """Open the circuit breaker of a handler that keeps failing.

    None of the handler's cleanups starts for `pause_ms`. After that, one cleanup is attempted, to test the handler.
    """

    handler: str
    reason: str
    pause_ms: int
    pause_ms_max: int
    """The upper limit for the breaker's pause.

    The pause usually doubles when the cleanup that tests the handler fails.
    """


class CloseBreaker(OnCluster, frozen=True):
    """Close a handler's circuit breaker at an operator's request."""

    handler: str
    reason: str


class RecordStores(OnCluster, frozen=True):
    """Replace the cluster's record of the stores (such as buckets) in which certain handlers delete.

    Each item of `rows` describes one handler, and must carry the next revision number of that handler's record.

    The leader proposes this operation for new stores. An operator proposes it to accept stores that have changed.
    """

    rows: tuple[HandlerStores, ...]


class NoteRootConflict(Entry, frozen=True):
    """Record that a root shows writes which the cluster's log lacks, or clear that record if `conflict` is None.

    The evidence is the root's progress file, in which the leader notes its position in the log.
    """

    root_id: str
    conflict: RootConflict | None


class NoteReusedRoot(Entry, frozen=True):
    """Record that an earlier cluster with the same id has run cleanups in a root, or clear that record."""

    progress_file: str
    is_reused: bool


class NoteAbsentHost(Entry, frozen=True):
    """Record that a host has no connected worker from now on, or clear that record."""

    handler: str
    host: str
    is_absent: bool


class DiscardAbsent(Entry, frozen=True):
    """Give up a resource without cleaning it, if its host has had no worker for `absent_ms_max`."""

    namespace: str
    resource: str
    generation: int
    absent_ms_max: int
    reason: str


class SetFleetBrake(OnCluster, frozen=True):
    """Create the cluster-wide brake, or change its settings."""

    settings: FleetSettings
    given: tuple[str, ...] = ()
    """The names of the fields of `settings` to apply. The other fields are ignored.

    Empty when the leader only creates the cluster-wide brake.
    """


class SetNamespace(Entry, frozen=True):
    """Create a namespace or change its settings. A `revision` of 0 skips the check for a concurrent change.

    The operation carries only what the caller requested, and nothing that was read from the state. So concurrent
    changes of different settings both apply, and a retry is an identical operation whatever has happened in between.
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
    """The settings to apply, such as `limits.leases_max`; the others are ignored. None applies all settings."""
    brake_wait_ms_max: int | None = None
    """The new `Namespace.brake_wait_ms_max`, or None to leave it unchanged."""
    silence_wait_ms: int | None = None
    """The new `Namespace.silence_wait_ms`, or None to leave it unchanged."""
    scratch_grace_ms: int | None = None
    """The new grace for temporary things that only their creator has used (`Namespace.scratch_grace_ms`).

    None leaves that grace unchanged, unless this operation raises `grace_ms_min`, in which case that grace is unset.
    """


class BoundStories(OnCluster, frozen=True):
    """Set how long the records of ended leases, ended sessions, cleaned resources and their events are stored."""

    age_ms: int
    first: bool = False
    """If True, set the records' maximum age only if none is set yet.

    This keeps the leader's default from overriding an operator's choice.
    """


class SetLimits(OnCluster, frozen=True):
    """Change the cluster-wide limits that are not None.

    Lowering a limit below the current usage normally removes nothing. The exceptions are the memory budgets for the
    history and for the keeps.
    """

    namespaces_max: int | None = None
    leases_per_resource_max: int | None = None
    holds_per_resource_max: int | None = None
    history_mib_max: int | None = None
    keeps_mib_max: int | None = None

    @property
    def given_limits(self) -> dict[str, int]:
        """The limits that this operation sets, by field name."""
        limit_names = self.__struct_fields__[len(OnCluster.__struct_fields__) :]
        limits = {name: getattr(self, name) for name in limit_names}
        return {name: value for name, value in limits.items() if value is not None}


class DeleteNamespace(Entry, frozen=True):
    """Remove a namespace that has no resource, no session and no keep."""

    entered_ms: int
    namespace: str
    request_id: str
    actor: str


# -- Groups of operations, and the batch -------------------------------------------------------------------------------

OfResource = PlaceHold | RemoveHold | ForgetResource | SettleCleanup | EraseResource | CancelErasure
"""An operator's operations on one resource."""

NamespaceOperation = (
    AcquireLease
    | RenewLeases
    | ReleaseLeases
    | KeepTarget
    | NoteCopy
    | ReleaseHolder
    | OpenSession
    | RenewSessions
    | NoteStreamClosed
    | CloseSession
    | NoteRefusal
    | OfResource
)
"""The operations that are refused unless their namespace exists."""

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
    | TrustTables
    | RenamePlace
    | EndPlace
    | OverruleRival
    | ApproveSurvey
)
"""An operator's operations on the whole cluster, or on a namespace that may not exist yet."""

ClientOperation = NamespaceOperation | OfCluster
"""The operations that a node may submit on behalf of a client. All of them have `entered_ms` and `namespace`."""

ForwardedOperation = ClientOperation | RegisterMember | ReportDigest | RecordPlace
"""The operations that any node may forward to the leader.

These are the clients' operations, and the node's reports of its member record, its state's hash and its places.
"""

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
    | NoteTables
    | OrphanDropped
    | SetSurveyKey
    | NoteSurvey
    | NoteRival
    | WithdrawOrphan
    | EndPostponement
    | NoteReturn
)
"""The operations that only the leader proposes, without a request from a client."""

Operation = ForwardedOperation | LeadersOperation

Mutation = OfResource | OfCluster
"""The operations that an operator can request.

Their outcomes, except for refusals, are stored by request id, so that a retry gets the same outcome.
"""

WithCaller = AcquireLease | RenewLeases | OpenSession | RenewSessions | PlaceHold | RemoveHold
"""The operations that have a `caller` field."""


class Batch(Entry, frozen=True):
    """The operations of one log entry. The proposing node recognises its own batches by `(proposer, sequence)`."""

    format: int
    """The feature level that a node needs to read this batch. It is at least that of each operation.

    A node with a lower level uses this field to report why it cannot apply the entry.
    """
    epoch: int
    at_ms: int
    proposer: str
    sequence: int
    operations: tuple[Operation, ...]
    unix_ms: int = 0
    """The Unix time in ms that corresponds to the cluster time `at_ms`.

    If the state machine can derive that Unix time itself, this field is 0, and is left out of the encoding.
    """
