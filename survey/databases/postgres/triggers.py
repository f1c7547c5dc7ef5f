"""Finds the triggers that version 0.8 had the user install, and reads the values that they have seen rows drop."""

from garbagetruck.survey.databases.postgres.catalog import quote
from garbagetruck.survey.databases.postgres.server import FOR_OWN_STATEMENTS, Server
from garbagetruck.survey.errors import Failure, SurveyError

_HAS_TRIGGERS = """SELECT EXISTS (
    SELECT FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace
    WHERE nspname = 'garbagetruck' AND proname ~ '^garbagetruck_[a-z0-9_]*_[0-9a-f]{8}$')"""
_MAY_READ = """SELECT has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT')
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = 'garbagetruck' AND relname = 'dropped'"""
# A file that was handed over is an orphan, or it is gone and another file may have its name.
_DROPPED = "SELECT DISTINCT value FROM garbagetruck.dropped WHERE place = $1 AND stage <> 'handed over'"


async def read_dropped_values(server: Server, name: str) -> list[bytes] | None:
    """Return None if the database has no such triggers, not even for a declaration with another name."""
    async with server.transaction(FOR_OWN_STATEMENTS) as connection:
        if not await connection.fetchval(_HAS_TRIGGERS):
            return None
        may_read = await connection.fetchval(_MAY_READ)
        rows = await connection.fetch(_DROPPED, name) if may_read else []
    if may_read is False:
        role = quote(server.role)
        problem = f"in {server.title}, the role {role} may not read what the triggers of version 0.8 have noted"
        grants = f"GRANT USAGE ON SCHEMA garbagetruck TO {role}; GRANT SELECT ON garbagetruck.dropped TO {role};"
        raise SurveyError(Failure.PERMISSION, problem, f"run this as an administrator: {grants}")
    return [value.encode() for (value,) in rows]
