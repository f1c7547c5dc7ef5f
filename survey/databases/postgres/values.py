"""Decides which types can hold text, and writes the SQL that returns their values as bytes."""

from collections.abc import Iterable, Iterator, Mapping
from enum import Enum, auto
from typing import NamedTuple

from garbagetruck.survey.databases.interface import TEXT_BYTES
from garbagetruck.survey.rules.columns import SEPARATOR, Column, Text, spell_binary

_FIRST_USER_OID = 16_384
_COMPRESSED_BYTES_MIN = 2_000
_COMPRESSION_RATIO = 8
"""A guess, since only strings tell their size. The true ratio is below 256, which bounds the error."""
_CATEGORIES_WITHOUT_TEXT = frozenset("BDGINTV")
"""Booleans, dates, geometry, network addresses, numbers, intervals and bits."""
_TYPES_WITHOUT_TEXT = frozenset(
    {"cid", "macaddr", "macaddr8", "pg_lsn", "pg_snapshot", "tid", "txid_snapshot", "xid", "xid8"}
    | {"geography", "geometry", "halfvec", "raster", "sparsevec", "vector"}  # of PostGIS and pgvector
)


class Type(NamedTuple):
    """A row of `pg_type`."""

    oid: int
    name: str
    kind: str
    category: str
    base: int
    element: int


class Form(Enum):
    """How the values of a type are read."""

    STRING = auto()
    PRINTED = auto()
    """As the type prints itself, which is also how an unknown type is read."""
    NESTED = auto()
    """As JSON, because the rules would not find the strings in what the type prints."""
    BINARY = auto()
    BINARY_ARRAY = auto()


_BINARY_FORMS = (Form.BINARY, Form.BINARY_ARRAY)
_LENGTH_BYTES = 4


def choose_form(types: Mapping[int, Type], oid: int) -> Form | None:
    """Return how values of this type are read, or None if they cannot hold text."""
    own = _strip_domains(types, oid)
    if own.kind == "c" or own.name == "hstore":
        return Form.NESTED
    if own.kind == "e":
        return Form.PRINTED
    if own.category == "A" and own.element:
        return _choose_array_form(types, _strip_domains(types, own.element))
    is_built_in_range = own.category == "R" and own.oid < _FIRST_USER_OID
    has_no_text = own.category in _CATEGORIES_WITHOUT_TEXT or (own.kind == "b" and own.name in _TYPES_WITHOUT_TEXT)
    if is_built_in_range or has_no_text:
        return None
    if own.name == "bytea":
        return Form.BINARY
    return Form.STRING if own.name in ("text", "varchar", "bpchar", "citext") else Form.PRINTED


def _choose_array_form(types: Mapping[int, Type], element: Type) -> Form | None:
    match choose_form(types, element.oid):
        case None:
            return None
        case Form.BINARY:
            return Form.BINARY_ARRAY
        case Form.STRING | Form.PRINTED if element.name not in ("json", "jsonb") and element.category != "A":
            return Form.PRINTED
        case _:
            return Form.NESTED


def _strip_domains(types: Mapping[int, Type], oid: int) -> Type:
    while types[oid].base:
        oid = types[oid].base
    return types[oid]


def write_size(form: Form, value: str, version: int) -> str:
    """Return SQL for about the size of a value, which does not fetch the value if it is stored out of line."""
    if form in (Form.STRING, Form.BINARY):
        return f"coalesce(octet_length({value}), 0)"
    stored = f"coalesce(pg_column_size({value}), 0)::bigint"
    if version < 14:  # noqa: PLR2004  # which added `pg_column_compression`
        return stored
    unpacked = f"{stored} * {_COMPRESSION_RATIO} + {_COMPRESSED_BYTES_MIN}"
    return f"CASE WHEN pg_column_compression({value}) IS NULL THEN {stored} ELSE {unpacked} END"


def write_value(form: Form, value: str, encoding: str) -> str:
    """Return SQL for one value, of the type `bytea`. Binary values may contain NULs, so each follows its length."""
    if form is Form.BINARY:
        return _write_frame(value)
    if form is Form.BINARY_ARRAY:
        return f"(SELECT string_agg({_write_frame('element')}, '') FROM unnest({value}) AS element)"  # noqa: S608
    return write_encoded(f"to_json({value})::text" if form is Form.NESTED else f"{value}::text", encoding)


def write_aggregate(form: Form, value: str, encoding: str) -> str:
    """Return SQL for the values of many rows. Text is joined at the server, so that a row costs us nothing."""
    separator = "" if form in _BINARY_FORMS else r"\\000"
    return f"string_agg({write_value(form, value, encoding)}, E'{separator}'::bytea)"


def _write_frame(value: str) -> str:
    return f"int4send(octet_length({value})) || {value}::bytea"


def write_encoded(text: str, encoding: str) -> str:
    """Return SQL for the bytes of a text, which `decode` takes.

    The server would refuse to convert some bytes that it has stored in SQL_ASCII or in a code page of Windows.
    """
    if encoding == "SQL_ASCII" or encoding.startswith("WIN"):
        return f"pg_catalog.convert_to({text}, 'SQL_ASCII')"
    return f"pg_catalog.textsend({text})"


def decode(text: bytes, encoding: str) -> bytes:
    """Return the result of `write_encoded` as UTF-8, if its encoding is known. A byte that is no character stays."""
    if encoding.startswith("WIN") and not text.isascii():
        return text.decode(encoding.replace("WIN", "cp"), "surrogateescape").encode(errors="surrogateescape")
    return text


def join_values(form: Form, values: Iterable[bytes | None], encoding: str) -> bytes:
    """Return the results of `write_value` or `write_aggregate` as `Text.values` has them."""
    if form in _BINARY_FORMS:
        return SEPARATOR.join(map(spell_binary, _split_frames(b"".join(filter(None, values)))))
    return decode(SEPARATOR.join(filter(None, values)), encoding)


def _split_frames(frames: bytes) -> Iterator[bytes]:
    end = 0
    while end < len(frames):
        start = end + _LENGTH_BYTES
        end = start + int.from_bytes(frames[end:start])
        yield frames[start:end]


def split_into_texts(column: Column, values: bytes) -> Iterator[Text]:
    start = 0
    while (end := values.find(SEPARATOR, start + TEXT_BYTES)) >= 0:
        yield Text(column, values[start:end])
        start = end + 1
    if start < len(values):
        yield Text(column, values[start:])
