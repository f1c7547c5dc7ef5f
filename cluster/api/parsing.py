"""Parses requests, and checks their strings.

Every string field of a request is checked, by the descriptor, so that no method can forget it. This covers reads and
filters, which never become operations. A bad field is named by its path in the request.
"""

import re
from collections import Counter
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, TypeVar, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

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

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def is_repeated(field: Any) -> bool:
    """Older protobuf has only `label`, and protobuf 7 only `is_repeated`."""
    return bool(field.is_repeated if hasattr(field, "is_repeated") else field.label == FieldDescriptor.LABEL_REPEATED)


def text_checks(descriptor: Descriptor) -> Callable[[Message], None]:
    """Build the check of a message's top-level strings. It raises `CallError` (INVALID_ARGUMENT)."""
    texts: list[tuple[str, int]] = []
    lists: list[tuple[str, int]] = []
    labels = False
    namespace = NAMESPACE in descriptor.fields_by_name
    for field in descriptor.fields:
        if field.type == FieldDescriptor.TYPE_STRING:
            (lists if is_repeated(field) else texts).append((field.name, BYTES_MAX.get(field.name, OTHER_BYTES_MAX)))
        elif field.name == LABELS:
            labels = True

    def check(message: Any) -> None:
        for name, bytes_max in texts:
            value = getattr(message, name)
            if len(value) > bytes_max or not (value.isascii() and value.isprintable()):
                check_text(name, value, bytes_max)
        for name, bytes_max in lists:
            values = tuple(getattr(message, name))
            together = "".join(values)
            sound = together.isascii() and together.isprintable() and "" not in values
            if not sound or max(map(len, values), default=0) > bytes_max:
                _check_each(name, values, bytes_max)
        if labels:
            _check_labels(getattr(message, LABELS))
        if namespace and message.namespace and validation.NAMESPACE_FORM.fullmatch(message.namespace) is None:
            raise invalid(NAMESPACE, validation.NAMESPACE_FORM_MESSAGE)

    return check


def check_text(path: str, value: str, bytes_max: int) -> None:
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
    if len(labels) > validation.LABELS_MAX:
        raise invalid(LABELS, f"has {len(labels)} entries; at most {validation.LABELS_MAX} are allowed")
    for key, value in labels.items():
        if not key:
            raise invalid(f"{LABELS}.key", "is empty; it needs a value")
        check_text(f"{LABELS}.key", key, validation.LABEL_KEY_BYTES_MAX)
        check_text(f"{LABELS}[{key}]", value, validation.LABEL_VALUE_BYTES_MAX)


# -- Malformed requests ------------------------------------------------------------------------------------------------

M = TypeVar("M", bound=Message)

SEARCHED_BYTES_MAX = 65_536
"""In a longer message the broken field is not looked for: the search would hold up the main loop."""
VARINT_BYTES_MAX = 10
CONTINUES = 0x80
"""Set in every byte of a varint except the last."""
VARINT, FIXED64, DELIMITED, FIXED32 = 0, 1, 2, 5
"""Wire types, as https://protobuf.dev/programming-guides/encoding numbers them; the API uses no others."""
NESTING_MAX = 8
"""How deep a malformed message is searched; the API nests three deep."""


def reader(kind: type[M]) -> Callable[[bytes], M]:
    """A parser for which malformed bytes and bad strings raise `CallError` (INVALID_ARGUMENT).

    By itself, grpc.aio answers a malformed message with UNKNOWN and logs a traceback.
    """
    descriptor = cast("Descriptor", kind.DESCRIPTOR)
    check = text_checks(descriptor)

    def read(raw: bytes) -> M:
        try:
            message = kind.FromString(raw)
        except DecodeError as error:
            raise malformed(descriptor, raw) from error
        check(message)
        return message

    return read


def malformed(descriptor: Descriptor, raw: bytes) -> CallError:
    """The error for bytes that are not a message of this type."""
    field = _field_not_utf8(descriptor, raw, NESTING_MAX)
    if field:
        return invalid(field, "is not valid UTF-8; strings of this API are UTF-8 text")
    found = _broken_field(descriptor, raw, NESTING_MAX) if len(raw) <= SEARCHED_BYTES_MAX else None
    field, problem = found or ("", "its bytes do not parse as protobuf")
    if field:
        return invalid(field, f"{problem}; send what the generated code of this API writes")
    return invalid("", f"the request is not a {descriptor.full_name}: {problem}; send what its generated code writes")


def _field_not_utf8(descriptor: Descriptor, raw: bytes, nesting: int) -> str:
    """The path of the first string field with bad UTF-8; empty when that is not what is wrong."""
    shell = Empty()
    try:
        shell.ParseFromString(raw)  # Empty has no fields, so it keeps all of them as unchecked bytes
    except DecodeError:
        return ""
    fields = UnknownFieldSet(shell)
    seen: Counter[str] = Counter()
    for position in range(len(fields)):
        unknown = fields[position]
        field = descriptor.fields_by_number.get(unknown.field_number)
        if field is None or not isinstance(unknown.data, bytes):
            continue
        name = f"{field.name}[{seen[field.name]}]" if is_repeated(field) else field.name
        seen[field.name] += 1
        if field.type == FieldDescriptor.TYPE_STRING:
            try:
                unknown.data.decode("utf-8")
            except UnicodeDecodeError:
                return name
        elif field.type == FieldDescriptor.TYPE_MESSAGE and field.message_type is not None and nesting:
            inner = _field_not_utf8(field.message_type, unknown.data, nesting - 1)
            if inner:
                # Map entries are messages on the wire, but callers know only the map.
                return field.name if field.message_type.GetOptions().map_entry else f"{name}.{inner}"
    return ""


def _broken_field(descriptor: Descriptor, raw: bytes, nesting: int) -> tuple[str, str] | None:
    """The path of the first malformed field, and its problem; None if there is none."""
    seen: Counter[str] = Counter()
    at = 0
    while at < len(raw):
        tag = _varint(raw, at)
        if tag is None or tag[0] >> 3 == 0:
            return "", f"no field begins at byte {at}"
        (number, kind), begin = (tag[0] >> 3, tag[0] & 7), tag[1]
        field = descriptor.fields_by_number.get(number)
        name = field.name if field is not None else f"field {number}"
        if field is not None and is_repeated(field):
            name, seen[field.name] = f"{name}[{seen[field.name]}]", seen[field.name] + 1
        end = _end(raw, begin, kind)
        if isinstance(end, str):
            return name, end
        if kind == DELIMITED and field is not None and field.message_type is not None and nesting:
            inner = _broken_field(field.message_type, raw[_content(raw, begin) : end], nesting - 1)
            if inner is not None:
                if field.message_type.GetOptions().map_entry:
                    return field.name, inner[1]  # callers know the map, not its entries
                return ".".join(filter(None, (name, inner[0]))), inner[1]
        at = end
    return None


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
