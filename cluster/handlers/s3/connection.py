"""Sends requests to an S3 store through aiobotocore, and turns its failures into `StoreError`.

Invariants:

- No request is retried or redirected, since each deletion needs its own check of `may_proceed` (I8).
- Every request has a timeout.
- No error contains a credential.

Must not know: claims, what an answer means. Runs on one event loop.
"""

import asyncio
import base64
import contextlib
import hashlib
import ssl
import time
from collections.abc import AsyncGenerator, Iterator
from functools import cache
from http import HTTPStatus
from typing import Any
from xml.etree import ElementTree as ET

import aiohttp
from aiobotocore.config import AioConfig
from aiobotocore.credentials import AioCredentials
from aiobotocore.httpsession import AIOHTTPSession
from aiobotocore.session import get_session
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError
from botocore.parsers import ResponseParserError
from typing_extensions import override

from garbagetruck.base.durations import parse_duration_ms
from garbagetruck.base.reading import pem_path
from garbagetruck.cluster.handlers.http import send_once
from garbagetruck.cluster.handlers.s3.errors import NO_VERSION_IDS, StoreError, UnfencedError, one_line, refusal
from garbagetruck.cluster.handlers.s3.google import use_generations
from garbagetruck.cluster.handlers.s3.options import S3Options

CONNECTIONS_MAX = 100
REQUESTS_PER_TURN_MAX = 6
"""Of the loop. Preparing a request blocks it for a millisecond or two, and a batch may have hundreds."""
CREDENTIALS_PAUSE_S = 1.0
"""The least time between two searches for the machine's credentials."""

_ENTRIES = {
    "Contents": "Contents",
    "Version": "Versions",
    "DeleteMarker": "DeleteMarkers",
    "Upload": "Uploads",
    "Deleted": "Deleted",
    "Error": "Errors",
}
"""The elements that an answer repeats, each with botocore's name for their list."""


class StoreConnection:
    """One endpoint, under one set of credentials. Made without touching anything."""

    def __init__(self, options: S3Options) -> None:
        self._options = options
        self._kept = contextlib.AsyncExitStack()
        self._client: Any = None
        self._ambient = _AmbientCredentials(options.region)
        self._turns = asyncio.Semaphore(REQUESTS_PER_TURN_MAX)

    async def open(self) -> None:
        """Make the client without connecting, so that a node starts while the store is down. Raises `StoreError`."""
        options, credentials = self._options, self._options.credentials
        assert self._client is None, "a connection is opened once at a time"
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
            user_agent="garbagetruck",  # composing botocore's own takes a sixth of a request's processor time
            http_session_cls=_OnceSession,
        )
        try:
            session = get_session()
            session.register_component("credential_provider", self._ambient)  # not asked when credentials are given
            # Times are at most compared, so one in an unusual format must not fail a request.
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
        self._paginator = cache(self._client.get_paginator)  # each call defines a class
        events = self._client.meta.events
        events.register("before-call.s3", _follow_no_redirect)
        events.register("before-parse.s3", _drop_foreign_error_page)
        events.register("before-parse.s3.ListObjectVersions", _refuse_other_lists)
        for operation in ("ListObjectsV2", "ListObjectVersions", "ListMultipartUploads", "DeleteObjects"):
            events.register(f"before-parse.s3.{operation}", _read_entries)
        events.register_last("before-call.s3.DeleteObjects", _use_content_md5)
        if options.fence == "gcs":
            use_generations(events)

    async def close(self) -> None:
        self._client = None
        await self._kept.aclose()

    async def wait_for_turn(self) -> None:
        """Let the node's other work come between the many requests of a batch."""
        async with self._turns:
            await asyncio.sleep(0)

    async def request(self, operation: str, **arguments: object) -> Any:
        """Send one request, and return botocore's answer. The fields of its entries are text. Raises `StoreError`."""
        with self._translating_errors(operation):
            return await getattr(self._client, operation)(**arguments)

    async def reach(self, bucket: str) -> None:
        """Raise `StoreError` unless the endpoint answers. A refusal is an answer, so this needs no right."""
        with self._translating_errors("head_bucket"), contextlib.suppress(ClientError):
            await self._client.head_bucket(Bucket=bucket)

    async def head(self, bucket: str, key: str) -> Any:
        """The headers of an object, or of the 404 that says that there is none. Raises `StoreError`."""
        await self.wait_for_turn()
        with self._translating_errors("head_object"):
            try:
                return (await self._client.head_object(Bucket=bucket, Key=key))["ResponseMetadata"]["HTTPHeaders"]
            except ClientError as error:
                answer = error.response["ResponseMetadata"]
                if answer["HTTPStatusCode"] != HTTPStatus.NOT_FOUND:  # a denial says nothing of the credentials here
                    raise refusal("head_object", error.response) from None
                return {name: value for name, value in answer["HTTPHeaders"].items() if name != "etag"}

    async def pages(self, operation: str, **arguments: object) -> AsyncGenerator[Any, None]:
        """As `request`, for each page of a list."""
        await self.wait_for_turn()
        with self._translating_errors(operation):
            async for page in self._paginator(operation).paginate(**arguments):
                yield page

    @contextlib.contextmanager
    def _translating_errors(self, operation: str) -> Iterator[None]:
        try:
            yield
        except ClientError as error:
            refused = refusal(operation, error.response)
            if refused.denied and not refused.of_target:
                self._ambient.is_stale = True
            raise refused from None
        except (BotoCoreError, ResponseParserError, TimeoutError, OSError) as error:
            raise StoreError(one_line(f"{operation}: {error}")) from None


# -- requests and answers ---------------------------------------------------------------------------------------


def _use_content_md5(params: Any, context: Any, **_: Any) -> None:
    """Replace botocore's CRC32 by `Content-MD5`. Every store takes that, some demand it, and some refuse the other."""
    context.get("checksum", {}).pop("request_algorithm", None)
    digest = hashlib.md5(params["body"], usedforsecurity=False).digest()
    params["headers"]["Content-MD5"] = base64.b64encode(digest).decode()


def _read_entries(response_dict: Any, customized_response_dict: Any, **_: Any) -> None:
    """Read an answer's entries, and leave only the rest to botocore, which would block the loop five times as long."""
    if response_dict["status_code"] != HTTPStatus.OK:
        return
    try:
        root = ET.fromstring(response_dict["body"])  # noqa: S314 - botocore uses the same parser
    except ET.ParseError:
        return  # botocore reports it
    rest = []
    for element in root:
        if name := _ENTRIES.get(element.tag.rpartition("}")[2]):
            fields = {field.tag.rpartition("}")[2]: field.text or "" for field in element}
            customized_response_dict.setdefault(name, []).append(fields)
        else:
            rest.append(element)
    if len(rest) < len(root):
        root[:] = rest
        response_dict["body"] = ET.tostring(root).replace(b"\r", b"&#13;")  # a bare one would be read as a line feed


def _drop_foreign_error_page(response_dict: Any, **_: Any) -> None:
    """Keep status and headers of a proxy's error, whose page botocore may fail to parse."""
    if response_dict["status_code"] >= HTTPStatus.BAD_REQUEST and b"<Error" not in response_dict["body"]:
        response_dict["body"] = b""


def _refuse_other_lists(response_dict: Any, **_: Any) -> None:
    """Refuse a list of objects or generations in place of versions, which botocore would read as an empty list."""
    if b"<Contents>" in response_dict["body"] or b"<GenerationMarker" in response_dict["body"]:
        raise UnfencedError(NO_VERSION_IDS)


# -- credentials ------------------------------------------------------------------------------------------------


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
