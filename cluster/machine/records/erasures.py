"""FORMAT: the records of erasures that stand or have ended: see `erasing`. All were added in feature level 13."""

from enum import StrEnum

from garbagetruck.cluster.machine.records.cleanups import Why
from garbagetruck.cluster.machine.records.keeps import Kept
from garbagetruck.cluster.machine.records.keys import ResourceKey
from garbagetruck.cluster.machine.records.record import Record
from garbagetruck.cluster.machine.records.resources import LeaseEnds

PLACE_ENDED_HOLD = "place-ended"
"""FORMAT: the id of the hold that stops an erasure when the rows that may refer to its file can no longer be asked."""


class Erasure(Record, frozen=True):
    """The mark on a resource that is to be erased, with everything that a cancellation gives back to the resource."""

    id: int
    """A fencing token, so the claims with higher tokens are those that were made for the erasure."""
    namespace: str
    name: str
    actor: str
    reason: str
    requested_ms: int
    may_be_folder: bool = True
    """False if the thing is a file, so that a folder at its path must not be deleted."""
    must_find: bool = False
    """True as long as nobody has seen a trace of the thing. If that lasts, the erasure ends as not found."""
    steps_erased: int = 0
    """How many of the resource's cleanups, from the first on, have run for the erasure."""
    kept_fingerprints: tuple[bytes, ...] = ()
    """The hashes under which keeps know the targets. Empty if nothing of them is kept."""
    set_aside: tuple[str, ...] = ()
    """The ids of the tickets and long timers that are still active, but no longer among `Resource.leases`."""
    aside_ends: LeaseEnds | None = None
    """How the leases ended that were set aside. The next two fields are of the last such lease."""
    aside_why: Why | None = None
    aside_ended_ms: int = 0
    has_given_cleanups: bool = False
    """True if the resource had no cleanup, or did not exist."""
    kept: Kept | None = None
    """The resource's row of `State.kept`, if it had one."""
    only_protected: bool = False
    erased_in: int = 0
    """The value that `Resource.erased_in` had."""
    earlier_deletion: int = 0
    """The number of the tombstone that the resource has replaced, or 0."""

    @property
    def key(self) -> ResourceKey:
        return (self.namespace, self.name)


class ErasureEnd(StrEnum):
    ERASED = "erased"
    CANCELLED = "cancelled"
    NOT_FOUND = "not_found"


class EndedErasure(Record, frozen=True):
    """How an erasure ended, for those who wait for it. Its resource's name may have been leased again since."""

    id: int
    namespace: str
    name: str
    actor: str
    reason: str
    targets: tuple[str, ...]
    end: ErasureEnd
    ended_ms: int
    had_begun: bool
    """True if something was deleted, or may have been."""
