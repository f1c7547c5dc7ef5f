"""Parses requests, counts their lists, and checks their strings.

Every list of a request is counted first, and then every string is checked. Both go by the descriptor, so that no method
can forget it. This covers reads and filters, which never become operations. A bad field is named by its path.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sized
from itertools import islice
from types import MappingProxyType
from typing import Any, NamedTuple, TypeVar, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

from garbagetruck.cluster.api.errors import CallError, invalid
from garbagetruck.cluster.api.pages import PAGE_TOKEN_BYTES_MAX
from garbagetruck.cluster.machine import validation

REQUEST_ID_BYTES_MAX = 128
"""The longest `request_id` of a request. The machine allows more, for the ids that a batch's items get."""
BYTES_MAX: Mapping[str, int] = MappingProxyType(
    {
        "namespace": validation.NAMESPACE_BYTES_MAX,
        "request_id": REQUEST_ID_BYTES_MAX,
        "acquire_request_ids": REQUEST_ID_BYTES_MAX,
        "resource": validation.RESOURCE_BYTES_MAX,
        "name_prefix": validation.RESOURCE_BYTES_MAX,
        "holder": validation.HOLDER_BYTES_MAX,
        "lease_id": validation.ID_BYTES_MAX,
        "lease_ids": validation.ID_BYTES_MAX,
        "session_id": validation.ID_BYTES_MAX,
        "session_ids": validation.ID_BYTES_MAX,
        "hold_id": validation.ID_BYTES_MAX,
        "snapshot_id": validation.ID_BYTES_MAX,
        "handler": validation.HANDLER_BYTES_MAX,
        "reason": validation.REASON_BYTES_MAX,
        "member_id": validation.MEMBER_ID_BYTES_MAX,
        "page_token": PAGE_TOKEN_BYTES_MAX,
    }
)
"""Limits by field name. A name means the same in every request."""
OTHER_BYTES_MAX = 4_096
"""The limit of all other strings."""
LABELS = "labels"
NAMESPACE = "namespace"
ITEMS_MAX = validation.ITEMS_PER_OPERATION_MAX
"""The limit of every list and map, at any depth."""
COUNTS_MAX: Mapping[str, int] = MappingProxyType(
    {LABELS: validation.LABELS_MAX, "parameters": validation.PARAMETERS_MAX, "cleanups": validation.CLEANUPS_MAX}
)
"""Lower limits, by field name."""

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def is_repeated(field: Any) -> bool:
    """Older protobuf has only `label`, and protobuf 7 only `is_repeated`."""
    return bool(field.is_repeated if hasattr(field, "is_repeated") else field.label == FieldDescriptor.LABEL_REPEATED)


def text_checks(descriptor: Descriptor) -> Callable[[Message], None]:
    """Build the check of a message's top-level lists and strings. It raises `CallError` (INVALID_ARGUMENT)."""
    texts: list[tuple[str, int]] = []
    lists: list[tuple[str, int]] = []
    counted = [field.name for field in descriptor.fields if is_repeated(field)]
    labels = False
    namespace = NAMESPACE in descriptor.fields_by_name
    for field in descriptor.fields:
        if field.type == FieldDescriptor.TYPE_STRING:
            (lists if is_repeated(field) else texts).append((field.name, BYTES_MAX.get(field.name, OTHER_BYTES_MAX)))
        elif field.name == LABELS:
            labels = True

    def check(message: Any) -> None:
        for name in counted:
            check_count(name, getattr(message, name), COUNTS_MAX.get(name, ITEMS_MAX))
        for name, bytes_max in texts:
            if value := getattr(message, name):
                check_text(name, value, bytes_max)
        for name, bytes_max in lists:
            values = tuple(getattr(message, name))
            together = "".join(values)
            sound = together.isascii() and together.isprintable() and "" not in values
            if not sound or max(map(len, values), default=0) > bytes_max:
                _check_each(name, values, bytes_max)
        if labels and message.labels:
            _check_labels(message.labels)
        if namespace and message.namespace and validation.NAMESPACE_FORM.fullmatch(message.namespace) is None:
            raise invalid(NAMESPACE, validation.NAMESPACE_FORM_MESSAGE)

    return check


def check_count(path: str, items: Sized, most: int) -> None:
    if len(items) > most:
        raise invalid(path, f"has {len(items)} items; at most {most} are allowed")


def check_text(path: str, value: str, bytes_max: int) -> None:
    if len(value) <= bytes_max and value.isascii() and value.isprintable():
        return
    size_bytes = len(value.encode("utf-8", "surrogatepass"))
    if size_bytes > bytes_max:
        raise invalid(path, f"is {size_bytes} bytes long; at most {bytes_max} bytes are allowed")
    if _CONTROL.search(value):
        raise invalid(path, "contains a control character; use printable text")


def _check_each(name: str, values: tuple[str, ...], bytes_max: int) -> None:
    for position, value in enumerate(values):
        if not value:
            raise invalid(f"{name}[{position}]", "is empty; it needs a value")
        check_text(f"{name}[{position}]", value, bytes_max)


def _check_labels(labels: Mapping[str, str]) -> None:
    for key, value in labels.items():
        if not key:
            raise invalid(f"{LABELS}.key", "is empty; it needs a value")
        check_text(f"{LABELS}.key", key, validation.LABEL_KEY_BYTES_MAX)
        check_text(f"{LABELS}[{key}]", value, validation.LABEL_VALUE_BYTES_MAX)


# -- Requests as bytes -------------------------------------------------------------------------------------------------

M = TypeVar("M", bound=Message)

SEARCHED_FIELDS_MAX = 15_000
"""Only so many fields of a message are looked at in Python, which holds up the main loop. A full batch has fewer."""
COUNTED_BYTES_MIN = 256 << 10
"""A shorter message is parsed in a few milliseconds, whatever it holds, and its lists are counted afterwards."""
VARINT_BYTES_MAX = 10
CONTINUES = 0x80
"""Set in every byte of a varint except the last."""
VARINT, FIXED64, DELIMITED, FIXED32 = 0, 1, 2, 5
"""Wire types, as https://protobuf.dev/programming-guides/encoding numbers them; the API uses no others."""
NESTING_MAX = 8
"""How deep a malformed message is searched; the API nests three deep."""


class _Fault(NamedTuple):
    path: str
    problem: str
    remedy: str = "send what the generated code of this API writes"
    is_count: bool = False


def reader(kind: type[M]) -> Callable[[bytes], M]:
    """A parser for which malformed bytes and bad strings raise `CallError` (INVALID_ARGUMENT).

    By itself, grpc.aio answers a malformed message with UNKNOWN and logs a traceback.
    """
    descriptor = cast("Descriptor", kind.DESCRIPTOR)
    check = text_checks(descriptor)

    def read(raw: bytes) -> M:
        if len(raw) >= COUNTED_BYTES_MIN:  # parsing millions of empty items would take hundreds of MiB
            found = _first_fault(descriptor, raw, nested_bytes_min=2 * ITEMS_MAX)
            if found is not None and found.is_count:
                raise invalid(found.path, f"{found.problem}; {found.remedy}")
        try:
            message = kind.FromString(raw)
        except DecodeError as error:
            raise malformed(descriptor, raw) from error
        check(message)
        return message

    return read


def malformed(descriptor: Descriptor, raw: bytes) -> CallError:
    """The error for bytes that are not a message of this type."""
    found = _first_fault(descriptor, raw) or _Fault("", "its bytes do not parse as protobuf")
    if found.path:
        return invalid(found.path, f"{found.problem}; {found.remedy}")
    problem = f"the request is not a {descriptor.full_name}: {found.problem}"
    return invalid("", f"{problem}; send what its generated code writes")


def _first_fault(descriptor: Descriptor, raw: bytes, nested_bytes_min: int = 0) -> _Fault | None:
    """Nested messages below `nested_bytes_min` are not searched."""
    return next(
        filter(None, islice(_faults(descriptor, raw, nested_bytes_min, NESTING_MAX), SEARCHED_FIELDS_MAX)), None
    )


def _faults(descriptor: Descriptor, raw: bytes, nested_bytes_min: int, nesting: int) -> Iterator[_Fault | None]:
    """Yield None for each sound field, at any depth, up to the first fault."""
    seen: Counter[str] = Counter()
    at = 0
    while at < len(raw):
        tag = _varint(raw, at)
        if tag is None or tag[0] >> 3 == 0:
            yield _Fault("", f"no field begins at byte {at}")
            return
        (number, kind), begin = (tag[0] >> 3, tag[0] & 7), tag[1]
        field = descriptor.fields_by_number.get(number)
        name = field.name if field is not None else f"field {number}"
        if field is not None and is_repeated(field):
            if seen[name] == ITEMS_MAX:
                remedy = f"at most {COUNTS_MAX.get(name, ITEMS_MAX)} are allowed"
                yield _Fault(name, f"has more than {ITEMS_MAX} items", remedy, is_count=True)
            name, seen[field.name] = f"{name}[{seen[name]}]", seen[name] + 1
        end = _end(raw, begin, kind)
        if isinstance(end, str):
            yield _Fault(name, end)
            return
        yield None
        if kind == DELIMITED and field is not None and end - begin >= nested_bytes_min:
            content = raw[_content(raw, begin) : end]
            if field.type == FieldDescriptor.TYPE_STRING and not _is_utf8(content):
                yield _Fault(name, "is not valid UTF-8", "strings of this API are UTF-8 text")
            elif field.message_type is not None and nesting:
                for inner in _faults(field.message_type, content, nested_bytes_min, nesting - 1):
                    yield inner and inner._replace(path=_path_of(field, name, inner.path))
        at = end


def _path_of(field: Any, name: str, inner: str) -> str:
    """Map entries are messages on the wire, but callers know only the map."""
    return str(field.name) if field.message_type.GetOptions().map_entry else ".".join(filter(None, (name, inner)))


def _is_utf8(content: bytes) -> bool:
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True


def _varint(raw: bytes, at: int) -> tuple[int, int] | None:
    """The number that begins there, and where it ends."""
    value = 0
    for position, byte in enumerate(raw[at : at + VARINT_BYTES_MAX]):
        value |= (byte & ~CONTINUES) << 7 * position
        if not byte & CONTINUES:
            return value, at + position + 1
    return None


def _content(raw: bytes, begin: int) -> int:
    length = _varint(raw, begin)
    assert length is not None, "its end was found"
    return length[1]


def _end(raw: bytes, begin: int, kind: int) -> int | str:
    """Where a value ends, or why it does not."""
    number = _varint(raw, begin) if kind in (VARINT, DELIMITED) else (0, begin)
    if number is None:
        return "ends in the middle of a number"
    sizes = {VARINT: 0, FIXED64: 8, DELIMITED: number[0], FIXED32: 4}
    if kind not in sizes:
        return f"is of wire type {kind}, which no field has"
    left = len(raw) - number[1]
    if sizes[kind] > left:
        return f"is announced as {sizes[kind]} bytes long, and {left} are left"
    return number[1] + sizes[kind]
