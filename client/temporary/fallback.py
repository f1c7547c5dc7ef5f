"""How a block creates, joins and leaves a fallback thing, for which it never waits long for the cluster.

Most new things go into a scratch folder that is leased already (see `scratch`). Otherwise the cluster gets about a
second to grant a lease. Without a response, a new thing is created in the system's temporary folder, and a `use` goes
on without a lease of its own. `fallback_things` counts the blocks that use each thing, and ends the thing after the
last of them.
"""

from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol

from garbagetruck.client.connection.caller import build_message
from garbagetruck.client.connection.outage import NoAnswerInTime
from garbagetruck.client.errors import InvalidArgument, PermissionDenied
from garbagetruck.client.temporary import fallback_things, leases_and_locks, scratch
from garbagetruck.client.temporary.fallback_things import FallbackThing
from garbagetruck.client.temporary.scratch_folders import ScratchFolder
from garbagetruck.client.temporary.state import BlockState, Held
from garbagetruck.v1.temporary_pb2 import Place


class Maker(Protocol):
    """The ways to create the thing of one block."""

    async def create_in_root(self, location: str) -> None:
        """Lease the thing, and create it in the folder `location`."""

    async def create_scratch_folder(self, location: str, block: BlockState) -> None:
        """Lease and create a folder in `location`, as the thing of another block."""

    def create_in_scratch_folder(self, folder: ScratchFolder) -> FallbackThing: ...
    def create_local(self) -> FallbackThing: ...


async def create(block: BlockState, location: str, maker: Maker) -> None:
    """Create the thing in a root if that needs no long wait, and else in the system's temporary folder."""
    fallback_things.reject_bucket_location(location)
    key = scratch.build_key(block, location)
    if scratch.try_create_in_current(block, key, maker.create_in_scratch_folder):
        return
    if await _try_lease_quickly(block, partial(_create_in_root, block, location, key, maker), falls_back=True):
        held = block.held[-1]
        if held.lease_block is not None:
            connection = block.leasing.caller.connection
            held.fallback_thing = FallbackThing.register_leased(block.path, connection, held.lease_block, held.lock)
            block.fallback_things.append(held.fallback_thing)
    elif location in block.leasing.folders_of_rows:
        raise fallback_things.build_rows_error()
    else:
        made = maker.create_local()
        block.fallback_things.append(made)
        block.held.append(Held(build_message("", Place, path=made.path), fallback_thing=made))


async def _create_in_root(block: BlockState, location: str, key: Hashable, maker: Maker) -> None:
    """Create the thing in a new scratch folder, or with a lease of its own where `temp_dir` is refused."""
    folders = block.leasing.scratch
    if not folders.may_open(key):
        await maker.create_in_root(location)
        return
    with suppress(InvalidArgument, PermissionDenied):
        create_folder = partial(maker.create_scratch_folder, location)
        await scratch.create_in_new(block, key, create_folder, maker.create_in_scratch_folder)
        return
    await maker.create_in_root(location)
    folders.note_refusal(key)


async def protect_path(
    block: BlockState, joined: FallbackThing, asked: Place, lease: Callable[[], Awaitable[None]], *, is_part: bool
) -> None:
    """Protect a path that belongs to the fallback thing of another block, which this block has `joined`.

    A thing with a lease of its own is also leased, if the cluster grants that quickly. The lease is optional, because
    this process does not release that thing until this block has ended.
    """
    has_own_lease = joined.is_leased and joined.scratch_folder is None
    if not (has_own_lease and await _try_lease_quickly(block, lease, falls_back=False)):
        joined.require_lease(block.leasing.caller.connection)
        block.held.append(Held(asked, is_part))


async def _try_lease_quickly(block: BlockState, lease: Callable[[], Awaitable[None]], *, falls_back: bool) -> bool:
    """Call `lease` with a time limit of about a second, and return False if the cluster did not respond in time."""
    held_before = len(block.held)
    block.runner.brief_wait = block.leasing.caller.connection.create_fallback_time_limit(falls_back=falls_back)
    try:
        await lease()
    except NoAnswerInTime as error:
        leases_and_locks.unlock_and_abandon(block.held[held_before:], error)
        del block.held[held_before:]
        return False
    finally:
        block.runner.brief_wait = None
    if block.lease_block:
        block.lease_block.mark_as_fallback_block()
    return True


def leave_things(block: BlockState) -> list[FallbackThing]:
    """Stop counting the block as a user of its fallback things, and return those that the caller must end.

    These are the things that have no users left. A thing that the block has created and leased is never among them,
    because it ends with that lease.
    """
    left = block.fallback_things
    block.fallback_things = []
    unused = [each for each in left if each.leave()]
    if not (block.is_maker and block.list_lease_blocks()):
        return unused
    if not unused:  # a `use` block in another task or thread is still open, and will release the lease
        block.held[-1] = replace(block.held[-1], lease_block=None, lock=None)
    return []
