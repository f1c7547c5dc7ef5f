"""Observes, cleans and erases the targets in one account.

Invariants:

- Only what the claim committed is deleted. An erasure also deletes the snapshots of those blobs.
- A prefix, and any erased target, counts as cleaned only when a listing after the last deletion shows nothing (I13).
  For an erasure, that listing includes versions, soft-deleted copies and uncommitted blocks (I20).
- Something is said to remain only if an answer of Azure has shown it (I17).

Its code runs on the connection's event loop.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress

from garbagetruck.base.object_stores import AZURE
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers import build_identity_changed_error
from garbagetruck.cluster.handlers.azure.answers import Deleted
from garbagetruck.cluster.handlers.azure.contents import Contents, Entry, Kind
from garbagetruck.cluster.handlers.azure.deletions import Deletions
from garbagetruck.cluster.handlers.azure.errors import AzureError
from garbagetruck.cluster.handlers.azure.looks import BLOBS, ENTRIES_MAX, EVERYTHING, FEW_ENTRIES, Looks
from garbagetruck.cluster.handlers.azure.removal import RESERVE_SHARE, Removal
from garbagetruck.cluster.handlers.buckets import OBJECTS_ARE_BELOW, OBJECTS_REMAIN, Location, sight_key
from garbagetruck.cluster.handlers.erasing import TraceListing
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, ObservationError, Verdict
from garbagetruck.cluster.handlers.observations import Observation
lazy from garbagetruck.cluster.handlers.azure.connection import Connection

PAGE_MAX = 1_000
REMAINS_S_MAX = 2.0
"""How long a finished cleanup looks for what it has left behind."""

SNAPSHOTS_DELETED = "snapshots were deleted with their blob"
VERSIONS_REMAIN = "old versions remain in the container, because only `erase` deletes them"
SOFT_DELETED_REMAIN = "a soft-deleted copy remains until the account's retention ends"
BLOCKS_REMAIN = "blocks of an uncommitted upload remain, which Azure drops after a week"


class Cleaner:
    """Does the work of one `azure` handler."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._looks = Looks(connection)
        self._deletions = Deletions(connection)

    async def observe(self, location: Location) -> Observation:
        """Observe a target's blobs. Raise `NotYet` while they must stay, and `AzureError`."""
        return (await self._looks.find_blobs(location)).observe()

    async def observe_erasure(self, location: Location, has_existed: Callable[[], Awaitable[bool]]) -> Observation:
        """Observe what an erasure deletes next. Refuse a key that was only ever used as a prefix."""
        await self._looks.require_flat_namespace(location.bucket)
        contents = await self._looks.find_copies(location)
        if contents.is_empty and not location.is_prefix:
            below = _below(location)
            if not (await self._looks.list(below, EVERYTHING, FEW_ENTRIES)).is_empty and not await has_existed():
                url = f"{AZURE.url_start}{below.bucket}/{below.key}"
                raise ObservationError(f"{OBJECTS_ARE_BELOW} {url}", retryable=False, of_target=True)
        return contents.observe()

    async def find_traces(self, location: Location) -> Traces:
        """Return what Azure has of a target. Blobs below a key are no trace of that key."""
        copies = await self._looks.list(location, EVERYTHING)
        blobs = [each for each in copies.entries if each.kind is Kind.BLOB and not each.is_soft_deleted]
        exists = bool(blobs) or not (copies.is_complete or (await self._looks.list(location, BLOBS, 1)).is_empty)
        return Traces(
            exists=exists,
            is_folder=location.is_prefix,
            versions=len(copies.entries) - len(blobs),
            is_partial=not copies.is_complete,
        )

    async def list_traces(self, prefix: Location, limit: int) -> dict[str, Traces]:
        """Return what Azure has of each key below a prefix: see `TraceFinder`."""
        await self._looks.require_flat_namespace(prefix.bucket)
        listing = TraceListing(limit)
        async with aclosing(self._connection.list_pages(prefix.bucket, prefix.key, EVERYTHING, PAGE_MAX)) as pages:
            async for page, _ in pages:
                for each in page:
                    is_current = each.kind is Kind.BLOB and not each.is_soft_deleted
                    listing.extend(sight_key(prefix.key, each.key, is_current=is_current, is_empty=not each.size))
                if listing.is_full:
                    break
        return listing.traces

    async def clean(self, location: Location, call: CleanupCall) -> CleanupResult:
        """Delete what was observed before the claim, and report what became of the target."""
        # The identity of a single blob has its ETag, which Azure compares itself.
        contents = None if call.is_final else Contents.from_identity(location, call.identity)
        try:
            contents = contents or await self._look(location, call)
        except AzureError as error:
            return error.to_untouched_result()
        if contents.identity != call.identity:
            return build_identity_changed_error(call.identity, contents.identity).result(untouched=True)
        if (not_yet := contents.find_reason_to_wait()) is not None:
            return CleanupResult.accepted(str(not_yet), again_in_s=not_yet.again_in_s, put_off=True, untouched=True)
        removal = Removal(self._looks, self._deletions, contents, call)
        result = await removal.run()
        if result is None and contents.entries and (location.is_prefix or call.is_final):
            result = await self._report_what_is_left(location, call, removal)
        if result is not None:
            return result
        verdict = Verdict.DONE if removal.deleted else Verdict.ALREADY_GONE
        notes = await self._describe_success(location, call, removal)
        return CleanupResult(verdict, notes, removed_bytes=removal.freed_bytes)

    async def _look(self, location: Location, call: CleanupCall, limit: int = ENTRIES_MAX) -> Contents:
        find = self._looks.find_copies if call.is_final else self._looks.find_blobs
        return await find(location, limit)

    async def _report_what_is_left(
        self, location: Location, call: CleanupCall, removal: Removal
    ) -> CleanupResult | None:
        """List a target again after its deletions. Return None if nothing is left, and otherwise the result."""
        try:
            left = await self._look(location, call, FEW_ENTRIES)
        except AzureError as error:
            progress = f"what was listed has been deleted, but {error}"
        else:
            if left.is_empty:
                return None
            gone = {each.fingerprint for each in (*removal.deleted, *removal.missing)}
            if stayed := [each.key for each in left.entries if each.fingerprint in gone]:
                problem = f"Azure still lists {stayed[0]!r} after reporting it as deleted or missing"
                return CleanupResult.failed(f"{problem}; delete it with Azure's own tools", of_target=True)
            progress = f"{len(removal.deleted)} were deleted, and more are left"
        return CleanupResult.goes_on(progress, removed_bytes=removal.freed_bytes)

    async def _describe_success(self, location: Location, call: CleanupCall, removal: Removal) -> str:
        """Return what the history should say beside *deleted* or *already gone*."""
        notes = [SNAPSHOTS_DELETED] if removal.has_deleted_snapshots else []
        if not call.is_final:
            notes += [_describe_deleted(each, how) for each, how in removal.deleted.items()]
        with suppress(AzureError, TimeoutError):  # a listing that fails shows nothing, and changes no outcome
            async with asyncio.timeout(min(REMAINS_S_MAX, call.remaining_s() * RESERVE_SHARE)):
                was_absent_key = not (location.is_prefix or removal.deleted)
                if not call.is_final and (location.is_prefix or was_absent_key):
                    left = await self._looks.list(location, EVERYTHING, FEW_ENTRIES)
                    notes += map(_describe_left, left.entries)
                if was_absent_key and (await self._looks.list(_below(location), BLOBS, 1)).entries:
                    notes.append(OBJECTS_REMAIN)
        return "; ".join(dict.fromkeys(filter(None, notes)))


def _describe_deleted(blob: Entry, how: Deleted) -> str:
    """Return what Azure keeps of a blob that was just deleted, or ""."""
    if blob.is_versioned:
        return VERSIONS_REMAIN
    return SOFT_DELETED_REMAIN if how is Deleted.SOFTLY else ""


def _describe_left(entry: Entry) -> str:
    """Return the note for an entry that an ordinary cleanup has left, or ""."""
    if entry.is_soft_deleted:
        return SOFT_DELETED_REMAIN
    return {Kind.VERSION: VERSIONS_REMAIN, Kind.BLOCKS: BLOCKS_REMAIN}.get(entry.kind, "")


def _below(location: Location) -> Location:
    return Location(location.bucket, f"{location.key}/")
