"""Tells the fixed parts of a path from those that vary from row to row: dates, numbers, shards, ids and names."""

import re
from functools import lru_cache

ID_BYTES_MIN = 12
_MARK = b"\0"
"""What a placeholder in a shape begins with. No path contains it."""

_SHARD = re.compile(rb"[\w-]{1,2}")
_NUMBER = re.compile(rb"[0-9][0-9_-]*")
_RANDOM = re.compile(rb"(?=[a-z]*+[0-9])(?=[0-9]*+[a-z])[a-z0-9]{8}|[a-z0-9]{20}|[0-9]{15}", re.IGNORECASE)
_FILE_NAME = re.compile(rb".+\.(?:jpe?g|png|gif|webp|avif|heic|tiff?|svg|pdf|mp4|mov|webm)", re.IGNORECASE | re.DOTALL)
_TOKEN = re.compile(rb"[\w-]+")


def is_id(word: bytes) -> bool:
    """Return True if a name without its extension is so random that two uploads do not have it by chance."""
    return len(word) >= ID_BYTES_MIN and bool(_TOKEN.fullmatch(word) and _RANDOM.search(word))


@lru_cache(maxsize=4_096)
def find_shape(folder: bytes) -> bytes:
    """Return a folder's path with a placeholder for each segment that varies."""
    return b"/".join(_find_placeholder(each) or each for each in folder.split(b"/"))


@lru_cache(maxsize=4_096)
def take_varying_segments(folder: bytes) -> bytes:
    """Return `2026/01` for `photos/2026/01`, and for `cache/small/2026/01`."""
    return b"/".join(each for each in folder.split(b"/") if _find_placeholder(each))


@lru_cache(maxsize=4_096)
def list_ids_in(folder: bytes) -> frozenset[bytes]:
    return frozenset(filter(is_id, folder.split(b"/")))


def take_fixed_start(shape: bytes) -> bytes:
    """Return the deepest folder that contains all folders of a shape. It is empty for the whole place."""
    return shape.partition(_MARK)[0].removesuffix(b"/")


@lru_cache(maxsize=4_096)
def _find_placeholder(segment: bytes) -> bytes:
    if _SHARD.fullmatch(segment):
        return _MARK + b"shard"
    if _NUMBER.fullmatch(segment):
        return _MARK + b"number"
    if _FILE_NAME.fullmatch(segment):
        return _MARK + b"name"
    return _MARK + b"id" if is_id(segment) else b""
