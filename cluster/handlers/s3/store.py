"""What is asked of an S3 store, and what its answers mean: list, delete, abort.

Invariants:

- A list is whole, or says that more may follow. What is no list never passes for an empty one.
- A list can lack an object. MinIO lists nothing below `a/` while an object `a` exists, and SeaweedFS lists `a` after
  `a/b` and `a.b`. `of_key` and `below` add looks of another kind.
- Something counts as deleted or gone only if the store says so of exactly that key and version (I13).

Must not know: botocore, claims, which things may be removed. Runs on one event loop.
"""

import asyncio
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

from garbagetruck.cluster.handlers.s3.connection import Answer, Fields, StoreConnection
from garbagetruck.cluster.handlers.s3.errors import (
    NO_VERSION_IDS,
    GoneError,
    Lock,
    StoreError,
    UnfencedError,
    parse_date_s,
    refusal,
)
from garbagetruck.cluster.handlers.s3.options import Fence, Place

PAGE_MAX = 1_000
"""Entries in one page of a list: the most that AWS sends. Parsing a page blocks the loop."""
BUCKET_UPLOADS_MAX = 100_000
"""Unfinished uploads of a bucket that are searched where the store cannot list them by prefix."""
SHARED_WAIT_S = 2.0
"""How long attempts wait for a request that they share. Then each sends its own."""
SETTLED_S = 2.0
"""An object of this age cannot be written again within the same second, even by a server whose clock lags a little."""

NULL_VERSION = "null"
"""The id of what was written without versioning. The next such write has it, too. Every store takes it."""

UNSPELLED = "\N{REPLACEMENT CHARACTER}"
"""What a list that is not encoded has for a character that XML cannot hold. SeaweedFS encodes only lists of objects."""

_MINIO_HOST_ID = re.compile(r"[0-9a-f]{64}")
"""Tells MinIO behind a proxy that replaces the header `Server`."""
_GENERATION = re.compile(r"[1-9][0-9]*")
_NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"
_MARKERS = {
    "continuation-token": "NextContinuationToken",
    "key-marker": "NextKeyMarker",
    "upload-id-marker": "NextUploadIdMarker",
    "version-id-marker": "NextVersionIdMarker",
}
"""The arguments that ask for a list's next page, and the fields of a page that give them."""


@dataclass(frozen=True, slots=True)
class ObjectVersion:
    """An object, or one of its versions."""

    key: str
    etag: str
    size: int
    modified: str
    version_id: str = ""
    """Or Google's generation; empty where neither is looked at."""
    is_latest: bool = True
    is_marker: bool = False
    """Whether it is a delete marker."""


@dataclass(frozen=True, slots=True, order=True)
class Upload:
    """A multipart upload that is neither completed nor aborted."""

    key: str
    upload_id: str


class UnlistedError(StoreError):
    """The answer to a batch says nothing of this object."""


@dataclass(slots=True)
class _VersioningRequest:
    """A request for a bucket's versioning that is under way."""

    status: str | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Store:
    """One store, with the fence that its deletions are bound to."""

    def __init__(self, connection: StoreConnection, fence: Fence) -> None:
        self._connection = connection
        self._fence = fence
        self.wait_for_turn = connection.wait_for_turn
        self._lists_by_prefix: set[str] = set()
        """Buckets that were seen to list unfinished uploads by the beginning of their keys."""
        self._is_seaweedfs = self.is_minio = self._is_google = self._is_amazon = False
        """As the latest list has shown."""
        self._clock_ahead_s = math.nan
        """The store's clock is at least this far ahead of `time.monotonic`."""
        self._frees: dict[str, bool | None] = {}
        """By bucket, as its answers to deletions have shown."""
        self._versioning_requests: dict[str, _VersioningRequest] = {}

    # -- looking ------------------------------------------------------------------------------------------------

    async def objects(self, bucket: str, prefix: str, limit: int, **start: str) -> tuple[list[ObjectVersion], bool]:
        """List objects with this prefix in key order. Also return whether there may be more than `limit`."""

        def read(page: Answer) -> list[ObjectVersion]:
            return list(map(_generation if self._fence == "gcs" else _object, page.entries["Contents"]))

        return await self._listed("list_objects_v2", read, limit, bucket, prefix=prefix, **start)

    async def objects_below(self, bucket: str, prefix: str, limit: int) -> tuple[list[ObjectVersion], bool]:
        """As `objects`, also on SeaweedFS 4.18: it counts deletion markers towards a page, and ends at a short one."""
        found, more = await self.objects(bucket, prefix, limit)
        if more or not self._is_seaweedfs or not await self._may_have_markers(bucket):
            return found, more
        return await self._listed("list_object_versions", _current_objects, limit, bucket, prefix=prefix)

    async def _may_have_markers(self, bucket: str) -> bool:
        try:
            return bool(await self._versioning(bucket))
        except StoreError as error:
            if error.denied:  # only the fence by version needs this right
                return False
            raise

    async def versions(self, bucket: str, prefix: str, limit: int, **start: str) -> tuple[list[ObjectVersion], bool]:
        """All versions of such objects, deletion markers included, and whether there may be more than `limit`."""
        return await self._listed("list_object_versions", _all_versions, limit, bucket, prefix=prefix, **start)

    async def page(self, bucket: str, prefix: str, first: str, size: int) -> tuple[list[ObjectVersion], bool]:
        """A page of objects or versions in key order, from shortly before the key `first`, and whether more follow."""
        listing, marker = (self.versions, "key-marker") if self._fence == "version" else (self.objects, "start-after")
        before = f"{first[:-1]}{chr(ord(first[-1]) - 1)}~" if "0" < first[-1] <= "z" else first[:-1]
        found, more = await listing(bucket, prefix, min(size, PAGE_MAX), **{marker: before} if before > prefix else {})
        return sorted(found, key=lambda each: each.key), more

    def page_shows(self, place: Place, prefix: str, found: Sequence[ObjectVersion], *, is_cut: bool) -> bool:
        """Whether a page of `prefix` that reaches past a place has all that the place's own list would have."""
        if self._is_seaweedfs:  # it does not list in key order
            return bool(found) and not place.is_prefix and not (is_cut and self._fence == "version")
        return bool(found) or not self.is_minio or prefix.startswith(place.parent)  # or an object above may hide it

    async def of_key(self, bucket: str, key: str, limit: int, *, confirm: bool) -> tuple[list[ObjectVersion], bool]:
        """The object of this key, or with the fence by version up to `limit` versions, and whether there may be more.

        With `confirm`, a list that lacks the key is followed by a look of another kind.
        """
        by_version = self._fence == "version"
        listed, more = await (self.versions(bucket, key, limit) if by_version else self.objects(bucket, key, 1))
        found = [replace(each, key=key) for each in listed if each.key == key or self._is_folder_of(each, key)]
        more = by_version and more and (self._is_seaweedfs or len(found) == len(listed))  # longer keys come later
        if self._is_seaweedfs and (more or (confirm and not found and not by_version)):
            searched = await self._search(bucket, key)
            found = searched[:limit]
            more = len(searched) > limit
        if found or not confirm:
            return found, more
        unlisted = await self._look_up(bucket, key)
        return ([], False) if unlisted is None else ([unlisted], by_version)  # it may have older versions

    async def below(self, bucket: str, prefix: str, limit: int, *, confirm: bool) -> tuple[list[ObjectVersion], bool]:
        """As `of_key`, for a prefix. Raises `StoreError` if it finds nothing, and objects may be left all the same."""
        listed, more = await (self.versions if self._fence == "version" else self.objects_below)(bucket, prefix, limit)
        key = prefix[:-1]
        if found := [each for each in listed if not self._is_folder_of(each, key)]:
            return found, more
        if self._is_seaweedfs:
            for each in (await self.objects(bucket, prefix, limit))[0]:
                if each.key != prefix and self._is_folder_of(each, left := each.key[:-1]):
                    problem = f"the object {left!r} is left: it has become a folder, and has no version to delete"
                    raise StoreError(f"{problem}; remove it with `weed shell`", of_target=True)
        if self.is_minio and confirm and await self._hides_below(bucket, key):
            problem = f"the store lists nothing below {prefix!r} while {key!r} is an object, or has versions"
            raise StoreError(f"{problem}, so objects may be left there; delete or move it", of_target=True)
        return [], more

    def _is_folder_of(self, listed: ObjectVersion, key: str) -> bool:
        """When `a/b` is written, SeaweedFS makes a folder of an unversioned object `a`, and then lists it as `a/`."""
        return self._is_seaweedfs and listed.key == f"{key}/" and listed.size > 0

    async def _search(self, bucket: str, key: str) -> list[ObjectVersion]:
        """Read past all that SeaweedFS may list before the key."""
        by_version = self._fence == "version"
        found = []
        operation = "list_object_versions" if by_version or await self._may_have_markers(bucket) else "list_objects_v2"
        listing = self._pages(operation, bucket, {"prefix": key, "delimiter": "/", "max-keys": str(PAGE_MAX)})
        async with aclosing(listing) as pages:
            async for page in pages:
                listed = _all_versions(page) if by_version else _current_objects(page)
                found += [each for each in listed if each.key == key]
                if any(each.key > f"{key}/" for each in listed):
                    break
        return found

    async def _look_up(self, bucket: str, key: str) -> ObjectVersion | None:
        """The object of exactly this key. With the fence by version, its latest version, which may be a marker."""
        try:
            return await self._head(bucket, key)
        except StoreError as error:
            if error.put_off:
                raise
            return await self._look_up_by_list(bucket, key) if self.is_minio else None

    async def _head(self, bucket: str, key: str) -> ObjectVersion | None:
        await self.wait_for_turn()
        answer = await self._connection.request("head_object", bucket, key)
        headers = answer.headers
        is_there = answer.status == HTTPStatus.OK
        if not is_there and answer.status != HTTPStatus.NOT_FOUND:
            raise refusal("head_object", answer.fields, answer.status, headers)
        version_id = {
            "version": headers.get("x-amz-version-id", NULL_VERSION),
            "gcs": headers.get("x-goog-generation", ""),
        }.get(self._fence, "")
        if answer.is_of_marker and self._fence == "version":
            return ObjectVersion(key, "", 0, "", version_id, is_marker=True)
        size = int(headers.get("content-length", 0))
        if not (is_there and "etag" in headers and (size or self.is_minio)):  # a folder may show as an empty object
            return None
        return ObjectVersion(key, headers["etag"], size, headers.get("last-modified", ""), version_id)

    def head_can_tell(self, listed: ObjectVersion, listed_s: float) -> bool:
        """Whether `is_unchanged` notices every write after `listed_s`, though a header has only whole seconds."""
        is_settled = _seconds(listed.modified) + SETTLED_S <= listed_s + self._clock_ahead_s
        return is_settled or listed.version_id not in ("", NULL_VERSION)

    async def is_unchanged(self, bucket: str, listed: ObjectVersion) -> bool:
        """Whether a `HEAD` finds what was listed."""
        if (now := await self._head(bucket, listed.key)) is None:
            return False
        return _seconds(now.modified) == _seconds(listed.modified) and replace(now, modified=listed.modified) == listed

    async def _look_up_by_list(self, bucket: str, key: str) -> ObjectVersion | None:
        """Where `HEAD` is denied or fails. MinIO answers a list of one entry by reading that key."""
        page = await self._connection.request("list_objects_v2", bucket, "", {"prefix": key, "max-keys": "1"})
        found = next((each for each in _current_objects(page) if each.key == key), None)
        if found is not None and self._fence == "version":
            problem = f"{key!r} exists, but the store does not list its versions"
            raise StoreError(f"{problem}; allow s3:GetObject, or delete it yourself", of_target=True)
        return found

    async def _hides_below(self, bucket: str, key: str) -> bool:
        """Whether an object or a marker of this key keeps MinIO from listing what is below it."""
        listed, _ = await self.versions(bucket, key, 1)
        if any(each.key == key for each in listed):
            return True
        return await self._look_up(bucket, key) is not None  # it may itself be below an object

    async def uploads(self, bucket: str, prefix: str, limit: int) -> tuple[list[Upload], bool]:
        """List unfinished uploads with this prefix. Also return whether there may be more than `limit`."""

        def read(page: Answer) -> list[Upload]:
            return [Upload(each["Key"], each["UploadId"]) for each in page.entries["Upload"]]

        listed = partial(self._listed, "list_multipart_uploads", read, limit, bucket, prefix=prefix)
        found, more = await listed()
        if self.is_minio and any(UNSPELLED in each.key for each in found):
            return await listed(**{"encoding-type": "url"})  # SeaweedFS would only claim to have encoded it
        return found, more

    async def uploads_below(self, bucket: str, prefix: str, limit: int) -> tuple[list[Upload], bool]:
        """As `uploads`, also where the store lists only those of one exact key or of the whole bucket, as MinIO."""
        if not await self._hides_uploads(bucket):
            return await self.uploads(bucket, prefix, limit)
        everywhere, more = await self.uploads(bucket, "", BUCKET_UPLOADS_MAX)
        if more:
            problem = f"{bucket} has over {BUCKET_UPLOADS_MAX} unfinished uploads, and cannot list them by prefix"
            raise StoreError(f"{problem}; abort them, or set uploads = false")
        below = sorted(each for each in everywhere if each.key.startswith(prefix))
        return below[:limit], len(below) > limit

    def lists_uploads_by_prefix(self, bucket: str) -> bool:
        """Whether that is known. MinIO's only wider list has just what the answering server began since its start."""
        return self._is_amazon or self._fence == "gcs" or self._is_seaweedfs or bucket in self._lists_by_prefix

    async def _hides_uploads(self, bucket: str) -> bool:
        """Whether the bucket has an upload that a list by prefix may miss."""
        if self.lists_uploads_by_prefix(bucket):
            return False
        try:
            sample, _ = await self.uploads(bucket, "", 1)
            prefix = sample[0].key[:-1] if sample else ""
            found, _ = await self.uploads(bucket, prefix, 1) if prefix else ([], False)
        except StoreError as error:
            if error.denied:  # the account may list its own prefixes only
                return False
            raise
        if any(each.key != prefix for each in found):
            self._lists_by_prefix.add(bucket)
            return False
        return bool(sample)

    async def has_upload(self, bucket: str, upload: Upload) -> bool:
        """Whether this upload is unfinished."""
        asked = {"uploadId": upload.upload_id, "max-parts": "1"}
        try:
            answer = await self._connection.request("list_parts", bucket, upload.key, asked)
        except GoneError:
            return False
        _check_named("list_parts", answer)
        return True

    async def has_versions(self, bucket: str) -> bool:
        """Whether everything that is written now gets a version id of its own."""
        return await self._versioning(bucket) == "Enabled"

    async def _versioning(self, bucket: str) -> str:
        """Share a request that is under way. Attempts then go on in the same turn, and can share a batch, too."""
        if (shared := self._versioning_requests.get(bucket)) is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(SHARED_WAIT_S):
                    await shared.ended.wait()
            return await self._ask_versioning(bucket) if shared.status is None else shared.status
        shared = self._versioning_requests[bucket] = _VersioningRequest()
        try:
            shared.status = await self._ask_versioning(bucket)
        finally:
            del self._versioning_requests[bucket]
            shared.ended.set()
        return shared.status

    async def _ask_versioning(self, bucket: str) -> str:
        answer = await self._connection.request("get_bucket_versioning", bucket)
        return answer.fields.get("Status", "")

    async def _listed(
        self, operation: str, read: Callable[[Answer], list[Any]], limit: int, bucket: str, **arguments: str
    ) -> tuple[list[Any], bool]:
        found: list[Any] = []
        page_size = "max-uploads" if operation == "list_multipart_uploads" else "max-keys"
        arguments[page_size] = str(min(limit + 1, PAGE_MAX))
        async with aclosing(self._pages(operation, bucket, arguments)) as pages:
            async for page in pages:
                self._recognize(page.headers)
                found += _below(arguments["prefix"], operation, read(page))
                if len(found) > limit or (len(found) == limit and page.fields.get("IsTruncated") == "true"):
                    return found[:limit], True
                if last := _unspelled_end(page):  # the next page would begin too late, and leave keys out
                    if found:
                        return found, True
                    problem = f"{operation}: the store cannot list what follows {last!r}, which has a control character"
                    raise StoreError(f"{problem}; remove its versions with the store's own tools", of_target=True)
        return found, False

    async def _pages(self, operation: str, bucket: str, arguments: Fields) -> AsyncGenerator[Answer, None]:
        """Each page of a list. Raises `StoreError` if it breaks off: the remaining objects would seem gone."""
        await self.wait_for_turn()
        while True:
            page = await self._connection.request(operation, bucket, "", arguments)
            if operation == "list_object_versions" and page.fields.keys() & {"Contents", "GenerationMarker"}:
                raise UnfencedError(NO_VERSION_IDS)  # a list of objects or generations, which has no versions
            _check_named(operation, page)
            yield page
            if page.fields.get("IsTruncated") != "true":
                return
            markers = {name: page.fields[field] for name, field in _MARKERS.items() if page.fields.get(field)}
            if markers.items() <= arguments.items():
                raise StoreError(f"{operation}: the list is truncated and has no continuation marker")
            arguments = {name: each for name, each in arguments.items() if name not in _MARKERS} | markers

    def _recognize(self, headers: Mapping[str, str]) -> None:
        self._clock_ahead_s = _seconds(headers.get("date", "")) - time.monotonic()
        server = headers.get("server", "")
        self._is_seaweedfs = server.startswith("SeaweedFS")
        self._is_google, self._is_amazon = server == "UploadServer", server == "AmazonS3"
        self.is_minio = server.startswith("MinIO") or bool(_MINIO_HOST_ID.fullmatch(headers.get("x-amz-id-2", "")))

    # -- locks --------------------------------------------------------------------------------------------------

    def now_s(self) -> float:
        """The store's time in seconds since 1970, or a little less. It decides when a retention ends."""
        if math.isnan(self._clock_ahead_s):
            return time.time()
        return time.monotonic() + self._clock_ahead_s

    async def lock_of(self, bucket: str, found: ObjectVersion) -> Lock | None:
        """The lock that prevents this deletion. None if there is none, or it cannot be read."""
        if self._fence != "version" or found.is_marker:  # Object Lock does not apply to delete markers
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
        await self.wait_for_turn()
        try:
            answer = await self._connection.request(operation, bucket, found.key, {"versionId": found.version_id})
        except StoreError:  # also the answer if there is no such lock, with another code at each store
            return {}
        return answer.fields

    # -- removing -----------------------------------------------------------------------------------------------

    def frees(self, bucket: str) -> bool | None:
        """Whether a deletion frees an object's bytes, or leaves them behind a marker. None: not known."""
        if self._fence == "gcs" or self._is_google:  # no answer tells of a soft deletion
            return None
        return True if self._fence == "version" else self._frees.get(bucket)

    def _note_deleted(self, bucket: str, *, is_marker: bool, version_id: str | None) -> None:
        if is_marker:  # while versioning is suspended, the marker `null` may or may not replace a version
            self._frees[bucket] = None if version_id in (None, NULL_VERSION) else False
        else:
            self._frees.setdefault(bucket, True)

    async def delete(self, bucket: str, found: ObjectVersion) -> bool:
        """Delete what was found, bound to the fence. False if the store says that it was gone. Raises `StoreError`."""
        assert found.version_id or self._fence in ("etag", "none"), "it was listed with its version or generation"
        condition = {
            "version": {"versionId": found.version_id},
            "gcs": {"x-goog-if-generation-match": found.version_id},
            "etag": {"If-Match": found.etag},
            "none": {},
        }[self._fence]
        if (answer := await self.deletion("delete_object", bucket, found.key, condition)) is not None:
            self._note_deleted(bucket, is_marker=answer.is_of_marker, version_id=answer.headers.get("x-amz-version-id"))
        return answer is not None

    async def abort(self, bucket: str, upload: Upload) -> bool:
        """End exactly this upload, and free its parts. False when it has ended already."""
        return bool(await self.deletion("abort_multipart_upload", bucket, upload.key, {"uploadId": upload.upload_id}))

    async def deletion(self, operation: str, bucket: str, key: str, condition: Fields) -> Answer | None:
        """Send a request that removes one thing. Return the store's answer, or None when nothing was there."""
        try:
            answer = await self._connection.request(operation, bucket, key, condition)
        except GoneError:
            return None
        if answer.status != HTTPStatus.NO_CONTENT:  # a proxy that blocks deletions may answer 200 with a web page
            raise StoreError(f"{operation}: {answer.status} is not the expected status, so the object may still exist")
        return answer

    async def delete_batch(self, bucket: str, batch: Sequence[ObjectVersion]) -> dict[ObjectVersion, bool | StoreError]:
        """As `delete` for each, in one request. Only for a store that was seen to heed the fence there.

        Raises `StoreError` if the request fails as a whole.
        """
        assert self._fence != "gcs", "a batch cannot name generations"
        answer = await self.batch_deletion(bucket, [{"Key": each.key} | self._batch_condition(each) for each in batch])
        for each in answer.entries["Deleted"]:
            version_id = each.get("DeleteMarkerVersionId")
            self._note_deleted(bucket, is_marker=each.get("DeleteMarker") == "true", version_id=version_id)
        return _outcomes(batch, answer, by_version=self._fence == "version")

    async def batch_deletion(self, bucket: str, objects: Sequence[Fields]) -> Answer:
        """Send one request that removes these objects, each of which has a key and may have a condition."""
        named = ("".join(f"<{name}>{escape(text)}</{name}>" for name, text in each.items()) for each in objects)
        document = f'<Delete xmlns="{_NAMESPACE}">{"".join(f"<Object>{each}</Object>" for each in named)}</Delete>'
        return await self._connection.request("delete_objects", bucket, body=document.encode())

    def _batch_condition(self, found: ObjectVersion) -> dict[str, str]:
        if self._fence == "version":
            return {"VersionId": found.version_id}
        return {"ETag": found.etag} if self._fence == "etag" else {}


def _outcomes(
    batch: Sequence[ObjectVersion], answer: Answer, *, by_version: bool
) -> dict[ObjectVersion, bool | StoreError]:
    """Read the answer to a batch, whose entries come in any order. An error counts before a deletion."""

    def name(entry: Fields) -> tuple[str, str]:
        # For a deletion marker that was deleted, SeaweedFS gives only the second field.
        version_id = entry.get("VersionId") or entry.get("DeleteMarkerVersionId", "")
        return entry.get("Key", ""), version_id if by_version else ""

    deleted = {name(each) for each in answer.entries["Deleted"]}
    errors = {name(each): refusal("delete_objects", each) for each in answer.entries["Error"]}

    def outcome(found: ObjectVersion) -> bool | StoreError:
        if (error := errors.get((found.key, found.version_id))) is not None:
            return False if isinstance(error, GoneError) else error
        if (error := errors.get((found.key, ""))) is not None:  # it does not say which version it means
            return replace(error, lock=None)
        return (found.key, found.version_id) in deleted or UnlistedError("delete_objects: the answer omits the object")

    return {each: outcome(each) for each in batch}


def _check_named(operation: str, answer: Answer) -> None:
    """Raise `StoreError` unless the answer names its bucket, as every real list does.

    Three other things have no entries either: an empty body, a web page, and the list of all buckets, which a store
    sends if it does not support bucket names in the host. None of them proves that nothing is there.
    """
    if not answer.fields.get("Name") and not answer.fields.get("Bucket"):
        raise StoreError(f"{operation}: the answer is not a bucket listing; correct endpoint_url or path_style")


def _unspelled_end(page: Answer) -> str:
    """The key from which the next page would go on, if the store may have spelled it wrongly."""
    is_doubtful = page.fields.get("IsTruncated") == "true" and page.fields.get("EncodingType") != "url"
    return last if is_doubtful and UNSPELLED in (last := page.fields.get("NextKeyMarker", "")) else ""


def _below(prefix: str, operation: str, found: list[Any]) -> list[Any]:
    """Return `found` if every key has the prefix. Raises `StoreError`: a store or a cache may ignore the prefix."""
    for each in found:
        if not each.key.startswith(prefix):
            raise StoreError(
                f"{operation}: asked for {prefix!r}, and the store listed {each.key!r}; nothing is removed there"
            )
    return found


def _seconds(moment: str) -> float:
    """The whole seconds of a time in a list or in a header. NaN, which equals nothing, if it cannot be read."""
    try:
        return (parsedate_to_datetime if moment.endswith("GMT") else datetime.fromisoformat)(moment).timestamp() // 1
    except ValueError:
        return math.nan


def _current_objects(page: Answer) -> list[ObjectVersion]:
    """Of a list of objects, or of versions."""
    return [_object(each) for each in (*page.entries["Contents"], *filter(_is_latest, page.entries["Version"]))]


def _all_versions(page: Answer) -> list[ObjectVersion]:
    versions = [_version(each, is_marker=False) for each in page.entries["Version"]]
    versions += [_version(each, is_marker=True) for each in page.entries["DeleteMarker"]]
    return sorted(versions, key=lambda each: each.key)  # so that a bound cuts no key but the last


def _object(listed: Fields) -> ObjectVersion:
    return ObjectVersion(listed["Key"], listed["ETag"], int(listed["Size"]), listed["LastModified"])


def _generation(listed: Fields) -> ObjectVersion:
    if not _GENERATION.fullmatch(listed.get("Generation", "")):
        raise UnfencedError("the store lists objects without a generation, so nothing fences: choose another fence")
    return replace(_object(listed), version_id=listed["Generation"])


def _version(listed: Fields, *, is_marker: bool) -> ObjectVersion:
    if not listed.get("VersionId"):  # what was written before versioning has the id "null"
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
