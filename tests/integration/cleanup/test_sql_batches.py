"""Steps with `batches_max`, through machine and executor, against a real PostgreSQL."""

import asyncio
import tomllib

import pytest

from garbagetruck.cluster.handlers.interface import Verdict
from garbagetruck.cluster.handlers.settings import Rate
from garbagetruck.cluster.handlers.sql import row_batches
from garbagetruck.cluster.handlers.sql.warnings import find_statement_warnings
from garbagetruck.cluster.machine.records import EventType, ResourceState
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.integration.cleanup import staging_recipe
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.databases import attempt, problems_of
from tests.integration.cleanup.held_wire import HeldWire
from tests.integration.cleanup.staged_jobs import (
    BATCHED,
    LOCK,
    PARENT,
    TEN_PARTS,
    dsn_of,
    fill,
    leased_job,
    parts_left,
    statement,
    stopped_at,
)
from tests.support.machine_driver import refused
from tests.support.waiting import eventually

DUE = ResourceState.DUE
DEAD_LETTER = ResourceState.DEAD_LETTER


@pytest.fixture(autouse=True)
def patient_turns(monkeypatch):
    """On a busy host, the time would decide how many batches share a claim."""
    monkeypatch.setattr(row_batches, "TURN_S_MAX", 60)


@pytest.mark.parametrize(("batches_max", "claims"), [(500, 1), (40, 3), (5, 6)])
async def test_rows_go_in_batches_and_then_the_parent(database, batches_max, claims):
    await fill(database, 45)
    await fill(database, 45, upload=43)
    written = statement(LOCK, BATCHED | {"batches_max": batches_max}, PARENT)
    async with leased_job(database, written, limits={"attempts_max": 1}) as job:
        job.release()
        assert await job.done() == f"deleted: attempt {claims}: 45 rows in 5 batches"
    assert await database.rows() == {43: 1}
    assert await parts_left(database, 43) == 45


async def test_i13_missing_job_is_already_gone(database):
    async with leased_job(database) as job:
        job.release()
        assert (await job.done()).startswith("already_gone")


@pytest.mark.parametrize("batches_max", [5, 500])
@pytest.mark.parametrize("order", ["ASC", "DESC"])
async def test_i13_rows_without_a_parent_end_as_deleted(database, batches_max, order):
    await fill(database, 30)
    observe = f"SELECT xmin, number FROM parts WHERE upload = :id ORDER BY number {order} LIMIT 1"
    async with leased_job(database, statement(BATCHED | {"batches_max": batches_max}, observe=observe)) as job:
        job.release()
        told = await job.done()
        assert told.startswith("deleted")
        assert told.endswith(": 30 rows in 3 batches")
        assert not job.driver.events(EventType.CLEANUP_FAILED)


async def test_batches_max_makes_a_dead_letter_that_a_retry_continues(database):
    await fill(database, 50)
    async with leased_job(database, statement(BATCHED | {"batches_max": 3}, PARENT)) as job:
        job.release()
        await job.until(DEAD_LETTER)
        assert await parts_left(database) == 20
        assert job.progress.startswith("partly deleted: 30 rows in 3 batches so far; failed: steps[0] of job still")
        assert "`cleanup retry`" in job.progress
        refused(job.driver.one(job.driver.acquiring()), Reason.RESOURCE_BEING_CLEANED)
        job.ledger.apply(job.driver.retrying())
        assert (await job.done()).endswith(": 50 rows in 5 batches")


async def test_each_batched_step_has_its_own_limit(database):
    await fill(database, 50)
    await database.execute("CREATE TABLE notes AS TABLE parts")
    notes = BATCHED | {"sql": TEN_PARTS.replace("parts", "notes"), "batches_max": 2}
    async with leased_job(database, statement(BATCHED, LOCK, notes, PARENT)) as job:
        job.release()
        await job.until(DEAD_LETTER)
        assert "70 rows in 7 batches so far; failed: steps[2]" in job.progress
    assert len(await database.execute("SELECT FROM notes")) == 30


@pytest.mark.parametrize(
    "main",
    [
        "SELECT count(*) FROM gone",
        "UPDATE total SET n = n - (SELECT count(*) FROM gone)",
        "INSERT INTO total TABLE gone",
    ],
)
async def test_bookkeeping_does_not_count_as_rows(database, main):
    await fill(database, 25)
    await database.execute("CREATE TABLE total AS SELECT 25 AS n")
    step = BATCHED | {"sql": f"WITH gone AS ({TEN_PARTS} RETURNING number) {main}"}
    async with leased_job(database, statement(step, PARENT)) as job:
        job.release()
        assert (await job.done()).endswith(": 25 rows in 3 batches")


async def test_failed_first_batch_leaves_the_job_leasable(database):
    await fill(database, 30)
    async with leased_job(database, statement(BATCHED | {"rows_max": 9}, PARENT)) as job:
        job.release()
        await job.until(DEAD_LETTER)
        assert job.progress.startswith("failed: steps[0] of job touches 10 rows")
        job.driver.lease()
    assert await parts_left(database) == 30


async def test_later_steps_share_the_last_transaction(database):
    await fill(database, 30)
    async with leased_job(database, statement(BATCHED, PARENT, PARENT | {"rows_min": 1})) as job:
        job.release()
        await job.until(DEAD_LETTER)
        assert job.progress.startswith("partly deleted: 30 rows")
        assert job.progress.endswith("this batch was rolled back")
        refused(job.driver.one(job.driver.acquiring()), Reason.RESOURCE_BEING_CLEANED)
    assert await database.rows() == {42: 1}


@pytest.mark.parametrize(("stop", "end"), [("pausing", "resuming"), ("holding", "unholding")])
@pytest.mark.parametrize(("part", "progress"), [(1, ""), (21, "partly deleted: 20 rows in 2 batches so far")])
async def test_i1_no_batch_commits_after_a_pause_or_hold(database, stop, end, part, progress):
    await fill(database, 50)
    async with leased_job(database) as job:
        async with stopped_at(database, job, part):
            job.ledger.apply(getattr(job.driver, stop)())
        await job.until(DUE)
        assert await parts_left(database) == 51 - part
        assert job.progress == progress
        assert job.driver.resource().is_intact == (part == 1)
        job.ledger.apply(getattr(job.driver, end)())
        assert (await job.done()).endswith(": 50 rows in 5 batches")


async def test_no_batch_commits_after_an_operator_has_given_up(database):
    await fill(database, 50)
    async with leased_job(database) as job:
        async with stopped_at(database, job, 21):
            job.ledger.apply(job.driver.settling(OperatorVerdict.ABANDONED))
        await eventually(lambda: job.driver.events(EventType.CLEANUP_GOES_ON))
    assert await parts_left(database) == 30


async def test_unless_stops_between_batches(database):
    await fill(database, 50)
    await database.execute("CREATE TABLE reasons (why text)")
    async with leased_job(database, statement(unless="SELECT why FROM reasons")) as job:
        async with stopped_at(database, job, 11):
            await database.execute("INSERT INTO reasons VALUES ('an audit runs')")
        await eventually(lambda: "not yet" in job.progress)
        assert job.progress == "partly deleted: 20 rows in 2 batches so far; not yet, because an audit runs"
        refused(job.driver.one(job.driver.acquiring()), Reason.RESOURCE_BEING_CLEANED)
        await database.execute("DELETE FROM reasons")
        job.ledger.advance(300_000)
        assert (await job.done()).endswith(": 50 rows in 5 batches")


@pytest.mark.parametrize("batches_max", [5, 500], ids=["between claims", "within a claim"])
async def test_i13_half_a_job_is_not_kept(database, batches_max):
    await fill(database, 50)
    await database.execute("CREATE TABLE reasons (why text)")
    written = statement(BATCHED | {"batches_max": batches_max}, PARENT, keep_if="SELECT why FROM reasons")
    async with leased_job(database, written) as job:
        async with stopped_at(database, job, 11):
            await database.execute("INSERT INTO reasons VALUES ('confirmed')")
        await job.until(DEAD_LETTER)
        assert job.progress.endswith("a part is deleted already: confirmed")
    assert await parts_left(database) == 30


async def test_i13_unanswered_commit_counts_as_partly_deleted(database):
    await fill(database, 50)
    wire = HeldWire("127.0.0.1", database.server.port)
    async with wire.served(), leased_job(database, statement(BATCHED | {"batches_max": 3}), port=wire.port) as job:
        async with stopped_at(database, job, 1):
            wire.hold(b"COMMIT")
        await asyncio.wait_for(wire.held.wait(), 20)
        wire.hang_up_on_clients()
        await job.until(DUE)
        assert job.progress.startswith("possibly partly deleted")
        refused(job.driver.one(job.driver.acquiring()), Reason.RESOURCE_BEING_CLEANED)
        wire.let_go()

        async def has_committed():
            return await parts_left(database) == 40

        await eventually(has_committed)
        job.ledger.advance(60_000)
        await job.until(DEAD_LETTER)
        assert "at least 20 rows in 2 batches" in job.progress
    assert await parts_left(database) == 20


async def test_i5_later_batch_of_a_claim_spares_a_refilled_job(database):
    """The leader believes throughout that it leads, as one would whose clock stood still."""
    await fill(database, 50)
    wire = HeldWire("127.0.0.1", database.server.port)
    async with wire.served(), leased_job(database, port=wire.port) as job:
        async with stopped_at(database, job, 1):
            wire.hold(b"BEGIN")
        await asyncio.wait_for(wire.held.wait(), 20)
        await database.execute("TRUNCATE uploads, parts")
        await fill(database, 40, token=99)
        job.ledger.waiting = lambda *_: {}  # a deposed leader gets no further claim
        wire.let_go()
        await job.until(DUE)
    assert await parts_left(database) == 40


async def test_rate_counts_each_batch(database):
    await fill(database, 50)
    async with leased_job(database, limits={"rate": Rate(1, 3_600_000, burst=2)}) as job:
        job.release()
        await eventually(lambda: "2 batches" in job.progress)
        assert job.cluster.state_of("r") is DUE
    assert await parts_left(database) == 30


@pytest.mark.parametrize("has_parent", [True, False])
async def test_recipe_deletes_its_job_and_spares_a_refilled_one(database, has_parent):
    written = staging_recipe.STATEMENT | ({} if has_parent else tomllib.loads(staging_recipe.WITHOUT_PARENT))
    assert not list(find_statement_warnings("staging", {"dsn": "", "statements": {"job": written}}))
    rows = "INSERT INTO staged_rows SELECT {}, generate_series(1, {})"
    job = {"job": "7"}
    async with database.application() as application, database.handler(written, dsn=dsn_of(database)) as handler:
        await application.execute(staging_recipe.SCHEMA.partition("GRANT")[0])
        await application.execute(
            f"INSERT INTO jobs VALUES (7, 1), (8, 1); {rows.format(7, 10_001)}; {rows.format(8, 5)}"
        )
        (batch,) = (each["sql"] for each in written["steps"] if "batches_max" in each)
        plan = await application.fetch("EXPLAIN " + batch.replace(":job", "7").replace(":fencing_token", "100"))
        assert "Sort" not in " ".join(line for (line,) in plan), "a job without statistics is sorted for each batch"
        assert await problems_of(database, written, dsn=dsn_of(database)) == []
        assert (await attempt(handler, job)).verdict is Verdict.GOES_ON
        stale = call_of(handler, job, identity=await handler.observe(job))
        assert (await attempt(handler, job)).verdict is Verdict.GOES_ON
        assert (await attempt(handler, job)).verdict is (Verdict.DONE if has_parent else Verdict.ALREADY_GONE)
        await application.execute(f"INSERT INTO jobs VALUES (7, 200) ON CONFLICT DO NOTHING; {rows.format(7, 1)}")
        assert "changed since it was observed" in (await handler.clean(stale)).error
    assert dict(await database.execute("SELECT job, count(*) FROM staged_rows GROUP BY job")) == {7: 1, 8: 5}
