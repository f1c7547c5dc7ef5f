"""FORMAT: the records of the cluster's members, and of the digests that they compare."""

from enum import StrEnum
from typing import ClassVar

from garbagetruck.cluster.machine.records.record import Record


class MemberRole(StrEnum):
    """The role that a member should have. The leader changes Raft's configuration to match this role."""

    VOTER = "voter"
    LEARNER = "learner"
    """The member has just been added. It receives the log, and becomes a voter once it has caught up."""
    LEAVING = "leaving"
    """The member is being removed. It votes until Raft's configuration drops it, and then its record is deleted."""


class MemberRecord(Record, frozen=True):
    """The record of one node of the cluster, with its addresses and the role that it should have."""

    FIELDS_ALWAYS: ClassVar[int] = 7

    id: str
    api: str
    http: str
    raft: str
    version: str
    """The node's software version, or empty until the node has registered."""
    disk_id: str
    """The id of the member's data folder, or empty until it is known. Once it is set, no other folder is accepted."""
    feature_level: int
    """The highest feature level that the node can read (see `features`), or 0 until the node has registered."""
    peer: str = ""
    """The address to which other nodes forward operations.

    Empty in records of feature level 1.
    """
    role: MemberRole = MemberRole.VOTER


class DigestNote(Record, frozen=True):
    """The leader's digest of the state right after one log entry, with the hashes that other nodes reported."""

    index: int
    digest: int
    noted_by: str
    reports: tuple[tuple[str, int], ...] = ()
    """The (node id, state hash) pairs that nodes have reported, sorted by node id.

    Empty as long as all hashes agree.
    """

    @property
    def has_mismatch(self) -> bool:
        """True if any node has reported a hash of its state that differs from the leader's."""
        return any(digest != self.digest for _, digest in self.reports)
