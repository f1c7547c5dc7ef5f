"""The steps of `Temporary.keep`, which makes a thing permanent under its current name.

`keep` goes through the block's own lease, which stays until the block ends, so that an erasure waits for it (I20). A
thing without a lease is kept by its path. Nothing is kept before it is on the disk (I21).
"""

import asyncio

from garbagetruck.client.durability import make_durable
from garbagetruck.client.errors import Gone, LeaseEnded, LeaseNotFound, invalid
from garbagetruck.client.lease import Lease
from garbagetruck.client.temporary import fallback_things, links, open_files, places
from garbagetruck.client.temporary.running import run_on_new_thread
from garbagetruck.client.temporary.state import BlockState


def validate(block: BlockState) -> None:
    """Raise `InvalidArgument` if the thing cannot be kept where it is."""
    if block.held[-1].fallback_thing:
        raise fallback_things.build_fallback_forbids_error(
            "keep", "it cannot be kept where it is", "call keep_as for a file"
        )
    if block.held[-1].is_part and not block.is_kept:
        remedy = "copy it to a key outside the folder" if places.is_in_bucket(block.place) else "use keep_as"
        raise invalid("keep", f"{block} is part of a leased folder; keep the folder, or {remedy}")


async def run(block: BlockState, timeout: float | None) -> None:
    """Check the thing's links, sync it, and make it permanent. Raises `Gone` if it had no lease and has vanished."""
    try:
        await links.refuse_link_to_temporary(block, "keep", timeout)
        await open_files.flush_and_sync(block)
    except asyncio.CancelledError, KeyboardInterrupt, SystemExit:
        block.is_keep_interrupted = True
        raise
    await block.runner.run(_make_permanent(block, timeout))
    if block.lease_block is None and places.is_missing(block.place):  # no lease protected the file before the keep
        raise Gone(f"{block} was removed before it was kept")


async def complete(block: BlockState) -> None:
    """Complete a keep that is unfinished when its block ends. This runs on the client's thread."""
    if not places.is_in_bucket(block.place):
        await run_on_new_thread(make_durable, block.path)
        if open_files.needs_sync_of_siblings(block):
            await open_files.sync_siblings(block)
    await _make_permanent(block, None)


async def _make_permanent(block: BlockState, timeout: float | None) -> None:
    """Have the cluster record the keep. This runs on the client's thread."""
    if block.is_kept or (block.lease_block is not None and block.lease_block.has_kept):
        return
    place = block.place
    if block.lease_block is not None:
        block.lease_block.record_file_location(place)
        if block.is_open:
            block.lease_block.stay_after_keep()
        await _keep_by_lease(block, block.lease_block.lease, timeout)
    elif place.root or place.mount:
        await block.leasing.keep(place, block.ticket, timeout)


async def _keep_by_lease(block: BlockState, lease: Lease, timeout: float | None) -> None:
    if lease.lost.is_set():
        raise lease.loss()
    try:
        await block.session.release(lease, keep_resource=True, timeout=timeout)
    except LeaseEnded, LeaseNotFound:
        raise lease.loss() from None
