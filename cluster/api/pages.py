"""Pagination: page sizes, and opaque, versioned page tokens that are valid only for the same list and filters.

A token holds the position after which the next page begins: a row's creation number, or its name. A token contains no
secret and grants no access. It is validated only to help a caller that has mixed up two lists.

Invariant: rows that the caller may not see affect neither where a page ends nor whether another page follows.
"""

import base64
from collections.abc import Callable, Iterable

import msgspec
import xxhash
from google.protobuf.message import Message

from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import invalid
from garbagetruck.cluster.machine.reads import Page

PAGE_SIZE_DEFAULT = 100
PAGE_SIZE_MAX = 1_000
PAGE_TOKEN_BYTES_MAX = 256
TOKEN_VERSION = 1
RESPONSE_BYTES_MAX = 3 * 1024 * 1024
"""The largest total size of the items on one page."""
NOT_FILTERS = ("page_size", "page_token", "consistency")
NOT_OURS = "is not a page token from this list"


class PageToken(msgspec.Struct, frozen=True, array_like=True):
    """The position at which a list continues."""

    version: int
    filters: int
    """A hash of the request's type and filters, which ties the token to one list."""
    after: int | str
    """The creation number of the previous page's last row, or its name in a list that is sorted by name."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(PageToken)


def page_size(requested: int) -> int:
    """Return the page size to use: the default for 0, and at most `PAGE_SIZE_MAX`. Raise `CallError` if negative."""
    if requested < 0:
        raise invalid("page_size", f"is {requested}; it must be 0 (the default of {PAGE_SIZE_DEFAULT}) or positive")
    return min(requested, PAGE_SIZE_MAX) or PAGE_SIZE_DEFAULT


def parse_numeric_page_token(request: Message, token: str) -> int:
    """Return the creation number after which the requested page begins, or 0 if the token is empty."""
    after = _read_token_position(request, token)
    if after is None:
        return 0
    if not isinstance(after, int) or after < 0:
        raise invalid("page_token", NOT_OURS)
    return after


def parse_name_page_token(request: Message, token: str) -> str:
    """Return the name after which the requested page begins, in a list sorted by name, or "" if the token is empty."""
    after = _read_token_position(request, token)
    if after is None:
        return ""
    if not isinstance(after, str):
        raise invalid("page_token", NOT_OURS)
    return after


def next_page_token(request: Message, after: int | str) -> str:
    """Return the token for the page that begins after `after`, which is a row's creation number or name.

    If `after` is 0 or "", there are no more pages, and the token is "".
    """
    if not after:
        return ""
    raw = _encoder.encode(PageToken(TOKEN_VERSION, _hash_filters(request), after))
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode("ascii")


def _read_token_position(request: Message, token: str) -> int | str | None:
    """Validate a page token against the request, and return its position. Return None if the token is empty."""
    if not token:
        return None
    decoded = _decode_token(token)
    if decoded.version != TOKEN_VERSION:
        raise invalid("page_token", "was made by another version of the software; begin with the first page")
    if decoded.filters != _hash_filters(request):
        raise invalid("page_token", "belongs to another list, or to other filters; begin with the first page")
    return decoded.after


def _decode_token(token: str) -> PageToken:
    if len(token) > PAGE_TOKEN_BYTES_MAX:
        raise invalid("page_token", f"is longer than {PAGE_TOKEN_BYTES_MAX} bytes, so it is not a valid page token")
    try:
        return _decoder.decode(base64.b64decode(token + "=" * (-len(token) % 4), altchars=b"-_", validate=True))
    except (ValueError, msgspec.MsgspecError) as error:
        raise invalid("page_token", NOT_OURS) from error


def _hash_filters(request: Message) -> int:
    """Return a hash of the request's type and filters.

    The request's page size and read consistency are left out, because a caller may change them from page to page.
    """
    filters = type(request)()
    filters.CopyFrom(request)
    for field in NOT_FILTERS:
        if field in request.DESCRIPTOR.fields_by_name:
            filters.ClearField(field)
    name = request.DESCRIPTOR.full_name.encode("ascii")
    return xxhash.xxh3_64_intdigest(name + b"\0" + filters.SerializeToString(deterministic=True))


async def read_page[T, M: Message](
    call: Call,
    scanned: str,
    find: Callable[[int, int], Page[T]],
    build_message: Callable[[T], M],
    number_of: Callable[[T], int],
    *,
    after: int,
    size: int,
) -> tuple[list[M], int]:
    """Return the messages of one page, and the number after which the next page begins (0 after the last page).

    `find(after, limit)` scans a bounded number of rows in the namespace `scanned` ("" for all namespaces), and returns
    the rows that the caller may see. If the caller may not see all rows, `find` is called repeatedly, until the list
    ends or a visible row for the next page is found.
    """
    if call.rights.may_see(scanned):
        page = find(after, size)
        return build_messages_within_size_limit(page.items, build_message, number_of, page.next_after)
    found: list[tuple[int, M]] = []
    size_bytes = 0
    while True:
        page = find(after, size + 1 - len(found))
        for item in page.items:  # Convert the rows now, because the state may change during the next `await`.
            message = build_message(item)
            size_bytes += message.ByteSize()
            if len(found) == size or (found and size_bytes > RESPONSE_BYTES_MAX):
                return [each for _, each in found], found[-1][0]
            found.append((number_of(item), message))
        if not (after := page.next_after):
            return [each for _, each in found], 0
        await call.node.budget.wait("lists")


def build_messages_within_size_limit[T, M: Message](
    items: Iterable[T], build_message: Callable[[T], M], number_of: Callable[[T], int], after: int
) -> tuple[list[M], int]:
    """Convert as many items to messages as fit into one response under gRPC's default limit of 4 MiB.

    Return the messages (at least one, if there are items), and the number after which the next page begins. That number
    is `after` if all items fit.
    """
    messages: list[M] = []
    size = 0
    last = 0
    for item in items:
        message = build_message(item)
        size += message.ByteSize()
        if messages and size > RESPONSE_BYTES_MAX:
            return messages, last
        messages.append(message)
        last = number_of(item)
    return messages, after
