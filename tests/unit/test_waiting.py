"""The pollers of `tests/support/waiting.py`."""

import asyncio

import pytest

from tests.support.waiting import eventually, until


async def test_pollers_return_the_first_true_value():
    assert until(iter([0, None, "seen"]).__next__, period_s=0) == "seen"
    values = iter([0, None, "seen"])
    assert await eventually(lambda: asyncio.sleep(0, next(values))) == "seen"


async def test_timeout_quotes_the_condition():
    files = []
    with pytest.raises(AssertionError, match=r"within 0\.02 s: .*len\(files\) == 3"):
        await eventually(lambda: len(files) == 3, 0.02)
    with pytest.raises(AssertionError, match=r"within 0 s: .*len\(files\) == 4"):
        until(lambda: len(files) == 4, 0)


async def test_timeout_within_the_condition_is_passed_on():
    with pytest.raises(TimeoutError):
        await eventually(lambda: asyncio.wait_for(asyncio.Event().wait(), 0.01))
