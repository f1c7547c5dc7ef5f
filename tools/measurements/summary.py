"""Quotes some rows of the measurements in the README, so that the two pages never differ."""

import re

from tools.measurements import ROOT, page
from tools.measurements.figures import Table

README = ROOT / "README.md"
INTRODUCTION = (
    "Three nodes and their callers shared one machine. PostgreSQL stands for a table of leases with two standbys, plus"
    " a cleanup job. See [the method](docs/reference/measurements.md)."
)
QUOTED = (
    (
        "processor time for one `temp_file` block, at 20 a second, in the client and all servers",
        "blocks",
        "**20 blocks a second:**",
    ),
    ("the time that such a block takes (p50)", "blocks", "a caller's p50"),
    ("leases taken per second, by 64 concurrent calls of one lease each", "etcd", "acquires a second, 64 in flight"),
    (
        "leases taken per second through our Python client, which batches calls",
        "etcd",
        "acquires a second through the Python client",
    ),
    ("latency of taking a lease, one call at a time (p50, p99)", "etcd", "p50 and p99 with one in flight"),
    ("the pause in writes after `kill -9` of the leader", "etcd", "writes resume after"),
    ("files leased, created and deleted per second, by 64 callers", "postgres", "such lives a second"),
)
"""The README's words for a row, the table that has it, and how the first such row begins there."""
RIVALS = {"blocks": "PostgreSQL", "etcd": "etcd", "postgres": "PostgreSQL"}


def with_summary(readme: str, measurements: str) -> str:
    tables, rows = page.parts_of(measurements), list[tuple[str, str, str]]()
    for words, table, beginning in QUOTED:
        line = next(each for each in tables[table].splitlines() if each.startswith(f"| {beginning}"))
        ours, theirs = re.sub(r" \(.*?\)", "", line).split(" | ")[1:3]  # without the ranges
        rows.append((words, ours, f"{_name_with_version(RIVALS[table], tables[table])}: {theirs}"))
    summary = Table(INTRODUCTION, ("", "GarbageTruck", "compared with"), rows)
    return page.with_parts(readme, {"summary": page.table_part(summary)})


def _name_with_version(rival: str, table: str) -> str:
    """Return the rival's name, with the version that the introduction of its table gives."""
    found = re.search(rf"{rival}\s+(?:is\s+)?(\d+(?:\.\d+)+)", table)
    return f"{rival} {found[1]}" if found else rival


def write() -> None:
    readme, measurements = (each.read_text(encoding="utf-8") for each in (README, page.PAGE))
    README.write_text(with_summary(readme, measurements), encoding="utf-8")
