"""Operating errors: failures of network, quorum and load. Nodes raise them, and `api/errors.py` gives each a status."""


class OperatingError(Exception):
    """The root of failures of network, quorum and load. Never a refusal, never a bug."""

    retry_after_ms: int = 200

    def __init__(self, message: str, *, leader: str | None = None, advice: str = "") -> None:
        super().__init__(message)
        self.advice = advice
        self.leader = leader
        """API address of the leader, where one is known."""


class NoLeader(OperatingError):
    """No leader is known, or it could not be reached, within the deadline. Nothing was applied."""


class NoQuorum(OperatingError):
    """There is a leader, and no majority answers it. Nothing was applied."""


class Starting(OperatingError):
    """The node has not caught up with the log. Nothing was applied."""


class NotLeader(OperatingError):
    """The node asked is not the leader (any more). Nothing was applied."""


class Overloaded(OperatingError):
    """The commit queue is full. Nothing was applied."""


class StorageLow(OperatingError):
    """A disk is almost full, and its remaining space is kept for renewals. Nothing was applied."""


class MemoryLow(OperatingError):
    """A node's memory is almost used up, and the rest is kept for renewals. Nothing was applied."""


class FeatureNotEnabled(OperatingError):
    """Not every member's feature level is as high as an operation needs. Nothing was applied."""


class Draining(OperatingError):
    """The node is shutting down and takes no new work. Nothing was applied."""


class NotSealed(OperatingError):
    """The operation was not yet sealed into a batch at its deadline. Nothing was applied."""


class TransferFailed(OperatingError):
    """Leadership was not handed over: the node cannot take it, or did not in time. No operation is concerned."""


class StorageAbsent(OperatingError):
    """The node has no storage configured."""


class StorageAway(OperatingError):
    """The storage outside the nodes cannot be reached, or does not answer."""

    retry_after_ms = 1_000


class StorageRefused(OperatingError):
    """The storage refused the request. A retry does not help."""


class SnapshotNotTaken(OperatingError):
    """The node could not take a snapshot now."""

    retry_after_ms = 1_000


class MemberUnreachable(OperatingError):
    """The node that a call names does not answer this one."""

    retry_after_ms = 1_000


class OutcomeUnknown(OperatingError):
    """The operation was sealed, or sent to the leader, and no answer came. It may or may not be applied."""
