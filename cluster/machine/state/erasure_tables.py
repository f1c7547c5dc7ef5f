"""The records of erasures, and their table: see `erasures`. All were added in feature level 13."""

from collections import Counter
from enum import StrEnum

from typing_extensions import override

from garbagetruck.cluster.machine.records import CleanupSpec, Kept, LeaseEnds, Record, ResourceKey, Why
from garbagetruck.cluster.machine.state.tables import DigestSum, Table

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
    """False if the thing had no resource and was not kept, so that a folder at its path must not be deleted."""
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


class RecentKeep(Record, frozen=True):
    """The cleanups of a resource that was kept under a name which does not show them, so that `erase` finds them.

    This is only a hint, which is evicted like other records of the past. The fingerprints say what is kept.
    """

    namespace: str
    name: str
    cleanups: tuple[CleanupSpec, ...]
    kept_ms: int


class ErasureTable(Table[ResourceKey, Erasure]):
    """The erasures that stand, by resource. `kept_fingerprints` counts those of all rows."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Erasure, lambda each: each.key)
        self.kept_fingerprints: Counter[bytes] = Counter()

    @override
    def put(self, key: ResourceKey, record: Erasure) -> None:
        if key in self.rows:
            self._uncount(self.rows[key])
        super().put(key, record)
        self.kept_fingerprints.update(record.kept_fingerprints)

    @override
    def pop(self, key: ResourceKey) -> Erasure:
        record = super().pop(key)
        self._uncount(record)
        return record

    def _uncount(self, record: Erasure) -> None:
        for each in record.kept_fingerprints:
            self.kept_fingerprints[each] -= 1
            if not self.kept_fingerprints[each]:
                del self.kept_fingerprints[each]
