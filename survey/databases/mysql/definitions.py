"""Reads the defaults and the views of a database, and those of its routines, triggers and events that the user sees."""

from garbagetruck.survey.databases.mysql.catalog import ask
from garbagetruck.survey.databases.mysql.connection import Connection, quote
from garbagetruck.survey.databases.mysql.rights import find_account
from garbagetruck.survey.errors import Failure, SurveyError

_VIEWS = "SELECT table_name, view_definition FROM information_schema.views WHERE table_schema = DATABASE()"
_OTHERS = (
    "SELECT column_default FROM information_schema.columns WHERE table_schema = DATABASE()",
    # MySQL shows the default of a binary column in hexadecimal.
    """SELECT UNHEX(SUBSTRING(column_default, 3)) FROM information_schema.columns
       WHERE table_schema = DATABASE() AND column_default LIKE '0x%'""",
    "SELECT routine_definition FROM information_schema.routines WHERE routine_schema = DATABASE()",
    "SELECT action_statement FROM information_schema.triggers WHERE trigger_schema = DATABASE()",
    "SELECT event_definition FROM information_schema.events WHERE event_schema = DATABASE()",
)


def fetch_definitions(connection: Connection, database: str) -> list[bytes]:
    """Raise `SurveyError`, with the GRANT, if the server hides the definition of a view."""
    views: dict[bytes, bytes] = dict(ask(connection, _VIEWS))
    if hidden := [name for name, definition in views.items() if not definition]:
        problem = (
            f"the user may not see which files the view {quote(hidden[0].decode())} of {connection.title} mentions"
        )
        grant = f"GRANT SHOW VIEW ON {quote(database)}.* TO {find_account(connection)}"
        raise SurveyError(Failure.PERMISSION, problem, f"run this as an administrator: {grant}")
    return [*views.values(), *(each for statement in _OTHERS for (each,) in ask(connection, statement))]
