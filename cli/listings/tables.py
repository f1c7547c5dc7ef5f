"""Reads CSV with any usual delimiter, and the tables that psql prints."""

import csv
import re
from collections.abc import Iterator, Sequence
from itertools import islice, pairwise
from typing import NamedTuple

from garbagetruck.base.plurals import counted
from garbagetruck.base.reading import TextError
from garbagetruck.cli.listings.columns import Columns, format_titles, is_name_column
from garbagetruck.cli.listings.rows import Row, looks_like_comment
from garbagetruck.cli.listings.text import LINE_BYTES_MAX, Text
from garbagetruck.cli.output.render import print_note

DELIMITERS = ",;\t|"
TITLE_LINES_MAX = 20
"""The most lines, such as a report's title, that may precede the header."""
USE_CSV = "write it with `psql --csv`"

_ONE_COLUMN = "\0"
"""The delimiter for a table with a single column. It is NUL, which never occurs in valid text."""
_VALUE = re.compile(r"\s*\d+\s*$|.*\w(\.\w{2,4}\s*$|/\w)")
"""Matches a number or a path, which is a cell's value and cannot be a column title."""
_RULE = re.compile(r"-{3,}(\+-{3,})*")
_FOOTER = re.compile(r"\((\d{1,18}) [^\W\d]+\)")
"""Matches psql's row count, such as `(3 rows)`, in any language."""
_COUNT = re.compile(r"\((\d{1,18}) rows?\)")
_AFTER_TABLE = re.compile(r"\s*|Time: .*|COMMIT|ROLLBACK")


class Layout(NamedTuple):
    """The delimiter and header position of a CSV file."""

    delimiter: str
    header_at: int | None
    """The number of lines before the header, or None if there is no header."""
    has_spaces: bool = False
    """True if a space follows each delimiter."""


def find_header(head: Sequence[str], column: str | None) -> Layout | None:
    """Find the header and delimiter among a file's first lines. Return None if there is no header.

    The lines before a header are skipped, so a line counts as the header only if the earlier lines do not look like
    data rows.
    """
    for at, line in enumerate(head[: TITLE_LINES_MAX + 1]):
        for delimiter in [each for each in DELIMITERS if each in line] + [_ONE_COLUMN]:
            cells = _split_cells(line, delimiter)
            titles = [each for each in cells if not is_name_column(each, column)]
            if len(titles) == len(cells) or (not column and any(map(_VALUE.match, titles))):
                continue
            widest_above = max((_count_filled_cells(_split_cells(each, delimiter)) for each in head[:at]), default=0)
            follows_blank_line = (
                (column or titles) and at and not _count_filled_cells(_split_cells(head[at - 1], delimiter))
            )
            stands_out = widest_above < _count_filled_cells(cells) or follows_blank_line
            if not widest_above or (stands_out and any(head[at + 1 :])):
                has_spaces = line.count(f"{delimiter} ") == line.count(delimiter) > 0
                return Layout(delimiter, at, has_spaces)
    return None


def find_common_delimiters(head: Sequence[str]) -> list[str]:
    """Return the delimiters that split more than half of the non-empty lines."""
    lines = [each for each in head if each]
    return [each for each in DELIMITERS if sum(len(_split_cells(line, each)) > 1 for line in lines) * 2 > len(lines)]


def read_csv(text: Text, column: str | None) -> Iterator[Row]:
    head = text.first_lines()
    if not any(head):
        if any(each.strip() for each in text.lines()):
            raise TextError("begins with many empty lines", "remove them")
        return
    layout = _detect_layout(head, column)
    found = read_records(text, layout)
    if layout.header_at is None:
        width = len(_split_cells(next(filter(None, head)), layout.delimiter))
        header = [str(at + 1) for at in range(width)]
    else:
        _, header = next(found)
        if any(head[: layout.header_at]) or (len(header) == 1 and not column):
            print_note(f"Note: line {layout.header_at + 1} is read as the header, and the names begin after it")
    columns = Columns.from_header(header, column)
    for line, cells in _yield_checked_data_records(found, header, has_header=layout.header_at is not None):
        if cells[columns.name]:
            yield columns.make_row(line, cells)


def read_records(text: Text, layout: Layout) -> Iterator[tuple[int, list[str]]]:
    """Yield each CSV record from the header onwards, with the number of its first line."""
    csv.field_size_limit(LINE_BYTES_MAX)
    skipped = layout.header_at or 0
    lines = _yield_checked_csv_lines(islice(text.lines(), skipped, None), layout.delimiter)
    reader = csv.reader(lines, delimiter=layout.delimiter, skipinitialspace=layout.has_spaces, strict=True)
    line = skipped + 1
    try:
        for cells in reader:
            if reader.line_num + skipped > line and _looks_like_separate_rows(cells, layout.delimiter):
                problem = (
                    f"has a quotation mark in line {line} that may be part of a value, but would be read as the start"
                    " of a quoted value that includes the next rows"
                )
                raise TextError(problem, f"separate the columns with commas, or {USE_CSV}")
            yield line, cells
            line = skipped + reader.line_num + 1
    except csv.Error as error:
        why = str(error).partition(" - ")[0].replace(f"'{_ONE_COLUMN}'", "line end")
        raise TextError(f"is not CSV in line {line} ({why})", "check the quotes there") from None


def _looks_like_separate_rows(cells: Sequence[str], delimiter: str) -> bool:
    """Return True if a record that spans several lines is probably several rows, joined by a stray quote.

    This is checked only for tabs and `|`, because the tools that write those delimiters rarely quote their values.
    """
    lines = delimiter.join(cells).split("\n")
    return delimiter in "\t|" and all(each.count(delimiter) == len(cells) - 1 > 0 for each in lines)


def _yield_checked_csv_lines(lines: Iterator[str], delimiter: str) -> Iterator[str]:
    """Yield the lines for the CSV parser. Raise `TextError` if they are output of `psql -A` that contains quotes.

    `psql -A` does not quote values. Any quote in its output is therefore part of a name, and the CSV parser would
    wrongly drop it. Such output is recognized by the row count in its last line.
    """
    has_quotes = False
    opening = f'{delimiter}"'
    for line in lines:
        has_quotes = has_quotes or line.startswith('"') or opening in line
        if has_quotes and line.startswith("(") and _COUNT.fullmatch(line.rstrip()):
            raise TextError("looks like output of `psql -A`, in which quotes are ambiguous", USE_CSV)
        yield f"{line}\n"


def is_psql_table(head: Sequence[str]) -> bool:
    return any(above.startswith(" ") and _RULE.fullmatch(line) for above, line in pairwise(head[:TITLE_LINES_MAX]))


def read_psql(text: Text, column: str | None) -> Iterator[Row]:
    """Yield the rows of psql's aligned tables. Any text before the first table, such as `SET`, is ignored."""
    if not is_psql_table(text.first_lines()):
        raise TextError("has no header with a line of dashes below it", USE_CSV)
    lines = enumerate((each.removesuffix("\r") for each in text.lines()), 1)
    above = ""
    is_first = True
    for number, line in lines:
        if above and _RULE.fullmatch(line):
            yield from _read_aligned_rows(lines, Columns.from_header(above.split("|"), column), line)
            above = ""
            is_first = False
        elif above and not is_first:
            raise _trailing_text_error(number - 1)
        else:
            above = "" if _AFTER_TABLE.fullmatch(line) else line
    if above:
        raise TextError("has other text after its table", "remove that text")


def _read_aligned_rows(lines: Iterator[tuple[int, str]], columns: Columns, rule: str) -> Iterator[Row]:
    """Yield the rows of one psql table, up to its row count. `rule` is the line of dashes below the header."""
    width = len(columns.titles)
    bars = [at for at, each in enumerate(rule) if each == "+"]
    for count, (number, line) in enumerate(lines):
        if footer := _FOOTER.fullmatch(line):
            _check_row_count(footer, count)
            return
        cells = line.split("|") if width > 1 else [line]
        if len(cells) > width and line.isascii() and all(line[at : at + 1] == "|" for at in bars):
            cells = [line[start + 1 : end] for start, end in pairwise([-1, *bars, len(line)])]
        if len(cells) != width:
            raise TextError(f"has {counted(len(cells), 'column')} in line {number}, not {width}", USE_CSV)
        name = cells[columns.name]
        is_padded = columns.name < width - 1 or len(line) >= len(rule)  # psql pads all but the last column
        has_leading_space = name.startswith("  ") and not name.strip().isdecimal()
        has_trailing_space = name[-1:] == " " and not is_padded
        may_have_tab = "  " in name.strip()  # psql prints a tab as spaces
        if name.strip() and (has_leading_space or has_trailing_space or may_have_tab or "\\" in name):
            raise TextError(f"has a name with spaces, an escape or a line break in line {number}", USE_CSV)
        if name.strip(" "):
            yield columns.make_row(number, [each.strip(" ") for each in cells])
    raise TextError("does not end with psql's count of rows, so it may be cut off", USE_CSV)


def _detect_layout(head: Sequence[str], column: str | None) -> Layout:
    """Determine the delimiter and the header's position. Raise `TextError` if they are ambiguous."""
    if not (column and column.isdecimal()) and (layout := find_header(head, column)):
        return layout
    delimiters = find_common_delimiters(head)
    lines = [each for each in head if each]
    if len(delimiters) > 1:
        delimiters = [each for each in delimiters if len({len(_split_cells(line, each)) for line in lines}) == 1]
        if len(delimiters) != 1:
            raise TextError("has no header, and its delimiter is not clear", "add a header line, such as id,path")
    delimiter = delimiters[0] if delimiters else _ONE_COLUMN
    first = _split_cells(lines[0], delimiter)
    if column and column.isdecimal():
        if 0 < int(column) <= len(first) and is_name_column(first[int(column) - 1], None):
            raise TextError("seems to have a header", f"write --column {first[int(column) - 1].strip()!r}")
        return Layout(delimiter, None)
    if not column and len(first) == 1:
        raise TextError(
            f"begins with {format_titles(first)}",
            "if that line is a header, add --column with its title; if that line is already a name, add --column 1",
        )
    wanted = repr(column) if column else "such as 'path' or 'key'"
    raise TextError(
        f"has no header with a column {wanted}, and begins with {format_titles(first)}",
        "add --column with the title or number of the column that holds the names; if each line is one name, use"
        " --format lines; if the file is an S3 inventory, use --format s3-inventory",
    )


def _yield_checked_data_records(
    found: Iterator[tuple[int, list[str]]], header: list[str], *, has_header: bool
) -> Iterator[tuple[int, list[str]]]:
    """Yield the data records, and raise `TextError` if one does not have the header's number of columns.

    Empty records, psql's row count, and the repeated headers of concatenated files are skipped.
    """
    width = len(header)
    titles = sorted(header)
    count = 0
    has_ended = False
    for line, cells in found:
        if has_header and cells == header and (width > 1 or has_ended):
            count = 0
            has_ended = False
            continue
        is_blank = not any(cells) or (len(cells) < width and not "".join(cells).strip())
        if is_blank:
            count += 1
            continue
        if has_ended:
            raise _trailing_text_error(line)
        if len(cells) == 1 and (footer := _COUNT.fullmatch(cells[0])):
            _check_row_count(footer, count)
            has_ended = True
            continue
        if len(cells) != width and (len(cells) < width or any(cells[width:])):
            problem = f"has {counted(len(cells), 'column')} in line {line}, not {width}"
            if any(map(looks_like_comment, cells)):
                raise TextError(problem, "if that line has a comment, remove it, because a listing has none")
            raise TextError(problem, "put values that contain the delimiter in double quotes, or complete the line")
        if has_header and width > 1 and cells[0] in titles and sorted(cells) == titles:
            raise TextError(
                f"has a header in another order in line {line}",
                "if you joined several exports, give them all the same order of columns",
            )
        count += 1
        yield line, cells[:width]


def _check_row_count(footer: re.Match[str], count: int) -> None:
    if int(footer[1]) != count:
        problem = f"says {footer[0]} after {counted(count, 'line')}, so a value has a line break or lines are missing"
        raise TextError(problem, USE_CSV)


def _trailing_text_error(line: int) -> TextError:
    return TextError(f"has other text after its table, in line {line}", "remove that text")


def _split_cells(line: str, delimiter: str) -> list[str]:
    try:
        return next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])
    except csv.Error:
        return [line]


def _count_filled_cells(cells: Sequence[str]) -> int:
    return sum(bool(each.strip()) for each in cells)
