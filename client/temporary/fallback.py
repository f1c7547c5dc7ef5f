"""How a block creates, joins and leaves a fallback thing, for which it never waits long for the cluster.

The cluster gets about a second to grant a lease. Without a response, a new thing is created in the system's temporary
folder, and a `use` goes on without a lease of its own. `fallback_things` counts the blocks that use each thing, and
ends the thing after the last of them.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace

from garbagetruck.client.connection.caller import build_message
from garbagetruck.client.connection.outage import NoAnswerInTime
from garbagetruck.client.temporary import fallback_things, leases_and_locks
from garbagetruck.client.temporary.fallback_things import FallbackThing
from garbagetruck.client.temporary.state import BlockState, Held
from garbagetruck.v1.temporary_pb2 import Place


async def create(
    block: BlockState,
    location: str,
    create_in_root: Callable[[], Awaitable[None]],
    create_local: Callable[[], FallbackThing],
) -> None:
    """Create the thing in a root if the cluster responds quickly, and else in the system's temporary folder."""
    fallback_things.reject_bucket_location(location)
    if await _try_lease_quickly(block, create_in_root, falls_back=True):
        held = block.held[-1]
        assert held.lease_block is not None
        made = FallbackThing.register_leased(block.path, block.leasing.caller.connection, held.lease_block, held.lock)
    elif location in block.leasing.folders_of_rows:
        raise fallback_things.build_rows_error()
    else:
        made = create_local()
    block.fallback_things.append(made)
    if not made.is_leased:
        block.held.append(Held(build_message("", Place, path=made.path)))
    block.held[-1].fallback_thing = made


async def protect_path(
    block: BlockState, joined: FallbackThing, asked: Place, lease: Callable[[], Awaitable[None]], *, is_part: bool
) -> None:
    """Protect a path that belongs to the fallback thing of another block, which this block has `joined`.

    A lease is taken only if the cluster grants it quickly. The lease is optional, because this process does not release
    that thing until this block has ended.
    """
    block.fallback_things.append(joined)
    is_leased = joined.is_leased and await _try_lease_quickly(block, lease, falls_back=False)
    if not is_leased:
        joined.require_lease()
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
