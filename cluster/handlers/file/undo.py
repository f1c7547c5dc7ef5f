"""The trash as the undo of a place: whether it may take a file, which files it has, and how one comes back (I19).

A file comes back by one rename under its shard's lock. An erasure purges the trash, and then looks at the path again
(erasure.py), so it finds such a file on one side or the other (I20).

All functions block.
"""

import os
import stat
from collections.abc import Callable
from contextlib import suppress

from garbagetruck.cluster.handlers.file.entries import Entry, RootTrash, TrashError, read_shard_entries
from garbagetruck.cluster.handlers.file.floor import Room
from garbagetruck.cluster.handlers.file.hops import HopState
from garbagetruck.cluster.handlers.file.paths import Place
from garbagetruck.cluster.handlers.file.permissions import add_permission_advice
from garbagetruck.cluster.handlers.file.retention import Retention
from garbagetruck.cluster.handlers.file.trash import open_trash
from garbagetruck.cluster.handlers.references import NotBroughtBackError

LOCK_WAIT_S = 1.0


def find_undo_problem(root: str, folder: int, retention: Retention) -> str:
    """Return why a root's trash may take no file of a place now, or "". `folder` is any open folder in the root."""
    if not retention.has_trash:
        return (
            f"a deletion could not be undone, because the handler has no trash in {root};"
            ' give it one with `trash = "7d"`, or declare the place with `irreversible = true`'
        )
    room = Room(retention.floor)
    room.update(os.fstatvfs(folder), 0)
    if room.is_below_minimum():
        return (
            f"the disk of {root} is below the trash's floor of free space or inodes;"
            " free some, as with `trash purge`, or lower the handler's `free_space_min`"
        )
    return ""


def list_trashed_files(root: int, owner: int | None, start: str) -> list[tuple[Entry, os.stat_result]]:
    """Return the files in the trash whose paths begin with `start`, the newest first. Raises `OSError`."""
    found = []
    with suppress(FileNotFoundError), open_trash(root, owner=owner) as trash:
        for name in trash.shards():
            with suppress(FileNotFoundError), trash.shard(name) as shard:
                for entry in read_shard_entries(shard):
                    status = shard.lstat(entry.name) if entry.note and entry.path.startswith(start) else None
                    if status is not None and stat.S_ISREG(status.st_mode):
                        found.append((entry, status))
    return sorted(found, key=lambda each: each[0].age_sort_key(), reverse=True)


def bring_back(place: Place, name: str, owner: int | None, may_proceed: Callable[[], bool], hop: HopState) -> bool:
    """Restore the entry of the trash that has this name. See `HoldsPlaces`. Also raises `RootChangedError`."""
    root = hop.folders.root()
    try:
        with open_trash(root, owner=owner, lock_wait_s=LOCK_WAIT_S) as opened:
            trash = RootTrash(place.root, root, opened)
            entry = trash.find_entry(name)
            if entry is None or entry.path != place.path:
                return False
            return trash.restore_if(entry, may_proceed)
    except (TrashError, OSError) as error:
        cause = error.__cause__ or error
        if isinstance(cause, FileExistsError | FileNotFoundError):
            return False  # The path is taken, or another process has just removed a folder that was empty.
        problem = f"{place.root.real}/{place.path}: {error}"
        if isinstance(cause, PermissionError):
            problem = add_permission_advice(problem, place.root.real, place.path)
        raise NotBroughtBackError(problem) from error
