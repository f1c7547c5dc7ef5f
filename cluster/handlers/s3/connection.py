"""Sends HTTP requests to an S3 store, parses the responses, and converts failures into `StoreError`.

Invariants:

- No request is retried or redirected, because each deletion needs a separate check of `may_proceed` (I8).
- Every request has a timeout.
- No error contains a credential.

This module does not deal with the cluster's claims on cleanups, or with what a response means for a cleanup. Its code
runs on one event loop.
"""

import asyncio
import base64
import hashlib
import io
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote_plus, urlencode
from urllib.request import getproxies
from xml.etree import ElementTree as ET

import aiohttp
from yarl import URL

from garbagetruck.base.durations import parse_duration_ms
from garbagetruck.cluster.handlers import convert_import_errors
from garbagetruck.cluster.handlers.blocking import run_in_daemon_thread
from garbagetruck.cluster.handlers.http import send_once
from garbagetruck.cluster.handlers.s3.environment import Bundle
from garbagetruck.cluster.handlers.s3.errors import StoreError, parse_error_response, to_single_line
from garbagetruck.cluster.handlers.s3.options import S3Options
from garbagetruck.cluster.handlers.s3.rights import name_needed_rights
from garbagetruck.cluster.secret import HIDDEN

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.s3.aws import Account
    from garbagetruck.cluster.handlers.s3.google_tokens import GoogleTokens

GOOGLE_SERVER = "UploadServer"
"""The `Server` header of Google Cloud Storage."""
CONNECTIONS_MAX = 100
IDLE_S_MAX = 12.0
"""How long an idle connection is kept for reuse.

AWS closes an idle connection after 20 s, and a request that is sent at that moment fails.
"""
REQUESTS_PER_TURN_MAX = 6
"""The maximum number of requests that are prepared in one iteration of the event loop.

Preparing a request blocks the loop, and a group of cleanups may need hundreds of requests.
"""

_OPERATIONS = {
    "abort_multipart_upload": ("DELETE", ""),
    "delete_object": ("DELETE", ""),
    "delete_objects": ("POST", "delete"),
    "get_bucket_versioning": ("GET", "versioning"),
    "get_object": ("GET", ""),
    "get_object_legal_hold": ("GET", "legal-hold"),
    "get_object_retention": ("GET", "retention"),
    "head_bucket": ("HEAD", ""),
    "head_object": ("HEAD", ""),
    "list_generations": ("GET", "versions=true&encoding-type=url"),  # only at Google
    "list_multipart_uploads": ("GET", "uploads"),
    "list_object_versions": ("GET", "versions&encoding-type=url"),  # some keys are not valid in XML
    "list_objects_v2": ("GET", "list-type=2&encoding-type=url"),
    "list_parts": ("GET", ""),
    "put_object": ("PUT", ""),
}
"""The HTTP method and the fixed part of the query string for each S3 operation."""
_OPTIONAL = frozenset({"get_object_legal_hold", "get_object_retention"})
"""The S3 operations that the handler's account need not be permitted to call.

A denial of one of them therefore does not make the handler reload its credentials.
"""
_HEADERS = frozenset({"Content-MD5", "If-Match", "x-goog-if-generation-match"})
"""The request arguments that are sent as HTTP headers instead of in the query string."""

Fields = dict[str, str]


@dataclass(frozen=True, slots=True)
class Answer:
    """A parsed HTTP response from the S3 store."""

    status: int
    headers: Mapping[str, str]
    """The response headers. Lookups are case-insensitive."""
    fields: Fields
    """The text of each direct child of the XML root element, by tag name."""
    entries: defaultdict[str, list[Fields]] = field(default_factory=lambda: defaultdict(list))
    """The direct children of the XML root element, grouped by tag name. Each is a dict of its own children's texts."""
    body: bytes = b""
    """The content of an object that was read."""

    @property
    def is_delete_marker(self) -> bool:
        """True if the object that was requested, or that a deletion created, is an S3 delete marker."""
        return self.headers.get("x-amz-delete-marker", "").lower() == "true"


class StoreConnection:
    """An HTTP client for one S3 endpoint and one set of credentials. The constructor performs no I/O."""

    _account: Account

    def __init__(self, options: S3Options, bundle: Bundle | None = None) -> None:
        self._options = options
        self._bundle = bundle
        self._tokens: GoogleTokens | None = None
        """Google's own credentials, if the handler uses them in place of signatures."""
        self._session: aiohttp.ClientSession | None = None
        self._turns = asyncio.Semaphore(REQUESTS_PER_TURN_MAX)

    async def open(self) -> None:
        """Create the HTTP session. Raise `StoreError` if the client cannot be set up.

        No connection is opened yet, so that a node can start while the store is down.
        """
        assert self._session is None, "the connection must not be open already"
        try:
            self._account = await run_in_daemon_thread(self._create_account)
            if self._options.ambient_credentials == "google":
                self._tokens = await run_in_daemon_thread(self._create_tokens)
        except Exception as error:  # botocore's errors have no common base class
            raise StoreError(f"cannot create the S3 client: {error}") from error
        self._session = aiohttp.ClientSession(
            headers={"Accept-Encoding": "identity", "User-Agent": "garbagetruck"},
            skip_auto_headers=("Content-Type",),
            connector=aiohttp.TCPConnector(limit=CONNECTIONS_MAX, keepalive_timeout=IDLE_S_MAX, ssl=self._account.tls),
            timeout=aiohttp.ClientTimeout(
                sock_connect=parse_duration_ms(self._options.connect_timeout) / 1_000,
                sock_read=parse_duration_ms(self._options.answer_timeout) / 1_000,
            ),
            middlewares=(send_once,),
            auto_decompress=False,
        )

    def _create_account(self) -> Account:
        with convert_import_errors():
            from garbagetruck.cluster.handlers.s3.aws import Account
        return Account(self._options, self._bundle)

    def _create_tokens(self) -> GoogleTokens:
        with convert_import_errors():
            from garbagetruck.cluster.handlers.s3.google_tokens import GoogleTokens
        return GoogleTokens(parse_duration_ms(self._options.answer_timeout) / 1_000)

    @property
    def bundle_problem(self) -> str:
        """A warning if the bundle of AWS's tools cannot be used, and otherwise "". Valid after `open`."""
        return self._account.bundle_problem

    async def close(self) -> None:
        session = self._session
        self._session = None
        if session is not None:
            await session.close()
        if self._tokens is not None:
            await self._tokens.close()

    async def yield_to_event_loop(self) -> None:
        """Yield to the event loop, so that a burst of requests does not starve the node's other tasks."""
        async with self._turns:
            await asyncio.sleep(0)

    async def request(
        self, operation: str, bucket: str, key: str = "", arguments: Fields | None = None, body: bytes = b""
    ) -> Answer:
        """Sign and send one request, and return the parsed response. The keys of `arguments` are S3's parameter names.

        Raise `StoreError` if the request fails. An error status for a `HEAD` request is returned instead of raised.
        """
        method, action = _OPERATIONS[operation]
        given = arguments or {}
        # An empty key would address the bucket itself, and an empty id or ETag would make the deletion unconditional.
        has_empty_value = not key or not all(given.values())
        if method == "DELETE" and has_empty_value:
            raise StoreError(f"{operation}: the store listed an empty key, id or ETag", of_target=True)
        assert self._session is not None, "the connection must be open"
        base = self._account.urls[bucket]
        query = urlencode({name: each for name, each in given.items() if name not in _HEADERS}, quote_via=quote)
        path = f"{base.raw_path.rstrip('/')}/{quote(key)}" if key else base.raw_path
        full_query = "&".join(part for part in (action, query) if part)
        url = URL(f"{base.origin()}{path}?{full_query}", encoded=True)
        headers = {name: given[name] for name in _HEADERS & given.keys()}
        headers["Host"] = str(base.host_port_subcomponent)
        if body:  # all stores accept an MD5 checksum, some require it, and some reject newer algorithms
            checksum = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
            headers.setdefault("Content-MD5", checksum)
        try:
            signed = await self._authorize(bucket, method, url, headers, body)
            data = io.BytesIO(body) if body else None  # aiohttp warns of large bytes
            sent = self._session.request(method, url, headers=signed, data=data, allow_redirects=False)
            async with sent as response:
                content = await response.read()
                if operation == "get_object" and response.status == HTTPStatus.OK:
                    return Answer(response.status, response.headers, {}, body=content)
                answer = _parse_response(response, content)
        except (aiohttp.ClientError, OSError, ET.ParseError, ValueError, LookupError) as error:
            # The text of a `ClientResponseError` may echo a token, so it is not shown.
            detail = "no HTTP" if isinstance(error, aiohttp.ClientResponseError) else error
            endpoint = str(base.origin())
            if base.scheme in getproxies():
                endpoint += f", ignoring {base.scheme}_proxy"
            raise StoreError(to_single_line(f"{operation}: {endpoint}: {type(error).__name__}: {detail}")) from None
        if self._tokens is not None and answer.status >= HTTPStatus.MULTIPLE_CHOICES:
            _hide_token(answer, signed)
            if answer.status == HTTPStatus.UNAUTHORIZED:
                self._tokens.discard(signed)
        if HTTPStatus.MULTIPLE_CHOICES <= answer.status <= HTTPStatus.BAD_REQUEST:
            _rewrite_wrong_region_message(answer, self._options.region)
        # An error response to HEAD has no body with an error code, so the caller interprets the status.
        if answer.status < HTTPStatus.MULTIPLE_CHOICES or method == "HEAD":
            return answer
        raise self._explain_refusal(operation, given, answer)

    async def request_google_json(self, path: str, arguments: Fields) -> Answer:
        """Send a `GET` to Google's JSON API, which takes only Google's own credentials. Return any status."""
        assert self._session is not None, "the connection must be open"
        assert self._tokens is not None, "the handler must use Google's credentials"
        url = URL(self._options.endpoint_url).with_path(path).with_query(arguments)
        headers = await self._tokens.get_headers()
        try:
            async with self._session.get(url, headers=headers, allow_redirects=False) as response:
                answer = Answer(response.status, response.headers, {}, body=await response.read())
        except (aiohttp.ClientError, OSError) as error:  # its text may echo the token
            raise StoreError(f"Google's JSON API: {url.origin()}: {type(error).__name__}") from None
        if answer.status == HTTPStatus.UNAUTHORIZED:
            self._tokens.discard(headers)
        return answer

    async def _authorize(self, bucket: str, method: str, url: URL, headers: Fields, body: bytes) -> Fields:
        """Return `headers` with a token or a signature. Raise `StoreError` if there are no credentials."""
        if self._tokens is not None:
            return {**headers, **await self._tokens.get_headers()}
        return await self._account.sign(bucket, method, url, headers, body)

    def _explain_refusal(self, operation: str, arguments: Fields, answer: Answer) -> StoreError:
        """Return the error for a response. After a denial, the machine's keys are also searched for again."""
        refused = parse_error_response(operation, answer.fields, answer.status, answer.headers)
        if refused.denied and not refused.of_target and operation not in _OPTIONAL:
            self._account.is_stale = True
        if answer.fields.get("Code") == "AccessDenied" and refused.lock is None:
            is_google = self._options.is_for_google or answer.headers.get("server") == GOOGLE_SERVER
            refused.needed_right = name_needed_rights(operation, arguments, is_google=is_google)
        return refused


def _hide_token(answer: Answer, headers: Mapping[str, str]) -> None:
    """Remove the request's bearer token from an error response, in case the server has echoed it."""
    token = headers["authorization"].removeprefix("Bearer ")
    answer.fields.update({name: text.replace(token, HIDDEN) for name, text in answer.fields.items()})


def _rewrite_wrong_region_message(answer: Answer, configured: str) -> None:
    """Rewrite the message of an error response that shows that the bucket is in another region.

    The store's own message does not name the bucket's region.
    """
    place = answer.headers.get("x-amz-bucket-region") or answer.fields.get("Region") or answer.fields.get("Endpoint")
    if place and place != configured:
        remedy = "set `region` and any `endpoint_url` to match, or give the bucket a handler of its own"
        answer.fields["Message"] = f"the bucket is in {place}, and the handler's region is {configured}; {remedy}"


def _parse_response(response: aiohttp.ClientResponse, body: bytes) -> Answer:
    """Parse an HTTP response into an `Answer`. Raise an error if a successful response has a body that is not XML.

    If an error response is not an S3 error document, such as a proxy's error page, only its status is used.
    """
    status = response.status
    has_failed = response.status >= HTTPStatus.MULTIPLE_CHOICES
    root = ET.Element("")
    may_lack_xml = has_failed or not body
    with suppress(ET.ParseError, ValueError, LookupError) if may_lack_xml else nullcontext():
        root = ET.fromstring(body)  # noqa: S314 - ElementTree loads no external entities
    if _strip_namespace(root) == "Error":
        # A store may send a success status, and then report an error in the body.
        error_status = status if has_failed else HTTPStatus.INTERNAL_SERVER_ERROR
        return Answer(error_status, response.headers, _parse_child_texts(root))
    if has_failed:
        return Answer(status, response.headers, {"Code": str(status), "Message": response.reason or ""})
    encoded = ("Key", "NextKeyMarker") if root.findtext("{*}EncodingType") == "url" else ()
    answer = Answer(status, response.headers, _parse_child_texts(root, encoded))
    for element in root:
        answer.entries[_strip_namespace(element)].append(_parse_child_texts(element, encoded))
    return answer


def _parse_child_texts(element: ET.Element, encoded: Sequence[str] = ()) -> Fields:
    """Return the text of each child element by tag name. The fields that are named in `encoded` are URL-decoded."""
    fields = {_strip_namespace(each): each.text or "" for each in element}
    return fields | {name: unquote_plus(fields[name]) for name in encoded if name in fields}


def _strip_namespace(element: ET.Element) -> str:
    """Return an XML element's tag without its namespace."""
    return element.tag.rpartition("}")[2]
