"""The client's exceptions, and the tables that map the API's reasons and gRPC's statuses to them.

- `Refused` changed nothing and will be refused again.
- `Unavailable` changed nothing and may succeed later.
- `OutcomeUnknown` may or may not have been applied.
- The rest are a slow read (`DeadlineExceeded`), a loss (`LeaseLost`, `SessionLost`) and a bug (`ServerFault`).

Every reason of the API has a class here, which mostly has its name. An unknown reason from a newer server falls back to
the class of its gRPC status, never to a milder one. This module does not import gRPC.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Self

from garbagetruck.base.printing import printable, without_tickets


@dataclass(frozen=True, slots=True)
class FieldViolation:
    """A field of the request that is outside its bounds."""

    field: str
    """Its path, for example `items[3].ttl_ms`."""
    description: str
    """What is wrong with it, and what would be right."""


class GarbageTruckError(Exception):
    """Root of everything that this client raises on account of the cluster."""

    def __init__(
        self,
        message: str,
        *,
        reason: str = "",
        metadata: Mapping[str, str] = MappingProxyType({}),
        retry_after_s: float | None = None,
        violations: tuple[FieldViolation, ...] = (),
    ) -> None:
        self.message = printable(without_tickets(message))
        """One sentence for people, with unprintable characters escaped. `metadata` has the true values."""
        super().__init__(self.message)
        self.reason = reason or _REASON_OF.get(type(self), "")
        """An `ErrorReason` of error.proto, such as "LEASE_ENDED". Empty if none fits, as for a loss or no answer."""
        self.metadata: Mapping[str, str] = dict(metadata)  # a plain one, so that the error can be pickled
        """What the server added, for example the endpoint of the leader."""
        self.advice = metadata.get("advice", "")
        """The command that the server advises, such as "namespace set". Empty if none, and before version 0.4."""
        self.retry_after_s = retry_after_s
        """Seconds after which the server thinks that another attempt makes sense. None: it did not say."""
        self.violations = violations
        """Which fields of the request it is about. Every `InvalidArgument` has some."""


class Refused(GarbageTruckError):
    """The cluster refused the call. Nothing was changed."""


class Unavailable(GarbageTruckError):
    """Not applied, despite retries until the deadline: no leader, no majority, overloaded or unreachable."""


class OutcomeUnknown(GarbageTruckError):
    """Sent, but not answered before the deadline: it may or may not have been applied."""


class DeadlineExceeded(GarbageTruckError, TimeoutError):
    """A read was not answered before the deadline, and its node showed no other trouble."""


class ServerFault(GarbageTruckError):
    """The server met a bug of its own."""


class LeaseLost(GarbageTruckError):
    """A lease ended while its holder was still using it."""


class SessionLost(GarbageTruckError):
    """A session ended, and all its leases with it, while its holder was still using it."""


class InvalidArgument(Refused):
    """A field is outside its bounds; `violations` names it."""


class UnknownHandler(InvalidArgument):
    """No node knows a cleanup handler of this name."""


class RequestIdReused(InvalidArgument):
    """The request id was used before, for something else."""


class NotFound(Refused):
    """What the call names does not exist."""


class LeaseNotFound(NotFound):
    """There is no such lease, or it ended so long ago that it has been forgotten."""


class SessionNotFound(NotFound):
    """There is no such session, or it ended so long ago that it has been forgotten."""


class ResourceNotFound(NotFound):
    """There is no such resource."""


class Gone(ResourceNotFound):
    """The thing that a path or a ticket names is gone, or is being cleaned."""


class NamespaceNotFound(NotFound):
    """There is no such namespace."""


class HoldNotFound(NotFound):
    """The resource has no such hold."""


class CleanupNotFound(NotFound):
    """The resource has holders, or nothing that could be cleaned."""


class MemberNotFound(NotFound):
    """No node of the cluster has this id."""


class PreconditionFailed(Refused):
    """What the call names is not in a state that allows it."""


class LeaseEnded(PreconditionFailed):
    """The lease has ended; see the metadata `ended_ms` and `end_reason`."""


class SessionEnded(PreconditionFailed):
    """The session has ended; see the metadata `ended_ms` and `end_reason`."""


class ResourceInUse(PreconditionFailed):
    """The resource has leases; `force` would end them."""


class ResourceBeingCleaned(PreconditionFailed):
    """The resource's cleanup has begun. `retry_after_s` bounds its duration; None if an operator must decide."""


class CleanupConflict(PreconditionFailed):
    """The resource has a cleanup already, and a different one."""


class KeptByOthers(CleanupConflict):
    """The target is kept under another name, too; `unkeep="all"` ends the keeps of all names."""


class TargetInUse(PreconditionFailed):
    """Another resource owns this cleanup's target."""


class TargetOverlaps(PreconditionFailed):
    """This cleanup's target contains, or lies within, the target of another resource."""


class HolderMismatch(PreconditionFailed):
    """The lease or session belongs to another holder."""


class NotPaused(PreconditionFailed):
    """Cleanups are not paused there."""


class RequestTooOld(PreconditionFailed):
    """The request took so long to arrive that its outcome could have been forgotten already."""


class ResourceHasOtherHolders(PreconditionFailed):
    """The resource cannot be kept for good by one holder while others hold it too."""


class HoldConflict(PreconditionFailed):
    """The resource has a hold of this id with another reason."""


class NotDeadLetter(PreconditionFailed):
    """Only a dead letter can be retried or discarded."""


class ResourceChanged(PreconditionFailed):
    """The resource has changed since it was read."""


class NamespaceChanged(PreconditionFailed):
    """Somebody changed the namespace in the meantime."""


class MemberExists(PreconditionFailed):
    """The cluster has a member of this id, or one with this address."""


class MembershipChangePending(PreconditionFailed):
    """Another membership change is under way; see the metadata `member` and `role`."""


class LastVoter(PreconditionFailed):
    """The only member that votes cannot be removed."""


class StoresDiffer(PreconditionFailed):
    """The voters do not all see the same stores of a handler."""


class QuorumAtRisk(PreconditionFailed):
    """Without this member, the reachable voters would not be a majority."""


class TransferFailed(PreconditionFailed):
    """Leadership was not handed over."""


class QuotaExceeded(Refused):
    """A limit of the namespace is reached; metadata `limit` names it."""


class FeatureNotBuilt(Refused):
    """The cluster's version cannot do this yet."""


class EventsLost(Refused):
    """Events that old are gone; metadata `oldest_index` is the first that can still be had."""


class StorageLow(Refused):
    """A disk of the cluster is almost full. New leases are refused; renewals and releases still work."""


class MemoryLow(Refused):
    """A node's memory is almost used up. New leases are refused; renewals and releases still work."""


class NamespaceNotEmpty(PreconditionFailed):
    """The namespace still has resources or sessions."""


class HostInUse(PreconditionFailed):
    """A worker on another machine, or with another folder, has the same host id."""


class NotInGrace(PreconditionFailed):
    """The resource has no cleanup, or its grace is over."""


class StorageAbsent(PreconditionFailed):
    """The node has no storage configured."""


class StorageRefused(PreconditionFailed):
    """The storage is reachable, but refused the request."""


class SnapshotNotFound(NotFound):
    """The storage has no such snapshot, or none any more."""


class FeatureNotEnabled(PreconditionFailed):
    """Not every member of the cluster has the feature level that this needs."""


class PermissionDenied(Refused):
    """The caller may not do this."""


class Unauthenticated(Refused):
    """The caller did not prove who it is."""


# Each of the next two has two parents, because version 0.5 raised one of them and version 0.6 the other.


class LeasedByOtherTenant(PermissionDenied, TargetInUse):
    """The thing is leased in a namespace that the caller's grant does not have."""


class Unanswered(Unavailable, DeadlineExceeded):
    """A read got no answer in time. It was a step of a block, or its node had just been unavailable."""

    @classmethod
    def like(cls, error: GarbageTruckError) -> Self:
        """Make one with the message and the details of `error`."""
        return cls(error.message, reason=error.reason, metadata=error.metadata, retry_after_s=error.retry_after_s)


def invalid(field: str, problem: str) -> InvalidArgument:
    """Build the error for an argument that the client cannot send."""
    message = without_tickets(f"{field}: {problem}" if field else problem)
    return InvalidArgument(message, violations=(FieldViolation(field, message),))


BY_REASON: Mapping[str, type[GarbageTruckError]] = MappingProxyType(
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
    }
)
"""The class of every `ErrorReason` of the API."""

_REASON_OF = {kind: reason for reason, kind in BY_REASON.items() if kind not in (Unavailable, PreconditionFailed)}
"""The reason of an error that this client raises by itself. The two that are left out stand for many reasons."""

BY_CODE: Mapping[str, type[GarbageTruckError]] = MappingProxyType(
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
        # The API answers UNKNOWN for an unknown outcome. A call that is CANCELLED is retried: see `code_of`.
        "UNKNOWN": OutcomeUnknown,
        "CANCELLED": OutcomeUnknown,
    }
)
"""The class of a gRPC status that came without a reason that we know, by the status's name."""
