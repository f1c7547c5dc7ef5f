"""Each test provokes an error or a warning of the `sql` handler, follows its advice, and sees the cleanup succeed."""

import asyncio
import re
import tomllib

import pytest

from garbagetruck.cluster.handlers.interface import CleanupResult, ObservationError, Verdict
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql import advice, transactions
from garbagetruck.cluster.handlers.sql.warnings import find_statement_warnings
from tests.integration.cleanup import staging_recipe
from tests.integration.cleanup.databases import attempt
from tests.integration.cleanup.staged_jobs import (
    BATCHED,
    LOCK,
    OBSERVE,
    PARENT,
    TEN_PARTS,
    dsn_of,
    fill,
    leased_job,
    parts_left,
    statement,
)
from tests.support.waiting import eventually

ALL_PARTS = {"sql": "DELETE FROM parts WHERE upload = :id", "rows_max": 1_000_000}
LAST_PART = "SELECT xmin FROM parts WHERE upload = :id ORDER BY number DESC LIMIT 1"
SOFT_DELETE = (
    "UPDATE parts SET gone = true WHERE upload = :id"
    " AND number IN (SELECT number FROM parts WHERE upload = :id AND NOT gone ORDER BY number LIMIT 10)"
)
FENCED_PARENT = {"sql": "DELETE FROM uploads WHERE id = :id AND fencing_token < :fencing_token"}
IS_OLDER = " AND EXISTS (SELECT FROM uploads WHERE id = :id AND fencing_token < :fencing_token)"


async def result_of(database, written, **options):
    async with database.handler(written, dsn=dsn_of(database), **options) as handler:
        return await attempt(handler)


async def error_of(database, written, **options):
    """Why the statement is refused, or why its first attempt fails."""
    try:
        result = await result_of(database, written, **options)
    except (HandlerSettingsError, ObservationError) as error:
        return str(error)
    assert result.verdict is Verdict.FAILED
    assert result.untouched
    return result.error


def warnings(written):
    return "\n".join(find_statement_warnings("orders", {"dsn": "", "statements": {"job": written}}))


async def assert_cleans(database, written):
    async with leased_job(database, written) as job:
        job.release()
        assert (await job.done()).startswith("deleted")
    assert await parts_left(database) == 0


@pytest.mark.parametrize("observe", ["", LAST_PART])
@pytest.mark.parametrize("limit", ["LIMIT 10", "limit (5 + 5)", "FETCH FIRST 10 ROWS ONLY"])
async def test_i13_limit_without_batches_is_not_called_deleted(database, observe, limit):
    await fill(database, 30)
    step = {"sql": TEN_PARTS.replace("LIMIT 10", limit) + IS_OLDER, "rows_max": 10}
    written = statement(step, observe=observe)
    assert advice.REPEAT_IT in warnings(written)
    error = await error_of(database, written)
    assert advice.REPEAT_IT in error
    assert "trigger" not in error
    assert await parts_left(database) == 30
    await assert_cleans(database, statement(step | {"batches_max": 9}, observe=observe))


@pytest.mark.parametrize(
    "foreign_key", ["ALTER CONSTRAINT {} NOT DEFERRABLE", "VALIDATE CONSTRAINT {}", "DROP CONSTRAINT {}"]
)
@pytest.mark.parametrize("fence", ["", IS_OLDER])
async def test_i13_limit_before_the_parent_names_batches(database, foreign_key, fence):
    await fill(database, 30)
    await database.execute("ALTER TABLE parts " + foreign_key.format("parts_upload_fkey"))
    step = {"sql": TEN_PARTS + fence, "rows_max": 10}
    assert advice.REPEAT_IT in await error_of(database, statement(step, PARENT))
    await assert_cleans(database, statement(step | {"batches_max": 9}, PARENT))


@pytest.mark.parametrize("parts", [10, 20])
async def test_limit_that_leaves_nothing_still_works(database, parts):
    await fill(database, parts)
    await database.execute("CREATE TABLE audit (n bigint)")
    step = {
        "sql": f"WITH gone AS ({TEN_PARTS} RETURNING 1) INSERT INTO audit SELECT count(*) FROM gone",
        "rows_max": 10,
    }
    await assert_cleans(database, statement(step, ALL_PARTS, PARENT))
    assert await database.execute("TABLE audit") == [(10,)]


@pytest.mark.parametrize("selected", ["xmin", "count(*)", "max(number), min(number)"])
@pytest.mark.parametrize("mended", [OBSERVE, LAST_PART])
async def test_observe_of_many_rows(database, selected, mended):
    await fill(database, 1_001)
    written = statement(ALL_PARTS, PARENT, observe=f"SELECT {selected} FROM parts WHERE upload = :id")
    assert advice.OBSERVE_ONE_ROW in await error_of(database, written)
    await assert_cleans(database, written | {"observe": mended})


@pytest.mark.parametrize(
    ("wrong", "told", "mended"),
    [
        (statement(ALL_PARTS | {"rows_max": 10}, PARENT), advice.ALLOW_MORE_ROWS, statement(ALL_PARTS, PARENT)),
        (statement(ALL_PARTS | {"rows_max": 10}, PARENT), advice.ALLOW_MORE_ROWS, statement()),
        (statement(ALL_PARTS | {"rows_max": 2_000_000}), "more rows need a LIMIT and `batches_max`", statement()),
        (statement(BATCHED | {"sql": ALL_PARTS["sql"]}), advice.LIMIT_THE_BATCH, statement()),
        (statement(BATCHED | {"rows_min": 1}), "steps[0].rows_min: cannot be combined", statement()),
        (statement(BATCHED | {"batches_max": 0}), "steps[0].batches_max: is out of bounds", statement()),
        (statement(LOCK | {"batches_max": 9}), "move `batches_max` to the step that deletes", statement()),
        (statement(PARENT, BATCHED), "move it after", statement(BATCHED, PARENT)),
        (statement(observe="SELECT count(*) FROM parts HAVING count(*) > 0"), advice.OBSERVE_ONE_ROW, statement()),
        (statement(observe=""), "or give `observe`", statement()),
        (statement(observe=""), "`unfenced = true`", statement(observe="", unfenced=True)),
        (
            statement(observe=""),
            "compare a column with :fencing_token",
            statement(LOCK, BATCHED | {"sql": TEN_PARTS + IS_OLDER}, FENCED_PARENT, observe=""),
        ),
        (
            statement(ALL_PARTS | {"sql": "DELETE FROM parts WHERE 0 < :fencing_token"}, observe=""),
            "write CAST(:fencing_token AS bigint)",
            statement(ALL_PARTS | {"sql": "DELETE FROM parts WHERE 0 < CAST(:fencing_token AS bigint)"}, observe=""),
        ),
    ],
)
async def test_mended_statement_cleans(database, wrong, told, mended):
    await fill(database, 30)
    assert told in await error_of(database, wrong)
    await assert_cleans(database, mended)


@pytest.mark.parametrize(
    ("doubtful", "told", "mended"),
    [
        (statement(observe="", unfenced=True), "add an `observe` query", statement()),
        (statement(observe="SELECT 1 FROM parts LIMIT 1"), advice.OBSERVE_ONE_ROW, statement(observe=LAST_PART)),
        (statement(PARENT, observe="SELECT COUNT(id) AS n FROM uploads"), advice.OBSERVE_ONE_ROW, statement()),
        (statement({"sql": "SELECT nextval('refunds')"}, BATCHED), "move it after", statement()),
        (statement(BATCHED | {"rows_max": 1}), advice.LIMIT_THE_BATCH, statement()),
        (statement(BATCHED | {"sql": TEN_PARTS[:-1] + " FOR UPDATE SKIP LOCKED)"}), "remove SKIP LOCKED", statement()),
        (
            statement(BATCHED, FENCED_PARENT),
            "compare the token in this step, too",
            statement(BATCHED | {"sql": TEN_PARTS + IS_OLDER}, FENCED_PARENT),
        ),
    ],
)
async def test_mended_statement_has_no_warning(database, doubtful, told, mended):
    await fill(database, 30)
    assert told in warnings(doubtful)
    assert not warnings(mended)
    await assert_cleans(database, mended)


async def test_keep_if_that_answers_false(database):
    await fill(database, 30)
    wrong = statement(keep_if="SELECT owner <> '' FROM uploads WHERE id = :id")
    assert "into its WHERE clause" in await error_of(database, wrong)
    await assert_cleans(database, statement(keep_if="SELECT 1 FROM uploads WHERE id = :id AND owner <> ''"))


async def test_i13_lock_is_no_deletion(database):
    await database.execute("CREATE TABLE total AS SELECT 0 AS n")
    written = statement({"sql": "SELECT n FROM total FOR UPDATE"}, FENCED_PARENT, observe="")
    assert await result_of(database, written) == CleanupResult.already_gone()


async def test_busy_counter_is_locked_first(database, monkeypatch):
    """Each try waits in its step for the counter's next update, as long work would. Only the lock can prevent that."""
    monkeypatch.setattr(transactions, "LARGE_REPEATS_S_MAX", 0.02)
    await fill(database, 30)
    async with database.application() as application:
        await application.execute("""
            CREATE TABLE total AS SELECT 0 AS n;
            CREATE SEQUENCE tries;
            CREATE SEQUENCE updates;
            CREATE FUNCTION count_down() RETURNS trigger LANGUAGE plpgsql AS $$
            DECLARE before bigint := (SELECT last_value FROM updates);
            BEGIN
                PERFORM nextval('tries'), pg_sleep(0.02);
                WHILE (SELECT last_value FROM updates) = before AND NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted)
                LOOP PERFORM pg_sleep(0.005); END LOOP;
                UPDATE total SET n = n - 1;
                RETURN NULL;
            END $$;
            CREATE TRIGGER count_down AFTER DELETE ON parts EXECUTE FUNCTION count_down()""")
        is_over = False

        async def count_up():
            while not is_over:
                await application.execute("UPDATE total SET n = n + 1 RETURNING nextval('updates')")
                await asyncio.sleep(0.02)

        counting = asyncio.create_task(count_up())
        try:
            assert advice.LOCK_FIRST in await error_of(database, statement(ALL_PARTS, PARENT))
            assert await database.execute("SELECT last_value FROM tries") == [(2,)]
            await assert_cleans(database, statement({"sql": "SELECT n FROM total FOR UPDATE"}, ALL_PARTS, PARENT))
            assert await database.execute("SELECT last_value FROM tries") == [(3,)]
        finally:
            is_over = True
            await counting


@pytest.mark.long
@pytest.mark.parametrize("action", ["CASCADE", "SET NULL", "NO ACTION"])
async def test_timeout_in_a_foreign_key_names_its_index(database, action):
    await fill(database, 5_000)
    async with database.application() as application:
        await application.execute(f"""
            ALTER TABLE parts ADD PRIMARY KEY (upload, number);
            CREATE TABLE notes AS SELECT NULL::bigint AS upload, generate_series(1, 1000000) AS part;
            ALTER TABLE notes ADD FOREIGN KEY (upload, part) REFERENCES parts ON DELETE {action}""")
    written = statement(ALL_PARTS, PARENT)
    result = await result_of(database, written, lock_timeout="1s", statement_timeout="1s")
    assert result.of_target, "it opens no breaker"
    (index,) = re.findall("CREATE INDEX [^;]*", result.error)
    assert index.endswith('"notes" ("upload", "part")')
    await database.execute(index)
    await assert_cleans(database, written)


@pytest.mark.long
async def test_timeout_in_a_step_advises_an_index(database):
    await fill(database, 5_000)
    await database.execute("CREATE TABLE notes AS SELECT generate_series(1, 1000000) AS part")
    step = ALL_PARTS | {"sql": ALL_PARTS["sql"] + " AND (SELECT count(*) FROM notes WHERE part = number) = 1"}
    written = statement(step, PARENT)
    assert advice.ADD_AN_INDEX in await error_of(database, written, lock_timeout="1s", statement_timeout="1s")
    await database.execute("CREATE INDEX ON notes (part)")
    await assert_cleans(database, written)


async def test_first_example_does_not_deadlock_with_the_application(database):
    written = tomllib.loads(staging_recipe.FIRST_EXAMPLE)["handlers"]["orders"]["statements"]["upload"]
    await fill(database, 3)
    async with database.application() as application, application.transaction():
        await application.execute("SELECT FROM uploads FOR UPDATE")
        cleanup = asyncio.create_task(result_of(database, written, lock_timeout="10s"))
        await eventually(database.has_waiter)
        await application.execute("SELECT FROM parts FOR UPDATE NOWAIT")
    assert await cleanup == CleanupResult.done()


async def fill_without_foreign_key(database, parts):
    await fill(database, parts)
    await database.execute("ALTER TABLE parts DROP CONSTRAINT parts_upload_fkey, ADD gone bool DEFAULT false")


async def test_copy_of_the_rows_becomes_part_of_the_batch(database):
    await fill(database, 35)
    await database.execute("CREATE TABLE archive (LIKE parts)")
    copy = ALL_PARTS | {"sql": "INSERT INTO archive SELECT * FROM parts WHERE upload = :id"}
    assert "WITH gone AS (DELETE … RETURNING *)" in await error_of(database, statement(copy, BATCHED, PARENT))
    both = BATCHED | {"sql": f"WITH gone AS ({TEN_PARTS} RETURNING *) INSERT INTO archive SELECT * FROM gone"}
    await assert_cleans(database, statement(both, PARENT))
    assert len(await database.execute("TABLE archive")) == 35


@pytest.mark.parametrize(
    "sql",
    [
        SOFT_DELETE.replace(" AND NOT gone", ""),
        "UPDATE parts SET gone = number IN (SELECT id FROM uploads ORDER BY id LIMIT 3)",
        f"WITH gone AS ({TEN_PARTS} RETURNING 1) INSERT INTO audit SELECT :id, count(*) FROM gone",
    ],
)
async def test_limit_of_a_complete_step_fails_nothing(database, sql):
    await fill_without_foreign_key(database, 10)
    await database.execute("CREATE TABLE audit (upload bigint PRIMARY KEY, parts bigint)")
    assert await result_of(database, statement({"sql": sql, "rows_max": 10}, PARENT)) == CleanupResult.done()


@pytest.mark.parametrize("sql", [SOFT_DELETE, TEN_PARTS])
async def test_i13_limit_is_noticed_although_the_parent_is_gone(database, sql):
    await fill_without_foreign_key(database, 35)
    one_more = {"sql": "DELETE FROM parts WHERE number = 35"}
    written = statement({"sql": sql + IS_OLDER, "rows_max": 10}, one_more, PARENT)
    assert advice.REPEAT_IT in await error_of(database, written)


@pytest.mark.parametrize(
    ("script", "outside"),
    [
        (
            "CREATE RULE soft AS ON DELETE TO parts DO INSTEAD UPDATE parts SET gone = true WHERE number = OLD.number",
            "",
        ),
        (
            (
                "CREATE FUNCTION pin() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';"
                " CREATE TRIGGER pin BEFORE DELETE ON parts FOR EACH ROW WHEN (OLD.number <= 10) EXECUTE FUNCTION pin()"
            ),
            "",
        ),
        ("SELECT", " AND number > 10"),
    ],
    ids=["rule", "trigger", "condition"],
)
async def test_i13_batch_that_spares_its_rows_is_not_the_last(database, script, outside):
    await fill_without_foreign_key(database, 15)
    async with database.application() as application:
        await application.execute(script)
    step = BATCHED | {"sql": TEN_PARTS.replace(" ORDER", " AND NOT gone ORDER") + outside}
    assert advice.SELECT_WHAT_GOES in await error_of(database, statement(step, PARENT))
    mended = SOFT_DELETE if "RULE" in script else TEN_PARTS.replace(" ORDER", " AND number > 10 ORDER")
    async with leased_job(database, statement(BATCHED | {"sql": mended}, PARENT)) as job:
        job.release()
        await job.done()
    assert not await database.execute("SELECT FROM parts WHERE number > 10 AND NOT gone")


@pytest.mark.parametrize(
    "sql",
    [
        f"WITH done AS ({TEN_PARTS} RETURNING 1) UPDATE totals SET n = n + (SELECT count(*) FROM done)",
        f"WITH done AS ({SOFT_DELETE} RETURNING 1) UPDATE totals SET n = n + (SELECT count(*) FROM done)",
        f"WITH none AS (DELETE FROM totals WHERE n < 0) {SOFT_DELETE}",
    ],
)
async def test_step_with_several_parts_ends_when_its_rows_do(database, sql):
    await fill_without_foreign_key(database, 30)
    await database.execute("CREATE TABLE totals AS SELECT generate_series(1, 2) AS n")
    async with leased_job(database, statement(BATCHED | {"sql": sql, "batches_max": 9}, PARENT)) as job:
        job.release()
        assert (await job.done()).endswith(": 30 rows in 3 batches")
