"""Pagination: page sizes, and opaque, versioned tokens that are bound to their list and its filters.

A token holds the creation number after which the next page begins. It has no secret and grants nothing. Its checks only
help a caller that has mixed up two lists.

Invariant: the rows that a grant may not see decide neither where a page ends nor whether another follows.
"""

import base64
from collections.abc import Callable, Iterable
from typing import TypeVar

import msgspec
import xxhash
from google.protobuf.message import Message

from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import invalid
from garbagetruck.cluster.machine.queries import Page

T = TypeVar("T")
M = TypeVar("M", bound=Message)

PAGE_SIZE_DEFAULT = 100
PAGE_SIZE_MAX = 1_000
PAGE_TOKEN_BYTES_MAX = 256
TOKEN_VERSION = 1
RESPONSE_BYTES_MAX = 3 * 1024 * 1024
"""How large the items of a page may be together."""
NOT_FILTERS = ("page_size", "page_token", "consistency")
NOT_OURS = "is not a token that this list answered"


class PageToken(msgspec.Struct, frozen=True, array_like=True):
    """The position at which a list continues."""

    version: int
    filters: int
    after: int | str
    """A creation number, or a name in lists that go by name."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(PageToken)


def page_size(asked: int) -> int:
    """The size of a page: 0 means the default, too large is cut, negative is refused."""
    if asked < 0:
        raise invalid("page_size", f"is {asked}; it must be 0 (the default of {PAGE_SIZE_DEFAULT}) or positive")
    return min(asked, PAGE_SIZE_MAX) or PAGE_SIZE_DEFAULT


def page_after(request: Message, token: str) -> int:
    """The creation number after which the list `request` continues; 0 for an empty token."""
    after = _after(request, token)
    if after is None:
        return 0
    if not isinstance(after, int) or after < 0:
        raise invalid("page_token", NOT_OURS)
    return after


def page_after_name(request: Message, token: str) -> str:
    """The same for lists in order of names; empty for an empty token."""
    after = _after(request, token)
    if after is None:
        return ""
    if not isinstance(after, str):
        raise invalid("page_token", NOT_OURS)
    return after


def next_page_token(request: Message, after: int | str) -> str:
    """The token of the page after a creation number or name; empty, the end, for 0 and the empty name."""
    if not after:
        return ""
    raw = _encoder.encode(PageToken(TOKEN_VERSION, _fingerprint(request), after))
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode("ascii")


def _after(request: Message, token: str) -> int | str | None:
    if not token:
        return None
    decoded = _decode(token)
    if decoded.version != TOKEN_VERSION:
        raise invalid("page_token", "was made by another version of the software; begin with the first page")
    if decoded.filters != _fingerprint(request):
        raise invalid("page_token", "belongs to another list, or to other filters; begin with the first page")
    return decoded.after


def _decode(token: str) -> PageToken:
    if len(token) > PAGE_TOKEN_BYTES_MAX:
        raise invalid("page_token", f"is longer than {PAGE_TOKEN_BYTES_MAX} bytes; no list answers such a token")
    try:
        return _decoder.decode(base64.b64decode(token + "=" * (-len(token) % 4), altchars=b"-_", validate=True))
    except (ValueError, msgspec.MsgspecError) as error:
        raise invalid("page_token", NOT_OURS) from error


def _fingerprint(request: Message) -> int:
    """A hash of which list it is and what it filters by; page size and freshness may change from page to page."""
    filters = type(request)()
    filters.CopyFrom(request)
    for field in NOT_FILTERS:
        if field in request.DESCRIPTOR.fields_by_name:
            filters.ClearField(field)
    name = request.DESCRIPTOR.full_name.encode("ascii")
    return xxhash.xxh3_64_intdigest(name + b"\0" + filters.SerializeToString(deterministic=True))


async def read(
    call: Call,
    scanned: str,
    find: Callable[[int, int], Page[T]],
    message_of: Callable[[T], M],
    number_of: Callable[[T], int],
    *,
    after: int,
    size: int,
) -> tuple[list[M], int]:
    """The messages of a page, and after which number the next one begins; 0 at the end.

    `find(after, limit)` looks at a bounded number of rows of the namespace `scanned`, or of all if that is empty, and
    returns those that the caller may see. For a caller that may not see them all, it is asked again and again, until
    the list ends or has a row for the next page.
    """
    if call.rights.sees(scanned):
        page = find(after, size)
        return fit(page.items, message_of, number_of, page.next_after)
    found: list[tuple[int, M]] = []
    size_bytes = 0
    while True:
        page = find(after, size + 1 - len(found))
        for item in page.items:  # at once, because the state moves on between two slices
            message = message_of(item)
            size_bytes += message.ByteSize()
            if len(found) == size or (found and size_bytes > RESPONSE_BYTES_MAX):
                return [each for _, each in found], found[-1][0]
            found.append((number_of(item), message))
        if not (after := page.next_after):
            return [each for _, each in found], 0
        await call.node.budget.wait("lists")


def fit(
    items: Iterable[T], message_of: Callable[[T], M], number_of: Callable[[T], int], after: int
) -> tuple[list[M], int]:
    """The messages of a page, cut so that clients with gRPC's default limit of 4 MiB can receive it.

    Returns them, at least one if there are items, and after which number the next page begins: `after` when all fit.
    """
    messages: list[M] = []
    size = 0
    last = 0
    for item in items:
        message = message_of(item)
        size += message.ByteSize()
        if messages and size > RESPONSE_BYTES_MAX:
            return messages, last
        messages.append(message)
        last = number_of(item)
    return messages, after
