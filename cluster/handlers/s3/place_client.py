"""The requests of a survey to an S3 bucket (see `handlers/bucket_store.py`)."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import override
from urllib.parse import parse_qsl, urlencode

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.object_stores import S3
from garbagetruck.cluster.handlers.bucket_store import RETRIES_MAX, BucketStore
from garbagetruck.cluster.handlers.examining import Findings
from garbagetruck.cluster.handlers.s3.connection import Answer, Fields, StoreConnection
from garbagetruck.cluster.handlers.s3.environment import Bundle
from garbagetruck.cluster.handlers.s3.errors import GoneError, StoreError
from garbagetruck.cluster.handlers.s3.generations import GenerationStore
from garbagetruck.cluster.handlers.s3.options import S3Options
from garbagetruck.cluster.handlers.s3.probes import Probes
from garbagetruck.cluster.handlers.s3.rights_check import RightsCheck
from garbagetruck.cluster.handlers.s3.store import PAGE_MAX, Store
from garbagetruck.cluster.handlers.s3.undo import Undo
from garbagetruck.survey.places.lister import ListedObject, Page

RETRY_DELAY_S_MIN = 0.5
RETRY_DELAY_S_MAX = 2.0


def open_place(options: S3Options, bundle: Bundle | None, bucket: str, prefix: str) -> BucketStore:
    return BucketStore(S3Client(options, bundle, bucket), prefix)


class S3Client:
    """Implements `BucketClient`."""

    store = S3

    def __init__(self, options: S3Options, bundle: Bundle | None, bucket: str) -> None:
        self.bucket = bucket
        self.endpoint = options.endpoint_url or "AWS"
        self._options = options
        self._bundle = bundle
        self._connection = _RetryingConnection(options, bundle)
        self._store = Store(self._connection, "version")
        self._undo = Undo(self._connection, options)

    async def open(self) -> None:
        await self._connection.open()

    async def close(self) -> None:
        await self._connection.close()

    async def list_page(self, prefix: str, token: str, objects_max: int) -> Page:
        found, markers = await self._store.list_current_page(self.bucket, prefix, objects_max, dict(parse_qsl(token)))
        return Page([each.describe() for each in found], urlencode(markers) or None)

    async def list_deleted(self, prefix: str) -> AsyncGenerator[list[tuple[ListedObject, str]]]:
        if self._is_google or not await self._has_had_versioning():
            return
        async with aclosing(self._undo.list_hidden(self.bucket, prefix)) as pages:
            async for page in pages:
                yield [(each.describe(), each.version_id) for each in page]

    async def find_undo_problem(self, prefix: str) -> str:
        problem = await self._undo.find_problem(self.bucket, prefix)
        if not problem:
            await self._undo.require_rights(self.bucket, prefix)
        return problem

    async def examine_rights(self, prefix: str, folders: Sequence[str], *, needs_undo: bool) -> Findings:
        """The tests expect refusals, so their connection repeats no request."""
        connection = StoreConnection(self._options, self._bundle)
        store = Store(connection, "version")
        check = RightsCheck(connection, store, Probes(connection, store, self._options), self._options)
        await connection.open()
        try:
            await check.examine_place(self.bucket, prefix, folders, needs_undo=needs_undo)
        finally:
            await connection.close()
        return Findings(warnings=check.warnings, notes=check.notes)

    async def read(self, key: str) -> bytes | None:
        try:
            answer = await self._connection.request("get_object", self.bucket, key)
        except GoneError:
            return None
        return answer.body

    async def write(self, key: str, content: bytes) -> None:
        answer = await self._connection.request("put_object", self.bucket, key, body=content)
        if "ETag" not in answer.headers:
            raise StoreError("put_object: the answer has no ETag, so it may be a proxy's; correct endpoint_url")

    async def delete(self, key: str) -> None:
        await self._store.send_delete_request("delete_object", self.bucket, key, {})

    async def delete_old_versions(self, key: str) -> None:
        """Versions under Object Lock are left to the bucket's lifecycle rule."""
        if not (self._is_google or await self._has_had_versioning()):
            return
        store = GenerationStore(self._connection) if self._is_google else self._store
        versions, _ = await store.find_by_key(self.bucket, key, PAGE_MAX, confirm=False)
        try:
            for old in (each for each in reversed(versions) if not each.is_latest):
                await store.delete(self.bucket, old)
        except StoreError as error:
            if error.lock is None:
                raise

    @property
    def _is_google(self) -> bool:
        return self._options.is_for_google or self._store.is_google

    async def _has_had_versioning(self) -> bool:
        try:
            return bool(await self._store.get_versioning_status(self.bucket))
        except StoreError as error:
            if error.retryable:
                raise
        return False  # the store does not know this request


class _RetryingConnection(StoreConnection):
    """A connection that repeats failed requests. Those of a survey are many, and none deletes a file."""

    @override
    async def request(
        self, operation: str, bucket: str, key: str = "", arguments: Fields | None = None, body: bytes = b""
    ) -> Answer:
        delays = Backoff(RETRY_DELAY_S_MIN, RETRY_DELAY_S_MAX)
        for _ in range(RETRIES_MAX):
            try:
                return await super().request(operation, bucket, key, arguments, body)
            except StoreError as error:
                if isinstance(error, GoneError) or error.is_definite_rejection or not error.retryable:
                    raise
            await asyncio.sleep(delays.next_s())
        return await super().request(operation, bucket, key, arguments, body)
