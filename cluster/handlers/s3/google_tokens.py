"""Gets access tokens for Google Cloud Storage from the machine's application default credentials, with google-auth.

Invariants:

- The library is called only in a thread, because it blocks. One call runs at a time, unless one has been abandoned.
- A token is renewed before it expires. Requests go on with it meanwhile, and also if the renewal fails.
- No request waits for a token for longer than the option `answer_timeout`.
- No message quotes the library's errors, which may hold a key, a token or the output of a program.
"""

import asyncio
import math
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http import HTTPStatus
from time import monotonic
from typing import Any, override
from urllib.parse import urlsplit

import google.auth
import requests
from google.auth.exceptions import DefaultCredentialsError
from google.auth.transport.requests import Request

from garbagetruck.base.backoff import Backoff
from garbagetruck.cluster.handlers.blocking import run_in_daemon_thread
from garbagetruck.cluster.handlers.s3.errors import StoreError

SCOPE = "https://www.googleapis.com/auth/devstorage.full_control"
"""The scope that Google's own client of Cloud Storage asks for. The account's roles limit what a token can do."""
RENEW_BEFORE_S = 200.0
"""How long before its end a token is renewed. A metadata server hands out the same token until shortly before that."""
LIFETIME_S_MAX = 3_600.0
"""How long a token is used at most, whatever it says of its end."""
PAUSE_S_MIN = 1.0
PAUSE_S_MAX = 10.0
"""The longest pause between two renewals. The pause starts at `PAUSE_S_MIN`, and doubles after each failure."""
REQUEST_S_MAX = 10.0
"""The timeout of each of the library's requests, which would otherwise be two minutes."""
ABANDON_S = 60.0
"""How long a renewal may hang before another is started. This doubles each time, because the first keeps its thread."""

_FILE_VARIABLE = "GOOGLE_APPLICATION_CREDENTIALS"
_REMEDY = f"give the machine or pod a service account, or set {_FILE_VARIABLE} to a file of credentials"
_TOKEN = re.compile(r"[\x21-\x7e]+")
_OAUTH_ERROR = re.compile(rb"\b(invalid_(?:grant|client|request|scope|target)|unauthorized_client|access_denied)\b")


@dataclass(frozen=True, slots=True)
class _Token:
    """An access token. Its times are those of `monotonic`."""

    headers: Mapping[str, str] = field(repr=False)
    """The headers that authorize a request, and name the project that pays for its quota."""
    renew_s: float
    ends_s: float


class GoogleTokens:
    """Keeps a valid access token for the requests of one handler. Its methods run on one event loop."""

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._token: _Token | None = None
        self._problem = ""
        """Why the latest renewal failed, or "" if it succeeded."""
        self._renewal: asyncio.Task[None] | None = None
        self._next_renewal_s = -math.inf
        self._pauses = Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        self._patience = Backoff(ABANDON_S, math.inf)

    async def get_headers(self) -> Mapping[str, str]:
        """Return the headers that authorize a request. Raise `StoreError` if there is no valid token."""
        if self._token is not None and monotonic() >= self._token.ends_s:
            self._token = None
        if self._token is None or monotonic() >= self._token.renew_s:
            self._start_renewal()
        if self._token is None and self._renewal is not None:
            await asyncio.wait([self._renewal], timeout=self._wait_s)
        if self._token is None:
            problem = self._problem or f"no token came in {self._wait_s:g} s; {_REMEDY}"
            raise StoreError(f"Google's credentials cannot be used: {problem}")
        return self._token.headers

    def discard(self, rejected: Mapping[str, str]) -> None:
        """Stop using the token in these headers, which the store has rejected. A newer token stays."""
        if self._token is not None and self._token.headers["authorization"] == rejected["authorization"]:
            self._token = None

    async def close(self) -> None:
        """Stop waiting for a renewal. Its thread ends by itself."""
        if (renewal := self._renewal) is not None:
            renewal.cancel()
            await asyncio.wait([renewal])

    def _start_renewal(self) -> None:
        """Start a renewal, unless one is running. During the pause after a failure, requests fail without waiting."""
        is_pausing_after_failure = self._problem and monotonic() < self._next_renewal_s
        if self._renewal is None and not is_pausing_after_failure:
            self._renewal = asyncio.create_task(self._renew())

    async def _renew(self) -> None:
        try:
            await asyncio.sleep(max(self._next_renewal_s - monotonic(), 0))
            async with asyncio.timeout(self._patience.next_s()):
                fetched = await run_in_daemon_thread(_fetch_token)
            self._patience.reset()
        except TimeoutError:
            fetched = f"the search for them hangs; {_REMEDY}"
        finally:
            self._renewal = None
        if isinstance(fetched, _Token):
            self._token = fetched
            self._problem = ""
            self._pauses.reset()
        else:
            self._problem = fetched
        self._next_renewal_s = monotonic() + self._pauses.next_s()


class _TokenSession(requests.Session):
    """Sends the library's requests, and remembers how the last one failed, in words that hold no secret."""

    failure = ""

    @override
    def send(self, request: requests.PreparedRequest, **settings: Any) -> requests.Response:
        address = urlsplit(request.url or "")
        if address.scheme == "http":  # a metadata server is local, and a proxy could read its token
            settings["proxies"] = {}
        settings["timeout"] = min(settings.get("timeout") or REQUEST_S_MAX, REQUEST_S_MAX)
        try:
            response = super().send(request, **settings)
        except OSError as error:
            self.failure = f"{address.hostname} cannot be reached ({type(error).__name__})"
            raise
        self.failure = ""
        if response.status_code >= HTTPStatus.BAD_REQUEST:
            code = _OAUTH_ERROR.search(response.content)
            self.failure = f"{address.hostname} answered {response.status_code}"
            self.failure += f" {code[1].decode()}" if code else ""
        return response


def _fetch_token() -> _Token | str:
    """Return a new token, or the reason why there is none. This blocks.

    The credentials are searched for each time, so that a replaced file takes effect.
    """
    with _TokenSession() as session:
        try:
            request = Request(session)
            credentials: Any = google.auth.default(scopes=[SCOPE], request=request)[0]
            credentials.refresh(request)
            return _read_token(credentials)
        except DefaultCredentialsError:
            if os.environ.get(_FILE_VARIABLE):
                return f"{_FILE_VARIABLE} does not name a readable file of credentials; set it to the file's path"
            return f"none were found; {_REMEDY}"
        except Exception as error:  # noqa: BLE001 - credentials may come from any file, program or service
            remedy = "`gcloud auth application-default print-access-token` shows more"
            return f"{session.failure or f'their source gave no token ({type(error).__name__})'}; {remedy}"


def _read_token(credentials: Any) -> _Token:
    if not _TOKEN.fullmatch(credentials.token):
        raise ValueError("the token cannot be sent in a header")
    headers: dict[str, str] = {}
    credentials.apply(headers)
    lifetime_s = LIFETIME_S_MAX
    if credentials.expiry is not None:
        left = credentials.expiry.replace(tzinfo=UTC) - datetime.now(UTC)
        lifetime_s = min(left.total_seconds(), LIFETIME_S_MAX)
    ends_s = monotonic() + lifetime_s
    return _Token(headers, renew_s=ends_s - min(RENEW_BEFORE_S, lifetime_s / 2), ends_s=ends_s)
