"""Tests whether an S3 store enforces the conditions of deletions. Many stores accept a condition, but ignore it.

Invariant: a probe touches only reserved keys, which no client can name.

This module does not deal with botocore, or with the cluster's claims on cleanups.
"""

import contextlib
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import replace

from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.s3.connection import Answer, Fields, StoreConnection
from garbagetruck.cluster.handlers.s3.errors import ChangedError, GoneError, StoreError, parse_error_response
from garbagetruck.cluster.handlers.s3.options import S3Options
from garbagetruck.cluster.handlers.s3.store import NULL_VERSION, Store

NO_ETAG = f'"{"0" * 32}"'
"""A well-formed ETag that matches no object."""
_ONLY_CONDITIONAL = "if the bucket's policy enforces conditional deletes, set probe_object = true"

_Delete = Callable[[str, str, str], Awaitable[bool]]
"""A function `(bucket, key, etag)` that deletes the key if it has that ETag, or unconditionally if `etag` is empty.

It returns True if the store confirms the deletion, and False if the key is missing. Other failures raise `StoreError`.
"""


class Probes:
    """Sends test deletions (probes) to one S3 store, to find out whether it enforces their conditions.

    Each probe uses a reserved key under the given prefix. A probe raises `StoreError` if it cannot reach a conclusion
    because a request failed.
    """

    def __init__(self, connection: StoreConnection, store: Store, options: S3Options) -> None:
        self._connection = connection
        self._store = store
        self._options = options

    async def enforces_if_match(self, bucket: str, prefix: str) -> bool:
        """Return True if a test shows that the store rejects a single deletion whose `If-Match` condition fails."""
        return await self._enforces_etags(self._delete_single_object, bucket, make_probe_key(prefix))

    async def enforces_fence_in_batches(self, bucket: str, prefix: str) -> bool:
        """Return True if a test shows that the store enforces version ids or ETags in `DeleteObjects` requests.

        Batch requests need a separate test, because a store may handle them with different code than single deletions.
        No test is run for `fence = "none"`, which has no condition, or for `fence = "gcs"`, whose condition cannot be
        sent in a batch request.
        """
        match self._options.fence:
            case "version":
                return await self._enforces_version_ids(bucket, make_probe_key(prefix))
            case "etag":
                return await self._enforces_etags(self._delete_in_batch, bucket, make_probe_key(prefix))
            case "gcs":
                return False
            case "none":
                return True

    async def _enforces_version_ids(self, bucket: str, key: str) -> bool:
        """Return True if the store respects the version id in a batch deletion.

        A store that ignores the id omits it from the response, or creates a delete marker.
        """
        try:
            deleted = await self._send_batch_of_one(bucket, Key=key, VersionId=NULL_VERSION)
        except GoneError as error:
            return "NoSuchVersion" in error.error
        if deleted.get("DeleteMarker") == "true":
            await self._remove_delete_marker(bucket, key, deleted.get("DeleteMarkerVersionId"))
            return False
        return bool(deleted.get("VersionId") == NULL_VERSION)

    async def _enforces_etags(self, delete: _Delete, bucket: str, key: str) -> bool:
        """Return True if a test shows that the store checks the ETag of a conditional deletion.

        The first test deletes a missing key with an ETag condition. Two kinds of response show that the condition was
        checked: SeaweedFS responds with 412, and AWS responds with 404 where an unconditional deletion gets 204.

        That test is inconclusive for Google (always 404), for Ceph and MinIO (always 204), and where a bucket policy
        denies unconditional deletions. In those cases a second test with a real object is needed. The object is written
        only if `probe_object` is set.
        """
        try:
            is_reported_missing = not await delete(bucket, key, NO_ETAG)
            if is_reported_missing and await self._accepts_unconditional_delete(delete, bucket, key):
                return True
        except ChangedError:
            return True
        if not self._options.probe_object:
            return False
        return await self._rejects_wrong_etag(delete, bucket, f"{key}-{secrets.token_hex(8)}")

    async def _accepts_unconditional_delete(self, delete: _Delete, bucket: str, key: str) -> bool:
        """Return True if the store confirms an unconditional deletion of the key."""
        try:
            return await delete(bucket, key, "")
        except StoreError as error:
            if not (error.denied and error.of_target):
                raise
            if not self._options.probe_object:
                raise replace(error, error=f"{error.error}; {_ONLY_CONDITIONAL}") from None
            return False

    async def _rejects_wrong_etag(self, delete: _Delete, bucket: str, key: str) -> bool:
        """Return True if the store refuses to delete a temporary test object when given the wrong ETag."""
        written = await self._connection.request("put_object", bucket, key)
        try:
            await delete(bucket, key, NO_ETAG)
        except ChangedError:
            return True
        finally:
            await self._remove_probe_object(bucket, key, written)
        return False

    async def _remove_probe_object(self, bucket: str, key: str, written: Answer) -> None:
        """Delete the probe's empty object by its version id, or else by its ETag.

        Failures are ignored, because the probe's result is valid even if the object remains.
        """
        for argument, header in (("versionId", "x-amz-version-id"), ("If-Match", "ETag")):
            if value := written.headers.get(header):
                with contextlib.suppress(StoreError):
                    await self._store.send_delete_request("delete_object", bucket, key, {argument: value})
                    return

    async def _delete_single_object(self, bucket: str, key: str, etag: str) -> bool:
        return await self.delete_reserved_key(bucket, key, {"If-Match": etag} if etag else {})

    async def delete_reserved_key(self, bucket: str, key: str, condition: Fields) -> bool:
        """Delete a probe's key, and any delete marker that this makes. Return False if it is reported as missing."""
        answer = await self._store.send_delete_request("delete_object", bucket, key, condition)
        if answer is not None and answer.is_delete_marker:
            await self._remove_delete_marker(bucket, key, answer.headers.get("x-amz-version-id"))
        return answer is not None

    async def _delete_in_batch(self, bucket: str, key: str, etag: str) -> bool:
        condition = {"ETag": etag} if etag else {}
        try:
            deleted = await self._send_batch_of_one(bucket, Key=key, **condition)
        except GoneError:
            return False
        await self._remove_delete_marker(bucket, key, deleted.get("DeleteMarkerVersionId"))
        return True

    async def _send_batch_of_one(self, bucket: str, **named: str) -> Fields:
        """Send a `DeleteObjects` request for one object, and return the object's `Deleted` entry from the response.

        Raise the error that the response reports for the object, or a plain `StoreError` if the whole request fails.
        """
        try:
            answer = await self._store.send_batch_delete_request(bucket, [named])
        except (ChangedError, GoneError) as error:
            # This error is for the whole request, so it does not show whether the object's condition was checked.
            raise StoreError(str(error)) from None
        match answer.entries["Error"], answer.entries["Deleted"]:
            case [refused], [] if refused.get("Key") == named["Key"]:
                raise parse_error_response("delete_objects", refused)
            case [], [deleted] if deleted.get("Key") == named["Key"]:
                return deleted
        raise StoreError("delete_objects: the store's response does not match the object in the request")

    async def _remove_delete_marker(self, bucket: str, key: str, version_id: str | None) -> None:
        """Try to remove the delete marker that a probe has created, if there is one."""
        if version_id:
            with contextlib.suppress(StoreError):  # with `fence = "etag"`, the account may lack this permission
                await self._store.send_delete_request("delete_object", bucket, key, {"versionId": version_id})


def make_probe_key(prefix: str) -> str:
    """Return the reserved key below a prefix, which no client can name."""
    return f"{prefix}{RESERVED_PREFIX}probe"
