"""Lets several statements see one moment of a table, so that a row whose key changes is seen all the same.

The snapshot keeps no lock between its statements. If a migration rebuilds the table meanwhile, the server refuses to
read on. It does not notice if a copy takes the table's name, although the snapshot may see only a part of that copy.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from garbagetruck.survey.databases.mysql.connection import TABLE_CHANGED, Connection, ServerError


@contextmanager
def keeping_snapshot(connection: Connection) -> Iterator[None]:
    """Raise `ServerError` at the end if any table has lost its name, since it may be such a copy."""
    tables = set(connection.fetch("SHOW TABLES"))
    connection.fetch("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    connection.fetch("START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY")
    try:
        connection.fetch("SAVEPOINT unlocked")
        yield
    finally:
        with suppress(ServerError):  # the connection is lost, which the next statement reports
            connection.fetch("ROLLBACK")
    if not tables <= set(connection.fetch("SHOW TABLES")):
        raise ServerError(connection.title, TABLE_CHANGED, "a table was renamed or dropped meanwhile")


def release_locks(connection: Connection) -> None:
    """Let a waiting migration go first, and keep the snapshot."""
    connection.fetch("ROLLBACK TO unlocked")
