"""A database that cannot store every name, or that stores bytes which are no text, is refused."""

import asyncpg
import pytest

from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.handlers.sql.references.verification import verify_tables
from garbagetruck.storage.embedded.server import USER
from tests.support.references import OWNER, TABLES, ApplicationDatabase


@pytest.mark.parametrize("encoding", ["LATIN1", "SQL_ASCII"])
async def test_only_utf8_is_accepted(database, encoding):
    other = ApplicationDatabase(database.server, encoding.lower(), database.references)
    async with database.connect(USER) as admin:
        await admin.execute(
            f"CREATE DATABASE {other.name} OWNER {OWNER} ENCODING '{encoding}' LOCALE 'C' TEMPLATE template0"
        )
    async with other.connect(OWNER) as owner:
        await owner.execute(TABLES)
        with pytest.raises(asyncpg.RaiseError, match=f"encoding is {encoding}"):
            await owner.execute(other.migration)
        with pytest.raises(RowsUnknownError, match=f"encoding is {encoding}"):
            await verify_tables(owner, other.declarations[0])
