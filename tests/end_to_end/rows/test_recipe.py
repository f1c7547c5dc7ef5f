"""The manual's recipe for a staging table on real nodes, as its reader runs it."""

import asyncio

import aiohttp
import pytest

from garbagetruck.client.errors import GarbageTruckError
from tests.end_to_end.rows.commands import run
from tests.end_to_end.rows.staging import cleaning, history_of, load, staging_database, until_cleaned
from tests.integration.cleanup import staging_recipe
from tests.support.waiting import eventually


@pytest.mark.long
async def test_recipe_runs_as_printed_and_shows_its_progress(tmp_path):
    async with staging_database() as staging, cleaning(tmp_path, staging.cleaner_dsn(), nodes=1) as (cluster, truck):
        await run(cluster, staging_recipe.ACQUIRE)
        (lease,) = (await truck.resources.explain("imports/7")).resource.leases
        await staging.fill(7, lease.fencing_token, 25_000)
        await staging.fill(8, 1, 100)
        async with staging.blocked_at(7, line=20_001):
            await truck.release([lease.id])
            await staging.until_deleted(7, line=20_000)
            hold_id = await truck.resources.hold("imports/7", reason="look first")

        async def is_stopped():
            return (await truck.resources.get("imports/7")).claim is None

        await eventually(is_stopped)
        assert "partly deleted: 20,000 rows in 2 batches" in await run(
            cluster, "garbagetruck resource explain imports/7"
        )
        async with aiohttp.request("GET", f"http://{cluster.nodes['n1'].http}/r/default/imports/7") as page:
            assert "partly deleted: 20,000 rows in 2 batches" in await page.text()
        assert await staging.count(7) == 5_000
        await truck.resources.unhold("imports/7", hold_id)
        await until_cleaned(truck, 7)
        assert (await history_of(truck, 7)).reason == "25,000 rows in 3 batches"
        assert await staging.value("SELECT array_agg(id) FROM jobs") == [8]
        assert await staging.count(8) == 100


async def save(cluster, path, handlers):
    def taken():
        return sum(each["event"] == "handlers_taken" for each in cluster.log_of("n1"))

    before = taken()
    await asyncio.to_thread(path.write_text, handlers)
    await eventually(lambda: taken() > before)


@pytest.mark.long
async def test_advice_for_a_second_handler_and_a_new_step_works(tmp_path):
    path = tmp_path / "handlers.toml"
    first = staging_recipe.HANDLER
    second = first.replace("handlers.staging", "handlers.second")
    async with staging_database() as staging, cleaning(tmp_path, staging.cleaner_dsn(), nodes=1) as (cluster, truck):
        check = f"garbagetruck config check --config {cluster.nodes['n1'].config}"
        lease = await load(truck, staging, 7, 10)
        await eventually(lambda: "stores_recorded" in cluster.nodes["n1"].log.read_text())

        await save(cluster, path, first + second)
        assert "handlers.second.database" in await run(cluster, check, STAGING_DSN=staging.cleaner_dsn())
        with pytest.raises(GarbageTruckError, match="set `database` in the new handler"):
            await truck.acquire("imports/8", ttl=60, cleanup="second:job=8")
        await save(cluster, path, first + second.replace("slots = 4", 'database = "staging"'))
        assert "handlers.s" not in await run(cluster, check, STAGING_DSN=staging.cleaner_dsn())
        await truck.release(await truck.acquire("imports/8", ttl=60, cleanup="second:job=8"))
        await until_cleaned(truck, 8)

        await save(cluster, path, first.replace("steps = [", 'steps = [{ sql = "SELECT 1" },'))
        await truck.release(lease)
        await cluster.until_status("n1", lambda status: "handler accept staging" in "".join(status.warnings))
        for command in ("handler list", "resource explain imports/7", "handler accept staging --yes"):
            printed = " ".join((await run(cluster, f"garbagetruck {command}", COLUMNS="400")).split())
            assert ("the statement job has changed" in printed, "has moved" in printed) == (True, False), printed
        await until_cleaned(truck, 7)
