"""The parts of a path by which a value can name a file: its tails, and the long ids in it.

A *tail* is the last segments of a path. The paths here are folded and begin with a slash, so that a tail does, too.
"""

import re
from collections.abc import Iterator
from functools import lru_cache

from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.spelling import fold, strip_punctuation

ID_BYTES_MIN = 11
"""A shorter part of a path is no id."""
DISTINCT_BYTES_MIN = 16
"""A name of this length, without its extension and its punctuation, does not occur by chance."""
SHARD_FOLDERS = 2
"""The number of folders into which the beginning of an id may be split, as in `ab/cd/ef012345`."""
DEPTH_MAX = 30
"""No id is looked for further above the file, and no longer tail is told from one of this length."""

_SLASHES = re.compile(rb"[/\\](?:\.?[/\\])*+")
_EXTENSION = re.compile(rb"\.[A-Za-z][A-Za-z0-9]{1,4}\Z")


def fold_path(path: bytes) -> bytes:
    """Return the spelling in which paths and values are compared. A backslash counts as a slash."""
    return _tidy_slashes(b"/" + fold(path))


def fold_paths(files: Files) -> Iterator[bytes]:
    """Yield what `fold_path` makes of each file's path."""
    return files.list_raw_paths(fold_joined_paths)


def fold_joined_paths(paths: bytes) -> bytes:
    """Fold each of some paths that are joined by NULs."""
    return _tidy_slashes(b"/" + fold(paths).replace(b"\0", b"\0/"))


def _tidy_slashes(folded: bytes) -> bytes:
    if b"\\" in folded or b"//" in folded or b"/./" in folded:
        return _SLASHES.sub(b"/", folded)
    return folded


def take_tail(path: bytes, segments: int) -> bytes:
    """Return the last segments of a folded path, or all of it if it has fewer."""
    return path[len(path.rsplit(b"/", segments)[0]) :]


def has_extension(string: bytes) -> bool:
    return bool(_EXTENSION.search(string))


def strip_extension(name: bytes) -> bytes:
    return name.rpartition(b".")[0] or name


def is_distinct(path: bytes) -> bool:
    """Return True if the base name of a folded path cannot occur by chance."""
    return len(strip_punctuation(strip_extension(path.rpartition(b"/")[2]))) >= DISTINCT_BYTES_MIN


def list_ids(path: bytes) -> dict[bytes, int]:
    """Return the squeezed parts of a folded path that may be an id, each with its position for `take_id`.

    Position 0 is the file's name without its extension, 2 is its folder, 4 the folder above, and so on. The next odd
    number is the same part with the folders of its shards.
    """
    folder, _, name = path.rpartition(b"/")
    ids_above, shards = _read_folder(folder)
    ids = ids_above.copy()
    if len(whole := shards + strip_punctuation(name)) >= ID_BYTES_MIN:
        ids[whole] = 1
    if len(stem := strip_punctuation(strip_extension(name))) >= ID_BYTES_MIN:
        ids[stem] = 0
    return ids


def take_id(path: bytes, position: int) -> bytes:
    """Return the part of a path that `list_ids` has at this position, as it is written in the path."""
    height, has_shards = divmod(position, 2)
    segments = path.lstrip(b"/").split(b"/")
    segments = segments[: max(1, len(segments) - height)]
    if has_shards:
        return b"/".join(segments[-1 - SHARD_FOLDERS :])
    return segments[-1] if height else strip_extension(segments[-1])


def list_folders(path: bytes) -> Iterator[bytes]:
    """Yield the folders above a folded path, from the nearest one."""
    while path := path.rpartition(b"/")[0]:
        yield path


@lru_cache(maxsize=1_024)
def _read_folder(folder: bytes) -> tuple[dict[bytes, int], bytes]:
    """Return the ids in a folder's path, and the shards that it would put before a file's name."""
    words = list(map(strip_punctuation, folder.split(b"/")[1:]))
    ids = {}
    for at in range(max(0, len(words) - DEPTH_MAX), len(words)):
        position = 2 * (len(words) - at)
        ids[b"".join(words[max(0, at - SHARD_FOLDERS) : at + 1])] = position + 1
        ids[words[at]] = position
    return {word: at for word, at in ids.items() if len(word) >= ID_BYTES_MIN}, b"".join(words[-SHARD_FOLDERS:])
