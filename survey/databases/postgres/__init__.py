"""Reads PostgreSQL 13 or newer, through asyncpg (the extra `postgres`)."""

import os

from garbagetruck.storage.postgres.address import Address
from garbagetruck.storage.postgres.tls_mode import CHOOSE_TLS_MODE, NO_TLS_MODE, lacks_tls_mode
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.databases.postgres.database import PostgresDatabase
from garbagetruck.survey.errors import Failure, SurveyError


def open_postgres(dsn: str) -> Database:
    """Connect to the database at this address. Raise `SurveyError`."""
    database = PostgresDatabase(_parse_address(dsn))
    try:
        database.connect()
    except BaseException:
        database.close()
        raise
    return database


def _parse_address(dsn: str) -> Address:
    try:
        address = Address(dsn)
    except ValueError as error:
        raise _refuse_address(str(error)) from None
    if address.problem:
        raise _refuse_address(address.problem)
    if lacks_tls_mode(address, address.hosts, os.environ):
        raise SurveyError(Failure.SETTINGS, f"the address {NO_TLS_MODE}", CHOOSE_TLS_MODE)
    if len(address.hosts) > 1 and not address.target_session_attrs:
        address.target_session_attrs = "primary"  # the pool's default would refuse a role that is read-only by default
    return address


def _refuse_address(message: str) -> SurveyError:
    problem, _, remedy = message.partition("; ")
    return SurveyError(Failure.SETTINGS, problem, remedy or "write postgresql://ROLE@HOST/DATABASE")
