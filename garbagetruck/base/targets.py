"""The limits of a target, and how a search matches targets, in the record of deletions and in the history alike."""

import unicodedata
from collections.abc import Sequence
from urllib.parse import unquote

TARGET_BYTES_MAX = 4_096
TARGET_SEGMENTS_MAX = 128
"""The machine refuses a target beyond these two, so they are a part of its format."""


def searchable(target: str) -> str:
    """One spelling of a target: people type neither percent signs nor a particular Unicode form."""
    return unicodedata.normalize("NFC", unquote(target))


def touches(target: str, wanted: str) -> bool:
    """A search for a file also finds the cleanup of a folder above it. Both texts are `searchable`."""
    return wanted in target or wanted.startswith((f"{target}/", f"{target.partition(':')[2]}/"))


def common_prefix(texts: Sequence[str]) -> str:
    """What all of them begin with, character by character."""
    first = min(texts, default="")
    last = max(texts, default="")
    return next((first[:at] for at, character in enumerate(first) if character != last[at]), first)
