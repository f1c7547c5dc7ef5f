"""Takes a first look at paths and at a real SQLite database, and tells what a survey would do with a declaration."""

import math
import sqlite3
from collections import defaultdict
from contextlib import closing

from garbagetruck.survey.databases.opening import open_database
from garbagetruck.survey.first_look import take_first_look
from garbagetruck.survey.suggestions.suggesting import suggest
from tests.support.surveys import declare, list_going
from tests.unit.survey.places import list_files


def open_sqlite_with(file, values):
    """A database with the values of each `table.column`, or of each pair of a table and a column."""
    tables = defaultdict(dict)
    for label, each in values.items():
        table, column = label.split(".") if isinstance(label, str) else label
        tables[_quote(table)][_quote(column)] = each
    with closing(sqlite3.connect(file)) as connection, connection:
        connection.execute("PRAGMA synchronous = OFF")
        for table, columns in tables.items():
            connection.execute(f"CREATE TABLE {table} ({', '.join(f'{each} TEXT' for each in columns)})")
            for column, own in columns.items():
                connection.executemany(f"INSERT INTO {table} ({column}) VALUES (?)", [(each,) for each in own])
    return open_database(f"sqlite:{file}")


def _quote(name):
    return '"' + name.replace('"', '""') + '"'


class Scanned:
    def __init__(self, paths, *databases, young_after_s=math.inf):
        self.files = list_files(*paths)
        self.databases = databases
        self.look = take_first_look(self.files, databases)
        self.suggestions = suggest(self.look, databases, young_after_s)
        self.query = self.suggestions.queries.get(databases[0].title)
        self.ignore = self.suggestions.ignores.get(databases[0].title)
        self.unnamed = self.suggestions.unnamed
        self.folders = self.unnamed.folders if self.unnamed else []
        self.derived = {each.path for file, each in enumerate(self.files) if self.suggestions.is_derived(file)}

    def list_going(self, **instead):
        """The paths that a survey of the first database lets go, with all suggestions but those that are given."""
        suggested = {
            "columns": [each.label for each in self.look.columns],
            "query": self.query.sql if self.query else "",
            "ignore": self.ignore.patterns if self.ignore else [],
            "unnamed": self.folders,
        }
        return list_going(self.files, self.databases[0], declare(**suggested | instead))
