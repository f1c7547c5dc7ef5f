"""Tells which tables a database has, which of their columns can hold text, and by which key to read them."""

import re
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from garbagetruck.survey.databases.batches import Row
from garbagetruck.survey.databases.mysql.connection import LOCK_TIMEOUT, TABLE_CHANGED, Connection, ServerError

_NUMBER = re.compile(r"(tiny|small|medium|big)?int|decimal|year")
_TIME = re.compile(r"date|time|datetime|timestamp")
_BINARY = re.compile(r"(var)?binary|\w*blob")
_OTHER_WITHOUT_TEXT = re.compile(r"float|double|bit|inet[46]|vector|geom\w+|(multi)?(point|linestring|polygon)")
_ORDERED_TEXT = re.compile(r"(var)?(char|binary)|uuid")
"""The types of text that compare as they sort. An `enum` sorts by its number, and compares by its name."""
_DATABASE_OF_SOURCE = re.compile(rb"(?:from|join) \(*`((?:[^`]|``)+)`\.")
"""The server stores a view with each table's database, and with `join` for a comma."""


class Field(NamedTuple):
    """A column's name and type."""

    name: str
    type: str
    character_set: str
    collation: str

    @property
    def is_number(self) -> bool:
        return bool(_NUMBER.fullmatch(self.type))

    @property
    def is_binary(self) -> bool:
        return bool(_BINARY.fullmatch(self.type))

    @property
    def can_hold_text(self) -> bool:
        """True also for a type that is not known here."""
        return not any(each.fullmatch(self.type) for each in (_NUMBER, _TIME, _OTHER_WITHOUT_TEXT))

    @property
    def can_bound_ranges(self) -> bool:
        return any(each.fullmatch(self.type) for each in (_NUMBER, _TIME, _ORDERED_TEXT))


@dataclass(slots=True)
class Table:
    """How to read a table."""

    name: str
    has_history: bool
    """True for a system-versioned table of MariaDB."""
    fields: dict[str, Field] = field(default_factory=dict)
    """Empty if the server cannot open the table."""
    key: list[Field] = field(default_factory=list)
    """The first columns of the primary key, as far as they can bound a range."""


def describe_tables(connection: Connection) -> dict[str, Table]:
    """Return the tables of the current database by their names.

    The catalog's lists are joined here, because the server would take `Photos` and `photos` for one table.
    """
    # Without the engine, MariaDB opens no definition, and calls a system-versioned table a base table.
    listed = "SELECT table_name, table_type, engine FROM information_schema.tables WHERE table_schema = DATABASE()"
    kinds = {name: kind for name, kind, _ in _ask_for_text(connection, listed)}
    own_views = {name for name, kind in kinds.items() if "VIEW" in kind} - _list_views_to_read(connection)
    tables = {name: Table(name, kind == "SYSTEM VERSIONED") for name, kind in kinds.items() if name not in own_views}
    columns = """SELECT table_name, column_name, data_type, character_set_name, collation_name
                 FROM information_schema.columns WHERE table_schema = DATABASE() ORDER BY ordinal_position"""
    for table, name, kind, character_set, collation in _ask_for_text(connection, columns):
        if table not in kinds:
            raise ServerError(connection.title, TABLE_CHANGED, "a table appeared while the tables were listed")
        if table in tables:
            tables[table].fields[name] = Field(name, kind.lower(), character_set, collation)
    keys = """SELECT table_name, column_name, sub_part FROM information_schema.statistics
              WHERE table_schema = DATABASE() AND index_name = 'PRIMARY' ORDER BY seq_in_index"""
    parts: dict[str, list[str]] = {}
    for table, name, prefix_length in _ask_for_text(connection, keys):
        parts.setdefault(table, []).append("" if prefix_length else name)  # an index of prefixes cannot sort
    for each in tables.values():
        usable = {name: column for name, column in each.fields.items() if column.can_bound_ranges}
        each.key = [usable[name] for name in takewhile(usable.__contains__, parts.get(each.name, ()))]
    return tables


def _list_views_to_read(connection: Connection) -> set[str]:
    """Return the views that are read like tables, because their definitions are hidden or lead to another database."""
    views = """SELECT table_name, table_schema, view_definition FROM information_schema.views
               WHERE table_schema = DATABASE()"""
    return {
        name.decode()
        for name, own, definition in ask(connection, views)
        if not definition or set(_DATABASE_OF_SOURCE.findall(definition)) - {own}
    }


def ask(connection: Connection, statement: str) -> list[Row]:
    """Return the whole answer of the catalog. Raise `ServerError`."""
    rows = connection.fetch(statement)
    if message := connection.list_warnings().get(LOCK_TIMEOUT):  # the catalog has left that table out
        raise ServerError(connection.title, LOCK_TIMEOUT, message)
    return rows


def _ask_for_text(connection: Connection, statement: str) -> list[list[str]]:
    return [[(each or b"").decode() for each in row] for row in ask(connection, statement)]
