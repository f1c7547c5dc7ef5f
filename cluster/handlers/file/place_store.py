"""A declared place in a root of the `file` handler, as a survey reaches it, and the undo of its deletions (I19).

Everything here blocks.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from garbagetruck.base.files import PRIVATE, replace_file
from garbagetruck.cluster.handlers.file.entries import TrashError, open_root_trash
from garbagetruck.cluster.handlers.references import NotBroughtBackError
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.folder import FolderPlace, describe_file
from garbagetruck.survey.places.interface import MARK, RECORD, Copy


class FolderStore(FolderPlace):
    """Implements `PlaceStore`. `root` is a real path, and `inner` is empty or ends with a slash."""

    def __init__(self, root: str, inner: str, *, has_trash: bool) -> None:
        super().__init__(f"{root}/{inner}")
        self.folder = self.real
        self._root = root
        self._inner = inner
        self._has_trash = has_trash

    def find_undo_problem(self) -> str:
        if self._has_trash:
            return ""
        return f"the root {self._root} has no trash; give its handler a `trash`, or declare `irreversible = true`"

    def list_copies(self) -> Iterator[Copy]:
        with _reading("the trash"), open_root_trash(self._root) as trash:
            own = [each for each in trash.entries() if each.size is not None and each.path.startswith(self._inner)]
            for each in sorted(own, key=lambda each: each.age_sort_key(), reverse=True):
                with suppress(FileNotFoundError):
                    status = Path(trash.path_in_trash(each)).lstat()
                    yield Copy(describe_file(each.path.removeprefix(self._inner), status), each.name)

    def read_marks(self) -> dict[str, bytes]:
        above = ["/".join([".."] * height) for height in range(1, self._inner.count("/") + 1)]
        found = {folder: self._read(folder, MARK) for folder in ("", *above, *self.marked)}
        return {folder: mark for folder, mark in found.items() if mark is not None}

    def write_mark(self, mark: bytes) -> None:
        self._write(MARK, mark)

    def delete_mark(self, folder: str) -> None:
        with _reading(MARK):
            Path(self.real, folder, MARK).unlink(missing_ok=True)

    def read_record(self) -> bytes | None:
        return self._read("", RECORD)

    def write_record(self, record: bytes) -> None:
        self._write(RECORD, record)

    def close(self) -> None:
        """Do nothing, since nothing stays open."""

    def _read(self, folder: str, name: str) -> bytes | None:
        with _reading(name), suppress(FileNotFoundError):
            return Path(self.real, folder, name).read_bytes()
        return None

    def _write(self, name: str, content: bytes) -> None:
        with _reading(name):
            replace_file(Path(self.real, name), content, mode=PRIVATE, shared_folder=True)


@contextmanager
def _reading(what: str) -> Iterator[None]:
    try:
        yield
    except (OSError, TrashError) as error:
        remedy = "check that the nodes' user may read and write in the place"
        raise SurveyError(Failure.PERMISSION, f"{what} cannot be used: {error}", remedy) from error


def bring_back(root: str, path: str, handle: str, may_proceed: Callable[[], bool]) -> bool:
    """Restore the entry of the trash whose name is `handle`. See `HoldsPlaces`."""
    try:
        with open_root_trash(root) as trash:
            entry = trash.find_entry(handle)
            if entry is None or entry.path != path or Path(root, path).exists(follow_symlinks=False):
                return False
            if not may_proceed():
                return False
            trash.restore(entry)
    except TrashError as error:
        raise NotBroughtBackError(str(error)) from error
    return True
