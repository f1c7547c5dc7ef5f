"""Finds out for `config check` whether this user may clean a place in a folder, and write its record (I17).

Invariant: nothing is created, changed or deleted. The kernel is asked for each right, so ACLs count, too.

All functions block. This module does not deal with the root itself, which `rehearsal.py` tests.
"""

import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import takewhile
from pathlib import Path

from garbagetruck.base.commands import format_inline
from garbagetruck.base.plurals import counted
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.examining import Findings
from garbagetruck.cluster.handlers.file.permissions import describe_blocking_folder
from garbagetruck.cluster.handlers.file.place_store import read_mark
from garbagetruck.cluster.handlers.file.retention import Retention
from garbagetruck.cluster.handlers.file.trash import TRASH
from garbagetruck.cluster.handlers.file.undo import find_undo_problem
from garbagetruck.survey.places.interface import MARK, RECORD

WALK_S_MAX = 10.0
FOLDERS_SHOWN_MAX = 5

_EVERY_RIGHT = os.R_OK | os.W_OK | os.X_OK


def examine_folder_place(root: str, inner: str, is_excepted: Callable[[str], bool]) -> Findings:
    """Return what keeps this user from cleaning the folder `inner` of a root. Notes say what was not checked.

    `root` is a real path. `is_excepted` takes a folder's path in the place, which ends with a slash.
    """
    place = Path(root, inner)
    try:
        warnings = [*_check_place_itself(root, place), *_check_own_files(place), *_check_trash(root)]
        walk = _Walk(place, is_excepted)
        walk.run()
        warnings += (_describe_folder(root, place, each) for each in walk.blocking[:FOLDERS_SHOWN_MAX])
        above = takewhile(lambda each: each.stat().st_dev == place.stat().st_dev, place.parents)
        marks = [*_read_marks((place, *above, *walk.marked))]
    except FileNotFoundError, NotADirectoryError:
        return Findings(warnings=[f"there is no folder {place}; create it, or correct `place`"])
    except OSError as error:
        remedy = f"let user {os.geteuid()} enter it and the folders above it"
        return Findings(warnings=[f"{error.filename} cannot be used: {error.strerror}; {remedy}"])
    if others := len(walk.blocking[FOLDERS_SHOWN_MAX:]):
        warnings.append(f"the same holds for {counted(others, 'other folder')} in {place}")
    late = f"cannot tell whether every folder in {place} may be cleaned, because {WALK_S_MAX:g} s sufficed only for"
    notes = [] if walk.is_complete else [f"{late} {counted(walk.folders, 'folder')}"]
    return Findings(warnings=warnings, notes=notes, marks=marks)


def check_undo(root: str, retention: Retention) -> Iterator[str]:
    """Yield why the root's trash would take no file now. The root's own check reports one that cannot be opened."""
    with suppress(OSError), _open_folder(Path(root)) as descriptor:
        if problem := find_undo_problem(root, descriptor, retention):
            yield problem


def _read_marks(folders: Iterable[Path]) -> Iterator[bytes]:
    for folder in folders:
        with suppress(OSError), _open_folder(folder) as descriptor:
            if (mark := read_mark(descriptor)) is not None:
                yield mark


@contextmanager
def _open_folder(folder: Path) -> Iterator[int]:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _check_place_itself(root: str, place: Path) -> Iterator[str]:
    if place.stat().st_dev != Path(root).stat().st_dev:
        yield f"{place} is on another disk than its root, so nothing is deleted there; make it a root of its own"


def _check_own_files(place: Path) -> Iterator[str]:
    """A survey reads the mark and the record, and replaces them by a rename."""
    for path in (place / MARK, place / RECORD):
        with suppress(FileNotFoundError, PermissionError):  # The walk reports a closed place.
            mode = path.lstat().st_mode
            if stat.S_ISDIR(mode):
                yield f"{path} is a folder, so surveys cannot write that file, and nothing is deleted; remove it"
            elif stat.S_ISREG(mode) and not _has_rights(path, os.R_OK):
                remedy = format_inline("sudo", "chmod", "a+r", str(path))
                yield f"user {os.geteuid()} may not read {path}, so nothing is deleted; run {remedy}"


def _check_trash(root: str) -> Iterator[str]:
    """The root's own check reports a trash that cannot be made, or that belongs to another user."""
    trash = Path(root, TRASH)
    with suppress(OSError):
        if trash.lstat().st_uid == os.geteuid() and not _has_rights(trash, _EVERY_RIGHT):
            remedy = format_inline("chmod", "u+rwx", str(trash))
            yield f"user {os.geteuid()} may not move files to the trash {trash}; run {remedy}"


def _describe_folder(root: str, place: Path, folder: Path) -> str:
    to_do = "delete files or write the place's record" if folder == place else "delete files"
    return f"user {os.geteuid()} may not {to_do} in {folder}: {describe_blocking_folder(root, folder)}"


def _has_rights(path: Path, rights: int) -> bool:
    return os.access(path, rights, effective_ids=True)


class _Walk:
    """Looks for the folders of a place in which this user may not delete. Like a survey, it stays on one disk."""

    def __init__(self, place: Path, is_excepted: Callable[[str], bool]) -> None:
        self._place = place
        self._is_excepted = is_excepted
        self._until_s = 0.0
        self._waiting = [place]
        self.blocking: list[Path] = []
        self.marked: list[Path] = []
        self.folders = 0
        self.is_complete = False

    def run(self) -> None:
        device = self._place.stat().st_dev
        self._until_s = time.monotonic() + WALK_S_MAX
        with suppress(TimeoutError):
            while self._waiting:
                folder = self._waiting.pop()
                with suppress(FileNotFoundError):  # The application has removed it meanwhile.
                    status = folder.lstat()
                    if status.st_dev == device and not self._visit(folder, status):
                        self.blocking.append(folder)
                self.folders += 1
            self.is_complete = True

    def _visit(self, folder: Path, status: os.stat_result) -> bool:
        """Note the subfolders, and return True if the folder's files may be deleted."""
        self._require_time()
        if not _has_rights(folder, os.R_OK | os.X_OK):
            return False
        user = os.geteuid()
        guards_owners = bool(status.st_mode & stat.S_ISVTX) and user not in (0, status.st_uid)
        has_files = False
        has_folders = False
        has_guarded_files = False
        with os.scandir(folder) as entries:
            for entry in entries:
                self._require_time()
                if entry.is_dir(follow_symlinks=False):
                    has_folders = True
                    self._note_subfolder(Path(entry))
                elif entry.is_file(follow_symlinks=False):
                    has_files = True
                    if entry.name == MARK:
                        self.marked.append(folder)
                    has_guarded_files |= guards_owners and entry.stat(follow_symlinks=False).st_uid != user
        if has_folders and not has_files and folder != self._place:
            return True  # It only leads to other folders.
        return _has_rights(folder, os.W_OK) and not has_guarded_files

    def _note_subfolder(self, folder: Path) -> None:
        is_no_upload = folder.name.startswith(RESERVED_PREFIX) or folder.name == "lost+found"
        if not (is_no_upload or self._is_excepted(f"{folder.relative_to(self._place)}/")):
            self._waiting.append(folder)

    def _require_time(self) -> None:
        if time.monotonic() >= self._until_s:
            raise TimeoutError
