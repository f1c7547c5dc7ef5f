"""What `observe` selects is compared as PostgreSQL writes it, whatever its type."""

import pytest

from garbagetruck.cluster.handlers.interface import CleanupResult
from garbagetruck.cluster.machine.records import ResourceState
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.databases import BARE, HERE, OBSERVE, attempt
from tests.integration.cleanup.one_leader import leader_with
from tests.support.machine_driver import MachineDriver

VALUES = [
    ("polygon", "'((0,0),(1,1),(1,0))'", "'((0,0),(2,2),(1,0))'"),
    ("path[]", "ARRAY['[(0,0),(1,1)]'::path]", "ARRAY['((0,0),(1,1))'::path]"),
    ("interval", "'1 month'", "'30 days'"),
    ("date", "'0044-03-15 BC'", "'20000-01-01'"),
    ("time", "'24:00'", "'00:00'"),
    ("timestamp", "'infinity'", "'9999-12-31 23:59:59.999999'"),
    ("int[]", "'[0:1]={1,2}'", "'{1,2}'"),
    ("float8", "0.3", "0.30000000000000004"),
    ("text", "NULL", "''"),
    ("aclitem", "'=r/garbagetruck'", "'=w/garbagetruck'"),
]


@pytest.mark.parametrize(("type_", "first", "second"), VALUES, ids=[each[0] for each in VALUES])
async def test_i5_observe_detects_exactly_changed_values(database, type_, first, second):
    await database.execute(f"ALTER TABLE uploads ADD value {type_}")
    await database.execute(f"INSERT INTO uploads VALUES (42, 50, '', {first})")
    statement = database.statement(BARE, observe="SELECT value FROM {schema}.uploads WHERE id = :id")
    async with database.handler(statement, dsn=f"{database.dsn()}&extra_float_digits=0") as handler:
        call = call_of(handler, HERE, identity=await handler.observe(HERE))
        await database.execute(f"UPDATE uploads SET value = {second}")
        assert "changed since it was observed" in (await handler.clean(call)).error
        await database.execute(f"UPDATE uploads SET value = {first}")
        assert await handler.clean(call) == CleanupResult.done()


@pytest.mark.parametrize(
    "observe",
    [
        f"{OBSERVE}; -- the row",
        f"WITH found AS ({OBSERVE}) SELECT 1 AS observed, 2 AS observed, ';', pg_sleep(0) FROM found ORDER BY 1;;",
        "SELECT FROM {schema}.uploads WHERE id = :id",
        "SELECT NULL FROM {schema}.uploads WHERE id = :id",
    ],
    ids=len,
)
async def test_any_query_can_observe(database, observe):
    await database.write(42, 50)
    async with database.handler(database.statement(BARE, observe=observe)) as handler:
        assert await attempt(handler) == CleanupResult.done()
        assert await attempt(handler) == CleanupResult.already_gone()


async def test_identity_in_old_leaders_claim_is_ignored(database):
    await database.write(42, 50)
    handler = database.made_handler(statements={"upload": database.statement(BARE, observe=OBSERVE)})
    driver = MachineDriver().begin()
    async with leader_with(driver, orders=handler) as leader:
        leader.use(("orders", HERE))
        driver.one(driver.claiming(identity="1 rows 0123456789abcdef0123456789abcdef"))
        assert leader.find().state is ResourceState.CLAIMED
        for _ in ("the claim ends", "the retry is due"):
            leader.ledger.advance(60_000)
        await leader.until_over()
    assert (await database.rows(), driver.machine.summary().deleted) == ({}, 1)
