"""The records that every backend stores, and their bounds.

Records are immutable. An index and a term have meaning only within one incarnation of one cluster. Nothing here knows a
backend or reads a clock.
"""

import re
from dataclasses import dataclass

CHUNK_BYTES_MAX = 4 * 1024 * 1024
"""The largest chunk of a snapshot."""
ENTRY_BYTES_MAX = 8 * 1024 * 1024
"""The largest payload of one entry: well above the largest proposal."""
RUN_ENTRIES_MAX = 10_000
"""Entries in one append."""
RUN_BYTES_MAX = 16 * 1024 * 1024
"""Payload in one append."""
NAME_LENGTH_MAX = 64
INTEGER_MAX = 2**63 - 1

_NAME = re.compile(r"[A-Za-z0-9._-]+", re.ASCII)


def is_name(text: str) -> bool:
    """1 to 64 letters, digits, `.`, `_`, `-`: what cluster, node, incarnation and snapshot ids are made of."""
    return len(text) <= NAME_LENGTH_MAX and _NAME.fullmatch(text) is not None


@dataclass(frozen=True, slots=True)
class Incarnation:
    """An incarnation of a cluster. The number orders incarnations; the id distinguishes two with the same number.

    All nodes of an incarnation use the same id. A restore draws a new one at random.
    """

    number: int
    """From 1; each restore makes a higher one."""
    id: str


@dataclass(frozen=True, slots=True)
class Reservation:
    """A reserved incarnation."""

    incarnation: Incarnation
    reserved_by: str
    """The node or restore that reserved it, for display."""


@dataclass(frozen=True, slots=True)
class Writer:
    """A writer of the archive: the leader of one term of one incarnation. A term has at most one leader."""

    incarnation: Incarnation
    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotHeader:
    """Describes a snapshot. The writer supplies every field; the storage only compares and returns them."""

    snapshot_id: str
    """A name drawn at random: never used twice."""
    incarnation: Incarnation
    node_id: str
    """The node that took it. A node writes one snapshot at a time."""
    index: int
    """The last entry that was applied."""
    term: int
    """Its term."""
    clock_ms: int
    """Cluster time then."""
    format: int
    """The format of the chunks' content."""
    digest: str
    """The state's digest, as at most 64 letters and digits. The code that decodes the chunks checks it."""
    taken_at_ms: int
    """By the wall clock of the node that took it: for people, and for retention by age."""


@dataclass(frozen=True, slots=True)
class StoredSnapshot:
    """A whole snapshot."""

    header: SnapshotHeader
    chunks: int
    size_bytes: int

    @property
    def age_key(self) -> tuple[int, int, str]:
        """A sort key: a later snapshot has a greater one."""
        return self.header.incarnation.number, self.header.index, self.header.snapshot_id


@dataclass(frozen=True, slots=True)
class ArchivedEntry:
    """A committed log entry. Raft's own entries are included without a payload, so that indexes have no gap."""

    index: int
    term: int
    payload: bytes
    archived_at_ms: int
    """By the wall clock of the leader that archived it. A restore to a point in time uses it."""


@dataclass(frozen=True, slots=True)
class Span:
    """A part of the archive without a gap. An empty one has `last_index == first_index - 1`."""

    first_index: int
    last_index: int
    last_term: int
    """The term of the last entry; 0 before there was one."""

    @property
    def next_index(self) -> int:
        return self.last_index + 1


@dataclass(frozen=True, slots=True)
class Activity:
    """Whether a cluster writes: equal marks mean that nothing was written in between. No clock is in it."""

    mark: str
    written_at_ms: int | None
    """The writer's wall clock at the last append, for display; None before the first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Retention:
    """Snapshots of all nodes count together. Raises ValueError when the bounds contradict each other."""

    count_min: int
    """This many latest snapshots are kept regardless of age, and as many of the previous incarnation."""
    count_max: int
    """At most this many are kept, apart from those of the previous incarnation. More are thinned out by age."""
    age_ms_max: int
    """Between the two counts, snapshots older than this are deleted."""

    def __post_init__(self) -> None:
        if not 1 <= self.count_min <= self.count_max:
            raise ValueError(f"keep at least one snapshot, and {self.count_min} to {self.count_max} is no range")
        if self.age_ms_max < 0:
            raise ValueError(f"an age of {self.age_ms_max} ms is negative")
