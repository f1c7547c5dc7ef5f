"""Cleanups yield to callers, unless their backlog would grow or a disk is below its floor."""

import asyncio
import math

import pytest

from garbagetruck.base.space import Space
from garbagetruck.cluster.cleanup import executor
from garbagetruck.cluster.cleanup.scheduling import SMALL_STEP, STEP_S_MAX, Backlog
from garbagetruck.cluster.config.executor import GROUP_MAX, ExecutorSettings
from garbagetruck.cluster.handlers.interface import CleanupResult
from garbagetruck.cluster.machine.records.operations import ClaimCleanup
from tests.unit.cleanup.fakes import FakeLedger, ProbeHandler, due
from tests.unit.cleanup.stage import Stage, leading, turns

WIDE = ExecutorSettings(slots_max=GROUP_MAX)


def backlog(count, handler="probe", prefix="", **more):
    return [due(f"{prefix}{number}", handler, **more) for number in range(count)]


def called(*resources):
    ledger = FakeLedger(*resources)
    ledger.is_called = True
    return ledger


def steps(ledger):
    return [len(each) for each in ledger.proposals if isinstance(each[0], ClaimCleanup)]


async def steps_of(stage, count):
    async with leading(stage):
        await stage.ledger.reports_reach(count)
    return steps(stage.ledger)


async def test_steps_are_small_while_calls_arrive():
    assert await steps_of(Stage(called(*backlog(200)), settings=WIDE), 200) == [64, 64, 64, 8]


async def test_steps_are_large_when_nobody_calls():
    assert await steps_of(Stage(FakeLedger(*backlog(300)), settings=WIDE), 300) == [256, 44]


async def test_steps_follow_the_callers():
    async def call_in_between(_operations):
        ledger.is_called = len(steps(ledger)) in (1, 2)

    ledger = FakeLedger(*backlog(700))
    ledger.before_proposal = call_in_between
    assert await steps_of(Stage(ledger, settings=WIDE), 700) == [256, 64, 64, 256, 60]


async def test_a_step_also_takes_what_has_fallen_due():
    async def add_ten(operations):
        if isinstance(operations[0], ClaimCleanup) and (number := len(steps(ledger))) < 3:
            ledger.add(*backlog(10, prefix=f"new-{number}-"))

    ledger = called(*backlog(250))
    ledger.after_proposal = add_ten
    assert await steps_of(Stage(ledger, settings=WIDE), 270) == [64, 74, 74, 58]


async def test_slots_still_bound_a_step():
    assert await steps_of(Stage(called(*backlog(100)), slots={"probe": 25}), 100) == [25] * 4


def hanging(prefix, goes_on=None):
    async def clean(call):
        if call.resource.startswith(prefix):
            await (goes_on or asyncio.Event()).wait()
        return CleanupResult.done()

    handler = ProbeHandler()
    handler.on_clean = clean
    return {"probe": handler}


async def pass_s(stage, span_s):
    stage.clock.advance_ms(round(1_000 * span_s))
    asyncio.get_running_loop().advance(span_s)
    await turns(50)


async def test_i4_hanging_step_holds_back_the_next_only_briefly():
    stage = Stage(called(*backlog(SMALL_STEP, prefix="slow"), *backlog(136)), hanging("slow"), WIDE)
    async with leading(stage):
        await turns()
        await pass_s(stage, 0.8 * STEP_S_MAX)
        stage.ledger.add()  # another entry was applied
        await turns()
        assert steps(stage.ledger) == [64]
        await pass_s(stage, 0.3 * STEP_S_MAX)
        assert len(steps(stage.ledger)) > 1
        await stage.ledger.reports_reach(136)
    assert steps(stage.ledger) == [64, 64, 64, 8]


async def test_steps_do_not_go_on_overlapping_after_a_slow_one():
    async def clean(call):
        await (first if int(call.resource) < SMALL_STEP else asyncio.Event()).wait()
        return CleanupResult.done()

    first, handler = asyncio.Event(), ProbeHandler()
    handler.on_clean = clean
    stage = Stage(called(*backlog(500)), {"probe": handler}, WIDE)
    async with leading(stage):
        await turns()
        await pass_s(stage, 1.1 * STEP_S_MAX)
        first.set()
        await stage.ledger.reports_reach(SMALL_STEP)
        await turns()
        assert steps(stage.ledger) == [64, 64]


async def test_i4_small_steps_starve_no_namespace_or_handler():
    others = [due("lone", namespace="other"), due("lone", "second")]
    stage = Stage(called(*backlog(500), *others), {"probe": ProbeHandler(), "second": ProbeHandler()}, WIDE)
    async with leading(stage):
        await stage.ledger.reports_reach(502)
    assert [each.resource for each in stage.ledger.reports[: SMALL_STEP + 1]].count("lone") == 2


async def test_sudden_backlog_yields_beside_paused_and_long_cleanups():
    ledger = called(*backlog(100, namespace="paused"), *backlog(70, prefix="slow"))
    ledger.paused.add("paused")
    stage = Stage(ledger, hanging("slow"), WIDE)
    async with leading(stage):
        await turns()
        for _ in range(25):
            await pass_s(stage, 1)
            ledger.add()
        ledger.add(*backlog(400))
        await ledger.reports_reach(400)
    assert steps(ledger)[:2] == [64, 6]
    assert max(steps(ledger)) == SMALL_STEP


async def test_backlog_that_grew_during_a_pause_yields():
    ledger = called(*backlog(100, prefix="early"))
    ledger.paused.add("default")
    stage = Stage(ledger, settings=WIDE)
    async with leading(stage):
        await turns()
        await pass_s(stage, 2)
        ledger.add(*backlog(400))
        await pass_s(stage, 1)
        ledger.paused.clear()
        ledger.add()
        await ledger.reports_reach(500)
    assert max(steps(ledger)) == SMALL_STEP


async def test_i4_backlog_that_grew_while_claims_were_blocked_gets_large_steps():
    async def block_claims(_operations):
        if len(ledger.proposals) == 1:
            ledger.paused.add("default")  # as while a burst of expiries could still engage a brake

    ledger = called(*backlog(200))
    ledger.after_proposal = block_claims
    stage = Stage(ledger, settings=WIDE)
    async with leading(stage):
        await ledger.reports_reach(SMALL_STEP)
        await pass_s(stage, 1)
        ledger.add(*backlog(632, prefix="burst"))
        await pass_s(stage, 0.5)
        ledger.paused.clear()
        ledger.add()
        await ledger.reports_reach(832)
    assert steps(ledger) == [64, 256, 256, 256]


@pytest.mark.parametrize(
    ("figures", "is_large"),
    [
        ({"free_bytes": 9, "floor_bytes": 10}, True),
        ({"free_bytes": 50, "floor_bytes": 10, "free_inodes": 4, "total_inodes": 100}, True),
        ({"free_bytes": 10, "floor_bytes": 10}, False),
        ({"free_bytes": 1, "free_inodes": 1, "total_inodes": 100}, False),
    ],
    ids=["bytes", "inodes", "at the floor", "no floor"],
)
async def test_steps_are_large_below_the_floor(monkeypatch, figures, is_large):
    class OnDisk(ProbeHandler):
        def list_space(self):
            measured.set()
            return [Space("", "root", total_bytes=100, **figures)]

    async def wait_for_measurement(_operations):
        await measured.wait()

    monkeypatch.setattr(executor, "PATROL_EVERY_S", 0.01)
    measured, ledger = asyncio.Event(), called(*backlog(400))
    ledger.before_proposal = wait_for_measurement
    taken = await steps_of(Stage(ledger, {"probe": OnDisk()}, WIDE, kind="file"), 400)
    assert (max(taken) > 3 * SMALL_STEP) is is_large
    assert taken[0] == SMALL_STEP


# -- Long loads, on a model of the leader ------------------------------------------------------------------------------

FIXED_S, EACH_S = 0.02, 0.0005
RATE_MAX = GROUP_MAX / (FIXED_S + GROUP_MAX * EACH_S)
assert FIXED_S + SMALL_STEP * EACH_S < STEP_S_MAX


def clean(due_by, seconds):
    """Return the time, the backlog and the size of each step. `due_by` tells how many have fallen due by a time."""
    now_s, done, taken, present = 0.0, 0, [], None
    while now_s < seconds:
        size = waiting = int(due_by(now_s)) - done
        present = (present or Backlog()) if waiting > SMALL_STEP else None
        if present:
            size = min(present.compute_attempts_to_start(waiting, 0, now_s), waiting, GROUP_MAX)
            present.record_step(waiting - size, now_s)
            # The executor looks again when the claims are applied.
            present.compute_attempts_to_start(waiting - size, size, now_s)
        taken.append((now_s, waiting, size))
        now_s, done = now_s + FIXED_S + size * EACH_S, done + size
    return taken


@pytest.mark.parametrize("period_s", [0.01, 0.3, 2, 20, 120])
@pytest.mark.parametrize("share", [0.7, 0.98])
def test_i4_backlog_stays_bounded_under_steady_load(period_s, share):
    burst, seconds = share * RATE_MAX * period_s, max(300, 20 * period_s)
    taken = clean(lambda now_s: burst * (1 + now_s // period_s), seconds)
    early = max(waiting for at_s, waiting, _ in taken if at_s < seconds / 2)
    assert max(waiting for _, waiting, _ in taken) <= early + GROUP_MAX <= 3 * (burst + GROUP_MAX)


def test_i4_even_load_is_cleaned_within_a_second():
    rate = 0.95 * RATE_MAX
    assert max(waiting for _, waiting, _ in clean(lambda now_s: rate * now_s, 60)) < rate / 4


def test_backlog_shrinks_beside_a_load_that_small_steps_cannot_clean():
    rate = 0.8 * RATE_MAX
    assert rate > SMALL_STEP / (FIXED_S + SMALL_STEP * EACH_S)
    assert clean(lambda now_s: 10_000 + rate * now_s, 30)[-1][1] < GROUP_MAX


@pytest.mark.parametrize("rise_s", [0.001, 20])
def test_steps_are_small_again_once_a_mass_expiry_is_over(rise_s):
    taken = clean(lambda now_s: 1_000 * math.ceil(100 * min(1, now_s / rise_s)), 50)
    assert {size for at_s, _, size in taken if at_s > rise_s + 2} == {SMALL_STEP}
