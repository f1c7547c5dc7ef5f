"""Decides which files have lost their rows, and what must be searched for before such a file may go.

Only evidence deletes: a survey must have seen this very file named. A file that was never named stays, unless the user
has said that its folder has only files of rows.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.files import File, Files
from garbagetruck.survey.rules.naming import Names, find_highest_claims
from garbagetruck.survey.rules.paths import fold_path, is_distinct, strip_extension
from garbagetruck.survey.rules.spelling import list_spellings

WHOLE_PLACE = "*"
"""The entry of `unnamed` that covers every folder."""

_ID = re.compile(rb"(?=.*[0-9])[0-9A-Za-z-]+")
"""Matches a name that a row may have without its extension."""


class Evidence(NamedTuple):
    """That a survey has seen a file named. It belongs to one version of the file."""

    size: int
    version: int
    column: Column | None
    """None if the query named the file."""
    claim: int
    """The claim of the column's value, or the number of the path's bytes that the query named."""

    def is_of(self, file: File) -> bool:
        return (self.size, self.version) == (file.size, file.version)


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
        found = self.files[file]
        return Evidence(found.size, found.version, column, claim) if claim > 0 else None

    def list_files_without_name(self) -> Iterator[int]:
        """Yield the files that no column names. Some of them may be held, or named by the query."""
        highest = find_highest_claims(len(self.files), self.names.values())
        return (file for file, claim in enumerate(highest) if not claims.is_naming(claim))

    def is_needed(self, file: int, earlier: Evidence | None) -> bool:
        """Return True if a value names or holds the file. `earlier` is how it was named before."""
        if self.by_query and self.by_query[file]:
            return True
        for column, names in self.names.items():
            claim = names.claims[file] if names.claims else claims.NONE
            if claim and not (claim == claims.SHARED_NAME and _is_uploaded_name(column, earlier)):
                return True
        return False

    def _list_claims(self, file: int) -> list[tuple[Column | None, int]]:
        return [(column, names.claims[file]) for column, names in self.names.items() if names.claims]


def _is_uploaded_name(column: Column, earlier: Evidence | None) -> bool:
    """Return True if the column's table has another one for paths, so that a bare name here is only a file's title."""
    if earlier is None or earlier.column is None or earlier.claim <= claims.BY_NAME:
        return False
    return earlier.column != column and earlier.column._replace(name=column.name) == column


def may_go_unnamed(path: str, unnamed: Sequence[str]) -> bool:
    """Return True if the option `unnamed` covers this path."""
    return any(each == WHOLE_PLACE or path.startswith(f"{each.removesuffix('/')}/") for each in unnamed)


def list_needles(path: bytes, evidence: Evidence | None) -> set[bytes]:
    """Return the spellings whose occurrence in any text mentions this file."""
    name = path.rpartition(b"/")[2]
    has_distinct_name = is_distinct(fold_path(name))
    if evidence is None:  # whatever has the path has the base name, too
        stem = strip_extension(name)
        return list_spellings(stem if has_distinct_name and _ID.fullmatch(stem) else name)
    if evidence.column is None:
        named = path[: evidence.claim]
    else:  # the claim counts the segments of the folded path, to which `%2F` or a backslash may have added some
        folded = fold_path(path)[1:]
        named = claims.take_claimed_part(path if folded.count(b"/") == path.count(b"/") else folded, evidence.claim)
    if not has_distinct_name:
        return list_spellings(named)
    return list_spellings(name) if named.endswith(name) else list_spellings(name) | list_spellings(named)
