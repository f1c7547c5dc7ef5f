"""Two million rows, in turns with psql. `--capture=no` prints the figures."""

import asyncio
import statistics
import subprocess
import time

import psutil
import pytest

from tests.end_to_end.rows.staging import PATIENCE_S, cleaning, load, staging_database, until_cleaned
from tests.integration.cleanup import staging_recipe
from tests.programs import program
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

ROWS = 2_000_000
BATCH_ROWS = 10_000
ROUNDS = 9
WAL = "SELECT pg_current_wal_insert_lsn() - '0/0'"


async def measured(staging, job, work):
    """The seconds and the bytes of WAL that it takes to delete a job. Afterwards the tables are as new."""
    await staging.execute("CHECKPOINT")
    wal_before = await staging.value(WAL)
    began_s = time.monotonic()
    await work()
    took_s = time.monotonic() - began_s
    wal_bytes = int(await staging.value(WAL) - wal_before)
    assert await staging.count(job) == 0
    await staging.execute("TRUNCATE jobs, staged_rows")
    return took_s, wal_bytes


async def by_psql(staging):
    """It runs only the deletions: no lock, no comparison, and one round trip for each batch."""
    _, batch, parent = (step["sql"] for step in staging_recipe.STATEMENT["steps"])
    script = f"{batch};" * (ROWS // BATCH_ROWS + 1) + parent
    command = [program("psql"), "-Xq", "-vON_ERROR_STOP=1", "-vjob=7", "-vfencing_token=2", staging.cleaner_dsn()]
    await staging.fill(7, 1, ROWS)
    return await measured(
        staging, 7, lambda: asyncio.to_thread(subprocess.run, command, input=script, text=True, check=True)
    )


async def by_cluster(staging, truck):
    lease = await load(truck, staging, 7, ROWS)

    async def work():
        await truck.release([lease.id])
        async with staging.connection() as connection:  # asking the cluster this often would slow it down
            await eventually(lambda: connection.fetchval("SELECT count(*) = 0 FROM jobs"), PATIENCE_S, period_s=0.05)
        await until_cleaned(truck, 7, period_s=0.005)

    return await measured(staging, 7, work)


async def test_batches_keep_up_with_psql(tmp_path):
    async with staging_database(durable=True) as staging, cleaning(tmp_path, staging.cleaner_dsn()) as (cluster, truck):
        leader = psutil.Process(cluster.nodes[await cluster.leader()].pid)
        memory_before = leader.memory_info().rss
        rates = []
        for _ in range(ROUNDS):
            psql_s, psql_wal = await by_psql(staging)
            own_s, own_wal = await by_cluster(staging, truck)
            growth_mib = (leader.memory_info().rss - memory_before) / 2**20
            print(f"psql {psql_s:.2f} s, {psql_wal / 1e6:.1f} MB of WAL;", end=" ")
            print(f"cluster {own_s:.2f} s, {own_wal / 1e6:.1f} MB of WAL, memory {growth_mib:+.1f} MiB")
            rates.append(psql_s / own_s)
            assert own_wal <= 1.2 * psql_wal
            assert growth_mib < 10
    print(f"median rate: {statistics.median(rates):.2f} of psql's")
    assert statistics.median(rates) >= 0.7


@pytest.mark.parametrize(("slots", "large_jobs"), [(4, 1), (1, 1), (4, 6)])
async def test_single_row_does_not_wait_for_large_jobs(tmp_path, slots, large_jobs):
    handler = staging_recipe.HANDLER.replace("slots = 4", f"slots = {slots}")
    async with (
        staging_database(durable=True) as staging,
        cleaning(tmp_path, staging.cleaner_dsn(), handler) as (_, truck),
    ):
        large = [await load(truck, staging, job, ROWS) for job in range(large_jobs)]
        single = await load(truck, staging, 99, 1)
        await truck.release([each.id for each in large])
        await staging.until_deleted(0, line=1)
        began_s = time.monotonic()
        await truck.release([single.id])
        await until_cleaned(truck, 99, period_s=0.01)
        took_s = time.monotonic() - began_s
        assert await staging.value("SELECT count(*) FROM jobs") == large_jobs, "they are still being deleted"
    print(f"a single row beside {large_jobs} large jobs in {slots} slots: {took_s:.2f} s")
    assert took_s < 2
