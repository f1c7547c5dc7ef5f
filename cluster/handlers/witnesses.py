"""The types that the executor exchanges with a built-in handler that can detect that a target is still in use (I18).

`machine/holders/witnesses.py` decides when the handler must check for use. Other handlers see only ordinary parameters.
"""

import msgspec

from garbagetruck.cluster.handlers.interface import NotYet

LOCKED_AGAIN_S = 2.0
"""The poll interval for a locked target, since there is no notification when a lock is released.

The state machine lengthens this interval while hundreds of targets are locked.
"""
CACHED_MS_MAX = 60_000
"""How long an NFS client may use a cached directory entry. This is the default of the mount option `acdirmax`."""


class Witness(msgspec.Struct, frozen=True):
    """How a handler must check that a target is unused. A locked target always makes the cleanup wait."""

    quiet_ms: int
    """The cleanup must wait if the target has changed within this time."""
    orphaned_for_ms: int = 0
    """How long ago the last lease ended, or 0. The cleanup of a folder must wait while it is still being written."""


class Locked(NotYet):
    """Postpones a cleanup because a process still holds the lock that a client's `with` block took on the target."""

    def __init__(self) -> None:
        super().__init__(
            "a program still has its block open, or its child process still holds the block's file lock",
            again_in_s=LOCKED_AGAIN_S,
        )


class TimedWait(NotYet):
    """Postpones a cleanup for a reason that ends by itself, such as a recent write or a retention period.

    Operators are not notified of such a wait.
    """


class Retained(NotYet):
    """Postpones a cleanup because the store has the target, and does not delete it now.

    Unlike other waits, such as that for a throttled store, it therefore shows that the target exists.
    """


class RetainedUntilDate(Retained, TimedWait):
    """Postpones a cleanup because the store keeps the target until a known date."""
