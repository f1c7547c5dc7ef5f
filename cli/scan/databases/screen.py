"""Lays out the report of `scan --database` for people: a heading for each class, and below it a row for each folder.

The report fits one screen, because it adds up the smallest rows and shortens long names. `-o wide` does neither. All
names are made printable before they are measured.
"""

import shutil
from collections.abc import Iterator, Mapping, Sequence
from itertools import cycle
from typing import NamedTuple

lazy from rich.cells import cell_len, set_cell_size

from garbagetruck.base.durations import format_duration
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes, printable
from garbagetruck.cli.arguments.flags import Output
from garbagetruck.cli.output.render import GAP, Fields, print_data, print_record
from garbagetruck.cli.scan.inventory import Tally
from garbagetruck.cli.scan.report import print_lists

LINES_MAX = 20
"""With the notes that follow the report and the shell's prompt, these fill a screen of 24 lines."""
WIDTH_MIN = 80
WIDTH_WITHOUT_TERMINAL = 100
SAMPLES_WIDTH_MIN = 13
INDENT = "  "
TITLES = (f"{INDENT}FOLDER", "COUNT", "SIZE", "COLUMN OR TABLE", "SAMPLES")
MEANINGS = {
    "tracked": "managed by the cluster",
    "kept": "made permanent by the cluster",
    "referenced": "named by a column",
    "derived": "made from named files, as thumbnails are",
    "mentioned": "not named, but mentioned",
    "young": "neither named nor mentioned, but changed within {older_than}",
    "unexplained": "neither named nor mentioned",
}
ALWAYS_SHOWN = ("referenced", "unexplained")
SOURCES = {"referenced": ("named_by", "column"), "mentioned": ("mentioned_by", "table")}


class _Row(NamedTuple):
    folder: str
    source: str
    tally: Tally


class _Section(NamedTuple):
    heading: str
    rows: Sequence[_Row]


def print_report(output: Output, fields: Fields, older_than_ms: int) -> None:
    if output.is_structured:
        print_record(output, fields, (), "")
        return
    print_data(_format_report(fields, older_than_ms, is_wide=output is Output.WIDE))
    print_lists(output, fields)


def _format_report(fields: Fields, older_than_ms: int, *, is_wide: bool) -> str:
    sections = list(_list_sections(fields, format_duration(older_than_ms)))
    databases = fields["databases"]
    legend = [printable(f"[{number}] {title}") for number, title in enumerate(databases, 1) if databases[1:]]
    if is_wide:
        return "\n".join([*legend, *_format_sections(sections, None)])
    width = max(WIDTH_MIN, shutil.get_terminal_size((WIDTH_WITHOUT_TERMINAL, 0)).columns)
    sections = _fit_rows(sections, LINES_MAX - len(legend) - len(sections) - 1)
    return "\n".join(_shorten(line, width) for line in [*legend, *_format_sections(sections, width)])


# -- what the report says ----------------------------------------------------------------------------------------------


def _list_sections(fields: Fields, older_than: str) -> Iterator[_Section]:
    for name, meaning in MEANINGS.items():
        total = fields.get(name)
        if total and (total["count"] or name in ALWAYS_SHOWN):
            size = f" ({format_bytes(total['bytes'])})" if total["count"] else ""
            heading = f"{name}: {counted(total['count'], 'file')}{size}, {meaning.format(older_than=older_than)}"
            yield _Section(heading, sorted(_list_rows(fields, name), key=_rank_row))
    lacking = [each for each in fields["columns"] if each["missing"]["count"]]
    rows = [_Row("-", _label(fields, each, "column"), Tally(**each["missing"])) for each in lacking]
    heading = f"missing: {counted(fields['missing']['count'], 'value')}, for which no file is here"
    yield _Section(heading, sorted(rows, key=_rank_row))
    if count := fields["skipped"]["count"]:
        yield _Section(printable(f"skipped: {count:,}, such as {fields['skipped']['samples'][0]}"), ())


def _list_rows(fields: Fields, name: str) -> Iterator[_Row]:
    for folder in fields["prefixes"]:
        if name in SOURCES:
            key, word = SOURCES[name]
            for each in folder[key]:
                tally = Tally(each["count"], each["bytes"], each["samples"])
                yield _Row(folder["prefix"], _label(fields, each, word), tally)
        elif folder[name]["count"]:
            yield _Row(folder["prefix"], "-", Tally(**folder[name]))


def _label(fields: Fields, source: Mapping[str, str], word: str) -> str:
    """Return the name of a column or a table. Among several databases, it begins with the number of its own."""
    if source["database"] and fields["databases"][1:]:
        return f"[{fields['databases'].index(source['database']) + 1}] {source[word]}"
    return source[word]


def _rank_row(row: _Row) -> tuple[int, int, str, str]:
    return -row.tally.bytes, -row.tally.count, row.folder, row.source


# -- how it fits the screen --------------------------------------------------------------------------------------------


def _fit_rows(sections: Sequence[_Section], rows_max: int) -> list[_Section]:
    """Deal out the rows to the sections in turn. A section that gets too few adds up the rest in its last row."""
    shares = [min(len(each.rows), 1) for each in sections]
    turns = cycle(range(len(sections)))
    while sum(shares) < min(rows_max, sum(len(each.rows) for each in sections)):
        at = next(turns)
        shares[at] = min(shares[at] + 1, len(sections[at].rows))
    return [each._replace(rows=_add_up_rest(each.rows, share)) for each, share in zip(sections, shares, strict=True)]


def _add_up_rest(rows: Sequence[_Row], share: int) -> Sequence[_Row]:
    if len(rows) <= share:
        return rows
    rest = rows[share - 1 :]
    tally = Tally()
    for each in rest:
        tally.absorb(each.tally)
    title = f"({len(rest):,} more)" if share > 1 else "(several)"
    return [*rows[: share - 1], _Row(title, "see -o wide", tally)]


def _format_sections(sections: Sequence[_Section], width: int | None) -> Iterator[str]:
    """Yield the lines of one table, whose columns line up across the sections."""
    cells = [TITLES[:-1], *(_format_cells(row) for each in sections for row in each.rows)]
    widths = [max(map(cell_len, column)) for column in zip(*cells, strict=True)]
    room = None
    if width:
        while (room := width - sum(widths) - len(GAP) * len(widths)) < SAMPLES_WIDTH_MIN:
            widths[widths.index(max(widths))] -= 1
    yield _join(TITLES[:-1], widths, TITLES[-1])
    for section in sections:
        yield section.heading
        for row in section.rows:
            yield _join(_format_cells(row), widths, _format_samples(row, room))


def _format_cells(row: _Row) -> tuple[str, ...]:
    size = format_bytes(row.tally.bytes) if row.tally.bytes else "-"
    return INDENT + printable(row.folder or "(top)"), f"{row.tally.count:,}", size, printable(row.source)


def _format_samples(row: _Row, room: int | None) -> str:
    """Return as many samples as there is room for, without the folder that the row begins with."""
    samples = [
        printable(each.removeprefix(row.folder) if row.folder.endswith("/") else each) for each in row.tally.samples
    ]
    if room is None:
        return ", ".join(samples)
    while samples[1:] and cell_len(", ".join(samples)) > room:
        samples.pop()
    return _shorten(", ".join(samples), room)


def _join(cells: Sequence[str], widths: Sequence[int], last: str) -> str:
    padded = (set_cell_size(_shorten(cell, width), width) for cell, width in zip(cells, widths, strict=True))
    return GAP.join([*padded, last])


def _shorten(text: str, width: int) -> str:
    """Leave out the middle of a text that is too wide, because names differ at both ends."""
    if cell_len(text) <= width:
        return text
    end = set_cell_size(text[::-1], width // 2)[::-1]
    return f"{set_cell_size(text, width - width // 2 - 1)}…{end}"
