"""The beginning of a `use` block: it finds the resource that owns a thing, and leases that.

A path is protected together with the temporary folders that it leads through. A thing that no resource owns is
permanent, and needs no lease: see `reading`. If the cluster says that it may be deleted all the same, the block
is refused (I21).

Within a block that the same client has open, `use` waits through an outage, because it is a step of that block's work.
"""

import asyncio
import os
import re
from contextlib import suppress
from functools import partial
from pathlib import Path

from garbagetruck.base.roots import DRAWN_NAME, TICKET_PREFIX
from garbagetruck.client.connection.failures import NO_ANSWER, is_being_erased
from garbagetruck.client.errors import (
    Gone,
    LeaseLost,
    PreconditionFailed,
    Refused,
    ResourceBeingCleaned,
    ResourceNotFound,
    invalid,
)
from garbagetruck.client.session.holdings import KEEP_RETRY_S_MAX
from garbagetruck.client.temporary import fallback, fallback_things, leases_and_locks, places, reading
from garbagetruck.client.temporary.leasing import logger
from garbagetruck.client.temporary.state import BlockState, Held
from garbagetruck.v1.temporary_pb2 import Place

OWNER_LOOKUPS_MAX = 3
"""How many times `use` looks up a path's resource, if the resource changes between the lookup and the acquire."""
TICKET = re.compile(rf"{TICKET_PREFIX}[\w-]{{40,}}")
USED_BEFORE = (
    "was used before. Either the message with the ticket was delivered twice, or an operator ended the ticket, or "
    "two receivers share it; call hand_over once for each receiver"
)
NOT_THERE = (
    "is gone, or was never written; a temporary file or folder is deleted after its block, unless you call hand_over "
    "or keep"
)
NOT_A_NAME = (
    "`use` takes a path, a URL or a ticket; to lease a resource by its name, call `session.lease(name, existing=True)`"
)


async def begin(block: BlockState, named: object) -> None:
    """Protect the thing of the block's ticket, or else the one at the path or URL `named`."""
    if block.ticket:
        block.leasing.caller.connection.outage.raise_if_down()
        if not await _try_lease_by_ticket(block):
            await _lease_owning_resource(block, None)
        return
    for passed in places.iter_traversed_places(places.parse_location(named, "path")):
        await _protect_location(block, places.format_path_or_url(passed), passed)
    location = places.resolve_location(named, "path")
    await _protect_location(block, location, places.split_into_root_and_path(location))


async def _try_lease_by_ticket(block: BlockState) -> bool:
    """Lease the thing of the block's ticket in one call. Return False if its resource has to be looked up first."""
    held = Held(Place())
    block.held.append(held)
    if not await leases_and_locks.try_lease_and_lock_by_ticket(block, held):
        block.held.clear()
        return False
    if problem := places.describe_root_mismatch(held.place):
        raise invalid("ticket", problem)
    if places.is_missing(held.place):
        raise Gone(f"{block} was removed")
    return True


async def _protect_location(block: BlockState, location: str, asked: Place) -> None:
    """Protect one location from deletion, normally by leasing the resource whose cleanup would delete it.

    If the location belongs to an open fallback thing, the block is counted as a user of that thing. That is enough,
    unless the thing's lease belongs to another client.
    """
    connection = block.leasing.caller.connection
    around = fallback_things.find_containing_thing(location, asked)
    if around is None and not places.is_in_bucket(asked):
        fallback_things.check_use_outside_things(location)
    elif around is not None and around.join():
        block.fallback_things.append(around)
    elif around is not None and around.scratch_folder and connection.is_open:  # its last user is deleting it
        raise Gone(_describe_absence(location))
    if around is not None and around in block.fallback_things and around.protects_blocks_of(connection):
        lease = partial(_lease_owning_resource, block, asked)
        await fallback.protect_path(block, around, asked, lease, is_part=location != around.path)
    else:
        connection.outage.raise_if_down()
        await _lease_or_wait(block, location, asked)
    block.held[-1].fallback_thing = around


async def _lease_or_wait(block: BlockState, location: str, asked: Place) -> None:
    """Lease the resource that owns `location`. In an outage, keep trying while an open block has leased it, too."""
    held_before = len(block.held)
    while True:
        try:
            return await _lease_owning_resource(block, asked)
        except NO_ANSWER as error:
            if not (block.leasing.should_wait_for_cluster(error, None) and _is_leased_by_open_block(block, location)):
                raise
            leases_and_locks.unlock_and_abandon(block.held[held_before:], error)
            del block.held[held_before:]
        await block.runner.run(asyncio.sleep(KEEP_RETRY_S_MAX))


async def _lease_owning_resource(block: BlockState, asked: Place | None) -> None:
    """Find the resource whose cleanup would delete the file at `asked`, and lease that resource.

    If `asked` is None, use the file that the ticket protects. If there is no such resource, the file is permanent and
    gets at most a lease that delays its erasure. Raises `Gone` if the file does not exist.
    """
    held_before = len(block.held)
    asked = asked and await block.rebase_on_outermost_root(asked)
    for retries_left in reversed(range(OWNER_LOOKUPS_MAX)):
        # The file's existence is checked before the request. A file that appears after the request may have a lease
        # that the response does not show.
        was_missing = asked is not None and places.is_missing(asked)
        found = await block.runner.run(block.leasing.find_owner(asked, block.ticket))
        held = Held(found.place, found.is_part, found.is_kept and found.is_part)
        block.held[held_before:] = [held]
        location = places.format_path_or_url(found.place)
        if problem := places.describe_root_mismatch(found.place, asked):
            raise invalid("ticket" if block.ticket else "path", problem)
        if (block.ticket or not found.resource) and (was_missing or places.is_missing(found.place)):
            raise Gone(f"{location} was removed" if block.ticket else _describe_absence(location))
        is_untracked = not (found.resource or found.is_kept)
        if is_untracked and (problem := places.describe_cluster_mismatch(found.place, found.header.cluster_id)):
            raise invalid("path", problem)
        if found.doubt:
            problem = f"`use` cannot protect {location}, which may be deleted meanwhile: {found.doubt}"
            raise PreconditionFailed(problem, reason="NOT_PROTECTED")
        if is_untracked and _is_leased_by_open_block(block, location):
            raise LeaseLost(f"the lease on {location} is lost, so a cleanup may have deleted a part of it")
        retried_errors = (ResourceNotFound, ResourceBeingCleaned) if retries_left else ()
        with suppress(*retried_errors):
            if found.resource:
                fields = {"generation": found.generation, "ticket": block.ticket}
                # The folder does not count as shared if this program's own open `with` block has leased it.
                is_own = found.is_part and _is_leased_by_open_block(block, location)
                await leases_and_locks.lease_and_lock(
                    block, held, found.resource, existing=True, drawn=is_own, **fields
                )
            elif found.HasField("reading"):
                is_before_erasure = await reading.take_offer(block, held, found.reading)
                if retries_left and not is_before_erasure:
                    continue  # The next lookup raises, unless the erasure takes only a part of this folder.
            break
    else:
        raise AssertionError("the last attempt must raise or succeed")
    if found.HasField("reading"):
        await _require_still_there(block, held, asked)
    if found.ticket_was_used:
        logger.warning("the ticket of %s %s", location, USED_BEFORE)


async def _require_still_there(block: BlockState, held: Held, asked: Place | None) -> None:
    """Raise `Gone` if an erasure has taken a permanent thing between its lookup and the lease of its reader (I17)."""
    if places.is_missing(held.place):
        raise Gone(f"{places.format_path_or_url(held.place)} was removed")
    if held.reading and places.is_in_bucket(held.place):
        try:
            await block.runner.run(block.leasing.find_owner(asked, block.ticket))
        except Refused as error:
            if not is_being_erased(error):  # An erasure that is marked now waits for the lease.
                raise


def _describe_absence(location: str) -> str:
    """Say that nothing is at `location`. Unless that has a temporary name, the program may have meant a resource."""
    absent = f"{location} {NOT_THERE}"
    return absent if DRAWN_NAME.search(location) else f"{absent}. {NOT_A_NAME}"


def _is_leased_by_open_block(block: BlockState, location: str) -> bool:
    """Return True if another open block of the same client has leased `location`, or a folder above it.

    Such a block counts even if its lease has since been lost. It does not count if its thing has been kept.
    """
    for other in block.leasing.blocks.copy():
        is_leased = other.is_open and other.lease_block and not other.is_kept
        if is_leased and f"{location}/".startswith(f"{str(other).removesuffix('/')}/"):
            return True
    return False


# -- Telling a ticket from a path --------------------------------------------------------------------------------------


def parse_ticket(named: object) -> str:
    """Return the ticket that the argument of `use` is, or "" if it names a location."""
    text = named.decode(errors="replace") if isinstance(named, bytes) else named  # queues often deliver bytes
    if isinstance(text, Path):
        text = str(text)
    return text.strip() if isinstance(text, str) and is_ticket(text) else ""


def is_ticket(text: str) -> bool:
    """Return True if `use` should treat `text` as a ticket instead of a path.

    A truncated or quoted ticket also counts, so that the node can reject it with a clear error.
    """
    is_name = TICKET_PREFIX in text and "/" not in text and os.sep not in text
    is_in_message = text.startswith(("{", "[", "(")) and TICKET.search(text)
    if (is_name or is_in_message) and not os.path.lexists(text):
        return True
    return bool(TICKET.fullmatch(text.strip()))
