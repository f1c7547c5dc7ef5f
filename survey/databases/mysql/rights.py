"""Proves that the user may read the whole database.

The catalog hides the tables and columns on which the user has no right, so rights on those that it shows prove nothing.
Only SELECT on the database itself does. The server is asked for a table that does not exist: it admits that only to a
user who could read any table there. So roles, patterns and partial revokes count exactly as the server counts them.
"""

import uuid

from garbagetruck.survey.databases.mysql.connection import (
    DATABASE_DENIED,
    NO_SUCH_TABLE,
    TABLE_DENIED,
    Connection,
    ServerError,
    quote,
)
from garbagetruck.survey.errors import Failure, SurveyError


def require_whole_database(connection: Connection, database: str) -> None:
    """Enter the database. Raise `SurveyError`, with the GRANT, unless the user may read all of it."""
    try:
        connection.fetch(f"USE {quote(database)}")  # a session learns of changed rights on a database only here
        connection.fetch(f"SELECT * FROM garbagetruck_{uuid.uuid4().hex}")  # noqa: S608
    except ServerError as error:
        if error.code == NO_SUCH_TABLE:
            return
        if error.code not in (DATABASE_DENIED, TABLE_DENIED):
            raise
    problem = f"the user may not read all of {connection.title}, and the server hides what it may not read"
    grant = f"GRANT SELECT ON {quote(database)}.* TO {find_account(connection)}"
    remedy = f"check the database's name, and run this, or give the user a default role that has the right: {grant}"
    raise SurveyError(Failure.PERMISSION, problem, remedy)


def find_account(connection: Connection) -> str:
    """Return the account that the server has matched, as a GRANT writes it."""
    user, _, host = connection.fetch("SELECT CURRENT_USER()")[0][0].decode().rpartition("@")
    return f"{quote(user)}@{quote(host)}"
