"""Reads the defaults of a database, and those of its views, routines, triggers and events that the user may see."""

from garbagetruck.survey.databases.mysql.catalog import ask
from garbagetruck.survey.databases.mysql.connection import Connection

_STATEMENTS = (
    "SELECT view_definition FROM information_schema.views WHERE table_schema = DATABASE()",
    "SELECT column_default FROM information_schema.columns WHERE table_schema = DATABASE()",
    "SELECT generation_expression FROM information_schema.columns WHERE table_schema = DATABASE()",
    # MySQL shows the default of a binary column in hexadecimal.
    """SELECT UNHEX(SUBSTRING(column_default, 3)) FROM information_schema.columns
       WHERE table_schema = DATABASE() AND column_default LIKE '0x%'""",
    "SELECT routine_definition FROM information_schema.routines WHERE routine_schema = DATABASE()",
    "SELECT action_statement FROM information_schema.triggers WHERE trigger_schema = DATABASE()",
    "SELECT event_definition FROM information_schema.events WHERE event_schema = DATABASE()",
)


def fetch_definitions(connection: Connection) -> list[bytes | None]:
    return [each for statement in _STATEMENTS for (each,) in ask(connection, statement)]
