"""The record types of the replicated state, and the limits on its size.

Records are immutable: a change replaces the whole record. So a reader on the same event loop, or a snapshot that holds
a reference to a record, never sees a partial change. Times are milliseconds of cluster time (`clock_ms`, see
docs/decisions/0004), unless a field is described as Unix time. Nothing here performs I/O, reads a clock or generates a
random number.

"Added in feature level N" means that a record or field is written only once the cluster uses that level: see
`features`. A *step* is one of the several cleanups that a resource can have. An *incarnation* is the life of a cluster
from its founding or a restore until the next restore.
"""

from collections.abc import Sequence
from enum import IntEnum, StrEnum
from typing import TYPE_CHECKING, ClassVar

import msgspec
from msgspec.structs import astuple
from typing_extensions import override

from garbagetruck.base.kinds import TICKET_HOLDER as TICKET_HOLDER  # noqa: PLC0414 - the name is stored in the log
from garbagetruck.base.kinds import LeaseKind

ResourceKey = tuple[str, str]
"""The key of a resource: (namespace, resource name)."""

HolderKey = tuple[str, str]
"""The key of a holder: (namespace, holder name)."""

RequestKey = tuple[str, str, str]
"""The key by which requests are deduplicated: (namespace, caller, request_id).

The caller is a holder's name, a session id or an operator's name.
"""


Labels = tuple[tuple[str, str], ...]
"""Labels as sorted (key, value) pairs, with unique keys."""

# The ids of a resource's leases, oldest first. They are decoded as a tuple, which `lease_ids` may replace with another
# immutable sequence.
if TYPE_CHECKING:
    LeaseIds = Sequence[str]
else:
    LeaseIds = tuple[str, ...]

DEFAULT_NAMESPACE = "default"
TOKEN_COUNTER_BITS = 40
"""How many low bits of a fencing token hold the counter.

The higher bits hold the cluster's incarnation number, which each restore raises.
"""
TOKEN_LIMIT = 1 << 53
INCARNATION_MAX = (TOKEN_LIMIT >> TOKEN_COUNTER_BITS) - 1


class Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The base class of all records: immutable, and encoded compactly as an array.

    Records cannot form reference cycles, so Python's garbage collector does not track them.
    """

    FIELDS_ALWAYS: ClassVar[int] = 0
    """How many fields the record had originally, if more were added later. These fields are always written."""
    FIELDS_WEIGHED: ClassVar[int] = 0
    """How many fields count towards a history record's estimated size, even if the encoding omits them as defaults.

    The estimated sizes decide which records are evicted, so the estimates must never change. This value therefore stays
    at the number of fields that the record had when eviction by size was introduced.
    """

    def fields_to_write(self) -> Sequence[object]:
        """Return the field values to write to the log and to snapshots, and to include in the hash of the state.

        Trailing fields that were added later are omitted while they have their default values. An older node that lacks
        those fields can then read the record, and computes the same hash.
        """
        fields = astuple(self)
        always = self.FIELDS_ALWAYS
        if not always:
            return fields
        defaults = self.__struct_defaults__
        end = len(fields)
        last = -1
        while end > always and fields[last] == defaults[last]:
            end = end - 1
            last = last - 1
        return fields[:end]


class LeaseState(StrEnum):
    ACTIVE = "active"
    EXPIRED = "expired"
    RELEASED = "released"


class ResourceState(StrEnum):
    """The state of a resource within one generation. Only a `Tombstone` is ever `CLEANED`."""

    LIVE = "live"
    ORPHANED = "orphaned"
    DUE = "due"
    CLAIMED = "claimed"
    DEAD_LETTER = "dead_letter"
    CLEANED = "cleaned"


# These aliases speed up hot paths: in Python 3.11, looking up an enum member is as slow as calling a function.
LIVE = ResourceState.LIVE
ORPHANED = ResourceState.ORPHANED
DUE = ResourceState.DUE
CLAIMED = ResourceState.CLAIMED
DEAD_LETTER = ResourceState.DEAD_LETTER


class EndReason(StrEnum):
    """Why a lease or a session ended."""

    EXPIRED = "expired"
    RELEASED = "released"
    KEPT = "kept"
    """The lease was released with `keep_resource`.

    Before feature level 5 (a version of the cluster's data format), this is recorded as RELEASED.
    """
    SESSION_EXPIRED = "session_expired"
    SESSION_CLOSED = "session_closed"
    RESOURCE_FORGOTTEN = "resource_forgotten"
    ERASED = "erased"
    """The lease was a ticket or a long timer, and an erasure has deleted its resource. Added in feature level 13."""


EXPIRY = (EndReason.EXPIRED, EndReason.SESSION_EXPIRED)


class Cause(StrEnum):
    """The reason why a resource was cleaned, or why its cleanup was given up. The history stores these values."""

    UNKNOWN = ""
    RELEASED = "released"
    """The last holder released its lease, or closed its session."""
    EXPIRED = "expired"
    """The last lease expired, because its holder stopped renewing it or because it was a timer."""
    REVOKED = "revoked"
    """Somebody other than its holder ended the last lease."""
    ERASED = "erased"
    """An operator ran `cleanup now` or `erase`."""
    KEPT = "kept"
    FINISHED = "finished"
    """An operator declared the cleanup done or abandoned."""
    DISCARDED = "discarded"
    FORGOTTEN = "forgotten"
    REFERENCED = "referenced"
    """A row of a database refers to the file, so the resource was forgotten. Added in feature level 13."""
    DROPPED = "dropped"
    """A row that referred to the file was deleted or changed, and its undo window is over. Added in level 13."""


class ReportResult(IntEnum):
    """The result of a cleanup attempt, as the leader reports it when the attempt ends."""

    DONE = 1
    FAILED = 2
    FAILED_FOR_GOOD = 3
    NOT_ATTEMPTED = 4
    """The cleanup never started, e.g. because its handler is unknown or leadership was lost. No failure is counted."""
    ALREADY_GONE = 5
    """The target did not exist.

    A report may use this result, or any that is defined below it, only if it sets `ReportCleanup.detailed`.
    """
    GOES_ON = 6
    """Part of the target was deleted. The cleanup is due again immediately, and its failure count is reset."""
    ACCEPTED = 7
    """The backend accepted the delete request, but has not carried it out yet. No failure is counted."""
    KEEP = 8
    """The handler deleted nothing, and reports that the resource is permanent.

    Added in feature level 8 (a version of the cluster's data format).
    """


class CleanupOutcome(StrEnum):
    """How a cleanup ended."""

    UNREPORTED = ""
    """The target is gone, but it is unknown whether the cleanup deleted it: see `Resource.if_gone`.

    Before feature level 7 (a version of the cluster's data format), every successful cleanup has this outcome.
    """
    DELETED = "deleted"
    ALREADY_GONE = "already_gone"
    """The target did not exist when the handler checked."""
    SETTLED = "settled"
    """An operator declared that the target is gone."""
    KEPT = "kept"
    """The cleanup was skipped because its target is kept.

    This describes one of a resource's cleanups, never the resource's overall outcome.
    """


KEPT = CleanupOutcome.KEPT
ALREADY_GONE = CleanupOutcome.ALREADY_GONE

Outcomes = tuple[CleanupOutcome, ...]
"""The outcome of each of a resource's cleanups, in the order of the cleanups.

Added in feature level 8 (a version of the cluster's data format).
"""

TrashTimes = tuple[int, ...]
"""For each finished cleanup, the Unix time in ms until which its target stays in the handler's trash, or 0.

The tuple is empty if no target is in a trash. Added in feature level 8 (a version of the cluster's data format).
"""
BYTES_MAX = (1 << 63) - 1
"""The cap on sums of sizes in bytes, so that they fit the API's 64-bit integers."""
TRASH_UNTIL_MS_MAX = 253_402_214_400_000
"""The latest Unix time in ms until which a target can be recorded as in a trash: the last day of the year 9999."""


def overall_outcome(outcomes: Outcomes) -> CleanupOutcome:
    """Combine the outcomes of a resource's cleanups into one. The result is `ALREADY_GONE` only if all of them are."""
    return min(outcomes, key=_PRECEDENCE.index)


_PRECEDENCE = (
    CleanupOutcome.DELETED,
    CleanupOutcome.SETTLED,
    CleanupOutcome.UNREPORTED,
    CleanupOutcome.KEPT,
    CleanupOutcome.ALREADY_GONE,
)


class Revival(IntEnum):
    """The status of the single automatic retry that a dead letter gets when its handler starts working again.

    Added in feature level 7 (a version of the cluster's data format).
    """

    NONE = 0
    AWAITED = 1
    """The dead letter will be retried once its handler has successfully cleaned another resource."""
    SPENT = 2


class CleanupSpec(Record, frozen=True):
    """The cleanup to run for an orphaned resource.

    The client supplies the handler and the parameters, and the node that receives the request adds the target.
    """

    handler: str
    parameters: Labels
    target: str
    """What the cleanup deletes, in the canonical form `scheme:/segment/segment` that the handler derived."""

    @property
    def host(self) -> str:
        """The host whose worker must run this cleanup, or "" if the cleanup is not tied to one host."""
        if not self.target.startswith(WORKER_SCHEME):
            return ""
        host = dict(self.parameters).get("host", "")
        return host if self.target.startswith(worker_prefix(self.handler, host)) else ""


WORKER_SCHEME = "worker"


def worker_prefix(handler: str, host: str = "") -> str:
    """Return the prefix of all targets of a worker handler, or, with `host`, of its targets on that host."""
    return f"{WORKER_SCHEME}:/{handler}/{host}/" if host else f"{WORKER_SCHEME}:/{handler}/"


class Steps(Record, frozen=True):
    """The cleanups of a resource that has more than one, in the order in which they run.

    Added in feature level 7 (a version of the cluster's data format).
    """

    cleanups: tuple[CleanupSpec, ...]
    done: int = 0
    """How many of the cleanups have finished. This is also the index of the current cleanup."""
    claims_before: int = 0
    """The value of `Resource.claims` when the current cleanup began."""

    @property
    def later_cleanups(self) -> tuple[CleanupSpec, ...]:
        """The cleanups after the current one."""
        return self.cleanups[self.done + 1 :]


class Renewal(IntEnum):
    """Whether a lease has been renewed, or is expected to be.

    Added in feature level 10 (a version of the cluster's data format).
    """

    UNRECORDED = 0
    NONE = 1
    SEEN = 2
    """The holder made no promise to renew the lease, but has been seen to renew this lease or similar earlier ones."""
    PROMISED = 3
    """The lease belongs to a session, or its holder announced that it would renew the lease."""


UNRENEWED = Renewal.NONE


class Lease(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 10

    id: str
    namespace: str
    resource: str
    holder: str
    token: int
    ttl_ms: int
    deadline_ms: int
    """The lease expires once the cluster time is past this. 0 if the lease has a session, whose deadline applies."""
    session_id: str
    """The id of the session that renews this lease, or empty if the lease has no session."""
    created_ms: int
    labels: Labels
    kind: LeaseKind | None = None
    """Whether the lease is a heartbeat, a timer or a ticket.

    `kind` and `renewal` are set only from feature level 10 (a version of the cluster's data format) on. Read both
    through `kinds`, which handles older leases.
    """
    renewal: Renewal = Renewal.UNRECORDED


class EndedLease(Record, frozen=True):
    """The record of a lease that has ended, so that a late renewal can be told when and why the lease ended."""

    FIELDS_ALWAYS: ClassVar[int] = 10
    FIELDS_WEIGHED: ClassVar[int] = 11

    id: str
    namespace: str
    resource: str
    holder: str
    token: int
    ttl_ms: int
    session_id: str
    ended_ms: int
    reason: EndReason
    labels: Labels
    created_ms: int = 0
    """When the lease was acquired.

    It is 0 in records from before feature level 5 (a version of the cluster's data format).
    """
    kind: LeaseKind | None = None
    """Whether the lease was a heartbeat, a timer or a ticket.

    None in records from before feature level 10 (a version of the cluster's data format).
    """


class Session(Record, frozen=True):
    id: str
    namespace: str
    holder: str
    token: int
    ttl_ms: int
    deadline_ms: int
    created_ms: int


class Overdue(Record, frozen=True):
    """A session that has missed its heartbeats but has not expired.

    Either its stream is still open, or the cluster is waiting an extra period for its silent holder.

    See `overdue`. Added in feature level 10 (a version of the cluster's data format).
    """

    FIELDS_ALWAYS: ClassVar[int] = 4

    id: str
    namespace: str
    holder: str
    heard_ms: int
    """When the holder last renewed the session."""
    promised_ms: int = 0
    """The session's deadline at the upgrade to feature level 11 (a version of the cluster's data format).

    It is 0 unless the session was being kept alive despite missed heartbeats at that moment.
    """
    is_idle: bool = False
    """True if the session had no leases when its heartbeats became overdue.

    The brakes then do not count its holder as missing. Added in feature level 12 (a version of the cluster's data
    format).
    """


class CutVerdict(Record, frozen=True):
    """The decision on whether a network failure is the reason why a holder went silent.

    The question is decided separately for the holder's namespace and for the whole cluster. The `cuts` module decides
    it when the session's TTL has passed and the cluster starts to wait for the holder. Added in feature level 11 (a
    version of the cluster's data format).
    """

    in_namespace: int | None = None
    """The decision for one namespace on whether holders went silent because of a network failure.

    If enough holders went silent together to engage the namespace's brake, the value is the namespace's total number of
    holders. It is 0 if too few went silent, and None if no decision has been made yet.
    """
    in_fleet: int | None = None
    """The decision for the whole cluster on whether holders went silent because of a network failure.

    If enough holders went silent together to engage the cluster-wide brake, the value is the cluster's total number of
    holders. It is 0 if too few went silent, and None if no decision has been made yet.
    """

    def known_holders(self, scope: str) -> int | None:
        """Return the decision for the namespace `scope`, or for the whole cluster if `scope` is empty."""
        return self.in_namespace if scope else self.in_fleet


class SessionStream(Record, frozen=True):
    """The state of the gRPC stream that a session opened most recently.

    Added in feature level 10 (a version of the cluster's data format).
    """

    FIELDS_ALWAYS: ClassVar[int] = 4

    id: str
    """The id of the session."""
    stream_id: str
    heard_ms: int = 0
    """The time of the holder's last renewal, recorded when the stream closed or the session ended."""
    is_closed: bool = False
    on_time_ms: int = 0
    """A heartbeat counts as late if it arrives this long after the previous one. 0 means that none counts as late.

    Added in feature level 11 (a version of the cluster's data format).
    """
    steady_ms: int = 0
    """After a late heartbeat, the time from which a further heartbeat shows that the connection is stable again.

    Until that further heartbeat arrives, a close of the session's stream is not taken to mean that the program has
    exited. Added in feature level 11 (a version of the cluster's data format).
    """
    verdict: CutVerdict | None = None
    """The decision on whether a network failure was the cause when the session last stopped renewing."""
    closed_ms: int = 0
    """When the close of the stream was recorded.

    Added in feature level 12 (a version of the cluster's data format).
    """


class Arrival(Record, frozen=True):
    """The time at which a holder first renewed a lease, or announced that it would.

    Added in feature level 10 (a version of the cluster's data format).
    """

    namespace: str
    holder: str
    at_ms: int


class Span(Record, frozen=True):
    """The time range in which a holder went silent, and the time at which it lost a lease.

    Added in feature level 11 (a version of the cluster's data format).
    """

    from_ms: int
    to_ms: int
    lost_ms: int
    verdict: CutVerdict | None


class Losses(Record, frozen=True):
    """What the brakes record about the missing holders of one namespace, or of the whole cluster if `scope` is empty.

    Added in feature level 10 (a version of the cluster's data format).
    """

    FIELDS_ALWAYS: ClassVar[int] = 7

    scope: str
    silent_ms: int = 0
    """When a holder last went missing without having exited, or 0 if none ever has."""
    newcomers_after_ms: int = 0
    """The time after which a newly arrived holder may be a replacement for one of the silent holders."""
    is_held: bool = False
    """True if the cluster-wide brake also applies to this namespace's tickets and timers.

    It stays True for a short time after the release. Before feature level 13 (a version of the cluster's data format),
    that brake delays nothing in the other namespaces.
    """
    checked_ms: int = 0
    """When the engaged brake last checked whether its missing holders have been replaced."""
    replaced_ms: int = 0
    """When the brake was last released because its missing holders had been replaced, or 0 if it never was."""
    had_stream: bool = False
    """True if a holder lost a lease without closing its session's stream, which an exiting holder would have done.

    This suggests a network failure. Only alerts use this field.
    """
    spans: tuple[Span, ...] = ()
    """The time ranges in which the holders of recently expired leases went silent."""
    gone_ms: int = 0
    """The latest time at which a missing holder exited, or sent its last renewal.

    Added in feature level 12 (a version of the cluster's data format).
    """


class IdleLoss(Record, frozen=True):
    """A holder whose session expired while the holder had no leases: see `idle_holders`.

    Added in feature level 12 (a version of the cluster's data format).
    """

    namespace: str
    holder: str
    heard_ms: int
    lost_ms: int
    is_silent: bool
    """True if the holder seems not to have exited: an exit would have closed its stream, but no close was recorded."""
    has_exited: bool
    verdict: CutVerdict = CutVerdict()


class BrakeReview(Record, frozen=True):
    """The result of checking whether a brake engaged because of an outage, or because of a deliberate shutdown.

    See `scale_ins`.

    Added in feature level 12 (a version of the cluster's data format).
    """

    scope: str
    began_ms: int
    """When the holders that caused the brake to engage went missing."""
    suspects: tuple[HolderKey, ...] | None
    """The holders that caused the brake to engage and have not exited.

    None means that they are not listed, so any missing holder may be among them.
    """
    unconfirmed: tuple[str, ...]
    """The namespaces whose holders may be missing because of an outage, such as a failure of the only proxy."""
    confirmed: tuple[str, ...] = ()
    """The namespaces in which an outage is ruled out.

    In each of them, either a holder that was already running has renewed since the others went missing, or the missing
    holders were replaced.
    """
    scaled_in: tuple[str, ...] = ()
    """The namespaces whose missing holders were shut down on purpose.

    There the brake delays only the cleanups of resources that a missing holder may be using.
    """
    checked_ms: int = 0
    renewed_ms: int = 0
    """When the brake's periodic check last found a holder that is still renewing."""


class EndedSession(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 6

    id: str
    namespace: str
    holder: str
    ttl_ms: int
    ended_ms: int
    reason: EndReason
    relied_until_ms: int = 0
    """The deadline on which the holder may still rely, if somebody else closed the session. Otherwise 0."""
    actor: str = ""
    """Who closed the session, if its holder did not.

    Added in feature level 9 (a version of the cluster's data format).
    """
    was_silent: bool = False
    """True if the session was closed by a request that applies only if the holder has stopped renewing.

    After such a close, handlers still check for locks and recent writes before they delete: see `witnesses`. Added in
    feature level 12 (a version of the cluster's data format).
    """


class Hold(Record, frozen=True):
    id: str
    reason: str
    actor: str
    created_ms: int


REFUSED_HOLD = "holder-refused"
"""The id of the hold that protects a resource whose holder was prevented from renewing its lease."""
KEEP_REFUSED_HOLD = "keep-refused"
"""The id of the hold that protects a resource after its holder's request to keep it was refused."""
REFUSAL_HOLDS = (REFUSED_HOLD, KEEP_REFUSED_HOLD)


class LockoutCause(StrEnum):
    """Why holders could not connect to a node."""

    API_CERTIFICATE = "api_certificate"
    AUTHORITY_REMOVED = "authority_removed"


class Lockout(Record, frozen=True):
    """Evidence that access control prevents a holder from renewing, or will prevent it: see `lockouts`.

    Added in feature level 7 (a version of the cluster's data format).
    """

    FIELDS_ALWAYS: ClassVar[int] = 4

    key: str
    expires_unix_ms: int = 0
    """When the client certificate of the last accepted call expires, in Unix ms. 0 if the call had no certificate."""
    refused_ms: int | None = None
    """When a call was refused, or None if none has been refused since the last accepted renewal."""
    grant: str = ""
    cause: LockoutCause | None = None
    """Why holders could not connect at `refused_ms`. None if this record is not about a failure to connect."""


class Retiming(Record, frozen=True):
    """Records how far the cluster has got in applying a namespace's new minimum grace to its existing orphans.

    Added in feature level 7 (a version of the cluster's data format).
    """

    namespace: str
    after: int = 0
    """The highest resource generation that has been processed so far."""


class Claim(Record, frozen=True):
    """The replicated decision to run a cleanup attempt. It ends at a report with its token, or at its deadline."""

    token: int
    attempt: int
    epoch: int
    executor: str
    deadline_ms: int
    identity: str
    """The handler's identifier for the version of the target that it observed before the claim.

    Empty if the target did not exist.
    """


NOT_OBSERVED = "not-observed"
"""The value of `Claim.identity` for a handler that does not inspect its targets before it deletes them."""


def was_target_found(identity: str) -> bool:
    """Return True if this `Claim.identity` means that the handler inspected the target and found that it exists."""
    return identity not in ("", NOT_OBSERVED)


class Interrupted(Record, frozen=True):
    """The saved progress of a resource with several cleanups, while its first cleanup is repeated after a restore.

    The first cleanup is repeated before the later ones continue, because its handler may decide to keep the resource.
    Added in feature level 9 (a version of the cluster's data format).
    """

    step: int
    outcomes: Outcomes
    trash: TrashTimes
    first_identity: str
    if_gone: CleanupOutcome


class LeaseEnds(Record, frozen=True):
    """A summary of how a resource's earlier leases ended."""

    last_holder: str = ""
    expired: bool = False
    """True if any of the resource's leases expired.

    The holder of an expired lease may be cut off but still working, so brakes apply to the resource.
    """
    relied_until_ms: int = 0
    """The latest deadline of any lease that was released by somebody other than its holder, or 0 if none was."""


class Lapse(IntEnum):
    """What kind of lease has expired on a resource. The higher the value, the likelier that the resource is in use.

    Added in feature level 13 (a version of the cluster's data format).
    """

    UNRECORDED = 0
    TIMER = 1
    """A ticket, or a timer that nobody was expected to renew."""
    FIRST_RENEWAL = 2
    """A short timer whose holder has renewed such timers before, and may have been cut off before it renewed this."""
    RENEWED = 3
    """A lease that was renewed, or that its holder promised to renew."""


class Why(Record, frozen=True):
    """The cause of a cleanup, with the operator's name and stated reason if there are any.

    Added in feature level 9 (a version of the cluster's data format).
    """

    cause: Cause
    actor: str = ""
    reason: str = ""


class Resource(Record, frozen=True):
    """The cluster's record of one generation of a resource: its leases, its holds and the progress of its cleanups."""

    FIELDS_ALWAYS: ClassVar[int] = 18

    namespace: str
    name: str
    generation: int
    """The token of the lease that created the resource. It is unique, and higher than every earlier generation."""
    state: ResourceState
    revision: int
    cleanup: CleanupSpec | None
    """The resource's cleanup, or the current one if it has several `steps`. None if no cleanup is registered."""
    grace_ms: int
    """The grace that clients requested. `State.grace_ms` returns the effective grace.

    Before feature level 7 (a version of the cluster's data format), this value already includes the namespace's
    minimum.
    """
    labels: Labels
    leases: LeaseIds
    holds: tuple[Hold, ...]
    fencing_token: int
    """The highest lease token that has been issued for this resource."""
    created_ms: int
    orphaned_ms: int = 0
    due_ms: int = 0
    """The earliest cluster time at which the cleanup may next be claimed.

    0 for a live resource or a new dead letter.
    """
    claims: int = 0
    """How many times the resource has been claimed for cleanup since its last lease."""
    failures: int = 0
    """How many attempts have failed or timed out. Too many failures make the cleanup a dead letter."""
    claim: Claim | None = None
    last_error: str = ""
    ends: LeaseEnds | None = None
    """How the resource's earlier leases ended.

    None until a lease ends at feature level 7 (a version of the cluster's data format) or higher.
    """
    revival: Revival = Revival.NONE
    grace_ended: bool = False
    """True if an operator ran `cleanup now`. The resource then has no grace, and its cleanups bypass any trash."""
    steps: Steps | None = None
    outcomes: Outcomes = ()
    """The outcomes of the resource's cleanups that have finished so far."""
    untouched_claims: int = 0
    """How many of the `claims` are known to have deleted nothing, and cannot delete anything later.

    Added in feature level 8 (a version of the cluster's data format).
    """
    first_identity: str = ""
    """The version of the target (`Claim.identity`) that the current cleanup first observed after the last lease.

    A handler uses it to spare a target that has been recreated since. Added in feature level 8 (a version of the
    cluster's data format).
    """
    trash: TrashTimes = ()
    """For each finished cleanup, the time until which its target stays in a trash: see `TrashTimes`.

    The current cleanup can have an entry too. It has one if its target is already in the trash, but the command
    `cleanup now` still has to purge the target from there.
    """
    if_gone: CleanupOutcome = ALREADY_GONE
    """The outcome to record if the current cleanup finds its target gone.

    Added in feature level 9 (a version of the cluster's data format).

    This is `ALREADY_GONE`, unless an earlier attempt may have deleted the target without reporting it.
    """
    restored: bool = False
    """True if the resource's cleanups had begun before the cluster was restored from a backup.

    Its targets may then belong to a later generation of the resource, which the backup did not contain. Added in
    feature level 9 (a version of the cluster's data format).
    """
    interrupted: Interrupted | None = None
    why: Why | None = None
    """Why the resource is being cleaned, or None if the way its leases ended (`ends`) already shows the reason.

    See `endings.cause_of_cleanup`. Added in feature level 9 (a version of the cluster's data format).
    """
    removed_bytes: int | None = None
    """How many bytes the attempts at the current cleanup have removed, or None if unknown.

    Added in feature level 9 (a version of the cluster's data format).
    """
    seen_bytes: int | None = None
    """The size of the current cleanup's target before any attempt, if a claim reported it.

    Added in feature level 9 (a version of the cluster's data format).
    """
    renewed_token: int = 0
    """The token of the latest lease without a session that its holder promised to renew.

    Set only at feature level 9 (a version of the cluster's data format).
    """
    hold_ends: tuple[tuple[str, int], ...] = ()
    """(hold id, the cluster time at which the hold is over) for each timed hold.

    Added in feature level 9 (a version of the cluster's data format).
    """
    held_until_ms: int = 0
    """When a timed hold on the resource last ended.

    Added in feature level 9 (a version of the cluster's data format).

    The grace starts at this time if the last lease ended earlier.
    """
    moved_away: bool = False
    """True if a holder has reported, since the latest acquire, that the target was renamed or removed.

    Added in feature level 10 (a version of the cluster's data format).
    """
    first_due_ms: int = 0
    """The value that `due_ms` had before a retry changed it. Read it through `State.first_due_ms`.

    Added in feature level 10 (a version of the cluster's data format).
    """
    drawn_in: int = 0
    """The cluster's incarnation number (raised by each restore) when the resource's random name was generated.

    It is 0 if the number was not recorded. Added in feature level 10 (a version of the cluster's data format). A
    cluster at exactly that level records the number only if it was recently restored.
    """
    quiet_ms: int = 0
    """How long the target must stay unmodified before it is deleted: see `witnesses`.

    Added in feature level 11 (a version of the cluster's data format).

    The field is set when a holder dies, because the holder's child process may still be writing to the target.
    """
    doubt_token: int = 0
    """Identifies the restore that lost this resource, if a holder has re-created the resource since.

    The value is the namespace's `Doubt.token` at the time of the re-creation. It determines whether the cleanup needs
    an operator's approval: see `doubts`. Added in feature level 11 (a version of the cluster's data format).
    """
    erased_in: int = 0
    """The cluster's incarnation number (raised by each restore) when an operator ran `cleanup now` on this resource.

    After a restore, a cleanup needs an operator's approval, and that command counts as the approval: see `doubts`.
    Added in feature level 11 (a version of the cluster's data format).
    """
    is_scratch: bool = False
    """True for a temporary resource that only the program which created it has leased.

    Added in feature level 11 (a version of the cluster's data format).
    """
    kept_as: bool = False
    """True if the target has moved away (`moved_away`) because `keep_as` renamed it in order to keep it.

    Added in feature level 11 (a version of the cluster's data format).
    """
    lost_by: tuple[str, ...] | None = None
    """The holders that were expected to renew their leases on this resource, but whose leases expired.

    None if they are not recorded. Added in feature level 12 (a version of the cluster's data format).
    """
    is_unrelated: bool = False
    """True if, when the grace ended, nothing suggested that a missing holder uses the resource.

    A brake that engaged because holders were shut down on purpose then does not delay the cleanup. Read the field
    through `scale_ins`. Added in feature level 12 (a version of the cluster's data format).
    """
    lapse: Lapse = Lapse.UNRECORDED
    """The highest `Lapse` of the leases that have expired on this resource.

    Added in feature level 13 (a version of the cluster's data format).
    """
    only_protects: bool = False
    """True if the resource owns its target only to protect it, so that its cleanup never runs: see `protections`.

    Added in feature level 13 (a version of the cluster's data format).
    """
    is_guest: bool = False
    """True if the resource protects its target without owning it, because another resource had it: see `protections`.

    Only an erasure, or a lease that a restore has lost, changes it. Added in feature level 13.
    """
    erasure_id: int = 0
    """The id of the erasure for which the resource is marked, or 0: see `erasures`. Added in feature level 13."""
    in_use_until_ms: int | None = None
    """Until when a program may use the resource although it has lost its lease, or None if that was not recorded.

    Read it through `relied_on_by_program_until_ms`. Added in feature level 13.
    """

    @override
    def fields_to_write(self) -> Sequence[object]:
        fields = astuple(self)
        # Fast path: the last field that differs from its default is nearly always `why`, `ends` or an original field.
        if self.why:
            end = _FIELDS_THROUGH_WHY
        elif self.ends is not None:
            end = self.FIELDS_ALWAYS + 1
        else:
            end = self.FIELDS_ALWAYS
        if fields[end:] == self.__struct_defaults__[end - len(fields) :]:
            return fields[:end]
        return Record.fields_to_write(self)

    @property
    def attempts(self) -> int:
        """How many times the resource's current cleanup has been claimed."""
        return self.claims if self.steps is None else self.claims - self.steps.claims_before

    @property
    def step(self) -> int:
        """The zero-based index of the current cleanup among the resource's cleanups."""
        return 0 if self.steps is None else self.steps.done

    @property
    def cleanups(self) -> tuple[CleanupSpec, ...]:
        """All of the resource's cleanups, including the finished ones. The resource owns the targets of all of them."""
        if self.steps is not None:
            return self.steps.cleanups
        return () if self.cleanup is None else (self.cleanup,)

    @property
    def cleanups_left(self) -> tuple[CleanupSpec, ...]:
        """The cleanups that have not finished: the current one, and those after it."""
        return self.cleanups if self.steps is None else self.steps.cleanups[self.steps.done :]

    @property
    def is_intact(self) -> bool:
        """True if no cleanup attempt has deleted anything, and none can still do so.

        The resource can be leased again only while this is True.
        """
        return self.claims == self.untouched_claims and not self.step and self.interrupted is None

    def next_outcome_if_gone(self, identity: str) -> CleanupOutcome:
        """Return the new value of `if_gone`, the outcome to record if the target is later found to be missing.

        `identity` is what the handler has just observed of the target. If the target is unchanged, no earlier attempt
        has deleted it so far. But an earlier attempt's delete request may still arrive, so an outcome other than
        `ALREADY_GONE` becomes `UNREPORTED`.
        """
        is_unchanged = identity == self.first_identity and was_target_found(identity)
        if is_unchanged and self.if_gone is not ALREADY_GONE:
            return CleanupOutcome.UNREPORTED
        return self.if_gone

    @property
    def key(self) -> ResourceKey:
        return (self.namespace, self.name)

    @property
    def next_hold_end_ms(self) -> int | None:
        return min((until_ms for _, until_ms in self.hold_ends), default=None)

    @property
    def lost_a_lease(self) -> bool:
        """True if any lease on this orphan expired, or if it was not recorded how its leases ended."""
        return self.ends is None or self.ends.expired

    @property
    def lost_a_renewed_lease(self) -> bool:
        """True if a renewed lease has expired. If `lapse` was not recorded, any lease of a renewing holder counts."""
        return self.lapse is Lapse.RENEWED if self.lapse else bool(self.lost_by)

    @property
    def relied_on_by_program_until_ms(self) -> int:
        """Until when a running program may rely on a lease that it has not released itself, or 0."""
        if self.in_use_until_ms is not None:
            return self.in_use_until_ms
        return 0 if self.ends is None else self.ends.relied_until_ms

    @property
    def relied_until_ms(self) -> int:
        """Until when leases that have ended without their holders' consent delay the cleanup, or 0."""
        if self.erasure_id:
            return self.relied_on_by_program_until_ms
        return 0 if self.ends is None else self.ends.relied_until_ms

    @property
    def was_renamed_to_keep(self) -> bool:
        """True if the target lives on under another path, which `keep_as` has given it."""
        return self.moved_away and self.kept_as

    @property
    def last_holder(self) -> str:
        """The holder whose lease ended last, or "" if that is unknown."""
        return "" if self.ends is None else self.ends.last_holder


_FIELDS_THROUGH_WHY = Resource.__struct_fields__.index("why") + 1


class Kept(Record, frozen=True):
    """Marks a resource that has been made permanent, but still has a lease or a hold. The resource is never cleaned.

    The resource is removed when its last lease or hold ends. Until then its cleanup stays registered, so that the
    resource still owns its target.
    """

    namespace: str
    name: str
    holder: str
    """The holder that released a lease with `keep_resource`."""
    kept_ms: int


class Keeping(Record, frozen=True):
    """The memory budget for remembering keeps, and how many keeps were forgotten to stay within it.

    Added in feature level 8 (a version of the cluster's data format).
    """

    mib_max: int
    since_ms: int = 0
    """The cluster remembers every keep that was made at or after this cluster time."""
    forgotten: int = 0


class KeepBlock(Record, frozen=True):
    """A block of one namespace's keeps, packed into bytes: see `keep_table`.

    Added in feature level 8 (a version of the cluster's data format).
    """

    number: int
    namespace: str
    keeps: bytes
    folders: bytes


class Reading(Record, frozen=True):
    """Marks a resource whose name had already been made permanent when a holder leased it.

    Added in feature level 8 (a version of the cluster's data format).

    The resource owns no target, but its holders are using the kept targets.
    """

    namespace: str
    name: str
    fingerprints: tuple[bytes, ...]
    """The sorted hashes of the kept targets, and of the folders that contain them."""


class Marked(Record, frozen=True):
    """A table row that only records that a resource or holder belongs to a set.

    Added in feature level 8 (a version of the cluster's data format).
    """

    namespace: str
    name: str


EMBARGO_MS_MAX = 30 * 86_400_000


class Embargo(Record, frozen=True):
    """A period after a cleanup attempt in which the resource's name and targets cannot be leased again."""

    FIELDS_ALWAYS: ClassVar[int] = 4

    namespace: str
    name: str
    target: str
    until_ms: int
    """The cluster time from which the name and the targets can be leased again."""
    more_targets: tuple[str, ...] = ()
    token: int = 0
    """The token of the claim that set `until_ms`, or 0 if no claim did.

    Added in feature level 9 (a version of the cluster's data format).
    """
    before_ms: int = 0
    """The value of `until_ms` before the claim in `token` extended the embargo, saved so that this can be undone."""

    @property
    def targets(self) -> tuple[str, ...]:
        return (self.target, *self.more_targets)


class LateAttempt(Record, frozen=True):
    """A record that a finished cleanup attempt may still delete its target, and until when that can happen."""

    namespace: str
    name: str
    until_ms: int
    """The cluster time from which no earlier attempt can take effect any more."""


AGAIN_MS_MAX = 86_400_000
"""The longest retry delay that a handler's store can request, so that the cleanup is retried at least once a day."""
LONG_MS = 7 * 86_400_000
"""A cleanup that has been postponed for this long is reported separately, because people may have overlooked it."""


class AnswerKind(StrEnum):
    """The kinds of `HandlerAnswer`: the ways in which a cleanup can be unfinished without having failed."""

    NOT_YET = "not_yet"
    """The backend reports that the target must not be deleted yet."""
    GOES_ON = "goes_on"
    """Part of the target has been deleted, and another attempt will continue with the rest."""
    ACCEPTED = "accepted"
    """The backend accepted the delete request, but has not carried it out yet."""


class HandlerAnswer(Record, frozen=True):
    """A handler's latest response about a cleanup that has neither finished nor failed.

    A failure or a new lease removes this record. A response of the kind `NOT_YET` is given before a claim, and so does
    not prevent a new lease. The other kinds come from an attempt, and prevent a new lease unless that attempt is known
    to have deleted nothing.
    """

    FIELDS_ALWAYS: ClassVar[int] = 6

    namespace: str
    name: str
    kind: AnswerKind
    because: str
    since_ms: int
    """The time since which all of the handler's responses have been of this kind."""
    begun: bool = False
    """True if this response or an earlier one reported that something has been deleted, or will be."""
    is_locked: bool = False
    """True if the cleanup waits because a program's `with` block still locks the target.

    Added in feature level 11 (a version of the cluster's data format).
    """
    is_timed: bool = False
    """True if the wait will end by itself, as a retention period with an end date does.

    Added in feature level 12 (a version of the cluster's data format).
    """
    is_undo_window: bool = False
    """True if the wait is an undo window: see `PostponeCleanup.is_undo_window`. Added in feature level 13."""


BatchCounts = tuple[int, ...]
"""A number of row batches for each batched step of an `sql` cleanup, in the order of the steps."""


class BatchReport(Record, frozen=True):
    """A report of the batches of rows that one cleanup attempt has committed.

    Added in feature level 12 (a version of the cluster's data format).
    """

    used: BatchCounts = ()
    """For each step of an `sql` cleanup, how many batches of rows have been committed or may have been."""
    batches: int = 0
    """How many batches are known to have committed."""
    rows: int = 0
    """The total number of rows in the batches that are known to have committed."""
    is_exact: bool = True
    """True if the outcome of every commit is known."""
    is_at_limit: bool = False
    """True if a step still found more rows after it had run its `batches_max` batches."""

    @property
    def is_untouched(self) -> bool:
        """True if the attempt is known to have committed no batch."""
        return self.is_exact and not self.batches


class BatchProgress(Record, frozen=True):
    """The totals of all `BatchReport`s for a resource's current cleanup: see `row_batches`.

    Added in feature level 12 (a version of the cluster's data format).
    """

    namespace: str
    name: str
    used: BatchCounts = ()
    """For each step, how many batches count towards its `batches_max`."""
    batches: int = 0
    rows: int = 0
    is_exact: bool = True
    reserved: BatchCounts = ()
    """For each step, how many batches the running claim may commit. Empty if no such claim is running."""


RECENT_MAX = 50
"""How many of a namespace's latest cleanup outcomes `Cleaned.recent` records."""
RECENT_MIN = 3
"""The fewest recent outcomes from which `Cleaned.are_most_targets_already_gone` draws a conclusion."""


class Cleaned(Record, frozen=True):
    """Counters of how one namespace's cleanups have ended.

    Counting begins at feature level 7 (a version of the cluster's data format).

    The counters help to detect a misconfigured path, which makes most cleanups find nothing to delete. With
    `Features.step_outcomes`, a resource counts once, however many cleanups it has.
    """

    FIELDS_ALWAYS: ClassVar[int] = 5

    namespace: str
    deleted: int = 0
    already_gone: int = 0
    recent: int = 0
    """A bit mask of the latest `RECENT_MAX` cleanups, the newest in the lowest bit. 1 means that nothing was found."""
    example: str = ""
    """The name of the latest resource whose target was already gone."""
    kept: int = 0
    """How many cleanups deleted nothing because of a keep. Each of a resource's cleanups counts separately."""
    trashed: int = 0
    """How many cleanups moved their target into a trash. Each of a resource's cleanups counts separately."""
    moved_away: int = 0
    """How many of the `already_gone` targets were missing because a program had renamed or removed them itself.

    These cleanups are not recorded in the field `recent`.
    """

    @property
    def sample_size(self) -> int:
        """How many cleanups the bit mask `recent` covers."""
        return min(self.deleted + self.already_gone - self.moved_away, RECENT_MAX)

    @property
    def are_most_targets_already_gone(self) -> bool:
        """True if more than half of the recent cleanups found their target already gone."""
        return self.sample_size >= RECENT_MIN and 2 * self.recent.bit_count() > self.sample_size


class Removed(Record, frozen=True):
    """The total bytes that one handler has removed in one namespace.

    Added in feature level 9 (a version of the cluster's data format).
    """

    namespace: str
    handler: str
    deleted_bytes: int = 0
    trashed_bytes: int = 0
    unknown_sizes: int = 0
    """How many cleanups removed a target of unknown size."""


class Tombstone(Record, frozen=True):
    """The record that remains after a resource has been cleaned."""

    FIELDS_ALWAYS: ClassVar[int] = 9
    FIELDS_WEIGHED: ClassVar[int] = 13

    namespace: str
    name: str
    generation: int
    cleanup: CleanupSpec
    labels: Labels
    fencing_token: int
    claim_token: int
    attempts: int
    cleaned_ms: int
    outcome: CleanupOutcome = CleanupOutcome.UNREPORTED
    last_holder: str = ""
    number: int = 0
    """This record's key in `State.deletions`, which is the index of the event for the cleanup.

    0 before feature level 7 (a version of the cluster's data format).
    """
    steps: Steps | None = None
    """The resource's cleanups, if it had several. `cleanup` and `outcome` then describe the last one that finished."""
    outcomes: Outcomes = ()
    """The outcomes of all finished cleanups, if the resource had several."""
    trash: TrashTimes = ()
    erasure_id: int = 0
    """The id of the erasure that removed the resource, or 0. Added in feature level 13."""


class BrakeSettings(Record, frozen=True):
    enabled: bool = True
    holders_min: int = 3
    share: float = 0.5
    window_ms: int = 60_000


class NamespaceLimits(Record, frozen=True):
    leases_max: int = 2_000_000
    leases_per_holder_max: int = 1_000_000
    sessions_max: int = 200_000
    resources_max: int = 2_000_000


class CleanupSettings(Record, frozen=True):
    grace_ms_min: int = 2_000
    attempts_max: int = 8
    retry_delay_ms_min: int = 1_000
    retry_delay_ms_max: int = 300_000


class Namespace(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 12

    name: str
    revision: int = 1
    limits: NamespaceLimits = NamespaceLimits()
    cleanup: CleanupSettings = CleanupSettings()
    brake: BrakeSettings = BrakeSettings()
    paused: bool = False
    pause_reason: str = ""
    brake_engaged: bool = False
    brake_since_ms: int = 0
    brake_reason: str = ""
    brake_known_holders: int = 0
    """How many holders there were when the brake engaged."""
    cleanups_not_before_ms: int = 0
    """When cleanups may start again after the namespace's brake was released.

    Until then, returning holders can lease their orphans again.
    """
    brake_wait_ms_max: int = 86_400_000
    """The longest time that an engaged brake waits for missing holders.

    Added in feature level 7 (a version of the cluster's data format).
    """
    silence_wait_ms: int = 3_600_000
    """How long a silent holder's session stays alive after its TTL has passed.

    It has no effect before feature level 11 (a version of the cluster's data format).
    """
    scratch_grace_ms: int | None = None
    """A shorter minimum grace for a temporary resource that its creator has released, and that nobody else has leased.

    See `State.grace_ms`. Added in feature level 11 (a version of the cluster's data format).
    """


class MemberRole(StrEnum):
    """The role that a member should have. The leader changes Raft's configuration to match this role."""

    VOTER = "voter"
    LEARNER = "learner"
    """The member has just been added. It receives the log, and becomes a voter once it has caught up."""
    LEAVING = "leaving"
    """The member is being removed. It votes until Raft's configuration drops it, and then its record is deleted."""


class MemberRecord(Record, frozen=True):
    """The record of one node of the cluster, with its addresses and the role that it should have."""

    FIELDS_ALWAYS: ClassVar[int] = 7

    id: str
    api: str
    http: str
    raft: str
    version: str
    """The node's software version, or empty until the node has registered."""
    disk_id: str
    """The id of the member's data folder, or empty until it is known. Once it is set, no other folder is accepted."""
    feature_level: int
    """The highest feature level that the node can read (see `features`), or 0 until the node has registered."""
    peer: str = ""
    """The address to which other nodes forward operations.

    Empty in records of feature level 1 (a version of the cluster's data format).
    """
    role: MemberRole = MemberRole.VOTER


HISTORY_MIB_DEFAULT = 64
"""The default memory budget, in MiB, for the records of ended leases and cleanups.

This is also the lowest allowed value, because `lockouts` and `quarantine` depend on the records of ended leases.
"""


class Bounds(Record, frozen=True):
    """Cluster-wide limits. They are replicated so that all nodes apply the same ones, and only an operation changes
    them.
    """

    ttl_ms_min: int = 100
    ttl_ms_max: int = 30 * 24 * 3_600_000
    expirations_per_batch_max: int = 250
    """The most leases that one round of expiry or one `ReleaseHolder` may end.

    The number is limited because all other calls have to wait meanwhile.
    """
    request_age_ms_max: int = 60_000
    requests_max: int = 1_000_000
    events_max: int = 10_000
    ended_leases_max: int = 100_000
    ended_sessions_max: int = 20_000
    tombstones_max: int = 100_000
    leases_per_resource_max: int = 1_000
    holds_per_resource_max: int = 16
    namespaces_max: int = 1_000
    members_max: int = 15
    claim_ms_max: int = 15 * 60_000
    """The longest duration of a claim before feature level 9 (a version of the cluster's data format).

    From that level on, `LONG_CLAIM_MS_MAX` applies instead.
    """


LONG_CLAIM_MS_MAX = 25 * 3_600_000
SHORT_CLAIM_MS_MAX = 300_000
"""The longest time that a claim may last without being tracked as a delay of its cleanup: see `lateness`."""


class RequestRecord(Record, frozen=True):
    """The stored result of a request, so that a retry with the same `request_id` gets the same response."""

    payload_hash: int
    recorded_ms: int
    subject: str
    """What the request produced, in one of three forms.

    The forms are `lease:ID`, `session:ID`, and, for an operator's call, `outcome:` followed by the encoded outcome.
    """


class EventType(StrEnum):
    LEASE_ACQUIRED = "lease_acquired"
    LEASE_RELEASED = "lease_released"
    LEASE_EXPIRED = "lease_expired"
    SESSION_OPENED = "session_opened"
    SESSION_CLOSED = "session_closed"
    SESSION_EXPIRED = "session_expired"
    RESOURCE_ORPHANED = "resource_orphaned"
    RESOURCE_ADOPTED = "resource_adopted"
    RESOURCE_KEPT = "resource_kept"
    RESOURCE_FORGOTTEN = "resource_forgotten"
    HOLD_PLACED = "hold_placed"
    HOLD_REMOVED = "hold_removed"
    CLEANUP_DUE = "cleanup_due"
    CLEANUP_CLAIMED = "cleanup_claimed"
    CLEANUP_DONE = "cleanup_done"
    CLEANUP_FAILED = "cleanup_failed"
    CLEANUP_GOES_ON = "cleanup_goes_on"
    CLEANUP_ACCEPTED = "cleanup_accepted"
    CLEANUP_POSTPONED = "cleanup_postponed"
    CLEANUP_DEAD_LETTER = "cleanup_dead_letter"
    CLEANUP_RETRIED = "cleanup_retried"
    CLEANUP_DISCARDED = "cleanup_discarded"
    CLEANUP_FINISHED = "cleanup_finished"
    CLEANUPS_PAUSED = "cleanups_paused"
    CLEANUPS_RESUMED = "cleanups_resumed"
    BRAKE_ENGAGED = "brake_engaged"
    BRAKE_RELEASED = "brake_released"
    FLEET_BRAKE_SET = "fleet_brake_set"
    FLEET_BRAKE_ENGAGED = "fleet_brake_engaged"
    FLEET_BRAKE_RELEASED = "fleet_brake_released"
    BREAKER_OPENED = "breaker_opened"
    BREAKER_CLOSED = "breaker_closed"
    NAMESPACE_CHANGED = "namespace_changed"
    LEADER_CHANGED = "leader_changed"
    MEMBER_CHANGED = "member_changed"
    STORIES_BOUNDED = "stories_bounded"
    DIGESTS_DIFFER = "digests_differ"
    ENTRY_SKIPPED = "entry_skipped"
    CLUSTER_RESTORED = "cluster_restored"
    GRACE_ENDED = "grace_ended"
    CLEANUP_STEP_DONE = "cleanup_step_done"
    NAMESPACE_DELETED = "namespace_deleted"
    LIMITS_SET = "limits_set"
    HOLDER_REFUSED = "holder_refused"
    ERASURE_REQUESTED = "erasure_requested"
    ERASURE_CANCELLED = "erasure_cancelled"
    GRACE_RESTORED = "grace_restored"


class Event(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 10
    FIELDS_WEIGHED: ClassVar[int] = 11

    index: int
    at_ms: int
    type: EventType
    namespace: str = ""
    resource: str = ""
    lease_id: str = ""
    session_id: str = ""
    holder: str = ""
    token: int = 0
    detail: str = ""
    outcome: CleanupOutcome = CleanupOutcome.UNREPORTED
    """How the cleanup ended. Set for `CLEANUP_DONE` and `CLEANUP_STEP_DONE` events."""
    outcomes: Outcomes = ()
    """The outcome of each cleanup. Set in the final event of a resource that was kept, or had several cleanups."""
    trash_until_ms: int = 0
    """The Unix time in ms until which the cleanup's target stays in a trash, or 0: see `TrashTimes`.

    In a resource's final event, this is the latest such time among all its cleanups.
    """


class Chronicle(Record, frozen=True):
    """The stored events of a resource's latest generation: failures, operator actions and the end of the cleanup.

    They are stored so that `explain` can still show them after they have left the cluster's ring buffer of all events.
    Acquires and releases are not stored here, and each new generation begins with no stored events.
    """

    namespace: str
    name: str
    events: tuple[Event, ...]
    """The events, oldest first."""

    @override
    def fields_to_write(self) -> Sequence[object]:
        return [self.namespace, self.name, [each.fields_to_write() for each in self.events]]


class TimeNote(Record, frozen=True):
    """A cluster time with the matching Unix time. It is used to convert other cluster times to Unix time."""

    at_ms: int
    """The cluster time from which the note applies."""
    unix_ms: int
    """The Unix time in ms that corresponds to `at_ms`, or 0 if it is unknown."""
    event_index: int
    """The index of the last event that was recorded before this `TimeNote`.

    Cluster time stops while there is no leader, so events that are hours apart can have the same cluster time. An event
    is therefore matched to its `TimeNote` by its index.
    """


class Wire(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base class of all messages between nodes.

    Tags and field order are part of the wire format: append new fields with defaults, never reorder fields, and never
    reuse a tag. The tags of operations are defined in `forms`.
    """


class Entry(Wire, frozen=True, forbid_unknown_fields=True):
    """The base class of batches and operations. An unknown field is an error, because a node that ignored it would
    diverge.
    """


class FleetSettings(Record, frozen=True):
    """The thresholds at which the cluster-wide brake engages.

    That brake counts missing holders across all namespaces.
    """

    enabled: bool = True
    holders_min: int = 5
    """The minimum number of holders that must be missing for the brake to engage."""
    share: float = 0.5
    """The fraction of all holders that the missing holders must exceed for the brake to engage."""


class FleetBrake(Record, frozen=True):
    """The settings and state of the cluster-wide brake.

    Added in feature level 4 (a version of the cluster's data format).
    """

    settings: FleetSettings = FleetSettings()
    revision: int = 1
    engaged: bool = False
    since_ms: int = 0
    reason: str = ""
    known_holders: int = 0
    """How many holders there were when the brake engaged."""
    checked_ms: int = 0
    """When the engaged brake last checked whether its holders have returned."""
    cleanups_not_before_ms: int = 0
    """When cleanups may start again after the cluster-wide brake was released.

    Until then, returning holders can lease their orphans again.
    """


class StoreRecord(Record, frozen=True):
    """A store in which a handler deletes things, such as a folder or a bucket: see `Store` in `handlers/interface.py`.

    Added in feature level 9 (a version of the cluster's data format).
    """

    name: str
    place: str
    prefix: str
    """The prefix that the handler currently gives to the targets in this store."""
    options: str
    """A hash of the handler's kind, and of the other settings that decide what the handler deletes in this store."""
    id: str = ""
    spelling: str = ""
    """The prefix with which this store's targets are written in the cluster's records.

    It is the value that the field `prefix` had when the store was first recorded.
    """


ANY_HANDLER = ""
"""The key of a placeholder `HandlerStores` row, which means "any handler may already have been used".

The row covers the time before the cluster recorded each handler's stores. It is removed when stores are first recorded.
"""


class HandlerStores(Record, frozen=True):
    """A handler that has been used, and the stores (such as buckets) in which it deletes, once those are known.

    Added in feature level 9 (a version of the cluster's data format).
    """

    handler: str
    stores: tuple[StoreRecord, ...] = ()
    revision: int = 0


class RecordedPlace(Record, frozen=True):
    """A folder, or a prefix in a bucket, whose files are held by the rows of a database: see `places`.

    Added in feature level 13 (a version of the cluster's data format).
    """

    target: str
    handler: str
    """The `sql` handler that declares the place."""
    name: str
    """The name of the declaration in that handler."""
    location: str
    """The place as people write it."""
    tables: str = ""
    """The identity of the database's tables that the leader last noted. Empty if it has noted none."""
    rebuilt_ms: int = 0
    """When the leader last found that the tables had been created again. 0 if it never did, or if they are trusted."""


class Breaker(Record, frozen=True):
    """A handler's open circuit breaker, which pauses the handler's cleanups.

    Added in feature level 4 (a version of the cluster's data format).
    """

    handler: str
    reason: str
    since_ms: int
    trial_ms: int
    """The earliest cluster time at which one cleanup may be claimed as a trial of whether the handler works again."""
    pause_ms: int
    """How long the breaker pauses before it next allows one cleanup as a test of the handler.

    A failed test usually doubles the pause, up to `pause_ms_max`.
    """
    pause_ms_max: int
    trial_token: int = 0
    """The token of the one claim that the breaker allows in order to test the handler, or 0 if no test is running."""
    failed_trials: int = 0


class DigestNote(Record, frozen=True):
    """The leader's hash (digest) of the state right after one log entry, with the hashes that other nodes reported."""

    index: int
    digest: int
    noted_by: str
    reports: tuple[tuple[str, int], ...] = ()
    """The (node id, state hash) pairs that nodes have reported, sorted by node id.

    Empty as long as all hashes agree.
    """

    @property
    def has_mismatch(self) -> bool:
        """True if any node has reported a hash of its state that differs from the leader's."""
        return any(digest != self.digest for _, digest in self.reports)


class Quarantine(Record, frozen=True):
    """The cluster's wait after a restore, in which holders can re-register the leases that the restore may have
    lost.
    """

    wait_ms: int
    """How long cleanups still wait after a restore from a backup, counted from when an operator resumes them."""
    until_ms: int | None = None
    """The cluster time from which cleanups may be claimed again, or None until an operator has resumed cleanups."""


class NamespaceWait(Record, frozen=True):
    """How long one namespace's cleanups wait after a restore. It overrides the cluster-wide wait (`Quarantine`).

    Added in feature level 10 (a version of the cluster's data format).
    """

    namespace: str
    wait_ms: int
    until_ms: int | None = None


class Doubt(Record, frozen=True):
    """Records which of a namespace's resources are *in doubt*: a restore may have lost a request to keep them.

    Such resources are cleaned only once an operator allows it: see `doubts`. Added in feature level 11 (a version of
    the cluster's data format).
    """

    namespace: str
    token: int
    """A unique number for this record of a restore that may have lost keeps.

    It distinguishes the record from earlier ones, which an operator has already resolved.
    """
    generation_max: int
    """The highest resource generation whose cleanup can need an operator's approval because of this record."""
    before_incarnation: int = 0
    """The cluster's incarnation number (which each restore from a backup raises) after the restore.

    Resources from before that restore are cleaned only with an operator's approval. If this field is 0, only the
    resources that holders re-created after the restore need that approval.
    """


class Conflict(StrEnum):
    """The ways in which a root's progress file can contradict the cluster's log.

    In that file, the leader records how far the log has advanced.
    """

    AHEAD = "ahead"
    """The cluster has lost log entries: the position that its leader once recorded in the root is ahead of the log."""
    SUPERSEDED = "superseded"
    """A newer copy of this cluster, created by a restore, has taken over the root."""
    CONTESTED = "contested"
    """Another copy of this cluster used the root first, and kept running after this copy was restored from a backup."""


class RootConflict(Record, frozen=True):
    """A record that a root's progress file contradicts the cluster's log, which stops all cleanups in that root.

    The leader writes its position in the log to that file: see `cleanup/root_watch.py`. Added in feature level 11 (a
    version of the cluster's data format).
    """

    id: str
    """The root's id, or its path if the root has no id."""
    kind: Conflict
    incarnation: int
    """The cluster's incarnation number (raised by each restore) that is recorded in the root's progress file."""


class ReusedRoot(Record, frozen=True):
    """A root in which an earlier cluster with the same id has run cleanups: see `reused_roots`.

    Added in feature level 12 (a version of the cluster's data format).
    """

    progress_file: str
    """The path of the file in the root in which a cluster's leader records its position in the log.

    An operator removes this file to let all cleanups continue.
    """


HostKey = tuple[str, str]
"""The key of a worker's host: (name of a `per_host` handler, host id)."""


class AbsentHost(Record, frozen=True):
    """A host that has resources but no connected worker: see `absent_hosts`.

    Added in feature level 12 (a version of the cluster's data format).
    """

    handler: str
    host: str
    since_ms: int


class FoundingTime(Record, frozen=True):
    """The first Unix time in the cluster's log.

    Every temporary name of this cluster was generated after this time.

    Added in feature level 12 (a version of the cluster's data format).
    """

    incarnation: int
    unix_ms: int


class AwaitedHold(Record, frozen=True):
    """A hold that will be placed as soon as the resource with this name has a cleanup: see `lockouts`.

    Added in feature level 10 (a version of the cluster's data format).
    """

    namespace: str
    name: str
    hold_id: str


class Restore(Record, frozen=True):
    """The record that the cluster was restored from a backup.

    Each restore begins a new *incarnation* of the cluster.
    """

    incarnation: int
    clock_ms: int
    last_token: int
    """The highest fencing token that had been issued in the restored state."""


class Succession(Record, frozen=True):
    """The parameters for turning the state in a backup into the state of a restored cluster.

    `restoring.begin_incarnation` applies them.
    """

    FIELDS_ALWAYS: ClassVar[int] = 5

    incarnation: int
    members: tuple[MemberRecord, ...]
    """The members with which the restored cluster starts."""
    source: str
    """A human-readable description of the backup from which the cluster is restored."""
    incarnation_id: str = ""
    """The random id of the restored cluster.

    It is empty if a member may be too old to support such ids (`Features.incarnation_ids`). The id is then generated by
    the first leader that has a backup storage.
    """
    left_out_ttl_ms: int = 0
    """The longest known TTL in the log entries that the restore leaves out, except for the TTLs in `left_out_ttls`."""
    left_out_ttls: tuple[tuple[str, int], ...] = ()
    """For each namespace, the longest TTL of a timer or ticket in the log entries that the restore leaves out.

    Each item is (namespace, TTL). Added in feature level 10 (a version of the cluster's data format).
    """


class LaterEntry(Record, frozen=True):
    """A log entry that is applied on top of a snapshot during a restore."""

    index: int
    payload: bytes
    """The encoded batch, or empty if the entry is skipped."""
    skipped: int | None = None
    """The entry's checksum if an operator has ordered it to be skipped (see `Machine.skip`), and otherwise None."""
