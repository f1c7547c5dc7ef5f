"""Defines `Row`, the common result of the readers for all listing formats."""

import re
from collections.abc import Mapping
from typing import NamedTuple

from garbagetruck.base.object_stores import OBJECT_STORES

BUCKET = "bucket"
"""The title of the column that holds a row's bucket, in any object store."""
BUCKET_WORDS = frozenset({BUCKET, *(each.bucket_word for each in OBJECT_STORES)})
"""What the object stores call a bucket. A store's own word may be that column's title, too."""

_COMMENT = re.compile(r"\s*(#|//\s|--\s)|.*\s#\s")


def looks_like_comment(text: str) -> bool:
    """Return True if the text begins like a comment, or has one at its end. No listing has comments."""
    return bool(_COMMENT.match(text))


class Row(NamedTuple):
    """One entry of a listing, such as a file or an object."""

    line: int
    """The line number, counted from 1 and increasing. Each JSON entry or NUL-terminated name counts as one line.

    It is 0 if the row was not read from a listing but created by `scan`, for example for a file in a folder.
    """
    name: str
    """The listed name, such as a path or a key, which is never empty.

    It can contain surrogates (as from `os.fsdecode`) if it comes from a NUL-separated list, a JSON escape, an S3
    Inventory or a scanned folder.
    """
    size: int | None = None
    modified_s: float | None = None
    """The modification time as a Unix timestamp, or None if the listing has no time or an ambiguous one."""
    fields: Mapping[str, str] = frozendict()
    """The values of all columns, keyed by the column's title in lower case."""
    column: str = ""
    """The title or number of the column that the name is from."""

    def find_bucket_column(self, bucket_word: str) -> str:
        """Return the title of the column that names this row's bucket, or "". `bucket_word` is the store's word."""
        return next((title for title in (bucket_word, BUCKET) if self.fields.get(title)), "")

    def find_comment(self) -> str:
        """Return the name or the first cell if it looks like a comment, and otherwise ""."""
        first_cell = next(iter(self.fields.values()), "")
        return next(filter(looks_like_comment, (self.name, first_cell)), "")
