"""What is noticed of a run besides its nodes."""

import asyncio

import pytest

from garbagetruck.chaos.history import History, Standstill
from garbagetruck.chaos.observing import STANDSTILL_MS_MIN, TURN_S, notice_standstills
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
