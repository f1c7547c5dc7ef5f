"""What every format is read into."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple


class Row(NamedTuple):
    """One thing of a listing."""

    line: int
    """From 1, and rising. Entries of JSON, and names that end with NUL, count as lines."""
    name: str
    """Never empty. Only in a list with NULs, or by an escape of JSON, it may have surrogates, as from `os.fsdecode`."""
    size: int | None = None
    modified_s: float | None = None
    """Seconds since 1970. None if the listing has no time, or one that can be read in two ways."""
    fields: Mapping[str, str] = MappingProxyType({})
    """All columns, by their names in lower case."""
    column: str = ""
    """The title or number of the column that the name is from."""
