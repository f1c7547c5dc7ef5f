"""What passes between the executor and a built-in handler whose store can show that a thing is in use (I18).

`machine/witnesses.py` decides when it is asked. Other handlers see plain parameters.
"""

from collections.abc import Mapping
from typing import Self

from garbagetruck.cluster.handlers.interface import NotYet

LOCKED_AGAIN_S = 2.0
"""Nothing tells when a lock ends. The machine lengthens this pause while hundreds of things are locked."""
CACHED_MS_MAX = 60_000
"""How long an NFS client trusts a cached name: the default of its mount option `acdirmax`."""


class Doubted(dict[str, str]):
    """The parameters of `observe`, for a thing that must not be locked, nor have changed within `quiet_ms`.

    A folder that has changed within `orphaned_for_ms`, and so after its last lease, also waits for its writer.
    """

    def __init__(self, parameters: Mapping[str, str], quiet_ms: int, orphaned_for_ms: int = 0) -> None:
        super().__init__(parameters)
        self.quiet_ms = quiet_ms
        self.orphaned_for_ms = orphaned_for_ms


class CachedIdentity(str):  # noqa: SLOT000 - a subclass of `str` cannot have slots
    """What `observe` returns for a thing that other hosts may still reach by its cached name after the cleanup.

    The next holder of that name would write into the trash, so the claim brings an embargo (decision 67).
    """

    size_bytes: int | None
    is_cached = True
    """Tells a worker's client, which cannot import this class."""

    def __new__(cls, identity: str, size_bytes: int | None) -> Self:
        made = super().__new__(cls, identity)
        made.size_bytes = size_bytes
        return made


class Locked(NotYet):
    """A process has the lock of an open block."""

    def __init__(self) -> None:
        super().__init__("a program still has its block open, or a child of that program", again_in_s=LOCKED_AGAIN_S)


class TimedWait(NotYet):
    """A wait that ends by itself, such as that for a writer or a retention. No operator is told of it."""
