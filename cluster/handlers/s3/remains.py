"""Finds out what remains in a bucket after a successful cleanup, so that the history can say so (I13).

Invariants:

- Something is said to remain only if a response of the store has shown it (I17).
- Nothing here deletes, or changes a cleanup's outcome. A listing that is denied, fails or is slow shows nothing.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from garbagetruck.cluster.handlers.buckets import OBJECTS_REMAIN
from garbagetruck.cluster.handlers.interface import CleanupCall
from garbagetruck.cluster.handlers.s3.batch_requests import PAUSE_S
from garbagetruck.cluster.handlers.s3.errors import StoreError
from garbagetruck.cluster.handlers.s3.options import Fence, Place
from garbagetruck.cluster.handlers.s3.removal import RESERVE_SHARE
from garbagetruck.cluster.handlers.s3.store import ObjectVersion, Store

LOOK_S_MAX = 2.0
"""The timeout of each request or listing. It is shorter if the attempt has little time left."""
VERSIONS_LISTED_MAX = 100
"""How many versions one request lists, to find one that is no delete marker."""

VERSIONS_REMAIN = "old versions remain in the bucket, and `erase` deletes them"

_Listing = Callable[[str, str, int], Awaitable[tuple[list[ObjectVersion], bool]]]


class Remains:
    """Describes what successful cleanups have left in the buckets of one S3 store."""

    def __init__(self, store: Store, fence: Fence) -> None:
        self._store = store
        self._fence = fence
        self._denied_until_s: dict[tuple[_Listing, str], float] = {}
        """Until when a kind of listing is skipped in a bucket, because the account may not use it."""
        self._has_versioning: dict[str, bool] = {}
        """Whether a bucket's versioning is enabled or suspended. The bucket is missing if the store has not said."""
        self._versioning_known_until_s: dict[str, float] = {}

    async def describe(self, place: Place, call: CleanupCall, *, was_absent: bool, has_hidden: bool) -> str:
        """Return the note for a cleanup that has ended as deleted or already gone, or "" if nothing is known to remain.

        `has_hidden` is True if the store has answered a deletion with a delete marker, behind which the object stays.
        """
        if place.upload_id:
            return ""
        notes = []
        if not call.is_final and (has_hidden or await self._has_old_versions(place, call)):
            notes.append(VERSIONS_REMAIN)
        if was_absent and not place.is_prefix and await self._has_objects_below(place, call):
            notes.append(OBJECTS_REMAIN)
        return "; ".join(notes)

    async def _has_old_versions(self, place: Place, call: CleanupCall) -> bool:
        store = self._store
        if self._fence == "version":
            return False
        if self._fence == "gcs" or store.is_google:  # Google has generations, and lists no versions
            return False
        if not await self._may_have_versions(place.bucket, call):
            return False
        listed = await self._try_listing(store.list_versions, place.bucket, place.key, VERSIONS_LISTED_MAX, call)
        return any(place.contains_key(each.key) and not (each.is_latest or each.is_marker) for each in listed)

    async def _may_have_versions(self, bucket: str, call: CleanupCall) -> bool:
        """Return False if the bucket has never had versioning, so that a listing of versions can be saved.

        The answer is remembered for `PAUSE_S`, but `cleanup now` asks again.
        """
        has_seen_no_marker = self._store.deletion_frees_space(bucket)
        # While versioning is suspended, MinIO answers a deletion as if the bucket had never had it.
        if has_seen_no_marker and not (call.erase or self._store.is_minio):
            return False
        if call.erase or time.monotonic() >= self._versioning_known_until_s.get(bucket, 0.0):
            self._versioning_known_until_s[bucket] = time.monotonic() + PAUSE_S
            self._has_versioning.pop(bucket, None)
            with suppress(StoreError, TimeoutError):
                async with _limit_time(call):
                    self._has_versioning[bucket] = bool(await self._store.get_versioning_status(bucket))
        return self._has_versioning.get(bucket, call.erase or not has_seen_no_marker)

    async def _has_objects_below(self, place: Place, call: CleanupCall) -> bool:
        prefix = f"{place.key}/"
        store = self._store
        if self._fence == "version":  # with this fence, the account need not be allowed to list objects
            listed = await self._try_listing(
                store.list_current_versions, place.bucket, prefix, VERSIONS_LISTED_MAX, call
            )
        else:
            listed = await self._try_listing(store.list_objects, place.bucket, prefix, 1, call)
        return bool(listed)

    async def _try_listing(
        self, listing: _Listing, bucket: str, prefix: str, limit: int, call: CleanupCall
    ) -> list[ObjectVersion]:
        """Return up to `limit` entries with this prefix, or none if the store does not list them in time."""
        if time.monotonic() < self._denied_until_s.get((listing, bucket), 0.0):
            return []
        try:
            async with _limit_time(call):
                listed, _ = await listing(bucket, prefix, limit)
        except StoreError as error:
            if error.denied:
                self._denied_until_s[listing, bucket] = time.monotonic() + PAUSE_S
            return []
        except TimeoutError:
            return []
        return listed


def _limit_time(call: CleanupCall) -> asyncio.Timeout:
    return asyncio.timeout(min(LOOK_S_MAX, call.remaining_s() * RESERVE_SHARE))
