"""Operating errors: calls that fail because of the network, a lost quorum or too much load.

Nodes raise these errors, and `api/errors.py` maps each of them to a gRPC status.
"""


class OperatingError(Exception):
    """The base class for failures with causes such as the network, a lost quorum, too much load or a missing feature.

    It is never used for an operation that the state machine refuses, or for a bug.
    """

    retry_after_ms: int = 200

    def __init__(self, message: str, *, leader: str | None = None, advice: str = "") -> None:
        super().__init__(message)
        self.advice = advice
        self.leader = leader
        """The API address of the leader, or None if it is not known."""


class NoLeader(OperatingError):
    """No leader was known or reachable before the deadline.

    Nothing was applied, except perhaps a worker's call, which is safe to repeat.
    """


class NoQuorum(OperatingError):
    """There is a leader, but it cannot reach a majority of the voters. Nothing was applied."""


class Starting(OperatingError):
    """The node has not caught up with the log. Nothing was applied."""


class NotLeader(OperatingError):
    """The node that received the request is not the leader. Nothing was applied."""


class Overloaded(OperatingError):
    """A queue or a limit on concurrent calls is full, such as the commit queue. Nothing was applied."""


class StorageLow(OperatingError):
    """A disk is almost full, and its remaining space is reserved for lease renewals. Nothing was applied."""


class MemoryLow(OperatingError):
    """A node is almost out of memory, and the rest is reserved for lease renewals. Nothing was applied."""


class FeatureNotEnabled(OperatingError):
    """Some member of the cluster is too old to support the operation (its feature level is too low).

    Nothing was applied.
    """


class Draining(OperatingError):
    """The node is shutting down and accepts no new work. Nothing was applied."""


class NotSealed(OperatingError):
    """The operation timed out before it was put into a batch, or the Raft log rejected it. Nothing was applied."""


class TransferFailed(OperatingError):
    """A leadership transfer failed, because the target node cannot become leader or did not do so in time."""


class StorageAbsent(OperatingError):
    """The node has no backup storage configured."""


class StorageAway(OperatingError):
    """The backup storage cannot be reached, or does not respond."""

    retry_after_ms = 1_000


class StorageRefused(OperatingError):
    """The backup storage refused the request. A retry does not help."""


class SnapshotNotTaken(OperatingError):
    """The node could not take a snapshot now."""

    retry_after_ms = 1_000


class MemberUnreachable(OperatingError):
    """The member that the request names does not respond to this node."""

    retry_after_ms = 1_000


class OutcomeUnknown(OperatingError):
    """The operation was proposed or forwarded to the leader, but no result arrived. It may or may not be applied."""
