"""Sorts the files of a first look into the classes of a scan's report. It does no I/O, and keeps no object for a file.

Invariant: a file's class only ever moves towards the start of `FileClass`, where the protected classes are.
"""

from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import NamedTuple, Self

from garbagetruck.cli.scan.inventory import parent_folders
from garbagetruck.survey.first_look import FirstLook
from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.evidence import is_server_file
from garbagetruck.survey.suggestions.derived import find_derived
from garbagetruck.survey.suggestions.records import NO_FILE


class FileClass(IntEnum):
    """The classes of the report. A file gets the first one that fits."""

    LEFT_OUT = 0
    """The file has gone since it was listed, or no cleanup can name it."""
    TRACKED = 1
    KEPT = 2
    REFERENCED = 3
    DERIVED = 4
    MENTIONED = 5
    YOUNG = 6
    UNEXPLAINED = 7


class Source(NamedTuple):
    """What names or mentions a file."""

    label: str
    """A column, a table, or a phrase such as "a symbolic link"."""
    database: str = ""
    """The database's title, if the source is in one."""


SERVER_FILE = Source("(a web server or a tool)")
ABSENT_ORIGINAL = Source("(its absent original)")


class Findings:
    """The class of each file, by its number in the listing."""

    def __init__(self, look: FirstLook, name_start: str, young_after_s: float) -> None:
        self.look = look
        self.young_after_s = young_after_s
        self.name_start = name_start
        """What a file's name in the report has before its path in the place, which is a bucket's prefix."""
        self.classes = bytearray()
        self._other_sources: list[Source | None] = [None] * len(look.files)
        self._columns = [(Source(each.label, each.database), names.claims) for each, names in look.columns.items()]
        self._needed: set[int] | None = None
        """The files that more than the databases needed when derived files were last looked for."""
        self._tables: dict[Column, Source] = {}

    def classify(self, spared: Mapping[str, Source]) -> Self:
        """Give each file its class. `spared` has the files and folders that count as mentioned, by their paths."""
        look = self.look
        for file, changed_s in enumerate(look.files.changed_s):
            if look.is_named(file):
                self.classes.append(FileClass.REFERENCED)
            elif look.mentions[file]:
                self.classes.append(FileClass.MENTIONED)
            else:
                self.classes.append(FileClass.YOUNG if changed_s > self.young_after_s else FileClass.UNEXPLAINED)
                if source := _find_other_source(look.files.get_path(file), spared):
                    self.protect(file, FileClass.MENTIONED, source)
        self.protect_derived()
        return self

    def protect_derived(self) -> None:
        """Protect the files that may be derived from one that stays for any reason but its age."""
        needed = self.list_needed_elsewhere().union(*map(self.list_files, (FileClass.TRACKED, FileClass.KEPT)))
        if needed != self._needed:
            self._needed = needed
            derived = find_derived(self.look, needed=needed)
            for file, original in enumerate(derived.originals):
                if original != NO_FILE:
                    self.protect(file, FileClass.DERIVED)
            for file in derived.from_absent:
                self.protect(file, FileClass.MENTIONED, ABSENT_ORIGINAL)

    def list_needed_elsewhere(self) -> set[int]:
        """Return the files that a link, a list or the like needs."""
        return {file for file, source in enumerate(self._other_sources) if source and source != SERVER_FILE}

    def protect(self, file: int, kind: FileClass, source: Source | None = None) -> None:
        """Move a file to this class for a reason outside the databases, unless its class protects it as well."""
        if kind < self.classes[file]:
            self.classes[file] = kind
            self._other_sources[file] = source

    def get_name(self, file: int) -> str:
        return self.name_start + self.look.files.get_path(file)

    def list_files(self, kind: FileClass) -> Iterator[int]:
        return (file for file, each in enumerate(self.classes) if each == kind)

    def list_sources(self, file: int) -> list[Source]:
        """Return the columns that name a referenced file, or the table that mentions a mentioned one."""
        if source := self._other_sources[file]:
            return [source]
        if self.classes[file] == FileClass.REFERENCED:
            return [source for source, its_claims in self._columns if claims.is_naming(its_claims[file])]
        if self.classes[file] == FileClass.MENTIONED and (column := self.look.mentions[file]):
            if column not in self._tables:
                self._tables[column] = Source(column.table_label, column.database)
            return [self._tables[column]]
        return []

    def locate_mention(self, file: int) -> str:
        """Return the column that mentions a mentioned file, or whatever else does."""
        place = self._other_sources[file] or self.look.mentions[file]
        assert place is not None
        return place.label


def _find_other_source(path: str, spared: Mapping[str, Source]) -> Source | None:
    if is_server_file(path):
        return SERVER_FILE
    return next((spared[each] for each in (path, *parent_folders(path)) if each in spared), None) if spared else None
