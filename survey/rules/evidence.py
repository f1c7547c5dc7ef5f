"""Decides which files have lost their rows.

Only evidence deletes: a survey must have seen this very file named. A file that was never named stays, unless the user
has said that its folder has only files of rows.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.naming import Names, find_highest_claims, list_folders_of

WHOLE_PLACE = "*"
"""The entry of `unnamed` that covers every folder."""

_SERVER_FILE = re.compile(r"/(?:\.|(?:index\.(?:php|html?)|web\.config|robots\.txt)\Z)", re.IGNORECASE)


class Evidence(NamedTuple):
    """How a survey has seen a file named."""

    column: Column | None
    """None if the query named the file."""
    claim: int
    """The claim of the column's value, or the number of the path's bytes that the query named."""


@dataclass(frozen=True, slots=True)
class Sighting:
    """What the declared columns and the query say of each file now."""

    files: Files
    names: Mapping[Column, Names]
    by_query: Sequence[int] = ()
    """The result of `match_query`, if there is a query."""

    def find_evidence(self, file: int) -> Evidence | None:
        """Return the most exact way in which the file is named, or None if it is not named."""
        column, claim = max(self._list_claims(file), key=lambda each: each[1], default=(None, claims.NONE))
        if not claims.is_naming(claim):
            column, claim = None, self.by_query[file] if self.by_query else 0
        return Evidence(column, claim) if claim > 0 else None

    def list_files_without_name(self) -> Iterator[int]:
        """Yield the files that no column names. Some of them may be held, or named by the query."""
        highest = find_highest_claims(len(self.files), self.names.values())
        return (file for file, claim in enumerate(highest) if claim <= claims.HELD)

    def is_needed(self, file: int, earlier: Evidence | None) -> bool:
        """Return True if a value names or holds the file. `earlier` is how it was named before."""
        if self.by_query and self.by_query[file]:
            return True
        for column, names in self.names.items():
            claim = names.claims[file] if names.claims else claims.NONE
            if claim and not (claim == claims.SHARED_NAME and _is_uploaded_name(column, earlier)):
                return True
        return self.find_column_of_folder(file) is not None

    def find_column_of_folder(self, file: int) -> Column | None:
        """Return a column in which a value is the path of a folder above the file."""
        for column, names in self.names.items():
            if names.folders and not names.folders.isdisjoint(list_folders_of(self.files, file)):
                return column
        return None

    def _list_claims(self, file: int) -> list[tuple[Column | None, int]]:
        return [(column, names.claims[file]) for column, names in self.names.items() if names.claims]


def _is_uploaded_name(column: Column, earlier: Evidence | None) -> bool:
    """Return True if the column's table has another one for paths, so that a bare name here is only a file's title."""
    if earlier is None or earlier.column is None or earlier.claim <= claims.BY_NAME:
        return False
    return earlier.column != column and earlier.column._replace(name=column.name) == column


def may_go_unnamed(path: str, unnamed: Sequence[str]) -> bool:
    """Return True if the option `unnamed` covers this path."""
    is_covered = WHOLE_PLACE in unnamed or any(path.startswith(f"{each.removesuffix('/')}/") for each in unnamed)
    return is_covered and not is_server_file(path)


def is_server_file(path: str) -> bool:
    """Return True for a file that a web server or a tool reads, such as `.htaccess`, and that no row would name."""
    return bool(_SERVER_FILE.search(f"/{path}"))
