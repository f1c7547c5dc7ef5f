"""What can go wrong in the replicated log.

Operating errors, under one root. A bug is not here: it reaches `LogListener.on_fatal` and the process ends.
"""

import errno
from pathlib import Path


class RaftError(Exception):
    """Root of the replicated log's operating errors."""


class NotLeader(RaftError):
    """This node does not lead, or stopped leading before a majority answered.

    `leader` is the id of the node believed to lead, or None.
    """

    def __init__(self, leader: str | None) -> None:
        super().__init__(f"this node does not lead the cluster; the leader is {leader or 'not known'}")
        self.leader = leader


class ProposalTooLarge(RaftError):
    """A proposal is larger than the log accepts; nothing was proposed. Sizes in bytes."""

    def __init__(self, size_bytes: int, size_bytes_max: int) -> None:
        super().__init__(f"a proposal of {size_bytes} bytes exceeds the limit of {size_bytes_max} bytes; split it")


class ChangeRefused(RaftError):
    """A voter change was not proposed. `reason` is meant for the operator."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the voters were not changed: {reason}")
        self.reason = reason


class ChangeUnknown(RaftError):
    """Leadership was lost after a voter change was proposed. The next leader's log decides the outcome."""

    def __init__(self) -> None:
        super().__init__("leadership was lost while the voters were being changed; the outcome is unknown")


class LogStopped(RaftError):
    """The log has not been started, or has been stopped, or died."""


class StorageRefused(RaftError):
    """The content of the data folder must not be served. Nothing was changed.

    `offset` is the position in the file, in bytes, if it is known.
    """

    def __init__(self, path: Path, message: str, offset: int | None = None) -> None:
        super().__init__(message)
        self.path = path
        self.offset = offset


class _Damaged(StorageRefused):
    risk: str

    def __init__(self, path: Path, reason: str, offset: int | None = None) -> None:
        where = f"{path}" if offset is None else f"{path}, at offset {offset},"
        super().__init__(
            path,
            f"{where} is damaged: {reason}. The node does not start, because {self.risk}. "
            "Keep a copy of the folder, and bring the node back with an empty one while the others are up",
            offset,
        )
        self.reason = reason


class JournalDamaged(_Damaged):
    """A file of the log is damaged."""

    risk = "it might vote twice or forget what it acknowledged"


class SnapshotDamaged(_Damaged):
    """The newest snapshot is damaged. The node must not start without it: it could be elected with an empty state."""

    risk = "its journal no longer has what the snapshot held"


class SnapshotUnfit(RaftError):
    """The state machine cannot decode a snapshot's content."""


class StateTooNew(SnapshotUnfit):
    """What a snapshot holds was written by a version, or at a feature level, that this node does not read."""


class SnapshotTooNew(StorageRefused):
    """A snapshot is intact, but too new for this node. Falling back to an older one would not help."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(path, f"{path} is too new: {reason}. The node exits, because it cannot read it")


class JournalForeign(StorageRefused):
    """A file of the log belongs to another cluster, or to another node's folder."""

    def __init__(self, path: Path, *, found: str, expected: str) -> None:
        super().__init__(
            path,
            f"{path} belongs to {found}, and this folder to {expected}: files of another node were put here. The node "
            "does not start. Bring back this node's own folder; never copy a journal from one node to another",
        )


class JournalTooNew(StorageRefused):
    """A file of the log was written by a version that this one cannot read."""

    def __init__(self, path: Path, *, found: int, known: int) -> None:
        super().__init__(
            path,
            f"{path} has format {found}, and this version knows formats up to {known}. The node does not start. "
            "Start the version that wrote it, or a newer one",
        )


class FoundedTwice(RaftError):
    """This node was bootstrapped as a founder, but a peer that has the log knows that founder by another disk."""

    def __init__(self, cluster_id: str, node_id: str, by: str) -> None:
        super().__init__(
            f"{by} knows node {node_id} of cluster {cluster_id} by another disk: this folder was bootstrapped to replace "
            "one that was lost with its votes and entries. The node exits, because it might "
            "begin a second history under the name of the first. Never bootstrap a node again: remove it "
            f"(`garbagetruck member remove {node_id}`), add it again (`garbagetruck member add {node_id}`), and start it with "
            "--join and an empty folder. Where a majority of the disks is gone, see "
            "docs/operations/disaster-recovery.md"
        )
        self.by = by


class DiskFailed(RaftError):
    """The disk refused to read, to write or to sync. Nothing that it refused was acknowledged; the node must end.

    It is not tried again: after a failed sync the kernel may have dropped what it could not write.
    """

    def __init__(self, path: Path, doing: str, error: OSError) -> None:
        remedy = (
            "Free some space, or move the data folder to a larger disk"
            if error.errno in (errno.ENOSPC, errno.EDQUOT)
            else "Look at the disk (the kernel's log names it)"
        )
        super().__init__(
            f"{doing} {path} failed: {error.strerror or error}. The node exits; "
            f"nothing that did not reach the disk was acknowledged. {remedy}, then start the node again"
        )
        self.path = path
        self.errno = error.errno


class LogDiverged(RaftError):
    """What a leader sent contradicts what this node knows to be committed. Fatal: the history would fork."""
