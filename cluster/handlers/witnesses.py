"""The types that the executor exchanges with a built-in handler that can detect that a target is still in use (I18).

`machine/holders/witnesses.py` decides when the handler must check for use. Other handlers see only ordinary parameters.
"""

from collections.abc import Callable, Mapping
from typing import Self

from garbagetruck.cluster.handlers.interface import NotYet

LOCKED_AGAIN_S = 2.0
"""The poll interval for a locked target, since there is no notification when a lock is released.

The state machine lengthens this interval while hundreds of targets are locked.
"""
CACHED_MS_MAX = 60_000
"""How long an NFS client may use a cached directory entry. This is the default of the mount option `acdirmax`."""


class Doubted(dict[str, str]):
    """Parameters for a handler's `observe` method that also ask it to check whether the target is still in use.

    The cleanup must wait if the target is locked, or has changed within the last `quiet_ms`. If the target is a folder,
    the cleanup must also wait while the folder is still being written after its last lease ended. That lease ended
    `orphaned_for_ms` ago. With `is_erasure`, the observation is for a call that `is_final`.
    `has_existed` then tells whether the cluster knows that the target was there at some time. It may be slow.
    """

    def __init__(
        self,
        parameters: Mapping[str, str],
        quiet_ms: int,
        orphaned_for_ms: int = 0,
        *,
        is_erasure: bool = False,
        has_existed: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(parameters)
        self.quiet_ms = quiet_ms
        self.orphaned_for_ms = orphaned_for_ms
        self.is_erasure = is_erasure
        self.has_existed = has_existed


class CachedIdentity(str):  # noqa: SLOT000 - a subclass of `str` cannot have slots
    """The identity (version string) of a target that other hosts may still reach through NFS caches after the cleanup.

    A program that leased the same name right after the cleanup could write into the trashed file. So the claim for such
    a target starts an embargo, during which the name cannot be leased (design decision 67). The handler's `embargo`
    setting overrides the embargo's length.
    """

    size_bytes: int | None
    is_cached = True
    """A marker attribute for the worker client library, which cannot import this class to use `isinstance`."""

    def __new__(cls, identity: str, size_bytes: int | None) -> Self:
        instance = super().__new__(cls, identity)
        instance.size_bytes = size_bytes
        return instance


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
