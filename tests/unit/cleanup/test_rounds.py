"""Cleanups that become due one after another start together, and work that has begun never waits for a round."""

import asyncio
import time
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.cleanup.scheduling import PROMPT_ROUNDS_MAX, ROUND_CLEANUPS, ROUND_NS
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.handlers.interface import CleanupResult
from garbagetruck.cluster.machine.records import Steps
from garbagetruck.cluster.replication.leadership import DEADLINE_TICK_MS_MIN
from tests.unit.cleanup.fakes import FakeLedger, ProbeHandler, due
from tests.unit.cleanup.stage import Stage, leading, turns

ROUND_MS = ROUND_NS // 1_000_000


def new_stage(**options):
    handlers = {"probe": ProbeHandler(), "other": ProbeHandler("other")}
    return Stage(FakeLedger(), handlers, ExecutorSettings(idle_pause_ms=0), **options)


async def clean_one_by_one(ledger, count):
    for number in range(count):
        ledger.add(due(f"early-{number}"))
        await ledger.reports_reach(number + 1)
        await turns()
    ledger.reports.clear()
    ledger.proposals.clear()


@asynccontextmanager
async def busy(stage):
    """An executor whose handler `probe` has just had all its prompt rounds. Its clock stands still."""
    async with leading(stage) as executor:
        await clean_one_by_one(stage.ledger, PROMPT_ROUNDS_MAX)
        yield executor


async def test_cleanups_of_a_busy_handler_share_their_two_entries():
    stage = new_stage()
    ledger = stage.ledger
    async with busy(stage):
        for number in range(5):
            ledger.add(due(f"r{number}"))
            await turns()
            stage.clock.advance_ms(ROUND_MS // 5)
        assert ledger.proposals == []
        ledger.add()
        await ledger.reports_reach(5)
    assert [len(each) for each in ledger.proposals] == [5, 5]


async def test_round_begins_without_further_news():
    stage = new_stage()
    executor = stage.executor(time.monotonic_ns)
    executor.started_leading(1)
    began_ns = time.monotonic_ns()
    await clean_one_by_one(stage.ledger, PROMPT_ROUNDS_MAX + 1)
    await executor.stop()
    assert time.monotonic_ns() - began_ns >= ROUND_NS
    assert stage.errors == []


def test_i4_round_and_tick_leave_half_of_the_second():
    assert ROUND_MS + DEADLINE_TICK_MS_MIN <= 500


async def test_other_handler_does_not_wait():
    stage = new_stage()
    async with busy(stage):
        stage.ledger.add(due("waits"), due("goes", "other", target="probe:/goes"))
        await stage.ledger.reports_reach(1)
        await turns()
    assert [*stage.ledger.results()] == ["goes"]


async def test_many_cleanups_do_not_wait_and_neither_does_their_rest():
    stage = new_stage(slots={"probe": 3})
    async with busy(stage):
        stage.ledger.add(*(due(f"r{number}") for number in range(ROUND_CLEANUPS)))
        await stage.ledger.reports_reach(ROUND_CLEANUPS)
    assert not stage.ledger.due


@pytest.mark.parametrize("kind", ["next step", "next slice"])
async def test_resource_that_goes_on_does_not_wait(kind):
    stage = new_stage()
    resource = due("r")
    async with busy(stage):
        if kind == "next step":
            resource = replace(resource, steps=Steps((resource.cleanup,) * 2))
        else:
            stage.handlers["probe"].on_clean = lambda _: asyncio.sleep(0, CleanupResult.goes_on("more is left"))
        stage.clock.advance_ms(ROUND_MS)
        for count in (1, 2):
            stage.ledger.add(resource)
            await stage.ledger.reports_reach(count)
            await turns()
    assert len(stage.ledger.claims) == 2


@pytest.mark.parametrize("order", [{"grace_ended": True}, {"erasure_id": 9}])
async def test_cleanup_that_somebody_ordered_does_not_wait(order):
    stage = new_stage()
    async with busy(stage):
        stage.ledger.add(replace(due("ordered"), **order))
        async with asyncio.timeout(5):
            await stage.ledger.reports_reach(1)


async def test_run_until_idle_does_not_wait():
    stage = new_stage()
    async with busy(stage) as executor:
        stage.ledger.add(due("r"))
        await turns()
        assert stage.ledger.reports == []
        executor.absences.scan_resources = lambda **_: asyncio.sleep(0)
        await executor.run_until_idle()
        assert len(stage.ledger.reports) == 1
