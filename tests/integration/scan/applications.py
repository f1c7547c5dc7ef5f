"""Small SQLite databases for `scan --database`, and a way to read its report."""

import json
import sqlite3
from contextlib import closing

CLASSES = ("tracked", "kept", "referenced", "derived", "mentioned", "young", "unexplained", "missing", "skipped")
PHOTOS = [f"photos/{each}.jpg" for each in ("harbour", "meadow", "glacier", "lantern")]


def insert(label, *values, file="app.db"):
    """Add a row for each value to `TABLE.COLUMN`, and create the table if it is new."""
    table, column = ('"' + each.replace('"', '""') + '"' for each in label.rsplit(".", 1))
    with closing(sqlite3.connect(file, autocommit=False)) as connection:
        connection.execute(f"CREATE TABLE IF NOT EXISTS {table} (id INTEGER PRIMARY KEY, {column} TEXT)")
        connection.executemany(f"INSERT INTO {table} ({column}) VALUES (?)", [(each,) for each in values])
        connection.commit()


def read_classes(stdout):
    """Return the samples of each class that has any."""
    fields = json.loads(stdout)
    return {name: sorted(fields[name]["samples"]) for name in CLASSES if name in fields and fields[name]["count"]}
