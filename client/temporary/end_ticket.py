"""The steps of `Temporary.end_ticket`, which ends the ticket with which a block was entered.

A block ends its ticket only if the program calls `end_ticket`. The ticket ends no later than the block's lease, unless
that request fails and has to be sent again later.

The call is usually the last of its block. So its request waits briefly, and then goes with the block's release.
"""

import asyncio
from functools import partial

from garbagetruck.client.connection.process import PROCESS
from garbagetruck.client.errors import GarbageTruckError, Refused, Unavailable, invalid
from garbagetruck.client.temporary import keep
from garbagetruck.client.temporary.calls import Stage
from garbagetruck.client.temporary.leasing import logger
from garbagetruck.client.temporary.state import BlockState

RELEASE_WAIT_S = 0.05
"""How long the end of a ticket waits for the end of its block."""


def validate(block: BlockState) -> None:
    """Raise `InvalidArgument` if the block has no ticket."""
    if not block.ticket:
        raise invalid("end_ticket", f"{block} was not opened with a ticket; write `with garbagetruck.use(ticket)`")


async def run(block: BlockState) -> None:
    """Finish a pending `keep`, raise if another call is unfinished, and end the ticket."""
    if block.runner.may_suspend():
        await asyncio.sleep(0)  # this lets other calls in the same `asyncio.gather` start first
        await block.calls.wait_for("keep")
    if not block.is_open:  # the block was left meanwhile, and its exit has dealt with the ticket
        return
    block.require_lease("end_ticket")
    if problem := block.describe_missing_await():
        raise RuntimeError(problem)
    if method := block.calls.find_call_blocking_ticket_end():
        raise RuntimeError(f"the ticket stays open, because {method}() is under way or has failed; wait for it first")
    if block.calls.find(Stage.CALLED, "keep"):
        await keep.run(block, None)
    await block.runner.run(_end_soon(block))


async def _end_soon(block: BlockState) -> None:
    if not _may_end_with_release(block):
        await end_now_or_later(block)
    elif block.ticket_end is None:
        assert block.lease_block is not None
        block.lease_block.end_ticket_with_release(block.ticket)
        block.ticket_end = asyncio.create_task(_end_unless_released(block))
        PROCESS.exits.add(block.ticket_end)  # a program that exits within the block waits for it
        block.ticket_end.add_done_callback(PROCESS.exits.discard)


def _may_end_with_release(block: BlockState) -> bool:
    """Return True if the block's lease is confirmed, and its cluster has shown that it can end both in one call."""
    connection = block.leasing.caller.connection
    lease_block = block.lease_block
    if lease_block is None or lease_block.place_of_ticket is None or connection.observer.skips_time:
        return False
    lease = lease_block.lease
    is_held = not (lease.in_doubt or lease.lost.is_set() or lease.lost.is_given_back)
    return is_held and not (connection.outage.is_down or block.calls.find(~Stage.REPEATED, "keep"))


async def _end_unless_released(block: BlockState) -> None:
    assert block.lease_block is not None
    with block.leasing.caller.connection.delaying_close():
        await asyncio.sleep(RELEASE_WAIT_S)
        if block.lease_block.take_ticket_to_end():
            await _send_or_end_later(block)


async def prepare_release(block: BlockState) -> None:
    """Leave a ticket that is waiting for the release to that release, or else wait until the ticket has ended."""
    if block.ticket_end is None or block.lease_block is None:
        return
    if _may_end_with_release(block) and block.lease_block.take_ticket_to_end():
        block.ticket_end.cancel()
        block.lease_block.end_ticket_with_release(block.ticket)
    else:
        await asyncio.wait([block.ticket_end])


def follow_release(block: BlockState) -> None:
    """If the release was to end the ticket, and has not been confirmed, arrange to end the ticket later."""
    lease_block = block.lease_block
    if lease_block and lease_block.take_ticket_to_end() and not lease_block.lease.lost.is_set():
        _end_later(block)


async def end_now_or_later(block: BlockState) -> None:
    """End the ticket, or arrange to end it later if the cluster does not respond. This runs on the client's thread.

    Errors from the cluster are not raised, except for `LeaseLost`, because the block's work is already done.
    """
    outage = block.leasing.caller.connection.outage
    if outage.is_down:
        if block.lease_block is not None and block.lease_block.lease.lost.is_set():
            raise block.lease_block.lease.loss()
        _end_later(block)
        return
    if not await block.confirm_lease(None):  # while the lease is unconfirmed, only the ticket may protect the file
        _end_later(block)
        return
    await _send_or_end_later(block)


async def _send_or_end_later(block: BlockState) -> None:
    try:
        await block.leasing.end_ticket(block.ticket)
    except GarbageTruckError:
        _end_later(block)
    except asyncio.CancelledError:
        _end_later(block)
        raise


def _end_later(block: BlockState) -> None:
    connection = block.leasing.caller.connection
    if block.lease_block is not None:  # a ticket for a permanent file delays no deletion, so it may simply expire
        logger.warning("the ticket of %s could not be ended yet, and may stay open until it expires", block)
    # If a test is simulating the outage, leave it to the next heartbeat to end the ticket. The test's fake clock
    # triggers only heartbeats, and not postponed calls.
    if connection.outage.fail_fast and not connection.observer.outage:
        connection.postponed.add(partial(_end_after_outage, block), ticket=block.ticket)
    else:
        _end_with_next_heartbeat(block)


async def _end_after_outage(block: BlockState) -> None:
    needs_lease = block.lease_block is not None and (block.is_open or block.session.is_keeping)
    if needs_lease and not await block.confirm_lease(None):
        raise Unavailable("the ticket cannot be ended yet, because it may be the resource's only lease")
    try:
        await block.leasing.end_ticket(block.ticket)
    except Refused:
        _end_with_next_heartbeat(block)


def _end_with_next_heartbeat(block: BlockState) -> None:
    if block.lease_block is not None:
        block.session.owe(partial(block.leasing.end_ticket, block.ticket))
