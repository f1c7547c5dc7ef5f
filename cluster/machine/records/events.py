"""FORMAT: the records of events, and the notes that give them their time of day."""

from collections.abc import Sequence
from enum import StrEnum
from typing import ClassVar, override

from garbagetruck.cluster.machine.records.cleanups import CleanupOutcome, Outcomes
from garbagetruck.cluster.machine.records.record import Record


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
    FILE_BROUGHT_BACK = "file_brought_back"
    PLACE_APPROVED = "place_approved"
    PLACE_TAKEN_OVER = "place_taken_over"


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
