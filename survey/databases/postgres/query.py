"""Runs a user's query so that it cannot write.

It runs as a subquery, which no other kind of statement can be, and in a read-only transaction. It is also rolled back,
because such a transaction lets a function change the session, and before PostgreSQL 16 a large object.
"""

from garbagetruck.survey.databases.postgres.background import Outlet
from garbagetruck.survey.databases.postgres.server import Server
from garbagetruck.survey.databases.postgres.values import decode, write_encoded
from garbagetruck.survey.errors import Failure, SurveyError

ROWS_MAX = 5_000
"""The most rows that are fetched at once."""
QUERY_REMEDY = "correct `query`, which must be one SELECT without parameters"

_VALUE_OVERHEAD_BYTES = 40


async def run_query(server: Server, query: str, outlet: Outlet[bytes]) -> None:
    """Put the values of all columns into the outlet. Raise `SurveyError`, or an error of the driver."""
    if "\0" in query:
        raise SurveyError(Failure.SETTINGS, "`query` has a NUL character", QUERY_REMEDY)
    query = query.rstrip("; \t\r\n")
    async with server.transaction() as connection:
        await connection.execute("SAVEPOINT untouched")
        # A query that is valid by itself cannot close the parenthesis that is put around it.
        described = await connection.prepare(query, name="")
        are_binary = [each.type.name == "bytea" for each in described.get_attributes()]
        if not are_binary or described.get_parameters():
            flaw = "has a parameter" if are_binary else "returns no column"
            raise SurveyError(Failure.SETTINGS, f"`query` {flaw}", QUERY_REMEDY)
        aliases = [f"v{number}" for number in range(len(are_binary))]
        values = (
            alias if is_binary else write_encoded(f"{alias}::pg_catalog.text", server.encoding)
            for alias, is_binary in zip(aliases, are_binary, strict=True)
        )
        wrapped = f"SELECT {', '.join(values)} FROM ({query}\n) AS query ({', '.join(aliases)})"  # noqa: S608
        cursor = await connection.cursor(wrapped)
        while rows := await cursor.fetch(ROWS_MAX):
            found = [
                value if is_binary else decode(value, server.encoding)
                for row in rows
                for value, is_binary in zip(row, are_binary, strict=True)
                if value is not None
            ]
            outlet.put(found, sum(map(len, found)) + _VALUE_OVERHEAD_BYTES * len(found))
            await outlet.wait_for_room()
        await connection.execute("ROLLBACK TO untouched")
