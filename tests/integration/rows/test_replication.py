"""Logical replication of the application's database goes on, and its subscriber can take over."""

import asyncio
import subprocess
from contextlib import asynccontextmanager

import asyncpg
import pytest

from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.handlers.sql.references.approvals import write_token
from garbagetruck.cluster.handlers.sql.references.rows_max import Span
from garbagetruck.storage.embedded.server import USER
from tests.integration.rows.place import name_values, open_place, start_handler
from tests.support.references import application_database, postgres_server
from tests.support.waiting import eventually

EVERYTHING = "ALL TABLES"
THE_APPLICATIONS = "TABLE users, photos, avatars"
OPTIONS = {"wal_level": "logical", "wal_retrieve_retry_interval": "50ms"}


@pytest.fixture(scope="module")
def server():
    with postgres_server(options=OPTIONS) as server:
        yield server


@asynccontextmanager
async def copy_schema(source):
    async with application_database(source.server, source.references, tables="", migrate=False) as copy:
        dump = [source.server.programs / "pg_dump", "--schema-only", source.dsn(USER)]
        schema = await asyncio.to_thread(subprocess.check_output, dump)
        restore = [source.server.programs / "psql", "--quiet", "--set", "ON_ERROR_STOP=1", copy.dsn(USER)]
        await asyncio.to_thread(subprocess.check_output, restore, input=schema)
        yield copy


@asynccontextmanager
async def replicate(source, copy, published):
    async with source.connect(USER) as publisher, copy.connect(USER) as subscriber:
        await publisher.execute(f"CREATE PUBLICATION everything FOR {published}")
        await publisher.execute("SELECT pg_create_logical_replication_slot($1, 'pgoutput')", copy.name)
        await subscriber.execute(
            f"CREATE SUBSCRIPTION {copy.name} CONNECTION '{source.dsn(USER)}' PUBLICATION everything"
            " WITH (create_slot = false)"
        )
        try:
            is_copied = "SELECT bool_and(srsubstate IN ('r', 's')) FROM pg_subscription_rel"
            await eventually(lambda: subscriber.fetchval(is_copied))
            yield
            await source.application.execute("INSERT INTO users VALUES (1)")
            await eventually(lambda: subscriber.fetchval("SELECT count(*) FROM users"))
        finally:
            await subscriber.execute(f"DROP SUBSCRIPTION {copy.name}")


@pytest.mark.parametrize("published", [EVERYTHING, THE_APPLICATIONS])
async def test_subscriber_takes_over_with_each_entry_once(server, published):
    early, late = name_values(11, "early"), name_values(11, "late")
    async with open_place(server, rows_max=10) as old, copy_schema(old.database) as copy:
        async with replicate(old.database, copy, published):
            await old.drop(*early)
            await old.run("INSERT INTO avatars (key) VALUES ('photos/avatar'); TRUNCATE avatars")
            assert await old.rows.find_excess()
        await copy.owner.execute(copy.migration)
        async with start_handler(copy) as new:
            await new.drop(*late)
            assert await new.entries() == sorted([*early, *late, "photos/avatar"])
            assert await new.rows.approve((await new.rows.find_excess()).token) == 23
            await new.rows.age(new.rows.declaration.undo_window_ms)
            assert len(await new.take()) == 23


@pytest.mark.parametrize("published", [EVERYTHING, THE_APPLICATIONS])
async def test_tombstone_refuses_no_replicated_row(server, published):
    async with open_place(server) as old, copy_schema(old.database) as copy:
        await copy.owner.execute("INSERT INTO garbagetruck.tombstones (place, value) VALUES ('photos', 'photos/a')")
        await old.insert("photos/a")
        async with replicate(old.database, copy, published):
            await old.insert("photos/a")
        assert await copy.owner.fetchval("SELECT count(*) FROM photos") == 2
        with pytest.raises(asyncpg.ForeignKeyViolationError):
            await copy.application.execute("INSERT INTO avatars (key) VALUES ('photos/a')")


async def test_removal_frees_a_copy_of_the_schema(server):
    async with application_database(server) as source, copy_schema(source) as copy:
        await copy.owner.execute(copy.removal)
        await copy.application.execute("INSERT INTO photos (key) VALUES ('photos/a'), ('other'); DELETE FROM photos")
        assert await copy.owner.fetchval("SELECT to_regnamespace('garbagetruck')") is None


async def test_approval_from_another_server_is_refused(place):
    await place.drop(*name_values(11))
    token = write_token(place.rows.declaration, "99999999999:99999999999:", [Span(0, 2**42, 10)])
    with pytest.raises(RowsUnknownError, match="ask again"):
        await place.rows.approve(token)
