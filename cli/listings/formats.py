"""Detects the format of a listing, and passes the listing to the reader for that format."""

import re
from collections.abc import Iterator
from enum import StrEnum
from itertools import chain
from pathlib import Path
from typing import IO, assert_never

from garbagetruck.base.files import path_is_file
from garbagetruck.base.reading import TextError, build_nul_error
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.listings.text import Text, build_utf16_or_nul_list_error, split_chunks
lazy from garbagetruck.cli.listings import documents, s3, tables  # `scan` needs `Format` without the client


class Format(StrEnum):
    LINES = "lines"
    NUL = "nul"
    CSV = "csv"
    PSQL = "psql"
    JSON = "json"
    S3_LS = "s3-ls"
    S3_INVENTORY = "s3-inventory"


_ONE_A_LINE = "write one name a line"
_UNSUPPORTED_FORMATS = (
    (r"PK\x03\x04|\udcd0\udccf\x11", "is a spreadsheet or an archive", "save it as CSV, or unpack it"),
    (r"PAR1[\0-\x1f]|ORC[\0-\x08\n\x11].*[\0-\x08]", "is Parquet or ORC", "export it as CSV"),
    (r"BZh\d1AY|\udcfd7zXZ|\(\udcb5/\udcfd", "is compressed, but not with gzip", "unpack it"),
    (r"\0{8}|SQLite format", "is not text", "check that it is the right file"),
    (r"\s*<[?!a-zA-Z].*>", "is XML or HTML", _ONE_A_LINE),
    (r"(total \S+\s+)?[-dl]([-r][-w][-xsStT]){3}\S? ", "is the output of `ls -l`", "use `find . -type f`"),
    (r"(---\r?\n)?(\w+:\r?\n *)?- \S.*\r?\n *(- |\w+: )", "is YAML or a list with dashes", _ONE_A_LINE),
    (r"(.*\n){0,2}(-\[ RECORD |[+|][ :]?--|.{0,2}───)", "is a table with drawn borders", "export it as CSV"),
    (r"RESOURCE  +[A-Z]", "is the table output of `resource list`", "print it with `-o name`"),
)
"""Patterns that match the start of unsupported formats, each with the problem and the remedy to report."""
_DETECTION_CHARACTERS_MAX = 2_000
_CONTROL = re.compile(r"[\x01-\x08\x0e-\x1a]")
_CONTROLS_MAX = 7
_MANGLED_NAMES = (
    (r"\s.*|.*\s", "begins or ends with a space", "remove the spaces (psql adds none with -At)"),
    (r"""".*"|'.*'""", "is in quotes", "add --format json, or --format csv --column 1, to drop double quotes"),
    (r"\\N|.*\\[\\nrt0-3].*", "has a backslash escape", "write it without escapes (COPY needs the option csv)"),
    (r'\d([.,]\d+)?E\+\d+|=".*"', "was changed by a spreadsheet", "export it again, with that column as text"),
    (
        r".*[\r\ufffd].*",
        "contains a carriage return, or the character U+FFFD that a wrong encoding leaves behind",
        "export it again as UTF-8",
    ),
    (
        r'[\[{]+\s*".*|```.*|[\d-]{10} [\d:]{8}  +\d+ .*',
        "looks like part of another format",
        "remove everything from the input except the list of names itself",
    ),
    (
        r".*:",
        "looks like a folder's heading from `ls -R`, which lists files without their folders",
        "use `find FOLDER -type f`",
    ),
    (r"\(\d+ rows?\)", "is psql's count of rows", "use `psql -At`, or add --column with the first line's title"),
)
"""Patterns for names that were probably mangled when they were exported, each with the problem and remedy to report."""
_ANY_MANGLED_NAME = re.compile("|".join(form for form, _, _ in _MANGLED_NAMES), re.DOTALL)
_PLAIN = re.compile(r"[\w./-]*")


def open_rows(
    file: IO[bytes],
    format: Format | None = None,  # noqa: A002  # the flag's name
    column: str | None = None,
) -> tuple[Format, Iterator[Row]]:
    """Return a listing's format, detecting it if necessary, and an iterator over the rows that have a name.

    The iterator uses bounded memory. It may raise `OSError` or `TextError` after some rows, so do not act on any row
    before the last is read.
    """
    text = Text.from_file(file)
    found = Format(format) if format else _detect_format(text, column)
    if found is Format.NUL:
        _reject_utf16(text, is_format_given=bool(format))
    if column and found not in {Format.CSV, Format.PSQL, Format.JSON} and column.lower() != "key":
        raise TextError(f"has the format {found}, which has no column {column!r}", "leave --column out")
    rows = _read_rows_in_format(text, found, column, file)
    if not format and found in {Format.LINES, Format.CSV}:
        rows = _reject_mangled_names(rows, found)
    return found, rows


def _detect_format(text: Text, column: str | None) -> Format:
    for form, problem, remedy in _UNSUPPORTED_FORMATS:
        if re.match(form, text.start[:_DETECTION_CHARACTERS_MAX]):
            raise TextError(problem, f"{remedy}; or name its format with --format if this is a mistake")
    if "\0" in text.start:
        return Format.NUL
    if documents.JSON_START.match(text.start):
        return Format.JSON
    if s3.LS_START.match(text.start.lstrip("\r\n")):
        return Format.S3_LS
    head = text.first_lines()
    if tables.is_psql_table(head):
        return Format.PSQL
    if tables.find_header(head, column):
        return Format.CSV
    if s3.is_inventory(text):
        return Format.S3_INVENTORY
    if column or tables.find_common_delimiters(head):
        return Format.CSV
    return Format.LINES


def _reject_utf16(text: Text, *, is_format_given: bool) -> None:
    """Raise `TextError` if what seems to be a list of NUL-terminated names may be UTF-16 without a byte order mark.

    In UTF-16, each Latin letter and each line end has a NUL beside it, and the letters of many other alphabets have a
    control character. A true list can show one of these signs too, so --format overrules a single one.
    """
    names = [each for each in text.start.split("\0") if each]
    signs = [
        sum(len(each) == 1 for each in names) * 2 > len(names),
        any(each != each.strip("\r\n") for each in names[:-1]),
        len(_CONTROL.findall(text.start, 0, _DETECTION_CHARACTERS_MAX)) > _CONTROLS_MAX,
    ]
    if signs.count(True) > 1:
        raise build_nul_error()
    if any(signs) and not is_format_given:
        raise build_utf16_or_nul_list_error()


def _read_rows_in_format(text: Text, found: Format, column: str | None, file: IO[bytes]) -> Iterator[Row]:
    match found:
        case Format.LINES:
            names = (each.removesuffix("\r") for each in text.lines())
            return (Row(line, name) for line, name in enumerate(names, 1) if name.strip())
        case Format.NUL:
            return _read_nul_separated(text)
        case Format.CSV:
            return tables.read_csv(text, column)
        case Format.PSQL:
            return tables.read_psql(text, column)
        case Format.JSON:
            name = getattr(file, "name", None)
            path = Path(name) if isinstance(name, str) and path_is_file(Path(name)) else None
            return documents.read_json(text, column, path)
        case Format.S3_LS:
            return s3.read_ls_output(text)
        case Format.S3_INVENTORY:
            return s3.read_inventory(text)
        case _:
            assert_never(found)


def _read_nul_separated(text: Text) -> Iterator[Row]:
    """Yield the rows of a listing whose names end with NUL, as from `find -print0`.

    A newline after the last NUL is ignored. A newline after other text is an error, because it shows that the file
    mixes lines and NULs.
    """
    line = 0
    name = ""
    for line, following in enumerate(split_chunks(chain(text.pieces, ["."]), "\0")):
        if name:
            yield Row(line, name)
        name = following
    name = name[:-1]  # this removes the dot, which was appended so that there always is a last part
    if name.endswith("\n") and name.strip():
        raise TextError("ends with a line end instead of NUL", "end each name with NUL, or each with a line end")
    if name.strip():
        yield Row(line + 1, name)


def _reject_mangled_names(rows: Iterator[Row], found: Format) -> Iterator[Row]:
    """Pass the rows through, but raise `TextError` at a name that looks mangled by the export."""
    first_row = None
    for row in rows:
        first_row = first_row or row
        if not _PLAIN.fullmatch(row.name) and _ANY_MANGLED_NAME.fullmatch(row.name):
            _, problem, remedy = next(each for each in _MANGLED_NAMES if re.fullmatch(each[0], row.name, re.DOTALL))
            text = f"has {row.name[:80]!r} in line {row.line}, which {problem}"
            # A comment in the first line also hides the listing's format.
            if commented := next(filter(Row.find_comment, (row, first_row)), None):
                text = f"has {commented.find_comment()[:80]!r} in line {commented.line}, which looks like a comment"
                remedy = "remove the comments, because a listing has none"
            raise TextError(
                text,
                f"{remedy}; or add --format {found} if that is the exact name",
            )
        yield row
