"""Takes and gives up the two protections of a block's thing: a lease, and a file lock.

A leased local thing is also locked where possible, so that no fault of the client or the cluster deletes it during its
block (I18). The lock is taken after the lease. It is released before the lease, so that the cleanup finds no lock.
"""

from collections.abc import Callable, Coroutine
from typing import Any

from garbagetruck.client.connection.caller import to_seconds
from garbagetruck.client.records.leases import LeaseRequest
from garbagetruck.client.session import Session
from garbagetruck.client.session.holdings import Block
from garbagetruck.client.temporary import places
from garbagetruck.client.temporary.state import BlockState, Held


async def lease_and_lock(block: BlockState, held: Held, resource: str, **fields: Any) -> None:
    """Lease `resource` and lock its local file, and store the lease and the lock in `held`."""
    await _acquire(block, held, block.leasing.acquire, resource=resource, **fields)
    held.lock = places.lock_against_deletion(held.place, is_part=held.is_part)


async def try_lease_and_lock_by_ticket(block: BlockState, held: Held) -> bool:
    """Do the same for the thing of the block's ticket, and store its place, too. Return False if it needs a lookup."""
    acquire = block.leasing.try_acquire_by_ticket
    if not await _acquire(block, held, acquire, resource="", ticket=block.ticket, existing=True):
        return False
    assert held.lease_block is not None
    assert held.lease_block.place_of_ticket is not None
    held.place = held.lease_block.place_of_ticket
    held.lock = places.lock_against_deletion(held.place)
    return True


async def _acquire[T](
    block: BlockState, held: Held, acquire: Callable[..., Coroutine[Any, Any, T]], **fields: Any
) -> T:
    def record_lease(session: Session, lease_block: Block) -> None:
        block.session = session
        held.lease_block = lease_block

    asked = LeaseRequest(grace=block.terms.grace, labels=block.labels, **fields)
    return await block.runner.run(acquire(asked, to_seconds(block.terms.ttl, "ttl"), record_lease))


def unlock(held: list[Held], error: BaseException | None) -> None:
    """Release the file locks. Call this before releasing the leases."""
    for each in held:
        if each.lock:
            each.lock.release(is_exit=isinstance(error, SystemExit))


async def release_in_reverse(lease_blocks: list[Block], error: BaseException | None) -> None:
    """Release the leases in reverse order, and continue even if a release raises."""
    if lease_blocks:
        try:
            await lease_blocks[-1].__aexit__(None, error, None)
        finally:
            await release_in_reverse(lease_blocks[:-1], error)


def unlock_and_abandon(unused: list[Held], error: BaseException) -> None:
    """Release the file locks of `unused`, and give up their leases without waiting.

    This is for a block that could not be entered, or that goes on without these leases after a timeout.
    """
    unlock(unused, error)
    for each in unused:
        if each.lease_block:
            each.lease_block.abandon()
        if each.reading:
            each.reading.abandon()
