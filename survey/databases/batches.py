"""Cuts a table's rows into batches of a bounded size, and joins their values, for drivers that return rows."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from garbagetruck.survey.databases.interface import TEXT_BYTES
from garbagetruck.survey.rules.columns import SEPARATOR, Column

type Row = tuple[Any, ...]

UNKNOWN_COLUMNS = "*"
"""Stands for the columns of a table that cannot be opened. Reading it fails, unless `ignore` covers the table."""
ROW_BYTES = 32
"""What a row counts besides its values, so that a batch of empty rows ends, too."""


def group_by_table(columns: Iterable[Column]) -> list[list[Column]]:
    """Return the columns of each table, in the order of each table's first column."""
    tables: dict[tuple[str, str], list[Column]] = {}
    for column in dict.fromkeys(columns):
        tables.setdefault((column.schema, column.table), []).append(column)
    return list(tables.values())


def add_up(terms: Sequence[str]) -> str:
    """Return a sum in SQL. It is a balanced tree, because a table may have more columns than an expression levels."""
    if half := len(terms) // 2:
        return f"({add_up(terms[:half])} + {add_up(terms[half:])})"
    return terms[0] if terms else "0"


def take_batch(rows: Iterator[Row]) -> tuple[list[Row], int]:
    """Take rows until they have `TEXT_BYTES`, and return them with their bytes. Fewer bytes mean that no row is left.

    The first field of each row is the size of its values, which the database adds up faster than Python does.
    """
    batch = []
    size = 0
    for row in rows:
        batch.append(row)
        size += int(row[0]) + ROW_BYTES
        if size >= TEXT_BYTES:
            break
    return batch, size


def join_text(values: Sequence[bytes | bytearray]) -> bytes:
    """Return values of text as `Text.values` has them. A NUL within a value is dropped, since it would end that."""
    joined = SEPARATOR.join(values)
    if joined.count(SEPARATOR) < len(values):
        return joined
    return SEPARATOR.join(each.replace(SEPARATOR, b"") for each in values)
