"""A database's columns, and the form in which the rules receive their values."""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import NamedTuple

SEPARATOR = b"\0"
HEXADECIMAL_BYTES_MAX = 64
"""The longest binary value that may be a hash or a UUID, which a file's name would have in hexadecimal."""

_NEEDS_NO_QUOTES = re.compile(r'[^".\s]+')
_NAME = rf'"(?:[^"]|"")+"|{_NEEDS_NO_QUOTES.pattern}'
_LABEL = re.compile(rf"(?:({_NAME})\.)?({_NAME})\.({_NAME})")


class Column(NamedTuple):
    """A column of a table. The names are spelled as in the database's catalog, without quotes."""

    database: str
    """The database's `title`."""
    schema: str
    """Empty if the connection finds the table without it."""
    table: str
    name: str

    @property
    def table_label(self) -> str:
        """The table as declarations and messages write it, such as `photos` or `shop."old photos"`."""
        return f"{_quote(self.schema)}.{_quote(self.table)}" if self.schema else _quote(self.table)

    @property
    def label(self) -> str:
        """The column as declarations and messages write it, such as `photos.key`."""
        return f"{self.table_label}.{_quote(self.name)}"

    def is_ignored(self, patterns: Iterable[str]) -> bool:
        """Return True if a pattern of the option `ignore` covers this column or its table."""
        return any(fnmatchcase(self.table_label, each) or fnmatchcase(self.label, each) for each in patterns)


class Text(NamedTuple):
    """Some whole values of one column."""

    column: Column
    values: bytes
    """The values, joined by `SEPARATOR`. They are UTF-8 if the database knows their encoding."""


def parse_label(label: str) -> Column:
    """Return the column with this label, whose names may have needless quotes. Raise ValueError if it is no label."""
    found = _LABEL.fullmatch(label)
    if not found:
        raise ValueError(label)
    return Column("", *map(_unquote, found.groups("")))


def spell_binary(value: bytes) -> bytes:
    """Return what stands in `Text.values` for a binary value. Without its NULs, even UTF-16 shows an ASCII name."""
    text = value.replace(SEPARATOR, b"")
    if len(value) > HEXADECIMAL_BYTES_MAX or (value.isascii() and value.decode().isprintable()):
        return text
    return text + SEPARATOR + value.hex().encode()


def _quote(name: str) -> str:
    return name if _NEEDS_NO_QUOTES.fullmatch(name) else '"' + name.replace('"', '""') + '"'


def _unquote(name: str) -> str:
    return name[1:-1].replace('""', '"') if name.startswith('"') else name
