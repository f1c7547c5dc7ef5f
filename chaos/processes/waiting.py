"""Bounded waits for what other processes do, which send no event."""

import asyncio
from collections.abc import Callable


async def within(seconds: float, holds: Callable[[], object], *, poll_s: float = 0.01) -> bool:
    """Wait for a condition until a timeout, and return whether it held.

    `holds` must be quick, because the observers share this loop. A thread would not help: the loop would wait for the
    interpreter's lock at every turn.
    """
    loop = asyncio.get_running_loop()
    until_s = loop.time() + seconds
    while not holds():
        if loop.time() > until_s:
            return False
        await asyncio.sleep(poll_s)
    return True
