"""After each mishap the nodes are in doubt and say why, or they see that the tables were rebuilt."""

import asyncio
import json
import subprocess

import asyncpg
import pytest

from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from garbagetruck.cluster.handlers.sql.references.verification import verify_tables
from tests import programs
from tests.integration.migration.looking import bury, doubt, entries, guard_name, identity
from tests.support.references import OWNER, PHOTOS, TABLES, application_database

NO_INDEX = "DROP INDEX {guard}_index;"
NO_CHECK = "ALTER TABLE photos DROP CONSTRAINT {guard};"
NO_TRIGGER = "DROP TRIGGER {guard} ON photos;"
CALL = "EXECUTE FUNCTION garbagetruck.{guard}(); ALTER TABLE photos ENABLE ALWAYS TRIGGER {guard}"
EMPTY_BODY = "RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS 'BEGIN RETURN NULL; END'"
REPAIRED_BY_THE_MIGRATION = {
    NO_TRIGGER: "lacks the trigger",
    "DROP TRIGGER {guard}_truncate ON photos": "lacks the trigger",
    "ALTER TABLE photos DISABLE TRIGGER USER": "is disabled",
    "ALTER TABLE photos ENABLE TRIGGER USER": "not enabled ALWAYS",
    "ALTER TABLE photos ENABLE REPLICA TRIGGER {guard}": "not enabled ALWAYS",
    NO_TRIGGER + "CREATE TRIGGER {guard} AFTER DELETE ON photos FOR EACH ROW " + CALL: "was changed",
    NO_TRIGGER
    + "CREATE TRIGGER {guard} AFTER INSERT OR UPDATE OF id OR DELETE ON photos FOR EACH ROW "
    + CALL: "was changed",
    NO_CHECK: "lacks its CHECK",
    NO_CHECK + "ALTER TABLE photos ADD CONSTRAINT {guard} CHECK (key <> 'a')": "CHECK of photos.key was changed",
    NO_CHECK + "ALTER TABLE photos ADD CONSTRAINT {guard} CHECK (true)": "CHECK of photos.key was changed",
    NO_INDEX: "lacks a valid index",
    NO_INDEX + "CREATE INDEX ON photos (key) WHERE id > 1": "lacks a valid index",
    NO_INDEX + "CREATE INDEX ON photos (id, key)": "lacks a valid index",
    NO_INDEX + "CREATE INDEX ON photos (lower(key))": "lacks a valid index",
    NO_INDEX + "CREATE INDEX ON photos USING brin (key)": "lacks a valid index",
    NO_INDEX + 'CREATE INDEX ON photos (key COLLATE "POSIX")': "lacks a valid index",
    "CREATE OR REPLACE FUNCTION garbagetruck.{guard}() " + EMPTY_BODY: "was changed",
    "ALTER FUNCTION garbagetruck.{guard} SECURITY INVOKER": "was changed",
    "ALTER FUNCTION garbagetruck.{guard} RESET search_path": "was changed",
    "ALTER FUNCTION garbagetruck.refer STABLE": "garbagetruck.refer is missing or was changed",
    "GRANT EXECUTE ON FUNCTION garbagetruck.{guard} TO PUBLIC": "every role may execute",
    "DROP FUNCTION garbagetruck.refer": "garbagetruck.refer is missing",
    "REVOKE DELETE ON photos FROM cleaner": "lacks DELETE on photos",
    "REVOKE SELECT ON avatars FROM cleaner": "avatars",
    "REVOKE INSERT ON garbagetruck.tombstones FROM cleaner": "lacks INSERT",
    "REVOKE USAGE ON SCHEMA garbagetruck FROM cleaner": "permission denied",
}
REBUILT = {
    "DELETE FROM garbagetruck.places": "has not been migrated",
    "DROP TABLE garbagetruck.dropped": "does not exist",
    "DROP SCHEMA garbagetruck CASCADE": "does not exist",
    "DROP TABLE photos; CREATE TABLE photos (key text, state text)": "run the migration",
    "ALTER TABLE photos RENAME key TO old; ALTER TABLE photos ADD key text": "is not the column that was migrated",
    "ALTER TABLE photos DROP key; ALTER TABLE photos ADD key text": "lacks its CHECK",
}
CASELESS = "CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false);"
FOR_THE_OPERATOR = {
    "DROP TABLE photos": '"photos" does not exist; if the table was renamed',
    "ALTER TABLE photos RENAME TO pictures": '"photos" does not exist; if the table was renamed',
    "ALTER TABLE photos RENAME TO t; CREATE VIEW photos AS TABLE t; GRANT ALL ON photos TO cleaner": "is a view",
    "ALTER TABLE photos SET UNLOGGED": "photos is unlogged",
    "ALTER TABLE garbagetruck.dropped SET UNLOGGED": "dropped is unlogged",
    "ALTER TABLE photos ENABLE ROW LEVEL SECURITY": "BYPASSRLS",
    "ALTER TABLE garbagetruck.dropped ENABLE ROW LEVEL SECURITY": "BYPASSRLS",
    "CREATE TABLE child () INHERITS (photos)": "add child.key to `columns`",
    "ALTER TABLE photos ALTER key TYPE char(200)": "does not compare names byte by byte",
    "CREATE EXTENSION citext; ALTER TABLE photos ALTER key TYPE citext": "does not compare names byte by byte",
    CASELESS + "ALTER TABLE photos ALTER key TYPE text COLLATE caseless": "does not compare names byte by byte",
    "UPDATE garbagetruck.places SET format = 2": "upgrade the nodes",
    "DROP INDEX garbagetruck.tombstones_by_value": "CREATE UNIQUE INDEX",
}
PARTITIONED = """
CREATE TABLE photos (id int, key text, state text) PARTITION BY LIST (id);
CREATE TABLE p1 PARTITION OF photos FOR VALUES IN (1);
CREATE TABLE avatars (key text);
"""


async def test_migration_repairs_what_it_made(database):
    before = await identity(database)
    for mishap, reason in REPAIRED_BY_THE_MIGRATION.items():
        await database.owner.execute(mishap.format(guard=guard_name(database)))
        found = await doubt(database)
        assert reason in found, mishap
        assert "garbagetruck handler sql app" in found
        await database.owner.execute(database.migration)
        assert await identity(database) == before, mishap


async def test_what_is_created_again_has_another_identity(database):
    for mishap, reason in REBUILT.items():
        before = await identity(database)
        await database.owner.execute(mishap)
        assert reason in await doubt(database), mishap
        await database.owner.execute(database.migration)
        assert await identity(database) != before, mishap


@pytest.mark.parametrize("mishap", FOR_THE_OPERATOR)
async def test_doubt_names_its_cause(database, mishap):
    if CASELESS in mishap and not await database.owner.fetch("SELECT FROM pg_collation WHERE collprovider = 'i'"):
        programs.leave_out("a PostgreSQL with ICU")
    await database.owner.execute(mishap)
    assert FOR_THE_OPERATOR[mishap] in await doubt(database)


async def test_row_security_is_a_doubt_even_where_the_handler_allows_it(database):
    await database.owner.execute("ALTER TABLE photos ENABLE ROW LEVEL SECURITY")
    with pytest.raises(RowsUnknownError, match="row-level security applies to photos"):
        await verify_tables(database.cleaner, database.declarations[0])


async def test_advice_restores_the_unique_index(database):
    await database.owner.execute("DROP INDEX garbagetruck.tombstones_by_value")
    await database.owner.execute((await doubt(database)).partition("run: ")[2])
    assert not await doubt(database)


async def test_maintenance_changes_nothing(database):
    before = await identity(database)
    for statement in ("VACUUM FULL photos", "REINDEX TABLE CONCURRENTLY photos", "ALTER TABLE photos ADD more int"):
        await database.owner.execute(statement)
        assert await identity(database) == before


@pytest.mark.parametrize(("option", "value"), [("prefix", ""), ("except", ["defaults/"]), ("columns", ["photos.key"])])
async def test_declaration_must_be_the_migrated_one(database, option, value):
    database.references = {"photos": PHOTOS | {option: value}}
    assert f"another value of `{option}`" in await doubt(database)
    await database.owner.execute(database.migration)
    assert not await doubt(database)


async def test_replaced_table_is_a_doubt_until_it_goes(database):
    before = await identity(database)
    await database.owner.execute("ALTER TABLE photos RENAME TO old; CREATE TABLE photos (LIKE old)")
    assert await doubt(database)
    await database.owner.execute(database.migration)
    assert "old has the triggers of photos.key, but is not declared" in await doubt(database)
    await database.owner.execute("DROP TABLE old")
    assert await identity(database) != before


async def test_declared_child_table_is_guarded(server):
    references = {"photos": PHOTOS | {"columns": ["photos.key", "child.key"]}}
    async with application_database(
        server, references, tables=TABLES + "CREATE TABLE child () INHERITS (photos)"
    ) as it:
        await it.owner.execute(it.migration)
        assert not await doubt(it)
        await it.application.execute("INSERT INTO child (key) VALUES ('photos/1'); DELETE FROM photos")
        assert await entries(it) == ["photos/1"]
        await it.owner.execute(it.removal)


async def test_partitions_are_guarded(server):
    async with application_database(server, tables=PARTITIONED) as database:
        before = await identity(database)
        await database.owner.execute(
            "CREATE TABLE p2 PARTITION OF photos FOR VALUES IN (2);"
            "CREATE TABLE p3 (state text, key text, id int); ALTER TABLE p3 ADD CONSTRAINT "
            + guard_name(database)
            + await database.owner.fetchval(
                "SELECT ' ' || pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = 'photos'::regclass"
            )
            + "; ALTER TABLE photos ATTACH PARTITION p3 FOR VALUES IN (3)"
        )
        assert await identity(database) == before
        await bury(database, "photos/gone")
        with pytest.raises(asyncpg.ForeignKeyViolationError):
            await database.application.execute("INSERT INTO p3 (id, key) VALUES (3, 'photos/gone')")
        await database.application.execute(
            "INSERT INTO photos SELECT n, 'photos/' || n FROM generate_series(1, 3) n;"
            "DELETE FROM p3; UPDATE photos SET id = 3 WHERE id = 2; TRUNCATE photos"
        )
        assert set(await entries(database)) == {"photos/1", "photos/2", "photos/3"}

        await database.owner.execute("ALTER TABLE p2 DISABLE TRIGGER USER")
        assert "of p2 is disabled" in await doubt(database)
        await database.owner.execute(database.migration)
        await database.owner.execute("ALTER TABLE photos DETACH PARTITION p2; DROP TABLE p2")
        assert await identity(database) == before
        await database.owner.execute("ALTER TABLE p1 SET UNLOGGED")
        assert "p1 is unlogged" in await doubt(database)

        await database.owner.execute(database.removal)
        assert not await database.owner.fetch("SELECT FROM pg_constraint WHERE conname LIKE 'garbagetruck%'")


async def test_owner_adds_a_partition_after_another_role_has_migrated(server):
    async with application_database(server, tables=PARTITIONED, migrate=False) as database:
        async with database.connect("garbagetruck") as superuser:
            await superuser.execute(database.migration)
        await database.owner.execute("CREATE TABLE p2 PARTITION OF photos FOR VALUES IN (2)")
        assert not await doubt(database)


async def test_probe_needs_only_a_database_that_answers(database):
    await database.owner.execute(database.removal)
    handler = make_sql_handler_factory(run_directly)(database.handler_options(), "app")
    await handler.start()
    try:
        await handler.probe()
        async with database.connect("garbagetruck") as superuser:
            await superuser.execute(f"REVOKE CONNECT ON DATABASE {database.name} FROM PUBLIC")
        await handler.stop()
        await handler.start()
        with pytest.raises(AttemptError, match="permission denied"):
            await handler.probe()
    finally:
        await handler.stop()


async def test_verified_tables_cannot_be_replaced(database):
    await database.owner.execute("SET lock_timeout = 10")
    async with database.cleaner.transaction():
        await verify_tables(database.cleaner, database.declarations[0])
        for statement in ("TRUNCATE avatars", "ALTER TABLE photos RENAME key TO k", "DROP TABLE garbagetruck.dropped"):
            with pytest.raises(asyncpg.LockNotAvailableError):
                await database.owner.execute(statement)


async def test_partition_that_is_newer_than_the_snapshot_is_a_doubt(server):
    async with application_database(server, tables=PARTITIONED) as database:
        async with database.cleaner.transaction(isolation="repeatable_read"):
            await database.cleaner.execute("SELECT 1")
            await database.owner.execute("CREATE TABLE p2 PARTITION OF photos FOR VALUES IN (2)")
            with pytest.raises(RowsUnknownError, match="try again"):
                await verify_tables(database.cleaner, database.declarations[0])
        assert not await doubt(database)


async def test_verification_is_too_cheap_to_be_compiled(database):
    class Explaining:
        get_settings = database.cleaner.get_settings

        async def fetchval(self, query, *arguments):
            (self.plan,) = json.loads(await database.cleaner.fetchval(f"EXPLAIN (FORMAT JSON) {query}", *arguments))
            return await database.cleaner.fetchval(query, *arguments)

    connection = Explaining()
    await verify_tables(connection, database.declarations[0])
    assert connection.plan["Plan"]["Total Cost"] < 10_000  # a tenth of the default `jit_above_cost`


async def test_restore_by_the_owner_is_a_rebuild(database, tmp_path):
    await database.owner.execute("ALTER TABLE avatars ALTER key TYPE varchar(300)")
    await database.application.execute("INSERT INTO photos (key) VALUES ('photos/1'), ('photos/2')")
    await database.application.execute("DELETE FROM photos WHERE id = 1")
    before = await identity(database)
    folder = database.server.programs
    for command in (
        [folder / "pg_dump", "--format", "custom", "--file", tmp_path / "dump"],
        [folder / "pg_restore", "--clean", "--exit-on-error", tmp_path / "dump"],
    ):
        await asyncio.to_thread(subprocess.run, [*command, "--dbname", database.dsn(OWNER)], check=True)
    assert await identity(database) != before
    await database.application.execute("DELETE FROM photos")
    assert await entries(database) == ["photos/1", "photos/2"]


@pytest.mark.long
@pytest.mark.parametrize("jobs", ["1", "2"])
async def test_no_moment_of_a_restore_passes_without_its_rows(database, tmp_path, jobs):
    await database.application.execute("INSERT INTO photos (key) SELECT 'photos/' || generate_series(1, 20000)")
    folder = database.server.programs
    address = ["--dbname", database.dsn(OWNER)]
    dump = [folder / "pg_dump", "--format", "custom", "--file", tmp_path / "dump", *address]
    await asyncio.to_thread(subprocess.run, dump, check=True)
    restore = [folder / "pg_restore", "--clean", "--jobs", jobs, tmp_path / "dump", *address]
    restoring = asyncio.create_task(asyncio.to_thread(subprocess.run, restore, check=True))
    doubts = 0
    while not restoring.done():
        try:
            async with database.cleaner.transaction():
                await verify_tables(database.cleaner, database.declarations[0])
                assert await database.cleaner.fetchval("SELECT count(*) FROM photos") == 20_000
        except RowsUnknownError:
            doubts += 1
    await restoring
    assert doubts
    assert not await doubt(database)


async def test_config_check_verifies_each_declaration(database):
    async def check():
        handler = make_sql_handler_factory(run_directly)(database.handler_options(), "app")
        return await asyncio.to_thread(handler.check)

    assert await check() == []
    await database.owner.execute("ALTER TABLE photos RENAME state TO status")
    database.references = {
        "photos": PHOTOS,
        "videos": {"place": "/srv/videos", "columns": ["photos.status"]},
    }
    pending, videos = await check()
    assert pending.startswith("references.photos.pending: ")
    assert 'column "state" does not exist' in pending
    assert videos.startswith("references.videos: the database has not been migrated")
