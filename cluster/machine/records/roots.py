"""FORMAT: the records of roots in which another cluster, or another copy of this one, has run cleanups."""

from enum import StrEnum

from garbagetruck.cluster.machine.records.record import Record


class Conflict(StrEnum):
    """The ways in which a root's progress file can contradict the cluster's log.

    In that file, the leader records how far the log has advanced.
    """

    AHEAD = "ahead"
    """The cluster has lost log entries: the position that its leader once recorded in the root is ahead of the log."""
    SUPERSEDED = "superseded"
    """A newer copy of this cluster, created by a restore, has taken over the root."""
    CONTESTED = "contested"
    """Another copy of this cluster used the root first, and kept running after this copy was restored from a backup."""


class RootConflict(Record, frozen=True):
    """A record that a root's progress file contradicts the cluster's log, which stops all cleanups in that root.

    The leader writes its position in the log to that file: see `cleanup/root_watch.py`. Added in feature level 11.
    """

    id: str
    """The root's id, or its path if the root has no id."""
    kind: Conflict
    incarnation: int
    """The cluster's incarnation number that is recorded in the root's progress file."""


class ReusedRoot(Record, frozen=True):
    """A root in which an earlier cluster with the same id has run cleanups: see `lost_writes/reused_roots.py`.

    Added in feature level 12.
    """

    progress_file: str
    """The path of the file in the root in which a cluster's leader records its position in the log.

    An operator removes this file to let all cleanups continue.
    """


class FoundingTime(Record, frozen=True):
    """The first Unix time in the cluster's log.

    Every temporary name of this cluster was generated after this time.

    Added in feature level 12.
    """

    incarnation: int
    unix_ms: int
