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
_NUMBER_TYPES = re.compile(r"INT|REAL|FLOA|DOUB|NUM|DEC|BOOL|DATE|TIME", re.IGNORECASE)


class Table(NamedTuple):
    """How to read a table."""

    key: list[tuple[str, str]]
    """The columns that order its rows, each with its collation. Empty if other columns hide all names of the rowid."""
    is_renumbered: bool
    """True if a VACUUM may change the keys."""
    numbers: set[str]
    """The columns that are meant for numbers. They can hold text all the same."""


def list_columns(connection: sqlite3.Connection) -> Iterator[tuple[str, str]]:
    """Yield the table and the name of each column that can hold text, which almost every column can."""
    listed = _ask(connection, "SELECT name, type, strict FROM pragma_table_list WHERE schema = 'main' ORDER BY name")
    names = [name for name, _, _ in listed]
    for table, kind, is_strict in listed:
        if kind == "view" or table.startswith("sqlite_") or (kind == "shadow" and table.endswith(_INDEX_PARTS)):
            continue
        if kind == "virtual":
            if not any(each.startswith(f"{table}_") for each in names) and not _has_module(connection, table):
                yield table, UNKNOWN_COLUMNS
            continue
        has_key_index = bool(_list_key_index(connection, table))
        for name, declared, is_in_key in _list_all_columns(connection, table):
            is_rowid = is_in_key and not has_key_index
            if not (is_rowid or (is_strict and _NUMBER_TYPES.search(declared))):
                yield table, name


def describe_table(connection: sqlite3.Connection, table: str) -> Table:
    columns = _list_all_columns(connection, table)
    numbers = {name for name, declared, _ in columns if _NUMBER_TYPES.search(declared)}
    index = _list_key_index(connection, table)
    if index and _ask(connection, "SELECT 1 FROM pragma_table_list(?) WHERE wr", table):
        return Table(index, is_renumbered=False, numbers=numbers)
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


def _has_module(connection: sqlite3.Connection, table: str) -> bool:
    try:
        _list_all_columns(connection, table)
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_ERROR:
            raise
        return False
    return True


def _ask(connection: sqlite3.Connection, query: str, *parameters: str) -> list[Row]:
    rows = connection.execute(query, parameters)
    return [tuple(each.decode() if isinstance(each, bytearray) else each for each in row) for row in rows]
