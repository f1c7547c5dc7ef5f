"""Pending rows are deleted only with a file that no row has held, and only by a condition on the row itself (I19)."""

import asyncio

import asyncpg
import pytest

from garbagetruck.base.references import UNDO_WINDOW_MS
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from garbagetruck.cluster.handlers.sql.references import decisions, value_queries
from tests.integration.rows.place import LEVELS, name_values, open_place, start_handler
from tests.support.references import HANDLER, PHOTOS, TABLES, application_database
from tests.support.waiting import eventually

A, B, C = "photos/a", "photos/b", "photos/c"
SET_BACK = "UPDATE photos SET state = 'pending'"
SAVE = "UPDATE photos SET state = 'saved'"
ADD_DRAFT = f"INSERT INTO photos (key, state) VALUES ('{A}', 'pending')"
ADD_SAVED = f"INSERT INTO photos (key) VALUES ('{A}')"
PARTITIONED = """
CREATE TABLE photos (owner bigint, key text, state text DEFAULT 'saved') PARTITION BY LIST (state);
CREATE TABLE drafts (state text, key text, owner bigint);
ALTER TABLE photos ATTACH PARTITION drafts FOR VALUES IN ('pending', 'editing');
CREATE TABLE uploads PARTITION OF photos FOR VALUES IN ('uploading');
CREATE TABLE others PARTITION OF photos DEFAULT;
CREATE TABLE avatars (key text);
"""
MORE_COLUMNS = f"""{TABLES}
CREATE TYPE phase AS ENUM ('draft', 'done');
CREATE FUNCTION is_odd(number bigint) RETURNS boolean IMMUTABLE LANGUAGE sql AS 'SELECT number % 2 = 1';
ALTER TABLE photos ADD phase phase DEFAULT 'done', ADD found boolean DEFAULT true, ADD meta jsonb DEFAULT '{{}}',
    ADD "Saved at" timestamptz DEFAULT now(), ADD value integer DEFAULT 0;
"""


@pytest.fixture(autouse=True)
def _time_for_a_busy_machine(monkeypatch):
    monkeypatch.setattr(decisions, "DELETING_S_MAX", 60)


async def list_marks(place):
    return await place.column("SELECT value FROM garbagetruck.held")


# -- A file that a row has held ----------------------------------------------------------------------------------------

HISTORIES = {
    "set back": [ADD_SAVED, SET_BACK],
    "saved, and set back": [ADD_DRAFT, SAVE, SET_BACK],
    "deleted, put back, and set back": [ADD_SAVED, "DELETE FROM photos", ADD_SAVED, SET_BACK],
    "put back as a draft": [ADD_SAVED, "DELETE FROM photos", ADD_DRAFT],
    "truncated": [ADD_SAVED, "TRUNCATE photos", ADD_DRAFT],
    "replaced": [ADD_SAVED, "UPDATE photos SET key = NULL", ADD_DRAFT],
    "shared with another table": [ADD_DRAFT, f"INSERT INTO avatars (key) VALUES ('{A}')", "DELETE FROM avatars"],
}


@pytest.mark.parametrize("tables", [TABLES, PARTITIONED], ids=["plain", "partitioned by state"])
async def test_a_pending_row_holds_a_file_that_a_row_has_held_until_it_is_deleted(server, tables):
    async with open_place(server, tables) as place:
        for name, statements in HISTORIES.items():
            for statement in statements:
                await place.run(statement)
            assert await place.answers(A) == ["held"], name
            await place.rows.age(UNDO_WINDOW_MS + 2 * DAY_MS)
            assert await place.take() == [], name
            await place.rows.review()
            assert await place.answers(A) == ["held"], name

            await place.run("DELETE FROM photos")
            await place.rows.age(UNDO_WINDOW_MS)
            assert await place.take_values() == [A], name
            assert await place.answers(A) == ["free"], name
            assert await list_marks(place) == [], name
            await place.database.owner.execute("DELETE FROM garbagetruck.tombstones")


@pytest.mark.parametrize("level", LEVELS)
async def test_setting_many_rows_back_deletes_nothing_and_needs_no_approval(place, level):
    values = name_values(11)
    await place.insert(*values)
    await place.run(f"BEGIN ISOLATION LEVEL {level}; {SET_BACK}; COMMIT")

    assert await place.answers(*values) == ["held"] * 11
    assert await place.rows.review() == (0, None)


async def test_a_pending_row_saves_a_file_that_is_handed_over_already(place):
    await place.drop(A, B)
    await place.rows.age(UNDO_WINDOW_MS)
    await place.rows.remove([drop for drop in await place.take() if drop.value == A])
    await place.rows.age(2 * DAY_MS)
    await place.rows.review()
    assert await place.column("SELECT value FROM garbagetruck.dropped") == [B]

    await place.insert(A, B, state="pending")

    assert await place.answers(A, B) == ["held", "held"]


async def test_a_row_that_holds_one_file_is_not_deleted_with_another(server):
    tables = f"{TABLES} ALTER TABLE photos ADD thumb text"
    async with open_place(server, tables, columns=["photos.key", "photos.thumb"]) as place:
        await place.insert(A)
        await place.run(f"{SET_BACK}, thumb = $1", B)

        assert await place.answers(B, A) == ["held", "held"]


async def test_a_row_that_is_saved_and_set_back_during_its_deletion_stays(place, monkeypatch):
    monkeypatch.setattr(value_queries, "ROW_LOCK_MS_MAX", 60_000)
    is_waiting = "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)"
    await place.run(ADD_DRAFT)
    await place.run(f"BEGIN; {SAVE}; {SET_BACK}")
    deciding = asyncio.create_task(place.answers(A))
    await eventually(lambda: place.database.owner.fetchval(is_waiting))
    await place.run("COMMIT")

    assert await deciding == ["held"]
    assert await place.column("SELECT key FROM photos") == [A]


async def test_a_draft_goes_whatever_else_was_done_to_it(server):
    async with open_place(server, PARTITIONED, pending={"photos": "state <> 'saved'"}) as place:
        await place.insert(A, B, state="uploading")
        await place.run("UPDATE photos SET owner = 1")
        await place.run(f"{SET_BACK} WHERE key = $1", B)  # this moves the row, which drops its value
        await place.rows.age(UNDO_WINDOW_MS)

        assert await place.take_values() == [B]
        assert await place.answers(A, B) == ["free", "free"]
        assert await place.column("SELECT key FROM photos") == await list_marks(place) == []


async def test_a_file_gets_one_mark_and_a_saved_row_needs_none(place):
    await place.insert(A)
    await place.run("UPDATE photos SET state = 'published'")
    assert await list_marks(place) == []

    await place.run(f"{SET_BACK}; {SAVE}; {SET_BACK}")
    assert await list_marks(place) == [A]


async def test_the_mark_of_a_value_without_a_file_goes_with_its_entry(place):
    await place.drop(A, B, C)
    await place.rows.age(UNDO_WINDOW_MS)
    drops = await place.take()
    await place.insert(B, state="pending")

    await place.rows.remove([drop._replace(has_no_file=drop.value != C) for drop in drops])

    assert await list_marks(place) == [B, C]


async def test_values_that_were_dropped_before_there_was_a_condition_were_held(server):
    async with open_place(server, pending={}) as place:
        await place.drop(A)
        await place.run(ADD_DRAFT)
        place.database.references = {"photos": PHOTOS}
        await place.database.owner.execute(place.database.migration)

        async with start_handler(place.database) as changed:
            await changed.rows.age(UNDO_WINDOW_MS)
            assert await changed.take() == []


@pytest.mark.parametrize(
    ("earlier", "answer"), [({}, "held"), ({"photos": "state = 'draft'"}, "free")], ids=["added", "changed"]
)
async def test_rows_that_a_new_condition_makes_pending_go_on_holding_their_files(server, earlier, answer):
    async with open_place(server, pending=earlier) as place:
        await place.insert(A)
        await place.run(SET_BACK)
        await place.insert(B, state="draft")
        place.database.references = {"photos": PHOTOS | {"pending": {"photos": "state <> 'saved'"}}}
        await place.database.owner.execute(place.database.migration)
        await place.insert(C, state="pending")
        await place.database.owner.execute(place.database.migration)

        async with start_handler(place.database) as changed:
            assert await changed.answers(A, B, C) == ["held", answer, "free"]


async def test_a_new_condition_is_refused_while_a_policy_hides_rows_from_the_migration(server):
    async with open_place(server, pending={}) as place:
        await place.database.owner.execute("ALTER TABLE photos ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
        place.database.references = {"photos": PHOTOS}

        with pytest.raises(asyncpg.RaiseError, match="row security"):
            await place.database.owner.execute(place.database.migration)


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize(
    ("history", "answer"),
    [
        ([ADD_SAVED], "held"),
        ([ADD_SAVED, SET_BACK], "held"),
        (["INSERT INTO photos (key) VALUES (NULL)"], "held"),
        ([ADD_DRAFT], "free"),
    ],
    ids=["saved", "set back", "saved without a file", "draft"],
)
async def test_an_abandoned_edit_deletes_no_row_that_was_saved(place, history, answer, level):
    for statement in history:
        await place.run(statement)

    await place.run(f"BEGIN ISOLATION LEVEL {level}; {SET_BACK}, key = '{B}'; COMMIT")

    assert await place.answers(B) == [answer]


# -- Changing the condition's columns ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE photos ALTER state TYPE varchar(50)",
        "ALTER TABLE photos RENAME state TO earlier; ALTER TABLE photos ADD state text DEFAULT 'saved'",
    ],
    ids=["another type", "another column"],
)
async def test_sessions_with_plans_follow_a_changed_column(place, change):
    await place.insert(A, *name_values(9))
    await place.run(SAVE)
    assert await place.answers(*name_values(9)) == ["held"] * 9
    await place.database.owner.execute(change)

    await place.insert(B, state="pending")
    await place.run(SET_BACK)

    assert await place.answers(A, B) == ["held", "free"]


async def test_writes_go_on_after_a_rename_and_err_on_the_safe_side(place):
    await place.insert(A)
    await place.run(SAVE)
    await place.database.owner.execute("ALTER TABLE photos RENAME state TO status")

    await place.run("UPDATE photos SET status = 'pending'")

    with pytest.raises(RowsUnknownError, match='"state" does not exist'):
        await place.answers(A)
    await place.database.owner.execute("ALTER TABLE photos RENAME status TO state")
    assert await place.answers(A) == ["held"]


# -- Conditions --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("condition", "change"),
    [
        ("phase IN ('draft')", "phase = 'draft'"),
        ("NOT found", "found = false"),
        ('photos."Saved at" IS NULL -- 100%', '"Saved at" = NULL'),
        ("""meta @> '{"draft": true}' AND meta ? 'draft'""", """meta = '{"draft": true}'"""),
        ("is_odd(value) AND state NOT LIKE '%$step$''%s'", "value = 1"),
    ],
)
async def test_ordinary_conditions_work(server, condition, change):
    async with open_place(server, MORE_COLUMNS, pending={"photos": condition}) as place:
        await place.insert(A, None)
        await place.run(f"UPDATE photos SET {change}")
        await place.run("UPDATE photos SET key = $1 WHERE key IS NULL", B)
        await place.insert(C)

        assert await place.answers(A, B, C) == ["held", "free", "held"]


async def test_the_migration_refuses_a_condition_on_anything_but_its_row(server):
    conditions = [
        "owner IN (SELECT id FROM users)",
        "\"Saved at\" < now() - interval '1 day'",
        "state = current_setting('application_name')",
        "photos IS NULL",
        "stat = 'pending'",
    ]
    async with application_database(server, tables=MORE_COLUMNS, migrate=False) as database:
        for condition in conditions:
            database.references = {"photos": PHOTOS | {"pending": {"photos": condition}}}
            with pytest.raises(asyncpg.PostgresError, match="`pending` condition of photos") as raised:
                await database.owner.execute(database.migration)
            assert "own row" in raised.value.hint
        assert await database.owner.fetchval("SELECT to_regnamespace('garbagetruck')") is None


ADD_VIRTUAL = "ALTER TABLE photos ADD is_saved boolean GENERATED ALWAYS AS (state = 'saved')"
IS_DRAFT = """CREATE OR REPLACE FUNCTION is_draft(text) RETURNS boolean IMMUTABLE STRICT
    LANGUAGE plpgsql AS $$BEGIN RETURN {helper}($1) = 'pending'; END$$;"""
WITH_HELPERS = f"""{TABLES} {IS_DRAFT.format(helper="public.low")}
CREATE FUNCTION low(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT lower($1)';
CREATE SCHEMA types;
CREATE TYPE types.phase AS ENUM ('draft', 'done');
ALTER TABLE photos ADD phase types.phase DEFAULT 'draft';
"""
GRANT_TYPES = "GRANT USAGE ON SCHEMA types TO cleaner;"


async def test_a_condition_cannot_read_a_virtual_column(server):
    tables = f"""{TABLES} {ADD_VIRTUAL} STORED;
        CREATE FUNCTION is_draft(photos) RETURNS boolean IMMUTABLE LANGUAGE sql AS 'SELECT $1.is_saved IS NOT TRUE'"""
    async with open_place(server, tables, pending={"photos": "is_saved IS NOT TRUE"}) as place:
        database = place.database
        if database.owner.get_server_version().major < 18:
            pytest.skip("this server has no virtual columns")
        await database.owner.execute(f"ALTER TABLE photos DROP is_saved; {ADD_VIRTUAL} VIRTUAL")

        with pytest.raises(RowsUnknownError, match=r"is_saved is a virtual.*STORED"):
            await place.answers(A)
        with pytest.raises(asyncpg.PostgresError, match="is_saved is a virtual"):
            await database.owner.execute(database.migration)
        database.references = {"photos": PHOTOS | {"pending": {"photos": "is_draft(photos)"}}}
        with pytest.raises(asyncpg.PostgresError, match="`pending` condition of photos"):
            await database.owner.execute(database.migration)


@pytest.mark.parametrize(
    ("condition", "change", "error", "remedy"),
    [
        ("phase = 'draft'", "REVOKE USAGE ON SCHEMA types FROM cleaner", "denied for schema types", GRANT_TYPES),
        ("phase = 'draft'", "ALTER TYPE types.phase RENAME TO stage", 'types.phase" does not exist', None),
        ("is_draft(state)", IS_DRAFT.format(helper="low"), "low.text. does not", IS_DRAFT.format(helper="public.low")),
    ],
    ids=["a closed schema", "a renamed type", "a helper without its schema"],
)
async def test_a_function_that_fails_for_every_row_is_a_problem_of_the_place(server, condition, change, error, remedy):
    async with open_place(server, WITH_HELPERS + GRANT_TYPES, pending={"photos": condition}) as place:
        owner = place.database.owner
        await place.run(ADD_DRAFT)
        await owner.execute(change)

        with pytest.raises(RowsUnknownError, match=f"`pending` condition of .*{error}.*run the migration"):
            await place.rows.identify_tables()
        if remedy:
            with pytest.raises(asyncpg.PostgresError, match="`pending` condition of"):
                await owner.execute(place.database.migration)

        await owner.execute(remedy or place.database.migration)
        assert await place.answers(A) == ["free"]


async def test_another_condition_than_the_migrated_one_is_a_doubt(server):
    async with application_database(server) as database:

        async def verify(pending):
            database.references = {"photos": PHOTOS | {"pending": pending}}
            async with start_handler(database) as place:
                return place.tables

        assert await verify({"photos": "state  =  'pending' -- the same"})
        for pending in ({}, {"photos": "state <> 'saved'"}):
            with pytest.raises(RowsUnknownError, match="another value of `pending`"):
                await verify(pending)


async def test_a_changed_function_of_the_condition_is_a_doubt(place):
    (name,) = await place.column("SELECT proname FROM pg_proc WHERE proname ~ '^garbagetruck.*_pending$'")
    await place.database.owner.execute(
        f"""CREATE OR REPLACE FUNCTION garbagetruck.{name}(gt_row anyelement) RETURNS boolean
        LANGUAGE plpgsql AS 'BEGIN RETURN true; END'"""
    )
    with pytest.raises(RowsUnknownError, match=f"{name} is missing or was changed"):
        await place.answers(A)

    await place.database.owner.execute(place.database.migration)
    assert await place.answers(A) == ["free"]


async def test_no_policy_makes_a_row_look_pending_even_if_the_handler_allows_row_security(server):
    """PostgreSQL believes a function that calls itself immutable."""
    tables = f"""{TABLES} CREATE TABLE orders (photo bigint); INSERT INTO orders VALUES (1);
        ALTER TABLE orders ENABLE ROW LEVEL SECURITY; GRANT SELECT ON orders TO cleaner;
        CREATE FUNCTION is_ordered(id bigint) RETURNS boolean IMMUTABLE
        LANGUAGE sql AS 'SELECT EXISTS (SELECT FROM public.orders WHERE photo = id)'"""
    references = {"photos": PHOTOS | {"pending": {"photos": "NOT is_ordered(id)"}}}
    async with application_database(server, references, tables=tables) as database:
        await database.application.execute(ADD_SAVED)
        options = database.handler_options() | {"row_security": True}
        handler = make_sql_handler_factory(asyncio.to_thread)(options, HANDLER)
        await handler.start()
        try:
            rows = handler.row_databases["photos"]
            with pytest.raises(RowsUnknownError, match="row-level security"):
                await rows.identify_tables()
        finally:
            await handler.stop()


async def test_a_row_for_which_the_condition_raises_stops_only_its_own_file(server):
    async with open_place(server, MORE_COLUMNS, pending={"photos": "(meta->>'draft')::boolean"}, rows_max=1) as place:
        await place.drop(A, C)
        await place.run("""INSERT INTO photos (key, meta) VALUES ($1, '{"draft": ""}'), ($2, '{"draft": ""}')""", A, B)
        await place.rows.age(UNDO_WINDOW_MS)

        assert sorted(await place.rows.sample(10)) == [A, B]
        assert (await place.rows.look_ahead(0)).values == [C]
        assert await place.take_values() == [C]
        held, waiting, free = await place.decide(A, B, C)
        assert [each.answer.value for each in (held, waiting, free)] == ["held", "busy", "free"]
        assert "`pending` condition fails for a row that refers to the file in photos.key" in waiting.problem
