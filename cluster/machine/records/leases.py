"""FORMAT: the records of leases, while they are active and after they have ended."""

from enum import IntEnum, StrEnum
from typing import ClassVar

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.cluster.machine.records.keys import Labels
from garbagetruck.cluster.machine.records.record import Record


class LeaseState(StrEnum):
    ACTIVE = "active"
    EXPIRED = "expired"
    RELEASED = "released"


class EndReason(StrEnum):
    """Why a lease or a session ended."""

    EXPIRED = "expired"
    RELEASED = "released"
    KEPT = "kept"
    """The lease was released with `keep_resource`.

    Before feature level 5, this is recorded as RELEASED.
    """
    SESSION_EXPIRED = "session_expired"
    SESSION_CLOSED = "session_closed"
    RESOURCE_FORGOTTEN = "resource_forgotten"
    ERASED = "erased"
    """The lease was a ticket or a long timer, and an erasure has deleted its resource. Added in feature level 13."""


EXPIRY = (EndReason.EXPIRED, EndReason.SESSION_EXPIRED)


class Renewal(IntEnum):
    """Whether a lease has been renewed, or is expected to be.

    Added in feature level 10.
    """

    UNRECORDED = 0
    NONE = 1
    SEEN = 2
    """The holder made no promise to renew the lease, but has been seen to renew this lease or similar earlier ones."""
    PROMISED = 3
    """The lease belongs to a session, or its holder announced that it would renew the lease."""


# This alias speeds up hot paths: a global is quicker to look up than an enum member.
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

    `kind` and `renewal` are set only from feature level 10 on. Read both through `state/kinds.py`, which handles older
    leases.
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

    It is 0 in records from before feature level 5.
    """
    kind: LeaseKind | None = None
    """Whether the lease was a heartbeat, a timer or a ticket.

    None in records from before feature level 10.
    """
