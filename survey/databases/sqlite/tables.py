"""Reads the tables of an SQLite database in the order of their keys, a batch in each transaction."""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any, NamedTuple

from garbagetruck.survey.databases.batches import Row, add_up, join_text, take_batch
from garbagetruck.survey.databases.interface import TEXT_BYTES
from garbagetruck.survey.databases.sqlite.catalog import Table, describe_table, quote
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.rules.columns import HEXADECIMAL_BYTES_MAX, SEPARATOR, Column, Text, spell_binary

RESTARTS_MAX = 5
"""How often a table is begun again because a VACUUM or a migration may have moved its rows."""

_JSONB_SINCE = (3, 45)
_JSONB_CONTAINERS = (11, 12)
"""The types of an array and an object, in the lower half of the first byte: https://sqlite.org/jsonb.html."""


class Position(NamedTuple):
    """How far a table has been read, and under which schema."""

    after: Row
    table: Table
    schema_version: int
    restarts: int


class Batch(NamedTuple):
    texts: list[Text]
    size: int
    position: Position | None
    """None at the end of the table."""


def read_batch(connection: sqlite3.Connection, columns: Sequence[Column], position: Position | None) -> Batch:
    """Read the next values of some columns of one table. A table without a key is read whole."""
    table = describe_table(connection, columns[0].table)
    (schema_version,) = connection.execute("PRAGMA schema_version").fetchone()
    after, restarts = (position.after, position.restarts) if position else ((), 0)
    if position and (table != position.table or (table.is_renumbered and schema_version != position.schema_version)):
        after = ()
        restarts += 1
    if restarts > RESTARTS_MAX:
        problem = f"the schema of {columns[0].database} kept changing while {columns[0].table_label} was read"
        raise SurveyError(Failure.UNREACHABLE, problem, "try again when no migration and no VACUUM is running")
    texts: list[Text] = []
    with closing(connection.execute(*_write_select(columns, table, after))) as cursor:
        while True:
            rows, size = take_batch(cursor)
            texts += _join_columns(connection, columns, rows)
            if size < TEXT_BYTES:
                return Batch(texts, size, None)
            if table.key:
                return Batch(texts, size, Position(rows[-1][1 + len(columns) :], table, schema_version, restarts))


def _write_select(columns: Sequence[Column], table: Table, after: Row) -> tuple[str, list[Any]]:
    """Return a statement with its parameters. Each of its rows has a size, the values, and the key."""
    names = [quote(each.name) for each in columns]
    values = [
        # Nothing sorts between the numbers and the empty text. The plus sign turns the column's affinity off.
        f"CASE WHEN +{name} >= '' COLLATE BINARY THEN {name} END" if column.name in table.numbers else name
        for column, name in zip(columns, names, strict=True)
    ]
    size = add_up([f"ifnull(length(CAST({each} AS BLOB)), 0)" for each in values])
    key = [quote(name) for name, _ in table.key]
    collations = [f" COLLATE {quote(collation)}" for _, collation in table.key]
    query = f"SELECT {', '.join([size, *values, *key])} FROM {quote(columns[0].table)}"  # noqa: S608  # all is quoted
    marks, parameters = zip(*map(_bind, after), strict=True) if after else ((), ())
    if after:
        query += f" WHERE ({', '.join(key)}) > ({', '.join(map(str.__add__, marks, collations, strict=True))})"
    if key:
        query += f" ORDER BY {', '.join(map(str.__add__, key, collations, strict=True))}"
    return query, list(parameters)


def _bind(value: object) -> tuple[str, object]:
    """Return the placeholder and the parameter that give a key's value back to SQLite."""
    if not isinstance(value, bytearray):
        return "?", value
    try:
        return "?", value.decode()
    except UnicodeDecodeError:
        return "(? || '')", value


def _join_columns(connection: sqlite3.Connection, columns: Sequence[Column], rows: list[Row]) -> Iterator[Text]:
    fields = list(zip(*rows, strict=True))[1:]
    for column, field in zip(columns, fields, strict=False):
        values = list(filter(None, field))
        if set(map(type, values)) == {bytearray}:
            yield Text(column, join_text(values))
        elif values:
            yield Text(column, SEPARATOR.join(_spell(connection, each) for each in values))


def _spell(connection: sqlite3.Connection, value: object) -> bytes:
    if isinstance(value, bytearray):
        return join_text([value])
    if not isinstance(value, bytes):
        return str(value).encode()  # a column of a type such as `string` stores the name `17` as a number
    if value[0] & 0xF in _JSONB_CONTAINERS and sqlite3.sqlite_version_info >= _JSONB_SINCE:
        (text,) = connection.execute("SELECT CASE WHEN json_valid(:b, 8) THEN json(:b) END", {"b": value}).fetchone()
        if text:
            may_be_hash = len(value) <= HEXADECIMAL_BYTES_MAX  # which can be valid JSONB by chance
            return join_text([text]) + (SEPARATOR + spell_binary(value) if may_be_hash else b"")
    return spell_binary(value)
