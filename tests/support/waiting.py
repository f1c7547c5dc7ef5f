"""Polls for a condition that no event announces, such as a file, a counter or the state of another process.

Both functions return the condition's first true value. At the timeout they fail the test and quote the condition.
"""

import asyncio
import inspect
import time

TIMEOUT_S = 60.0


async def eventually(condition, timeout_s=TIMEOUT_S, *, period_s=0.01):
    """The condition may be asynchronous. The timeout follows the loop's clock, so it works on virtual time too."""
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            while True:
                value = condition()
                if inspect.isawaitable(value):
                    value = await value
                if value:
                    return value
                await asyncio.sleep(period_s)
    except TimeoutError as error:
        if timeout.expired():
            raise _timed_out(condition, timeout_s) from error
        raise


def until(condition, timeout_s=TIMEOUT_S, *, period_s=0.05):
    """Blocks the thread, and follows the system's clock."""
    deadline_s = time.monotonic() + timeout_s
    while not (value := condition()):
        if time.monotonic() >= deadline_s:
            raise _timed_out(condition, timeout_s)
        time.sleep(period_s)
    return value


def _timed_out(condition, timeout_s):
    is_function = inspect.isfunction(condition)
    quoted = inspect.getsource(condition).strip() if is_function else repr(condition)
    return AssertionError(f"this condition did not hold within {timeout_s:g} s: {quoted}")
