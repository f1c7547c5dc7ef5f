"""The printed SQL, as the owner of the tables runs it."""

import asyncio
import subprocess
import textwrap

import asyncpg
import psycopg
import pytest
import sqlalchemy

from garbagetruck.cluster.handlers.sql.references.migration import format_migration, format_removal
from garbagetruck.cluster.handlers.sql.references.options import read_declarations
from garbagetruck.cluster.handlers.sql.references.quoting import quote_name, quote_table
from garbagetruck.storage.embedded.server import USER
from tests.integration.migration.looking import doubt, entries, guard_name, identity
from tests.support.references import CLEANER, OWNER, PHOTOS, TABLES, application_database

EVERYTHING = """
SELECT 'schema ' || nspname || has_schema_privilege('cleaner', oid, 'USAGE') FROM pg_namespace WHERE nspname !~ '^pg_'
UNION ALL SELECT 'relation ' || relname || has_table_privilege('cleaner', oid, 'SELECT')
    || has_table_privilege('cleaner', oid, 'DELETE') FROM pg_class WHERE oid >= 16384
UNION ALL SELECT 'function ' || proname FROM pg_proc WHERE oid >= 16384
UNION ALL SELECT 'trigger ' || tgname FROM pg_trigger
UNION ALL SELECT 'constraint ' || conname FROM pg_constraint WHERE oid >= 16384
"""


async def everything(database):
    return sorted(row[0] for row in await database.owner.fetch(EVERYTHING))


def with_psql(database, script):
    command = [database.server.programs / "psql", "-Xq", "-v", "ON_ERROR_STOP=1", database.dsn(OWNER)]
    subprocess.run(command, input=script, text=True, check=True)


def as_django_does(database, script):
    with psycopg.connect(database.dsn(OWNER)) as connection:
        connection.execute(textwrap.indent(script, "    ").replace("\n", "\r\n"), None)


def as_alembic_does(database, script):
    engine = sqlalchemy.create_engine(database.dsn(OWNER).replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        connection.execute(sqlalchemy.text(script))
    engine.dispose()


@pytest.mark.parametrize("run", [with_psql, as_django_does, as_alembic_does])
async def test_script_runs_twice_and_its_reverse_leaves_nothing(server, run):
    async with application_database(server, migrate=False) as database:
        before = await everything(database)
        assert "\\" not in database.migration + database.removal
        await asyncio.to_thread(run, database, database.migration)
        first = await identity(database), await everything(database)
        await asyncio.to_thread(run, database, database.migration)
        assert (await identity(database), await everything(database)) == first
        for _ in range(2):
            await asyncio.to_thread(run, database, database.removal)
            assert await everything(database) == before


async def test_missing_role_gets_its_rights_from_a_later_run(server):
    role = "Nodes' role"
    async with application_database(server, migrate=False) as database:
        migration = format_migration(database.declarations, role)
        warnings = asyncio.Queue()
        database.owner.add_log_listener(lambda _, said: said.severity == "WARNING" and warnings.put_nowait(said))
        await database.owner.execute(migration)
        assert f"there is no role {role}," in (await asyncio.wait_for(warnings.get(), 10)).message
        await database.application.execute("INSERT INTO photos (key) VALUES ('photos/1'); DELETE FROM photos")
        assert await entries(database) == ["photos/1"]

        async with database.connect(USER) as admin:
            await admin.execute(f"CREATE ROLE {quote_name(role)} ROLE {CLEANER}")
        await database.cleaner.execute(f"SET ROLE {quote_name(role)}")
        assert "the handler's role lacks a right" in await doubt(database)
        assert "prints, even if it has run before" in await doubt(database)
        await database.owner.execute(migration)
        assert not await doubt(database)
        assert warnings.empty()


async def test_offending_row_is_named_and_nothing_changes(server):
    rows = "INSERT INTO avatars (key) VALUES ('photos/1'), ('/srv/photos/2'), ('photos/a%20b')"
    async with application_database(server, tables=TABLES + rows, migrate=False) as database:
        before = await everything(database)
        with pytest.raises(asyncpg.CheckViolationError, match=r"avatars\.key has the value '/srv/photos/2'") as caught:
            await database.owner.execute(database.migration)
        assert "must begin with 'photos/'" in caught.value.detail
        assert [row["id"] for row in await database.owner.fetch(caught.value.hint.partition("run: ")[2])] == [2, 3]
        assert await everything(database) == before


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("ALTER TABLE avatars RENAME key TO k", "there is no column avatars.key"),
        ("ALTER TABLE avatars ALTER key TYPE char(9)", "byte by byte"),
        ("ALTER TABLE avatars SET UNLOGGED", "not an ordinary, logged table"),
    ],
)
async def test_unfit_column_is_refused(server, change, error):
    with pytest.raises(asyncpg.RaiseError, match=error):
        async with application_database(server, tables=TABLES + change):
            pass


async def test_statements_for_a_large_table_leave_no_rows_to_read(server):
    rows = "INSERT INTO photos (key) SELECT 'photos/' || n FROM generate_series(1, 100) n"
    async with application_database(server, tables=TABLES + rows, migrate=False) as database:
        before = await everything(database)
        advised = [line[2:] for line in database.migration.splitlines() if line.startswith("--     ")]
        await asyncio.to_thread(with_psql, database, "\n".join(advised))
        scans = "SELECT pg_stat_get_xact_numscans('photos'::regclass)"
        async with database.owner.transaction():
            earlier = await database.owner.fetchval(scans)
            await database.owner.execute(database.migration)
            assert await database.owner.fetchval(scans) == earlier
        assert not await doubt(database)
        await database.owner.execute(database.removal)
        assert await everything(database) == before


@pytest.mark.parametrize("index", ["(key, id)", "(key varchar_pattern_ops)", "USING hash (key)"])
async def test_existing_index_and_rights_are_used_and_stay(server, index):
    tables = f"{TABLES} CREATE INDEX own ON photos {index}; GRANT SELECT ON photos TO cleaner"
    async with application_database(server, tables=tables, migrate=False) as database:
        before = await everything(database)
        await database.owner.execute(database.migration)
        assert not await doubt(database)
        assert not await database.owner.fetchval("SELECT to_regclass($1)", f"{guard_name(database)}_index")
        await database.owner.execute(database.removal)
        assert await everything(database) == before


async def test_cleaner_may_delete_only_where_rows_can_be_pending(database):
    granted = await database.owner.fetch(
        "SELECT table_name, privilege_type FROM information_schema.table_privileges"
        " WHERE grantee = 'cleaner' AND table_schema = 'public' ORDER BY 1, 2"
    )
    assert list(map(tuple, granted)) == [("avatars", "SELECT"), ("photos", "DELETE"), ("photos", "SELECT")]


@pytest.mark.parametrize(
    ("schema", "table", "columns"),
    [
        ("Shop", "Photo", ["imageKey", "imagekey"]),
        ("my.shop", 'it\'s a "table" %s', ["$function$ $check$", "a\\b $garbagetruck$"]),
        ("s" * 63, "t" * 63, ["c" * 62 + "1", "c" * 62 + "2"]),
        ("schéma", "ü" * 31, ["é" * 31, "ключ"]),
        ("user", "order", ["select", "old_value"]),
    ],
)
async def test_any_names_work(server, schema, table, columns):
    relation = f"{quote_name(schema)}.{quote_name(table)}"
    definitions = ", ".join(f"{quote_name(each)} text" for each in columns)
    prefix = "/srv/it's (ü) \\ 100%41/"
    name = "Photos.2-" + "x" * 100
    options = {"place": prefix, "columns": [f"{relation}.{quote_name(each)}" for each in columns], "except": ["a'\\"]}
    tables = f"CREATE SCHEMA {quote_name(schema)}; CREATE TABLE {relation} ({definitions})"
    async with application_database(server, {name: options}, tables=tables, migrate=False) as database:
        before = await everything(database)
        await asyncio.to_thread(with_psql, database, database.migration)
        assert not await doubt(database, name)
        assert quote_table(database.declarations[0].columns[0]) == relation
        for drop in ("DELETE FROM", "TRUNCATE"):
            await database.owner.execute(f"INSERT INTO {relation} VALUES ($1, $2)", f"{prefix}1", f"{prefix}2")
            await database.owner.execute(f"{drop} {relation}")
        assert await entries(database, name) == [f"{prefix}{each}" for each in (1, 1, 2, 2)]
        await database.owner.execute(database.removal)
        assert await everything(database) == before


async def test_removal_leaves_other_declarations_working(server):
    tables = "CREATE SCHEMA s; CREATE TABLE s.a (photo text, video text); CREATE TABLE s.b (video text)"
    pending = {"s.a": "false"}
    references = {
        "photos": {"place": "s3://m/photos/", "columns": ["s.a.photo"], "pending": pending},
        "videos": {"place": "s3://m/videos/", "columns": ["s.a.video", "s.b.video"], "pending": pending},
    }
    async with application_database(server, references, tables=tables, migrate=False) as database:
        before = await everything(database)
        await database.owner.execute(database.migration)
        photos, videos = database.declarations
        known = await identity(database, "videos")
        await database.owner.execute("INSERT INTO s.a VALUES ('photos/1', 'videos/1'); DELETE FROM s.a")
        await database.owner.execute(format_removal([photos]))
        assert "has not been migrated" in await doubt(database, "photos")
        assert await identity(database, "videos") == known
        await database.owner.execute("INSERT INTO s.a VALUES ('anything', 'videos/2'); DELETE FROM s.a")
        assert await entries(database, "photos") == []
        assert await entries(database, "videos") == ["videos/1", "videos/2"]
        await database.owner.execute(format_removal([videos]))
        assert await everything(database) == before


async def test_schema_with_another_use_stays(server):
    tables = f"{TABLES} CREATE SCHEMA garbagetruck; CREATE TABLE garbagetruck.snapshots ()"
    async with application_database(server, tables=tables) as database:
        await database.owner.execute(database.removal)
        left = await database.owner.fetch(
            "SELECT relname FROM pg_class WHERE relnamespace = 'garbagetruck'::regnamespace"
        )
        assert [row[0] for row in left] == ["snapshots"]


async def test_column_that_is_no_longer_declared_is_set_free(database):
    database.references = {"photos": PHOTOS | {"columns": ["photos.key"]}}
    await database.owner.execute(database.migration)
    await database.application.execute("INSERT INTO avatars (key) VALUES ('any'), ('photos/1'); DELETE FROM avatars")
    assert await entries(database) == []
    assert not [each for each in await everything(database) if "garbagetruck_photos_avatars" in each]


async def test_column_of_another_declaration_is_refused(database):
    other = read_declarations("other", {"videos": {"place": "/srv/videos", "columns": ["public.photos.key"]}})
    with pytest.raises(asyncpg.RaiseError, match="already belongs to the references named photos"):
        await database.owner.execute(format_migration(other, CLEANER))


async def test_name_of_another_handlers_declaration_is_refused(database):
    other = read_declarations("other", database.references)
    for script in (format_removal(other), format_migration(other, CLEANER)):
        with pytest.raises(asyncpg.RaiseError, match="the handler app already has") as caught:
            await database.owner.execute(script)
    await database.owner.execute(caught.value.hint.partition("run: ")[2])
    await database.owner.execute(format_migration(other, CLEANER))
    assert not await doubt(database)


async def test_newer_format_is_left_alone(database):
    await database.owner.execute("UPDATE garbagetruck.places SET format = 2")
    for script in (database.migration, database.removal):
        with pytest.raises(asyncpg.RaiseError, match="a newer GarbageTruck"):
            await database.owner.execute(script)


async def test_entries_outside_a_new_prefix_are_forgotten(database):
    await database.application.execute("INSERT INTO photos (key) VALUES ('photos/1'), ('photos/a/1'); TRUNCATE photos")
    database.references = {"photos": PHOTOS | {"place": "s3://media/photos/a/"}}
    await database.owner.execute(database.migration)
    assert await entries(database) == ["photos/a/1"]
