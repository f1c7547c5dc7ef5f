"""How a block with `fallback=True` makes its thing in a scratch folder, and learns whether that folder was lost.

Only such a block may share a lease, because it is private: nobody else may use, keep or receive its thing. So the
client knows when the thing is no longer needed, and deletes it. `scratch_folders` says how long a folder is used.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Hashable
from concurrent.futures import Future
from contextlib import suppress

from garbagetruck.client.errors import GarbageTruckError
from garbagetruck.client.temporary import leases_and_locks, places
from garbagetruck.client.temporary.calls import has_running_loop
from garbagetruck.client.temporary.fallback_things import FallbackThing
from garbagetruck.client.temporary.scratch_folders import ScratchFolder
from garbagetruck.client.temporary.state import BlockState, Held
from garbagetruck.v1.temporary_pb2 import Place

FOLDER_MODE = 0o711
"""Others may pass through a scratch folder, so that the mode of each thing decides who can open it."""

CreateFolder = Callable[[BlockState], Awaitable[None]]
"""A function that leases and creates a folder for the given block."""
CreateThing = Callable[[ScratchFolder], FallbackThing]


def build_key(block: BlockState, location: str) -> Hashable:
    """Return what the blocks have in common that may share a folder."""
    return location, hasattr(os, "geteuid") and os.geteuid(), repr(block.terms)


def try_create_in_current(block: BlockState, key: Hashable, create_thing: CreateThing) -> bool:
    """Create the block's thing in the current folder. Return False if a new folder is needed."""
    folder = block.leasing.scratch.join_current(key)
    if folder is None:
        return False
    try:
        _create_in(block, folder, create_thing)
    except FileNotFoundError:  # The folder must not be made again, because its cleanup may be over.
        folder.retire()
        return False
    return True


async def create_in_new(
    block: BlockState, key: Hashable, create_folder: CreateFolder, create_thing: CreateThing
) -> None:
    """Create the block's thing in a new folder. Blocks that begin together wait for the folder of the first."""
    folders = block.leasing.scratch
    own: Future[None] = Future()
    own.set_running_or_notify_cancel()
    try:
        first = folders.openings.setdefault(key, own)
        blocks_loop = has_running_loop() and not block.runner.may_suspend()  # the first may need that event loop
        if first is not own and not blocks_loop:
            await block.runner.run(_wait_for(first))
        if try_create_in_current(block, key, create_thing):
            return
        await block.runner.run(folders.watch())
        folder = await _open_folder(block, create_folder)
        folders.add(key, folder)
        _create_in(block, folder, create_thing)
    finally:
        if folders.openings.get(key) is own:
            del folders.openings[key]
        own.set_result(None)


async def _wait_for(opening: Future[None]) -> None:
    await asyncio.wrap_future(opening)


async def _open_folder(block: BlockState, create_folder: CreateFolder) -> ScratchFolder:
    own = BlockState(block.terms)
    own.leasing = block.leasing
    own.runner = block.runner
    try:
        await create_folder(own)
        held = own.held[-1]
        assert held.lease_block is not None
        held.lease_block.lease.described.is_shared = True
        return ScratchFolder(held.place, own.session, held.lease_block, held.lock)
    except BaseException as error:
        leases_and_locks.unlock_and_abandon(own.held, error)
        raise


def _create_in(block: BlockState, folder: ScratchFolder, create_thing: CreateThing) -> None:
    """Create the thing in a folder that has counted it already."""
    try:
        made = create_thing(folder)
    except BaseException:
        folder.leave()
        raise
    block.fallback_things.append(made)
    place = Place()
    place.CopyFrom(folder.place)
    place.path += f"/{os.path.basename(made.path)}"  # noqa: PTH119 - a `Path` costs a tenth of the block
    block.held.append(Held(place, is_part=True, fallback_thing=made))


async def confirm_folder(block: BlockState) -> None:
    """At the end of a block, ask the cluster about the folder's lease if a cleanup may have run meanwhile (I13).

    The block waits only briefly for that, unless its thing has vanished.
    """
    folder = block.scratch_folder
    if folder is None or not folder.lease_block.lease.in_doubt:
        return
    caller = block.leasing.caller
    heartbeat = folder.session.beat_now(caller.timeout_s)
    if not places.is_local_path_absent(block.place):
        heartbeat = caller.connection.create_fallback_time_limit().run(heartbeat)
    with suppress(GarbageTruckError):
        await block.runner.run(heartbeat)
