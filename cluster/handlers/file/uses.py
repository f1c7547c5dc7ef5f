"""Asks the kernel and the file system whether a thing is still in use. All of this blocks.

What cannot be read shows no use, so the lease then decides alone.
"""

import os
import stat
import time
from contextlib import suppress
from itertools import chain, islice

from garbagetruck.base.in_use import is_local, is_locked
from garbagetruck.base.nfs import is_exported, is_nfs
from garbagetruck.cluster.handlers.file.batch import Batch
from garbagetruck.cluster.handlers.file.paths import Place
from garbagetruck.cluster.handlers.file.sizes import ENTRIES_MAX, statuses_within
from garbagetruck.cluster.handlers.file.walk import look
from garbagetruck.cluster.handlers.interface import NotYet
from garbagetruck.cluster.handlers.witnesses import Locked

WALK_S_MAX = 2.0
"""A folder that takes longer, or has more entries, is judged by what was seen."""
NFS_DELAY_MS = 35_000
"""A client may send what was written to an open file only so much later."""
STILL_WRITTEN = "its holder has died, but something still writes to it"


def require_unused(batch: Batch, place: Place, device: int, id_name: str, quiet_ms: int) -> None:
    """Raise `NotYet` if the thing is locked, or has changed within `quiet_ms`. `id_name`: the root's id file."""
    is_near = is_local(place.root.real, device)
    if is_near and (id_file := batch.id_file(id_name)) is not None and is_locked(id_file, place.path):
        raise Locked
    if quiet_ms and (is_nfs(device) or is_exported(place.root.real)):
        quiet_ms += NFS_DELAY_MS
    parent = batch.folders.opened(place.parents) if quiet_ms else None
    if parent is not None and (status := look(parent, place.name)) is not None:
        since_s = (time.time() if is_near else _time_of_store(parent)) - quiet_ms / 1_000
        if (left_s := _changed_s(f"{place.root.real}/{place.path}", status, since_s) - since_s) > 0:
            raise NotYet(STILL_WRITTEN, again_in_s=min(left_s, quiet_ms / 1_000))


def _time_of_store(folder: int) -> float:
    """A server stamps its files by its own clock."""
    with suppress(OSError):
        os.utime(".", dir_fd=folder)
        return os.fstat(folder).st_ctime
    return time.time()


def _changed_s(path: str, status: os.stat_result, since_s: float) -> float:
    """The time of some change after `since_s`, or 0."""
    within = statuses_within(path, refresh=is_nfs(status.st_dev)) if stat.S_ISDIR(status.st_mode) else ()
    ends_s = time.monotonic() + WALK_S_MAX
    try:
        for each in chain((status,), islice(within, ENTRIES_MAX)):
            is_shared = each.st_nlink > 1 and stat.S_ISREG(each.st_mode)  # a link made elsewhere changes its ctime
            if (changed_s := min(each.st_mtime, each.st_ctime) if is_shared else each.st_ctime) > since_s:
                return changed_s
            if time.monotonic() > ends_s:
                break
    except FileNotFoundError:  # somebody has just removed it
        return since_s + 1
    except OSError:
        pass
    return 0.0
