"""What is suggested for a declaration.

A first look has no evidence, so a file that is there today can only go by `unnamed`. Every amount that is *freed* is
therefore a part of what the suggested `unnamed` frees, with all other suggestions in force. It has no young file.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

from garbagetruck.survey.rules.files import Files

NO_FILE = -1


class Amount(NamedTuple):
    """A number of files, and their bytes."""

    files: int = 0
    size: int = 0

    @classmethod
    def add_up(cls, files: Files, numbers: Iterable[int]) -> Self:
        count = size = 0
        for number in numbers:
            count += 1
            size += files.sizes[number]
        return cls(count, size)


@dataclass(frozen=True, slots=True, kw_only=True)
class Query:
    """SQL that names derived files. It has been run."""

    sql: str
    keeps: Amount
    """The files that it names or holds, and that no column names."""
    example: tuple[str, str]
    """The paths of a derived file and of its original."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ignore:
    """The logs, caches and indexes of one database that mention files, and so would spare them."""

    patterns: Sequence[str]
    """Each covers exactly one table."""
    spares: Amount
    """The files that stay only because of these tables."""
    frees: Amount


class Strangers(NamedTuple):
    """Files with like names, all of which would go."""

    files: int
    example: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Unnamed:
    """The folders that seem to have only files of rows."""

    folders: Sequence[str]
    """As the option takes them."""
    frees: Amount
    frees_without_ignore: Amount
    needs_query: Amount
    """The derived files in use that would go if the user took this suggestion without the queries."""
    samples: Sequence[str]
    """The paths of some files that would go."""
    strangers: Sequence[Strangers]


@dataclass(frozen=True, slots=True, kw_only=True)
class Suggestions:
    """All suggestions for one place. The mappings are by the title of a database."""

    queries: Mapping[str, Query]
    ignores: Mapping[str, Ignore]
    unnamed: Unnamed | None
    originals: Sequence[int]
    """For each file, the named or mentioned file from which it may be derived, or `NO_FILE`.

    It is `NO_FILE` for a file that a column names. A file that is mentioned can have an original, too.
    """

    def is_derived(self, file: int) -> bool:
        """Return True if the file may be a thumbnail, or the like, of a file that is named or mentioned."""
        return self.originals[file] != NO_FILE
