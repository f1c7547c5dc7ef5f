"""A database that was migrated with a release's SQL goes on working."""

from pathlib import Path

import asyncpg
import pytest

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.references import Answer
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from tests.released.references import MORE_TABLES, REFERENCES
from tests.support.references import TABLES, application_database, postgres_server

RECORDS = sorted(Path(__file__).parent.glob("*/references.sql"))


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server


@pytest.fixture(params=RECORDS, ids=lambda record: record.parent.name)
def record(request):
    return request.param


@pytest.fixture
async def database(server, record):
    async with application_database(server, REFERENCES, tables=TABLES + MORE_TABLES, migrate=False) as database:
        await database.owner.execute(record.read_text())
        yield database


@pytest.fixture
async def places(database):
    handler = make_sql_handler_factory(run_directly)(database.handler_options(), "app")
    await handler.start()
    yield handler.row_databases
    await handler.stop()


def test_there_is_a_record():
    assert RECORDS


async def test_old_triggers_and_todays_decisions_agree(database, places):
    assert await places["notes"].identify_tables()
    photos = places["photos"]
    tables = await photos.identify_tables()
    insert = "INSERT INTO photos (key) VALUES ($1)"
    await database.application.executemany(insert, [["photos/held"], ["photos/dropped"]])
    await database.application.execute("DELETE FROM photos WHERE key = 'photos/dropped'")
    files = [["photos/held"], ["photos/dropped"], ["photos/open"], ["photos/free"]]
    async with database.application.transaction():
        await database.application.execute(insert, "photos/open")
        decisions = await photos.decide(files, tables, lambda: True)
    assert [each.answer for each in decisions] == [Answer.HELD, Answer.HELD, Answer.BUSY, Answer.FREE]
    with pytest.raises(asyncpg.ForeignKeyViolationError):
        await database.application.execute(insert, "photos/free")
    await photos.age(photos.declaration.undo_window_ms)
    assert [each.value for each in await photos.take_due(10, tables)] == ["photos/dropped"]


async def test_todays_migration_is_no_rebuild(database, places):
    before = await places["photos"].identify_tables()
    await database.owner.execute(database.migration)
    assert await places["photos"].identify_tables() == before


@pytest.mark.parametrize("is_old", [True, False])
async def test_either_removal_works(database, record, is_old):
    await database.owner.execute(record.with_name("references_removal.sql").read_text() if is_old else database.removal)
    assert await database.owner.fetchval("SELECT to_regnamespace('garbagetruck')") is None
