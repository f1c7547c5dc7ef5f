"""A declared place in a root of the `file` handler, as a survey reaches it (I19).

Invariants:

- The place is opened like a target's folder: below the recorded root (I16), and through no link or mount point.
- A listing counts, and a file is written, only if the place's path still leads to the folder that was opened.
- Every user may read the mark and the record, so that they stop neither a backup nor another cluster's check.
- Nothing outside the root is changed.

Everything here blocks. This module does not deal with the trash, which is in undo.py.
"""

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import override

from garbagetruck.base.files import UNFINISHED, open_replacement_file
from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.privileged import open_regular_file
from garbagetruck.cluster.handlers.file import undo
from garbagetruck.cluster.handlers.file.retention import Retention
from garbagetruck.cluster.handlers.file.roots import RootState
from garbagetruck.cluster.handlers.file.trash import TRASH, find_trash_problem
from garbagetruck.cluster.handlers.file.walk import (
    NO_ROOM,
    Folders,
    ForbiddenError,
    RootChangedError,
    closing,
    lstat_at,
)
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.folder import FolderPlace, describe_file
from garbagetruck.survey.places.interface import MARK, RECORD, Copy
from garbagetruck.survey.rules.files import File

MARK_BYTES_MAX = 4_096
_PUBLIC = 0o644


class FolderStore(FolderPlace):
    """The `PlaceStore` of the folder `inner` in a root. That path is empty, or ends with a slash."""

    def __init__(self, state: RootState, inner: str, retention: Retention) -> None:
        super().__init__(state.root.real)
        self.real = f"{state.root.real}/{inner}".removesuffix("/")
        self.folder = self.real
        self._state = state
        self._inner = inner
        self._retention = retention
        with _voiding(self.real):
            self._descriptor = self._open_place()

    def close(self) -> None:
        os.close(self._descriptor)

    @override
    def list_files(self) -> Iterator[File]:
        yield from super().list_files()
        with _voiding(self.real):
            self._require_same_place()

    def find_undo_problem(self) -> str:
        root = self._state.root.real
        with _voiding(root):
            problem = undo.find_undo_problem(root, self._descriptor, self._retention)
            return problem or find_trash_problem(root, self._state.owner) or ""

    def list_copies(self) -> Iterator[Copy]:
        with _voiding(f"{self._state.root.real}/{TRASH}"), self._open_root() as folders:
            found = undo.list_trashed_files(folders.root(), self._state.owner, self._inner)
        for entry, status in found:
            yield Copy(describe_file(entry.path.removeprefix(self._inner), status), entry.name)

    def read_marks(self, below: Iterable[str] = ()) -> dict[str, bytes]:
        """The folders above the place have absolute paths as their keys."""
        with _voiding(f"a {MARK} in or above {self.real}"):
            found = {"": read_mark(self._descriptor)}
            for folder in (*self._list_folders_above(), *self.marked, *below):
                with suppress(PermissionError, ForbiddenError), self._open_marked(folder) as descriptor:
                    found[folder] = None if descriptor is None else read_mark(descriptor)
        return {folder: mark for folder, mark in found.items() if mark is not None}

    def write_mark(self, mark: bytes) -> None:
        self._write(MARK, mark)

    def delete_mark(self, folder: str) -> None:
        """A mark above the root stays. Its cluster stops all the same, because it finds this place's mark."""
        path = Path(self.real, folder)
        if not path.is_relative_to(self._state.root.real):
            return
        with _voiding(str(path / MARK)), self._open_marked(folder) as descriptor, suppress(FileNotFoundError):
            if descriptor is not None:
                os.unlink(MARK, dir_fd=descriptor)

    def read_record(self) -> bytes | None:
        with _voiding(f"{self.real}/{RECORD}"):
            return _read(self._descriptor, RECORD)

    def write_record(self, record: bytes) -> None:
        self._write(RECORD, record)

    # -- opening -----------------------------------------------------------------------------------------------------

    @override
    def open_top(self) -> int:
        return os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=self._descriptor)

    def _open_root(self) -> Folders:
        state = self._state
        if state.identity is None:
            assert state.problem is not None, "an unusable root must have a problem"
            raise RootChangedError(state.problem.text)
        return Folders(state.root, state.identity, state.require_unchanged)

    def _open_place(self) -> int:
        with self._open_root() as folders:
            descriptor = folders.open_folder(_split(self._inner))
            if descriptor is None:
                raise SurveyError(Failure.NOT_FOUND, f"there is no folder {self.real}", "create it, or correct `place`")
            return os.dup(descriptor)

    def _require_same_place(self) -> None:
        with closing(self._open_place()) as now:
            if not os.path.sameopenfile(now, self._descriptor):
                problem = f"{self.real} was replaced by another folder during the survey"
                raise SurveyError(Failure.UNREACHABLE, problem, "the next survey lists the new one")

    def _list_folders_above(self) -> Iterator[str]:
        """Yield those on the place's own disk, because no survey enters a mount point."""
        device = os.fstat(self._descriptor).st_dev
        for folder in Path(self.real).parents:
            if folder.stat().st_dev != device:
                return
            yield str(folder)

    @contextmanager
    def _open_marked(self, folder: str) -> Iterator[int | None]:
        path = Path(self.real, folder)
        if path.is_relative_to(self._state.root.real):
            with self._open_root() as folders:
                yield folders.open_folder(_split(str(path).removeprefix(self._state.root.real)))
        else:
            with closing(os.open(path, O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)) as descriptor:
                yield descriptor

    # -- writing -----------------------------------------------------------------------------------------------------

    def _write(self, name: str, content: bytes) -> None:
        held = Path(f"/proc/self/fd/{self._descriptor}")
        with _voiding(f"{self.real}/{name}"):
            self._require_same_place()
            _remove_unfinished_files(held)
            with open_replacement_file(held / name, mode=_PUBLIC, shared_folder=True) as file:
                with suppress(OSError):  # Some file systems do not support chmod.
                    os.fchmod(file.fileno(), _PUBLIC)
                file.write(content)


def _split(path: str) -> list[bytes]:
    return [each for each in os.fsencode(path).split(b"/") if each]


def _remove_unfinished_files(folder: Path) -> None:
    """Remove what killed surveys have left. A deposed leader that is still writing then fails, as it should."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.name.startswith((f"{MARK}.", f"{RECORD}.")) and entry.name.endswith(UNFINISHED):
                with suppress(OSError):
                    Path(entry).unlink()


def _read(folder: int, name: str, bytes_max: int = -1) -> bytes | None:
    """Return a file's content, or None if it is missing. A link or a special file counts as empty."""
    status = lstat_at(folder, name.encode())
    if status is None:
        return None
    if not stat.S_ISREG(status.st_mode):
        return b""
    with os.fdopen(open_regular_file(name, os.O_RDONLY, dir_fd=folder), "rb") as file:
        return file.read(bytes_max)


def read_mark(folder: int) -> bytes | None:
    """A mark that this user may not read counts as damaged, and so as another cluster's."""
    try:
        return _read(folder, MARK, MARK_BYTES_MAX)
    except PermissionError:
        return b"" if lstat_at(folder, MARK.encode()) else None


@contextmanager
def _voiding(subject: str) -> Iterator[None]:
    """Convert the errors of the block to a `SurveyError`."""
    try:
        yield
    except RootChangedError as error:
        raise SurveyError(Failure.UNREACHABLE, str(error), "surveys go on once the root is back") from error
    except ForbiddenError as error:
        remedy = "declare the real folder as the place, in a root on its own disk"
        raise SurveyError(Failure.SETTINGS, f"{subject} cannot be used: {error}", remedy) from error
    except OSError as error:
        problem = f"{subject} cannot be used: {error.strerror or error}"
        if isinstance(error, PermissionError):
            remedy = f"let user {os.geteuid()} read it, and create and replace files in its folder"
            raise SurveyError(Failure.PERMISSION, problem, remedy) from error
        remedy = "free some space" if error.errno in NO_ROOM else "check the disk or the mount"
        raise SurveyError(Failure.UNREACHABLE, problem, remedy) from error
