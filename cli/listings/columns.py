"""Which columns of a table, or keys of an object, hold the name, the size and the time."""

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
"""Earlier times stand for "not set"."""

_NAME = re.compile(r"(file|object|blob|s3|storage|relative|full)?(path|key|name)|file|object|resource")
_LIKE_A_NAME = re.compile(r"(?!(bucket|user|owner)name).*(path|key|name|file|url|uri|location|thumbnail)s?\d*")
"""Such a column may hold names, too."""
_SIZE = re.compile(r"(file)?size(in)?(bytes)?|bytes|bytesize|contentlength")
_MODIFIED = re.compile(r"(last|date)?modified(at|date|time)?|mtime|modtime|updated(at)?")
_EPOCH = re.compile(r"([0-9]{10}(?:\.[0-9]+)?)|([0-9]{13})")
_ISO_TIME = re.compile(ISO_TIME)


@dataclass(frozen=True, slots=True)
class Columns:
    titles: tuple[str, ...]
    """In lower case."""
    name: int
    size: int | None
    modified: int | None

    @classmethod
    def of(cls, header: Sequence[str], column: str | None) -> Self:
        """Raises `TextError` unless exactly one column holds the names."""
        titles = tuple(each.strip().lower() for each in header)
        found = [at for at, title in enumerate(titles) if holds_names(title, column)]
        if not column and found:
            found = [at for at, each in enumerate(titles) if at in found or _LIKE_A_NAME.fullmatch(_bare(each))]
        if len(found) > 1:
            problem = f"has several columns that may hold the names: {shown([header[at] for at in found])}"
            raise TextError(problem, "give each its own title" if column else "choose one with --column")
        if not found:
            wanted = repr(column) if column else "such as 'path' or 'key'"
            raise TextError(f"has no column {wanted}, only {shown(header)}", "choose one with --column")
        return cls(titles, found[0], _only(titles, _SIZE), _only(titles, _MODIFIED))

    def row(self, line: int, cells: Sequence[str]) -> Row:
        return Row(
            line,
            cells[self.name],
            None if self.size is None else size_of(cells[self.size]),
            None if self.modified is None else time_of(cells[self.modified]),
            dict(zip(self.titles, cells, strict=True)),
            self.titles[self.name],
        )


def holds_names(title: str, column: str | None) -> bool:
    """Whether this is the column that --column names or, without that flag, one with a usual title."""
    return title.strip().lower() == column.strip().lower() if column else bool(_NAME.fullmatch(_bare(title)))


def shown(titles: Sequence[str]) -> str:
    more = ", ..." if len(titles) > TITLES_SHOWN_MAX else ""
    return ", ".join(repr(each.strip()[:40]) for each in titles[:TITLES_SHOWN_MAX]) + more


def size_of(text: str) -> int | None:
    """Only plain digits count: 1.234 has two meanings."""
    text = text.strip().removesuffix(".0")
    return int(text) if text.isdecimal() and len(text) <= SIZE_DIGITS_MAX else None


def time_of(text: str) -> float | None:
    """Read ISO 8601, in local time if it has no zone, or seconds or milliseconds since 1970. 01/02/2026 is unknown."""
    text = text.strip().replace(" UTC", "Z")
    if text[4:5] != "-" or not (found := _ISO_TIME.fullmatch(text)):
        epoch = _EPOCH.fullmatch(text)
        return float(text) / (1_000 if epoch[2] else 1) if epoch else None
    if found["week"]:
        return None
    try:
        whole_day = "" if found["time"] else " 23:59:59"  # nothing may seem older than it is
        read = dt.datetime.fromisoformat(text + whole_day)
        seconds = read.timestamp()
    except (ValueError, OverflowError, OSError):
        return None
    return seconds if read.year >= YEAR_MIN else None


def _bare(title: str) -> str:
    return re.sub(r"[ _()-]", "", title.strip().lower())


def _only(titles: Sequence[str], form: re.Pattern[str]) -> int | None:
    found = [at for at, title in enumerate(titles) if form.fullmatch(_bare(title))]
    return found[0] if len(found) == 1 else None
