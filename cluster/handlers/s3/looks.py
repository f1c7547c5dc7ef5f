"""Finds the objects and uploads that a cleanup would delete, with as few listing requests as possible.

Listings are the most expensive S3 requests. Each *place* (the object, prefix or upload that a cleanup names) is
inspected twice: before the claim, and again before the deletion. Two optimizations save requests. The places of a group
share pages of objects and one listing of unfinished uploads. And the second inspection of a single object may be a
`HEAD`. If an optimization gives no definite result, the place is listed separately.

Invariants:

- The identity of a place's contents does not depend on which requests found them.
- A shared page alone never proves an object absent (I13), and is not used for a place that may extend past its end.
- Shared pages are requested after the group has formed, and are never reused for another group.

This module does not deal with botocore, or with the cluster's claims on cleanups. Its code runs on one event loop.
"""

import asyncio
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any

from garbagetruck.base.targets import common_prefix
from garbagetruck.cluster.handlers.interface import ABSENT, InvalidParametersError
from garbagetruck.cluster.handlers.s3.batch_requests import PAUSE_S
from garbagetruck.cluster.handlers.s3.errors import StoreError
from garbagetruck.cluster.handlers.s3.options import Place, S3Options, parse_location
from garbagetruck.cluster.handlers.s3.removal import Contents
from garbagetruck.cluster.handlers.s3.store import ObjectVersion, Store, Upload

FIRST_ENTRIES_PER_PLACE = 4
"""The page size, per target, of the first listing request that a group of cleanups shares.

It is large enough to cover all targets if their keys are adjacent in the bucket.
"""
ENTRIES_PER_PLACE_MAX = 100
"""The number of listed entries that costs about as much as one more listing request.

When several targets share one page of a listing, the page saves some requests. It counts as wasteful if its number of
entries per saved request exceeds this value.
"""
POOR_PAGES_MAX = 2
"""How many wasteful pages a group's shared listing may return before the remaining targets are listed separately.

A page is wasteful if it consists mostly of unrelated keys (see `ENTRIES_PER_PLACE_MAX`).
"""
REMEMBERED_MAX = 4_096
"""The maximum number of objects that are cached between their observation and their deletion.

When the cache is full, the oldest object is evicted, and has to be listed again before its deletion.
"""


@dataclass(slots=True)
class Prefetched:
    """The objects and uploads that shared listings and `HEAD` requests have found for a group of cleanups."""

    found: dict[Place, list[ObjectVersion]] = field(default_factory=dict)
    uploads: dict[Place, list[Upload]] = field(default_factory=dict)
    put_off: StoreError | None = None
    """The throttling error that a request of this group received, if any. It postpones the whole group."""
    began_s: float = field(default_factory=time.monotonic)


class Looks:
    """Lists the objects and unfinished uploads that cleanups would delete in one S3 store."""

    def __init__(self, store: Store, options: S3Options) -> None:
        self._store = store
        self._options = options
        # List at least two versions. A key's latest version is deleted only after its older versions, so an attempt
        # that saw only the latest version could delete nothing.
        limit_min = 2 if options.fence == "version" else 1
        self._limit = max(options.objects_max, limit_min)
        self._remembered: dict[Place, ObjectVersion] = {}
        self._paused_until_s: dict[tuple[object, str], float] = {}

    async def list_before_claim(self, parameters: Mapping[str, str], shared: Prefetched) -> Contents:
        """Return the objects and uploads that a cleanup would delete, up to `objects_max` of each.

        Raise `StoreError` if a request fails.
        """
        place = parse_location(parameters, self._options.buckets)
        contents = await self._list_contents(place, shared, confirm=True)
        is_single = len(contents.found) == 1 and contents.is_complete and not place.is_prefix
        if is_single and self._store.can_detect_change_with_head(contents.found[0], shared.began_s):
            self._remembered[place] = contents.found[0]
            if len(self._remembered) > REMEMBERED_MAX:
                del self._remembered[next(iter(self._remembered))]
        return contents

    async def list_before_deletion(self, parameters: Mapping[str, str], shared: Prefetched, identity: str) -> Contents:
        """List a cleanup's objects and uploads again, just before they are deleted.

        `identity` is what `list_before_claim` found. A prefetched result is trusted only if it matches that identity.
        Otherwise the target is listed separately.
        """
        place = parse_location(parameters, self._options.buckets)
        # Double-check an empty listing, unless the target was already confirmed to be absent before the claim.
        confirm = identity != ABSENT
        seen = self._remembered.pop(place, None)
        if seen and place not in shared.found:
            is_unchanged = await self._try_optional_request(shared, self._store.is_unchanged, place.bucket, seen)
            if is_unchanged:
                shared.found[place] = [seen]
        contents = await self._list_contents(place, shared, confirm=confirm)
        if contents.identity != identity and (place in shared.found or place in shared.uploads):
            return await self._list_contents(place, Prefetched(), confirm=confirm)
        return contents

    async def list_alone(self, place: Place, limit: int | None = None, *, with_uploads: bool) -> Contents:
        """List one target with requests of its own, and double-check an empty listing."""
        skipped = Prefetched() if with_uploads else Prefetched(uploads={place: []})
        return await self._list_contents(place, skipped, confirm=True, needs_uploads=True, limit=limit)

    async def _list_contents(
        self, place: Place, shared: Prefetched, *, confirm: bool, needs_uploads: bool = False, limit: int | None = None
    ) -> Contents:
        """Return a target's objects and uploads, listing whatever has not been prefetched.

        With `confirm`, an empty listing is double-checked with a different kind of request. With `needs_uploads`,
        uploads are listed whatever the option `uploads` says.
        """
        store = self._store
        bucket = place.bucket
        key = place.key
        limit = limit or self._limit
        if shared.put_off is not None:
            raise shared.put_off
        if place.upload_id:
            wanted = Upload(key, place.upload_id)
            existing = (wanted,) if await store.has_upload(bucket, wanted) else ()
            return Contents(place, (), existing, is_complete=True)
        found = shared.found.get(place)
        more = False
        if found is None or (confirm and not found):
            find_objects = store.find_under_prefix if place.is_prefix else store.find_by_key
            found, more = await find_objects(bucket, key, limit, confirm=confirm)
        uploads = shared.uploads.get(place, [])
        more_uploads = False
        if (needs_uploads or self._options.uploads) and place not in shared.uploads:
            unfinished = store.find_uploads_under_prefix if place.is_prefix else store.list_uploads
            uploads, more_uploads = await unfinished(bucket, key, limit)
        own_uploads = tuple(each for each in uploads if place.contains_key(each.key))
        may_have_more_uploads = more_uploads and len(own_uploads) == len(uploads)
        is_complete = not more and not may_have_more_uploads
        return Contents(place, tuple(found), own_uploads, is_complete=is_complete)

    async def prefetch_group(self, group: Iterable[Mapping[str, str]], wait_s: float, *, is_first: bool) -> Prefetched:
        """List the targets of a group of cleanups with shared requests, for at most `wait_s` seconds.

        The targets are grouped by configured prefix, because the account may not be allowed to list above those
        prefixes.
        """
        shared = Prefetched()
        by_prefix = defaultdict[tuple[str, str], list[Place]](list)
        for parameters in group:
            with suppress(InvalidParametersError):  # the error is reported later, when this cleanup is listed
                place = parse_location(parameters, self._options.buckets)
                if not place.upload_id:
                    allowed = next(filter(place.key.startswith, self._options.buckets[place.bucket]), "")
                    by_prefix[place.bucket, allowed].append(place)

        lists = []
        for (bucket, _), places in by_prefix.items():
            places.sort(key=lambda each: each.key)
            prefix = common_prefix([each.key for each in places])
            lists.append(self._try_optional_request(shared, self._prefetch_objects, bucket, prefix, places, shared))
            # If the store cannot list uploads by prefix, a shared listing may miss some. Before the claim, the uploads
            # of each single key are then listed separately.
            needs_exact_keys = is_first and not self._store.lists_uploads_by_prefix(bucket)
            searched = [each for each in places if each.is_prefix or not needs_exact_keys]
            if self._options.uploads and len(searched) > 1:
                lists.append(
                    self._try_optional_request(shared, self._prefetch_uploads, bucket, prefix, searched, shared)
                )
        with suppress(TimeoutError):  # results that arrived before a timeout or a malformed response are still used
            await asyncio.wait_for(asyncio.gather(*lists, return_exceptions=True), wait_s)
        return shared

    async def _prefetch_objects(self, bucket: str, prefix: str, places: list[Place], shared: Prefetched) -> None:
        """Find the objects of several targets with one paginated listing, and record the objects in `shared`.

        `places` are the targets, sorted by key. Each page starts at the first target that the earlier pages did not
        cover, which skips the unrelated keys in between.
        """
        size = FIRST_ENTRIES_PER_PLACE * len(places)
        poor_pages = 0
        while len(places) > 1 and poor_pages < POOR_PAGES_MAX:
            entries, more = await self._store.list_page(bucket, prefix, places[0].key, size)
            end = entries[-1].key if entries else ""
            reached = [each for each in places if not more or (each.key < end and not each.contains_key(end))]
            for place in reached:
                found = _select_entries_for_target(place, entries)
                if len(found) < self._limit and self._store.page_covers_target(place, prefix, found, is_cut=more):
                    shared.found[place] = found
            served = sum(each in shared.found for each in reached)
            saved_requests = served - 1
            if len(entries) > saved_requests * ENTRIES_PER_PLACE_MAX:
                poor_pages += 1
            places = places[max(len(reached), 1) :]
            size = ENTRIES_PER_PLACE_MAX * len(places)

    async def _prefetch_uploads(self, bucket: str, prefix: str, places: list[Place], shared: Prefetched) -> None:
        """Find the unfinished uploads of several targets with one listing.

        Record the uploads in `shared`, but only if the listing is complete.
        """
        store = self._store
        limit = ENTRIES_PER_PLACE_MAX * len(places)
        if store.is_minio:  # MinIO cannot list uploads by prefix
            uploads, more = await store.list_uploads(bucket, "", limit)
        else:
            uploads, more = await store.find_uploads_under_prefix(bucket, prefix, limit)
        uploads.sort()
        if more:
            return
        for place in places:
            own = _select_entries_for_target(place, uploads)
            if len(own) < self._limit:
                shared.uploads[place] = own

    async def _try_optional_request(
        self, shared: Prefetched, shortcut: Callable[..., Awaitable[object]], bucket: str, *more: Any
    ) -> object:
        """Run an optional request that can save listings. Return its result, or None if it fails or is skipped.

        After a failure, that kind of request is skipped in this bucket for `PAUSE_S`. A throttling error postpones the
        whole group instead.
        """
        if shared.put_off is None and time.monotonic() >= self._paused_until_s.get((shortcut, bucket), 0.0):
            try:
                return await shortcut(bucket, *more)
            except StoreError as error:
                if error.put_off:
                    shared.put_off = error
                else:
                    self._paused_until_s[shortcut, bucket] = time.monotonic() + PAUSE_S
        return None


def _select_entries_for_target(place: Place, entries: list[Any]) -> list[Any]:
    """Return the objects or uploads that belong to one key or prefix. `entries` must be sorted by key."""
    start = bisect_left(entries, place.key, key=lambda each: each.key)
    return list(takewhile(lambda each: place.contains_key(each.key), entries[start:]))
