"""Finds the files of a thing that the program is still writing. `keep_as` refuses them, and `hand_over` warns."""

import asyncio

from garbagetruck.client.temporary import results
from garbagetruck.client.temporary.state import BlockState

DESCRIPTORS_PER_YIELD = 50
"""How many file descriptors the search for this process's open files checks before it yields to the event loop.

The search runs on the event loop, because on a separate thread it would have to wait for the GIL after each descriptor.
"""


async def find_open_for_writing(block: BlockState) -> dict[int, str]:
    """Return the files at or below the block's path that this process has open for writing, by file descriptor."""
    found = []
    for count, each in enumerate(results.scan_open_descriptors(block.path), 1):
        found.append(each)
        if count % DESCRIPTORS_PER_YIELD == 0 and block.runner.may_suspend():
            await asyncio.sleep(0)
    return dict(filter(None, found))
