"""Puts the rows of a scene into a database: one in memory, or PostgreSQL."""

import json
import sqlite3
from contextlib import closing

from garbagetruck.survey.rules.columns import spell_binary
from tests.unit.survey.places import Rows, encode


def hold_in_memory(scene, rows, query):
    """A database that shows the values as PostgreSQL does. SQLite runs the query."""
    values = {
        label: [_show(row[each.name], each.type) for row in rows[each.table] if each.name in row]
        for label, each in scene.fields.items()
        if each.type != "bigint"
    }
    if not query:
        return Rows(values)
    with closing(sqlite3.connect(":memory:")) as connection:
        _create_tables(connection, scene, rows, placeholder="?")
        return Rows(values, by_query=[path for (path,) in connection.execute(query)])


def load_into_postgres(connection, scene, rows):
    """Replace all tables of the connection's database."""
    connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    _create_tables(connection, scene, rows, placeholder="%s")


def _create_tables(connection, scene, rows, placeholder):
    for table, columns in scene.list_tables().items():
        connection.execute(f"CREATE TABLE {table} ({', '.join(f'"{each.name}" {each.type}' for each in columns)})")
        values = [[_spell(row.get(each.name), each.type) for each in columns] for row in rows[table]]
        insert = f"INSERT INTO {table} VALUES ({', '.join([placeholder] * len(columns))})"
        connection.cursor().executemany(insert, values)


def _show(value, sql_type):
    spelled = _spell(value, sql_type)
    return spell_binary(spelled) if sql_type == "bytea" else spelled


def _spell(value, sql_type):
    match value:
        case list() if sql_type == "text[]":
            return "{" + ",".join(json.dumps(each, ensure_ascii=False) for each in value) + "}"
        case dict() | list():
            return json.dumps(value, ensure_ascii=sql_type != "jsonb")
        case str() if sql_type == "bytea":
            return encode(value)
        case _:
            return value
