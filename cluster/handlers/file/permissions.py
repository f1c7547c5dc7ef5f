"""Explains a "Permission denied": finds the folder that is closed to this user, and the command that opens it.

The usual cause is a program that makes its own subfolder with the umask 022, so that only its owner can delete there.

- A command changes only folders. A file may be private, or have a hard link that is still in use.
- Outside the trash, a command runs as the folder's owner, who so gains nothing by swapping a folder for a link.

All of this blocks, and changes nothing. A folder that cannot be examined gives no advice.
"""

import os
import shlex
import stat
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path

from garbagetruck.cluster.handlers.file.sizes import ENTRIES_MAX, statuses_within
from garbagetruck.cluster.handlers.interface import ERROR_CHARACTERS_MAX

DENIED = "Permission denied"
UNCUT_CHARACTERS_MAX = ERROR_CHARACTERS_MAX - 32
"""The longest error that is sure to stay whole, although the executor puts a few words before some errors."""
USE_UMASK = "give its program the umask 007 (`UMask=0007` in its unit)"
SEE_WORKER = "see `garbagetruck docs deploy/any-user`"


def with_advice(problem: str, root: str, path: str) -> str:
    """Add advice to the error for a `path` below the real path `root`, if a folder is closed to this user."""
    advice = _advice_for(root, path)
    if not advice:
        return problem
    if len(problem) + len(advice) < UNCUT_CHARACTERS_MAX:
        return f"{problem}; {advice}"
    return f"{DENIED}; {advice}; {problem}"  # its end may be cut, so the advice comes first


def with_trash_advice(problem: str, entry: str) -> str:
    """Add advice to the error of a purge. The command runs as root, since a folder's owner cannot enter the trash."""
    with suppress(OSError):
        if _first_closed_folder(Path(entry)):
            command = f"sudo find {shlex.quote(entry)} -type d -exec chown {os.geteuid()} {{}} +"
            return f"{DENIED} in another user's folder, so run `{command}`; {problem}"
    return problem


def _advice_for(root: str, path: str) -> str:
    target = Path(root, path)
    with suppress(OSError):
        for above in reversed(Path(path).parents[:-1]):
            folder = Path(root, above)
            status = folder.lstat()
            is_open = _may_delete_in(status) if folder == target.parent else _has_rights(status, os.X_OK)
            if not is_open:
                return _advice(root, folder, status, with_subfolders=False)
        if status_within := _first_closed_folder(target):
            return _advice(root, target, status_within, with_subfolders=True)
    return ""


def _first_closed_folder(top: Path) -> os.stat_result | None:
    """Return the status of a folder at or below `top` that this user cannot empty."""
    own_status = top.lstat()
    if not stat.S_ISDIR(own_status.st_mode):
        return None
    for status in chain([own_status], islice(statuses_within(str(top)), ENTRIES_MAX)):
        if stat.S_ISDIR(status.st_mode) and not (_may_delete_in(status) and _has_rights(status, os.R_OK)):
            return status
    return None


def _may_delete_in(folder: os.stat_result) -> bool:
    if folder.st_mode & stat.S_ISVTX and folder.st_uid != os.geteuid():
        return False
    return _has_rights(folder, os.W_OK | os.X_OK)


def _has_rights(folder: os.stat_result, needed: int) -> bool:
    """Whether the folder's mode grants these rights. This user's own folders count as open."""
    if folder.st_uid == os.geteuid():
        return True
    granted = folder.st_mode >> 3 if _is_own_group(folder.st_gid) else folder.st_mode
    return granted & needed == needed


def _is_own_group(gid: int) -> bool:
    return gid == os.getegid() or gid in os.getgroups()


def _advice(root: str, path: Path, closed: os.stat_result, *, with_subfolders: bool) -> str:
    """Return the cause and its remedy. `closed` is the status of `path`, or with `with_subfolders` of one below it."""
    cause = f"a folder of user {closed.st_uid} has the mode {stat.S_IMODE(closed.st_mode):o}"
    changes = [["chmod", "g+rwx,a-t" if closed.st_mode & stat.S_ISVTX else "g+rwx"]]
    if not _is_own_group(closed.st_gid):
        shared_gid = _group_of_all_writers(root)
        if shared_gid is None:
            join = f"add user {os.geteuid()} to its group {closed.st_gid}, and restart this node or worker"
            return f"{cause}; {join}, or {SEE_WORKER}"
        changes.insert(0, ["chgrp", str(shared_gid)])
    command = _command(path, closed.st_uid, changes, with_subfolders=with_subfolders)
    is_private = not closed.st_mode & stat.S_IRWXG
    prevention = f"{USE_UMASK}; if it makes private folders on purpose, {SEE_WORKER}" if is_private else USE_UMASK
    return f"{cause}, so run `{command}`; to prevent this, {prevention}"


def _group_of_all_writers(root: str) -> int | None:
    """Return the root's group, if this user is in it, and other users must be in it to write there."""
    status = Path(root).stat()
    is_public = status.st_mode & stat.S_IWOTH
    return status.st_gid if _is_own_group(status.st_gid) and not is_public else None


def _command(path: Path, owner: int, changes: list[list[str]], *, with_subfolders: bool) -> str:
    as_owner = shlex.join(["sudo", "-u", f"#{owner}"])
    if not with_subfolders:
        return " && ".join(f"{as_owner} {shlex.join([*change, str(path)])}" for change in changes)
    # Each folder is opened before `find` enters it. `find` also needs a working folder that the owner may enter.
    actions = " ".join(rf"-exec {shlex.join(change)} {{}} \;" for change in changes)
    return f"{as_owner} env -C / find {shlex.quote(str(path))} -type d {actions}"
