"""Finds the *indexes* in use: playlists and pages, which list other files beside or below them. None is read."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

from garbagetruck.survey.rules.evidence import is_server_file
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.matching import FEW_FILES_MAX
from garbagetruck.survey.rules.paths import list_folders

ENDINGS = (b".m3u8", b".m3u", b".pls", b".xspf", b".smil", b".mpd", b".html", b".htm", b".xhtml", b".gltf", b".dzi")


class Index(NamedTuple):
    """A playlist or a page."""

    file: int
    is_among_uploads: bool
    """True if rows name many files in its folder, so that the folder is not its own."""


class Indexes:
    """One index for each folder that has any. An `index.html` must be named, because any link may mention it."""

    def __init__(self, files: Files, is_named: Callable[[int], bool], is_mentioned: Callable[[int], bool]) -> None:
        self._by_folder = {
            path.rpartition(b"/")[0]: file
            for file, path in enumerate(files.list_raw_paths())
            if path.lower().endswith(ENDINGS)
            if is_named(file) or (is_mentioned(file) and not is_server_file(files.get_path(file)))
        }
        named = filter(is_named, range(len(files) if self._by_folder else 0))
        self._named_counts = Counter(each for file in named for each in self._list_folders(files.get_raw_path(file)))

    def find(self, path: bytes) -> Index | None:
        """Return the nearest index that may list this file."""
        folder = next(self._list_folders(path), None) if self._by_folder else None
        return None if folder is None else Index(self._by_folder[folder], self._named_counts[folder] > FEW_FILES_MAX)

    def find_at_top(self) -> int | None:
        """Return an index at the top of the place, which may list any file."""
        return self._by_folder.get(b"")

    def _list_folders(self, path: bytes) -> Iterator[bytes]:
        """Yield the folders above a file that have an index. One at the top of the place lists only files there."""
        return filter(self._by_folder.__contains__, list_folders(path) if b"/" in path else [b""])
