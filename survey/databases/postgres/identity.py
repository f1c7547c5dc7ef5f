"""Tells a database from any other, and from itself after a recovery to an earlier point."""

from garbagetruck.storage.postgres.pool import DATABASE_ID, SERVER_ID
from garbagetruck.survey.databases.postgres.server import FOR_OWN_STATEMENTS, Server

_MAY_READ_CONTROL_FILE = """SELECT has_function_privilege('pg_control_system()', 'EXECUTE')
    AND has_function_privilege('pg_control_checkpoint()', 'EXECUTE')
    AND has_function_privilege('pg_control_recovery()', 'EXECUTE')"""
# The checkpoint has the new timeline only minutes after a recovery has ended.
_WITH_TIMELINE = f"""SELECT concat(({DATABASE_ID}), '/', greatest(timeline_id, min_recovery_end_timeline))
    FROM pg_control_checkpoint(), pg_control_recovery()"""  # noqa: S608
_WITH_START = f"SELECT concat(oid, '/', ({SERVER_ID})) FROM pg_database WHERE datname = current_database()"  # noqa: S608


async def read_identity(server: Server) -> str:
    """Return what a standby shares with its primary.

    Every role may read the control file, unless that was revoked. Then any restart may have been a recovery.
    """
    async with server.transaction(FOR_OWN_STATEMENTS) as connection:
        may_read = await connection.fetchval(_MAY_READ_CONTROL_FILE)
        return str(await connection.fetchval(_WITH_TIMELINE if may_read else _WITH_START))
