"""What the CHECK and the triggers do to an application's writes."""

import asyncio

import asyncpg
import pytest

from garbagetruck.cluster.handlers.sql.references import tables
from tests.integration.migration.looking import bury, count_locks, doubt, entries, guard_name, identity, is_locked
from tests.support.references import PHOTOS, TABLES, application_database

INSERT = "INSERT INTO photos (key) VALUES ($1)"
MANY = "INSERT INTO {} (key) SELECT '{}/' || n FROM generate_series({}, {}) n"
ISOLATIONS = ["read_committed", "repeatable_read", "serializable"]
TWO_PLACES = {
    "photos": {"place": "s3://media/photos/", "columns": ["photos.key"]},
    "avatars": {"place": "s3://media/avatars/", "columns": ["avatars.key"]},
}
PLAIN = [
    "a",
    "2026/a.jpg",
    "100% #1 (ü).jpg",
    ".a",
    "a..b",
    "...",
    " a",
    "a+b",
    "it's",
    "50%",
    "%zz",
    "日本.png",
    "a:b",
]
BAD_SEGMENTS = ["", "/a", "a/", "a//b", ".", "..", "./a", "../a", "a/../b", "a/.", "a/.."]
BAD_CHARACTERS = [
    "a%C3%A9",
    "a%2fb",
    "a?v=2",
    "a\\b",
    "a\nb",
    "a\n",
    "a\t",
    "a\x7f",
    "a\x85b",
    "a ",
    "a\xa0",
    "a\u3000",
]


async def accepted(database, values):
    found = []
    for value in values:
        try:
            await database.application.execute(INSERT, value)
        except asyncpg.CheckViolationError:
            continue
        found.append(value)
    return found


@pytest.mark.parametrize("prefix", ["photos/", "", "s3://media/photos/"])
async def test_only_plain_values_are_stored(server, prefix):
    async with application_database(server, {"photos": PHOTOS | {"prefix": prefix}}) as database:
        plain = [prefix + each for each in PLAIN]
        others = ["/photos/a", "https://cdn.example/photos/a"]
        if prefix:
            others += ["a", "Photos/a", "media/photos/a"]
        bad = [prefix + each for each in BAD_SEGMENTS + BAD_CHARACTERS if prefix + each]
        assert await accepted(database, [None, "", *plain, *bad, *others]) == [None, "", *plain]
        await database.application.execute("DELETE FROM photos")
        assert await entries(database) == sorted(plain)
        assert not await doubt(database)


async def test_value_that_azure_takes_for_another_is_refused(server):
    async with application_database(
        server, {"photos": PHOTOS | {"place": "az://media/photos/"}}, migrate=False
    ) as database:
        await database.application.execute(INSERT, "photos/a.jpg.")
        with pytest.raises(asyncpg.CheckViolationError, match="In az://media/photos/, no segment can end with a dot"):
            await database.owner.execute(database.migration)
        await database.application.execute("DELETE FROM photos")
        await database.owner.execute(database.migration)
        assert await accepted(database, ["photos/a.jpg", "photos/a.jpg.", "photos/b./a.jpg"]) == ["photos/a.jpg"]
        assert not await doubt(database)


async def test_excepted_values_are_allowed_and_leave_no_entry(server):
    exceptions = ["defaults/", "https://", "photos/stock/"]
    async with application_database(server, {"photos": PHOTOS | {"except": exceptions}}) as database:
        allowed = ["defaults/a.png", "https://example.org/a%20b?s=80", "photos/stock/a", "photos/a"]
        assert await accepted(database, [*allowed, "defaults/../photos/a", "photos/stock/../a"]) == allowed
        await database.application.execute("DELETE FROM photos")
        assert await entries(database) == ["photos/a"]


async def test_every_way_to_drop_a_value_writes_an_entry(database):
    upsert = "INSERT INTO photos (id, key) VALUES (4, 'photos/u') ON CONFLICT (id) DO UPDATE SET key = excluded.key"
    await database.owner.execute(
        "INSERT INTO users VALUES (1), (2);"
        "CREATE FUNCTION swap() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN NEW.key := 'photos/s'; RETURN NEW; END$$;"
        "CREATE TRIGGER swap BEFORE UPDATE ON photos FOR EACH ROW WHEN (NEW.state = 'swap') EXECUTE FUNCTION swap()"
    )
    await database.application.execute(MANY.format("photos", "photos", 1, 6))
    for statement, dropped in [
        ("UPDATE photos SET state = 'pending', key = key, owner = CASE id WHEN 6 THEN 1 END", []),
        ("BEGIN; DELETE FROM photos; ROLLBACK", []),
        ("DELETE FROM photos WHERE id = 1", ["1"]),
        ("UPDATE photos SET key = 'photos/n' WHERE id = 2", ["2"]),
        ("UPDATE photos SET key = NULL WHERE id = 3", ["3"]),
        (upsert, ["4"]),
        ("UPDATE photos SET state = 'swap' WHERE id = 5", ["5"]),
        ("DELETE FROM users WHERE id = 1", ["6"]),
        ("TRUNCATE users CASCADE", ["n", "s", "u"]),
    ]:
        await database.application.execute(statement)
        assert await entries(database) == [f"photos/{each}" for each in dropped], statement
        await database.owner.execute(f"DELETE FROM {tables.DROPPED}")


async def test_triggers_fire_for_a_replica(database):
    await bury(database, "photos/gone")
    async with database.connect("garbagetruck") as superuser:
        await superuser.execute("SET session_replication_role = replica")
        await superuser.execute(MANY.format("photos", "photos", 1, 2))
        await superuser.execute("DELETE FROM photos WHERE id = 1; TRUNCATE photos")
        with pytest.raises(asyncpg.ForeignKeyViolationError):
            await superuser.execute(INSERT, "photos/gone")
    assert await entries(database) == ["photos/1", "photos/2"]


@pytest.mark.parametrize("isolation", ISOLATIONS)
async def test_late_reference_fails_like_a_foreign_key(database, isolation):
    application = database.application
    value = "photos/it's gone"

    async def refer_after_snapshot():
        async with application.transaction(isolation=isolation):
            await application.execute(INSERT, "photos/other")
            await bury(database, value)
            await application.execute("UPDATE photos SET key = $1", value)

    with pytest.raises(asyncpg.ForeignKeyViolationError, match="has deleted the file") as caught:
        await refer_after_snapshot()
    await database.owner.execute(caught.value.hint.partition("run: ")[2])
    async with application.transaction(isolation=isolation):
        await application.execute(INSERT, value)
    assert not await database.owner.fetch(f"SELECT FROM {tables.TOMBSTONES}")


@pytest.mark.parametrize("isolation", ISOLATIONS)
async def test_writer_waits_for_a_decision_and_then_sees_it(database, isolation):
    async def refer():
        async with database.application.transaction(isolation=isolation):
            await database.application.execute(INSERT, "photos/1")

    async with database.cleaner.transaction():
        assert not await is_locked(database, "photos/1")
        writer = asyncio.create_task(refer())
        while not writer.done() and not await database.owner.fetch("SELECT FROM pg_locks WHERE NOT granted"):
            pass
        await bury(database, "photos/1")
    with pytest.raises(asyncpg.ForeignKeyViolationError):
        await writer


@pytest.mark.parametrize("isolation", ISOLATIONS)
async def test_writers_of_one_value_do_not_wait_for_each_other(database, isolation):
    await database.owner.execute("SET lock_timeout = '5s'")
    async with database.application.transaction(isolation=isolation), database.owner.transaction(isolation=isolation):
        await database.application.execute(INSERT, "photos/1")
        await database.owner.execute(INSERT, "photos/1")
        assert await is_locked(database, "photos/1")
    assert not await is_locked(database, "photos/1")


async def test_sixteen_values_are_locked_and_then_their_places(server):
    async with application_database(server, TWO_PLACES) as database:
        application = database.application
        for _ in range(2):  # the count ends with its transaction
            async with application.transaction():
                await application.execute(MANY.format("photos", "photos", 1, 10))
                await application.execute(f"SAVEPOINT a; {MANY.format('photos', 'photos', 11, 40)}; ROLLBACK TO a")
                assert await count_locks(application) == 10
                await application.execute(f"SAVEPOINT b; {MANY.format('avatars', 'avatars', 1, 6)}; RELEASE b")
                assert await count_locks(application) == 16
                assert await is_locked(database, "avatars/6", "avatars")
                assert not await is_locked(database)
                await application.execute(MANY.format("photos", "photos", 11, 99))
                assert await is_locked(database)
                assert not await is_locked(database, place="avatars")
                await application.execute(MANY.format("avatars", "avatars", 7, 99))
                assert await is_locked(database, place="avatars")
                assert await count_locks(application) == 18


async def assert_guarded(database, column, round_name):
    """The application's old session locks, probes and writes entries."""
    application = database.application
    insert = f"INSERT INTO photos ({column}) VALUES ($1)"
    first, second, third, gone = (f"photos/{round_name}-{each}" for each in (1, 2, 3, "gone"))
    await database.owner.execute(f"DELETE FROM {tables.DROPPED}")
    await bury(database, gone)
    with pytest.raises(asyncpg.ForeignKeyViolationError):
        await application.execute(insert, gone)
    async with application.transaction():
        await application.execute(insert, first)
        assert await is_locked(database, first)
    await application.execute(f"UPDATE photos SET {column} = $1", second)
    await application.execute("DELETE FROM photos")
    await application.execute(insert, third)
    await application.execute("TRUNCATE photos")
    assert await entries(database) == [first, second, third]


async def test_widening_needs_no_step(database):
    before = await identity(database)
    await assert_guarded(database, "key", "narrow")
    for number, wider in enumerate(["varchar(500)", "text", "varchar(900)", 'text COLLATE "POSIX"']):
        await database.owner.execute(f"ALTER TABLE photos ALTER key TYPE {wider}")
        await assert_guarded(database, "key", number)
        assert await identity(database) == before


async def test_guard_follows_a_renamed_column(database):
    before = await identity(database)
    await assert_guarded(database, "key", "before")
    await database.owner.execute("ALTER TABLE photos RENAME key TO path")
    await assert_guarded(database, "path", "renamed")
    assert "there is no column photos.key" in await doubt(database)

    await database.owner.execute("ALTER TABLE photos ADD key text DEFAULT 'photos/of-the-new-column'")
    await assert_guarded(database, "path", "swapped")
    assert "is not the column that was migrated" in await doubt(database)

    database.references = {"photos": PHOTOS | {"columns": ["photos.path", "avatars.key"]}}
    await database.owner.execute(database.migration)
    await assert_guarded(database, "path", "declared")
    assert await identity(database) == before


async def test_rename_after_a_writers_snapshot_is_seen(database):
    async with database.application.transaction(isolation="repeatable_read"):
        await database.application.execute("SELECT 1")
        await database.owner.execute("ALTER TABLE photos RENAME key TO path")
        await database.application.execute("INSERT INTO photos (path) VALUES ('photos/1')")
        assert await is_locked(database, "photos/1")


async def test_migration_after_a_writers_snapshot_is_seen(server):
    async with (
        application_database(server, migrate=False) as database,
        database.application.transaction(isolation="repeatable_read"),
    ):
        await database.application.execute("SELECT 1")
        await database.owner.execute(database.migration)
        await database.application.execute(INSERT, "photos/1")
        assert await is_locked(database, "photos/1")


async def test_writes_go_on_without_the_column(database):
    await assert_guarded(database, "key", "before")
    await database.owner.execute("ALTER TABLE photos DROP key")
    writes = "INSERT INTO photos DEFAULT VALUES; UPDATE photos SET state = 'x'; DELETE FROM photos; TRUNCATE photos"
    await database.application.execute(writes)
    async with database.connect() as newer:
        await newer.execute(writes)
    assert "there is no column photos.key" in await doubt(database)


async def test_bad_value_never_becomes_an_entry(database):
    await database.owner.execute(f"ALTER TABLE photos DROP CONSTRAINT {guard_name(database)}")
    await database.application.execute("INSERT INTO photos (key) VALUES ('photos/../a'), ('a'), ('photos/a')")
    await database.application.execute("DELETE FROM photos")
    assert await entries(database) == ["photos/a"]


async def test_truncate_under_an_old_snapshot_counts_as_a_rebuild(database):
    before = await identity(database)
    await database.application.execute("TRUNCATE photos")
    assert await identity(database) == before
    async with database.application.transaction(isolation="repeatable_read"):
        await database.application.execute("SELECT 1")
        await database.owner.execute(INSERT, "photos/hidden")
        await database.application.execute("TRUNCATE photos")
    assert await entries(database) == []
    assert await identity(database) != before


async def test_only_a_trigger_or_a_node_writes_entries(database):
    await database.owner.execute(
        f"{database.removal} ALTER DEFAULT PRIVILEGES GRANT USAGE ON SCHEMAS TO application;"
        f"ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO application; {database.migration}"
    )
    function = f"garbagetruck.{guard_name(database)}()"
    for role in (database.application, database.cleaner):
        await role.execute("CREATE TEMPORARY TABLE own (key text)")
        for statement in (
            f"CREATE TRIGGER own AFTER DELETE ON own FOR EACH ROW EXECUTE FUNCTION {function}",
            "SELECT garbagetruck.refer('photos', 'photos/1')",
        ):
            with pytest.raises(asyncpg.InsufficientPrivilegeError):
                await role.execute(statement)
    with pytest.raises(asyncpg.InsufficientPrivilegeError):
        await database.application.execute(f"INSERT INTO {tables.DROPPED} (place, value) VALUES ('photos', 'photos/1')")


async def test_triggers_ignore_the_writers_search_path(server):
    own = "CREATE FUNCTION starts_with(text, text) RETURNS boolean LANGUAGE sql AS 'SELECT false'"
    async with application_database(server, tables=TABLES + own) as database:
        await database.application.execute("SET search_path = public, pg_catalog")
        await assert_guarded(database, "key", "shadowed")


@pytest.mark.long
@pytest.mark.parametrize("isolation", ["read_committed", "repeatable_read"])
async def test_many_rows_exhaust_no_lock_table(database, isolation):
    application = database.application
    many = MANY.format("photos", "photos", 1, 5_000)
    for statement in (many, "DELETE FROM photos", many, "TRUNCATE photos"):
        async with application.transaction(isolation=isolation):
            await application.execute(statement)
            assert await application.fetchval("SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid()") < 64
    assert await database.owner.fetchval(f"SELECT count(*) FROM {tables.DROPPED}") == 10_000
