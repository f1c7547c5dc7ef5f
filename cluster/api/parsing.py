"""Parses requests, and validates the lengths of their lists and the contents of their strings.

The lists of a request are checked first, and then its strings. Both checks are generated from the protobuf descriptor,
so no API method can forget them. They also apply to reads and filters, which never reach the state machine as
operations.

The checks cover only a request's top-level fields. Each API method checks its own nested messages. An error names the
path of the invalid field.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sized
from itertools import islice
from typing import Any, NamedTuple, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

from garbagetruck.cluster.api.errors import CallError, invalid
from garbagetruck.cluster.api.pages import PAGE_TOKEN_BYTES_MAX
from garbagetruck.cluster.machine.records import validation

REQUEST_ID_BYTES_MAX = 128
"""The longest `request_id` that a caller may send.

The state machine has a higher limit, because the items of a batch request have longer ids.
"""
BYTES_MAX: Mapping[str, int] = frozendict(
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
"""The length limits of string fields, by field name. A field name has the same meaning in every request."""
OTHER_BYTES_MAX = 4_096
"""The length limit of the string fields that are not in `BYTES_MAX`."""
LABELS = "labels"
NAMESPACE = "namespace"
ITEMS_MAX = validation.ITEMS_PER_OPERATION_MAX
"""The most items in any list or map of a request, at any depth."""
COUNTS_MAX: Mapping[str, int] = frozendict(
    {LABELS: validation.LABELS_MAX, "parameters": validation.PARAMETERS_MAX, "cleanups": validation.CLEANUPS_MAX}
)
"""The lists and maps that have a lower limit than `ITEMS_MAX`, by field name."""

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def is_repeated(field: Any) -> bool:
    """Return True if the protobuf field is repeated.

    Protobuf 7 offers only the attribute `is_repeated`, while older versions offer only `label`.
    """
    return bool(field.is_repeated if hasattr(field, "is_repeated") else field.label == FieldDescriptor.LABEL_REPEATED)


def build_validator(descriptor: Descriptor) -> Callable[[Message], None]:
    """Return a function that validates the top-level lists and strings of a message of this type.

    The function raises `CallError` (INVALID_ARGUMENT).
    """
    texts: list[tuple[str, int]] = []
    lists: list[tuple[str, int]] = []
    counted = [field.name for field in descriptor.fields if is_repeated(field)]
    labels = False
    namespace = NAMESPACE in descriptor.fields_by_name
    for field in descriptor.fields:
        if field.type == FieldDescriptor.TYPE_STRING:
            group = lists if is_repeated(field) else texts
            group.append((field.name, BYTES_MAX.get(field.name, OTHER_BYTES_MAX)))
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
            is_plain_ascii = together.isascii() and together.isprintable() and "" not in values
            if not is_plain_ascii or max(map(len, values), default=0) > bytes_max:
                _check_string_list(name, values, bytes_max)
        if labels and message.labels:
            _check_labels(message.labels)
        if namespace and message.namespace and validation.NAMESPACE_FORM.fullmatch(message.namespace) is None:
            raise invalid(NAMESPACE, validation.NAMESPACE_FORM_MESSAGE)

    return check


def check_count(path: str, items: Sized, most: int) -> None:
    if len(items) > most:
        raise invalid(path, f"has {len(items)} items; at most {most} are allowed")


def check_text(path: str, value: str, bytes_max: int) -> None:
    """Raise `CallError` if the string is longer than `bytes_max` in UTF-8, or contains a control character."""
    if len(value) <= bytes_max and value.isascii() and value.isprintable():
        return
    size_bytes = len(value.encode("utf-8", "surrogatepass"))
    if size_bytes > bytes_max:
        raise invalid(path, f"is {size_bytes} bytes long; at most {bytes_max} bytes are allowed")
    if _CONTROL.search(value):
        raise invalid(path, "contains a control character; use printable text")


def _check_string_list(name: str, values: tuple[str, ...], bytes_max: int) -> None:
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


SEARCHED_FIELDS_MAX = 15_000
"""The most fields of a raw message that are scanned in Python, because the scan blocks the main loop.

The largest valid batch request has fewer fields.
"""
COUNTED_BYTES_MIN = 256 << 10
"""The message size from which the items of lists are counted before the message is parsed.

A smaller message is parsed in a few milliseconds, whatever it contains, so its lists are counted afterwards.
"""
VARINT_BYTES_MAX = 10
CONTINUATION_BIT = 0x80
"""The bit that is set in every byte of a protobuf varint except the last."""
VARINT, FIXED64, DELIMITED, FIXED32 = 0, 1, 2, 5
"""The protobuf wire types that the API uses. See https://protobuf.dev/programming-guides/encoding."""
NESTING_MAX = 8
"""The deepest nesting level that is scanned in a malformed message. The API's messages nest three levels deep."""


class _Fault(NamedTuple):
    """A defect in a serialized message. `is_count` is True if the defect is a list with too many items."""

    path: str
    problem: str
    remedy: str = "serialize the request with this API's generated code"
    is_count: bool = False


def build_parser[M: Message](kind: type[M]) -> Callable[[bytes], M]:
    """Return a function that parses and validates a serialized request, and raises `CallError` if it is invalid.

    The error is INVALID_ARGUMENT. Without this, grpc.aio would answer a malformed message with UNKNOWN, and log a
    traceback.
    """
    descriptor = cast("Descriptor", kind.DESCRIPTOR)
    check = build_validator(descriptor)

    def read(raw: bytes) -> M:
        if len(raw) >= COUNTED_BYTES_MIN:  # Count first: parsing millions of empty items takes hundreds of MiB.
            found = _find_first_encoding_error(descriptor, raw, nested_bytes_min=2 * ITEMS_MAX)
            if found is not None and found.is_count:
                raise invalid(found.path, f"{found.problem}; {found.remedy}")
        try:
            message = kind.FromString(raw)
        except DecodeError as error:
            raise malformed_request_error(descriptor, raw) from error
        check(message)
        return message

    return read


def malformed_request_error(descriptor: Descriptor, raw: bytes) -> CallError:
    """Return the error for bytes that cannot be parsed as this message type. It names the bad field if possible."""
    found = _find_first_encoding_error(descriptor, raw) or _Fault("", "its bytes do not parse as protobuf")
    if found.path:
        return invalid(found.path, f"{found.problem}; {found.remedy}")
    problem = f"the request is not a {descriptor.full_name}: {found.problem}"
    return invalid("", f"{problem}; serialize the request with this API's generated code")


def _find_first_encoding_error(descriptor: Descriptor, raw: bytes, nested_bytes_min: int = 0) -> _Fault | None:
    """Return the first defect in a serialized message, or None if the bounded scan finds none.

    Nested messages that are shorter than `nested_bytes_min` are skipped.
    """
    scanned = islice(_scan_fields(descriptor, raw, nested_bytes_min, NESTING_MAX), SEARCHED_FIELDS_MAX)
    return next(filter(None, scanned), None)


def _scan_fields(descriptor: Descriptor, raw: bytes, nested_bytes_min: int, nesting: int) -> Iterator[_Fault | None]:
    """Scan a serialized message, including nested messages, and yield None for each valid field, or its defect.

    The None values let the caller limit how many fields are scanned.
    """
    seen: Counter[str] = Counter()
    at = 0
    while at < len(raw):
        tag = _read_varint(raw, at)
        if tag is None or tag[0] >> 3 == 0:
            yield _Fault("", f"no field begins at byte {at}")
            return
        key, begin = tag
        number = key >> 3
        kind = key & 7
        field = descriptor.fields_by_number.get(number)
        name = field.name if field is not None else f"field {number}"
        if field is not None and is_repeated(field):
            if seen[name] == ITEMS_MAX:
                remedy = f"at most {COUNTS_MAX.get(name, ITEMS_MAX)} are allowed"
                yield _Fault(name, f"has more than {ITEMS_MAX} items", remedy, is_count=True)
            name = f"{name}[{seen[field.name]}]"
            seen[field.name] += 1
        end = _find_value_end(raw, begin, kind)
        if isinstance(end, str):
            yield _Fault(name, end)
            return
        yield None
        if kind == DELIMITED and field is not None and end - begin >= nested_bytes_min:
            content = raw[_content_offset(raw, begin) : end]
            if field.type == FieldDescriptor.TYPE_STRING and not _is_utf8(content):
                yield _Fault(name, "is not valid UTF-8", "strings of this API are UTF-8 text")
            elif field.message_type is not None and nesting:
                for inner in _scan_fields(field.message_type, content, nested_bytes_min, nesting - 1):
                    yield inner and inner._replace(path=_nested_field_path(field, name, inner.path))
        at = end


def _nested_field_path(field: Any, name: str, inner: str) -> str:
    """Return the path of a nested field for an error message.

    For a field inside a map, return only the map's name. Protobuf encodes map entries as nested messages, but callers
    never see those messages.
    """
    if field.message_type.GetOptions().map_entry:
        return str(field.name)
    return ".".join(filter(None, (name, inner)))


def _is_utf8(content: bytes) -> bool:
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True


def _read_varint(raw: bytes, at: int) -> tuple[int, int] | None:
    """Decode the varint at offset `at`, and return (value, offset after it). Return None if it does not end."""
    value = 0
    for position, byte in enumerate(raw[at : at + VARINT_BYTES_MAX]):
        value |= (byte & ~CONTINUATION_BIT) << 7 * position
        if not byte & CONTINUATION_BIT:
            return value, at + position + 1
    return None


def _content_offset(raw: bytes, begin: int) -> int:
    """Return the offset of a length-delimited value's content, which follows its length at `begin`."""
    length = _read_varint(raw, begin)
    assert length is not None, "the value's length must already have been validated"
    return length[1]


def _find_value_end(raw: bytes, begin: int, kind: int) -> int | str:
    """Return the offset at which the value of wire type `kind` at `begin` ends, or a message if it is invalid."""
    number = _read_varint(raw, begin) if kind in (VARINT, DELIMITED) else (0, begin)
    if number is None:
        return "ends in the middle of a number"
    sizes = {VARINT: 0, FIXED64: 8, DELIMITED: number[0], FIXED32: 4}
    if kind not in sizes:
        return f"has the unsupported protobuf wire type {kind}"
    left = len(raw) - number[1]
    if sizes[kind] > left:
        return f"is truncated: it should be {sizes[kind]} bytes long, but only {left} are left"
    return number[1] + sizes[kind]
