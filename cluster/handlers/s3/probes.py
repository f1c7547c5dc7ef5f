"""Tests whether a store heeds the condition of a deletion. Many accept one, ignore it, and delete.

Invariant: a probe touches only keys that no client can name.

Must not know: botocore, claims.
"""

import contextlib
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import replace

from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.s3.connection import Answer, Fields, StoreConnection
from garbagetruck.cluster.handlers.s3.errors import ChangedError, GoneError, StoreError, refusal
from garbagetruck.cluster.handlers.s3.options import S3Options
from garbagetruck.cluster.handlers.s3.store import NULL_VERSION, Store

_NO_ETAG = f'"{"0" * 32}"'
"""Well-formed, and that of no object."""
_ONLY_CONDITIONAL = "if the bucket's policy enforces conditional deletes, set probe_object = true"

_Delete = Callable[[str, str, str], Awaitable[bool]]
"""Deletes a bucket's key if it has this ETag ("": any), and returns whether the store agrees. Raises `StoreError`."""


class Probes:
    """The probes of one store. Each works below a prefix of a bucket, and raises `StoreError` if it cannot tell."""

    def __init__(self, connection: StoreConnection, store: Store, options: S3Options) -> None:
        self._connection = connection
        self._store = store
        self._options = options

    async def heeds_conditions(self, bucket: str, prefix: str) -> bool:
        """Whether the store is seen to refuse a deletion because of its `If-Match`."""
        return await self._heeds_etags(self._delete_alone, bucket, _probe_key(prefix))

    async def fences_batches(self, bucket: str, prefix: str) -> bool:
        """Whether the store is seen to heed the fence in `DeleteObjects`, which it may parse with other code."""
        match self._options.fence:
            case "version":
                return await self._heeds_version_ids(bucket, _probe_key(prefix))
            case "etag":
                return await self._heeds_etags(self._delete_in_batch, bucket, _probe_key(prefix))
            case "gcs":
                return False
            case "none":
                return True

    async def _heeds_version_ids(self, bucket: str, key: str) -> bool:
        """A store that ignores the id does not name it in its answer, or adds a deletion marker."""
        try:
            deleted = await self._batch_of_one(bucket, Key=key, VersionId=NULL_VERSION)
        except GoneError as error:
            return "NoSuchVersion" in error.error
        if deleted.get("DeleteMarker") == "true":
            await self._remove_marker(bucket, key, deleted.get("DeleteMarkerVersionId"))
            return False
        return bool(deleted.get("VersionId") == NULL_VERSION)

    async def _heeds_etags(self, delete: _Delete, bucket: str, key: str) -> bool:
        """Try a missing key first.

        For one SeaweedFS answers 412, and AWS 404 where it answers 204 without the condition. Google always answers
        404, Ceph and MinIO always 204, and a bucket's policy may deny every deletion without a condition. There only an
        object that exists can tell.
        """
        try:
            if not await delete(bucket, key, _NO_ETAG) and await self._deletes_plainly(delete, bucket, key):
                return True
        except ChangedError:
            return True
        return self._options.probe_object and await self._spares_object(delete, bucket, f"{key}-{secrets.token_hex(8)}")

    async def _deletes_plainly(self, delete: _Delete, bucket: str, key: str) -> bool:
        """Whether the store agrees to a deletion without a condition."""
        try:
            return await delete(bucket, key, "")
        except StoreError as error:
            if not (error.denied and error.of_target):
                raise
            if not self._options.probe_object:
                raise replace(error, error=f"{error}; {_ONLY_CONDITIONAL}") from None
            return False

    async def _spares_object(self, delete: _Delete, bucket: str, key: str) -> bool:
        """Write an empty object, see whether a deletion with the wrong ETag is refused, and remove the object."""
        written = await self._connection.request("put_object", bucket, key)
        try:
            await delete(bucket, key, _NO_ETAG)
        except ChangedError:
            return True
        finally:
            await self._remove_object(bucket, key, written)
        return False

    async def _remove_object(self, bucket: str, key: str, written: Answer) -> None:
        """By its version, else as a cleanup would. The probe's answer holds even if the empty object has to stay."""
        for argument, header in (("versionId", "x-amz-version-id"), ("If-Match", "ETag")):
            if value := written.headers.get(header):
                with contextlib.suppress(StoreError):
                    await self._store.deletion("delete_object", bucket, key, {argument: value})
                    return

    async def _delete_alone(self, bucket: str, key: str, etag: str) -> bool:
        answer = await self._store.deletion("delete_object", bucket, key, {"If-Match": etag} if etag else {})
        if answer is not None and answer.is_of_marker:
            await self._remove_marker(bucket, key, answer.headers.get("x-amz-version-id"))
        return answer is not None

    async def _delete_in_batch(self, bucket: str, key: str, etag: str) -> bool:
        condition = {"ETag": etag} if etag else {}
        try:
            deleted = await self._batch_of_one(bucket, Key=key, **condition)
        except GoneError:
            return False
        await self._remove_marker(bucket, key, deleted.get("DeleteMarkerVersionId"))
        return True

    async def _batch_of_one(self, bucket: str, **named: str) -> Fields:
        """Return the entry that calls the object deleted. Raises the object's own error, or a plain `StoreError`."""
        try:
            answer = await self._store.batch_deletion(bucket, [named])
        except (ChangedError, GoneError) as error:  # of the whole request, so it shows nothing about a condition
            raise StoreError(str(error)) from None
        match answer.entries["Error"], answer.entries["Deleted"]:
            case [refused], [] if refused.get("Key") == named["Key"]:
                raise refusal("delete_objects", refused)
            case [], [deleted] if deleted.get("Key") == named["Key"]:
                return deleted
        raise StoreError("delete_objects: the answer is not about the object that was named")

    async def _remove_marker(self, bucket: str, key: str, version_id: str | None) -> None:
        if version_id:
            with contextlib.suppress(StoreError):  # the fence by ETag needs no right to delete versions
                await self._store.deletion("delete_object", bucket, key, {"versionId": version_id})


def _probe_key(prefix: str) -> str:
    return f"{prefix}{RESERVED_PREFIX}probe"
