"""Quotes some rows of the measurements in the README, so that the two pages never differ."""

import re

from tools.measurements import ROOT, page
from tools.measurements.figures import Table

README = ROOT / "README.md"
INTRODUCTION = "Three nodes and the client shared one machine. See [the method](docs/reference/measurements.md)."
QUOTED = (
    ("leases taken per second, by 64 concurrent calls of one lease each", "etcd", "acquires a second, 64 in flight"),
    (
        "leases taken per second through our Python client, which batches calls",
        "etcd",
        "acquires a second through the Python client",
    ),
    ("latency of taking a lease, one call at a time (p50, p99)", "etcd", "p50 and p99 with one in flight"),
    ("the pause in writes after `kill -9` of the leader", "etcd", "writes resume after"),
    ("files leased, created and deleted per second", "postgres", "such lives a second"),
)
"""The README's words for a row, the table that has it, and how it begins there."""
RIVALS = {"etcd": "etcd", "postgres": "a table in PostgreSQL with two standbys, plus a cleanup job"}


def with_summary(readme: str, measurements: str) -> str:
    tables, rows = page.parts_of(measurements), list[tuple[str, str, str]]()
    for words, table, beginning in QUOTED:
        (line,) = (each for each in tables[table].splitlines() if each.startswith(f"| {beginning}"))
        ours, theirs = re.sub(r" \(.*?\)", "", line).split(" | ")[1:3]  # without the ranges
        rows.append((words, ours, f"{RIVALS[table]}: {theirs}"))
    summary = Table(INTRODUCTION, ("", "GarbageTruck", "compared with"), rows)
    return page.with_parts(readme, {"summary": page.table_part(summary)})


def write() -> None:
    readme, measurements = (each.read_text(encoding="utf-8") for each in (README, page.PAGE))
    README.write_text(with_summary(readme, measurements), encoding="utf-8")
