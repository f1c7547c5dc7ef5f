"""Size limits and search helpers for targets, which are the canonical names of what cleanups delete.

The search functions serve both the recent deletions in the cluster's state and the long-term history in the storage.
"""

import re
import unicodedata
from collections.abc import Sequence
from urllib.parse import unquote

TARGET_BYTES_MAX = 4_096
"""The maximum length of a target. The replicated state machine enforces it, so it must not change."""
TARGET_SEGMENTS_MAX = 128
"""The maximum number of path segments in a target. The replicated state machine enforces it, so it must not change."""


def is_location(text: str) -> bool:
    """Return True if the text has the form of an absolute path, a URL or a target."""
    return re.match(r"([a-z][a-z0-9+.-]*:)?/", text) is not None


def is_from_current_folder(text: str) -> bool:
    """Return True if the text has the form of a path that starts at the user's current folder."""
    return text.startswith(("./", "../"))


def normalize_for_search(target: str) -> str:
    """Normalize a target for searching, by decoding percent escapes and converting it to Unicode NFC."""
    return unicodedata.normalize("NFC", unquote(target))


def matches_search(target: str, wanted: str) -> bool:
    """Return True if the target contains the search text, or is a parent folder of the path that is searched for.

    Both arguments must already be normalized with `normalize_for_search`.
    """
    if wanted in target:
        return True
    path_without_scheme = target.partition(":")[2]
    return wanted.startswith((f"{target}/", f"{path_without_scheme}/"))


def common_prefix(texts: Sequence[str]) -> str:
    """Return the longest string that all the texts start with."""
    first = min(texts, default="")
    last = max(texts, default="")
    # A prefix that the first and the last text in sorted order share is also a prefix of every text between them.
    for at, character in enumerate(first):
        if character != last[at]:
            return first[:at]
    return first
