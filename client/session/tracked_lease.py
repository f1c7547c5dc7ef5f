"""The client's record of each lease in a session, including what the session still has to do with the lease.

This module makes no calls.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from garbagetruck.client.connection import UNKNOWN_INCARNATION, Incarnation
from garbagetruck.client.lease import Lease
from garbagetruck.client.records import LeaseRequest, LeaseState
from garbagetruck.v1.temporary_pb2 import Place


class Wish(Enum):
    """The pending action that the session must carry out for a lease in the background."""

    HOLD = auto()
    """No action. The program holds the lease, and will release it itself."""
    KEEP = auto()
    """Retry the lease's keep until the cluster answers."""
    RELEASE = auto()
    """Retry the release. The program is done with the lease, but the first release failed."""
    ABANDON = auto()
    """Release the lease on behalf of its holder.

    The acquire failed or was cancelled, so the program never got it.
    """


class Event(Enum):
    """An event that changes a lease's pending action (`Wish`)."""

    ACQUIRE_GIVEN_UP = auto()
    """The acquire raised an error, or its caller stopped waiting."""
    RELEASE_REQUESTED = auto()
    """The program requested a release or a keep, and will wait for the result and handle it itself."""
    RELEASE_DELEGATED = auto()
    """The session takes over a release without keep."""
    KEEP_DELEGATED = auto()
    """The session takes over a keep, because it has `resume` or because the caller stopped waiting."""
    KEEP_ENDED = auto()
    """The keep succeeded or failed permanently."""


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
"""The transition table: for each event, the new wish by the current wish. Unlisted wishes do not change."""


@dataclass(slots=True, eq=False)
class TrackedLease:
    """A session's record of one lease, from before the lease is acquired until it is released."""

    asked: LeaseRequest
    """The arguments of the acquire. Its `request_id` is set only if the caller supplied one."""
    in_block: bool = False
    """True while the lease's `with` block is open."""
    wish: Wish = Wish.HOLD
    """The session's pending action for the lease. Only `apply_event` changes it."""
    leaving: bool = False
    """True if a release was sent and may have been applied."""
    moved_away: bool = False
    """True if the block has found that the program renamed or removed the temporary file.

    The release reports this.
    """
    kept_as: bool = False
    """True if the file was renamed to a name whose keep is recorded. The release reports this."""
    place: Place | None = None
    """The location of the temporary file or object, which is needed to repeat its keep after a restore."""
    lease: Lease = field(init=False)
    """The lease. This attribute does not exist until the acquire has been answered."""
    incarnation: Incarnation = UNKNOWN_INCARNATION
    """The latest incarnation of the cluster that is known to have the lease."""
    is_admitted: bool = False
    """True if the acquire skips the `fail_fast` check.

    A temporary file's block makes that check before its first call.
    """
    is_scratch: bool = False
    """True if the lease's block has `fallback`, and so waits only briefly for the release."""

    def apply_event(self, event: Event) -> None:
        self.wish = WISHES[event].get(self.wish, self.wish)

    @property
    def is_protected(self) -> bool:
        """True if the lease is active, and its block is open or its keep is pending.

        Heartbeats must continue for such a lease even if it is lost (I15).
        """
        return (self.in_block or self.wish is Wish.KEEP) and self.lease.state is LeaseState.ACTIVE

    @property
    def may_be_cleaned(self) -> bool:
        """True if the file disappeared while the lease was in doubt.

        Only the cluster can then tell whether a cleanup or the program removed the file.
        """
        return self.moved_away and not self.kept_as and self.lease.in_doubt

    @property
    def should_exist(self) -> bool:
        """True if the lease should be active on the cluster, and so must be recovered if the cluster lacks it."""
        is_being_released = self.leaving and self.wish is not Wish.KEEP
        if self.wish is Wish.ABANDON or is_being_released:
            return False
        return self.is_protected or not self.lease.lost.is_set()

    @property
    def is_dropped(self) -> bool:
        """True if the program considers the lease lost and no longer needs it, but the cluster may still have it."""
        return self.lease.lost.is_set() and self.lease.state is LeaseState.ACTIVE and not self.is_protected
