"""What a survey needs of a place."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol

from garbagetruck.survey.rules.files import File

RESERVED_PREFIX = ".garbagetruck-"
"""The prefix of the names of GarbageTruck's own files, such as locks and the trash."""
MARK = f"{RESERVED_PREFIX}owner"
RECORD = f"{RESERVED_PREFIX}survey"
"""The names of the two files that a cluster keeps at the top of a place."""


class Skipped(NamedTuple):
    """An entry that is no file which a cleanup could delete, such as a symbolic link or a mount point."""

    name: str
    why: str
    error: OSError | None = None
    """What kept the entry from being read."""


class Place(Protocol):
    """A folder, or a prefix in a bucket. It is only read, and all methods block."""

    skipped: list[Skipped]
    """What the latest listing has left out, besides GarbageTruck's own files and the markers of folders."""

    def list_files(self) -> Iterator[File]:
        """Yield every file, in any order. Raise `SurveyError` rather than end early."""

    def list_linked(self) -> set[str]:
        """Return the paths to which the links of the latest listing lead. Raise `SurveyError`.

        A folder's path stands for all that lies below it, and "" for the whole place.
        """


class Copy(NamedTuple):
    """A deleted file that its store can bring back."""

    file: File
    """With the size and the version that a listing gave it before."""
    handle: str
    """What the store's handler needs to find this copy."""


class PlaceStore(Place, Protocol):
    """A declared place, as its handler reaches it. All methods block, and raise `SurveyError`."""

    folder: str
    """The real path of a local folder. It is empty for a bucket."""

    def find_undo_problem(self) -> str:
        """Return why a deletion here could not be undone, with the remedy. Return "" if it could."""

    def list_copies(self) -> Iterator[Copy]:
        """Yield the copies in the trash, behind delete markers or in soft delete. Of one path, the newest is first."""

    def read_marks(self, below: Iterable[str] = ()) -> dict[str, bytes]:
        """Return the content of each `MARK`, by its folder, which is "" for the place itself.

        Those are the place's own, those above it that may be read, those that the latest listing has passed, and those
        in the folders `below`, which are relative to the place and end with a slash.
        """

    def write_mark(self, mark: bytes) -> None: ...

    def delete_mark(self, folder: str) -> None:
        """Delete a mark that `read_marks` has returned."""

    def read_record(self) -> bytes | None: ...

    def write_record(self, record: bytes) -> None:
        """Replace the `RECORD` whole and durably, and leave no old version of it."""

    def close(self) -> None: ...


def is_internal_file(name: str) -> bool:
    """Return True if the name is one of GarbageTruck's own files, or is inside one of its folders."""
    return f"/{RESERVED_PREFIX}" in f"/{name}"
