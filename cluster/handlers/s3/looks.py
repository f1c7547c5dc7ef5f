"""Finds out what is at a place with few lists, which are the requests that cost most.

The places of a batch share pages of objects and one search for unfinished uploads. The second look at a single object
may be a `HEAD`. These are only shortcuts: what they do not settle gets lists of its own.

Invariants:

- The identity of what is found does not depend on the kind of look.
- A shared page confirms no absence (I13), and serves no place that its end may have cut.
- What is shared was requested after the batch had formed, and serves no other batch.

Must not know: botocore, claims. Runs on one event loop.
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
from garbagetruck.cluster.handlers.s3.batches import PAUSE_S
from garbagetruck.cluster.handlers.s3.errors import StoreError
from garbagetruck.cluster.handlers.s3.options import Place, S3Options, locate
from garbagetruck.cluster.handlers.s3.removal import Contents
from garbagetruck.cluster.handlers.s3.store import ObjectVersion, Store, Upload

FIRST_ENTRIES_PER_PLACE = 4
"""The size of a batch's first page, which is enough for neighbours."""
ENTRIES_PER_PLACE_MAX = 100
"""A page is poor if it has more for each further place that it serves: their own lists would be faster."""
POOR_PAGES_MAX = 2
REMEMBERED_MAX = 4_096
"""Objects that await their second look. The oldest is forgotten, and then listed again."""


@dataclass(slots=True)
class Shared:
    """What shortcuts have shown of the places of one batch."""

    found: dict[Place, list[ObjectVersion]] = field(default_factory=dict)
    uploads: dict[Place, list[Upload]] = field(default_factory=dict)
    put_off: StoreError | None = None
    began_s: float = field(default_factory=time.monotonic)


class Looks:
    """The looks at one store."""

    def __init__(self, store: Store, options: S3Options) -> None:
        self._store = store
        self._options = options
        self._limit = max(options.objects_max, 2 if options.fence == "version" else 1)  # the latest version goes last
        self._remembered: dict[Place, ObjectVersion] = {}
        self._paused_until_s: dict[tuple[object, str], float] = {}

    async def first(self, parameters: Mapping[str, str], shared: Shared) -> Contents:
        """The objects and uploads at a place, up to `objects_max` of each. Raises `StoreError`."""
        place = locate(parameters, self._options.buckets)
        contents = await self._list(place, shared, confirm=True)
        is_single = len(contents.found) == 1 and contents.is_complete and not place.is_prefix
        if is_single and self._store.head_can_tell(contents.found[0], shared.began_s):
            self._remembered[place] = contents.found[0]
            if len(self._remembered) > REMEMBERED_MAX:
                del self._remembered[next(iter(self._remembered))]
        return contents

    async def second(self, parameters: Mapping[str, str], shared: Shared, identity: str) -> Contents:
        """As `first`, which has found `identity`. A shortcut can only show that nothing has changed."""
        place, confirm = locate(parameters, self._options.buckets), identity != ABSENT  # `first` has confirmed that
        seen = self._remembered.pop(place, None)
        if seen and place not in shared.found and await self._try(shared, self._store.is_unchanged, place.bucket, seen):
            shared.found[place] = [seen]
        contents = await self._list(place, shared, confirm=confirm)
        if contents.identity != identity and (place in shared.found or place in shared.uploads):
            return await self._list(place, Shared(), confirm=confirm)
        return contents

    async def _list(self, place: Place, shared: Shared, *, confirm: bool) -> Contents:
        """List what is not shared. With `confirm`, a list without objects is followed by a look of another kind."""
        store = self._store
        bucket = place.bucket
        key = place.key
        limit = self._limit
        if shared.put_off is not None:
            raise shared.put_off
        if place.upload_id:
            wanted = Upload(key, place.upload_id)
            return Contents(place, (), (wanted,) if await store.has_upload(bucket, wanted) else (), is_complete=True)
        found = shared.found.get(place)
        more = False
        if found is None or (confirm and not found):
            found, more = await (store.below if place.is_prefix else store.of_key)(bucket, key, limit, confirm=confirm)
        uploads = shared.uploads.get(place, [])
        more_uploads = False
        if self._options.uploads and place not in shared.uploads:
            unfinished = store.uploads_below if place.is_prefix else store.uploads
            uploads, more_uploads = await unfinished(bucket, key, limit)
        own_uploads = tuple(each for each in uploads if place.holds(each.key))
        is_complete = not more and not (more_uploads and len(own_uploads) == len(uploads))
        return Contents(place, tuple(found), own_uploads, is_complete=is_complete)

    async def share(self, batch: Iterable[Mapping[str, str]], wait_s: float, *, is_first: bool) -> Shared:
        """List together what lies below one of the operator's prefixes, above which the account may not list."""
        shared = Shared()
        groups = defaultdict[tuple[str, str], list[Place]](list)
        for parameters in batch:
            with suppress(InvalidParametersError):  # its own look tells of that
                if not (place := locate(parameters, self._options.buckets)).upload_id:
                    allowed = next(filter(place.key.startswith, self._options.buckets[place.bucket]), "")
                    groups[place.bucket, allowed].append(place)

        lists = []
        for (bucket, _), places in groups.items():
            places.sort(key=lambda each: each.key)
            prefix = common_prefix([each.key for each in places])
            lists.append(self._try(shared, self._read_pages, bucket, prefix, places, shared))
            is_exact = is_first and not self._store.lists_uploads_by_prefix(bucket)  # or an upload could be forgotten
            searched = [each for each in places if each.is_prefix or not is_exact]
            if self._options.uploads and len(searched) > 1:
                lists.append(self._try(shared, self._search_uploads, bucket, prefix, searched, shared))
        with suppress(TimeoutError):  # what is shown until then, or until a malformed answer, counts
            await asyncio.wait_for(asyncio.gather(*lists, return_exceptions=True), wait_s)
        return shared

    async def _read_pages(self, bucket: str, prefix: str, places: list[Place], shared: Shared) -> None:
        """Each page begins at the first place that no page has reached, and so skips what lies between."""
        size = FIRST_ENTRIES_PER_PLACE * len(places)
        poor_pages = 0
        while len(places) > 1 and poor_pages < POOR_PAGES_MAX:
            entries, more = await self._store.page(bucket, prefix, places[0].key, size)
            end = entries[-1].key if entries else ""
            reached = [each for each in places if not more or (each.key < end and not each.holds(end))]
            for place in reached:
                found = _held_by(place, entries)
                if len(found) < self._limit and self._store.page_shows(place, prefix, found, is_cut=more):
                    shared.found[place] = found
            served = sum(each in shared.found for each in reached)
            poor_pages += (served - 1) * ENTRIES_PER_PLACE_MAX < len(entries)
            places = places[max(len(reached), 1) :]
            size = ENTRIES_PER_PLACE_MAX * len(places)

    async def _search_uploads(self, bucket: str, prefix: str, places: list[Place], shared: Shared) -> None:
        store = self._store
        limit = ENTRIES_PER_PLACE_MAX * len(places)
        search, prefix = (store.uploads, "") if store.is_minio else (store.uploads_below, prefix)
        uploads, more = await search(bucket, prefix, limit)
        uploads.sort()
        for place in places:
            if not more and len(own := _held_by(place, uploads)) < self._limit:
                shared.uploads[place] = own

    async def _try(self, shared: Shared, shortcut: Callable[..., Awaitable[object]], bucket: str, *more: Any) -> object:
        """None if it fails, and for `PAUSE_S` after that. A request to slow down puts the whole batch off."""
        if shared.put_off is None and time.monotonic() >= self._paused_until_s.get((shortcut, bucket), 0.0):
            try:
                return await shortcut(bucket, *more)
            except StoreError as error:
                if error.put_off:
                    shared.put_off = error
                else:
                    self._paused_until_s[shortcut, bucket] = time.monotonic() + PAUSE_S
        return None


def _held_by(place: Place, entries: list[Any]) -> list[Any]:
    """A place's objects or uploads, out of many in key order."""
    start = bisect_left(entries, place.key, key=lambda each: each.key)
    return list(takewhile(lambda each: place.holds(each.key), entries[start:]))
