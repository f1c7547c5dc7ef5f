"""Checks whether a file or folder is still in use, by testing its lock and its modification times.

Anything that cannot be read counts as unused, so that only the leases decide. All functions block.
"""

import os
import stat
import time
from contextlib import suppress
from itertools import chain, islice

from garbagetruck.base.in_use import is_local, is_locked
from garbagetruck.base.nfs import is_nfs
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.cluster.handlers.file.hops import HopState
from garbagetruck.cluster.handlers.file.paths import Place
from garbagetruck.cluster.handlers.file.sizes import ENTRIES_MAX, walk_statuses
from garbagetruck.cluster.handlers.file.walk import lstat_at
from garbagetruck.cluster.handlers.witnesses import Locked, TimedWait

WALK_S_MAX = 2.0
"""The time limit for scanning a folder for recent changes. Entries that are not reached in time are ignored."""
NFS_DELAY_MS = 35_000
"""How long an NFS client may buffer writes to an open file before it sends them to the server."""
STILL_WRITTEN = "the holder has died, but something still writes to the target"
WRITTEN_AFTER_RELEASE = "the last lease has ended, but something still writes to the target"
PAUSE_S_MIN = 10.0
PAUSE_S_MAX = 60.0
PAUSE_SHARE = 0.1
"""How long a folder must be unchanged before it is deleted, as a fraction of the time since its last lease ended.

The resulting duration is clamped between `PAUSE_S_MIN` and `PAUSE_S_MAX`.
"""
BRIEF_ENTRIES_MAX = 64
"""The size, in entries, of the largest local folder that is scanned for recent writes as part of a hop.

The other cleanups in the hop have to wait for that scan, so a larger folder is scanned separately.
"""


class LongWalkError(Exception):
    """Raised when a quick check cannot tell whether a folder has changed, because it is large or on a network mount."""


def require_unused(hop: HopState, place: Place, device: int, id_name: str, quiet_ms: int) -> None:
    """Raise `NotYet` if the target is locked by a client, or has changed within the last `quiet_ms`.

    `id_name` is the name of the root's id file, on which clients take their locks. Locks count only on a local disk. If
    the root has NFS clients, `NFS_DELAY_MS` is added to a nonzero `quiet_ms`.
    """
    is_local_disk = is_local(place.root.real, device)
    if is_local_disk:
        id_file = hop.open_id_file(id_name)
        if id_file is not None and is_locked(id_file, place.path):
            raise Locked
    if quiet_ms and hop.has_nfs_clients(place.root.real, device):
        quiet_ms += NFS_DELAY_MS
    if not quiet_ms:
        return
    parent = hop.folders.open_folder(place.parents)
    if parent is None:
        return
    status = lstat_at(parent, place.name)
    if status is None:
        return
    now_s = time.time() if is_local_disk else _read_server_time(parent)
    since_s = now_s - quiet_ms / 1_000
    left_s = _find_change_time(f"{place.root.real}/{place.path}", status, since_s) - since_s
    if left_s > 0:
        raise TimedWait(STILL_WRITTEN, again_in_s=min(left_s, quiet_ms / 1_000))


def require_no_write_after_release(
    hop: HopState, place: Place, device: int, orphaned_for_s: float, *, is_brief: bool = False
) -> None:
    """Raise `NotYet` if the target is a folder that was written recently, after its last lease had ended.

    The last lease ended `orphaned_for_s` seconds ago. With `is_brief`, raise `LongWalkError` instead of running a scan
    that would delay the rest of the hop.
    """
    is_local_disk = is_local(place.root.real, device)
    if is_brief and not is_local_disk:
        raise LongWalkError
    parent = hop.folders.open_folder(place.parents)
    if parent is None:
        return
    status = lstat_at(parent, place.name)
    if status is None or not stat.S_ISDIR(status.st_mode):
        return
    pause_s = min(max(PAUSE_S_MIN, PAUSE_SHARE * orphaned_for_s), PAUSE_S_MAX)
    if hop.has_nfs_clients(place.root.real, device):
        pause_s += NFS_DELAY_MS / 1_000
    now_s = time.time() if is_local_disk else _read_server_time(parent)
    since_s = now_s - min(pause_s, orphaned_for_s)
    if changed_s := _find_change_time(f"{place.root.real}/{place.path}", status, since_s, is_brief=is_brief):
        unchanged_for_s = max(0.0, now_s - changed_s)
        raise TimedWait(WRITTEN_AFTER_RELEASE, again_in_s=pause_s - unchanged_for_s)


def may_be_reused_from_nfs_cache(hop: HopState, place: Place, device: int) -> bool:
    """Return True if an NFS client that still has this file name in its cache might lease the same name again.

    This is never the case for a random temporary name, because such names are not reused.
    """
    return hop.has_nfs_clients(place.root.real, device) and not DRAWN_NAME.search(os.fsdecode(place.name))


def _read_server_time(folder: int) -> float:
    """Return the file server's current time, by touching `folder`. Falls back to the local time.

    The server sets file timestamps by its own clock, so they must be compared with that clock.
    """
    with suppress(OSError):
        os.utime(".", dir_fd=folder)
        return os.fstat(folder).st_ctime
    return time.time()


def _find_change_time(path: str, status: os.stat_result, since_s: float, *, is_brief: bool = False) -> float:
    """Return the time of any change after `since_s` to the file or folder at `path`, or 0 if none is found."""
    within = walk_statuses(path, refresh=is_nfs(status.st_dev)) if stat.S_ISDIR(status.st_mode) else ()
    ends_s = time.monotonic() + WALK_S_MAX
    try:
        for count, each in enumerate(chain((status,), islice(within, ENTRIES_MAX))):
            if is_brief and count > BRIEF_ENTRIES_MAX:
                raise LongWalkError
            # Creating a hard link elsewhere updates a file's ctime without changing its content. So a file with
            # several links counts as changed only if both its ctime and its mtime are recent.
            has_other_links = each.st_nlink > 1 and stat.S_ISREG(each.st_mode)
            changed_s = min(each.st_mtime, each.st_ctime) if has_other_links else each.st_ctime
            if changed_s > since_s:
                return changed_s
            if time.monotonic() > ends_s:
                break
    except FileNotFoundError:  # An entry was removed during the scan, which counts as a change.
        return since_s + 1
    except OSError:
        pass
    return 0.0
