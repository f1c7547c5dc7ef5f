"""A worker that deletes rows by the id that it has observed. Usage: python sqlite_row.py HANDLER DATABASE

    CREATE TABLE drafts (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, body TEXT)

A lease names a draft by `name`, which may be reused. AUTOINCREMENT never reuses an id, so a late DELETE by id spares a
newer draft of the same name. The name therefore needs no embargo.
"""

import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import garbagetruck


def main(handler: str, path: Path) -> None:
    def connect() -> closing[sqlite3.Connection]:
        """Each call gets its own connection, because calls run on several threads."""
        return closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", uri=True, timeout=30))

    def observe(task: garbagetruck.Task) -> object:
        with connect() as database:
            row = database.execute("SELECT id FROM drafts WHERE name = ?", [task.path]).fetchone()
        return row and row[0]

    def delete(task: garbagetruck.Task) -> int:
        with connect() as database, database:  # `with database` commits
            return database.execute("DELETE FROM drafts WHERE id = ?", [task.identity]).rowcount > 0

    with garbagetruck.connect_sync() as truck:
        truck.work(handler, delete, observe=observe, fences=True)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
