"""A table that is rewritten looks empty to older snapshots. The `sql` handler draws no conclusion from that."""

import asyncio

import pytest

from garbagetruck.cluster.handlers.interface import NOT_OBSERVED, CleanupResult, Keep, NotYet, Verdict
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.databases import BARE, FENCED, HERE, OBSERVE
from tests.support.waiting import eventually

ALTER = "ALTER TABLE {0} ALTER added TYPE bigint"
MIGRATIONS = {
    "alter": ALTER,
    "refill": "CREATE TEMP TABLE copy AS TABLE {0}; TRUNCATE {0}; INSERT INTO {0} TABLE copy",
    "replace": "CREATE TABLE new AS TABLE {0}; DROP TABLE {0}; ALTER TABLE new RENAME TO {0}",
    "swap": "INSERT INTO spare TABLE {0}; ALTER TABLE {0} RENAME TO old; ALTER TABLE spare RENAME TO {0}",
}
INVOICE = "SELECT 'an invoice' FROM {schema}.invoices WHERE upload = :id"


@pytest.fixture(autouse=True)
async def tables(database):
    await database.write(42, 50)
    await database.execute("ALTER TABLE uploads ADD added int")
    await database.execute("CREATE TABLE invoices AS SELECT 42::bigint AS upload, 0 AS added")
    await database.execute("CREATE TABLE spare (LIKE invoices)")


async def during(database, migration, work):
    """Begin the work while the migration holds its lock, and commit that when the work waits."""
    async with database.application() as migrating:
        await migrating.execute(f"BEGIN; {migration}")
        running = asyncio.create_task(work)
        await eventually(database.has_waiter)
        await migrating.execute("COMMIT")
    return await running


@pytest.mark.parametrize("migration", MIGRATIONS)
async def test_i1_unless_sees_the_rows_of_a_rewritten_table(database, migration):
    async with database.handler(database.statement(FENCED, unless=INVOICE), lock_timeout="10s") as handler:
        call = call_of(handler, HERE, identity=NOT_OBSERVED)
        result = await during(database, MIGRATIONS[migration].format("invoices"), handler.clean(call))
    assert (result.verdict, await database.rows()) == (Verdict.ACCEPTED, {42: 50})


async def test_i14_keep_if_function_sees_rewritten_table(database):
    body = f"BEGIN RETURN EXISTS (SELECT FROM {database.schema}.invoices WHERE upload = $1); END"
    await database.execute(f"CREATE FUNCTION billed(bigint) RETURNS bool LANGUAGE plpgsql AS '{body}'")
    statement = database.statement(FENCED, keep_if="SELECT WHERE {schema}.billed(:id)")
    async with database.handler(statement, lock_timeout="10s") as handler:
        with pytest.raises(Keep):
            await during(
                database, ALTER.format("invoices"), handler.clean(call_of(handler, HERE, identity=NOT_OBSERVED))
            )


@pytest.mark.parametrize(("option", "answer"), [("unless", NotYet), ("keep_if", Keep)])
async def test_i1_observe_conditions_see_rewritten_table(database, option, answer):
    async with database.handler(database.statement(FENCED, **{option: INVOICE}), lock_timeout="10s") as handler:
        with pytest.raises(answer):
            await during(database, ALTER.format("invoices"), handler.observe(HERE))


async def test_i13_a_row_of_a_rewritten_table_is_observed(database):
    async with database.handler(database.statement(BARE, observe=OBSERVE), lock_timeout="10s") as handler:
        assert (await during(database, ALTER.format("uploads"), handler.observe(HERE))).startswith("1 rows")


@pytest.mark.parametrize("rows_min", [0, 1])
async def test_i13_a_row_of_a_rewritten_table_is_not_already_gone(database, rows_min):
    statement = database.statement(FENCED)
    statement["steps"][0]["rows_min"] = rows_min
    async with database.handler(statement, lock_timeout="10s") as handler:
        call = call_of(handler, HERE, identity=NOT_OBSERVED)
        assert await during(database, ALTER.format("uploads"), handler.clean(call)) == CleanupResult.done()
    assert await database.rows() == {}


async def test_a_step_may_make_and_rewrite_tables_itself(database):
    body = "BEGIN CREATE TEMP TABLE a (); CREATE TEMP TABLE b (); DROP TABLE b; TRUNCATE a; RETURN true; END"
    await database.execute(f"CREATE FUNCTION busy() RETURNS bool LANGUAGE plpgsql AS '{body}'")
    async with database.handler(database.statement(f"{FENCED} AND {{schema}}.busy()")) as handler:
        assert await handler.clean(call_of(handler, HERE, identity=NOT_OBSERVED)) == CleanupResult.done()
