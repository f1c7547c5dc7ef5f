"""Requests to an S3 store: list, delete, abort, and test what a bucket supports. Only this file imports aiobotocore.

Invariants:

- No request is retried or redirected, since each deletion needs its own check of `may_proceed` (I8).
- Every request has a timeout.
- No error contains a credential.

Must not know: claims, which things may be removed. Runs on one event loop.
"""

import asyncio
import contextlib
import hashlib
import hmac
import re
import secrets
import ssl
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from http import HTTPStatus
from typing import Any

import aiohttp
from aiobotocore.config import AioConfig
from aiobotocore.credentials import AioCredentials
from aiobotocore.httpsession import AIOHTTPSession
from aiobotocore.session import get_session
from botocore.auth import AUTH_TYPE_MAPS, S3SigV4Auth
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError
from botocore.parsers import ResponseParserError
from typing_extensions import override

from garbagetruck.cluster.cleanup.handlers import RESERVED_PREFIX
from garbagetruck.cluster.cleanup.handlers.http import is_put_off, send_once
from garbagetruck.cluster.cleanup.handlers.s3.options import S3Options
from garbagetruck.cluster.cleanup.handlers.services import retry_after_s
from garbagetruck.durations import parse_duration_ms
from garbagetruck.reading import pem_path

CONNECTIONS_MAX = 100
PAGE_MAX = 512
"""Entries in one page of a list. Parsing a page blocks the loop."""
BUCKET_UPLOADS_MAX = 100_000
"""Unfinished uploads of a bucket that are searched where the store cannot list them by prefix."""
CREDENTIALS_PAUSE_S = 1.0
"""The least time between two searches for the machine's credentials."""
MESSAGE_CHARACTERS_MAX = 300

_GONE = frozenset({"NoSuchKey", "NoSuchVersion", "NoSuchUpload"})
"""Only a store sends these codes. A bare 404 may come from a proxy, and proves nothing."""
_CHANGED = frozenset({"PreconditionFailed", "ConditionalRequestConflict", "412"})
_FOR_GOOD = frozenset({"NotImplemented", "MethodNotAllowed", "InvalidArgument", "KeyTooLongError", "501", "405"})
_REMOVED = 204
"""What a store answers when it has removed something."""
_PROTECTED = frozenset({"AccessDenied", "InvalidRequest", "ObjectUnderActiveHold", "RetentionPolicyNotMet"})
"""How the deletion of a locked or denied object is refused: by AWS and Ceph, by MinIO, and in two ways by Google."""
_CONFLICTS = frozenset({409, 412, 423})
_DELETIONS = frozenset({"delete_object", "abort_multipart_upload"})
_BAD_TOKEN = frozenset({"ExpiredToken", "InvalidToken", "TokenRefreshRequired"})
_NO_ETAG = f'"{"0" * 32}"'
"""Well-formed, and that of no object."""
_GOOGLE_ALGORITHM = "GOOG4-HMAC-SHA256"
_GENERATION = re.compile(rb"<Generation>([1-9][0-9]*)</Generation>")
_ONLY_CONDITIONAL = "if the bucket's policy enforces conditional deletes, set probe_object = true"
_NO_VERSION_IDS = (
    'the store lists no version ids, so nothing fences: choose another fence (fence = "gcs" for Google Cloud Storage)'
)


@dataclass(eq=False)
class StoreError(Exception):
    """A request failed; `str()` is for the operator."""

    error: str
    retryable: bool = True
    """If not, the same would happen again."""
    of_target: bool = False
    """It concerns one object, and not the store."""
    denied: bool = False
    """The store refused the credentials, or what was asked with them."""
    put_off: bool = False
    """The store asks for fewer requests, which is no failure."""
    again_in_s: float | None = None

    @override
    def __str__(self) -> str:
        return self.error


class ChangedError(StoreError):
    """The store found another object than the one that was named."""


class UnfencedError(StoreError):
    """The store does not offer what the chosen fence binds a deletion to."""


@dataclass(frozen=True, slots=True)
class Found:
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


class Store:
    """One endpoint, under one set of credentials. Made without touching anything."""

    def __init__(self, options: S3Options) -> None:
        self._options = options
        self._kept = contextlib.AsyncExitStack()
        self._client: Any = None
        self._ambient = _AmbientCredentials(options.region)
        self._lists_by_prefix: set[str] = set()
        self._is_seaweedfs = False
        """Buckets that were seen to list unfinished uploads by the beginning of their keys."""

    async def open(self) -> None:
        """Make the client without connecting, so that a node starts while the store is down. Raises `StoreError`."""
        options, credentials = self._options, self._options.credentials
        assert self._client is None, "a store is opened once at a time"
        config = AioConfig(
            signature_version="s3v4",
            connect_timeout=parse_duration_ms(options.connect_timeout) / 1_000,
            read_timeout=parse_duration_ms(options.answer_timeout) / 1_000,
            max_pool_connections=CONNECTIONS_MAX,
            retries={"total_max_attempts": 1, "mode": "standard"},
            s3={"addressing_style": "path" if options.path_style else "virtual"},
            proxies={},
            ignore_configured_endpoint_urls=True,
            # Many servers do not know the checksums that are the default at AWS.
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
            user_agent_extra="garbagetruck",
            http_session_cls=_OnceSession,
        )
        try:
            session = get_session()
            session.register_component("credential_provider", self._ambient)  # not asked when credentials are given
            # Times are only compared, and parsing them would take most of a list's time.
            session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=str)
            context = session.create_client(
                "s3",
                region_name=options.region,
                endpoint_url=options.endpoint_url or None,
                verify=self._kept.enter_context(pem_path(options.tls_authority)) if options.tls_authority else True,
                config=config,
                aws_access_key_id=credentials and credentials.access_key_id,
                aws_secret_access_key=credentials and credentials.secret_access_key,
                aws_session_token=(credentials and credentials.session_token) or None,
            )
            self._client = await self._kept.enter_async_context(context)
        except (BotoCoreError, ValueError, OSError) as error:
            raise StoreError(f"the store's client cannot be made: {error}") from error
        events = self._client.meta.events
        events.register("before-call.s3", _follow_no_redirect)
        events.register("before-parse.s3", _drop_foreign_error_page)
        events.register("before-parse.s3.ListObjectVersions", _refuse_other_lists)
        if options.fence == "gcs":
            _use_generations(events)

    async def close(self) -> None:
        self._client = None
        await self._kept.aclose()

    # -- looking ------------------------------------------------------------------------------------------------

    async def objects(self, bucket: str, prefix: str, limit: int) -> tuple[list[Found], bool]:
        """List objects with this prefix in key order. Also return whether there are more than `limit`."""

        def read(page: Any) -> list[Found]:
            self._is_seaweedfs = page["ResponseMetadata"]["HTTPHeaders"].get("server", "").startswith("SeaweedFS")
            found = [_object(each) for each in page.get("Contents", ())]
            return _with_generations(found, page["Generations"]) if self._options.fence == "gcs" else found

        return await self._listed("list_objects_v2", read, limit, Bucket=bucket, Prefix=prefix)

    async def objects_below(self, bucket: str, prefix: str, limit: int) -> tuple[list[Found], bool]:
        """As `objects`, also on SeaweedFS 4.18: it counts deletion markers towards a page, and ends at a short one."""
        found, more = await self.objects(bucket, prefix, limit)
        if more or not self._is_seaweedfs or not await self._may_have_markers(bucket):
            return found, more

        def read(page: Any) -> list[Found]:
            return [_object(each) for each in page.get("Versions", ()) if each.get("IsLatest")]

        return await self._listed("list_object_versions", read, limit, Bucket=bucket, Prefix=prefix)

    async def _may_have_markers(self, bucket: str) -> bool:
        try:
            return bool(await self._versioning(bucket))
        except StoreError as error:
            if error.denied:  # only the fence by version needs this right
                return False
            raise

    async def versions(self, bucket: str, prefix: str, limit: int) -> tuple[list[Found], bool]:
        """All versions of such objects, deletion markers included, and whether there are more than `limit`."""

        def read(page: Any) -> list[Found]:
            versions = [_version(each, is_marker=False) for each in page.get("Versions", ())]
            versions += [_version(each, is_marker=True) for each in page.get("DeleteMarkers", ())]
            return sorted(versions, key=lambda each: each.key)  # so that a bound cuts no key but the last

        return await self._listed("list_object_versions", read, limit, Bucket=bucket, Prefix=prefix)

    async def uploads(self, bucket: str, prefix: str, limit: int) -> tuple[list[Upload], bool]:
        """List unfinished uploads with this prefix. Also return whether there are more than `limit`."""

        def read(page: Any) -> list[Upload]:
            return [Upload(each["Key"], each["UploadId"]) for each in page.get("Uploads", ())]

        return await self._listed("list_multipart_uploads", read, limit, Bucket=bucket, Prefix=prefix)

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

    async def _hides_uploads(self, bucket: str) -> bool:
        """Whether the bucket has an upload that a list by prefix may miss."""
        if bucket in self._lists_by_prefix:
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
        try:
            async with self._translating_errors("list_parts"):
                answer = await self._client.list_parts(
                    Bucket=bucket, Key=upload.key, UploadId=upload.upload_id, MaxParts=1
                )
                _check_named("list_parts", answer)
        except _GoneError:
            return False
        return True

    async def has_versions(self, bucket: str) -> bool:
        """Whether everything that is written now gets a version id of its own."""
        return await self._versioning(bucket) == "Enabled"

    async def _versioning(self, bucket: str) -> str:
        async with self._translating_errors("get_bucket_versioning"):
            answer = await self._client.get_bucket_versioning(Bucket=bucket)
        return str(answer.get("Status", ""))

    async def heeds_conditions(self, bucket: str, prefix: str) -> bool:
        """Whether the store is seen to refuse a deletion because of its `If-Match`. Uses keys that no client can name.

        For a missing key SeaweedFS answers 412, and AWS 404 where it answers 204 without the condition. Google always
        answers 404, Ceph and MinIO always 204, and a bucket's policy may deny every deletion without a condition. There
        only an object that exists can tell.
        """
        key = f"{prefix}{RESERVED_PREFIX}probe"
        try:
            if not await self._delete_probe(bucket, key, IfMatch=_NO_ETAG) and await self._deletes_plainly(bucket, key):
                return True
        except ChangedError:
            return True
        return self._options.probe_object and await self._spares_probe(bucket, f"{key}-{secrets.token_hex(8)}")

    async def _deletes_plainly(self, bucket: str, key: str) -> bool:
        """Whether the store agrees to a deletion without a condition."""
        try:
            return await self._delete_probe(bucket, key)
        except StoreError as error:
            if not (error.denied and error.of_target):
                raise
            if not self._options.probe_object:
                raise replace(error, error=f"{error}; {_ONLY_CONDITIONAL}") from None
            return False

    async def _spares_probe(self, bucket: str, key: str) -> bool:
        """Write an empty object, see whether a deletion with the wrong ETag is refused, and remove the object."""
        async with self._translating_errors("put_object"):
            written = await self._client.put_object(Bucket=bucket, Key=key)
        try:
            await self._delete_probe(bucket, key, IfMatch=_NO_ETAG)
        except ChangedError:
            return True
        finally:
            await self._remove_probe(bucket, key, written)
        return False

    async def _remove_probe(self, bucket: str, key: str, written: Any) -> None:
        """By its version, else as a cleanup would. The probe's answer holds even if the empty object has to stay."""
        for argument, field in (("VersionId", "VersionId"), ("IfMatch", "ETag")):
            if written.get(field):
                with contextlib.suppress(StoreError):
                    await self._removed("delete_object", Bucket=bucket, Key=key, **{argument: written[field]})
                    return

    async def _delete_probe(self, bucket: str, key: str, **condition: str) -> bool:
        """Whether the store agrees to this deletion. A deletion marker that it leaves is removed."""
        answer = await self._deletion("delete_object", Bucket=bucket, Key=key, **condition)
        if answer is not None and answer.get("DeleteMarker") and answer.get("VersionId"):
            with contextlib.suppress(StoreError):  # the fence by ETag needs no right to delete versions
                await self._removed("delete_object", Bucket=bucket, Key=key, VersionId=answer["VersionId"])
        return answer is not None

    # -- removing -----------------------------------------------------------------------------------------------

    async def delete_version(self, bucket: str, found: Found) -> bool:
        """Delete exactly this version. False when it is gone already."""
        assert found.version_id, "it was found among versions"
        return await self._removed("delete_object", Bucket=bucket, Key=found.key, VersionId=found.version_id)

    async def delete_generation(self, bucket: str, found: Found) -> bool:
        """Delete the object if it still has this generation. False when it is gone already. Raises `ChangedError`."""
        assert found.version_id, "it was listed with its generation"
        return await self._removed("delete_object", Bucket=bucket, Key=found.key, IfGeneration=found.version_id)

    async def delete_unchanged(self, bucket: str, found: Found) -> bool:
        """Delete the object if it still has this ETag. False when it is gone already. Raises `ChangedError`."""
        return await self._removed("delete_object", Bucket=bucket, Key=found.key, IfMatch=found.etag)

    async def delete_unfenced(self, bucket: str, found: Found) -> bool:
        """Delete the object unconditionally. False if the store reports that it was already gone."""
        return await self._removed("delete_object", Bucket=bucket, Key=found.key)

    async def abort(self, bucket: str, upload: Upload) -> bool:
        """End exactly this upload, and free its parts. False when it has ended already."""
        return await self._removed("abort_multipart_upload", Bucket=bucket, Key=upload.key, UploadId=upload.upload_id)

    async def _removed(self, operation: str, **arguments: str) -> bool:
        return await self._deletion(operation, **arguments) is not None

    async def _deletion(self, operation: str, **arguments: str) -> Any:
        """The store's answer; None when nothing was there."""
        try:
            async with self._translating_errors(operation):
                answer = await getattr(self._client, operation)(**arguments)
        except _GoneError:
            return None
        status = answer["ResponseMetadata"]["HTTPStatusCode"]
        if status != _REMOVED:  # a proxy that blocks deletions may answer 200 with a web page
            raise StoreError(f"{operation}: {status} is not the expected status, so the object may still exist")
        return answer

    async def _listed(
        self, operation: str, read: Callable[[Any], list[Any]], limit: int, **arguments: str
    ) -> tuple[list[Any], bool]:
        found: list[Any] = []
        page_size = "MaxUploads" if operation == "list_multipart_uploads" else "MaxKeys"
        pages = self._client.get_paginator(operation).paginate(**arguments, **{page_size: min(limit + 1, PAGE_MAX)})
        breaks_off = False
        async with self._translating_errors(operation):
            async for page in pages:
                _check_named(operation, page)
                breaks_off = bool(page.get("IsTruncated"))
                found += _below(arguments["Prefix"], operation, read(page))
                if len(found) > limit:
                    return found[:limit], True
        if breaks_off:
            # botocore treats that as the end, so the remaining objects would seem gone.
            raise StoreError(f"{operation}: the list is truncated and has no continuation marker")
        return found, False

    @asynccontextmanager
    async def _translating_errors(self, operation: str) -> AsyncIterator[None]:
        """Translate botocore's errors to `StoreError`."""
        try:
            yield
        except ClientError as error:
            refusal = _refusal(operation, error.response)
            if refusal.denied and not refusal.of_target:
                self._ambient.is_stale = True
            raise refusal from None
        except (BotoCoreError, ResponseParserError, TimeoutError, OSError) as error:
            raise StoreError(_one_line(f"{operation}: {error}")) from None


class _GoneError(StoreError):
    """What was named is not there: a success for a deletion, and an error for a list."""


def _refusal(operation: str, response: Any) -> StoreError:
    """What an error that the store answered with means."""
    details, metadata = response.get("Error", {}), response.get("ResponseMetadata", {})
    code, status = str(details.get("Code", "")), metadata.get("HTTPStatusCode", 0)
    said = _one_line(f"{operation}: {code}: {details.get('Message', '')}")
    if code in _GONE:
        return _GoneError(said)
    if code in _CHANGED:
        return ChangedError(said, of_target=True)
    headers = {name.title(): value for name, value in metadata.get("HTTPHeaders", {}).items()}
    again_in_s = retry_after_s(headers, time.time())
    return StoreError(
        said,
        retryable=code not in _FOR_GOOD,
        of_target=operation in _DELETIONS and (code in _PROTECTED or status in _CONFLICTS),
        denied=status == HTTPStatus.FORBIDDEN or code in _BAD_TOKEN,
        put_off=code == "SlowDown" or is_put_off(status, again_in_s),
        again_in_s=again_in_s,
    )


def _one_line(text: str) -> str:
    return " ".join(text.split())[:MESSAGE_CHARACTERS_MAX]


def _drop_foreign_error_page(response_dict: Any, **_: Any) -> None:
    """Keep status and headers of a proxy's error, whose page botocore may fail to parse."""
    if response_dict["status_code"] >= HTTPStatus.BAD_REQUEST and b"<Error" not in response_dict["body"]:
        response_dict["body"] = b""


def _refuse_other_lists(response_dict: Any, **_: Any) -> None:
    """Refuse a list of objects or generations in place of versions, which botocore would read as an empty list."""
    if b"<Contents>" in response_dict["body"] or b"<GenerationMarker" in response_dict["body"]:
        raise UnfencedError(_NO_VERSION_IDS)


def _check_named(operation: str, answer: Any) -> None:
    """Raise `StoreError` unless the answer names its bucket, as every real list does.

    botocore parses three other things as an empty list: an empty body, a web page, and the list of all buckets, which a
    store sends if it does not support bucket names in the host. None of them proves that nothing is there.
    """
    if not answer.get("Name") and not answer.get("Bucket"):
        raise StoreError(f"{operation}: the answer is not a bucket listing; correct endpoint_url or path_style")


def _below(prefix: str, operation: str, found: list[Any]) -> list[Any]:
    """Return `found` if every key has the prefix. Raises `StoreError`: a store or a cache may ignore the prefix."""
    for each in found:
        if not each.key.startswith(prefix):
            raise StoreError(
                f"{operation}: asked for {prefix!r}, and the store listed {each.key!r}; nothing is removed there"
            )
    return found


def _object(listed: Any) -> Found:
    return Found(listed["Key"], listed["ETag"], listed["Size"], listed["LastModified"])


def _version(listed: Any, *, is_marker: bool) -> Found:
    if not listed.get("VersionId"):  # what was written before versioning has the id "null"
        raise UnfencedError(_NO_VERSION_IDS)
    return Found(
        listed["Key"],
        listed.get("ETag", ""),
        listed.get("Size", 0),
        listed["LastModified"],
        listed["VersionId"],
        bool(listed.get("IsLatest")),
        is_marker,
    )


class _AmbientCredentials(AioCredentials):  # type: ignore[misc]  # published without annotations
    """The machine's credentials, searched for when a request needs them, and again while they are missing or refused.

    botocore by itself searches once, when the client is made.
    """

    def __init__(self, region: str) -> None:
        super().__init__("", "")
        self.is_stale = True
        self._region = region
        self._found: Any = None
        self._searching = asyncio.Lock()
        self._search_at_s = 0.0

    async def load_credentials(self) -> "_AmbientCredentials":
        """Serve as the session's provider of credentials."""
        return self

    @override
    async def get_frozen_credentials(self) -> Any:
        async with self._searching:
            if self.is_stale and time.monotonic() >= self._search_at_s:
                await self._search()
        if self._found is None:
            raise NoCredentialsError
        return await self._found.get_frozen_credentials()

    async def _search(self) -> None:
        session = get_session()  # a session reads its files once
        session.set_config_variable("region", self._region)
        try:
            self._found = await session.get_credentials() or self._found
            self.is_stale = self._found is None
        finally:
            self._search_at_s = time.monotonic() + CREDENTIALS_PAUSE_S


# -- Google Cloud Storage ---------------------------------------------------------------------------------------


def _use_generations(events: Any) -> None:
    """Give a client's lists `Generations` and its `delete_object` the argument `IfGeneration`."""

    def read(response_dict: Any, customized_response_dict: Any, **_: Any) -> None:
        customized_response_dict["Generations"] = _GENERATION.findall(response_dict["body"])

    def take_argument(params: Any, context: Any, **_: Any) -> None:
        context["generation"] = params.pop("IfGeneration")

    def add_header(params: Any, context: Any, **_: Any) -> None:
        params["headers"]["x-goog-if-generation-match"] = context["generation"]

    AUTH_TYPE_MAPS[_GOOGLE_ALGORITHM] = _GoogleSigner
    events.register_first("choose-signer.s3", lambda **_: _GOOGLE_ALGORITHM)
    events.register("before-parse.s3.ListObjectsV2", read)
    events.register("before-parameter-build.s3.DeleteObject", take_argument)
    events.register("before-call.s3.DeleteObject", add_header)


def _with_generations(found: list[Found], generations: list[bytes]) -> list[Found]:
    if len(generations) != len(found):
        raise UnfencedError("the store lists objects without a generation, so nothing fences: choose another fence")
    return [replace(each, version_id=number.decode()) for each, number in zip(found, generations, strict=True)]


class _GoogleSigner(S3SigV4Auth):  # type: ignore[misc]  # published without annotations
    """Google's V4 signature. AWS's needs `x-amz-` headers, and Google refuses those beside an `x-goog-` condition."""

    @override
    def add_auth(self, request: Any) -> None:
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope = f"{now[:8]}/auto/storage/goog4_request"
        request.headers["x-goog-date"] = now
        request.headers["x-goog-content-sha256"] = self.payload(request)
        digest = hashlib.sha256(self.canonical_request(request).encode()).hexdigest()
        signature = f"GOOG4{self.credentials.secret_key}".encode()
        for part in (*scope.split("/"), f"{_GOOGLE_ALGORITHM}\n{now}\n{scope}\n{digest}"):
            signature = hmac.digest(signature, part.encode(), "sha256")
        request.headers["Authorization"] = (
            f"{_GOOGLE_ALGORITHM} Credential={self.credentials.access_key}/{scope}, "
            f"SignedHeaders={self.signed_headers(self.headers_to_sign(request))}, Signature={signature.hex()}"
        )


# -- each request is sent once ----------------------------------------------------------------------------------


def _follow_no_redirect(context: Any, **_: Any) -> None:
    """Mark the request as already redirected: botocore follows only one redirect."""
    context.setdefault("s3_redirect", {})["redirected"] = True


class _OnceSession(AIOHTTPSession):  # type: ignore[misc]  # published without annotations
    """Sends each request once, and follows no redirect: aiohttp would do both for a `DELETE`."""

    @override
    def _get_ssl_context(self) -> ssl.SSLContext:
        """Trust the system's authorities unless one is named. botocore by itself trusts only its own bundle."""
        context: ssl.SSLContext = super()._get_ssl_context()
        if self._verify is True:
            context.load_default_certs()
        return context

    @override
    async def _get_session(self, proxy_url: str | None) -> "_Once":
        return _Once(await super()._get_session(proxy_url))


class _Once:
    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def request(self, method: str, **arguments: Any) -> aiohttp.ClientResponse:
        return await self._session.request(method, allow_redirects=False, middlewares=(send_once,), **arguments)
