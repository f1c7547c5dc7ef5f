"""Rows whose parent is gone are not called gone themselves (I13)."""

import pytest

from garbagetruck.cluster.handlers.interface import Verdict
from garbagetruck.cluster.handlers.sql import advice
from tests.integration.cleanup import staging_recipe
from tests.integration.cleanup.databases import attempt
from tests.integration.cleanup.staged_jobs import dsn_of

TABLES = """CREATE TABLE jobs (id bigint PRIMARY KEY, fencing_token bigint NOT NULL);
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


INNER_GUARD = f"{ALL_ROWS} AND line IN (SELECT line FROM staged_rows WHERE job = :job AND {IS_OLDER} LIMIT 10000)"
STATEMENTS = {
    "recipe": RECIPE,
    "no observe": RECIPE | {"observe": ""},
    "correlated": with_guard(IS_OLDER.replace(":job", "staged_rows.job")),
    "in": with_guard("job IN (SELECT id FROM jobs WHERE fencing_token < :fencing_token)"),
    "before the limit": with_step(BATCHED | {"sql": INNER_GUARD}),
    "unbatched": with_step({"sql": f"{ALL_ROWS} AND {IS_OLDER}", "rows_max": 10_000}),
}


async def clean(database, written, *, rows, token=None):
    async with database.application() as application:
        await application.execute(f"{TABLES}; INSERT INTO staged_rows SELECT 7, generate_series(1, {rows})")
        if token is not None:
            await application.execute(f"INSERT INTO jobs VALUES (7, {token})")
    async with database.handler(written, dsn=dsn_of(database)) as handler:
        result = await attempt(handler, JOB)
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


async def test_parent_that_is_put_back_lets_the_rows_go(database):
    await clean(database, RECIPE, rows=1_050)
    await database.execute("INSERT INTO jobs VALUES (7, 0)")
    async with database.handler(RECIPE, dsn=dsn_of(database)) as handler:
        verdicts = [(await attempt(handler, JOB)).verdict for _ in range(2)]
    assert verdicts == [Verdict.GOES_ON, Verdict.DONE]
    assert await database.execute("SELECT DISTINCT job FROM staged_rows") == [(8,)]
