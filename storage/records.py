"""The records that every storage backend stores, and their size limits.

Records are immutable. A log index or a Raft term has meaning only within one cluster, and only until that cluster's
next restore. This module does not depend on any backend, and reads no clock.
"""

import re
from dataclasses import dataclass

CHUNK_BYTES_MAX = 4 * 1024 * 1024
"""The maximum size of one chunk of a snapshot."""
ENTRY_BYTES_MAX = 8 * 1024 * 1024
"""The maximum payload size of one archived entry. It is well above the size of the largest Raft proposal."""
RUN_ENTRIES_MAX = 10_000
"""The maximum number of entries in one append to the archive."""
RUN_BYTES_MAX = 16 * 1024 * 1024
"""The maximum total payload size of one append to the archive."""
NAME_LENGTH_MAX = 64
INTEGER_MAX = 2**63 - 1

_NAME = re.compile(r"[A-Za-z0-9._-]+", re.ASCII)


def is_valid_id(text: str) -> bool:
    """Return True if `text` is a valid id of a cluster, node, incarnation or snapshot.

    A valid id has 1 to 64 letters, digits, `.`, `_` or `-`.
    """
    return len(text) <= NAME_LENGTH_MAX and _NAME.fullmatch(text) is not None


@dataclass(frozen=True, slots=True)
class Incarnation:
    """The life of a cluster from its founding or a restore until the next restore.

    The number orders incarnations, and the id distinguishes two that have the same number. All nodes of an incarnation
    use the same id. A restore generates a new random id.
    """

    number: int
    """The sequence number, which starts at 1 and increases with each restore."""
    id: str


@dataclass(frozen=True, slots=True)
class Reservation:
    """The record that an incarnation has reserved its number.

    From then on, the storage refuses the writes of all incarnations with lower numbers.
    """

    incarnation: Incarnation
    reserved_by: str
    """The node or restore that reserved this incarnation number, for display."""


@dataclass(frozen=True, slots=True)
class Writer:
    """Identifies the leader that writes to the archive, by its Raft term and its cluster's incarnation.

    The incarnation changes with each restore of the cluster.
    """

    incarnation: Incarnation
    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotHeader:
    """A snapshot's metadata. The writer supplies every field, and the storage only compares and returns them."""

    snapshot_id: str
    """A random id that is never reused."""
    incarnation: Incarnation
    node_id: str
    """The node that took the snapshot. A node writes one snapshot at a time."""
    index: int
    """The index of the last log entry that the snapshot includes."""
    term: int
    """The Raft term of the entry at `index`."""
    clock_ms: int
    """The cluster time of the state in the snapshot."""
    format: int
    """The version of the format in which the chunks encode the state."""
    digest: str
    """A hash of the state, as at most 64 letters and digits. The code that decodes the chunks verifies it."""
    taken_at_ms: int
    """When the snapshot was taken, by that node's wall clock. Used for display and for retention by age."""


@dataclass(frozen=True, slots=True)
class StoredSnapshot:
    """The header, chunk count and size of a complete snapshot in the storage."""

    header: SnapshotHeader
    chunks: int
    size_bytes: int

    @property
    def age_sort_key(self) -> tuple[int, int, str]:
        """A key that sorts snapshots from oldest to newest."""
        return self.header.incarnation.number, self.header.index, self.header.snapshot_id


@dataclass(frozen=True, slots=True)
class ArchivedEntry:
    """A committed log entry. Raft's internal entries are stored with an empty payload, so that no index is missing."""

    index: int
    term: int
    payload: bytes
    archived_at_ms: int
    """When the entry was archived, by the leader's wall clock. A point-in-time restore uses this."""


@dataclass(frozen=True, slots=True)
class Span:
    """A contiguous range of entries in the archive. An empty span has `last_index == first_index - 1`."""

    first_index: int
    last_index: int
    last_term: int
    """The term of the last entry, or 0 if nothing was appended to the span yet."""

    @property
    def next_index(self) -> int:
        return self.last_index + 1


@dataclass(frozen=True, slots=True)
class Activity:
    """A marker for detecting writes to the storage. `IncarnationStorage.activity` says which writes change it.

    The marker does not depend on any clock.
    """

    mark: str
    written_at_ms: int | None
    """The writer's wall-clock time of the last append to the archive, for display. None before the first append."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Retention:
    """The policy for how many snapshots to keep, and for how long. The counts cover all nodes together.

    Raises ValueError if the limits are inconsistent.
    """

    count_min: int
    """How many of the newest snapshots are kept regardless of age.

    The same number of snapshots from before the last restore is kept as well.
    """
    count_max: int
    """The most snapshots to keep, not counting those that are kept from before the last restore.

    If there are more, some are deleted. They are chosen so that the gaps between the remaining snapshots grow with age.
    """
    age_ms_max: int
    """The age beyond which a snapshot is deleted, unless `count_min` protects it."""

    def __post_init__(self) -> None:
        if not 1 <= self.count_min <= self.count_max:
            raise ValueError(
                f"cannot keep {self.count_min} to {self.count_max} snapshots: the minimum must be at least one, and"
                " must not exceed the maximum"
            )
        if self.age_ms_max < 0:
            raise ValueError(f"the maximum age of snapshots is negative: {self.age_ms_max} ms")
