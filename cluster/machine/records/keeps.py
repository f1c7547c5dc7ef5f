"""FORMAT: the records of resources and targets that have been made permanent."""

from typing import ClassVar

from garbagetruck.cluster.machine.records.cleanups import CleanupSpec
from garbagetruck.cluster.machine.records.record import Record


class Kept(Record, frozen=True):
    """Marks a resource that has been made permanent, but still has a lease or a hold. The resource is never cleaned.

    The resource is removed when its last lease or hold ends. Until then its cleanup stays registered, so that the
    resource still owns its target.
    """

    namespace: str
    name: str
    holder: str
    """The holder that released a lease with `keep_resource`."""
    kept_ms: int


class LeaseKeep(Record, frozen=True):
    """Records that a lease has made its resource permanent without ending. Added in feature level 14.

    A lease keeps only once, however it ends later. So this record outlasts the lease, as that of its end does.
    """

    id: str
    """The lease's id."""
    namespace: str
    kept_ms: int


class Keeping(Record, frozen=True):
    """The memory budget for remembering keeps, and how many keeps were forgotten to stay within it.

    Added in feature level 8.
    """

    mib_max: int
    since_ms: int = 0
    """The cluster remembers every keep that was made at or after this cluster time."""
    forgotten: int = 0


class KeepBlock(Record, frozen=True):
    """A block of one namespace's keeps, packed into bytes: see `state/tables/keep_table.py`.

    Added in feature level 8.
    """

    number: int
    namespace: str
    keeps: bytes
    folders: bytes


class Reading(Record, frozen=True):
    """Marks a resource whose name had already been made permanent when a holder leased it.

    Added in feature level 8.

    The resource owns no target, but its holders are using the kept targets.
    """

    namespace: str
    name: str
    fingerprints: tuple[bytes, ...]
    """The sorted hashes of the kept targets, and of the folders that contain them."""


class PermanentUse(Record, frozen=True):
    """Marks a resource whose holders use a kept or untracked thing. Added in feature level 14."""

    namespace: str
    name: str
    target: str


class RecentKeep(Record, frozen=True):
    """The cleanups of a resource that was kept under a name which does not show them, so that `erase` lists them.

    This is only a hint, which is evicted like other records of the past. The fingerprints say what is kept.
    """

    FIELDS_ALWAYS: ClassVar[int] = 4

    namespace: str
    name: str
    cleanups: tuple[CleanupSpec, ...]
    kept_ms: int
    is_by_handler: bool = False
    """True if the handler of the first cleanup has kept the resource, as for `keep_if`. Added in feature level 14."""
