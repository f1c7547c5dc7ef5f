"""Finds out what Azure has of a target. Nothing here changes anything.

Invariants:

- A target counts as empty only after Azure's own `BlobNotFound`, or a listing that was followed to its end (I13).
- An erasure's look finds everything that Azure could restore, and needs no right to the account's settings (I20).

Its code runs on the connection's event loop.
"""

import time
from collections.abc import Sequence
from contextlib import aclosing

from garbagetruck.cluster.handlers.azure.contents import Contents, Entry
from garbagetruck.cluster.handlers.azure.errors import HIERARCHICAL, AzureError, HierarchicalError
from garbagetruck.cluster.handlers.buckets import Location
lazy from garbagetruck.cluster.handlers.azure.connection import Connection

ENTRIES_MAX = 256
"""How many entries one attempt deletes. The next attempt continues with the rest."""
SEEN_MAX = 2_000
"""How many entries one look reads, if most of them are retained. Those behind them wait, too."""
SEARCH_S_MAX = 3.0
"""How long a look goes on that has found only retained entries, so that it ends as a wait and not as a timeout."""
FEW_ENTRIES = 16
"""The size of a page where a few entries are enough. A listing for one key also has the keys that begin with it."""

BLOBS: Sequence[str] = ()
UNDELETED = ("versions", "uncommittedblobs")
"""What an erasure deletes first. Snapshots go with their blob."""
EVERYTHING = (*UNDELETED, "snapshots", "deleted")


class Looks:
    """Looks at the targets in one account. Its methods raise `AzureError` if a request fails."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def find_blobs(self, location: Location, limit: int = ENTRIES_MAX) -> Contents:
        """Return what an ordinary cleanup deletes."""
        if not location.is_prefix:
            try:
                blob = await self._connection.find_blob(location.bucket, location.key)
            except AzureError as error:
                # A listing needs neither the right to read, nor the key with which a customer has encrypted the blob.
                # It also leaves out the blob's metadata, of which each entry is a header of this answer.
                if not (error.is_refusal or error.is_unreadable):
                    raise
            else:
                return Contents(location, () if blob is None else (blob,))
        return await self.list(location, BLOBS, limit)

    async def find_copies(self, location: Location, limit: int = ENTRIES_MAX) -> Contents:
        """Return what an erasure deletes next, or else what it waits for.

        Soft-deleted copies come last, because thousands of them may stand before the blobs that are still there.
        """
        undeleted = await self.list(location, UNDELETED, limit)
        return undeleted if undeleted.deletable else await self.list(location, EVERYTHING, limit)

    async def list(self, location: Location, include: Sequence[str], limit: int = ENTRIES_MAX) -> Contents:
        """List a target up to its `limit`-th deletable entry. The result does not depend on where Azure ends a page."""
        entries: list[Entry] = []
        deletable = 0
        until_s = time.monotonic() + SEARCH_S_MAX
        page_size = limit if location.is_prefix else min(limit, FEW_ENTRIES)
        async with aclosing(self._connection.list_pages(location.bucket, location.key, include, page_size)) as pages:
            async for page, has_more in pages:
                own = [each for each in page if location.contains_key(each.key)]
                is_last_page = not has_more or len(own) < len(page)  # longer keys sort after this key
                for entry in own:
                    entries.append(entry)
                    deletable += entry.wait is None
                    if deletable >= limit or len(entries) >= SEEN_MAX:
                        return Contents(location, tuple(entries), is_complete=is_last_page and entry is own[-1])
                if is_last_page or (entries and not deletable and time.monotonic() >= until_s):
                    return Contents(location, tuple(entries), is_complete=is_last_page)
        raise AssertionError("a listing must have a last page")

    async def require_flat_namespace(self, container: str) -> None:
        """Raise `HierarchicalError` if the account has a hierarchical namespace.

        If the account may not be asked, any entry of the container shows it, even a soft-deleted directory. If the
        whole container may not be listed either, the first entry that a cleanup meets shows it.
        """
        try:
            is_hierarchical = await self._connection.is_hierarchical(container)
        except AzureError:
            await self._list_any_entry(container)
        else:
            if is_hierarchical:
                raise HierarchicalError(HIERARCHICAL)

    async def _list_any_entry(self, container: str) -> None:
        try:
            async with aclosing(self._connection.list_pages(container, "", ("deleted",), 1)) as pages:
                async for page, _ in pages:
                    if page:
                        break
        except AzureError as error:
            if not error.denied:
                raise
