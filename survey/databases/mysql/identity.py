"""Tells a database from any other, and from itself after a restore.

There are no timelines. But a dump creates every table anew, and a physical backup gets another `server_uuid` in MySQL
and new files in MariaDB, which takes the time of a table's creation from its file.
"""

from garbagetruck.survey.databases.mysql.catalog import ask
from garbagetruck.survey.databases.mysql.connection import Connection

_OLDEST_TABLE = """SELECT DATABASE(), MIN(create_time) FROM information_schema.tables
    WHERE table_schema = DATABASE() AND engine <> 'MEMORY'"""


def read_identity(connection: Connection) -> str:
    """Return a text that may also change when the oldest table is rebuilt. Raise `ServerError`."""
    connection.fetch("SET time_zone = '+00:00'")
    server = connection.fetch("SELECT @@server_id" if connection.is_mariadb else "SELECT @@server_uuid")[0]
    oldest = ask(connection, _OLDEST_TABLE)[0]
    return b"/".join(each or b"" for each in (*server, *oldest)).decode()
