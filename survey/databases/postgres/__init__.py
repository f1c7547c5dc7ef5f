"""Reads PostgreSQL 13 or newer, through asyncpg (the extra `postgres`)."""

from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.databases.postgres.address import parse_address
from garbagetruck.survey.databases.postgres.database import PostgresDatabase


def open_postgres(dsn: str, password: str) -> Database:
    """Connect to the database at this address. Raise `SurveyError`."""
    address = parse_address(dsn)
    address.password = address.password or password
    database = PostgresDatabase(address)
    try:
        database.connect()
    except BaseException:
        database.close()
        raise
    return database
