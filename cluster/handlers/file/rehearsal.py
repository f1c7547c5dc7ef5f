"""Tests a root with temporary probe files before any cleanup runs, to detect problems that would affect them all.

Each probe has a random name, so several nodes can test a root concurrently. A test leaves nothing behind, and never
writes to the real trash, because `config check` may run as a different user. A full disk does not count as a problem,
since cleanups are what frees it.

All functions block.
This module does not deal with real cleanups, their targets or their claims.
"""

import contextlib
import os
import secrets
import shutil
from collections.abc import Callable
from functools import partial

from garbagetruck.base import pods
from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.base.privileged import pin_folder
from garbagetruck.base.roots import ID_FILE
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.trash import Note, find_trash_problem, open_trash, trash_entry_name
from garbagetruck.cluster.handlers.file.walk import NO_ROOM, closing, open_directory, rename_no_replace

PROBE_PREFIX = f"{RESERVED_PREFIX}probe-"
WITHOUT_TRASH = 'only the trash needs this, so to delete files for good instead, set `trash = "0s"`'
_SPELLINGS = (("a", "A"), ("a", "a."), ("\u00e9", "\u00c9"), ("\u00e9", "e\u0301"))
"""Pairs of file names that some file systems treat as the same name.

The names in a pair differ in only one way: case, a trailing dot or Unicode form. A file system may ignore one of these
differences and respect the others.
"""
_NOTE = Note(
    path="", namespace="", resource="", token=0, trashed_ms=0, until_ms=0, due_ms=0, fingerprint=b"", parents=()
)


def generate_probe_file_name() -> str:
    """Return a new random name for a temporary probe file."""
    return f"{PROBE_PREFIX}{secrets.token_hex(8)}"


def owner_of_new_files(folder: int) -> int | None:
    """Return the user id that owns the files which this process creates in `folder`, or None if that is unknown.

    Some file systems assign a different owner than the process's user. If the disk is too full for a probe file, the
    owner of a file that this user created earlier is used.
    """
    name = generate_probe_file_name()
    try:
        return _create_empty_file(folder, name).st_uid
    except OSError as error:
        if error.errno not in NO_ROOM:
            return None
        for earlier in (ID_FILE, HOST_FILE):
            if os.access(earlier, os.W_OK, dir_fd=folder, effective_ids=True, follow_symlinks=False):
                return os.stat(earlier, dir_fd=folder, follow_symlinks=False).st_uid
        return None
    finally:
        with contextlib.suppress(OSError):
            os.unlink(name, dir_fd=folder)


def spelling_problem(root: str) -> str | None:
    """Return an error message if the root's file system ignores case, a trailing dot or Unicode form, else None.

    This creates temporary files. The path `root` must contain no symbolic links.
    """
    for written, other in _SPELLINGS:
        name = generate_probe_file_name()
        # Skip this pair if the disk is full, or if the file system encoding cannot represent the name.
        with contextlib.suppress(OSError, UnicodeEncodeError), pin_folder(root) as folder:
            (folder / (name + written)).touch(exist_ok=False)
            is_found = os.path.lexists(folder / (name + other))
            (folder / (name + written)).unlink()
            if is_found:
                remedy = pods.choose_remedy(
                    "use a file system or mount options that distinguish such names",
                    in_pod=pods.advise_on_file_system(root) or f"{pods.USE_NFS_CLAIM}, from another StorageClass",
                )
                return f"the root {root} ignores case or Unicode form, so one file would have two targets; {remedy}"
    return None


def run_trial_cleanup(real: str, folder: int, owner: int | None, *, with_trash: bool) -> str | None:
    """Run a trial cleanup in the open root, and return why real cleanups would fail there, or None.

    `owner` is the user id that owns new files in the root.
    """
    problem = spelling_problem(real) or _try_steps(real, folder, _rename_and_delete)
    if problem or not with_trash:
        return problem
    problem = find_trash_problem(real, owner) or _try_steps(real, folder, partial(_trash_and_purge, owner=owner))
    return problem and f"{problem}; {WITHOUT_TRASH}"


def _try_steps(real: str, folder: int, steps: Callable[[int, str, str], None]) -> str | None:
    """Call `steps` with the root, the name of a new probe file and an unused name. Return why it failed, or None."""
    file = generate_probe_file_name()
    try:
        _create_empty_file(folder, file)
        steps(folder, file, generate_probe_file_name())
    except OSError as error:
        if error.errno not in NO_ROOM:
            return f"a trial cleanup in the root {real} failed: {error.strerror}; {_advise_on_trial(real, error)}"
    finally:
        with contextlib.suppress(OSError):
            os.unlink(file, dir_fd=folder)
    return None


def _rename_and_delete(folder: int, file: str, new_name: str) -> None:
    rename_no_replace(folder, file.encode(), new_name.encode())
    os.unlink(new_name, dir_fd=folder)


def _advise_on_trial(real: str, error: OSError) -> str:
    needs = "create, rename, lock and delete files"
    if not pods.is_in_pod():
        return f"mount its disk if that is missing, and otherwise let this user {needs} there"
    other_class = f"use a claim from a StorageClass whose volumes can {needs}"
    return pods.advise_on_file_system(real) or pods.advise_on_write_error(real, error) or other_class


def _trash_and_purge(folder: int, file: str, stage: str, owner: int | None) -> None:
    """Test the trash's operations, by moving a probe file to a temporary trash and purging it.

    The temporary trash is created in the new folder `stage`, which is removed afterwards.
    """
    key = secrets.token_hex(16)
    os.mkdir(stage, 0o700, dir_fd=folder)
    try:
        with (
            closing(open_directory(folder, stage.encode())) as above,
            open_trash(above, create=True, owner=owner) as trash,
            trash.shard(key, create=True) as shard,
        ):
            with shard.locked():
                shard.put(key, _NOTE, folder, file.encode())
            shard.purge(trash_entry_name(key, _NOTE))
    finally:
        shutil.rmtree(stage, ignore_errors=True, dir_fd=folder)


def _create_empty_file(folder: int, name: str) -> os.stat_result:
    with closing(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)) as file:
        return os.fstat(file)
