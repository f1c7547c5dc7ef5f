"""The manual's recipe at the default timeouts, while leaders die or freeze and the database restarts."""

import re
import signal
from contextlib import AsyncExitStack

import pytest

from garbagetruck.client.errors import ResourceBeingCleaned
from tests.end_to_end.rows.staging import PATIENCE_S, cleaning, history_of, load, staging_database, until_cleaned
from tests.integration.cleanup import staging_recipe
from tests.integration.cleanup.held_wire import HeldWire
from tests.integration.cleanup.pooler import pooler_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

ROWS = 2_000_000
OTHER_JOBS = "SELECT count(*) FROM staged_rows WHERE job <> 7 AND xmax = 0"
"""The rows that no transaction has even tried to delete."""


@pytest.mark.parametrize("pool_mode", [None, "transaction", "session"])
async def test_two_million_rows_go_through_a_failover_and_a_restart(tmp_path, pool_mode):
    async with staging_database(durable=True) as staging, AsyncExitStack() as stack:
        pooler = pooler_of(staging.server, "cleaner", staging.folder, pool_mode, size=20)
        port = pool_mode and await stack.enter_async_context(pooler)
        cluster, truck = await stack.enter_async_context(cleaning(tmp_path, staging.cleaner_dsn(port)))
        await load(truck, staging, 6, 30_000)
        lease = await load(truck, staging, 7, ROWS)
        await load(truck, staging, 8, 30_000)
        leader = await cluster.leader()
        await truck.release(lease)

        await staging.until_deleted(7, line=300_000)
        cluster.signal(leader, signal.SIGKILL)
        await cluster.leader(not_=leader)
        assert "partly deleted" in (await truck.resources.explain("imports/7")).summary
        with pytest.raises(ResourceBeingCleaned):
            await truck.acquire("imports/7", ttl=60, cleanup="staging:job=7")

        await staging.until_deleted(7, line=1_000_000)
        await staging.restart()
        assert await staging.count(7), "the restart came in the middle"
        await until_cleaned(truck, 7)
        assert await staging.count(7) == 0
        assert await staging.value(OTHER_JOBS) == 60_000
        reason = (await history_of(truck, 7)).reason
        assert re.fullmatch(r"2,000,000 rows in 200 batches|at least (1,[7-9]..|2,000),000 rows in \d+ batches", reason)


@pytest.mark.parametrize("has_parent", [True, False])
async def test_i5_frozen_leader_spares_the_refilled_job(tmp_path, has_parent):
    handler = staging_recipe.HANDLER
    if not has_parent:
        handler = handler.partition("observe =")[0] + staging_recipe.WITHOUT_PARENT
    async with (
        staging_database() as staging,
        HeldWire("127.0.0.1", staging.server.port).served() as wire,
        cleaning(tmp_path, staging.cleaner_dsn(wire.port), handler) as (cluster, truck),
    ):
        lease = await load(truck, staging, 7, 50_000)
        leader = await cluster.leader()
        wire.hold(b"BEGIN ISOLATION LEVEL repeatable read;", skip=1)  # the second batch; other transactions only read
        await truck.release(lease)
        await eventually(wire.held.is_set, PATIENCE_S)
        cluster.signal(leader, signal.SIGSTOP)
        wire.let_go()
        assert await staging.count(7) == 40_000

        await cluster.leader(not_=leader)
        await until_cleaned(truck, 7)
        await staging.execute("DELETE FROM jobs")
        await load(truck, staging, 7, 40_000)
        cluster.signal(leader, signal.SIGCONT)
        await cluster.until_all_serve()
        await cluster.drain(leader)  # whatever it still meant to do has now happened
        assert await staging.value("SELECT count(*) FROM staged_rows WHERE xmax = 0") == 40_000
