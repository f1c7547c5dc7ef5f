"""FORMAT: what remains of finished cleanups: each resource's tombstone, and each namespace's totals."""

from typing import ClassVar

from garbagetruck.cluster.machine.records.cleanups import CleanupOutcome, CleanupSpec, Outcomes, Steps, TrashTimes
from garbagetruck.cluster.machine.records.keys import Labels
from garbagetruck.cluster.machine.records.record import Record


class Tombstone(Record, frozen=True):
    """The record that remains after a resource has been cleaned."""

    FIELDS_ALWAYS: ClassVar[int] = 9
    FIELDS_WEIGHED: ClassVar[int] = 13

    namespace: str
    name: str
    generation: int
    cleanup: CleanupSpec
    labels: Labels
    fencing_token: int
    claim_token: int
    attempts: int
    cleaned_ms: int
    outcome: CleanupOutcome = CleanupOutcome.UNREPORTED
    last_holder: str = ""
    number: int = 0
    """This record's key in `State.deletions`, which is the index of the event for the cleanup.

    0 before feature level 7.
    """
    steps: Steps | None = None
    """The resource's cleanups, if it had several. `cleanup` and `outcome` then describe the last one that finished."""
    outcomes: Outcomes = ()
    """The outcomes of all finished cleanups, if the resource had several."""
    trash: TrashTimes = ()
    erasure_id: int = 0
    """The id of the erasure that removed the resource, or 0. Added in feature level 13."""


RECENT_MAX = 50
"""How many of a namespace's latest cleanup outcomes `Cleaned.recent` records."""
RECENT_MIN = 3
"""The fewest recent outcomes from which `Cleaned.are_most_targets_already_gone` draws a conclusion."""


class Cleaned(Record, frozen=True):
    """Counters of how one namespace's cleanups have ended.

    Counting begins at feature level 7.

    The counters help to detect a misconfigured path, which makes most cleanups find nothing to delete. With
    `Features.step_outcomes`, a resource counts once, however many cleanups it has.
    """

    FIELDS_ALWAYS: ClassVar[int] = 5

    namespace: str
    deleted: int = 0
    already_gone: int = 0
    recent: int = 0
    """A bit mask of the latest `RECENT_MAX` cleanups, the newest in the lowest bit. 1 means that nothing was found."""
    example: str = ""
    """The name of the latest resource whose target was already gone."""
    kept: int = 0
    """How many cleanups deleted nothing because of a keep. Each of a resource's cleanups counts separately."""
    trashed: int = 0
    """How many cleanups moved their target into a trash. Each of a resource's cleanups counts separately."""
    moved_away: int = 0
    """How many of the `already_gone` targets were missing because a program had renamed or removed them itself.

    These cleanups are not recorded in the field `recent`.
    """

    @property
    def sample_size(self) -> int:
        """How many cleanups the bit mask `recent` covers."""
        return min(self.deleted + self.already_gone - self.moved_away, RECENT_MAX)

    @property
    def are_most_targets_already_gone(self) -> bool:
        """True if more than half of the recent cleanups found their target already gone."""
        return self.sample_size >= RECENT_MIN and 2 * self.recent.bit_count() > self.sample_size


class Removed(Record, frozen=True):
    """The total bytes that one handler has removed in one namespace.

    Added in feature level 9.
    """

    namespace: str
    handler: str
    deleted_bytes: int = 0
    trashed_bytes: int = 0
    unknown_sizes: int = 0
    """How many cleanups removed a target of unknown size."""
