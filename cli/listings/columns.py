"""Finds the columns of a table, or the keys of a JSON object, that hold the name, size and modification time."""

import datetime as dt
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

from garbagetruck.base.moments import ISO_TIME
from garbagetruck.base.reading import TextError
from garbagetruck.cli.listings.rows import Row

TITLES_SHOWN_MAX = 12
SIZE_DIGITS_MAX = 18
YEAR_MIN = 1971
"""The earliest year that is accepted. Earlier times are placeholders for "not set"."""

_NAME = re.compile(r"(file|object|blob|s3|storage|relative|full)?(path|key|name)|file|object|resource")
_LIKE_A_NAME = re.compile(r"(?!(bucket|user|owner)name).*(path|key|name|file|url|uri|location|thumbnail)s?\d*")
"""Matches the titles of other columns that might hold names, such as `thumbnail_url`."""
_SIZE = re.compile(r"(file)?size(in)?(bytes)?|bytes|bytesize|contentlength")
_MODIFIED = re.compile(r"(last|date)?modified(at|date|time)?|mtime|modtime|updated(at)?")
_EPOCH = re.compile(r"([0-9]{10}(?:\.[0-9]+)?)|([0-9]{13})")
_ISO_TIME = re.compile(ISO_TIME)


@dataclass(frozen=True, slots=True)
class Columns:
    """A table's column titles, and the indexes of its name, size and modification time columns."""

    titles: tuple[str, ...]
    """The titles of all columns, in lower case."""
    name: int
    size: int | None
    modified: int | None

    @classmethod
    def from_header(cls, header: Sequence[str], column: str | None) -> Self:
        """Find the columns in a header. Raise `TextError` unless exactly one column holds the names."""
        titles = tuple(each.strip().lower() for each in header)
        found = [index for index, title in enumerate(titles) if is_name_column(title, column)]
        if not column and found:
            found = [
                index
                for index, each in enumerate(titles)
                if index in found or _LIKE_A_NAME.fullmatch(_normalize_title(each))
            ]
        if len(found) > 1:
            problem = (
                f"has several columns that may hold the names: {format_titles([header[index] for index in found])}"
            )
            raise TextError(problem, "give each its own title" if column else "choose one with --column")
        if not found:
            wanted = repr(column) if column else "such as 'path' or 'key'"
            raise TextError(f"has no column {wanted}, only {format_titles(header)}", "choose one with --column")
        return cls(titles, found[0], _find_unique_column(titles, _SIZE), _find_unique_column(titles, _MODIFIED))

    def make_row(self, line: int, cells: Sequence[str]) -> Row:
        name = cells[self.name]
        size = None if self.size is None else parse_size(cells[self.size])
        modified_s = None if self.modified is None else parse_time(cells[self.modified])
        fields = dict(zip(self.titles, cells, strict=True))
        return Row(line, name, size, modified_s, fields, self.titles[self.name])


def is_name_column(title: str, column: str | None) -> bool:
    """Return True if the title is the one given with --column or, without that flag, a usual title such as `path`."""
    return title.strip().lower() == column.strip().lower() if column else bool(_NAME.fullmatch(_normalize_title(title)))


def format_titles(titles: Sequence[str]) -> str:
    """Format column titles for an error message, shortening a long list."""
    more = ", ..." if len(titles) > TITLES_SHOWN_MAX else ""
    return ", ".join(repr(each.strip()[:40]) for each in titles[:TITLES_SHOWN_MAX]) + more


def parse_size(text: str) -> int | None:
    """Parse a size in bytes. Return None unless it is a whole number, because the dot in 1.234 is ambiguous."""
    text = text.strip().removesuffix(".0")
    return int(text) if text.isdecimal() and len(text) <= SIZE_DIGITS_MAX else None


def parse_time(text: str) -> float | None:
    """Parse a time into a Unix timestamp. Return None if it is invalid or ambiguous, as 01/02/2026 is.

    The text may be ISO 8601 (local time if it has no zone), or seconds or milliseconds since 1970.
    """
    text = text.strip().replace(" UTC", "Z")
    if text[4:5] != "-" or not (found := _ISO_TIME.fullmatch(text)):
        epoch = _EPOCH.fullmatch(text)
        if not epoch:
            return None
        units_per_second = 1_000 if epoch[2] else 1
        return float(text) / units_per_second
    if found["week"]:
        return None
    try:
        # A date without a time means the end of that day, so that no file looks older than it is.
        end_of_day = "" if found["time"] else " 23:59:59"
        parsed = dt.datetime.fromisoformat(text + end_of_day)
        seconds = parsed.timestamp()
    except ValueError, OverflowError, OSError:
        return None
    return seconds if parsed.year >= YEAR_MIN else None


def _normalize_title(title: str) -> str:
    return re.sub(r"[ _()-]", "", title.strip().lower())


def _find_unique_column(titles: Sequence[str], form: re.Pattern[str]) -> int | None:
    """Return the index of the title that matches the pattern, or None unless exactly one matches."""
    found = [index for index, title in enumerate(titles) if form.fullmatch(_normalize_title(title))]
    return found[0] if len(found) == 1 else None
