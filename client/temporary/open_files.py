"""Finds the files of a thing that the program still has open, and makes the thing durable all the same."""

import asyncio

from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.client.calls.syncing import sync_leased_files
from garbagetruck.client.durability import buffers, descriptors, syncing
from garbagetruck.client.durability.descriptors import OpenFile
from garbagetruck.client.temporary import places
from garbagetruck.client.temporary.state import BlockState

DESCRIPTORS_PER_YIELD = 50
"""How many file descriptors the search for this process's open files checks before it yields to the event loop.

The search runs on the event loop, because on a separate thread it would have to wait for the GIL after each descriptor.
"""


async def find(block: BlockState) -> list[OpenFile]:
    """Return the files at or below the block's path that this process has open."""
    found = []
    for count, each in enumerate(descriptors.scan(block.path), 1):
        found.append(each)
        if count % DESCRIPTORS_PER_YIELD == 0 and block.runner.may_suspend():
            await asyncio.sleep(0)
    return list(filter(None, found))


def name_one_being_written(opened: list[OpenFile]) -> str:
    """Return the path of a file that is open for writing, or ""."""
    return min((each.path for each in opened if each.is_writing), default="")


async def flush_and_sync(block: BlockState) -> list[OpenFile]:
    """Do for the block's thing what `make_durable` does, without blocking the event loop. Return its open files."""
    if places.is_in_bucket(block.place):
        return []
    opened = await find(block)
    buffers.flush(opened)  # this stays on the caller's thread, because text files are not thread-safe
    await block.runner.run_on_disk(syncing.sync_with_parents, block.path, opened)
    if needs_sync_of_siblings(block):
        await block.runner.run(sync_siblings(block))
    return opened


def needs_sync_of_siblings(block: BlockState) -> bool:
    """Return True if the thing's resource may have other files. That of a drawn name has only one."""
    return block.lease_block is not None and not block.held[-1].is_part and not DRAWN_NAME.search(block.path.name)


async def sync_siblings(block: BlockState) -> None:
    """Sync all files of the thing's resource, which a keep or a ticket covers, too. Run this on the client's thread."""
    assert block.lease_block is not None
    await sync_leased_files(block.leasing.caller, (block.lease_block.lease.id,))
