"""The `http` handler: turns an attempt into one request for a deletion below the configured base address.

Invariants:

- A client chooses only a path below the base, as plain text that is encoded here.
- The base is unambiguous, and has no credentials, query or fragment. No two handlers reach the same paths.
- Connections go only to allowed addresses (services.py), and no redirect is followed.
- Options cannot inject a header or override the handler's own. No error contains a header's value.
- At most `ANSWER_BYTES_MAX` of a body are read, for at most `ANSWER_TIMEOUT_S`.

Only the service can fence: a request of a paused leader, or a delayed one, may arrive after a later one. So each
request carries token, generation and idempotency key. A service that ignores them is safe only if it never reuses a
path that was cleaned.

Must not know: what the service does.
"""

import asyncio
import hashlib
import hmac
import json
import re
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import ClassVar, Literal
from urllib.parse import quote, unquote, urlsplit

import aiohttp
import msgspec
from aiohttp.abc import AbstractResolver, ResolveResult
from typing_extensions import override
from yarl import URL

from garbagetruck.cluster.handlers import STOPPED, Replaceable, services
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Store
from garbagetruck.cluster.handlers.services import PORTS, AddressRefusedError, Resolve, secrets_in, shown
from garbagetruck.cluster.handlers.settings import (
    HandlerSettingsError,
    read_options,
    refuse_empty_secret,
    secret_at,
    store_options,
)

# -- Signatures --------------------------------------------------------------------------------------------------------
# A signature proves that a node of the cluster sent the request, and when. It covers everything that a service decides
# by: method, path, the handler's own headers, body and time. docs/reference/handlers/http.md shows how to verify it.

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


def signed_headers(
    secret: str, *, now_s: float, method: str, path: str, headers: Mapping[str, str], body: bytes
) -> dict[str, str]:
    """`headers` with time and signature. `path` is as it is sent, encoded; `now_s` counts from 1970."""
    stamped = {**headers, TIMESTAMP: str(int(now_s))}
    lines = (VERSION, method, path, *(stamped[name] for name in SIGNED_HEADERS), hashlib.sha256(body).hexdigest())
    digest = hmac.new(secret.encode(), "\n".join(lines).encode(), hashlib.sha256).hexdigest()
    return {**stamped, SIGNATURE: f"{VERSION}={digest}"}


# -- Options -----------------------------------------------------------------------------------------------------------

HEADERS_MAX = 32
_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,128}")  # RFC 9110 section 5.6.2
SAFE_IN_SEGMENT = ":@~"
"""Characters of a segment that are sent unencoded, besides letters, digits, `-`, `.` and `_`.

RFC 3986 section 3.3 allows more, but many services read `+` as a space, and drop what follows a `;`.
"""
SAFE_IN_HEADER = "!$&'()*,;=:@~"
"""The same for names that are sent in headers."""
_PLAIN_IN_BASE = "!$&'()*+,;=:@~/"
_OURS = frozenset(
    {"host", "content-length", "content-type", "transfer-encoding", "connection", "upgrade", "expect", "trailer", "te"}
    | {name.lower() for name in SIGNED_HEADERS}
)
OUR_PREFIX = "garbagetruck-"


class HttpOptions(services.ServiceOptions, frozen=True, kw_only=True):
    """The options of an `http` handler."""

    base_url: str
    """Where requests go: a client's path is appended. `https://host[:port][/path]`, or `http://`."""
    method: Literal["DELETE", "POST"] = "DELETE"
    headers: dict[str, str] = msgspec.field(default_factory=dict)
    """Sent with each request, a credential for example."""
    signing_secret: str = ""
    """The key that signs requests, shared with the service. If it is empty, they are not signed."""
    answer_header: str = ""
    """A header that the service sets. An answer without it counts as a proxy's. Empty: any answer counts."""

    @property
    def host_and_port(self) -> tuple[str, int]:
        """Host and port of the service, for a `base_url` that was checked."""
        parts = urlsplit(self.base_url)
        assert parts.hostname, "it was checked"
        return parts.hostname, parts.port or PORTS[parts.scheme]

    @property
    def base_path(self) -> str:
        """The path that clients' paths are appended to, without a slash at its end."""
        return urlsplit(self.base_url.rstrip("/")).path

    @property
    def encrypted(self) -> bool:
        return self.base_url.lower().startswith("https:")


def read_http_options(handler: str, options: Mapping[str, object]) -> HttpOptions:
    """Read and check the options. Raises `HandlerSettingsError`."""
    read = read_options(handler, options, HttpOptions)
    for keys in (["signing_secret"], ["answer_header"], ["tls", "authority"]):
        refuse_empty_secret(handler, options, *keys)
    _check_base(handler, read.base_url, read.allow_addresses)
    if len(read.headers) > HEADERS_MAX:
        raise HandlerSettingsError(handler, "headers", "are too many", f"name at most {HEADERS_MAX}")
    seen: set[str] = set()
    for name, value in read.headers.items():
        option = f"headers.{name}"
        if not _TOKEN.fullmatch(name):
            raise HandlerSettingsError(handler, option, "is not a header's name", "use letters, digits and dashes")
        if name.lower() in _OURS or name.lower().startswith(OUR_PREFIX):
            raise HandlerSettingsError(handler, option, "is set by the handler itself", "leave it out")
        if name.lower() in seen:
            raise HandlerSettingsError(handler, option, "is named twice", "name it once")
        seen.add(name.lower())
        services.check_sendable(handler, option, value)
    if read.answer_header and not _TOKEN.fullmatch(read.answer_header):
        raise HandlerSettingsError(handler, "answer_header", "is not a header's name", "use letters, digits and dashes")
    if read.signing_secret:
        services.check_sendable(handler, "signing_secret", read.signing_secret)
    services.check_tls(handler, read.tls)
    if read.tls != services.TlsOptions() and not read.encrypted:
        raise HandlerSettingsError(
            handler, "tls", "is set, but the address is not https", "write https:// in `base_url`"
        )
    return read


def _check_base(handler: str, base_url: str, allow_addresses: Sequence[str]) -> None:
    remedy = "write https://host[:port][/path], and credentials as headers"
    parts = services.split_url(handler, "base_url", base_url, remedy)
    if parts.username is not None or parts.password is not None:
        raise HandlerSettingsError(handler, "base_url", "holds credentials", remedy)
    if parts.query or parts.fragment or base_url.endswith(("?", "#")):
        raise HandlerSettingsError(handler, "base_url", "holds a query or a fragment", remedy)
    # urlsplit drops line breaks and tabs, but other parsers do not.
    if not base_url.isprintable() or " " in base_url:
        raise HandlerSettingsError(handler, "base_url", "holds spaces or control characters", remedy)
    # The path must be canonically encoded, or the signed path would differ from the one that is sent.
    plain = quote(unquote(parts.path), safe=_PLAIN_IN_BASE) == parts.path
    if not plain or any(part in (".", "..") for part in parts.path.split("/")):
        raise HandlerSettingsError(handler, "base_url", "holds a path that is not plain", remedy)
    services.check_host(handler, "base_url", parts.hostname or "", allow_addresses, remedy)


# -- From a status to a result -----------------------------------------------------------------------------------------

FOUND = range(200, 300)
NOT_FOUND = 404
GONE = frozenset({NOT_FOUND, 410})
MISDIRECTED = 421
_IN_PART = 207
"""Multi-Status: a part of the `DELETE` failed (RFC 4918 section 9.6.1)."""
_PUT_OFF = {
    202: "the service has taken the request, and has yet to carry it out",
    425: "the service says that the request came too early",
    429: "the service has too many requests",
    503: "the service is temporarily unavailable",
}
_UNAVAILABLE = 503
"""Without `Retry-After`, a load balancer sends this when its service is down. The breaker has to count that."""
_REDIRECTS = range(300, 400)
_REFUSALS = range(400, 500)
_RETRYABLE_REFUSALS = {
    401: "the service does not accept the credentials; correct `headers` or `signing_secret`",
    403: "the service does not allow it; correct `headers`, or its permissions",
    408: "the service waited too long for the request",
    409: "the thing is in a state that does not allow it now",
    412: "the service has seen a higher token or another condition is not met",
    MISDIRECTED: "the request came to a server that does not answer for this address",
    423: "the thing is locked",
}
_OF_TARGET = frozenset({_IN_PART, 409, 412, 423})
"""Statuses that concern one target, and not the whole service."""


def is_put_off(status: int, again_in_s: float | None) -> bool:
    """Whether an answer asks the caller to try again later, which is not a failure."""
    return status in _PUT_OFF and (status != _UNAVAILABLE or again_in_s is not None)


def result_of(
    status: int, answer: bytes, secrets: Sequence[str] = (), again_in_s: float | None = None
) -> CleanupResult:
    """Translate a status. Unless the target is gone, the result quotes `answer`, with `secrets` hidden."""
    said = shown(answer, secrets)
    if is_put_off(status, again_in_s):
        return CleanupResult.accepted(
            f"{status}: {_PUT_OFF[status]}{said}", again_in_s=again_in_s, put_off=status != HTTPStatus.ACCEPTED
        )
    if status in FOUND and status != _IN_PART:
        return CleanupResult.done()
    if status in GONE:
        return CleanupResult.already_gone()
    error = f"{status}: {_problem(status)}{said}"
    retryable = status in _RETRYABLE_REFUSALS or not (status in _REDIRECTS or status in _REFUSALS)
    return CleanupResult.failed(error, retryable=retryable, again_in_s=again_in_s, of_target=status in _OF_TARGET)


def _problem(status: int) -> str:
    if status == _IN_PART:
        return "the service removed a part only"
    if status in _REDIRECTS:
        return "the service redirects, which is not followed; correct `base_url`, or name the path as the service does"
    if status in _REFUSALS:
        return _RETRYABLE_REFUSALS.get(status, "the service refuses")
    return "the service failed"


# -- The handler -------------------------------------------------------------------------------------------------------

ANSWER_BYTES_MAX = 2_048
ANSWER_TIMEOUT_S = 2.0
"""For reading the body. The status decides the result; the body only explains it."""
CONNECT_TIMEOUT_S = 5.0
"""For TCP and TLS together."""
HEADER_BYTES_MAX = 8_192
"""The limit for an answer's status line, and for each of its headers."""
_NOT_CONNECTED = (AddressRefusedError, aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)


class HttpHandler(services.ServiceHandler[HttpOptions]):
    """Sends one `DELETE` or `POST` for each attempt. `clock_s` is Unix time, for signatures and `Retry-After`."""

    scheme: ClassVar[str] = "http"
    slash_at_end: ClassVar[bool] = True

    _sent_secrets: tuple[str, ...] = ()
    _session: Replaceable[aiohttp.ClientSession] | None = None
    _context: ssl.SSLContext | None = None

    @property
    def _base(self) -> str:
        return self._options.base_url.rstrip("/")

    @property
    def _shown_base(self) -> str:
        """For errors, which are stored. The place ends otherwise if the path is a secret."""
        return next(
            (each.place for each in self._stores if not each.place.endswith(self._options.base_path)), self._base
        )

    @override
    def check(self) -> Sequence[str]:
        host, port = self._options.host_and_port
        try:
            context = self._load()
            with _connect(self._allowed.checked(host, services.resolve_blocking(host, port)), port) as connection:
                if context is not None:
                    context.wrap_socket(connection, server_hostname=self._options.tls.server_name or host).close()
        except (HandlerSettingsError, AddressRefusedError) as error:
            return [str(error)]
        except OSError as error:
            return [f"{self._shown_base} cannot be reached: {error}; start the service, or correct `base_url` or `tls`"]
        return ()

    @override
    async def start(self) -> None:
        self._context = await self._run_blocking(self._load)
        self._sent_secrets = secrets_in(self._options.headers.values())
        self._session = self._new_session()

    def _new_session(self) -> Replaceable[aiohttp.ClientSession]:
        session = aiohttp.ClientSession(
            headers={"Accept-Encoding": "identity", "User-Agent": "garbagetruck", **self._options.headers},
            connector=aiohttp.TCPConnector(
                limit=0,  # the executor's slots are the limit
                resolver=_CheckingResolver(self._allowed, self._resolve),
                ttl_dns_cache=services.RESOLVED_FOR_S,
                ssl=self._context or True,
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
        path = _encoded_path(call.parameters)
        if not call.may_proceed():
            return CleanupResult.failed(STOPPED, untouched=True)
        status = None
        try:
            async with self._request(method, path, call) as response:
                status, text = response.status, await _text(response)
                again_in_s = services.retry_after_s(response.headers, self._clock_s())
            if not self._is_from_service(response):
                # A balancer without a backend sends 404, and a maintenance page 200. Neither is about the target.
                error = f"{status}: the answer lacks {self._options.answer_header}, so it is not the service's"
                return CleanupResult.failed(f"{error}{shown(text, self._sent_secrets)}", again_in_s=again_in_s)
            if status == NOT_FOUND and method == "DELETE" and await self._exists_with_slash_toggled(path, call):
                error = f"{status}, but {_toggle_slash(call.parameters['path'])} is there; name the path as the service does"
                return CleanupResult.failed(error, retryable=False, of_target=True)
            return result_of(status, text, self._sent_secrets, again_in_s)
        except (AddressRefusedError, aiohttp.ClientError, OSError) as error:
            unsent = status is None and isinstance(error, _NOT_CONNECTED)
            return CleanupResult.failed(self._describe(error), untouched=unsent)

    def _describe(self, error: Exception) -> str:
        if isinstance(error, AddressRefusedError):
            return str(error)
        said = "no answer in time" if isinstance(error, TimeoutError) else f"{type(error).__name__}{shown(str(error))}"
        return f"{self._options.method} {self._shown_base}: {said}"

    @asynccontextmanager
    async def _request(self, method: str, path: str, call: CleanupCall) -> AsyncIterator[aiohttp.ClientResponse]:
        """One request, which nothing repeats or redirects. `path` is encoded, and below the base."""
        used = self._session
        assert used is not None, "the handler was started"
        body = json.dumps(_body(call)).encode() if method == "POST" else b""
        request = used.value.request(
            method,
            URL(f"{self._base}/{path}", encoded=True),  # or it would be sent in another encoding than it was signed in
            headers=self._headers(call, method, f"{self._options.base_path}/{path}", body),
            data=body or None,
            allow_redirects=False,
            server_hostname=self._options.tls.server_name or None,
            timeout=aiohttp.ClientTimeout(total=max(call.remaining_s(), 0.001), connect=CONNECT_TIMEOUT_S),  # 0: none
        )
        async with used.use(), request as response:
            if response.status == MISDIRECTED and self._session is used:
                # The next attempt needs another connection (RFC 9110 section 15.5.20). This one may be in the pool.
                self._session = self._new_session()
                await used.release()
            yield response

    def _is_from_service(self, response: aiohttp.ClientResponse) -> bool:
        return not self._options.answer_header or self._options.answer_header in response.headers

    async def _exists_with_slash_toggled(self, path: str, call: CleanupCall) -> bool:
        """Whether the target exists only with its trailing slash added or removed.

        Many services treat the two as different addresses. Both are requested, because a catch-all page proves nothing.
        """
        for asked, expected in ((_toggle_slash(path), FOUND), (path, GONE)):
            async with self._request("HEAD", asked, call) as response:
                if response.status not in expected or not self._is_from_service(response):
                    return False
        return True

    def _load(self) -> ssl.SSLContext | None:
        """Read the TLS files, and refuse a short signing secret. Blocks. Raises `HandlerSettingsError`."""
        context = services.load_context(self._name, self._options.tls) if self._options.encrypted else None
        if 0 < len(self._options.signing_secret) < SECRET_BYTES_MIN:
            remedy = f"use at least {SECRET_BYTES_MIN} characters; `openssl rand -hex 32` makes them"
            raise HandlerSettingsError(self._name, "signing_secret", "is too short", remedy)
        return context

    def _headers(self, call: CleanupCall, method: str, path: str, body: bytes) -> dict[str, str]:
        headers = _headers(call)
        if secret := self._options.signing_secret:
            headers = signed_headers(
                secret, now_s=self._clock_s(), method=method, path=path, headers=headers, body=body
            )
        return {**headers, "Content-Type": "application/json"} if body else headers


class _CheckingResolver(AbstractResolver):
    """Gives aiohttp only allowed addresses. It sees names only; literal addresses were checked with the options."""

    def __init__(self, allowed: services.AllowedAddresses, by: Resolve) -> None:
        self._allowed = allowed
        self._by = by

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
            for address in await self._allowed.resolve(host, port, self._by)
        ]

    @override
    async def close(self) -> None:
        pass


class ConnectionBrokenError(aiohttp.ClientError):
    """The connection broke after the request may have been sent."""


async def send_once(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Keep aiohttp from repeating a `DELETE` whose connection broke: it would not ask `may_proceed` again. (I8.)"""
    try:
        return await send(request)
    except aiohttp.ClientConnectorError:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise ConnectionBrokenError(str(error)) from error


def http_handlers(
    run_blocking: RunBlocking, *, resolve: Resolve = services.resolve_by_system, wall_s: Callable[[], float] = time.time
) -> Callable[[Mapping[str, object], str], HttpHandler]:
    """The factory of all `http` handlers of a process. It raises `HandlerSettingsError`."""
    bases: dict[str, tuple[str, ...]] = {}

    def make(options: Mapping[str, object], name: str) -> HttpHandler:
        read = read_http_options(name, options)
        (host, port), path = read.host_and_port, read.base_path.strip("/")
        base = (services.plain_host(host), str(port), *(path.split("/") if path else ()))
        for owner, other in bases.items():
            if owner != name and base[: len(other)] == other[: len(base)]:
                problem = f"overlaps the base_url of handlers.{owner}"
                remedy = "register a service once, or give each its own path: a thing must have one target"
                raise HandlerSettingsError(name, "base_url", problem, remedy)
        bases[name] = base
        return HttpHandler(name, read, run_blocking, resolve, clock_s=wall_s, store=_store_of(name, read, options))

    return make


def _store_of(name: str, read: HttpOptions, given: Mapping[str, object]) -> Store:
    """A secret among the headers is a credential, while a plain one may choose a tenant."""
    path = read.base_path
    if path and secret_at(given, "base_url"):  # it may hold a token, as a webhook's does
        path = f"/(a secret path, {hashlib.sha256(path.encode()).hexdigest()[:12]})"
    options = store_options(
        method="" if read.method == "DELETE" else read.method,
        headers={key.lower(): value for key, value in read.headers.items() if not secret_at(given, "headers", key)},
        server_name=read.tls.other_name_than(read.host_and_port[0]),
    )
    return Store("", services.place_of_url(read.base_url) + path, f"{HttpHandler.scheme}:/{name}", options)


def _connect(addresses: Sequence[str], port: int) -> socket.socket:
    """Connect to the first address that accepts, for `check`. Raises `OSError`."""
    failure = OSError()
    for address in addresses:
        try:
            return socket.create_connection((address, port), services.CHECK_TIMEOUT_S)
        except OSError as error:
            failure = error
    raise failure


def _encoded_path(parameters: Mapping[str, str]) -> str:
    """The client's path as it is sent. Raises `InvalidParametersError`."""
    path = "/".join(
        quote(segment, safe=SAFE_IN_SEGMENT) for segment in services.path_segments(parameters, slash_at_end=True)
    )
    return f"{path}/" if parameters["path"].endswith("/") else path


def _toggle_slash(path: str) -> str:
    return path[:-1] if path.endswith("/") else f"{path}/"


async def _text(response: aiohttp.ClientResponse) -> bytes:
    """Read the beginning of the body, if it arrives in time."""
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            return await response.content.read(ANSWER_BYTES_MAX)
    except (TimeoutError, aiohttp.ClientError):
        return b""


def _headers(call: CleanupCall) -> dict[str, str]:
    return {
        "Idempotency-Key": call.idempotency_key,
        "GarbageTruck-Cluster": quote(call.cluster_id, safe=""),
        "GarbageTruck-Namespace": quote(call.namespace, safe=SAFE_IN_HEADER),
        "GarbageTruck-Resource": quote(call.resource, safe=SAFE_IN_HEADER + "/"),
        "GarbageTruck-Generation": str(call.generation),
        "GarbageTruck-Fencing-Token": str(call.fencing_token),
        "GarbageTruck-Attempt": str(call.attempt),
    }


def _body(call: CleanupCall) -> dict[str, object]:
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
