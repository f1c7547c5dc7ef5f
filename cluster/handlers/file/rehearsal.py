"""Tries a root with files of its own, so that what would fail or mislead every cleanup shows before the first one.

Each try has a random name, so nodes can rehearse side by side. It leaves nothing behind, and never writes to the real
trash: `config check` may run as another user. A full disk is no problem, since cleanups are what frees it.

All of this blocks. Must not know: targets, claims.
"""

import contextlib
import os
import secrets
import shutil

from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.base.privileged import pinned
from garbagetruck.base.roots import ID_FILE
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.trash import Note, opened_trash, thing_name, trash_problem
from garbagetruck.cluster.handlers.file.walk import NO_ROOM, closing, open_directory, rename_no_replace

PROBE_PREFIX = f"{RESERVED_PREFIX}probe-"
_SPELLINGS = (("a", "A"), ("a", "a."), ("\u00e9", "\u00c9"), ("\u00e9", "e\u0301"))
"""Each pair differs in one respect, because a file system may ignore only that one."""
_NOTE = Note(
    path="", namespace="", resource="", token=0, trashed_ms=0, until_ms=0, due_ms=0, fingerprint=b"", parents=()
)


def probe_name() -> str:
    return f"{PROBE_PREFIX}{secrets.token_hex(8)}"


def owner_of_new_files(folder: int) -> int | None:
    """Some storage assigns an owner of its own choice to this user's files. None if that cannot be found out.

    On a full disk, a file that this user has created earlier tells it.
    """
    name = probe_name()
    try:
        return _touch(folder, name).st_uid
    except OSError as error:
        for earlier in (ID_FILE, HOST_FILE) if error.errno in NO_ROOM else ():
            if os.access(earlier, os.W_OK, dir_fd=folder, effective_ids=True, follow_symlinks=False):
                return os.stat(earlier, dir_fd=folder, follow_symlinks=False).st_uid
        return None
    finally:
        with contextlib.suppress(OSError):
            os.unlink(name, dir_fd=folder)


def spelling_problem(root: str) -> str | None:
    """Check whether the file system ignores case or Unicode form. Creates temporary files. `root` has no links."""
    for written, other in _SPELLINGS:
        name = probe_name()
        # The disk may be full, and the locale may lack a letter.
        with contextlib.suppress(OSError, UnicodeEncodeError), pinned(root) as folder:
            (folder / (name + written)).touch(exist_ok=False)
            is_found = os.path.lexists(folder / (name + other))
            (folder / (name + written)).unlink()
            if is_found:
                return (
                    f"the root {root} ignores case or Unicode form, so one file would have two targets; "
                    "use a file system or mount options that distinguish such names"
                )
    return None


def rehearse(real: str, folder: int, owner: int | None, *, with_trash: bool) -> str | None:
    """Return why cleanups would go wrong in the open root. `owner` is that of its new files."""
    if problem := spelling_problem(real) or (trash_problem(real, owner) if with_trash else None):
        return problem
    first = probe_name()
    second = probe_name()
    try:
        _touch(folder, first)
        if with_trash:
            _trash_and_purge(folder, first, second, owner)
        else:
            rename_no_replace(folder, first.encode(), second.encode())
            os.unlink(second, dir_fd=folder)
    except OSError as error:
        if error.errno not in NO_ROOM:
            return (
                f"a trial cleanup in the root {real} failed: {error.strerror}; mount its disk if that is missing, "
                "and otherwise let this user create, rename, lock and delete files there"
            )
    finally:
        with contextlib.suppress(OSError):
            os.unlink(first, dir_fd=folder)
    return None


def _trash_and_purge(folder: int, file: str, stage: str, owner: int | None) -> None:
    """The trash is made in the new folder `stage`, and removed with it."""
    key = secrets.token_hex(16)
    os.mkdir(stage, 0o700, dir_fd=folder)
    try:
        with (
            closing(open_directory(folder, stage.encode())) as above,
            opened_trash(above, create=True, owner=owner) as trash,
            trash.shard(key, create=True) as shard,
        ):
            with shard.locked():
                shard.put(key, _NOTE, folder, file.encode())
            shard.purge(thing_name(key, _NOTE))
    finally:
        shutil.rmtree(stage, ignore_errors=True, dir_fd=folder)


def _touch(folder: int, name: str) -> os.stat_result:
    with closing(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)) as file:
        return os.fstat(file)
