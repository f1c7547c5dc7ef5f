"""The steps of `Temporary.end_ticket`, which ends the ticket with which a block was entered.

A block ends its ticket only if the program calls `end_ticket`. The ticket ends before the block's lease does,
unless that request fails and has to be sent again later.
"""

import asyncio
from functools import partial

from garbagetruck.client.errors import GarbageTruckError, Refused, Unavailable, invalid
from garbagetruck.client.temporary import keep
from garbagetruck.client.temporary.calls import Stage
from garbagetruck.client.temporary.leasing import logger
from garbagetruck.client.temporary.state import BlockState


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
    await block.runner.run(end_now_or_later(block))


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
