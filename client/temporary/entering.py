"""Enters a block. If that fails or is interrupted, the block gives up whatever it has taken so far."""

from collections.abc import Awaitable, Callable

from garbagetruck.client.temporary import fallback, leases_and_locks
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.client.temporary.running import Runner
from garbagetruck.client.temporary.state import BlockState

Borrow = Callable[[BlockState], Leasing]
"""A function that returns the `Leasing` of the client which is to serve a block."""


async def enter_block(
    block: BlockState, borrow: Borrow, begin: Callable[[], Awaitable[None]], *, is_async: bool
) -> None:
    """Register the block with its client, and open it once `begin` has protected its thing."""
    if hasattr(block, "leasing"):
        raise RuntimeError("a Temporary can be entered only once; make a new one, or write `garbagetruck.use(it)`")
    block.leasing = borrow(block)
    block.leasing.blocks.add(block)
    try:
        block.runner = Runner(block.leasing.caller.connection, is_async=is_async)
        await begin()
        block.is_open = True
    except BaseException as error:
        leases_and_locks.unlock_and_abandon(block.held, error)
        block.held.clear()
        block.leasing.blocks.discard(block)
        for each in fallback.leave_things(block):
            each.end()
        raise
