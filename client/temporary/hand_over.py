"""The steps of `Temporary.hand_over`, which creates a ticket for a block's thing.

The thing is on the disk before the ticket is requested (I21). If the call fails or is cancelled after the ticket may
have been created, the ticket is *undelivered*, and a later heartbeat ends it (I15).

By default the call waits through an outage. Each attempt asks for a new ticket, because an undelivered one may have
expired by the time that the cluster can be reached again.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

from garbagetruck.client.connection.failures import NO_ANSWER
from garbagetruck.client.errors import Gone, LeaseLost, Refused, ResourceBeingCleaned, ResourceNotFound, Unavailable
from garbagetruck.client.lease import Lease
from garbagetruck.client.records.leases import Duration
from garbagetruck.client.records.translate import to_milliseconds
from garbagetruck.client.session.holdings import KEEP_RETRY_S_MAX
from garbagetruck.client.temporary import fallback_things, links, open_files
from garbagetruck.client.temporary.state import BlockState

STILL_OPEN = (
    "is still open for writing, so a receiver may get only a part; close it before hand_over. Otherwise the client"
    " has to search all Python objects to flush it, which takes about 0.1 s per million objects"
)


def validate(block: BlockState, ttl: Duration) -> int:
    """Check that the thing may be passed on, and return `ttl` in milliseconds."""
    if block.held[-1].fallback_thing:
        raise fallback_things.build_fallback_forbids_error(
            "hand_over", "it cannot be passed on", "copy it into another temp_file"
        )
    return to_milliseconds(ttl, "ttl")


async def run(block: BlockState, ttl_ms: int, timeout: float | None) -> str:
    """Check the thing's links, sync it, and create and return the ticket."""
    caller = block.leasing.caller
    lookup_timeout = caller.resolve_timeout_s(timeout) if caller.connection.outage.fail_fast else timeout
    await links.refuse_link_to_temporary(block, "hand_over", lookup_timeout)
    if writing := open_files.name_one_being_written(await open_files.flush_and_sync(block)):
        block.leasing.warn_once(STILL_OPEN, f"{writing} {STILL_OPEN}")
    lease = None if block.lease_block is None or block.is_kept else block.lease_block.lease
    is_retry = False
    while True:
        try:
            if is_retry and lease:  # This ends an undelivered ticket first, so that they do not pile up.
                await block.runner.run(block.session.beat_now(caller.timeout_s))
            return await _attempt(block, lease, ttl_ms, timeout)
        except NO_ANSWER as error:
            if not block.leasing.should_wait_for_cluster(error, timeout):
                raise
        is_retry = True
        await block.runner.run(asyncio.sleep(KEEP_RETRY_S_MAX))


async def _attempt(block: BlockState, lease: Lease | None, ttl_ms: int, timeout: float | None) -> str:
    """Create a ticket. If the outcome is unknown, leave it to a heartbeat to end that ticket."""
    generation = lease.generation if lease else 0
    asked = block.leasing.build_hand_over_fields(block.place, block.ticket, generation, ttl_ms)
    try:
        return await block.runner.run(_make_ticket(block, lease, asked, timeout))
    except Refused, Unavailable, LeaseLost:
        raise
    except BaseException:
        if block.lease_block is not None:  # a ticket for a permanent file delays no deletion, so it may simply expire
            block.session.owe(partial(block.leasing.end_undelivered_ticket, asked))
        raise


async def _make_ticket(block: BlockState, lease: Lease | None, asked: dict[str, Any], timeout: float | None) -> str:
    """Request a ticket. If the cluster does not know the resource, send a heartbeat, and try once more."""
    if lease is not None:
        if not lease.lost.is_set():
            with suppress(Gone, ResourceNotFound, ResourceBeingCleaned):
                return await block.leasing.hand_over(asked, timeout)
            # A restore from backup may have lost the lease. A heartbeat then acquires it again.
            await block.session.beat_now(block.leasing.caller.resolve_timeout_s(timeout))
        if lease.lost.is_set():
            raise lease.loss()
        asked["generation"] = lease.generation
    return await block.leasing.hand_over(asked, timeout)
