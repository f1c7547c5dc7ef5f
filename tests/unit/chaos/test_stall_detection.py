"""What is noticed of a run besides its nodes."""

import asyncio

import pytest

from garbagetruck.chaos.history import History, Standstill
from garbagetruck.chaos.judge import doubts_of, violations_of
from garbagetruck.chaos.observing import STANDSTILL_MS_MIN, TURN_S, notice_standstills
from garbagetruck.chaos.stage import Plan, Stage
from garbagetruck.chaos.workload.caller import RunContext
from tests.unit.replication.rig import turns

BLOCKED_S = 2 * STANDSTILL_MS_MIN / 1_000


async def test_loop_stall_is_recorded_with_duration() -> None:
    history, loop = History(), asyncio.get_running_loop()
    began_s = loop.time()
    noticing = asyncio.create_task(notice_standstills(history, lambda: round((loop.time() - began_s) * 1e9)))
    await turns()
    loop.advance(BLOCKED_S)
    await turns()
    noticing.cancel()
    (noticed,) = history.of(Standstill)
    assert (noticed.began_ns / 1e9, noticed.ended_ns / 1e9) == pytest.approx((TURN_S, BLOCKED_S), abs=0.001)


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
    history = History([Standstill(began_ns=0, ended_ns=400_000_000)] * stalled)
    plan = Plan(seed=1, duration_s=1.0, outage_s=1.0, times=1, nodes=3, clients=1, size=0)
    context = RunContext(nodes={}, history=history, now_ns=lambda: 0)
    stage = Stage(cluster=None, context=context, object_folder=None, plan=plan, say=print)
    stage.check_timing("the leader stays", holds=holds)
    assert ("not as it should be: the leader stays" in violations_of(history)) == violated
    assert any("400 ms" in each and each.endswith("the leader stays") for each in doubts_of(history)) == undecided
