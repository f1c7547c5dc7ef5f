"""What a survey needs of a place."""

from collections.abc import Iterator
from typing import NamedTuple, Protocol

from garbagetruck.survey.rules.files import File

RESERVED_PREFIX = ".garbagetruck-"
"""The prefix of the names of GarbageTruck's own files, such as locks and the trash."""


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


def is_internal_file(name: str) -> bool:
    """Return True if the name is one of GarbageTruck's own files, or is inside one of its folders."""
    return f"/{RESERVED_PREFIX}" in f"/{name}"
