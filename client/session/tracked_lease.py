"""The client's record of each lease in a session, including what the session still has to do with the lease.

This module makes no calls.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from garbagetruck.client.connection.connection import UNKNOWN_INCARNATION, Incarnation
from garbagetruck.client.lease import Described, Lease, Lost
from garbagetruck.client.records.leases import LeaseRequest, LeaseState
from garbagetruck.v1.temporary_pb2 import Place


class Wish(Enum):
    """The pending action that the session must carry out for a lease in the background."""

    HOLD = auto()
    """No action. The program holds the lease, and will release it itself."""
    KEEP = auto()
    """Retry the request that makes the lease's resource permanent, until the cluster responds."""
    RELEASE = auto()
    """Release the lease in the background.

    The program is done with the lease. Either its own release call has failed, or it left the release to the session's
    heartbeat task.
    """
    ABANDON = auto()
    """Release the lease on behalf of its holder.

    The acquire call failed or was cancelled, so the program never received the lease.
    """


class Event(Enum):
    """An event that changes a lease's pending action (`Wish`)."""

    ACQUIRE_GIVEN_UP = auto()
    """The acquire raised an error, or its caller stopped waiting."""
    RELEASE_REQUESTED = auto()
    """The program requested a release or a keep, and will wait for the result and handle it itself."""
    RELEASE_DELEGATED = auto()
    """The session becomes responsible for releasing the lease in the background. The resource stays temporary."""
    KEEP_DELEGATED = auto()
    """The session becomes responsible for retrying the request that makes the resource permanent.

    This happens if the session was opened with the `resume` option, or if the caller has stopped waiting for the
    result.
    """
    KEEP_ENDED = auto()
    """The request to make the resource permanent has succeeded, or has failed and will not be retried."""


HOLD = Wish.HOLD
KEEP = Wish.KEEP
RELEASE = Wish.RELEASE
ABANDON = Wish.ABANDON
WISHES: Mapping[Event, Mapping[Wish, Wish]] = {
    Event.ACQUIRE_GIVEN_UP: {HOLD: ABANDON, KEEP: ABANDON, RELEASE: ABANDON},
    Event.RELEASE_REQUESTED: {KEEP: HOLD, RELEASE: HOLD, ABANDON: HOLD},
    Event.RELEASE_DELEGATED: {HOLD: RELEASE, KEEP: RELEASE, ABANDON: RELEASE},
    Event.KEEP_DELEGATED: {HOLD: KEEP, RELEASE: KEEP, ABANDON: KEEP},
    Event.KEEP_ENDED: {KEEP: HOLD},
}
"""The transitions of a lease's pending action, as `WISHES[event][current action] = new action`.

An action that is not listed for an event does not change.
"""


@dataclass(slots=True, eq=False)
class TrackedLease:
    """A session's record of one lease, from before the lease is acquired until it is released."""

    asked: LeaseRequest
    """The arguments of the acquire. Its `request_id` is set only if the caller supplied one."""
    in_block: bool = False
    """True while the lease's `with` block is open."""
    has_block_ended: bool = False
    """True once the body of the lease's `with` block has ended, although the block may still be waiting for a keep."""
    wish: Wish = Wish.HOLD
    """The session's pending action for the lease. Only `apply_event` changes it."""
    leaving: bool = False
    """True if a release was sent and may have been applied."""
    is_keep_in_flight: bool = False
    """True while a keep is waiting for its answer, if only keeps may have been applied."""
    has_unanswered_keep: bool = False
    """True if only keeps may have been applied, and the latest one ended without an answer.

    Either the keep or the lease then protects the resource. If a restore loses both, the lease is acquired again.
    """
    moved_away: bool = False
    """True if the program has renamed or removed the temporary file.

    The release request passes this on to the cluster.
    """
    kept_as: bool = False
    """True if `keep_as` has renamed the file to a path that the cluster has recorded as permanent.

    The release request passes this on to the cluster.
    """
    ticket_to_end: str = ""
    """A ticket that shall end together with the lease. It is cleared once the cluster has confirmed that."""
    place_of_ticket: Place | None = None
    """The location that the cluster has sent, if the acquire had a ticket but no resource."""
    place: Place | None = None
    """The location of the temporary file or object.

    A restore from backup may lose the record that the file was made permanent. The client then needs the location to
    make the file permanent again.
    """
    lease: Lease = field(init=False)
    """The lease. This attribute does not exist until the acquire has been answered."""
    incarnation: Incarnation = UNKNOWN_INCARNATION
    """The cluster's id and incarnation number when it was last known to have this lease."""
    is_admitted: bool = False
    """True if the acquire skips the `fail_fast` check for a known outage.

    `temp_file` and the related functions make that check themselves, before their first call.
    """
    has_fallback: bool = False
    """True if the lease is for a file or folder with `fallback=True`.

    The program waits only briefly for its release.
    """

    stays_after_keep: bool = False
    """True if a keep must not end the lease on the cluster, because its block goes on."""
    remainder: TrackedLease | None = None
    """The record of the same lease after such a keep. For the program, the keep has ended the lease."""
    keep_lease_id: str = ""
    """In a remainder, the id of the lease that has kept. The remainder's own id changes if it is acquired again."""

    @property
    def is_optional(self) -> bool:
        """True if the file is permanent, so that this lease only makes an erasure wait for its block (I20).

        Such a lease has no cleanup (I14), and neither its loss nor a failed release is an error.
        """
        return bool(self.keep_lease_id or self.asked.reads)

    def build_remainder(self) -> TrackedLease:
        """Return the record that goes on after this lease has kept its resource."""
        lease = self.lease
        remainder = TrackedLease(
            replace(self.asked, cleanup=None, grace=None),
            in_block=True,
            incarnation=self.incarnation,
            keep_lease_id=lease.id,
        )
        remainder.lease = Lease(Described(lease.record), lease.deadline, Lost(lease.deadline))
        return remainder

    def apply_event(self, event: Event) -> None:
        self.wish = WISHES[event].get(self.wish, self.wish)

    @property
    def needs_heartbeats_even_if_lost(self) -> bool:
        """True if heartbeats must continue even after the lease was reported to the program as lost (I15).

        That is the case if the lease is active, and either its `with` block is open or its resource is about to be made
        permanent.
        """
        return (self.in_block or self.wish is Wish.KEEP) and self.lease.state is LeaseState.ACTIVE

    @property
    def may_have_been_cleaned(self) -> bool:
        """True if the file disappeared while the lease was past its deadline and not yet confirmed by the cluster.

        Only the cluster can then tell whether a cleanup or the program removed the file.
        """
        return self.moved_away and not self.kept_as and self.lease.in_doubt

    @property
    def should_exist(self) -> bool:
        """True if the lease should be active on the cluster, and so must be recovered if the cluster lacks it."""
        is_being_kept = self.wish is Wish.KEEP or self.is_keep_in_flight or self.has_unanswered_keep
        is_being_released = self.leaving and not is_being_kept
        if self.wish is Wish.ABANDON or is_being_released:
            return False
        return self.needs_heartbeats_even_if_lost or not self.lease.lost.is_set()

    @property
    def is_lost_and_unused(self) -> bool:
        """True if the program considers the lease lost and no longer needs it, but the cluster may still have it."""
        return (
            self.lease.lost.is_set()
            and self.lease.state is LeaseState.ACTIVE
            and not self.needs_heartbeats_even_if_lost
        )
