"""The errors of a restore. Each message says what is wrong, where, and what to do.

A failed restore leaves the existing data unchanged, but may leave a partly written new folder. A failed restore from
the storage may already have registered the new cluster there, which locks the old cluster out of the storage.
"""

from pathlib import Path

from garbagetruck.cluster.raft.errors import DiskFailed, JournalDamaged, SnapshotDamaged, StorageRefused


class RecoveryError(Exception):
    """The base class of all recovery errors. If it is raised, nothing was restored."""


class NothingToRestore(RecoveryError):
    """The source does not exist, or contains no data from which a cluster could be restored."""


class RestoreRefused(RecoveryError):
    """The restore is not allowed.

    For example, the source is in use or belongs to another cluster, or the new folder is not empty. Or the sequence
    number that the restore would give the cluster (its incarnation number) is already taken.
    """


class SourceAway(RecoveryError):
    """The storage cannot be used, for example because it is unreachable, denies access, or has an invalid address."""


class SourceDamaged(RecoveryError):
    """The data to restore from is damaged or unreadable, or was written by a newer version."""


def build_unreadable_file_error(path: Path, offset: int | None, reason: str) -> SourceDamaged:
    """Build the error for a source file that cannot be read, which advises restoring from another copy."""
    where = f"{path}" if offset is None else f"{path}, at offset {offset}"
    return SourceDamaged(f"{where}: {reason}. Restore from another node's folder, or from a copy, if there is one")


def to_source_error(error: StorageRefused | DiskFailed) -> SourceDamaged:
    """Convert an error from reading the Raft log into a SourceDamaged error with advice for a restore."""
    match error:
        case JournalDamaged() | SnapshotDamaged():
            return build_unreadable_file_error(error.path, error.offset, f"damaged: {error.reason}")
        case StorageRefused():
            return build_unreadable_file_error(error.path, error.offset, str(error))
        case _:
            return build_unreadable_file_error(error.path, None, f"disk error: {error}")
