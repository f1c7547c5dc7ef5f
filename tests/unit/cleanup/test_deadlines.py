"""Limits that share timers act like `asyncio.timeout`."""

import asyncio

import pytest

from garbagetruck.cluster.cleanup.deadlines import Deadlines, Limit
from tests.unit.cleanup.stage import turns


async def within(limit, waiting):
    with limit:
        await waiting
    return "in time"


async def test_only_the_blocks_that_still_run_time_out():
    deadlines, loop = Deadlines(), asyncio.get_running_loop()
    waits = [asyncio.sleep(0), loop.create_future(), asyncio.sleep(0), loop.create_future()]
    started_s = loop.time()
    ends = await asyncio.gather(*(within(Limit(deadlines, 0.03), each) for each in waits), return_exceptions=True)
    assert [type(each) for each in ends] == [str, TimeoutError, str, TimeoutError]
    assert loop.time() - started_s >= 0.03


async def test_a_task_goes_on_after_a_timeout_and_a_limit_that_was_left_cancels_nothing():
    deadlines = Deadlines()
    assert await within(Limit(deadlines, 0.01), asyncio.sleep(0)) == "in time"
    with pytest.raises(TimeoutError):
        await within(Limit(deadlines, 0.02), asyncio.Event().wait())
    assert asyncio.current_task().cancelling() == 0


@pytest.mark.parametrize("expired", [False, True])
async def test_i8_a_cancellation_is_not_taken_for_a_timeout(expired):
    limit = Limit(Deadlines(), 60)
    task = asyncio.create_task(within(limit, asyncio.Event().wait()))
    await turns()
    task.cancel()
    if expired:
        limit.expire()
    await asyncio.wait([task])
    assert task.cancelled()
