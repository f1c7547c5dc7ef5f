"""What is noticed of a run besides its nodes."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from garbagetruck.chaos.history import History, Standstill
from garbagetruck.chaos.judge import find_undecided_reasons, find_violations
from garbagetruck.chaos.observing import STANDSTILL_MS_MIN, WAKE_INTERVAL_S, record_process_stalls
from garbagetruck.chaos.stage import Plan, Stage
from garbagetruck.chaos.workload.caller import RunContext
from tests.unit.replication.rig import turns

BLOCKED_S = 2 * STANDSTILL_MS_MIN / 1_000
STALL = Standstill(began_ns=0, ended_ns=400_000_000)


def stage_of(history, now_ns=STALL.ended_ns):
    plan = Plan(seed=1, duration_s=1.0, outage_s=1.0, times=1, nodes=3, clients=1, size=0)
    context = RunContext(nodes={}, history=history, now_ns=lambda: now_ns)
    return Stage(cluster=None, context=context, object_folder=None, plan=plan, say=print)


async def test_loop_stall_is_recorded_with_duration() -> None:
    history, loop = History(), asyncio.get_running_loop()
    began_s = loop.time()
    noticing = asyncio.create_task(record_process_stalls(history, lambda: round((loop.time() - began_s) * 1e9)))
    await turns()
    loop.advance(BLOCKED_S)
    await turns()
    noticing.cancel()
    (noticed,) = history.records_of(Standstill)
    assert (noticed.began_ns / 1e9, noticed.ended_ns / 1e9) == pytest.approx((WAKE_INTERVAL_S, BLOCKED_S), abs=0.001)


@pytest.mark.parametrize(
    ("stalled", "holds", "violated", "undecided"),
    [
        (False, True, False, False),
        (False, False, True, False),
        (True, True, False, False),
        (True, False, False, True),
    ],
)
def test_timing_that_fails_after_a_stall_is_undecided(stalled, holds, violated, undecided):
    history = History([STALL] * stalled)
    stage_of(history).check_timing("the leader stays", holds=holds)
    assert ("check failed: the leader stays" in find_violations(history)) == violated
    assert (
        any("400 ms" in each and each.endswith("the leader stays") for each in find_undecided_reasons(history))
        == undecided
    )


async def test_stall_before_the_fault_excuses_nothing():
    history = History([STALL])
    stage = stage_of(history, 2 * STALL.ended_ns)
    await stage.run_fault(AsyncMock(unavailable_reason=lambda _: "", proof="it bit"), 0, recovers=False)
    stage.check_timing("the leader stays", holds=False)
    assert "check failed: the leader stays" in find_violations(history)


def test_stall_counts_before_its_observer_has_woken():
    history = History(stall_check_due_ns=0)
    stage_of(history).check_timing("the leader stays", holds=False)
    assert not find_violations(history)


def test_stall_that_another_process_did_not_see_excuses_nothing():
    history = History([STALL])
    stage_of(history).check_timing("no session is lost", holds=False, stalled_ms=0)
    assert find_violations(history) == ["check failed: no session is lost"]
