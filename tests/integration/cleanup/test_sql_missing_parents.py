"""Rows whose parent is gone are not called gone themselves (I13)."""

import pytest

from garbagetruck.cluster.handlers.interface import Verdict
from garbagetruck.cluster.handlers.sql import advice
from tests.integration.cleanup import staging_recipe
from tests.integration.cleanup.databases import attempt
from tests.integration.cleanup.staged_jobs import dsn_of

TABLES = """CREATE TABLE jobs (id bigint PRIMARY KEY, fencing_token bigint, state text DEFAULT 'published');
    CREATE TABLE staged_rows (job bigint NOT NULL, line bigint NOT NULL);
    CREATE TABLE totals AS SELECT 0 AS cleaned;
    INSERT INTO jobs VALUES (8, 1);
    INSERT INTO staged_rows SELECT 8, generate_series(1, 3)"""
JOB = {"job": "7"}
RECIPE = staging_recipe.STATEMENT
LOCK, BATCHED, PARENT = RECIPE["steps"]
IS_OLDER = "EXISTS (SELECT FROM jobs WHERE id = :job AND fencing_token < :fencing_token)"
ALL_ROWS = "DELETE FROM staged_rows WHERE job = :job"


def with_step(step):
    return RECIPE | {"steps": [LOCK, step, PARENT]}


def with_guard(guard):
    assert IS_OLDER in BATCHED["sql"]
    return with_step(BATCHED | {"sql": BATCHED["sql"].replace(IS_OLDER, guard)})


def unbatched(sql):
    return with_step({"sql": sql, "rows_max": 10_000})


JOINED = f"""{ALL_ROWS} AND line IN (SELECT line FROM staged_rows JOIN jobs ON id = job
    WHERE job = :job AND fencing_token < :fencing_token LIMIT 10000)"""
INNER_GUARD = f"{ALL_ROWS} AND line IN (SELECT line FROM staged_rows WHERE job = :job AND {IS_OLDER} LIMIT 10000)"
STATEMENTS = {
    "recipe": RECIPE,
    "no observe": RECIPE | {"observe": ""},
    "correlated": with_guard(IS_OLDER.replace(":job", "staged_rows.job")),
    "in": with_guard("job IN (SELECT id FROM jobs WHERE fencing_token < :fencing_token)"),
    "before the limit": with_step(BATCHED | {"sql": INNER_GUARD}),
    "joined": with_step(BATCHED | {"sql": JOINED}),
    "unbatched": unbatched(f"{ALL_ROWS} AND {IS_OLDER}"),
    "unbatched correlated": unbatched(f"{ALL_ROWS} AND {IS_OLDER.replace(':job', 'staged_rows.job')}"),
    "unbatched in": unbatched(f"DELETE FROM staged_rows WHERE job IN {IS_OLDER[7:].replace('FROM', 'id FROM')}"),
    "using": unbatched(
        "DELETE FROM staged_rows USING jobs j WHERE j.id = job AND job = :job AND j.fencing_token < :fencing_token"
    ),
    "scalar": unbatched(f"{ALL_ROWS} AND (SELECT fencing_token FROM jobs WHERE id = :job) < :fencing_token"),
    "with": unbatched(f"/* WITH */ with gone AS ({ALL_ROWS} AND {IS_OLDER} RETURNING job) SELECT count(*) FROM gone"),
    "schema": unbatched(f"{ALL_ROWS} AND {IS_OLDER}".replace("jobs WHERE id", '{schema}."jobs" WHERE jobs.ID')),
}


async def clean(database, written, *, rows, token=None, script="SELECT", parameters=JOB):
    steps = [each | {"sql": each["sql"].replace("{schema}", database.schema)} for each in written["steps"]]
    async with database.application() as application:
        await application.execute(f"{TABLES}; INSERT INTO staged_rows SELECT 7, generate_series(1, {rows})")
        if token is not None:
            await application.execute(f"INSERT INTO jobs VALUES (7, {token})")
        await application.execute(script)
    async with database.handler(written | {"steps": steps}, dsn=dsn_of(database)) as handler:
        result = await attempt(handler, parameters)
    assert len(await database.execute("SELECT FROM staged_rows")) == rows + 3
    return result


@pytest.mark.parametrize("name", STATEMENTS)
async def test_i13_rows_without_their_parent_fail_the_attempt(database, name):
    result = await clean(database, STATEMENTS[name], rows=1_050)
    assert (result.verdict, result.untouched, result.of_target) == (Verdict.FAILED, True, True)
    assert "steps[1] of upload leaves rows whose parent is gone" in result.error
    assert advice.RESTORE_THE_PARENT in result.error


@pytest.mark.parametrize("name", STATEMENTS)
async def test_job_without_parent_and_rows_is_already_gone(database, name):
    assert (await clean(database, STATEMENTS[name], rows=0)).verdict is Verdict.ALREADY_GONE


async def test_i5_rows_of_a_newer_job_are_no_leftovers(database):
    assert (await clean(database, STATEMENTS["no observe"], rows=5, token=101)).verdict is Verdict.ALREADY_GONE


@pytest.mark.parametrize(
    "sql",
    [
        f"UPDATE totals SET cleaned = cleaned + 1 WHERE {IS_OLDER}",
        f"DELETE FROM staged_rows WHERE {IS_OLDER.replace('id = :job', 'id = :job AND id = job')}",
        f"DELETE FROM staged_rows WHERE job = :job AND NOT {IS_OLDER}",
    ],
)
async def test_rows_of_others_are_no_leftovers(database, sql):
    assert (await clean(database, with_step({"sql": sql}), rows=0)).verdict is Verdict.ALREADY_GONE


@pytest.mark.parametrize("observe", ["", "SELECT fencing_token FROM jobs WHERE id = :job AND state = 'draft'"])
@pytest.mark.parametrize("name", ["recipe", "unbatched", "correlated"])
@pytest.mark.parametrize(("token", "condition"), [(1, "state = 'draft'"), (1, "state = :state"), ("NULL", "true")])
async def test_i17_parent_that_fails_the_guard_is_not_gone(database, observe, name, token, condition):
    steps = [
        each | {"sql": each["sql"].replace("AND fencing_token", f"AND {condition} AND fencing_token")}
        for each in STATEMENTS[name]["steps"]
    ]
    state = {"state": "draft"} if ":state" in condition else {}
    written = RECIPE | {"steps": steps, "observe": observe}
    written["parameters"] = RECIPE["parameters"] | dict.fromkeys(state, "text")
    result = await clean(database, written, rows=5, token=token, parameters=JOB | state)
    assert (result.verdict, result.error) == (Verdict.ALREADY_GONE, "")


async def test_i17_parent_that_a_view_hides_is_not_gone(database):
    step = {"sql": f"{ALL_ROWS} AND {IS_OLDER.replace('jobs', 'drafts')}", "rows_max": 9}
    script = "CREATE VIEW drafts AS SELECT * FROM jobs WHERE state = 'draft'"
    result = await clean(database, RECIPE | {"steps": [step], "observe": ""}, rows=5, token=1, script=script)
    assert result.verdict is Verdict.ALREADY_GONE


@pytest.mark.parametrize("guard", ["true", IS_OLDER])
async def test_i17_rows_that_the_step_spares_are_no_leftovers(database, guard):
    sql = f"{ALL_ROWS} AND {guard} AND line NOT IN (SELECT line FROM staged_rows WHERE job = :job LIMIT 50)"
    assert (await clean(database, unbatched(sql), rows=5)).verdict is Verdict.ALREADY_GONE


async def test_i17_missing_row_whose_token_does_not_matter_is_no_parent(database):
    sql = f"{ALL_ROWS} AND EXISTS (SELECT FROM jobs WHERE id = :job) AND line < :fencing_token"
    assert (await clean(database, unbatched(sql), rows=5)).verdict is Verdict.ALREADY_GONE


async def test_i17_parent_that_the_cleanup_itself_deletes_was_not_gone(database):
    written = unbatched(f"{ALL_ROWS} AND {IS_OLDER.replace('AND', 'AND state IS NULL AND')}") | {"observe": ""}
    assert (await clean(database, written, rows=5, token=1)).verdict is Verdict.DONE


@pytest.mark.parametrize("script", ["SELECT", "ALTER TABLE jobs DROP CONSTRAINT jobs_pkey"], ids=["key", "no key"])
async def test_i13_another_step_that_deletes_hides_no_leftovers(database, script):
    steps = [{"sql": "DELETE FROM totals"}, *STATEMENTS["unbatched"]["steps"]]
    result = await clean(database, RECIPE | {"steps": steps, "observe": "", "unfenced": True}, rows=5, script=script)
    assert "leaves rows whose parent is gone" in result.error


async def test_parent_that_is_put_back_lets_the_rows_go(database):
    await clean(database, RECIPE, rows=1_050)
    await database.execute("INSERT INTO jobs VALUES (7, 0)")
    async with database.handler(RECIPE, dsn=dsn_of(database)) as handler:
        verdicts = [(await attempt(handler, JOB)).verdict for _ in range(2)]
    assert verdicts == [Verdict.GOES_ON, Verdict.DONE]
    assert await database.execute("SELECT DISTINCT job FROM staged_rows") == [(8,)]
