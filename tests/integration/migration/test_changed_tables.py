"""Tables are cloned, partitioned and given away, and neither a file nor a statement of the application suffers."""

import asyncpg
import pytest

from garbagetruck.storage.embedded.server import USER
from tests.integration.migration.looking import doubt, entries, guard_name, identity
from tests.support.references import OWNER, PASSWORD, PHOTOS, application_database

PARTITIONED = """
CREATE TABLE photos (id int, key text, state text) PARTITION BY LIST (id);
CREATE TABLE p1 PARTITION OF photos FOR VALUES IN (1);
CREATE TABLE avatars (key text);
"""
CLONE = "CREATE SCHEMA tenant; CREATE TABLE tenant.photos (LIKE photos INCLUDING ALL)"
INSERT = "INSERT INTO photos (key) VALUES ('photos/1')"
NEW_PARENT = """
ALTER TABLE photos RENAME TO old;
CREATE TABLE photos (LIKE old INCLUDING DEFAULTS) PARTITION BY RANGE (id);
"""
ATTACH_OLD = "ALTER TABLE photos ATTACH PARTITION old FOR VALUES FROM (0) TO (100)"


async def test_clone_is_a_doubt_until_it_is_declared(database):
    await database.owner.execute(CLONE)
    assert "tenant.photos has the CHECK of photos.key" in await doubt(database)
    database.references = {"photos": PHOTOS | {"columns": [*PHOTOS["columns"], "tenant.photos.key"]}}
    await database.owner.execute(database.migration)
    assert not await doubt(database)


async def test_advice_lets_the_rows_of_a_clone_hold_nothing(database):
    before = await identity(database)
    await database.owner.execute(CLONE)
    await database.owner.execute(database.migration)
    await database.owner.execute((await doubt(database)).partition("run: ")[2])
    assert await identity(database) == before


async def test_clone_can_have_a_place_of_its_own(database):
    await database.owner.execute(CLONE)
    database.references = {"photos": PHOTOS, "tenant": {"place": "s3://media/t/", "columns": ["tenant.photos.key"]}}
    await database.owner.execute(database.migration)
    await database.owner.execute("INSERT INTO tenant.photos (key) VALUES ('t/1')")
    assert not await doubt(database)
    assert not await doubt(database, "tenant")


async def test_removal_leaves_no_check_on_a_clone(database):
    await database.owner.execute(f"{CLONE}; {database.removal}")
    assert not await database.owner.fetch("SELECT FROM pg_constraint WHERE conname LIKE 'garbagetruck%'")


async def test_temporary_clone_disturbs_nothing(database):
    await database.application.execute("CREATE TEMPORARY TABLE staged (LIKE photos INCLUDING ALL)")
    assert not await doubt(database)
    await database.owner.execute(database.removal)


@pytest.mark.parametrize(
    "change",
    ["ALTER TABLE photos DETACH PARTITION p1", "DROP TABLE p1; CREATE TABLE p1 (LIKE photos INCLUDING ALL)"],
    ids=["detached", "staged"],
)
async def test_partition_is_a_doubt_until_it_is_attached(server, change):
    async with application_database(server, tables=PARTITIONED) as database:
        before = await identity(database)
        await database.owner.execute(change)
        assert "p1 has the CHECK of photos.key" in await doubt(database)
        await database.owner.execute("ALTER TABLE photos ATTACH PARTITION p1 FOR VALUES IN (1)")
        assert await identity(database) == before


@pytest.mark.parametrize("options", [{}, {"except": ["defaults/"]}])
async def test_migration_repairs_a_table_that_became_a_partition(database, options):
    await database.owner.execute(f"{INSERT}; {NEW_PARENT} {ATTACH_OLD}")
    database.references = {"photos": PHOTOS | options}
    await database.owner.execute(database.migration)
    assert not await doubt(database)
    await database.owner.execute("TRUNCATE photos")
    assert await entries(database) == ["photos/1"]


async def test_advice_lets_a_table_be_attached_after_the_migration(database):
    await database.owner.execute(NEW_PARENT)
    await database.owner.execute(database.migration)
    assert "drop its triggers and attach it" in await doubt(database)
    name = guard_name(database)
    await database.owner.execute(f"DROP TRIGGER {name} ON old; DROP TRIGGER {name}_truncate ON old; {ATTACH_OLD}")
    assert not await doubt(database)


async def test_truncation_under_forced_row_security_is_blind(database):
    before = await identity(database)
    await database.owner.execute(f"{INSERT}; ALTER TABLE photos ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
    await database.application.execute("TRUNCATE photos")
    await database.owner.execute("ALTER TABLE photos DISABLE ROW LEVEL SECURITY")
    assert await identity(database) != before


async def test_new_owner_can_write_and_is_told_how_to_migrate(database):
    heir = f"heir_of_{database.name}"
    before = await identity(database)
    async with database.connect(USER) as superuser:
        await superuser.execute(f"CREATE ROLE {heir} LOGIN PASSWORD '{PASSWORD}'; ALTER TABLE photos OWNER TO {heir}")
        async with database.connect(heir) as connection:
            await connection.execute(f"{INSERT}; DELETE FROM photos; {INSERT}; TRUNCATE photos")
            assert await entries(database) == ["photos/1"]
            assert await identity(database) != before
            for script in (database.removal, database.migration):
                with pytest.raises(asyncpg.InsufficientPrivilegeError, match=f"belongs to the role {OWNER}") as caught:
                    await connection.execute(script)
            await superuser.execute(caught.value.hint.partition("run: ")[2])
            await superuser.execute(f"GRANT CREATE ON SCHEMA public TO {heir}")
            await connection.execute(database.migration)
    assert not await doubt(database)


async def test_other_spelling_of_a_column_does_not_hide_its_clone(database):
    await database.owner.execute(f"{CLONE}; CREATE TABLE forgotten (LIKE photos INCLUDING ALL)")
    database.references = {"photos": PHOTOS | {"columns": ["public.photos.key", "tenant.photos.key"], "pending": {}}}
    with pytest.raises(asyncpg.RaiseError, match="forgotten has the CHECK") as caught:
        await database.owner.execute(database.migration)
    await database.owner.execute(caught.value.hint.partition("run: ")[2])
    await database.owner.execute(database.migration)
    assert not await doubt(database)
