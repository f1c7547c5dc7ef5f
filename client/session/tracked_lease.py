"""The leases of a session, each with what the program wants of it. This module makes no calls."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from garbagetruck.client.connection import UNKNOWN_INCARNATION, Incarnation
from garbagetruck.client.lease import Lease
from garbagetruck.client.records import LeaseRequest, LeaseState
from garbagetruck.v1.temporary_pb2 import Place


class Wish(Enum):
    """What the session has to do with a lease on its own."""

    HOLD = auto()
    """Nothing: the program holds it, and releases it itself."""
    KEEP = auto()
    """Send its keep until the cluster answers."""
    RELEASE = auto()
    """Release it. The program is done with it, and the first release failed."""
    ABANDON = auto()
    """Release it on behalf of its holder. Its acquire raised or was cancelled, so the program never got it."""


class Event(Enum):
    """What changes a wish."""

    ACQUIRE_GIVEN_UP = auto()
    """The acquire raised, or its caller has stopped waiting."""
    RELEASE_ASKED = auto()
    """The program releases or keeps it, waits for the answer, and decides what follows."""
    RELEASE_LEFT = auto()
    """A release without keep is left to the session."""
    KEEP_LEFT = auto()
    """A keep is left to the session: it resumes, or the caller has stopped waiting."""
    KEEP_ENDED = auto()
    """The keep was answered, or has failed for good."""


HOLD = Wish.HOLD
KEEP = Wish.KEEP
RELEASE = Wish.RELEASE
ABANDON = Wish.ABANDON
WISHES: Mapping[Event, Mapping[Wish, Wish]] = {
    Event.ACQUIRE_GIVEN_UP: {HOLD: ABANDON, KEEP: ABANDON, RELEASE: ABANDON},
    Event.RELEASE_ASKED: {KEEP: HOLD, RELEASE: HOLD, ABANDON: HOLD},
    Event.RELEASE_LEFT: {HOLD: RELEASE, KEEP: RELEASE, ABANDON: RELEASE},
    Event.KEEP_LEFT: {HOLD: KEEP, RELEASE: KEEP, ABANDON: KEEP},
    Event.KEEP_ENDED: {KEEP: HOLD},
}
"""The wish after each event. One that a row lacks stays as it is."""


@dataclass(slots=True, eq=False)
class TrackedLease:
    """A lease of a session, from before its acquire until its release."""

    asked: LeaseRequest
    """Its `request_id` is the caller's own, if there is one."""
    in_block: bool = False
    """Its `with` block is open."""
    wish: Wish = Wish.HOLD
    """Only `note` changes it."""
    leaving: bool = False
    """A release was sent, and may have been applied."""
    moved_away: bool = False
    kept_as: bool = False
    """Its block has seen that the thing's name is gone. The release says so."""
    place: Place | None = None
    """Of a temporary thing, for the repetition of its keep."""
    lease: Lease = field(init=False)
    """Set when the acquire is answered."""
    incarnation: Incarnation = UNKNOWN_INCARNATION
    """The latest one that is known to have the lease."""
    is_admitted: bool = False
    """Its acquire never fails fast. The block of a temporary thing decides about that before its first call."""
    is_scratch: bool = False
    """Its block has `fallback`, and so waits only briefly for the release."""

    def note(self, event: Event) -> None:
        self.wish = WISHES[event].get(self.wish, self.wish)

    @property
    def is_protected(self) -> bool:
        """Whether heartbeats must go on for it even if it is lost (I15)."""
        return (self.in_block or self.wish is Wish.KEEP) and self.lease.state is LeaseState.ACTIVE

    @property
    def may_be_cleaned(self) -> bool:
        """Whether its thing has vanished while the lease is in doubt. Only the cluster knows who has deleted it."""
        return self.moved_away and not self.kept_as and self.lease.in_doubt

    @property
    def is_wanted(self) -> bool:
        """Whether the cluster should have it."""
        if self.wish is Wish.ABANDON or (self.leaving and self.wish is not Wish.KEEP):
            return False
        return self.is_protected or not self.lease.lost.is_set()

    @property
    def is_dropped(self) -> bool:
        """Whether the cluster may still have it, although the program has given it up for lost."""
        return self.lease.lost.is_set() and self.lease.state is LeaseState.ACTIVE and not self.is_protected
