"""Machine-readable reason codes for the warnings in a cluster's status. Each warning also has a message for people."""

from dataclasses import dataclass
from enum import StrEnum


class WarningReason(StrEnum):
    """The reason code of a status warning. The API sends these values, and a newer node may send others."""

    NODE_UNREACHABLE = "node_unreachable"
    HANDLER_DISABLED = "handler_disabled"
    """A handler is disabled, for a reason that has no more specific code."""
    ROOT_NOT_WRITABLE = "root_not_writable"
    ROOT_NOT_MARKED = "root_not_marked"
    """A root folder of the `file` handler is empty, so it may be a mount point without its disk.

    This node is waiting to see the marker file that another node leaves in each root.
    """
    ROOT_LOCKED = "root_locked"
    """A stopped or dead node holds the lock of a root folder. A different leader would be blocked by that lock too."""
    STORE_CHANGED = "store_changed"
    """On every voting node that responds, a handler has another folder, bucket or database than was recorded."""
    HANDLERS_NOT_TAKEN = "handlers_not_taken"
    """The node has rejected a change to its handlers' configuration, and will try to load it again."""
    HANDLER_IN_USE = "handler_in_use"
    """The node has rejected a change to a handler, because existing resources depend on its current configuration."""
    GRANTS_NOT_TAKEN = "grants_not_taken"
    TLS_NOT_TAKEN = "tls_not_taken"
    ROOT_REUSED = "root_reused"
    CANNOT_RESTART = "cannot_restart"
    """The node is running, but with its current files it could not restart, rejoin the cluster or serve clients."""
    PLACE_NOT_RECORDED = "place_not_recorded"
    """A node declares a place whose files are held by rows, but the cluster has not recorded that place yet."""
    PLACE_NOT_DECLARED = "place_not_declared"
    """The cluster has recorded a place that the node's configuration lacks, or declares for another location."""
    PLACE_BLOCKED = "place_blocked"
    """Nothing is deleted in a place, for example because its surveys fail, or because its store has no undo."""
    APPROVAL_NEEDED = "approval_needed"
    """A survey has found a surprise, which waits for `handler approve`."""
    OTHER = "other"


@dataclass(frozen=True, slots=True)
class WarningDetail:
    """One warning in a cluster's status, with its node and its machine-readable reason code."""

    node_id: str
    """The id of the node that has the problem. Empty for the reasons "root_reused" and "other"."""
    reason: str
    """The warning's reason code, which is a value of `WarningReason`."""
    warning: str
