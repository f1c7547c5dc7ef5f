"""Tells the fixed parts of a path from those that vary from row to row: dates, numbers, shards, ids and names.

The folders of one *shape* are judged together, so a folder with a purpose of its own must not pass for a shard. A name
such as `s3` or `job-7` therefore varies only if several of its *family* stand in the same position.
"""

import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

from garbagetruck.survey.rules.files import Files

ID_BYTES_MIN = 12
FAMILY_MIN = 5
FAMILIES_MAX = 50_000
"""Further families are not counted, and so do not vary."""
_MARK = b"\0"
"""What a placeholder in a shape begins with. No path contains it."""

_SHARD = re.compile(rb"[\w-]{1,2}")
_NUMBER = re.compile(rb"[0-9][0-9_-]*")
_RANDOM = re.compile(rb"(?=[a-z]*+[0-9])(?=[0-9]*+[a-z])[a-z0-9]{8}|[a-z0-9]{20}|[0-9]{15}", re.IGNORECASE)
_FILE_NAME = re.compile(rb".+\.(?:jpe?g|png|gif|webp|avif|heic|tiff?|svg|pdf|mp4|mov|webm)", re.IGNORECASE | re.DOTALL)
_CODE = re.compile(rb"[0-9a-f]{3,}|(?=.*[0-9][a-z])[\w-]{6,}", re.IGNORECASE)
_DIGITS = re.compile(rb"[0-9]+")
_TOKEN = re.compile(rb"[\w-]+")


class _Family(NamedTuple):
    """The segments that look alike."""

    placeholder: bytes
    """It is empty for a plain word."""
    always_varies: bool = False


def is_id(word: bytes) -> bool:
    """Return True if a name without its extension is so random that two uploads do not have it by chance."""
    return len(word) >= ID_BYTES_MIN and bool(_TOKEN.fullmatch(word) and _RANDOM.search(word))


class Shapes:
    """The shapes of the folders of one place."""

    def __init__(self, files: Files) -> None:
        self._families: dict[bytes, set[bytes]] = {}
        for folder, _ in groupby(path.rpartition(b"/")[0] for path in files.list_raw_paths()):
            for segment, family, position in _list_segments(folder):
                if family.placeholder and not family.always_varies and len(self._families) < FAMILIES_MAX:
                    members = self._families.setdefault(position, set())
                    if len(members) < FAMILY_MIN:
                        members.add(segment)
        self.find = lru_cache(maxsize=4_096)(self._find)
        """Return a folder's path with a placeholder for each segment that varies."""
        self._find_group = lru_cache(maxsize=4_096)(self._drop_placeholders)

    def find_for_file(self, path: bytes) -> bytes:
        return self.find(path.rpartition(b"/")[0])

    def find_group(self, path: bytes) -> bytes:
        """Return a file's folder without the segments that vary, such as `photos` for `photos/2026/01/a.jpg`."""
        return self._find_group(path.rpartition(b"/")[0])

    def _find(self, folder: bytes) -> bytes:
        return b"/".join(
            family.placeholder
            if family.always_varies or len(self._families.get(position, ())) >= FAMILY_MIN
            else segment
            for segment, family, position in _list_segments(folder)
        )

    def _drop_placeholders(self, folder: bytes) -> bytes:
        return b"/".join(each for each in self.find(folder).split(b"/") if not each.startswith(_MARK))


@lru_cache(maxsize=4_096)
def take_varying_segments(folder: bytes) -> bytes:
    """Return `2026/01` for `photos/2026/01`, and for `cache/small/2026/01`."""
    return b"/".join(each for each in folder.split(b"/") if _find_family(each).always_varies or _SHARD.fullmatch(each))


@lru_cache(maxsize=4_096)
def list_ids_in(folder: bytes) -> frozenset[bytes]:
    return frozenset(filter(is_id, folder.split(b"/")))


def take_fixed_start(shape: bytes) -> bytes:
    """Return the deepest folder that contains all folders of a shape. It is empty for the whole place."""
    return shape.partition(_MARK)[0].removesuffix(b"/")


def _list_segments(folder: bytes) -> Iterator[tuple[bytes, _Family, bytes]]:
    """Yield each segment with its family, and with the path down to it in which families stand for their members."""
    position = b""
    for segment in folder.split(b"/"):
        family = _find_family(segment)
        position += b"/" + (family.placeholder or segment)
        yield segment, family, position


@lru_cache(maxsize=4_096)
def _find_family(segment: bytes) -> _Family:
    if _SHARD.fullmatch(segment):
        return _Family(_MARK + b"shard", always_varies=segment.isdigit())
    if _NUMBER.fullmatch(segment):
        return _Family(_MARK + b"number", always_varies=True)
    if is_id(segment):
        return _Family(_MARK + b"id", always_varies=True)
    if _FILE_NAME.fullmatch(segment):
        return _Family(_MARK + b"name", always_varies=True)
    if _CODE.fullmatch(segment):
        return _Family(_MARK + b"id")
    return _Family(_MARK + _DIGITS.sub(b"0", segment) if _DIGITS.search(segment) else b"")
