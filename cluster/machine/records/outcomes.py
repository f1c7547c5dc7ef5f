"""The outcomes that `Machine.apply` returns, one for each operation.

A refusal is a value, not an exception: it means that the operation was not carried out, and gives the reason. A refused
operation changes nothing, with one exception. After a restore, a refused acquire or keep may protect its targets from
deletion: if it repeats one that the restore has lost, or meets an erasure that the restore has brought back.

The leader sends outcomes to the node that submitted the operation, so they are wire messages, like the operations.
"""

from enum import StrEnum

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.cluster.machine.records.leases import LeaseState
from garbagetruck.cluster.machine.records.members import MemberRecord
from garbagetruck.cluster.machine.records.namespaces import NamespaceLimits
from garbagetruck.cluster.machine.records.record import Wire
from garbagetruck.cluster.machine.records.resources import ResourceState

NO_RETRY = -1
"""The value of `Refused.retry_after_ms` if the refusal suggests no retry."""
UNKEEP = "lease acquire --unkeep"
"""The command that makes a kept thing temporary again. Several refusals recommend it."""
RAISED_WITH = dict.fromkeys(["namespaces_max", "leases_per_resource_max", "holds_per_resource_max"], "namespace limits")
"""For each limit, the command that raises it."""
RAISED_WITH |= dict.fromkeys(NamespaceLimits.__struct_fields__, "namespace set")


class Reason(StrEnum):
    """The reason why an operation was refused.

    Clients see these names as `ErrorInfo.reason`, so they must not change.
    """

    INVALID_ARGUMENT = "INVALID_ARGUMENT"
    STALE_EPOCH = "STALE_EPOCH"
    CLUSTER_EXISTS = "CLUSTER_EXISTS"
    MEMBER_UNKNOWN = "MEMBER_UNKNOWN"
    MEMBER_EXISTS = "MEMBER_EXISTS"
    MEMBERSHIP_CHANGE_PENDING = "MEMBERSHIP_CHANGE_PENDING"
    LAST_VOTER = "LAST_VOTER"
    NAMESPACE_NOT_FOUND = "NAMESPACE_NOT_FOUND"
    NAMESPACE_CHANGED = "NAMESPACE_CHANGED"
    LEASE_NOT_FOUND = "LEASE_NOT_FOUND"
    LEASE_ENDED = "LEASE_ENDED"
    LEASE_ID_TAKEN = "LEASE_ID_TAKEN"
    SESSION_NOT_FOUND = "SESSION_NOT_FOUND"
    SESSION_ENDED = "SESSION_ENDED"
    SESSION_NOT_SILENT = "SESSION_NOT_SILENT"
    SESSION_ID_TAKEN = "SESSION_ID_TAKEN"
    HOLDER_MISMATCH = "HOLDER_MISMATCH"
    RESOURCE_NOT_FOUND = "RESOURCE_NOT_FOUND"
    RESOURCE_BEING_CLEANED = "RESOURCE_BEING_CLEANED"
    RESOURCE_IN_USE = "RESOURCE_IN_USE"
    RESOURCE_CHANGED = "RESOURCE_CHANGED"
    RESOURCE_HAS_OTHER_HOLDERS = "RESOURCE_HAS_OTHER_HOLDERS"
    CLEANUP_CONFLICT = "CLEANUP_CONFLICT"
    TARGET_IN_USE = "TARGET_IN_USE"
    TARGET_OVERLAPS = "TARGET_OVERLAPS"
    HOLD_CONFLICT = "HOLD_CONFLICT"
    STORES_DIFFER = "STORES_DIFFER"
    HOLD_NOT_FOUND = "HOLD_NOT_FOUND"
    NOT_DEAD_LETTER = "NOT_DEAD_LETTER"
    NOT_PAUSED = "NOT_PAUSED"
    CLAIM_NOT_CURRENT = "CLAIM_NOT_CURRENT"
    CLEANUP_NOT_DUE = "CLEANUP_NOT_DUE"
    CLEANUPS_PAUSED = "CLEANUPS_PAUSED"
    SWEEP_BEHIND = "SWEEP_BEHIND"
    QUOTA_EXCEEDED = "QUOTA_EXCEEDED"
    REQUEST_ID_REUSED = "REQUEST_ID_REUSED"
    REQUEST_TABLE_FULL = "REQUEST_TABLE_FULL"
    REQUEST_TOO_OLD = "REQUEST_TOO_OLD"
    FEATURE_NOT_ENABLED = "FEATURE_NOT_ENABLED"
    DIGEST_NOT_NOTED = "DIGEST_NOT_NOTED"
    PERMISSION_DENIED = "PERMISSION_DENIED"
    NOT_IN_GRACE = "NOT_IN_GRACE"
    NAMESPACE_NOT_EMPTY = "NAMESPACE_NOT_EMPTY"
    KEPT_BY_OTHERS = "KEPT_BY_OTHERS"
    OVERLOADED = "OVERLOADED"


class Refused(Wire, frozen=True, tag=1):
    """The outcome of an operation that was refused."""

    reason: Reason
    message: str
    field: str = ""
    """The name of the request field that caused the refusal, or empty if no single field did."""
    retry_after_ms: int = NO_RETRY
    metadata: tuple[tuple[str, str], ...] = ()
    """The values that the message mentions, as (key, value) pairs. The key `advice` has the recommended command.

    A node of any version passes these pairs on to the client.
    """


def build_quota_refusal(who: str, limit: str, value: int, remedy: str = "") -> Refused:
    """Return the refusal for a quota that has been reached: `who` has hit the setting `limit`, which is at `value`."""
    message = f"{who} has reached {limit} = {value}"
    if remedy:
        message += f"; {remedy}"
    metadata = (("limit", limit), ("value", str(value)), ("advice", RAISED_WITH.get(limit, "")))
    return Refused(Reason.QUOTA_EXCEEDED, message, metadata=metadata)


class LeaseView(Wire, frozen=True):
    """A read-only view of an active or ended lease, as it was when the batch was applied or the query was run."""

    id: str
    namespace: str
    resource: str
    holder: str
    fencing_token: int
    ttl_ms: int
    remaining_ms: int
    session_id: str
    state: LeaseState
    end_reason: str
    ended_ms: int
    labels: tuple[tuple[str, str], ...]
    created_ms: int = 0
    """When the lease was acquired. 0 for an ended lease whose record is too old to have this time."""
    renewed_ms: int = 0
    """When the lease's current TTL began, at the last renewal of the lease or its session. 0 for an ended lease."""
    kind: LeaseKind | None = None
    """Whether the lease is a heartbeat, a timer or a ticket.

    None if the leader that responded runs an older version. Also None for some leases that ended while the cluster used
    an older feature level.
    """


class SessionView(Wire, frozen=True):
    id: str
    namespace: str
    holder: str
    ttl_ms: int
    remaining_ms: int
    lease_count: int
    active: bool
    end_reason: str
    ended_ms: int


class LeaseGranted(Wire, frozen=True, tag=10):
    """The outcome of a successful acquire.

    The fields after `lease` are set only if the cluster has enabled `Features.generations`.
    """

    lease: LeaseView
    generation: int = 0
    kept: bool = False
    contains_kept: bool = False


class LeasesRenewed(Wire, frozen=True, tag=11):
    """The outcome of `RenewLeases`. `remaining_ms` has one entry per lease id, which is -1 if that id was refused."""

    remaining_ms: tuple[int, ...]
    refusals: tuple[tuple[int, Refused], ...]


class LeasesReleased(Wire, frozen=True, tag=12):
    released: int
    refusals: tuple[tuple[int, Refused], ...]
    remaining: int = 0
    """How many leases the holder still has, if one `ReleaseHolder` could not end them all. 0 for other operations."""


class TargetKept(Wire, frozen=True, tag=13):
    token: int


class SessionOpened(Wire, frozen=True, tag=20):
    session: SessionView


class SessionsRenewed(Wire, frozen=True, tag=21):
    remaining_ms: tuple[int, ...]
    refusals: tuple[tuple[int, Refused], ...]


class SessionClosed(Wire, frozen=True, tag=22):
    leases_ending: int


class ResourceChanged(Wire, frozen=True, tag=30):
    """The outcome of an operator's change to a resource, such as a hold or a retry: its new revision and state."""

    revision: int
    state: ResourceState


class CleanupClaimed(Wire, frozen=True, tag=40):
    token: int
    attempt: int
    deadline_ms: int


class CleanupReported(Wire, frozen=True, tag=41):
    state: ResourceState
    due_ms: int


class DroppedOrphaned(Wire, frozen=True, tag=42):
    """The outcome of `OrphanDropped` if the file is now an orphan of this generation."""

    generation: int


class DroppedKept(Wire, frozen=True, tag=43):
    """The outcome of `OrphanDropped` if the file stays because it is kept. The history has a row that says so."""


class PlaceEnded(Wire, frozen=True, tag=44):
    """The outcome of `EndPlace`. `kept` is the number of resources that it made permanent."""

    kept: int


class ErasureChanged(Wire, frozen=True, tag=45):
    """The outcome of `EraseResource` and `CancelErasure`: which erasure stands, or has ended."""

    id: int
    resource: str


class Acknowledged(Wire, frozen=True, tag=50):
    """The outcome of an operation that succeeded. `revision` is that of the changed record, or 0 if it has none."""

    revision: int = 0


class MemberChanged(Wire, frozen=True, tag=60):
    """The outcome of adding or removing a member. For a removal, `member` is the record from before the change."""

    member: MemberRecord


Outcome = (
    Refused
    | LeaseGranted
    | LeasesRenewed
    | LeasesReleased
    | TargetKept
    | SessionOpened
    | SessionsRenewed
    | SessionClosed
    | ResourceChanged
    | CleanupClaimed
    | CleanupReported
    | DroppedOrphaned
    | DroppedKept
    | PlaceEnded
    | ErasureChanged
    | Acknowledged
    | MemberChanged
)
