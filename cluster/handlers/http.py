"""The `http` handler, which sends deletion requests for paths below the configured base URL.

Invariants:

- A client chooses only a path below the base URL. The client gives plain text, and this module URL-encodes it.
- The base URL is unambiguous, and has no credentials, query or fragment. The base URLs of two handlers do not overlap.
- Connections go only to allowed addresses (see services.py), and redirects are not followed.
- Nothing is sent to another machine without TLS, unless `insecure_plaintext` is set (I21).
- Options cannot inject a header, or override one that the handler sets, except `User-Agent` and `Accept-Encoding`.
- The values of the configured headers are redacted from quoted response bodies (see `find_words_to_redact`).
- A proxy may answer in the service's place. So without `answer_header`, a web page reports no success, and a 404 counts
  only if the service shows that it serves the path (I17).
- At most `ANSWER_BYTES_MAX` of a response body are read, for at most `ANSWER_TIMEOUT_S`.

A delayed request, or one from a paused leader, may arrive after a newer request, and only the service can reject it.
So each request carries the fencing token, the generation and the idempotency key. A service that ignores them is safe
only if it never reuses a path that was cleaned.

This module does not deal with how the service carries out a deletion.
"""

import asyncio
import codecs
import hashlib
import hmac
import json
import re
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import ClassVar, Literal, NamedTuple, override
from urllib.parse import quote, unquote, urlsplit

import aiohttp
import msgspec
from aiohttp.abc import AbstractResolver, ResolveResult
from yarl import URL

from garbagetruck.cluster.handlers import RESERVED_PREFIX, STOPPED, Replaceable, services
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.examining import Findings
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Store
from garbagetruck.cluster.handlers.services import (
    PORTS,
    AddressRefusedError,
    Resolve,
    find_words_to_redact,
    format_response_excerpt,
)
from garbagetruck.cluster.handlers.settings import (
    HandlerSettingsError,
    find_secret,
    read_options,
    reject_empty_secret,
    serialize_store_options,
)

# -- Signatures --------------------------------------------------------------------------------------------------------
# A signature proves that a node of the cluster sent the request, and when. It covers everything that a service acts on:
# the method, path, `SIGNED_HEADERS`, body and time. docs/reference/handlers/http.md shows how to verify it.

SECRET_BYTES_MIN = 16
TIMESTAMP = "GarbageTruck-Timestamp"
SIGNATURE = "GarbageTruck-Signature"
VERSION = "v1"
SIGNED_HEADERS = (
    TIMESTAMP,
    "Idempotency-Key",
    "GarbageTruck-Cluster",
    "GarbageTruck-Namespace",
    "GarbageTruck-Resource",
    "GarbageTruck-Generation",
    "GarbageTruck-Fencing-Token",
    "GarbageTruck-Attempt",
)


def sign_headers(
    secret: str, *, now_s: float, method: str, path: str, headers: Mapping[str, str], body: bytes
) -> dict[str, str]:
    """Return `headers` with a timestamp and an HMAC signature of the request added.

    `path` must be URL-encoded exactly as it is sent. `now_s` is the Unix time.
    """
    stamped = {**headers, TIMESTAMP: str(int(now_s))}
    lines = (VERSION, method, path, *(stamped[name] for name in SIGNED_HEADERS), hashlib.sha256(body).hexdigest())
    digest = hmac.new(secret.encode(), "\n".join(lines).encode(), hashlib.sha256).hexdigest()
    return {**stamped, SIGNATURE: f"{VERSION}={digest}"}


# -- Options -----------------------------------------------------------------------------------------------------------

HEADERS_MAX = 32
_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,128}")  # RFC 9110 section 5.6.2
SAFE_IN_SEGMENT = ":@~"
"""The characters that are not URL-encoded in a path segment, besides letters, digits, `-`, `.` and `_`.

RFC 3986 section 3.3 allows more, but many services read `+` as a space, and drop what follows a `;`.
"""
SAFE_IN_HEADER = "!$&'()*,;=:@~"
"""The characters that are not URL-encoded when a namespace or resource name is sent in a header."""
_PLAIN_IN_BASE = "!$&'()*+,;=:@~/"
_RESERVED_HEADERS = frozenset(
    {"host", "content-length", "content-type", "transfer-encoding", "connection", "upgrade", "expect", "trailer", "te"}
    | {name.lower() for name in SIGNED_HEADERS}
)
RESERVED_HEADER_PREFIX = "garbagetruck-"


class HttpOptions(services.ServiceOptions, frozen=True, kw_only=True):
    """The options of an `http` handler."""

    base_url: str
    """The URL to which a client's path is appended: `https://host[:port][/path]`, or the same with `http://`."""
    insecure_plaintext: bool = False
    """Whether an `http://` address on another machine is allowed."""
    method: Literal["DELETE", "POST"] = "DELETE"
    headers: dict[str, str] = msgspec.field(default_factory=dict)
    """Extra headers to send with each request, such as credentials."""
    signing_secret: str = ""
    """The key that signs requests, shared with the service. If it is empty, they are not signed."""
    answer_header: str = ""
    """The name of a header that the service sets in every response, or "".

    A response without the header is assumed to come from a proxy, and fails the attempt.
    """

    @property
    def host_and_port(self) -> tuple[str, int]:
        """The host and port of the service. `base_url` must already have been validated."""
        parts = urlsplit(self.base_url)
        assert parts.hostname, "`base_url` must have a host after validation"
        return parts.hostname, parts.port or PORTS[parts.scheme]

    @property
    def base_path(self) -> str:
        """The path part of `base_url`, without a trailing slash."""
        return urlsplit(self.base_url.rstrip("/")).path

    @property
    def uses_tls(self) -> bool:
        return self.base_url.lower().startswith("https:")


def read_http_options(handler: str, options: Mapping[str, object]) -> HttpOptions:
    """Parse and validate the options of an `http` handler. Raises `HandlerSettingsError`."""
    parsed = read_options(handler, options, HttpOptions)
    for keys in (["signing_secret"], ["answer_header"], ["tls", "authority"]):
        reject_empty_secret(handler, options, *keys)
    _check_base_url(handler, parsed.base_url, parsed.allow_addresses)
    services.require_tls_off_loopback(handler, "base_url", parsed.base_url, is_waived=parsed.insecure_plaintext)
    if len(parsed.headers) > HEADERS_MAX:
        raise HandlerSettingsError(handler, "headers", "has too many entries", f"name at most {HEADERS_MAX}")
    seen: set[str] = set()
    for name, value in parsed.headers.items():
        option = f"headers.{name}"
        if not _TOKEN.fullmatch(name):
            raise HandlerSettingsError(handler, option, "is not a valid header name", "use letters, digits and dashes")
        if name.lower() in _RESERVED_HEADERS or name.lower().startswith(RESERVED_HEADER_PREFIX):
            raise HandlerSettingsError(handler, option, "is set by the handler itself", "leave it out")
        if name.lower() in seen:
            raise HandlerSettingsError(handler, option, "is named twice", "name it once")
        seen.add(name.lower())
        services.check_header_value(handler, option, value)
    if parsed.answer_header and not _TOKEN.fullmatch(parsed.answer_header):
        raise HandlerSettingsError(
            handler, "answer_header", "is not a valid header name", "use letters, digits and dashes"
        )
    if parsed.signing_secret:
        services.check_header_value(handler, "signing_secret", parsed.signing_secret)
    services.check_tls(handler, parsed.tls)
    if parsed.tls != services.TlsOptions() and not parsed.uses_tls:
        raise HandlerSettingsError(
            handler, "tls", "is set, but the address is not https", "write https:// in `base_url`"
        )
    return parsed


def _check_base_url(handler: str, base_url: str, allow_addresses: Sequence[str]) -> None:
    remedy = "write https://host[:port][/path], and put credentials in `headers`"
    parts = services.split_url(handler, "base_url", base_url, remedy)
    if parts.username is not None or parts.password is not None:
        raise HandlerSettingsError(handler, "base_url", "contains a user name or password", remedy)
    if parts.query or parts.fragment or base_url.endswith(("?", "#")):
        raise HandlerSettingsError(handler, "base_url", "contains a query or a fragment", remedy)
    # Line breaks and tabs make a URL ambiguous: `urlsplit` drops them, but other parsers do not.
    if not base_url.isprintable() or " " in base_url:
        raise HandlerSettingsError(handler, "base_url", "contains spaces or control characters", remedy)
    # The path must be canonically encoded, or the signed path would differ from the one that is sent.
    is_canonical = quote(unquote(parts.path), safe=_PLAIN_IN_BASE) == parts.path
    has_dot_segment = any(part in (".", "..") for part in parts.path.split("/"))
    if not is_canonical or has_dot_segment:
        raise HandlerSettingsError(
            handler, "base_url", "has `.`, `..` or a non-standard URL encoding in its path", remedy
        )
    services.check_host(handler, "base_url", parts.hostname or "", allow_addresses, remedy)


# -- From a status to a result -----------------------------------------------------------------------------------------

FOUND = range(200, 300)
NOT_FOUND = 404
GONE = frozenset({NOT_FOUND, 410})
MISDIRECTED = 421
_MULTI_STATUS = 207
"""HTTP 207 Multi-Status, which means that a part of the `DELETE` failed (RFC 4918 section 9.6.1)."""
_PUT_OFF = {
    202: "the service has accepted the cleanup, but has not finished it",
    425: "the service says that the request came too early",
    429: "the service is receiving too many requests",
    503: "the service is temporarily unavailable",
}
_UNAVAILABLE = 503
"""HTTP 503, which counts as a request to retry later only if it comes with `Retry-After`.

A load balancer sends 503 without that header when its service is down, and the breaker has to count that as a failure.
"""
_REDIRECTS = range(300, 400)
_REFUSALS = range(400, 500)
_RETRYABLE_REFUSALS = {
    401: "the service does not accept the credentials; correct `headers` or `signing_secret`",
    403: "the service does not allow the deletion; correct `headers`, or its permissions",
    408: "the service waited too long for the request",
    409: "the target's current state does not allow its deletion",
    412: "the service has seen a higher fencing token, or another precondition has failed",
    MISDIRECTED: "the request came to a server that does not answer for this address",
    423: "the target is locked",
}
_TARGET_SPECIFIC_STATUSES = frozenset({_MULTI_STATUS, 409, 412, 423})
"""The HTTP statuses that indicate a problem with one target, and not with the whole service."""


def is_retry_later_response(status: int, again_in_s: float | None) -> bool:
    """Return True if the response only asks the caller to try again later, which does not count as a failure."""
    return status in _PUT_OFF and (status != _UNAVAILABLE or again_in_s is not None)


def response_to_result(
    status: int, answer: bytes, secrets: Sequence[str] = (), again_in_s: float | None = None
) -> CleanupResult:
    """Convert an HTTP response to a `CleanupResult`.

    Unless the target is gone, the result quotes the response body `answer`, with `secrets` redacted.
    """
    detail = format_response_excerpt(answer, secrets)
    if is_retry_later_response(status, again_in_s):
        return CleanupResult.accepted(
            f"{status}: {_PUT_OFF[status]}{detail}", again_in_s=again_in_s, put_off=status != HTTPStatus.ACCEPTED
        )
    if status in FOUND and status != _MULTI_STATUS:
        return CleanupResult.done()
    if status in GONE:
        return CleanupResult.already_gone()
    error = f"{status}: {_describe_failure_status(status)}{detail}"
    is_redirect_or_refusal = status in _REDIRECTS or status in _REFUSALS
    retryable = status in _RETRYABLE_REFUSALS or not is_redirect_or_refusal
    return CleanupResult.failed(
        error, retryable=retryable, again_in_s=again_in_s, of_target=status in _TARGET_SPECIFIC_STATUSES
    )


def _describe_failure_status(status: int) -> str:
    if status == _MULTI_STATUS:
        return "the service removed only a part of the target"
    if status in _REDIRECTS:
        return (
            "the service sent a redirect, which the handler does not follow; "
            "correct `base_url`, or use the exact path that the service expects"
        )
    if status in _REFUSALS:
        return _RETRYABLE_REFUSALS.get(status, "the service refuses the request")
    return "the service failed"


# -- Whose answer it is ------------------------------------------------------------------------------------------------

_PAGE_STARTS = (b"<!doctype html", b"<html")
_PADDING = b" \t\n\r\v\f\0" + codecs.BOM_UTF8
_BARE_NOT_FOUND = (
    "404, which may come from a proxy or a wrong `base_url`; "
    "let the service answer 204 or 410 if the target is gone, or set `answer_header`"
)
_WEB_PAGE = (
    "the answer is a web page, such as a proxy's or a login's; "
    "check `base_url` and `headers`, and let the service answer 204, or set `answer_header`"
)


def _may_become_page(body: bytes) -> bool:
    """Return True if this start of a body is too short, without its padding, to show whether a page begins."""
    start = body.lstrip(_PADDING).lower()
    return any(each.startswith(start) for each in _PAGE_STARTS)


class _Answer(NamedTuple):
    """A response with the start of its body."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    is_whole: bool

    @property
    def is_web_page(self) -> bool:
        """Flask and Express call any text HTML, so that type alone makes no page."""
        kind = self.headers.get("Content-Type", "").lower()
        if self.body.lstrip(_PADDING).lower().startswith(_PAGE_STARTS):
            return True
        is_undecided = not self.is_whole and _may_become_page(self.body)
        if "html" not in kind:
            return is_undecided and bool(self.body) and "json" not in kind  # Blanks may keep a JSON answer alive.
        has_body = self.status != HTTPStatus.NO_CONTENT and self.headers.get("Content-Length") != "0"
        is_unread = is_undecided or not self.body or "Content-Encoding" in self.headers
        return b"<" in self.body or (has_body and is_unread)

    def shows_route(self, method: str) -> bool:
        """Return True if this answer to `OPTIONS` shows that the 404 to `method` has come from a route for the path.

        A server that answers 405 here would have done so for `method`, too, if it lacked that. Its `Allow` may name the
        methods of only one route, as FastAPI's does.
        """
        allowed = self.headers.get("Allow", "").upper().replace(",", " ").split()
        if self.status == HTTPStatus.METHOD_NOT_ALLOWED:
            return bool(allowed)
        return self.status in FOUND and method in allowed


# -- The check ---------------------------------------------------------------------------------------------------------

CHECK_PATH = f"{RESERVED_PREFIX}check"
_LACKS_HEAD = (HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED)
_OUTAGES = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)
_DENIALS = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


def _judge_harmless_answer(response: aiohttp.ClientResponse, options: HttpOptions) -> str:
    """Return why deletions would probably fail, if the check's `HEAD` got this answer. Otherwise return ""."""
    status = response.status
    only_wants_slash = response.headers.get("Location", "").endswith(f"{CHECK_PATH}/")
    if status in _LACKS_HEAD or only_wants_slash:
        return ""
    if status in _DENIALS:
        # The request has no signature, because it belongs to no claim.
        return "" if options.signing_secret else f"{_RETRYABLE_REFUSALS[status]}, unless it refuses only HEAD"
    if status in _REDIRECTS or status == MISDIRECTED:
        return _describe_failure_status(status)
    if status in _OUTAGES:
        return "the service is unavailable, or its proxy cannot reach it; start the service"
    if options.answer_header and options.answer_header not in response.headers:
        return f"the answer lacks {options.answer_header}, which fails every cleanup; correct `answer_header`"
    return ""


# -- The handler -------------------------------------------------------------------------------------------------------

ANSWER_BYTES_MAX = 2_048
ANSWER_TIMEOUT_S = 2.0
"""The timeout for reading a response body, which adds detail, and shows whether the answer is a web page."""
CONNECT_TIMEOUT_S = 5.0
"""The timeout for connecting, including both the TCP and the TLS handshake."""
HEADER_BYTES_MAX = 8_192
"""The maximum size of a response's status line, and of each of its headers."""
_NOT_CONNECTED = (AddressRefusedError, aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)


class HttpHandler(services.ServiceHandler[HttpOptions]):
    """A handler that sends a `DELETE` or `POST` request for each attempt.

    If that gets a 404, further requests find out whether the path's trailing slash is wrong, and who has answered.

    `clock_s` must return the Unix time, which is used for signatures and for `Retry-After` dates.
    """

    scheme: ClassVar[str] = "http"
    slash_at_end: ClassVar[bool] = True

    _sent_secrets: tuple[str, ...] = ()
    _session: Replaceable[aiohttp.ClientSession] | None = None
    _context: ssl.SSLContext | None = None

    @property
    def _base_url(self) -> str:
        return self._options.base_url.rstrip("/")

    @property
    def _redacted_base_url(self) -> str:
        """The base URL to show in errors, which the cluster stores. If its path is a secret, the path is masked."""
        for store in self._stores:
            is_path_masked = not store.place.endswith(self._options.base_path)
            if is_path_masked:
                return store.place
        return self._base_url

    @override
    def examine(self) -> Findings:
        if problems := self.check():
            return Findings(problems=problems)
        return Findings(warnings=asyncio.run(self._try_harmless_request(self._load_credentials())))

    @override
    def check(self) -> Sequence[str]:
        """Connect to the service, without a request. Only a failure of that is a problem."""
        host, port = self._options.host_and_port
        try:
            context = self._load_credentials()
            addresses = self._allowed.require_allowed(host, services.resolve_blocking(host, port))
            with _connect_to_any(addresses, port) as connection:
                if context is not None:
                    context.wrap_socket(connection, server_hostname=self._options.tls.server_name or host).close()
        except (HandlerSettingsError, AddressRefusedError) as error:
            return [str(error)]
        except OSError as error:
            remedy = "start the service, or correct `base_url` or `tls`"
            return [f"{self._redacted_base_url} cannot be reached: {error}; {remedy}"]
        return ()

    async def _try_harmless_request(self, context: ssl.SSLContext | None) -> Sequence[str]:
        """Send `HEAD` for a path that names nothing, and warn if the answer shows that a deletion would fail."""
        request = f"HEAD {self._redacted_base_url}/{CHECK_PATH}"
        session = self._new_session(context)
        try:
            async with session.value.head(
                URL(f"{self._base_url}/{CHECK_PATH}", encoded=True),
                allow_redirects=False,
                server_hostname=self._options.tls.server_name or None,
                timeout=aiohttp.ClientTimeout(total=services.CHECK_TIMEOUT_S),
            ) as response:
                status = response.status
                doubt = _judge_harmless_answer(response, self._options)
        except (AddressRefusedError, aiohttp.ClientError, OSError) as error:
            remedy = "check the scheme and the port in `base_url`, and whether the service wants a `tls.certificate`"
            return [f"{request} got no answer ({type(error).__name__}); {remedy}"]
        finally:
            await session.release()
        return [f"{request} got {status}: {doubt}"] if doubt else []

    @override
    async def start(self) -> None:
        self._context = await self._run_blocking(self._load_credentials)
        self._sent_secrets = find_words_to_redact(self._options.headers.values())
        self._session = self._new_session(self._context)

    def _new_session(self, context: ssl.SSLContext | None) -> Replaceable[aiohttp.ClientSession]:
        session = aiohttp.ClientSession(
            headers={"Accept-Encoding": "identity", "User-Agent": "garbagetruck", **self._options.headers},
            connector=aiohttp.TCPConnector(
                limit=0,  # The executor already limits the number of concurrent attempts.
                resolver=_CheckingResolver(self._allowed, self._resolve),
                ttl_dns_cache=services.RESOLVED_FOR_S,
                ssl=context or True,
            ),
            cookie_jar=aiohttp.DummyCookieJar(),
            middlewares=(send_once,),
            auto_decompress=False,
            trust_env=False,
            max_line_size=HEADER_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
        )
        return Replaceable(session, aiohttp.ClientSession.close)

    @override
    async def stop(self) -> None:
        session = self._session
        self._session = None
        if session is not None:
            await session.release()

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        method = self._options.method
        path = _encode_path(call.parameters)
        if not call.may_proceed():
            return CleanupResult.failed(STOPPED, untouched=True)
        answer = None
        try:
            answer = await self._ask(method, path, call)
            if answer.status == NOT_FOUND and self._is_from_service(answer.headers):
                return await self._follow_up_not_found(answer, path, call)
            return self._read_answer(answer)
        except (AddressRefusedError, aiohttp.ClientError, OSError) as error:
            unsent = answer is None and isinstance(error, _NOT_CONNECTED)
            return CleanupResult.failed(self._describe_error(error), untouched=unsent)

    async def _follow_up_not_found(self, answer: _Answer, path: str, call: CleanupCall) -> CleanupResult:
        """Return the result of a 404, which is *already gone* only on evidence."""
        method = self._options.method
        if method == "DELETE" and await self._exists_with_slash_toggled(path, call):
            existing_path = _toggle_slash(call.parameters["path"])
            error = f"{NOT_FOUND}, but {existing_path} exists; use the exact path that the service expects"
            return CleanupResult.failed(error, retryable=False, of_target=True)
        if self._options.answer_header:
            return self._read_answer(answer)
        if not (await self._ask("OPTIONS", path, call)).shows_route(method):
            # The service may answer so for each missing target, and must still get the other cleanups.
            detail = format_response_excerpt(answer.body, self._sent_secrets)
            return CleanupResult.failed(_BARE_NOT_FOUND + detail, of_target=True)
        if not call.may_proceed():
            return CleanupResult.failed(STOPPED)
        # The proxy may have got its route back only after the first request.
        return self._read_answer(await self._ask(method, path, call))

    def _read_answer(self, answer: _Answer) -> CleanupResult:
        again_in_s = services.retry_after_s(answer.headers, self._clock_s())
        if doubt := self._describe_doubt(answer):
            detail = format_response_excerpt(answer.body, self._sent_secrets)
            return CleanupResult.failed(f"{answer.status}: {doubt}{detail}", again_in_s=again_in_s)
        return response_to_result(answer.status, answer.body, self._sent_secrets, again_in_s)

    def _describe_doubt(self, answer: _Answer) -> str:
        """Return why the answer seems not to come from the service, or ""."""
        header = self._options.answer_header
        if not self._is_from_service(answer.headers):
            return f"the response lacks the header {header}, so it did not come from the service"
        claims_success = answer.status in FOUND or answer.status == HTTPStatus.GONE
        return _WEB_PAGE if claims_success and answer.is_web_page and not header else ""

    async def _ask(self, method: str, path: str, call: CleanupCall) -> _Answer:
        async with self._request(method, path, call) as response:
            body = await _read_body_start(response)
            return _Answer(response.status, response.headers, body, is_whole=response.content.at_eof())

    def _describe_error(self, error: Exception) -> str:
        if isinstance(error, AddressRefusedError):
            return str(error)
        if isinstance(error, TimeoutError):
            detail = "the request timed out"
        elif isinstance(error, aiohttp.ClientResponseError):
            # This error's text has the whole URL and a part of the response, and either may contain a secret.
            detail = "the response is not valid HTTP"
        else:
            detail = f"{type(error).__name__}{format_response_excerpt(str(error), self._sent_secrets)}"
        return f"{self._options.method} {self._redacted_base_url}: {detail}"

    @asynccontextmanager
    async def _request(self, method: str, path: str, call: CleanupCall) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send one request, without retries or redirects. `path` is URL-encoded, and relative to the base URL."""
        session = self._session
        assert session is not None, "the handler must be started first"
        body = json.dumps(_build_json_body(call)).encode() if method == "POST" else b""
        request = session.value.request(
            method,
            URL(f"{self._base_url}/{path}", encoded=True),  # Encoding the path again would invalidate the signature.
            headers=self._build_headers(call, method, f"{self._options.base_path}/{path}", body),
            data=body or None,
            allow_redirects=False,
            server_hostname=self._options.tls.server_name or None,
            # The total timeout must be positive, because aiohttp treats 0 as no timeout.
            timeout=aiohttp.ClientTimeout(total=max(call.remaining_s(), 0.001), connect=CONNECT_TIMEOUT_S),
        )
        async with session.use(), request as response:
            if response.status == MISDIRECTED and self._session is session:
                # After HTTP 421, the next attempt must use a new connection (RFC 9110 section 15.5.20). The current
                # connection may already be back in the pool, so replace the whole session.
                self._session = self._new_session(self._context)
                await session.release()
            yield response

    def _is_from_service(self, headers: Mapping[str, str]) -> bool:
        return not self._options.answer_header or self._options.answer_header in headers

    async def _exists_with_slash_toggled(self, path: str, call: CleanupCall) -> bool:
        """Return True if the target exists only when its trailing slash is added or removed.

        Many services treat the two forms as different URLs. The original form must also be reported as missing, because
        a catch-all page would respond with success to any path.
        """
        for variant, expected in ((_toggle_slash(path), FOUND), (path, GONE)):
            async with self._request("HEAD", variant, call) as response:
                if response.status not in expected or not self._is_from_service(response.headers):
                    return False
        return True

    def _load_credentials(self) -> ssl.SSLContext | None:
        """Load the TLS context, and check the length of the signing secret. Blocks. Raises `HandlerSettingsError`."""
        context = services.load_tls_context(self._name, self._options.tls) if self._options.uses_tls else None
        if 0 < len(self._options.signing_secret) < SECRET_BYTES_MIN:
            remedy = f"use at least {SECRET_BYTES_MIN} characters; `openssl rand -hex 32` generates a suitable secret"
            raise HandlerSettingsError(self._name, "signing_secret", "is too short", remedy)
        return context

    def _build_headers(self, call: CleanupCall, method: str, path: str, body: bytes) -> dict[str, str]:
        headers = _build_call_headers(call)
        if secret := self._options.signing_secret:
            headers = sign_headers(secret, now_s=self._clock_s(), method=method, path=path, headers=headers, body=body)
        return {**headers, "Content-Type": "application/json"} if body else headers


class _CheckingResolver(AbstractResolver):
    """An aiohttp resolver that refuses host names with forbidden addresses.

    aiohttp does not call it for literal IP addresses, so those are checked when the options are parsed.
    """

    def __init__(self, allowed: services.AllowedAddresses, resolver: Resolve) -> None:
        self._allowed = allowed
        self._resolver = resolver

    @override
    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        del family
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=0,
                flags=socket.AI_NUMERICHOST,
            )
            for address in await self._allowed.resolve(host, port, self._resolver)
        ]

    @override
    async def close(self) -> None:
        pass


class ConnectionBrokenError(aiohttp.ClientError):
    """Raised when the connection breaks after the request may already have been sent."""


async def send_once(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """An aiohttp middleware that prevents the automatic retry of a `DELETE` whose connection broke.

    Such a retry would be sent without checking again, with `may_proceed`, that the attempt is still allowed to delete
    (I8).
    """
    try:
        return await send(request)
    except aiohttp.ClientConnectorError:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise ConnectionBrokenError(str(error)) from error


def make_http_handler_factory(
    run_blocking: RunBlocking,
    *,
    resolve: Resolve = services.resolve_with_system_resolver,
    wall_s: Callable[[], float] = time.time,
) -> Callable[[Mapping[str, object], str], HttpHandler]:
    """Return the factory for all `http` handlers of a process.

    The factory raises `HandlerSettingsError` for invalid options, and for a base URL that overlaps another handler's.
    """
    bases: dict[str, tuple[str, ...]] = {}

    def create_handler(options: Mapping[str, object], name: str) -> HttpHandler:
        parsed = read_http_options(name, options)
        host, port = parsed.host_and_port
        path = parsed.base_path.strip("/")
        segments = path.split("/") if path else []
        base = (services.normalize_host(host), str(port), *segments)
        for owner, other in bases.items():
            overlaps = base[: len(other)] == other[: len(base)]
            if owner != name and overlaps:
                problem = f"overlaps the base_url of handlers.{owner}"
                remedy = "use one handler for the service, or give the handlers paths that do not overlap"
                raise HandlerSettingsError(name, "base_url", problem, remedy)
        bases[name] = base
        return HttpHandler(
            name, parsed, run_blocking, resolve, clock_s=wall_s, store=_describe_store(name, parsed, options)
        )

    return create_handler


def _describe_store(name: str, parsed: HttpOptions, given: Mapping[str, object]) -> Store:
    """Describe the service as a `Store`.

    Secret headers are credentials, so they are left out. Other headers are included, because they may select a tenant.
    """
    path = parsed.base_path
    if path and find_secret(given, "base_url"):  # The path may contain a token, as in a webhook URL.
        path = f"/(a secret path, {hashlib.sha256(path.encode()).hexdigest()[:12]})"
    options = serialize_store_options(
        method="" if parsed.method == "DELETE" else parsed.method,
        headers={key.lower(): value for key, value in parsed.headers.items() if not find_secret(given, "headers", key)},
        server_name=parsed.tls.server_name_override(parsed.host_and_port[0]),
    )
    return Store("", services.store_address_from_url(parsed.base_url) + path, f"{HttpHandler.scheme}:/{name}", options)


def _connect_to_any(addresses: Sequence[str], port: int) -> socket.socket:
    """Return a connection to the first address that accepts one. Raises the last `OSError` if none does."""
    failure = OSError()
    for address in addresses:
        try:
            return socket.create_connection((address, port), services.CHECK_TIMEOUT_S)
        except OSError as error:
            failure = error
    raise failure


def _encode_path(parameters: Mapping[str, str]) -> str:
    """Return the URL-encoded form of the client's `path` parameter. Raises `InvalidParametersError`."""
    path = "/".join(
        quote(segment, safe=SAFE_IN_SEGMENT) for segment in services.parse_path_segments(parameters, slash_at_end=True)
    )
    return f"{path}/" if parameters["path"].endswith("/") else path


def _toggle_slash(path: str) -> str:
    return path[:-1] if path.endswith("/") else f"{path}/"


async def _read_body_start(response: aiohttp.ClientResponse) -> bytes:
    """Return the start of the response body, as far as it comes within `ANSWER_TIMEOUT_S`. Read on past padding."""
    body = b""
    with suppress(TimeoutError, aiohttp.ClientError):
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            while len(body) < ANSWER_BYTES_MAX and _may_become_page(body) and not response.content.at_eof():
                body += await response.content.read(ANSWER_BYTES_MAX - len(body))
    return body


def _build_call_headers(call: CleanupCall) -> dict[str, str]:
    return {
        "Idempotency-Key": call.idempotency_key,
        "GarbageTruck-Cluster": quote(call.cluster_id, safe=""),
        "GarbageTruck-Namespace": quote(call.namespace, safe=SAFE_IN_HEADER),
        "GarbageTruck-Resource": quote(call.resource, safe=SAFE_IN_HEADER + "/"),
        "GarbageTruck-Generation": str(call.generation),
        "GarbageTruck-Fencing-Token": str(call.fencing_token),
        "GarbageTruck-Attempt": str(call.attempt),
    }


def _build_json_body(call: CleanupCall) -> dict[str, object]:
    return {
        "cluster": call.cluster_id,
        "namespace": call.namespace,
        "resource": call.resource,
        "generation": call.generation,
        "fencing_token": call.fencing_token,
        "idempotency_key": call.idempotency_key,
        "attempt": call.attempt,
        "parameters": dict(call.parameters),
    }
