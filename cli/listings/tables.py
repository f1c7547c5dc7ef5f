"""Reads CSV with any usual delimiter, and the tables that psql prints."""

import csv
import re
from collections.abc import Iterator, Sequence
from itertools import islice, pairwise
from typing import NamedTuple

from garbagetruck.base.plurals import counted
from garbagetruck.base.reading import TextError
from garbagetruck.cli.listings.columns import Columns, holds_names, shown
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.listings.text import LINE_BYTES_MAX, Text
from garbagetruck.cli.output.render import note

DELIMITERS = ",;\t|"
TITLE_LINES_MAX = 20
"""So many lines may stand before a header."""
USE_CSV = "write it with `psql --csv`"

_ONE_COLUMN = "\0"
"""A delimiter that no text has."""
_VALUE = re.compile(r"\s*\d+\s*$|.*\w(\.\w{2,4}\s*$|/\w)")
"""A number or a path is no column's title."""
_RULE = re.compile(r"-{3,}(\+-{3,})*")
_FOOTER = re.compile(r"\((\d{1,18}) [^\W\d]+\)")
"""psql's count of rows, in any language."""
_COUNT = re.compile(r"\((\d{1,18}) rows?\)")
_AFTER_TABLE = re.compile(r"\s*|Time: .*|COMMIT|ROLLBACK")


class Layout(NamedTuple):
    delimiter: str
    header_at: int | None
    """How many lines stand before the header. None: there is no header."""
    has_spaces: bool = False
    """A space follows each delimiter."""


def find_header(head: Sequence[str], column: str | None) -> Layout | None:
    """Lines before the header are skipped, so they must not look like its rows."""
    for at, line in enumerate(head[: TITLE_LINES_MAX + 1]):
        for delimiter in [each for each in DELIMITERS if each in line] + [_ONE_COLUMN]:
            cells = _cells(line, delimiter)
            titles = [each for each in cells if not holds_names(each, column)]
            if len(titles) == len(cells) or (not column and any(map(_VALUE.match, titles))):
                continue
            widest = max((_filled(_cells(each, delimiter)) for each in head[:at]), default=0)
            is_apart = (column or titles) and at and not _filled(_cells(head[at - 1], delimiter))
            if not widest or (any(head[at + 1 :]) and (widest < _filled(cells) or is_apart)):
                return Layout(delimiter, at, line.count(f"{delimiter} ") == line.count(delimiter) > 0)
    return None


def common_delimiters(head: Sequence[str]) -> list[str]:
    """Those that split most of the lines."""
    lines = [each for each in head if each]
    return [each for each in DELIMITERS if sum(len(_cells(line, each)) > 1 for line in lines) * 2 > len(lines)]


def read_csv(text: Text, column: str | None) -> Iterator[Row]:
    head = text.head()
    if not any(head):
        if any(each.strip() for each in text.lines()):
            raise TextError("begins with many empty lines", "remove them")
        return
    layout = _layout(head, column)
    found = records(text, layout)
    if layout.header_at is None:
        width = len(_cells(next(filter(None, head)), layout.delimiter))
        header = [str(at + 1) for at in range(width)]
    else:
        _, header = next(found)
        if any(head[: layout.header_at]) or (len(header) == 1 and not column):
            note(f"Note: line {layout.header_at + 1} is read as the header, and the names begin after it")
    columns = Columns.of(header, column)
    for line, cells in _body(found, header, has_header=layout.header_at is not None):
        if cells[columns.name]:
            yield columns.row(line, cells)


def records(text: Text, layout: Layout) -> Iterator[tuple[int, list[str]]]:
    """Each record from the header on, with the number of its first line."""
    csv.field_size_limit(LINE_BYTES_MAX)
    skipped = layout.header_at or 0
    lines = _csv_lines(islice(text.lines(), skipped, None), layout.delimiter)
    reader = csv.reader(lines, delimiter=layout.delimiter, skipinitialspace=layout.has_spaces, strict=True)
    line = skipped + 1
    try:
        for cells in reader:
            if reader.line_num + skipped > line and _are_rows(cells, layout.delimiter):
                problem = f"has a quote in line {line} that may belong to its value, and would hide the next rows"
                raise TextError(problem, f"separate the columns with commas, or {USE_CSV}")
            yield line, cells
            line = skipped + reader.line_num + 1
    except csv.Error as error:
        why = str(error).partition(" - ")[0].replace(f"'{_ONE_COLUMN}'", "line end")
        raise TextError(f"is not CSV in line {line} ({why})", "check the quotes there") from None


def _are_rows(cells: Sequence[str], delimiter: str) -> bool:
    """Whether each line of a record is a whole row. Who writes tabs or bars mostly quotes nothing."""
    lines = delimiter.join(cells).split("\n")
    return delimiter in "\t|" and all(each.count(delimiter) == len(cells) - 1 > 0 for each in lines)


def _csv_lines(lines: Iterator[str], delimiter: str) -> Iterator[str]:
    """`psql -A` quotes nothing, so its quotes belong to the values. Only its last line tells it from CSV."""
    has_quotes = False
    opening = f'{delimiter}"'
    for line in lines:
        has_quotes = has_quotes or line.startswith('"') or opening in line
        if has_quotes and line.startswith("(") and _COUNT.fullmatch(line.rstrip()):
            raise TextError("has quotes that may belong to its values, and psql's count of rows", USE_CSV)
        yield f"{line}\n"


def is_psql(head: Sequence[str]) -> bool:
    return any(above.startswith(" ") and _RULE.fullmatch(line) for above, line in pairwise(head[:TITLE_LINES_MAX]))


def read_psql(text: Text, column: str | None) -> Iterator[Row]:
    """Read aligned tables. Before the first, psql may have printed anything, such as `SET`."""
    if not is_psql(text.head()):
        raise TextError("has no header with a line of dashes below it", USE_CSV)
    lines = enumerate((each.removesuffix("\r") for each in text.lines()), 1)
    above = ""
    is_first = True
    for number, line in lines:
        if above and _RULE.fullmatch(line):
            yield from _aligned_rows(lines, Columns.of(above.split("|"), column), line)
            above = ""
            is_first = False
        elif above and not is_first:
            raise _goes_on(number - 1)
        else:
            above = "" if _AFTER_TABLE.fullmatch(line) else line
    if above:
        raise TextError("has other text after its table", "remove that text")


def _aligned_rows(lines: Iterator[tuple[int, str]], columns: Columns, rule: str) -> Iterator[Row]:
    width = len(columns.titles)
    bars = [at for at, each in enumerate(rule) if each == "+"]
    for count, (number, line) in enumerate(lines):
        if footer := _FOOTER.fullmatch(line):
            _check_count(footer, count)
            return
        cells = line.split("|") if width > 1 else [line]
        if len(cells) > width and line.isascii() and all(line[at : at + 1] == "|" for at in bars):
            cells = [line[start + 1 : end] for start, end in pairwise([-1, *bars, len(line)])]
        if len(cells) != width:
            raise TextError(f"has {counted(len(cells), 'column')} in line {number}, not {width}", USE_CSV)
        name = cells[columns.name]
        is_padded = columns.name < width - 1 or len(line) >= len(rule)  # psql pads all but the last column
        has_spaces = (name.startswith("  ") and not name.strip().isdecimal()) or (name[-1:] == " " and not is_padded)
        if name.strip() and (has_spaces or "  " in name.strip() or "\\" in name):  # a tab is shown as spaces
            raise TextError(f"has a name with spaces, an escape or a line break in line {number}", USE_CSV)
        if name.strip(" "):
            yield columns.row(number, [each.strip(" ") for each in cells])
    raise TextError("does not end with psql's count of rows, so it may be cut off", USE_CSV)


def _layout(head: Sequence[str], column: str | None) -> Layout:
    if not (column and column.isdecimal()) and (layout := find_header(head, column)):
        return layout
    delimiters = common_delimiters(head)
    lines = [each for each in head if each]
    if len(delimiters) > 1:
        delimiters = [each for each in delimiters if len({len(_cells(line, each)) for line in lines}) == 1]
        if len(delimiters) != 1:
            raise TextError("has no header, and its delimiter is not clear", "add a header line, such as id,path")
    delimiter = delimiters[0] if delimiters else _ONE_COLUMN
    first = _cells(lines[0], delimiter)
    if column and column.isdecimal():
        if 0 < int(column) <= len(first) and holds_names(first[int(column) - 1], None):
            raise TextError("seems to have a header", f"write --column {first[int(column) - 1].strip()!r}")
        return Layout(delimiter, None)
    if not column and len(first) == 1:
        raise TextError(f"begins with {shown(first)}", "add --column with that title, or --column 1 if it is a name")
    wanted = repr(column) if column else "such as 'path' or 'key'"
    raise TextError(
        f"has no header with a column {wanted}, and begins with {shown(first)}",
        "add --column with the title or number of the names' column; "
        "or --format lines if each line is one name, or --format s3-inventory if it is one",
    )


def _body(
    found: Iterator[tuple[int, list[str]]], header: list[str], *, has_header: bool
) -> Iterator[tuple[int, list[str]]]:
    """The records that have the header's width. Files that were joined repeat the header, and psql adds a count."""
    width = len(header)
    titles = sorted(header)
    count = 0
    has_ended = False
    for line, cells in found:
        if has_header and cells == header and (width > 1 or has_ended):
            count = 0
            has_ended = False
            continue
        if not any(cells) or (len(cells) < width and not "".join(cells).strip()):
            count += 1
            continue
        if has_ended:
            raise _goes_on(line)
        if len(cells) == 1 and (footer := _COUNT.fullmatch(cells[0])):
            _check_count(footer, count)
            has_ended = True
            continue
        if len(cells) != width and (len(cells) < width or any(cells[width:])):
            problem = f"has {counted(len(cells), 'column')} in line {line}, not {width}"
            raise TextError(problem, "put values that contain the delimiter in double quotes, or complete the line")
        if has_header and width > 1 and cells[0] in titles and sorted(cells) == titles:
            raise TextError(f"has a header in another order in line {line}", "give all parts the same columns")
        count += 1
        yield line, cells[:width]


def _check_count(footer: re.Match[str], count: int) -> None:
    if int(footer[1]) != count:
        problem = f"says {footer[0]} after {counted(count, 'line')}, so a value has a line break or lines are missing"
        raise TextError(problem, USE_CSV)


def _goes_on(line: int) -> TextError:
    return TextError(f"has other text after its table, in line {line}", "remove that text")


def _cells(line: str, delimiter: str) -> list[str]:
    try:
        return next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
    except csv.Error:
        return [line]


def _filled(cells: Sequence[str]) -> int:
    return sum(bool(each.strip()) for each in cells)
