"""Tells which tables an SQLite database has, which of their columns can hold text, and by which key to read them.

A virtual table stores nothing itself. Its module keeps the rows in ordinary tables, such as `search_content` for the
full-text table `search`. Those are read in its place, so neither the module nor its tokenizer is needed.
"""

import re
import sqlite3
from collections.abc import Iterator
from typing import NamedTuple

from garbagetruck.survey.databases.batches import UNKNOWN_COLUMNS, Row

_ROWID_NAMES = ("rowid", "_rowid_", "oid")
_INDEX_PARTS = ("_data", "_idx", "_docsize", "_config", "_segments", "_segdir", "_stat", "_node", "_parent")
"""The tables in which FTS and R*Tree keep only their indexes, which still have the words of deleted rows."""
_COLLATIONS = ("BINARY", "NOCASE", "RTRIM")
_NUMBER_TYPES = re.compile(r"INT|REAL|FLOA|DOUB|NUM|DEC|BOOL|DATE|TIME", re.IGNORECASE)


class Table(NamedTuple):
    """How to read a table."""

    key: list[tuple[str, str]]
    """The columns that order its rows, each with its collation. Empty if the table must be read in one go."""
    is_renumbered: bool
    """True if a VACUUM may change the keys."""
    numbers: set[str]
    """The columns that are meant for numbers. They can hold text all the same."""


def quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def list_definitions(connection: sqlite3.Connection) -> list[bytearray]:
    """Return the statements that have created the tables, views and triggers."""
    return [sql for (sql,) in connection.execute("SELECT sql FROM sqlite_schema WHERE type <> 'index'")]


def list_columns(connection: sqlite3.Connection) -> Iterator[tuple[str, str]]:
    """Yield the table and the name of each column that can hold text, which almost every column can."""
    listed = _ask(connection, "SELECT name, type, strict FROM pragma_table_list WHERE schema = 'main' ORDER BY name")
    names = [name for name, _, _ in listed]
    for table, kind, is_strict in listed:
        if kind == "view" or table.startswith("sqlite_") or (kind == "shadow" and table.endswith(_INDEX_PARTS)):
            continue
        if kind == "virtual":
            if not any(each.startswith(f"{table}_") for each in names) and not _can_select(connection, "*", table):
                yield table, UNKNOWN_COLUMNS
            continue
        has_key_index = bool(_list_key_index(connection, table))
        unknown = _list_incomputable_columns(connection, table)
        for name, declared, is_in_key in _list_all_columns(connection, table):
            is_rowid = is_in_key and not has_key_index
            if not (is_rowid or name in unknown or (is_strict and _NUMBER_TYPES.search(declared))):
                yield table, name


def describe_table(connection: sqlite3.Connection, table: str) -> Table:
    columns = _list_all_columns(connection, table)
    numbers = {name for name, declared, _ in columns if _NUMBER_TYPES.search(declared)}
    index = _list_key_index(connection, table)
    if index and _ask(connection, "SELECT 1 FROM pragma_table_list(?) WHERE wr", table):
        foreign = {collation for _, collation in index if collation.upper() not in _COLLATIONS}
        for collation in foreign:  # SQLite opens the table only if it has them, but a plain scan compares nothing
            connection.create_collation(collation, lambda *_: 0)
        return Table([] if foreign else index, is_renumbered=False, numbers=numbers)
    if not index and (rowid := [(name, "BINARY") for name, _, is_in_key in columns if is_in_key]):
        return Table(rowid, is_renumbered=False, numbers=numbers)
    taken = {name.lower() for name, _, _ in columns}
    free = [(each, "BINARY") for each in _ROWID_NAMES if each not in taken]
    return Table(free[:1], is_renumbered=True, numbers=numbers)


def _list_all_columns(connection: sqlite3.Connection, table: str) -> list[Row]:
    return _ask(connection, "SELECT name, type, pk FROM pragma_table_xinfo(?)", table)


def _list_key_index(connection: sqlite3.Connection, table: str) -> list[Row]:
    """Return the columns and collations of the primary key's index. A key that is the rowid has no index."""
    query = """SELECT part.name, part.coll FROM pragma_index_list(?) AS list, pragma_index_xinfo(list.name) AS part
               WHERE list.origin = 'pk' AND part.key ORDER BY part.seqno"""
    return _ask(connection, query, table)


def _list_incomputable_columns(connection: sqlite3.Connection, table: str) -> list[str]:
    """Return the columns that store nothing, and whose values only a function of the application can compute."""
    virtual = _ask(connection, "SELECT name FROM pragma_table_xinfo(?) WHERE hidden = 2", table)
    return [name for (name,) in virtual if not _can_select(connection, quote(name), table)]


def _can_select(connection: sqlite3.Connection, values: str, table: str) -> bool:
    try:
        connection.execute(f"SELECT {values} FROM {quote(table)} LIMIT 0")  # noqa: S608  # all is quoted
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
            raise
        return False
    return True


def _ask(connection: sqlite3.Connection, query: str, *parameters: str) -> list[Row]:
    rows = connection.execute(query, parameters)
    return [tuple(each.decode() if isinstance(each, bytearray) else each for each in row) for row in rows]
