"""Asks a store and its trash what they have of a thing.

Invariant: a store that does not answer is never taken for one that has nothing.
"""

import asyncio
from dataclasses import dataclass

from garbagetruck.base.commands import PROGRAM, format_inline
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.erasing import locations
from garbagetruck.cluster.api.erasing.locations import Address
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.gateway import StoreUnavailable
from garbagetruck.cluster.machine.records import CleanupSpec

SEARCH_SHARE = 0.5
"""The fraction of a call's remaining time that one search of a store may take."""


@dataclass(frozen=True, slots=True)
class Search:
    """The result of asking a store. Without `traces` and `failure`, no node can ask it, as in a worker's root."""

    traces: Traces | None = None
    failure: str = ""

    @property
    def has_found(self) -> bool:
        return self.traces is not None and self.traces.are_found

    @property
    def is_empty(self) -> bool:
        """True if the store has answered, and has nothing of the thing in any namespace's trash either."""
        return self.traces is not None and not (self.traces.are_found or self.traces.foreign_copies)


async def search(call: Call, cleanup: CleanupSpec) -> Search:
    try:
        async with asyncio.timeout(call.timeout_s * SEARCH_SHARE):
            parameters = dict(cleanup.parameters)
            return Search(await call.node.cleanups.find_traces(cleanup.handler, parameters, call.namespace))
    except TimeoutError:
        return Search(failure="the store did not answer in time")
    except StoreUnavailable as error:
        return Search(failure=str(error))


async def search_prefix_instead(call: Call, address: Address, found: Search) -> tuple[Address, Search]:
    """If a bucket has nothing of an object, but has a prefix of that name, return the prefix and what is below it."""
    prefix = None if address.is_prefix else locations.switch_key_and_prefix(call, address)
    if prefix is None or not found.is_empty:
        return address, found
    below = await search(call, prefix.cleanup)
    return (prefix if below.has_found else address), below


def foresee_failure(address: Address, found: Search) -> str:
    """Return why an erasure would fail at what the store has, with the remedy, or ""."""
    seen = found.traces
    if seen is None:
        return ""
    if seen.is_link:
        problem = f"{address.location} is a symbolic link or leads through one, and erasing it would leave the content"
        return f"{problem}; name the file's real path, and remove a link that has replaced a leased or kept file"
    if seen.is_folder and not address.match.root.has_folders:
        problem = f"{address.location} is a folder, and the handler {address.cleanup.handler!r} deletes only files"
        return f"{problem}; name the files in it, or set the handler's option `directories`"
    if seen.foreign_copies:
        listing = format_inline(PROGRAM, "trash", "list", "--root", address.match.root.location)
        problem = f"the trash has a copy of {address.location} that belongs to another namespace"
        return f"{problem}; find it with {listing}, and if its owner agrees, remove it with `{PROGRAM} trash purge`"
    return ""


def build_no_answer_error(address: Address, found: Search) -> CallError:
    """Return the error for a store that has not answered. Clients then try another node."""
    message = f"nothing was marked, because it is not known what the store has of {address.location}: {found.failure}"
    handler = address.cleanup.handler
    return errors.from_reason("HANDLER_DISABLED", message, retry_after_ms=errors.HANDLER_RETRY_MS, handler=handler)
