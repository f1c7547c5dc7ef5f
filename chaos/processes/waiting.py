"""Polls with a timeout for changes in other processes, which send no event that could be awaited."""

import asyncio
from collections.abc import Callable


async def poll_until(seconds: float, holds: Callable[[], object], *, poll_s: float = 0.01) -> bool:
    """Poll until `holds` returns a true value or `seconds` have passed. Return False on timeout.

    `holds` must be fast, because it runs on the same event loop as the observers. Running it in a thread would not
    help, because the loop would then wait for the GIL on every iteration.
    """
    loop = asyncio.get_running_loop()
    until_s = loop.time() + seconds
    while not holds():
        if loop.time() > until_s:
            return False
        await asyncio.sleep(poll_s)
    return True
