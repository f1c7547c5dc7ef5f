"""Adds advice to "Permission denied" errors: which folder this user cannot access, and the command that fixes it.

The usual cause is a program that creates a subfolder with the umask 022, so that only its owner can delete there.

- The advised commands change only folders, because a file may be private, or have a hard link that is still in use.
- Outside the trash, an advised command runs as the folder's owner. The owner therefore cannot gain any rights by
  replacing the folder with a symbolic link.

All functions block, and change nothing. If a folder cannot be examined, no advice is given.
"""

import os
import stat
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path

from garbagetruck.base import pods
from garbagetruck.base.commands import format_inline, format_words
from garbagetruck.cluster.handlers.file.sizes import ENTRIES_MAX, walk_statuses
from garbagetruck.cluster.handlers.interface import ERROR_CHARACTERS_MAX

DENIED = "Permission denied"
UNCUT_CHARACTERS_MAX = ERROR_CHARACTERS_MAX - 32
"""The longest error that is never truncated. It leaves room for a prefix that the executor adds to some errors."""
USE_UMASK = "give its program the umask 007 (`UMask=0007` in its unit)"
SEE_WORKER = "see `garbagetruck docs deploy/any-user`"
USE_SAME_USER = "give its program this pod's `runAsUser`"


def add_permission_advice(problem: str, root: str, path: str) -> str:
    """Return the error `problem` with advice added, if a folder's permissions keep this user from deleting `path`.

    `root` is the root's real path, and `path` is relative to it.
    """
    advice = _build_permission_advice(root, path)
    if not advice:
        return problem
    if len(problem) + len(advice) < UNCUT_CHARACTERS_MAX:
        return f"{problem}; {advice}"
    return f"{DENIED}; {advice}; {problem}"  # The message may be truncated, so put the advice first.


def add_trash_permission_advice(problem: str, entry: str) -> str:
    """Return the error of a purge with advice added, if this user cannot empty a folder in the trashed `entry`.

    The advised command runs as the superuser, because the folder's owner cannot enter the trash.
    """
    with suppress(OSError):
        if _find_inaccessible_folder(Path(entry)):
            chown = ("-exec", "chown", str(os.geteuid()), "{}", "+")
            find = ("find", entry, "-type", "d", *chown)
            command = pods.choose_remedy(
                format_inline("sudo", *find), in_pod=f"{format_inline(*find)} {_in_container_of(0)}"
            )
            return f"{DENIED} in another user's folder, so run {command}; {problem}"
    return problem


def describe_blocking_folder(root: str, folder: Path) -> str:
    """Return why this user may not delete in a folder of the root, with the remedy. Raises `OSError`."""
    status = folder.lstat()
    is_own = status.st_uid == os.geteuid()
    if is_own and status.st_mode & stat.S_IRWXU != stat.S_IRWXU:
        command = format_inline("chmod", "u+rwx", str(folder))
        return f"it has the mode {stat.S_IMODE(status.st_mode):o}, so run {command}"
    if _may_delete_in(status) and _mode_grants_access(status, os.R_OK):
        return "its mode allows it, so check its ACL, its attributes (`lsattr -d`) and whether its mount is read-only"
    return _format_advice(root, folder, status, with_subfolders=False)


def _build_permission_advice(root: str, path: str) -> str:
    """Return advice on fixing the folder whose permissions keep this user from deleting `path`, or "" if none does."""
    target = Path(root, path)
    with suppress(OSError):
        for above in reversed(Path(path).parents[:-1]):
            folder = Path(root, above)
            status = folder.lstat()
            is_parent = folder == target.parent
            has_access = _may_delete_in(status) if is_parent else _mode_grants_access(status, os.X_OK)
            if not has_access:
                return _format_advice(root, folder, status, with_subfolders=False)
        if status_within := _find_inaccessible_folder(target):
            return _format_advice(root, target, status_within, with_subfolders=True)
    return ""


def _find_inaccessible_folder(top: Path) -> os.stat_result | None:
    """Return the status of the first folder at or below `top` that this user cannot empty, or None."""
    own_status = top.lstat()
    if not stat.S_ISDIR(own_status.st_mode):
        return None
    for status in chain([own_status], islice(walk_statuses(str(top)), ENTRIES_MAX)):
        if stat.S_ISDIR(status.st_mode) and not (_may_delete_in(status) and _mode_grants_access(status, os.R_OK)):
            return status
    return None


def _may_delete_in(folder: os.stat_result) -> bool:
    if folder.st_mode & stat.S_ISVTX and folder.st_uid != os.geteuid():
        return False
    return _mode_grants_access(folder, os.W_OK | os.X_OK)


def _mode_grants_access(folder: os.stat_result, needed: int) -> bool:
    """Return True if the folder's mode grants this user the `needed` rights. Folders that the user owns always pass."""
    if folder.st_uid == os.geteuid():
        return True
    group_bits = folder.st_mode >> 3
    granted = group_bits if _is_own_group(folder.st_gid) else folder.st_mode
    return granted & needed == needed


def _is_own_group(gid: int) -> bool:
    return gid == os.getegid() or gid in os.getgroups()


def _format_advice(root: str, path: Path, blocked: os.stat_result, *, with_subfolders: bool) -> str:
    """Describe why a folder is inaccessible, and how to fix it.

    `blocked` is the status of that folder, which is `path` itself or, if `with_subfolders` is set, may be below `path`.
    """
    cause = f"a folder of user {blocked.st_uid} has the mode {stat.S_IMODE(blocked.st_mode):o}"
    is_sticky = blocked.st_mode & stat.S_ISVTX
    new_mode = "g+rwx,a-t" if is_sticky else "g+rwx"
    changes = [["chmod", new_mode]]
    if not _is_own_group(blocked.st_gid):
        shared_gid = _find_shared_group(root)
        if shared_gid is None:
            join = f"add user {os.geteuid()} to its group {blocked.st_gid}, and restart this node or worker"
            in_pod = f"add {blocked.st_gid} to this pod's `securityContext.supplementalGroups`, or {USE_SAME_USER}"
            return f"{cause}; {pods.choose_remedy(f'{join}, or {SEE_WORKER}', in_pod=in_pod)}"
        changes.insert(0, ["chgrp", str(shared_gid)])
    command = _build_fix_command(path, blocked.st_uid, changes, with_subfolders=with_subfolders)
    if pods.is_in_pod():
        where = _in_container_of(blocked.st_uid)
        return f"{cause}, so run `{command}` {where}; to prevent this, {USE_SAME_USER}, or the umask 007"
    is_private = not blocked.st_mode & stat.S_IRWXG
    prevention = f"{USE_UMASK}; if it makes private folders on purpose, {SEE_WORKER}" if is_private else USE_UMASK
    return f"{cause}, so run `{command}`; to prevent this, {prevention}"


def _in_container_of(user: int) -> str:
    return f"in a container with this volume and `runAsUser: {user}`"


def _find_shared_group(root: str) -> int | None:
    """Return the root's group id if this user is a member and the root is not world-writable, and otherwise None.

    Every other user who writes in such a root must be in that group too, unless that user owns the root.
    """
    status = Path(root).stat()
    is_public = status.st_mode & stat.S_IWOTH
    return status.st_gid if _is_own_group(status.st_gid) and not is_public else None


def _build_fix_command(path: Path, owner: int, changes: list[list[str]], *, with_subfolders: bool) -> str:
    as_owner = () if pods.is_in_pod() else ("sudo", "-u", f"#{owner}")
    if not with_subfolders:
        return " && ".join(format_words((*as_owner, *change, str(path))) for change in changes)
    # With `-exec … ;`, `find` fixes each folder's permissions before it enters that folder. `env -C /` runs the
    # command in `/`, because the folder's owner may not have access to the current directory.
    actions = chain.from_iterable(("-exec", *change, "{}", ";") for change in changes)
    return format_words((*as_owner, "env", "-C", "/", "find", str(path), "-type", "d", *actions))
