"""The places of a test cluster, as its surveys reach them.

Invariant: a test cluster writes no mark and no record into a place. So it leaves nothing that could block the next
test or a real cluster, and every mark that it finds is that of a real cluster.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from stat import S_ISREG
from typing import override

from garbagetruck.base.files import path_is_file, path_is_link
from garbagetruck.cluster.handlers.interface import NOT_OBSERVED
from garbagetruck.cluster.handlers.observations import Observation
from garbagetruck.survey.places.folder import describe_file
from garbagetruck.survey.places.interface import MARK, Copy, PlaceStore, Skipped, is_internal_file
from garbagetruck.survey.rules.files import File


class Records:
    """The records of a test cluster's places, by target."""

    def __init__(self) -> None:
        self.stored: dict[str, bytes] = {}


class EmptyStore:
    """A `PlaceStore` that has nothing, and forgets what is written to it."""

    def __init__(self) -> None:
        self.folder = ""
        self.skipped: list[Skipped] = []

    def list_files(self) -> Iterator[File]:
        return iter(())

    def list_linked(self) -> set[str]:
        return set()

    def find_undo_problem(self) -> str:
        return ""

    def list_copies(self) -> Iterator[Copy]:
        return iter(())

    def read_marks(self, below: Iterable[str] = ()) -> dict[str, bytes]:
        del below
        return {}

    def write_mark(self, mark: bytes) -> None:
        pass

    def delete_mark(self, folder: str) -> None:
        pass

    def read_record(self) -> bytes | None:
        return None

    def write_record(self, record: bytes) -> None:
        pass

    def close(self) -> None:
        pass


class UnmarkedStore(EmptyStore):
    """A view of another store that only reads it, and keeps the record in memory."""

    def __init__(self, store: PlaceStore, records: Records, target: str) -> None:
        self.folder = store.folder
        self.skipped = []
        self._store = store
        self._records = records
        self._target = target

    @override
    def list_files(self) -> Iterator[File]:
        yield from self._store.list_files()
        self.skipped = self._store.skipped

    @override
    def list_linked(self) -> set[str]:
        return self._store.list_linked()

    @override
    def find_undo_problem(self) -> str:
        return self._store.find_undo_problem()

    @override
    def list_copies(self) -> Iterator[Copy]:
        return self._store.list_copies()

    @override
    def read_marks(self, below: Iterable[str] = ()) -> dict[str, bytes]:
        return self._store.read_marks(below)

    @override
    def read_record(self) -> bytes | None:
        return self._records.stored.get(self._target)

    @override
    def write_record(self, record: bytes) -> None:
        self._records.stored[self._target] = record

    @override
    def close(self) -> None:
        self._store.close()


class PlainFolder(EmptyStore):
    """A folder that is listed with ordinary Python calls, on any system. It is empty until the test creates it.

    `copies` says where each deleted file is now.
    """

    def __init__(self, path: Path, copies: Mapping[Path, Path]) -> None:
        super().__init__()
        self.folder = str(path)
        self._path = path
        self._copies = dict(copies)

    @override
    def list_files(self) -> Iterator[File]:
        for path in self._path.rglob("*"):
            name = self._name(path)
            with suppress(FileNotFoundError):
                status = path.lstat()
                if S_ISREG(status.st_mode) and not is_internal_file(name):
                    yield describe_file(name, status)

    @override
    def list_linked(self) -> set[str]:
        ends = (Path(os.path.realpath(each)) for each in self._path.rglob("*") if path_is_link(each))
        return {self._name(each) for each in ends if self._path in each.parents}

    @override
    def list_copies(self) -> Iterator[Copy]:
        for path, copy in self._copies.items():
            if self._path in path.parents:
                yield Copy(describe_file(self._name(path), copy.stat()), str(path))

    @override
    def read_marks(self, below: Iterable[str] = ()) -> dict[str, bytes]:
        marks = (*self._path.rglob(MARK), *(each / MARK for each in self._path.parents))
        return {str(each.parent): each.read_bytes() for each in marks if path_is_file(each)}

    def _name(self, path: Path) -> str:
        return path.relative_to(self._path).as_posix()


def observe_file(path: Path) -> str | None:
    """Return the observation of a regular file, with what a survey sees of it. Return None for anything else."""
    with suppress(OSError, ValueError):
        status = path.lstat()
        if S_ISREG(status.st_mode):
            file = describe_file("", status)
            return Observation(NOT_OBSERVED, sighted=(file.size, file.version)).to_text()
    return None
