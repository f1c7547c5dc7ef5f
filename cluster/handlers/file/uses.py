"""Asks the kernel and the file system whether a thing is still in use. All of this blocks.

What cannot be read shows no use, so the lease then decides alone.
"""

import os
import stat
import time
from contextlib import suppress
from itertools import chain, islice

from garbagetruck.base.in_use import is_local, is_locked
from garbagetruck.base.nfs import is_nfs
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.handlers.file.batch import Batch
from garbagetruck.cluster.handlers.file.paths import Place
from garbagetruck.cluster.handlers.file.sizes import ENTRIES_MAX, statuses_within
from garbagetruck.cluster.handlers.file.walk import look
from garbagetruck.cluster.handlers.witnesses import Locked, TimedWait

WALK_S_MAX = 2.0
"""A folder that takes longer, or has more entries, is judged by what was seen."""
NFS_DELAY_MS = 35_000
"""A client may send what was written to an open file only so much later."""
STILL_WRITTEN = "its holder has died, but something still writes to it"
WRITTEN_AFTER_RELEASE = "its last lease has ended, but something still writes to it"
PAUSE_S_MIN = 10.0
PAUSE_S_MAX = 60.0
PAUSE_SHARE = 0.1
"""A writer may pause for this share of the time since the release, within those bounds."""
BRIEF_ENTRIES_MAX = 64
"""A local folder with no more entries is searched at once, while the rest of its batch waits."""


class LongWalkError(Exception):
    """A brief look cannot tell whether a folder has changed, because it is large or on a network mount."""


def require_unused(batch: Batch, place: Place, device: int, id_name: str, quiet_ms: int) -> None:
    """Raise `NotYet` if the thing is locked, or has changed within `quiet_ms`. `id_name`: the root's id file."""
    is_near = is_local(place.root.real, device)
    if is_near and (id_file := batch.id_file(id_name)) is not None and is_locked(id_file, place.path):
        raise Locked
    if quiet_ms and batch.has_nfs_clients(place.root.real, device):
        quiet_ms += NFS_DELAY_MS
    parent = batch.folders.opened(place.parents) if quiet_ms else None
    if parent is not None and (status := look(parent, place.name)) is not None:
        since_s = (time.time() if is_near else _time_of_store(parent)) - quiet_ms / 1_000
        if (left_s := _changed_s(f"{place.root.real}/{place.path}", status, since_s) - since_s) > 0:
            raise TimedWait(STILL_WRITTEN, again_in_s=min(left_s, quiet_ms / 1_000))


def require_no_late_writer(
    batch: Batch, place: Place, device: int, orphaned_for_s: float, *, is_brief: bool = False
) -> None:
    """Raise `NotYet` for a folder that has changed recently, and after its last lease ended `orphaned_for_s` ago.

    With `is_brief`, raise `LongWalkError` if the search would delay the rest of the batch.
    """
    is_near = is_local(place.root.real, device)
    if is_brief and not is_near:
        raise LongWalkError
    parent = batch.folders.opened(place.parents)
    if parent is None or (status := look(parent, place.name)) is None or not stat.S_ISDIR(status.st_mode):
        return
    pause_s = min(max(PAUSE_S_MIN, PAUSE_SHARE * orphaned_for_s), PAUSE_S_MAX)
    if batch.has_nfs_clients(place.root.real, device):
        pause_s += NFS_DELAY_MS / 1_000
    now_s = time.time() if is_near else _time_of_store(parent)
    since_s = now_s - min(pause_s, orphaned_for_s)
    if changed_s := _changed_s(f"{place.root.real}/{place.path}", status, since_s, is_brief=is_brief):
        unchanged_for_s = max(0.0, now_s - changed_s)
        raise TimedWait(WRITTEN_AFTER_RELEASE, again_in_s=pause_s - unchanged_for_s)


def may_be_reused_from_cache(batch: Batch, place: Place, device: int) -> bool:
    """Whether an NFS client that has cached this name may lease it again. A temporary name is never reused."""
    return batch.has_nfs_clients(place.root.real, device) and not DRAWN_NAME.search(os.fsdecode(place.name))


def _time_of_store(folder: int) -> float:
    """A server stamps its files by its own clock."""
    with suppress(OSError):
        os.utime(".", dir_fd=folder)
        return os.fstat(folder).st_ctime
    return time.time()


def _changed_s(path: str, status: os.stat_result, since_s: float, *, is_brief: bool = False) -> float:
    """The time of some change after `since_s`, or 0."""
    within = statuses_within(path, refresh=is_nfs(status.st_dev)) if stat.S_ISDIR(status.st_mode) else ()
    ends_s = time.monotonic() + WALK_S_MAX
    try:
        for count, each in enumerate(chain((status,), islice(within, ENTRIES_MAX))):
            if is_brief and count > BRIEF_ENTRIES_MAX:
                raise LongWalkError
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
