"""Finds the copies that Google Cloud Storage keeps by soft delete, for which an erasure waits (I20).

Soft delete is on by default, and no request deletes such a copy early. Only Google's JSON API shows it, and that takes
no HMAC key. Nothing is remembered, so a new leader waits for the same copies.

Invariant: a target counts as having no such copy only if Google says so, or the operator does with `soft_delete`.
"""

import time
from collections.abc import Sequence
from datetime import datetime
from http import HTTPStatus

import msgspec

from garbagetruck.base.printing import format_moment
from garbagetruck.base.units import MS_PER_S
from garbagetruck.cluster.handlers.s3.connection import Answer, StoreConnection
from garbagetruck.cluster.handlers.s3.errors import StoreError, parse_error_response
from garbagetruck.cluster.handlers.s3.locks import POLL_S_MAX, POLL_S_MIN
from garbagetruck.cluster.handlers.s3.options import Place, S3Options
from garbagetruck.cluster.handlers.s3.rights import Right
from garbagetruck.cluster.handlers.s3.store import PAGE_MAX
from garbagetruck.cluster.handlers.witnesses import Retained, RetainedUntilDate

CANNOT_ASK = (
    "Google may keep a soft-deleted copy, and shows none to an HMAC key; give the handler ambient_credentials = "
    '"google", or set its option soft_delete = false if its buckets have soft delete turned off'
)
_OPERATION = "list_soft_deleted"
_HAS_NO_POLICY = "soft delete policy is required"
"""What Google answers, with the status 400, for a bucket whose soft delete is off."""


class SoftDeleted(msgspec.Struct, frozen=True):
    """One soft-deleted generation of an object."""

    key: str = msgspec.field(name="name")
    until: datetime = msgspec.field(name="hardDeleteTime")


class _Page(msgspec.Struct, frozen=True, rename="camel"):
    kind: str
    items: tuple[SoftDeleted, ...] = ()
    next_page_token: str = ""


class _Reason(msgspec.Struct, frozen=True):
    message: str


class _Refusal(msgspec.Struct, frozen=True):
    error: _Reason


class SoftDeletes:
    """Lists the soft-deleted objects in the buckets of one handler."""

    def __init__(self, connection: StoreConnection, options: S3Options) -> None:
        self._connection = connection
        self._can_ask = options.ambient_credentials == "google"
        self.are_hidden = options.soft_delete and not self._can_ask
        """True if there may be copies that `find` cannot see."""

    async def find(self, place: Place, limit: int) -> list[SoftDeleted]:
        """Return the copies of a key or prefix: all, or at least `limit`. Raise `StoreError` if that is not known."""
        if self.are_hidden:
            raise StoreError(CANNOT_ASK, retryable=False, of_target=True)
        if not self._can_ask:
            return []
        arguments = {"softDeleted": "true", "prefix": place.key, "maxResults": str(min(limit, PAGE_MAX))}
        if not place.is_prefix:
            arguments["endOffset"] = f"{place.key}!"  # This leaves out nearly all longer keys.
        found: list[SoftDeleted] = []
        while len(found) < limit:
            page = _parse_page(await self._connection.request_google_json(f"/storage/v1/b/{place.bucket}/o", arguments))
            found += [each for each in page.items if place.contains_key(each.key)]
            if not page.next_page_token:
                break
            if page.next_page_token == arguments.get("pageToken"):
                raise StoreError(f"{_OPERATION}: the listing does not advance", of_target=True)
            arguments["pageToken"] = page.next_page_token
        return found


def build_wait(copies: Sequence[SoftDeleted]) -> Retained:
    """Return the wait for the last of these copies. Google may list one beyond its date, so it is asked again."""
    last = max(copies, key=lambda each: each.until.timestamp())
    until_s = last.until.timestamp()
    because = f"Google keeps a soft-deleted copy until {format_moment(int(until_s * MS_PER_S))}"
    text = f"{because}, and nothing deletes it earlier (key {last.key!r})"
    left_s = until_s - time.time()
    if left_s <= 0:
        return Retained(text)
    return RetainedUntilDate(text, again_in_s=min(max(left_s, POLL_S_MIN), POLL_S_MAX))


def _parse_page(answer: Answer) -> _Page:
    """Return a page of the listing. Raise `StoreError` for any other answer, which never counts as an empty page."""
    if answer.status == HTTPStatus.OK:
        try:
            page = msgspec.json.decode(answer.body, type=_Page)
        except ValueError:
            page = _Page("")
        if page.kind != "storage#objects":
            raise StoreError(f"{_OPERATION}: the response is not Google's listing; check for a proxy", of_target=True)
        return page
    if answer.status == HTTPStatus.BAD_REQUEST and _HAS_NO_POLICY in _read_message(answer).lower():
        return _Page("")
    # Google's own message is left out, because it may echo the token.
    fields = {"Code": str(answer.status), "Message": "Google's JSON API did not list the soft-deleted objects"}
    error = parse_error_response(_OPERATION, fields, answer.status, answer.headers)
    error.of_target = True  # Ordinary cleanups do not need this API, and must go on.
    if answer.status == HTTPStatus.FORBIDDEN:
        error.needed_right = Right.LIST.spell(is_google=True)
    raise error


def _read_message(answer: Answer) -> str:
    try:
        return msgspec.json.decode(answer.body, type=_Refusal).error.message
    except ValueError:
        return ""
