"""The errors of a restore. Each message says what is wrong, where, and what to do.

A failed restore leaves the existing data unchanged.
"""

from pathlib import Path

from garbagetruck.cluster.raft.errors import DiskFailed, JournalDamaged, SnapshotDamaged, StorageRefused


class RecoveryError(Exception):
    """Nothing was restored. The base of all errors here."""


class NothingToRestore(RecoveryError):
    """There is no data folder, or nothing in it that a cluster could begin with."""


class RestoreRefused(RecoveryError):
    """The source is in use or belongs to another cluster, or the new folder or the incarnation is taken."""


class SourceAway(RecoveryError):
    """The storage does not answer, or denies access."""


class SourceDamaged(RecoveryError):
    """The stored data is damaged, or was written by a later version."""


def unreadable_file(path: Path, offset: int | None, reason: str) -> SourceDamaged:
    where = f"{path}" if offset is None else f"{path}, at offset {offset}"
    return SourceDamaged(f"{where}: {reason}. Restore from another node's folder, or from a copy, if there is one")


def unreadable(error: StorageRefused | DiskFailed) -> SourceDamaged:
    """Translate an error of the log into one whose advice fits a restore."""
    match error:
        case JournalDamaged() | SnapshotDamaged():
            return unreadable_file(error.path, error.offset, f"damaged: {error.reason}")
        case StorageRefused():
            return unreadable_file(error.path, error.offset, str(error))
        case _:
            return unreadable_file(error.path, None, f"the disk refused: {error}")
