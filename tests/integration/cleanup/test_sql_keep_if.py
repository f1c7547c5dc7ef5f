"""`keep_if` against a real PostgreSQL: a confirmation and a cleanup contend for one row, and exactly one wins."""

import asyncio
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from garbagetruck.cluster.handlers.interface import CleanupResult, Keep, ObservationError, Verdict
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.databases import BARE, HERE, OBSERVE, attempt, problems_of
from tests.integration.cleanup.held_wire import HeldWire
from tests.integration.cleanup.pooler import pooler
from tests.support.sizes import pairwise
from tests.support.waiting import eventually

KEEP_IF = "SELECT FROM {schema}.uploads WHERE id = :id AND state = 'kept'"
CONFIRM = "UPDATE uploads SET state = 'kept' WHERE id = 42 AND state = 'pending'"
NEVER = "SELECT FROM {schema}.parts WHERE upload = :id"
STEPS = {
    "bare": BARE,
    "pending": f"{BARE} AND state = 'pending'",
    "with": f"WITH gone AS ({BARE} AND state = 'pending' RETURNING 1) SELECT FROM gone",
    "soft": "UPDATE {schema}.uploads SET state = 'deleted', fencing_token = 0 WHERE id = :id AND state = 'pending'",
}
OPTIONS = {
    "alone": {"unfenced": True},
    "observe": {"observe": f"{OBSERVE} AND fencing_token > 0"},
    "unless": {"unfenced": True, "unless": NEVER},
    "both": {"observe": f"{OBSERVE} AND fencing_token > 0", "unless": NEVER},
}
QUICK = [("pending", "alone", "direct"), ("bare", "both", "pooled")]
RACES = [
    pytest.param(*each, marks=() if each in QUICK else pytest.mark.long)
    for each in sorted({*QUICK, *pairwise(STEPS, OPTIONS, ("direct", "pooled"))})
]


@pytest.fixture(autouse=True)
async def pending(database):
    await database.execute("ALTER TABLE uploads ADD state text NOT NULL DEFAULT 'pending'")
    await database.write(42, 50)


@pytest.fixture
def reachable_folder():
    """The pooler's account cannot enter pytest's own folder when the tests run as root."""
    with tempfile.TemporaryDirectory(prefix="garbagetruck-pooler-") as name:
        Path(name).chmod(0o711)
        yield Path(name)


async def result_or_keep(handler):
    try:
        return await attempt(handler)
    except Keep as keep:
        return keep


async def race(database, application, handler, wire, *, skip):
    """Confirm before one of the handler's messages, or after all. Returns who won, and whether one was held."""
    wire.hold(skip=skip)
    cleaning = asyncio.create_task(result_or_keep(handler))
    await eventually(lambda: wire.held.is_set() or cleaning.done(), period_s=0.001)
    confirming = asyncio.create_task(application.execute(CONFIRM))

    async def has_arrived():
        return confirming.done() or await database.has_waiter()

    await eventually(has_arrived, period_s=0.001)
    wire.let_go()
    answer, confirmed = await cleaning, await confirming == "UPDATE 1"
    kept = await database.execute("SELECT FROM uploads WHERE state = 'kept'")
    if confirmed:
        assert (isinstance(answer, Keep), len(kept)) == (True, 1), (skip, answer)
    else:
        assert (answer, kept) == (CleanupResult.done(), []), skip
    return "confirmation" if confirmed else "cleanup", wire.held.is_set()


@pytest.mark.parametrize(("step", "options", "route"), RACES)
async def test_i14_one_side_wins_at_every_interleaving(database, reachable_folder, step, options, route):
    statement = database.statement(STEPS[step], keep_if=KEEP_IF, **OPTIONS[options])
    async with AsyncExitStack() as stack:
        port = database.server.port
        if route == "pooled":
            port = await stack.enter_async_context(pooler(database, reachable_folder, "transaction"))
        wire = await stack.enter_async_context(HeldWire("127.0.0.1", port).served())
        handler = await stack.enter_async_context(database.handler(statement, wire.port, connections_max=1))
        application = await stack.enter_async_context(database.application())
        await handler.probe()
        winners, held = [], True
        while held:
            winner, held = await race(database, application, handler, wire, skip=len(winners))
            winners.append(winner)
            await database.execute("DELETE FROM uploads")
            await database.write(42, 50)
    assert winners.count("confirmation") > 8
    assert winners.count("cleanup") > 2


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
async def test_i14_a_cleanup_waits_for_an_open_confirmation(database, step, end):
    statement = database.statement(STEPS[step], keep_if=KEEP_IF, unfenced=True)
    async with database.handler(statement, lock_timeout="10s") as handler, database.application() as application:
        await application.execute(f"BEGIN; {CONFIRM}")
        cleaning = asyncio.create_task(result_or_keep(handler))
        await eventually(database.has_waiter)
        await application.execute(end)
        answer = await cleaning
    assert isinstance(answer, Keep) if end == "COMMIT" else answer == CleanupResult.done()


async def test_i14_keep_if_is_asked_before_unless_and_observe(database):
    keep_if = KEEP_IF.replace("SELECT", "SELECT 'it is ' || state")
    statement = database.statement(BARE, keep_if=keep_if, observe=OBSERVE, unless=keep_if)
    async with database.handler(statement) as handler:
        assert handler.may_keep(HERE)
        call = call_of(handler, HERE, identity=await handler.observe(HERE))
        await database.execute(CONFIRM)
        for asking in (handler.observe(HERE), handler.clean(call)):
            with pytest.raises(Keep, match=r"^it is kept$"):
                await asking


@pytest.mark.parametrize("keep_if", [f"SELECT EXISTS ({KEEP_IF})", KEEP_IF.replace("SELECT", "SELECT count(*)")])
async def test_an_answer_of_false_neither_keeps_nor_deletes(database, keep_if):
    async with database.handler(database.statement(BARE, keep_if=keep_if, observe=OBSERVE)) as handler:
        with pytest.raises(ObservationError, match="into its WHERE clause"):
            await handler.observe(HERE)
        assert (await handler.clean(call_of(handler, HERE))).verdict is Verdict.FAILED
    assert await database.rows() == {42: 50}


async def test_check_and_probe_read_keep_if(database):
    statement = database.statement(BARE, keep_if=KEEP_IF.replace("state", "status"), observe=OBSERVE)
    (problem,) = await problems_of(database, statement)
    assert 'statements.s0.keep_if: column "status"' in problem
    async with database.handler(statement) as handler:
        with pytest.raises(ObservationError, match="keep_if"):
            await handler.probe()
