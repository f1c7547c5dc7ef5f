"""The S3 operations that the handler uses (list, delete, abort), with workarounds for the quirks of particular stores.

Invariants:

- A listing is either complete or flagged as truncated. A response that is not a listing never counts as an empty one.
- A listing can miss an object. MinIO lists nothing under `a/` while an object `a` exists, and SeaweedFS lists `a` after
  `a/b` and `a.b`. `find_by_key` and `find_under_prefix` therefore double-check with other requests.
- An object counts as deleted or gone only if the store reports that for exactly its key and version (I13).

This module does not deal with botocore or the cluster's claims on cleanups, and does not decide which objects may be
removed. Its code runs on one event loop.
"""

import asyncio
import enum
import math
import re
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from email.utils import parsedate_to_datetime
from functools import partial
from http import HTTPStatus
from typing import Any
from xml.sax.saxutils import escape

from garbagetruck.cluster.handlers.s3.connection import GOOGLE_SERVER, Answer, Fields, StoreConnection
from garbagetruck.cluster.handlers.s3.errors import (
    NO_VERSION_IDS,
    GoneError,
    Lock,
    StoreError,
    UnfencedError,
    parse_date_s,
    parse_error_response,
)
from garbagetruck.cluster.handlers.s3.options import Fence, Place
from garbagetruck.survey.places.lister import ListedObject

PAGE_MAX = 1_000
"""The maximum number of entries requested per page of a listing.

AWS allows no more, and a larger page would also block the event loop for longer while it is parsed.
"""
BUCKET_UPLOADS_MAX = 100_000
"""The maximum number of unfinished uploads to scan in a whole bucket, for stores that cannot list uploads by prefix."""
SHARED_WAIT_S = 2.0
"""The timeout for a request that several cleanup attempts share. After it, each attempt sends a separate request."""
SETTLED_S = 2.0
"""How old an object must be before overwriting it is certain to change its modification time.

One of the two seconds covers the resolution of modification times. The other allows for a server whose clock lags
slightly.
"""

NULL_VERSION = "null"
"""The version id of an object that was written without versioning.

The next unversioned write reuses this id. Every store accepts it in requests.
"""

REPLACEMENT_CHARACTER = "\N{REPLACEMENT CHARACTER}"
"""The character that a listing without URL encoding shows in place of a character that XML cannot represent.

SeaweedFS URL-encodes only listings of objects, and not those of versions or uploads.
"""

_MINIO_HOST_ID = re.compile(r"[0-9a-f]{64}")
"""The format of MinIO's `x-amz-id-2` header. It identifies MinIO behind a proxy that replaces the `Server` header."""
_GENERATION = re.compile(r"[1-9][0-9]*")
_NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"
_MARKERS = {
    "continuation-token": "NextContinuationToken",
    "key-marker": "NextKeyMarker",
    "upload-id-marker": "NextUploadIdMarker",
    "version-id-marker": "NextVersionIdMarker",
}
"""Maps each pagination argument of a listing request to the response field that provides its next value."""


@dataclass(frozen=True, slots=True)
class ObjectVersion:
    """An S3 object, or one version of an object."""

    key: str
    etag: str
    size: int
    modified: str
    version_id: str = ""
    """The S3 version id, or Google's generation number. Empty if the configured `fence` option uses neither."""
    is_latest: bool = True
    is_marker: bool = False
    """True if this version is an S3 delete marker."""

    def describe(self) -> ListedObject:
        """Return the object as a survey knows it."""
        modified_s = _parse_whole_seconds(self.modified)
        return ListedObject(self.key, self.size, None if math.isnan(modified_s) else modified_s, self.etag)


@dataclass(frozen=True, slots=True, order=True)
class Upload:
    """A multipart upload that is neither completed nor aborted."""

    key: str
    upload_id: str


Deletable = ObjectVersion | Upload


class Deletion(enum.Enum):
    """What the store has answered to a successful request to delete one object or version, or to abort an upload."""

    MISSING = enum.auto()
    """It was already gone."""
    REMOVED = enum.auto()
    HIDDEN = enum.auto()
    """The object is no longer current, but stays as an old version behind a new delete marker."""


class UnlistedError(StoreError):
    """The response to a batch deletion has no entry for this object."""


@dataclass(slots=True)
class _VersioningRequest:
    """An in-flight request for a bucket's versioning status, which concurrent callers share."""

    status: str | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Store:
    """Lists and deletes objects in one S3 store. `fence` selects the condition that each deletion carries."""

    def __init__(self, connection: StoreConnection, fence: Fence) -> None:
        self._connection = connection
        self.fence = fence
        self.yield_to_event_loop = connection.yield_to_event_loop
        self._lists_by_prefix: set[str] = set()
        """The buckets that are known to support listing unfinished uploads by key prefix."""
        self._is_seaweedfs = self.is_minio = self.is_google = self.is_amazon = False
        """Which product the store is, as detected from the headers of the latest listing."""
        self._clock_ahead_s = math.nan
        """The offset to add to `time.monotonic()` to estimate the store's clock, or NaN while it is unknown.

        The estimate errs towards an earlier time.
        """
        self._frees_space: dict[str, bool | None] = {}
        """For each bucket, whether deletions free space, as inferred from the responses to earlier deletions."""
        self._versioning_requests: dict[str, _VersioningRequest] = {}

    # -- listing ------------------------------------------------------------------------------------------------

    async def list_objects(
        self, bucket: str, prefix: str, limit: int, **start: str
    ) -> tuple[list[ObjectVersion], bool]:
        """List up to `limit` objects with this prefix, in key order. Return them, and whether there may be more."""

        def parse_page(page: Answer) -> list[ObjectVersion]:
            parse_entry = _parse_object_with_generation if self.fence == "gcs" else _parse_object
            return [parse_entry(each) for each in page.entries["Contents"]]

        return await self._collect_entries("list_objects_v2", parse_page, limit, bucket, prefix=prefix, **start)

    async def _list_current_objects(self, bucket: str, prefix: str, limit: int) -> tuple[list[ObjectVersion], bool]:
        """List up to `limit` objects with this prefix. Return them, and whether there may be more.

        SeaweedFS 4.18 counts delete markers towards the page size, and ends the listing after a short page. If the
        bucket may have delete markers, the objects are therefore taken from a listing of versions.
        """
        found, more = await self.list_objects(bucket, prefix, limit)
        if more or not self._is_seaweedfs or not await self._may_have_delete_markers(bucket):
            return found, more
        return await self._collect_entries("list_object_versions", _parse_current_objects, limit, bucket, prefix=prefix)

    async def list_current_page(
        self, bucket: str, prefix: str, size: int, markers: Fields
    ) -> tuple[list[ObjectVersion], Fields]:
        """Return a page of what `_list_current_objects` lists, and the markers of the next one, if there is one."""
        arguments = {"prefix": prefix, "max-keys": str(size)} | markers
        if "key-marker" not in markers:
            page = await self._fetch_page("list_objects_v2", bucket, arguments)
            self._detect_store_product(page.headers)
            if markers or not self._is_seaweedfs or not await self.get_versioning_status(bucket):
                return _parse_current_objects(page), _find_next_markers("list_objects_v2", page, arguments)
        page = await self._fetch_page("list_object_versions", bucket, arguments)
        _require_plain_next_key(page)
        current = _select_current_in_seaweedfs(_parse_all_versions(page), markers.get("key-marker"))
        return current, _find_next_markers("list_object_versions", page, arguments)

    async def iter_versions(self, bucket: str, prefix: str) -> AsyncGenerator[list[ObjectVersion]]:
        """Yield all versions and delete markers with this prefix, page by page. A key's newest data comes first."""
        arguments = {"prefix": prefix, "max-keys": str(PAGE_MAX)}
        async with aclosing(self._iter_pages("list_object_versions", bucket, arguments)) as pages:
            async for page in pages:
                _require_plain_next_key(page)
                yield check_keys_have_prefix(prefix, "list_object_versions", _parse_all_versions(page))

    async def _may_have_delete_markers(self, bucket: str) -> bool:
        try:
            return bool(await self.get_versioning_status(bucket))
        except StoreError as error:
            if error.denied:  # the account needs this permission only for `fence = "version"`
                return False
            raise

    async def list_versions(
        self, bucket: str, prefix: str, limit: int, **start: str
    ) -> tuple[list[ObjectVersion], bool]:
        """List up to `limit` versions and delete markers with this prefix, and return whether there may be more."""
        return await self._collect_entries(
            "list_object_versions", _parse_all_versions, limit, bucket, prefix=prefix, **start
        )

    async def list_current_versions(self, bucket: str, prefix: str, limit: int) -> tuple[list[ObjectVersion], bool]:
        """List versions with this prefix in pages of `limit`, until a page has objects that are not hidden.

        Return those objects, and whether there may be more.
        """
        arguments = {"prefix": prefix, "max-keys": str(limit)}
        async with aclosing(self._iter_pages("list_object_versions", bucket, arguments)) as pages:
            async for page in pages:
                listed = check_keys_have_prefix(prefix, "list_object_versions", _parse_all_versions(page))
                if current := [each for each in listed if each.is_latest and not each.is_marker]:
                    return current, True
        return [], False

    async def list_page(self, bucket: str, prefix: str, first: str, size: int) -> tuple[list[ObjectVersion], bool]:
        """List one page of objects or versions, starting just before the key `first`.

        Return the entries in key order, and whether more follow.
        """
        by_version = self.fence == "version"
        listing = self.list_versions if by_version else self.list_objects
        marker = "key-marker" if by_version else "start-after"
        # A listing begins just after its start key, so pass a start key that sorts slightly before `first`.
        before = first[:-1]
        if "0" < first[-1] <= "z":
            before += chr(ord(first[-1]) - 1) + "~"
        start = {marker: before} if before > prefix else {}
        found, more = await listing(bucket, prefix, min(size, PAGE_MAX), **start)
        return sorted(found, key=lambda each: each.key), more

    def page_covers_target(self, place: Place, prefix: str, found: Sequence[ObjectVersion], *, is_cut: bool) -> bool:
        """Return True if one page of the listing of `prefix` shows all objects of the target `place`.

        If it does, the target needs no separate listing. To be sure of showing them all, the page must extend past the
        target's keys. `found` holds the page's entries for the target, and `is_cut` is True if more pages follow.
        """
        if self._is_seaweedfs:  # SeaweedFS does not list in key order
            return bool(found) and not place.is_prefix and not (is_cut and self.fence == "version")
        # In MinIO, an object with the key `a` may hide a target such as `a/b` from the listing of a shorter prefix.
        may_be_hidden = not found and self.is_minio and not prefix.startswith(place.parent)
        return not may_be_hidden

    async def find_by_key(
        self, bucket: str, key: str, limit: int, *, confirm: bool
    ) -> tuple[list[ObjectVersion], bool]:
        """Return the object that has exactly this key, in a list, and whether there may be more versions of it.

        With `fence = "version"`, the list has up to `limit` versions. With `confirm`, a key that the listing lacks is
        also requested directly.
        """
        by_version = self.fence == "version"
        if by_version:
            listed, more = await self.list_versions(bucket, key, limit)
        else:
            listed, more = await self.list_objects(bucket, key, 1)
        found = [
            replace(each, key=key)
            for each in listed
            if each.key == key or self._was_object_converted_to_folder(each, key)
        ]
        # Longer keys sort after this key, except in SeaweedFS. Once one is listed, no version of this key can follow.
        may_key_continue = self._is_seaweedfs or len(found) == len(listed)
        more = by_version and more and may_key_continue
        must_confirm_absence = confirm and not found and not by_version
        if self._is_seaweedfs and (more or must_confirm_absence):
            searched = await self._find_key_in_seaweedfs(bucket, key)
            found = searched[:limit]
            more = len(searched) > limit
        if found or not confirm:
            return found, more
        unlisted = await self._look_up_object(bucket, key)
        if unlisted is None:
            return [], False
        return [unlisted], by_version  # a direct request finds only the latest version, and older ones may exist

    async def find_under_prefix(
        self, bucket: str, prefix: str, limit: int, *, confirm: bool
    ) -> tuple[list[ObjectVersion], bool]:
        """Return up to `limit` objects or versions under a prefix, and whether there may be more.

        Raise `StoreError` if the listing is empty but the store may be leaving objects out of it. For MinIO, that is
        checked only if `confirm` is True.
        """
        listing = self.list_versions if self.fence == "version" else self._list_current_objects
        listed, more = await listing(bucket, prefix, limit)
        key = prefix[:-1]
        if found := [each for each in listed if not self._was_object_converted_to_folder(each, key)]:
            return found, more
        if self._is_seaweedfs:
            objects, _ = await self.list_objects(bucket, prefix, limit)
            for each in objects:
                left = each.key[:-1]
                if each.key != prefix and self._was_object_converted_to_folder(each, left):
                    problem = (
                        f"the object {left!r} was not deleted: it has become a folder, and has no version to delete"
                    )
                    raise StoreError(f"{problem}; remove it with `weed shell`", of_target=True)
        if self.is_minio and confirm and await self._key_hides_nested_keys(bucket, key):
            problem = (
                f"the store hides everything below {prefix!r} as long as an object named {key!r}, or a version of it,"
                " exists"
            )
            raise StoreError(
                f"{problem}, so objects may be left under that prefix; delete or move that object", of_target=True
            )
        return [], more

    def _was_object_converted_to_folder(self, listed: ObjectVersion, key: str) -> bool:
        """Return True if `listed` is the object `key`, which SeaweedFS has turned into a folder.

        When `a/b` is written, SeaweedFS converts an unversioned object `a` into a folder, and then lists it as `a/`.
        """
        return self._is_seaweedfs and listed.key == f"{key}/" and listed.size > 0

    async def _find_key_in_seaweedfs(self, bucket: str, key: str) -> list[ObjectVersion]:
        """Find a key in SeaweedFS, by paging past all the longer keys that SeaweedFS may list before it."""
        by_version = self.fence == "version"
        found = []
        needs_versions = by_version or await self._may_have_delete_markers(bucket)
        operation = "list_object_versions" if needs_versions else "list_objects_v2"
        listing = self._iter_pages(operation, bucket, {"prefix": key, "delimiter": "/", "max-keys": str(PAGE_MAX)})
        async with aclosing(listing) as pages:
            async for page in pages:
                listed = _parse_all_versions(page) if by_version else _parse_current_objects(page)
                found += [each for each in listed if each.key == key]
                if any(each.key > f"{key}/" for each in listed):
                    break
        return found

    async def _look_up_object(self, bucket: str, key: str) -> ObjectVersion | None:
        """Request the object with exactly this key directly, and return it, or None if it is not found.

        With `fence = "version"`, the result is the latest version, which may be a delete marker.
        """
        try:
            return await self._head_object(bucket, key)
        except StoreError as error:
            if error.put_off:
                raise
            return await self._look_up_with_listing(bucket, key) if self.is_minio else None

    async def _head_object(self, bucket: str, key: str) -> ObjectVersion | None:
        """Send a `HEAD` request for a key, and return the object, or None if it does not exist.

        Stores other than MinIO may report a folder as an empty object. For those stores, an empty object also gives
        None.
        """
        await self.yield_to_event_loop()
        answer = await self._connection.request("head_object", bucket, key)
        headers = answer.headers
        is_there = answer.status == HTTPStatus.OK
        if not is_there and answer.status != HTTPStatus.NOT_FOUND:
            raise parse_error_response("head_object", answer.fields, answer.status, headers)
        version_id = ""
        if self.fence == "version":
            version_id = headers.get("x-amz-version-id", NULL_VERSION)
        elif self.fence == "gcs":
            version_id = headers.get("x-goog-generation", "")
        if answer.is_delete_marker and self.fence == "version":
            return ObjectVersion(key, "", 0, "", version_id, is_marker=True)
        size = int(headers.get("content-length", 0))
        may_be_folder = size == 0 and not self.is_minio  # other stores may report a folder as an empty object
        if not is_there or "etag" not in headers or may_be_folder:
            return None
        return ObjectVersion(key, headers["etag"], size, headers.get("last-modified", ""), version_id)

    def can_detect_change_with_head(self, listed: ObjectVersion, listed_s: float) -> bool:
        """Return True if a `HEAD` request would detect any overwrite of this object since it was listed.

        `Last-Modified` has a resolution of one second, so it can miss a quick overwrite. The object must therefore have
        a unique version id, or have been old enough when it was listed.
        """
        is_settled = _parse_whole_seconds(listed.modified) + SETTLED_S <= listed_s + self._clock_ahead_s
        return is_settled or listed.version_id not in ("", NULL_VERSION)

    async def is_unchanged(self, bucket: str, listed: ObjectVersion) -> bool:
        """Return True if a `HEAD` request shows that the object has not changed since it was listed."""
        if (now := await self._head_object(bucket, listed.key)) is None:
            return False
        return (
            _parse_whole_seconds(now.modified) == _parse_whole_seconds(listed.modified)
            and replace(now, modified=listed.modified) == listed
        )

    async def _look_up_with_listing(self, bucket: str, key: str) -> ObjectVersion | None:
        """Find an object in MinIO with a one-entry listing, as a fallback for when `HEAD` is denied or fails.

        MinIO serves a listing of one entry by reading that key directly.
        """
        page = await self._connection.request("list_objects_v2", bucket, "", {"prefix": key, "max-keys": "1"})
        found = next((each for each in _parse_current_objects(page) if each.key == key), None)
        if found is not None and self.fence == "version":
            problem = f"{key!r} exists, but the store does not list its versions"
            raise StoreError(f"{problem}; allow s3:GetObject, or delete it yourself", of_target=True)
        return found

    async def _key_hides_nested_keys(self, bucket: str, key: str) -> bool:
        """Return True if `key` is an object or delete marker, which stops MinIO from listing keys under `key/`."""
        listed, _ = await self.list_versions(bucket, key, 1)
        if any(each.key == key for each in listed):
            return True
        return await self._look_up_object(bucket, key) is not None  # another object may hide this key from listings

    async def require_listing_hides_nothing(self, place: Place) -> None:
        """Raise `StoreError` if MinIO may have versions of a key that neither its listing nor a `HEAD` has shown.

        That is possible if the key's folder is also an object, and the `HEAD` fails.
        """
        if not self.is_minio or place.is_prefix or not place.parent:
            return
        try:
            if await self._head_object(place.bucket, place.key) is None:
                return
        except StoreError as error:
            if not error.denied:
                raise
        folder = place.parent[:-1]
        try:
            listed, _ = await self.list_versions(place.bucket, folder, 1)
            if all(each.key != folder for each in listed):
                return
        except StoreError as error:
            if not error.denied:
                raise
        problem = f"the store lists no version of {place.key!r}, but would hide them behind an object named {folder!r}"
        raise StoreError(problem, of_target=True, needed_right="s3:GetObject")

    async def list_uploads(self, bucket: str, prefix: str, limit: int) -> tuple[list[Upload], bool]:
        """List up to `limit` unfinished uploads with this prefix. Return them, and whether there may be more."""

        def parse_page(page: Answer) -> list[Upload]:
            return [Upload(each["Key"], each["UploadId"]) for each in page.entries["Upload"]]

        listed = partial(self._collect_entries, "list_multipart_uploads", parse_page, limit, bucket, prefix=prefix)
        found, more = await listed()
        if self.is_minio and any(REPLACEMENT_CHARACTER in each.key for each in found):
            # A key may be garbled, so list again with URL-encoded keys. This is done only for MinIO, because SeaweedFS
            # would claim to have encoded the keys without doing so.
            return await listed(**{"encoding-type": "url"})
        return found, more

    async def find_uploads_under_prefix(self, bucket: str, prefix: str, limit: int) -> tuple[list[Upload], bool]:
        """Return up to `limit` unfinished uploads under a prefix, and whether there may be more.

        Some stores, such as MinIO, list uploads only for one exact key or for the whole bucket. For those, the whole
        bucket is listed and filtered.
        """
        if not await self._may_prefix_listing_miss_uploads(bucket):
            return await self.list_uploads(bucket, prefix, limit)
        everywhere, more = await self.list_uploads(bucket, "", BUCKET_UPLOADS_MAX)
        if more:
            problem = (
                f"{bucket} has over {BUCKET_UPLOADS_MAX} unfinished uploads, and the store cannot list them by prefix"
            )
            raise StoreError(f"{problem}; abort them, or set uploads = false")
        below = sorted(each for each in everywhere if each.key.startswith(prefix))
        return below[:limit], len(below) > limit

    async def confirm_minio_uploads(self, bucket: str, listed: Sequence[Upload]) -> list[Upload]:
        """Return those of a prefix's uploads that are in this bucket. Raise `StoreError` if they may not be listed.

        MinIO finds them only in the listing of a whole bucket, which also has the uploads of its other buckets.
        """
        await self.list_uploads(bucket, "", 1)  # `find_uploads_under_prefix` puts up with a denial of this
        own: set[Upload] = set()
        for key in {each.key for each in listed}:
            uploads, _ = await self.list_uploads(bucket, key, BUCKET_UPLOADS_MAX)
            own.update(uploads)
        return [each for each in listed if each in own]

    def lists_uploads_by_prefix(self, bucket: str) -> bool:
        """Return True if the bucket is known to support listing unfinished uploads by key prefix.

        MinIO does not support that. Even its listing of a whole bucket is incomplete, because each server lists only
        the uploads that it has begun since its last start.
        """
        return self.is_amazon or self.fence == "gcs" or self._is_seaweedfs or bucket in self._lists_by_prefix

    async def _may_prefix_listing_miss_uploads(self, bucket: str) -> bool:
        """Return True if the bucket has an unfinished upload that a listing by prefix may miss."""
        if self.lists_uploads_by_prefix(bucket):
            return False
        try:
            sample, _ = await self.list_uploads(bucket, "", 1)
            prefix = sample[0].key[:-1] if sample else ""
            found: list[Upload] = []
            if prefix:
                found, _ = await self.list_uploads(bucket, prefix, 1)
        except StoreError as error:
            if error.denied:  # the account may be allowed to list only the configured prefixes
                return False
            raise
        if any(each.key != prefix for each in found):
            self._lists_by_prefix.add(bucket)
            return False
        return bool(sample)

    async def has_upload(self, bucket: str, upload: Upload) -> bool:
        """Return True if this multipart upload still exists, being neither completed nor aborted."""
        asked = {"uploadId": upload.upload_id, "max-parts": "1"}
        try:
            answer = await self._connection.request("list_parts", bucket, upload.key, asked)
        except GoneError:
            return False
        require_bucket_name_in_listing("list_parts", answer)
        return True

    async def is_versioning_enabled(self, bucket: str) -> bool:
        """Return True if versioning is enabled for the bucket, so that every new write gets a unique version id."""
        return await self.get_versioning_status(bucket) == "Enabled"

    async def get_versioning_status(self, bucket: str) -> str:
        """Return the bucket's versioning status, which is empty if versioning was never enabled.

        Concurrent callers share one request. That makes them resume in the same iteration of the event loop, which lets
        their deletions be combined into one batch request.
        """
        if (shared := self._versioning_requests.get(bucket)) is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(SHARED_WAIT_S):
                    await shared.ended.wait()
            return await self._request_versioning_status(bucket) if shared.status is None else shared.status
        shared = self._versioning_requests[bucket] = _VersioningRequest()
        try:
            shared.status = await self._request_versioning_status(bucket)
        finally:
            del self._versioning_requests[bucket]
            shared.ended.set()
        return shared.status

    async def _request_versioning_status(self, bucket: str) -> str:
        answer = await self._connection.request("get_bucket_versioning", bucket)
        return answer.fields.get("Status", "")

    async def _collect_entries(
        self, operation: str, parse_page: Callable[[Answer], list[Any]], limit: int, bucket: str, **arguments: str
    ) -> tuple[list[Any], bool]:
        """Collect up to `limit` entries from the pages of a listing. Return them, and whether there may be more."""
        found: list[Any] = []
        page_size = "max-uploads" if operation == "list_multipart_uploads" else "max-keys"
        arguments[page_size] = str(min(limit + 1, PAGE_MAX))
        async with aclosing(self._iter_pages(operation, bucket, arguments)) as pages:
            async for page in pages:
                self._detect_store_product(page.headers)
                found += check_keys_have_prefix(arguments["prefix"], operation, parse_page(page))
                if len(found) > limit or (len(found) == limit and page.fields.get("IsTruncated") == "true"):
                    return found[:limit], True
                if found and _find_garbled_next_key(page):
                    return found, True
                _require_plain_next_key(page)
        return found, False

    async def _iter_pages(self, operation: str, bucket: str, arguments: Fields) -> AsyncGenerator[Answer]:
        """Yield each page of a listing.

        Raise `StoreError` if the listing cannot be continued, because the remaining objects would otherwise appear to
        be gone.
        """
        await self.yield_to_event_loop()
        while True:
            page = await self._fetch_page(operation, bucket, arguments)
            yield page
            markers = _find_next_markers(operation, page, arguments)
            if not markers:
                return
            arguments = {name: each for name, each in arguments.items() if name not in _MARKERS} | markers

    async def _fetch_page(self, operation: str, bucket: str, arguments: Fields) -> Answer:
        page = await self._connection.request(operation, bucket, "", arguments)
        if operation == "list_object_versions" and page.fields.keys() & {"Contents", "GenerationMarker"}:
            raise UnfencedError(NO_VERSION_IDS)  # the store sent objects or generations instead of versions
        require_bucket_name_in_listing(operation, page)
        return page

    def _detect_store_product(self, headers: Mapping[str, str]) -> None:
        """Detect the store's product and clock offset from the headers of a listing response."""
        self._clock_ahead_s = _parse_whole_seconds(headers.get("date", "")) - time.monotonic()
        server = headers.get("server", "")
        self._is_seaweedfs = server.startswith("SeaweedFS")
        self.is_google = server == GOOGLE_SERVER
        self.is_amazon = server == "AmazonS3"
        self.is_minio = server.startswith("MinIO") or bool(_MINIO_HOST_ID.fullmatch(headers.get("x-amz-id-2", "")))

    # -- locks --------------------------------------------------------------------------------------------------

    def now_s(self) -> float:
        """Estimate the store's current Unix time in seconds, erring slightly early.

        The store's clock, and not this node's, decides when a retention period ends. This node's time is used only
        while the store's is unknown.
        """
        if math.isnan(self._clock_ahead_s):
            return time.time()
        return time.monotonic() + self._clock_ahead_s

    async def get_lock(self, bucket: str, found: Deletable) -> Lock | None:
        """Return the legal hold or retention on this object version, or None if it has none that can be read."""
        # Object Lock does not apply to uploads and delete markers.
        if self.fence != "version" or isinstance(found, Upload) or found.is_marker:
            return None
        hold = await self._read_lock("get_object_legal_hold", bucket, found)
        if hold.get("Status") == "ON":
            return Lock("a legal hold")
        retention = await self._read_lock("get_object_retention", bucket, found)
        mode = retention.get("Mode", "").lower()
        until_s = parse_date_s(retention.get("RetainUntilDate", ""))
        if not mode or until_s is None or until_s < self.now_s():
            return None
        return Lock(f"{mode} retention", until_s, is_irrevocable=mode == "compliance")

    async def _read_lock(self, operation: str, bucket: str, found: ObjectVersion) -> Fields:
        await self.yield_to_event_loop()
        try:
            answer = await self._connection.request(operation, bucket, found.key, {"versionId": found.version_id})
        except StoreError:  # a missing lock is also reported as an error, whose code differs between stores
            return {}
        return answer.fields

    # -- removing -----------------------------------------------------------------------------------------------

    def deletion_frees_space(self, bucket: str) -> bool | None:
        """Return True if deleting an object in this bucket frees its space, or None if that is unknown.

        Return False if a deletion only hides the data behind a delete marker.
        """
        if self.fence == "gcs" or self.is_google:  # Google's responses do not reveal a soft delete
            return None
        return True if self.fence == "version" else self._frees_space.get(bucket)

    def _record_whether_space_was_freed(self, bucket: str, *, is_marker: bool, version_id: str | None) -> None:
        """Record what the response to a deletion shows about whether deletions in this bucket free space."""
        if is_marker:
            # A delete marker normally frees no space. But while versioning is suspended, the marker has the id `null`,
            # and may have replaced a stored version, so the effect is unknown.
            self._frees_space[bucket] = None if version_id in (None, NULL_VERSION) else False
        else:
            self._frees_space.setdefault(bucket, True)

    async def delete(self, bucket: str, found: ObjectVersion) -> Deletion:
        """Delete one object or version, with the condition that the configured `fence` option selects.

        Raise `StoreError` if the request fails.
        """
        assert found.version_id or self.fence in ("etag", "none"), (
            "this fence must have the object's version or generation"
        )
        condition = {
            "version": {"versionId": found.version_id},
            "gcs": {"x-goog-if-generation-match": found.version_id},
            "etag": {"If-Match": found.etag},
            "none": {},
        }[self.fence]
        answer = await self.send_delete_request("delete_object", bucket, found.key, condition)
        if answer is None:
            return Deletion.MISSING
        version_id = answer.headers.get("x-amz-version-id")
        self._record_whether_space_was_freed(bucket, is_marker=answer.is_delete_marker, version_id=version_id)
        return _classify_deletion(found, is_marker=answer.is_delete_marker, marker_id=version_id)

    async def abort_upload(self, bucket: str, upload: Upload) -> Deletion:
        """Abort a multipart upload, which frees its parts. It is missing if it was already completed or aborted."""
        condition = {"uploadId": upload.upload_id}
        answer = await self.send_delete_request("abort_multipart_upload", bucket, upload.key, condition)
        return Deletion.MISSING if answer is None else Deletion.REMOVED

    async def send_delete_request(self, operation: str, bucket: str, key: str, condition: Fields) -> Answer | None:
        """Delete one object or abort one upload. Return the response, or None if it did not exist."""
        try:
            answer = await self._connection.request(operation, bucket, key, condition)
        except GoneError:
            return None
        if answer.status != HTTPStatus.NO_CONTENT:  # a proxy that blocks deletions may answer 200 with a web page
            raise StoreError(f"{operation}: {answer.status} is not the expected status, so the object may still exist")
        return answer

    async def delete_batch(
        self, bucket: str, batch: Sequence[ObjectVersion]
    ) -> dict[ObjectVersion, Deletion | StoreError]:
        """Delete several objects in one request. Map each to the store's answer for it, which may be an error.

        Call this only after a test has shown that the store enforces deletion conditions (such as an ETag) in batch
        requests. Raise `StoreError` if the whole request fails.
        """
        assert self.fence != "gcs", "the gcs fence must not use batches, which cannot specify generations"
        answer = await self.send_batch_delete_request(
            bucket, [{"Key": each.key} | self._build_batch_condition(each) for each in batch]
        )
        for each in answer.entries["Deleted"]:
            version_id = each.get("DeleteMarkerVersionId")
            self._record_whether_space_was_freed(
                bucket, is_marker=each.get("DeleteMarker") == "true", version_id=version_id
            )
        return _parse_batch_outcomes(batch, answer, by_version=self.fence == "version")

    async def send_batch_delete_request(self, bucket: str, objects: Sequence[Fields]) -> Answer:
        """Send one `DeleteObjects` request. Each object has a `Key`, and optionally a `VersionId` or `ETag`."""
        elements = []
        for fields in objects:
            children = "".join(f"<{name}>{escape(text)}</{name}>" for name, text in fields.items())
            elements.append(f"<Object>{children}</Object>")
        document = f'<Delete xmlns="{_NAMESPACE}">{"".join(elements)}</Delete>'
        return await self._connection.request("delete_objects", bucket, body=document.encode())

    def _build_batch_condition(self, found: ObjectVersion) -> dict[str, str]:
        if self.fence == "version":
            return {"VersionId": found.version_id}
        return {"ETag": found.etag} if self.fence == "etag" else {}


def _parse_batch_outcomes(
    batch: Sequence[ObjectVersion], answer: Answer, *, by_version: bool
) -> dict[ObjectVersion, Deletion | StoreError]:
    """Match the entries of a `DeleteObjects` response, which come in any order, to the objects of the batch request.

    If an object has both an error entry and a deleted entry, the error takes precedence.
    """

    def key_and_version(entry: Fields) -> tuple[str, str]:
        # When a delete marker is removed, SeaweedFS reports its id only in `DeleteMarkerVersionId`.
        version_id = entry.get("VersionId") or entry.get("DeleteMarkerVersionId", "")
        return entry.get("Key", ""), version_id if by_version else ""

    deleted = {key_and_version(each): each for each in answer.entries["Deleted"]}
    errors = {key_and_version(each): parse_error_response("delete_objects", each) for each in answer.entries["Error"]}

    def find_outcome(found: ObjectVersion) -> Deletion | StoreError:
        if (error := errors.get((found.key, found.version_id))) is not None:
            return Deletion.MISSING if isinstance(error, GoneError) else error
        # An error without a version id may be about another version of the key, so any lock that it reports is ignored.
        if (error := errors.get((found.key, ""))) is not None:
            return replace(error, lock=None)
        if (entry := deleted.get((found.key, found.version_id))) is not None:
            is_marker = entry.get("DeleteMarker") == "true"
            return _classify_deletion(found, is_marker=is_marker, marker_id=entry.get("DeleteMarkerVersionId"))
        return UnlistedError("delete_objects: the response omits the object")

    return {each: find_outcome(each) for each in batch}


def _classify_deletion(found: ObjectVersion, *, is_marker: bool, marker_id: str | None) -> Deletion:
    """Tell from the response to a confirmed deletion whether it has only hidden the object.

    A deletion by version id adds no marker. A marker with the id `null` may have replaced the object.
    """
    is_hidden = is_marker and not found.version_id and marker_id not in (None, "", NULL_VERSION)
    return Deletion.HIDDEN if is_hidden else Deletion.REMOVED


def require_bucket_name_in_listing(operation: str, answer: Answer) -> None:
    """Raise `StoreError` unless the response names its bucket, as every real listing does.

    Three other responses also have no entries, and must not be mistaken for an empty listing: an empty body, a web
    page, and the list of all buckets. A store sends the list of buckets if it does not support bucket names in the host
    name.
    """
    if not answer.fields.get("Name") and not answer.fields.get("Bucket"):
        raise StoreError(f"{operation}: the response is not a bucket listing; correct endpoint_url or path_style")


def _find_next_markers(operation: str, page: Answer, arguments: Fields) -> Fields:
    """Return the arguments that ask for the next page. There are none after the last page."""
    if page.fields.get("IsTruncated") != "true":
        return {}
    markers = {name: page.fields[field] for name, field in _MARKERS.items() if page.fields.get(field)}
    if markers.items() <= arguments.items():
        raise StoreError(f"{operation}: the list is truncated and has no continuation marker")
    return markers


def _require_plain_next_key(page: Answer) -> None:
    """Raise `StoreError` if the listing would continue from a garbled key, and so skip other keys."""
    if last := _find_garbled_next_key(page):
        problem = (
            f"the store cannot continue its listing after the key {last!r}, because that key has a control character"
        )
        raise StoreError(f"{problem}; remove its versions with the store's own tools", of_target=True)


def _find_garbled_next_key(page: Answer) -> str:
    """Return the key at which the next page of a listing starts, if the store may have garbled that key, or else "".

    A store garbles a key by replacing a control character that XML cannot represent.
    """
    is_doubtful = page.fields.get("IsTruncated") == "true" and page.fields.get("EncodingType") != "url"
    last = page.fields.get("NextKeyMarker", "")
    return last if is_doubtful and REPLACEMENT_CHARACTER in last else ""


def check_keys_have_prefix(prefix: str, operation: str, found: list[Any]) -> list[Any]:
    """Return `found` unchanged, or raise `StoreError` if one of its keys lacks the prefix.

    A store or a cache may ignore the prefix of a listing request.
    """
    for each in found:
        if not each.key.startswith(prefix):
            raise StoreError(
                f"{operation}: asked for the prefix {prefix!r}, but the store listed {each.key!r}, which is outside "
                "it; nothing is removed there"
            )
    return found


def _parse_whole_seconds(moment: str) -> float:
    """Parse an ISO 8601 or HTTP date into a Unix time in whole seconds.

    Return NaN if the text is invalid, so that every comparison with the result is false.
    """
    try:
        parsed = parsedate_to_datetime(moment) if moment.endswith("GMT") else datetime.fromisoformat(moment)
        return parsed.timestamp() // 1
    except ValueError:
        return math.nan


def _parse_current_objects(page: Answer) -> list[ObjectVersion]:
    """Return the current objects in one page of a listing, skipping older versions and delete markers."""
    return [_parse_object(each) for each in (*page.entries["Contents"], *filter(_is_latest, page.entries["Version"]))]


def _select_current_in_seaweedfs(page: Sequence[ObjectVersion], begun_key: str | None) -> list[ObjectVersion]:
    """Return the current objects of a page of versions. An earlier page has had the newest version of `begun_key`.

    An object from before the bucket's versioning stays marked as the latest, even below newer versions and markers.
    """
    latest = [each for each in page if each.is_latest and each.key != begun_key]
    replaced = {each.key for each in latest if each.version_id != NULL_VERSION}
    return [
        each for each in latest if not (each.is_marker or (each.version_id == NULL_VERSION and each.key in replaced))
    ]


def _parse_all_versions(page: Answer) -> list[ObjectVersion]:
    versions = [_parse_version(each, is_marker=False) for each in page.entries["Version"]]
    versions += [_parse_version(each, is_marker=True) for each in page.entries["DeleteMarker"]]
    # Sorting keeps each key's versions together, so that truncating the list can split only the last key.
    return sorted(versions, key=lambda each: each.key)


def _parse_object(listed: Fields) -> ObjectVersion:
    return ObjectVersion(listed["Key"], listed["ETag"], int(listed["Size"]), listed["LastModified"])


def _parse_object_with_generation(listed: Fields) -> ObjectVersion:
    if not _GENERATION.fullmatch(listed.get("Generation", "")):
        problem = "the store lists objects without a generation, so a late delete could remove a newer object"
        raise UnfencedError(f"{problem}; choose another fence")
    return replace(_parse_object(listed), version_id=listed["Generation"])


def _parse_version(listed: Fields, *, is_marker: bool) -> ObjectVersion:
    if not listed.get("VersionId"):  # even an object written before versioning was enabled has an id, "null"
        raise UnfencedError(NO_VERSION_IDS)
    return ObjectVersion(
        listed["Key"],
        listed.get("ETag", ""),
        int(listed.get("Size", 0)),
        listed["LastModified"],
        listed["VersionId"],
        _is_latest(listed),
        is_marker,
    )


def _is_latest(listed: Fields) -> bool:
    return listed.get("IsLatest") == "true"
