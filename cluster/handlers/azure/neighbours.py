"""Observes blobs that are due together, and stand next to each other in their container, with shared listings.

An entry of a listing costs the node a quarter of a request of its own. This is only a shortcut: a blob that the shared
pages do not show is asked for by its key, so they never prove that it is missing (I13).

Its code runs on the connection's event loop.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import aclosing, suppress

from garbagetruck.base.targets import common_prefix
from garbagetruck.cluster.handlers.azure.contents import Entry
from garbagetruck.cluster.handlers.azure.errors import AzureError
from garbagetruck.cluster.handlers.azure.looks import BLOBS
from garbagetruck.cluster.handlers.buckets import Location
lazy from garbagetruck.cluster.handlers.azure.connection import Connection

KEYS_MIN = 16
"""Fewer keys share no listing, for which Azure charges as much as for a dozen other requests."""
PAGES_MAX = 3
"""How many pages the keys may share. Each has as many entries as there are keys."""
LIST_S_MAX = 3.0
PAUSE_S = 2.0
"""How long a container gets no shared listing, after one has shown less than half of its keys."""


class Neighbours:
    """Finds the blobs of many cleanups in one account at once."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._paused_until_s: dict[str, float] = {}

    async def find(self, locations: Iterable[Location]) -> dict[Location, Entry]:
        """Return the blobs that shared listings show in time. A listing that fails shows nothing."""
        keys_by_container = defaultdict[str, set[str]](set)
        for each in locations:
            if not each.is_prefix:
                keys_by_container[each.bucket].add(each.key)
        found: dict[Location, Entry] = {}
        for listed in await asyncio.gather(*(self._find_in(*each) for each in keys_by_container.items())):
            found |= listed
        return found

    async def _find_in(self, container: str, keys: set[str]) -> dict[Location, Entry]:
        found: dict[Location, Entry] = {}
        if len(keys) < KEYS_MIN or time.monotonic() < self._paused_until_s.get(container, 0.0):
            return found
        last_key = max(keys)
        listing = self._connection.list_pages(container, common_prefix([*keys]), BLOBS, len(keys))
        with suppress(AzureError, TimeoutError):
            async with asyncio.timeout(LIST_S_MAX), aclosing(listing) as pages:
                for _ in range(PAGES_MAX):
                    page, has_more = await anext(pages)
                    found |= {Location(container, each.key): each for each in page if each.key in keys}
                    if not has_more or (page and page[-1].key >= last_key):
                        break
        if 2 * len(found) < len(keys):
            self._paused_until_s[container] = time.monotonic() + PAUSE_S
        return found
