"""Quotes some rows of the measurements in the README, so that the two pages never differ."""

import re
from dataclasses import dataclass

from tools.measurements import ROOT, page
from tools.measurements.figures import Table

README = ROOT / "README.md"
INTRODUCTION = (
    "Each pair of figures was taken in turns on one machine. PostgreSQL stands for a table of leases with two standbys,"
    " plus a cleanup job. See [the method](docs/reference/measurements.md)."
)
RIVALS = {
    "survey": "django-unused-media",
    "scratch": "PostgreSQL",
    "blocks": "PostgreSQL",
    "etcd": "etcd",
    "postgres": "PostgreSQL",
}


@dataclass(frozen=True, slots=True)
class Cell:
    """The position of one figure in a table of the measurements."""

    row: str
    """How the first such row of its table begins."""
    column: int

    def read(self, table: str) -> str:
        """Return the figure without its range."""
        line = next(each for each in table.splitlines() if each.startswith(f"| {self.row}"))
        return re.sub(r" \(.*?\)", "", line).split(" | ")[self.column]


@dataclass(frozen=True, slots=True)
class Quote:
    """One row of the README's figures."""

    words: str
    """What the README calls the row."""
    table: str
    ours: Cell
    theirs: Cell


def _in_one_row(words: str, table: str, row: str, *, ours: int = 1, theirs: int = 2) -> Quote:
    return Quote(words, table, Cell(row, ours), Cell(row, theirs))


DRY_RUN = Cell("**100,000 files:**", 1)
QUOTES = (
    Quote("a survey of 100,000 files and their rows", "survey", Cell("a survey with known columns", 1), DRY_RUN),
    Quote("the first `scan` of them, which also finds the columns", "survey", Cell("the whole `scan", 1), DRY_RUN),
    _in_one_row(
        "processor time for a scratch block, `temp_file(fallback=True)`, at 200 a second, in the client and all servers",
        "scratch",
        "**200 blocks a second:**",
        ours=2,
        theirs=1,
    ),
    _in_one_row("the same for a plain `temp_file` block, at 20 a second", "blocks", "**20 blocks a second:**"),
    _in_one_row("the time that a plain block takes (p50)", "blocks", "a caller's p50"),
    _in_one_row("the pause in writes after `kill -9` of the leader", "etcd", "writes resume after"),
    _in_one_row("the time to take one lease (p50, p99)", "etcd", "p50 and p99 with one in flight"),
    _in_one_row("leases taken per second, by 64 concurrent calls", "etcd", "acquires a second, 64 in flight"),
    _in_one_row("files leased, created and deleted per second, by 64 concurrent callers", "postgres", "such lives"),
)


def with_summary(readme: str, measurements: str) -> str:
    tables = page.parts_of(measurements)
    rows = [_fill_row(quote, tables[quote.table]) for quote in QUOTES]
    summary = Table(INTRODUCTION, ("", "GarbageTruck", "compared with"), rows)
    return page.with_parts(readme, {"summary": page.table_part(summary)})


def _fill_row(quote: Quote, table: str) -> tuple[str, str, str]:
    rival = _name_with_version(RIVALS[quote.table], table)
    return quote.words, quote.ours.read(table), f"{rival}: {quote.theirs.read(table)}"


def _name_with_version(rival: str, table: str) -> str:
    """Return the rival's name, with the version that the introduction of its table gives."""
    found = re.search(rf"{rival}\s+(?:is\s+)?(\d+(?:\.\d+)+)", table)
    return f"{rival} {found[1]}" if found else rival


def write() -> None:
    readme, measurements = (each.read_text(encoding="utf-8") for each in (README, page.PAGE))
    README.write_text(with_summary(readme, measurements), encoding="utf-8")
