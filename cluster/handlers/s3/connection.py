"""Sends requests to an S3 store, reads the answers, and turns failures into `StoreError`.

Invariants:

- No request is retried or redirected, since each deletion needs its own check of `may_proceed` (I8).
- Every request has a timeout.
- No error contains a credential.

Must not know: claims, what an answer means. Runs on one event loop.
"""

import asyncio
import base64
import hashlib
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
from garbagetruck.cluster.handlers import importing_libraries
from garbagetruck.cluster.handlers.blocking import run_in_daemon_thread
from garbagetruck.cluster.handlers.http import send_once
from garbagetruck.cluster.handlers.s3.errors import StoreError, one_line, refusal
from garbagetruck.cluster.handlers.s3.options import S3Options

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.s3.aws import Account

CONNECTIONS_MAX = 100
IDLE_S_MAX = 12.0
"""Of a connection. AWS closes one after 20 s, and a request that meets this fails."""
REQUESTS_PER_TURN_MAX = 6
"""Of the loop. Preparing a request blocks it, and a batch may have hundreds."""

_OPERATIONS = {
    "abort_multipart_upload": ("DELETE", ""),
    "delete_object": ("DELETE", ""),
    "delete_objects": ("POST", "delete"),
    "get_bucket_versioning": ("GET", "versioning"),
    "get_object_legal_hold": ("GET", "legal-hold"),
    "get_object_retention": ("GET", "retention"),
    "head_bucket": ("HEAD", ""),
    "head_object": ("HEAD", ""),
    "list_multipart_uploads": ("GET", "uploads"),
    "list_object_versions": ("GET", "versions&encoding-type=url"),  # XML cannot hold every key
    "list_objects_v2": ("GET", "list-type=2&encoding-type=url"),
    "list_parts": ("GET", ""),
    "put_object": ("PUT", ""),
}
"""Each one's method, and the beginning of its query."""
_OPTIONAL = frozenset({"get_object_legal_hold", "get_object_retention"})
"""The account need not be allowed these operations, so their denial is no reason to read the credentials again."""
_HEADERS = frozenset({"If-Match", "x-goog-if-generation-match"})
"""The arguments that are no part of the query."""

Fields = dict[str, str]


@dataclass(frozen=True, slots=True)
class Answer:
    status: int
    headers: Mapping[str, str]
    """Their names may be written in any case."""
    fields: Fields
    """The texts of the elements right below the document's root."""
    entries: defaultdict[str, list[Fields]] = field(default_factory=lambda: defaultdict(list))
    """The same elements by their names, each with the texts of its own elements."""

    @property
    def is_of_marker(self) -> bool:
        """Whether the object that was asked for, or made by a deletion, is a deletion marker."""
        return self.headers.get("x-amz-delete-marker", "").lower() == "true"


class StoreConnection:
    """One endpoint, under one set of credentials. Made without touching anything."""

    _account: "Account"

    def __init__(self, options: S3Options) -> None:
        self._options = options
        self._session: aiohttp.ClientSession | None = None
        self._turns = asyncio.Semaphore(REQUESTS_PER_TURN_MAX)

    async def open(self) -> None:
        """Connect to nothing yet, so that a node starts while the store is down. Raises `StoreError`."""
        assert self._session is None, "a connection is opened once at a time"
        try:
            self._account = await run_in_daemon_thread(self._make_account)
        except Exception as error:  # botocore has no one root for its errors
            raise StoreError(f"the store's client cannot be made: {error}") from error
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

    def _make_account(self) -> "Account":
        with importing_libraries():
            from garbagetruck.cluster.handlers.s3.aws import Account
        return Account(self._options)

    async def close(self) -> None:
        session = self._session
        self._session = None
        if session is not None:
            await session.close()

    async def wait_for_turn(self) -> None:
        """Let the node's other work come between the many requests of a batch."""
        async with self._turns:
            await asyncio.sleep(0)

    async def request(
        self, operation: str, bucket: str, key: str = "", arguments: Fields | None = None, body: bytes = b""
    ) -> Answer:
        """Send one request, whose arguments have S3's own names. Raises `StoreError`, but not for a refused `HEAD`."""
        (method, action), given = _OPERATIONS[operation], arguments or {}
        if method == "DELETE" and not (key and all(given.values())):  # it would mean the bucket, or have no condition
            raise StoreError(f"{operation}: the store listed an empty key, id or ETag", of_target=True)
        assert self._session is not None, "it was opened"
        base = self._account.urls[bucket]
        query = urlencode({name: each for name, each in given.items() if name not in _HEADERS}, quote_via=quote)
        path = f"{base.raw_path.rstrip('/')}/{quote(key)}" if key else base.raw_path
        url = URL(f"{base.origin()}{path}?{'&'.join(filter(None, (action, query)))}", encoded=True)
        headers = {name: given[name] for name in _HEADERS & given.keys()} | {"Host": str(base.host_port_subcomponent)}
        if body:  # every store takes this checksum, some demand it, and some refuse the newer ones
            headers["Content-MD5"] = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        try:
            signed = await self._account.sign(bucket, method, url, headers, body)
            sent = self._session.request(method, url, headers=signed, data=body or None, allow_redirects=False)
            async with sent as response:
                answer = _read_answer(response, await response.read())
        except (aiohttp.ClientError, OSError, ET.ParseError, ValueError, LookupError) as error:
            said = "no HTTP" if isinstance(error, aiohttp.ClientResponseError) else error  # its text may echo a token
            where = f"{base.origin()}, ignoring {base.scheme}_proxy" if base.scheme in getproxies() else base.origin()
            raise StoreError(one_line(f"{operation}: {where}: {type(error).__name__}: {said}")) from None
        if HTTPStatus.MULTIPLE_CHOICES <= answer.status <= HTTPStatus.BAD_REQUEST:
            _name_region(answer, self._options.region)
        if answer.status < HTTPStatus.MULTIPLE_CHOICES or method == "HEAD":  # its refusal does not say why
            return answer
        refused = refusal(operation, answer.fields, answer.status, answer.headers)
        if refused.denied and not refused.of_target and operation not in _OPTIONAL:
            self._account.is_stale = True
        raise refused


def _name_region(answer: Answer, configured: str) -> None:
    """Replace the message of a refusal that tells where the bucket is. The store's own text leaves that out."""
    place = answer.headers.get("x-amz-bucket-region") or answer.fields.get("Region") or answer.fields.get("Endpoint")
    if place and place != configured:
        remedy = "set `region` and any `endpoint_url` to match, or give the bucket a handler of its own"
        answer.fields["Message"] = f"the bucket is in {place}, and the handler's region is {configured}; {remedy}"


def _read_answer(response: aiohttp.ClientResponse, body: bytes) -> Answer:
    """Raises for a success whose body is no XML. Of a proxy's error page, only the status counts."""
    status = response.status
    has_failed = response.status >= HTTPStatus.MULTIPLE_CHOICES
    root = ET.Element("")
    with suppress(ET.ParseError, ValueError, LookupError) if has_failed or not body else nullcontext():
        root = ET.fromstring(body)  # noqa: S314 - it loads no external entity
    if _name(root) == "Error":  # a store may fail after it has sent the status of a success
        return Answer(status if has_failed else HTTPStatus.INTERNAL_SERVER_ERROR, response.headers, _fields(root))
    if has_failed:
        return Answer(status, response.headers, {"Code": str(status), "Message": response.reason or ""})
    encoded = ("Key", "NextKeyMarker") if root.findtext("{*}EncodingType") == "url" else ()
    answer = Answer(status, response.headers, _fields(root, encoded))
    for element in root:
        answer.entries[_name(element)].append(_fields(element, encoded))
    return answer


def _fields(element: ET.Element, encoded: Sequence[str] = ()) -> Fields:
    fields = {_name(each): each.text or "" for each in element}
    return fields | {name: unquote_plus(fields[name]) for name in encoded if name in fields}


def _name(element: ET.Element) -> str:
    return element.tag.rpartition("}")[2]
