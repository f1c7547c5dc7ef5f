"""The client's exceptions, and the tables that map the API's error reasons and gRPC's status codes to them.

- `Refused`: the call changed nothing, and the client does not retry it. Some causes, such as a full disk, may pass.
  Only `NotErased` is raised after a change.
- `Unavailable`: the call changed nothing, and may succeed later.
- `OutcomeUnknown`: the call may or may not have taken effect.
- `DeadlineExceeded`: a read timed out.
- `LeaseLost` and `SessionLost`: a lease or session ended while it was in use.
- `ServerFault`: the server has a bug.

Every error reason of the API maps to a class, usually of the same name. An unknown reason from a newer server maps to
the class of its gRPC status code, so it is never treated as less serious. This module does not import gRPC.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from garbagetruck.base.printing import printable, without_tickets
lazy from garbagetruck.client.records.erasure import Erasure
lazy from garbagetruck.client.records.story import Obstacle


@dataclass(frozen=True, slots=True)
class FieldViolation:
    """A description of one invalid field in a request."""

    field: str
    """The path of the field within the request, such as `items[3].ttl_ms`."""
    description: str
    """What is wrong with the field's value, and which values are allowed."""


class GarbageTruckError(Exception):
    """The base class of the errors that a call to the cluster can raise.

    Attributes:
        message: A description for people, which may change between versions.
        reason: A stable code for programs, such as "LEASE_ENDED". It may be empty.
        metadata: Further details from the server, by name.
        advice: The name of the command that the server recommends, if any.
        retry_after_s: How many seconds to wait before a retry, or None.
        violations: The invalid fields of the request.
    """

    def __init__(
        self,
        message: str,
        *,
        reason: str = "",
        metadata: Mapping[str, str] = frozendict(),
        retry_after_s: float | None = None,
        violations: tuple[FieldViolation, ...] = (),
    ) -> None:
        self.message = printable(without_tickets(message))
        """The error's description for people. Unprintable characters are escaped here, but not in `metadata`."""
        super().__init__(self.message)
        self.reason = reason or _REASON_OF.get(type(self), "")
        """A stable code from `ErrorReason` in error.proto, such as "LEASE_ENDED".

        It is empty if no code applies, as when a lease was lost or no node responded.
        """
        self.metadata: Mapping[str, str] = dict(metadata)  # a plain dict, so that the error can be pickled
        """Further details from the server, such as the leader's endpoint."""
        self.advice = metadata.get("advice", "")
        """The command that the server recommends, such as "namespace set". Empty if none."""
        self.retry_after_s = retry_after_s
        """How many seconds the server recommends waiting before a retry, or None if it made no recommendation."""
        self.violations = violations
        """The invalid fields of the request. An `InvalidArgument` normally has at least one."""


class Refused(GarbageTruckError):
    """The cluster refused the call, and changed nothing. The subclass and the message say why."""


class Unavailable(GarbageTruckError):
    """The cluster is unreachable or overloaded, or has no leader. The call did not take effect, so try again later.

    The client has normally already retried the call until its timeout.
    """


class OutcomeUnknown(GarbageTruckError):
    """The call was sent, but got no response before its timeout, so it may or may not have taken effect.

    Repeat the call. If it is an `acquire`, pass the same `request_id`.
    """


class DeadlineExceeded(GarbageTruckError, TimeoutError):
    """A read reached a node, but the node did not respond before the timeout. Try again."""


class ServerFault(GarbageTruckError):
    """The call failed because of a bug in the server. The node's log has the details."""


class LeaseLost(GarbageTruckError):
    """A lease ended while you were still using it. Stop using the resource, because it may have been deleted."""


class SessionLost(GarbageTruckError):
    """A session ended while you were still using it, and so did all its leases."""


class InvalidArgument(Refused):
    """An argument is malformed or not allowed. `violations` names the argument."""


class UnknownHandler(InvalidArgument):
    """The cluster has no cleanup handler with this name."""


class RequestIdReused(InvalidArgument):
    """The `request_id` was recently used for a different request."""


class NotFound(Refused):
    """The base class of the errors for a lease, resource or other record that does not exist."""


class LeaseNotFound(NotFound):
    """The lease does not exist, or ended so long ago that the cluster has forgotten it."""


class SessionNotFound(NotFound):
    """The session does not exist, or ended so long ago that the cluster has forgotten it."""


class ResourceNotFound(NotFound):
    """The namespace has no resource with this name."""


class Gone(ResourceNotFound):
    """The file, folder or object has been deleted or is being deleted, or the cluster has forgotten its ticket."""


class NamespaceNotFound(NotFound):
    """The namespace does not exist."""


class HoldNotFound(NotFound):
    """The resource has no hold with this id."""


class CleanupNotFound(NotFound):
    """The resource has no pending cleanup, because it still has leases or has nothing to delete."""


class MemberNotFound(NotFound):
    """No node of the cluster has this id."""


class PreconditionFailed(Refused):
    """The call is not allowed in the current state of the lease, resource or other record that it refers to."""


class LeaseEnded(PreconditionFailed):
    """The lease has already ended. The metadata `ended_ms` and `end_reason` say when and why."""


class SessionEnded(PreconditionFailed):
    """The session has already ended. The metadata `ended_ms` and `end_reason` say when and why."""


class ResourceInUse(PreconditionFailed):
    """The call is not allowed while the resource has leases. Wait until they end, or end them with `force`."""


class ResourceBeingCleaned(PreconditionFailed):
    """The resource's cleanup has begun, or has finished too recently for the name to be leased again.

    Retry after `retry_after_s` seconds. If that is None, an operator must first resolve the cleanup.

    A resource that is being erased raises this, too, with the metadata `erasure`.
    """


class CleanupConflict(PreconditionFailed):
    """The resource already has a different cleanup. Pass the same cleanup, or none.

    With the metadata `erasure`, a lease's resource could not be kept, because it is being erased.
    """


class KeptByOthers(CleanupConflict):
    """`unkeep=True` was refused, because the target was also made permanent under another resource name.

    Pass `unkeep="all"` to make the target temporary again under all its names.
    """


class TargetInUse(PreconditionFailed):
    """The file or other target already belongs to another resource, whose cleanup would delete it."""


class TargetOverlaps(PreconditionFailed):
    """This cleanup's target contains, or lies within, the target of another resource."""


class HolderMismatch(PreconditionFailed):
    """The lease or session belongs to another holder."""


class NotPaused(PreconditionFailed):
    """There is nothing to resume, because cleanups are not paused or the circuit breaker is not open."""


class RequestTooOld(PreconditionFailed):
    """The request was delayed for so long that the cluster refused to apply it. Send it as a new call."""


class ResourceHasOtherHolders(PreconditionFailed):
    """The resource cannot be made permanent while other holders also lease it, because a node is too old for that."""


class HoldConflict(PreconditionFailed):
    """The hold cannot be placed, or an existing hold on the resource forbids the call. The message says which."""


class NotDeadLetter(PreconditionFailed):
    """The cleanup is not a dead letter (one that has failed for good), so it cannot be retried or discarded."""


class ResourceChanged(PreconditionFailed):
    """The resource is no longer at the expected generation or revision. Read it again."""


class NamespaceChanged(PreconditionFailed):
    """The namespace is no longer at the expected revision. Read it again."""


class MemberExists(PreconditionFailed):
    """A member of the cluster already has this id or address."""


class MembershipChangePending(PreconditionFailed):
    """Another member is still joining or leaving. The metadata `member` and `role` identify that member."""


class LastVoter(PreconditionFailed):
    """The member cannot be removed, because it is the cluster's only voter."""


class StoresDiffer(PreconditionFailed):
    """A handler's stores, such as its folders or buckets, are not the same on all voting nodes.

    This is also raised if too few of them answered, or if another request changed the recorded stores meanwhile.
    """


class QuorumAtRisk(PreconditionFailed):
    """The member cannot be removed, because the remaining reachable voters would not be a majority."""


class TransferFailed(PreconditionFailed):
    """The leadership transfer failed: the chosen node is not connected, has no vote, or did not take over in time."""


class QuotaExceeded(Refused):
    """A quota has been reached. The metadata `limit` names the quota."""


class FeatureNotBuilt(Refused):
    """The node's version is too old to support this call."""


class EventsLost(Refused):
    """A watch cannot continue without missing events. Read the current state again, and start a new watch.

    Either the cluster was restored or replaced, or it has discarded the events. In the second case, the metadata
    `oldest_index` is the index of the oldest event that remains.
    """


class StorageLow(Refused):
    """A disk of the cluster is almost full. New leases are refused; renewals and releases still work."""


class MemoryLow(Refused):
    """A node's memory is almost used up. New leases are refused; renewals and releases still work."""


class NamespaceNotEmpty(PreconditionFailed):
    """The namespace cannot be deleted, because it still has resources, sessions or keeps."""


class HostInUse(PreconditionFailed):
    """A worker on another machine, or with another folder, has the same host id."""


class NotInGrace(PreconditionFailed):
    """`cleanups.now` cannot end the resource's grace, for example as the resource has no cleanup or is permanent."""


class NotErased(PreconditionFailed):
    """`erase` has marked the thing, but it is not erased. The erasure stands, unless somebody has cancelled it.

    Attributes:
        erasure: The erasure as it was last seen. Its `state` is "waiting" or "cancelled". `erase(error.erasure)`
            waits for it again, whereas a new call with the name erases whatever has the name then.
        obstacles: What it waits for.
    """

    def __init__(self, message: str, *, erasure: Erasure | None = None, **details: Any) -> None:
        super().__init__(message, **details)
        self.erasure = erasure
        """The erasure as it was last seen."""
        self.obstacles: tuple[Obstacle, ...] = erasure.obstacles if erasure else ()
        """What the erasure waits for."""


class StorageAbsent(PreconditionFailed):
    """The node has no backup storage configured."""


class StorageRefused(PreconditionFailed):
    """The backup storage is reachable, but refused the request."""


class SnapshotNotFound(NotFound):
    """The snapshot does not exist in the backup storage."""


class FeatureNotEnabled(PreconditionFailed):
    """The call needs a feature that some members of the cluster are too old for. Finish their upgrade."""


class PermissionDenied(Refused):
    """The client's grant (the permissions of its token or certificate) does not allow this call."""


class Unauthenticated(Refused):
    """The cluster did not accept the client's token or certificate, or the client sent none."""


class LeasedByOtherTenant(PermissionDenied, TargetInUse):
    """The file or object is leased in a namespace that the client's grant does not cover."""


class Unanswered(Unavailable, DeadlineExceeded):
    """A call timed out without changing anything, and the cluster should be treated as unavailable.

    This error is raised instead of a plain `DeadlineExceeded` in three cases: a read was made for `temp_file` or a
    related function, the node had just been unavailable, or a change timed out before it was sent.
    """

    @classmethod
    def like(cls, error: GarbageTruckError) -> Self:
        """Return an `Unanswered` with the same message and details as `error`."""
        return cls(error.message, reason=error.reason, metadata=error.metadata, retry_after_s=error.retry_after_s)


def invalid(field: str, problem: str) -> InvalidArgument:
    """Return an `InvalidArgument` for an argument that the client itself rejects. Tickets in the text are masked."""
    message = without_tickets(f"{field}: {problem}" if field else problem)
    return InvalidArgument(message, violations=(FieldViolation(field, message),))


BY_REASON: Mapping[str, type[GarbageTruckError]] = frozendict(
    {
        "NOT_LEADER": Unavailable,
        "NO_LEADER": Unavailable,
        "NO_QUORUM": Unavailable,
        "OVERLOADED": Unavailable,
        "DRAINING": Unavailable,
        "DEADLINE_NOT_SEALED": Unavailable,
        "STARTING": Unavailable,
        "REQUEST_TABLE_FULL": Unavailable,
        "OUTCOME_UNKNOWN": OutcomeUnknown,
        "INVALID_ARGUMENT": InvalidArgument,
        "UNKNOWN_HANDLER": UnknownHandler,
        "REQUEST_ID_REUSED": RequestIdReused,
        "LEASE_NOT_FOUND": LeaseNotFound,
        "SESSION_NOT_FOUND": SessionNotFound,
        "RESOURCE_NOT_FOUND": ResourceNotFound,
        "NAMESPACE_NOT_FOUND": NamespaceNotFound,
        "HOLD_NOT_FOUND": HoldNotFound,
        "CLEANUP_NOT_FOUND": CleanupNotFound,
        "MEMBER_NOT_FOUND": MemberNotFound,
        "LEASE_ENDED": LeaseEnded,
        "SESSION_ENDED": SessionEnded,
        "SESSION_NOT_SILENT": PreconditionFailed,
        "RESOURCE_BEING_CLEANED": ResourceBeingCleaned,
        "RESOURCE_IN_USE": ResourceInUse,
        "CLEANUP_CONFLICT": CleanupConflict,
        "TARGET_IN_USE": TargetInUse,
        "TARGET_OVERLAPS": TargetOverlaps,
        "HOLDER_MISMATCH": HolderMismatch,
        "NOT_PAUSED": NotPaused,
        "REQUEST_TOO_OLD": RequestTooOld,
        "RESOURCE_HAS_OTHER_HOLDERS": ResourceHasOtherHolders,
        "STORES_DIFFER": StoresDiffer,
        "HOLD_CONFLICT": HoldConflict,
        "NOT_DEAD_LETTER": NotDeadLetter,
        "QUOTA_EXCEEDED": QuotaExceeded,
        "STORAGE_LOW": StorageLow,
        "FEATURE_NOT_BUILT": FeatureNotBuilt,
        "EVENT_INDEX_TOO_OLD": EventsLost,
        "UNAUTHENTICATED": Unauthenticated,
        "PERMISSION_DENIED": PermissionDenied,
        "INTERNAL": ServerFault,
        "RESOURCE_CHANGED": ResourceChanged,
        "NAMESPACE_CHANGED": NamespaceChanged,
        "MEMBERSHIP_CHANGE_PENDING": MembershipChangePending,
        "LAST_VOTER": LastVoter,
        "QUORUM_AT_RISK": QuorumAtRisk,
        "TRANSFER_FAILED": TransferFailed,
        "MEMBER_EXISTS": MemberExists,
        "FEATURE_NOT_ENABLED": FeatureNotEnabled,
        "STORAGE_AWAY": Unavailable,
        "SNAPSHOT_NOT_TAKEN": Unavailable,
        "MEMBER_UNREACHABLE": Unavailable,
        "STORAGE_ABSENT": StorageAbsent,
        "STORAGE_REFUSED": StorageRefused,
        "SNAPSHOT_NOT_FOUND": SnapshotNotFound,
        "HANDLER_DISABLED": Unavailable,
        "MEMORY_LOW": MemoryLow,
        "RATE_LIMITED": Unavailable,
        "NAMESPACE_NOT_EMPTY": NamespaceNotEmpty,
        "NOT_IN_GRACE": NotInGrace,
        "HOST_IN_USE": HostInUse,
        "KEPT_BY_OTHERS": KeptByOthers,
        "GONE": Gone,
        "OWNER_UNKNOWN": Unavailable,
        "TICKET_LOST": PreconditionFailed,
        "LOOKUP_NEEDED": PreconditionFailed,
    }
)
"""The exception class for each `ErrorReason` of the API."""

_REASON_OF = {kind: reason for reason, kind in BY_REASON.items() if kind not in (Unavailable, PreconditionFailed)}
"""The default `reason` of each exception class, for errors that the client itself creates.

`Unavailable` and `PreconditionFailed` have no default, because many reasons map to each of them.
"""

BY_CODE: Mapping[str, type[GarbageTruckError]] = frozendict(
    {
        "INVALID_ARGUMENT": InvalidArgument,
        "DEADLINE_EXCEEDED": DeadlineExceeded,
        "NOT_FOUND": NotFound,
        "ALREADY_EXISTS": PreconditionFailed,
        "PERMISSION_DENIED": PermissionDenied,
        "RESOURCE_EXHAUSTED": QuotaExceeded,
        "FAILED_PRECONDITION": PreconditionFailed,
        "ABORTED": PreconditionFailed,
        "OUT_OF_RANGE": EventsLost,
        "UNIMPLEMENTED": FeatureNotBuilt,
        "INTERNAL": ServerFault,
        "UNAVAILABLE": Unavailable,
        "DATA_LOSS": ServerFault,
        "UNAUTHENTICATED": Unauthenticated,
        # The API returns UNKNOWN if a call's outcome is unknown. The client retries a CANCELLED call: see `failures`.
        "UNKNOWN": OutcomeUnknown,
        "CANCELLED": OutcomeUnknown,
    }
)
"""The exception class for each gRPC status code, for responses that have no known `ErrorReason`."""
