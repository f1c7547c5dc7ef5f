"""The pieces of SQL that the nodes' statements share. Like those of `tables.py`, they take and return expressions.

The application's tables get no alias here, and our own aliases begin with `gt_`.
"""

from garbagetruck.base.references import Column, Declaration
from garbagetruck.cluster.handlers.sql.references import marks
from garbagetruck.cluster.handlers.sql.references.guards import Guard
from garbagetruck.cluster.handlers.sql.references.quoting import quote_name, quote_table, quote_text
from garbagetruck.cluster.handlers.sql.references.tables import SCHEMA, TOMBSTONES, hash_value

HOLDING = "'holding'"
TAKEN = "'taken'"
HANDED_OVER = "'handed over'"
NOW = "pg_catalog.statement_timestamp()"


def is_pending(declaration: Declaration, column: Column) -> str:
    """Return the condition that a row of the column's table is pending, and so holds nothing (see `marks.py`)."""
    return _is_unmarked_and(declaration, column, "IS TRUE")


def is_doubtful(declaration: Declaration, column: Column) -> str:
    """Return the condition that a row of the column's table may be pending, because `pending` fails for it."""
    return _is_unmarked_and(declaration, column, "IS NULL")


def _is_unmarked_and(declaration: Declaration, column: Column, test: str) -> str:
    """Return the condition that no file of a row has a mark, and that the answer to `pending` passes this test."""
    function = Guard(declaration, column).pending_function
    if not function:
        return "false"
    table = quote_table(column)
    is_marked = " OR ".join(
        marks.has_mark(quote_text(declaration.name), f"{table}.{quote_name(each.name)}")
        for each in declaration.columns
        if each.qualified_table == column.qualified_table
    )
    return f"({SCHEMA}.{function}({table}.*) {test} AND NOT ({is_marked}))"


def has_row(column: Column, value: str, condition: str) -> str:
    """Return the condition that a row has the value in this column, and meets `condition`."""
    # OFFSET keeps the planner from reading the whole table into a hash.
    return (
        f"EXISTS (SELECT FROM {quote_table(column)} WHERE {quote_name(column.name)} = {value} AND {condition} OFFSET 0)"
    )


def has_holding_row(declaration: Declaration, column: Column, value: str) -> str:
    return has_row(column, value, f"NOT {is_pending(declaration, column)}")


def has_tombstone(declaration: Declaration, value: str) -> str:
    """Return the condition that one of many values has a tombstone."""
    # OFFSET keeps the planner from reading all tombstones into a hash.
    return (
        f"EXISTS (SELECT FROM {TOMBSTONES} gt_tombstone WHERE gt_tombstone.place = {quote_text(declaration.name)}"
        f" AND pg_catalog.hashtextextended(gt_tombstone.value, 0) = {hash_value(value)} OFFSET 0)"
    )


def names_a_file(declaration: Declaration, value: str) -> str:
    """Return the condition that a value names a file of the place that may be deleted."""
    text = f'{value}::text COLLATE pg_catalog."C"'
    conditions = [f"{text} <> ''", f"pg_catalog.starts_with({text}, {quote_text(declaration.prefix)})"]
    conditions += [f"NOT pg_catalog.starts_with({text}, {quote_text(each)})" for each in declaration.exceptions]
    return f"({' AND '.join(conditions)})"


def is_entry_of(declaration: Declaration, entry: str, value: str, condition: str = "true") -> str:
    """Return the condition that the entry with the alias `entry` is of this value, and meets `condition`."""
    # IS TRUE hides the place from the planner. After a mass deletion, old statistics would make it choose that index.
    return (
        f"pg_catalog.hashtextextended({entry}.value, 0) = {hash_value(value)}"
        f" AND ({entry}.value = {value} AND {entry}.place = {quote_text(declaration.name)} AND {condition}) IS TRUE"
    )


def was_committed_in(entry: str, snapshot: str) -> str:
    """Return the condition that an entry was visible in a snapshot, which is given as text."""
    # A transaction id from the future came with a dump of another server.
    return (
        f"(pg_catalog.pg_visible_in_snapshot({entry}.dropped_in, (SELECT {snapshot}::text::pg_catalog.pg_snapshot))"
        f" OR {entry}.dropped_in >= (SELECT pg_catalog.pg_snapshot_xmax(pg_catalog.pg_current_snapshot())))"
    )


def to_ms(time: str) -> str:
    """Return a `timestamptz` as milliseconds since 1970."""
    return f"pg_catalog.floor(pg_catalog.date_part('epoch', {time}) * 1000)::bigint"


def to_interval(ms: int | str) -> str:
    return f"({ms}::bigint * interval '1 millisecond')"


def to_time(ms: int | str) -> str:
    """Return milliseconds since 1970 as a `timestamptz`."""
    return f"pg_catalog.to_timestamp({ms}::bigint / 1000.0::float8)"
