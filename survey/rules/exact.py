"""A shortcut for the most common value, which is a file's path byte for byte, and costs a fifth of any other.

Such a value names that file. It may also fit others, such as `thumbs/` followed by the same path. That matters only for
the few files whose own path is no value, so these are asked afterwards which paths would fit them.
"""

from collections.abc import Iterable, Iterator
from functools import cache, cached_property
from itertools import batched, compress, count

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import SEPARATOR
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.index import NONE, Index
from garbagetruck.survey.rules.paths import list_ids, take_tail
from garbagetruck.survey.rules.spelling import strip_punctuation

ASKED_FILES_MAX = 100_000
"""So many files are asked at once, which bounds the memory for their keys."""


class ExactPaths:
    """Finds the values that are paths of one place's files."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._index = Index(files.list_raw_paths(), range(len(files)))

    def split_off(self, text: bytes) -> tuple[list[int], Iterable[bytes]]:
        """Return the file of each value that is a path, and the other values that are not empty."""
        values = list(filter(None, text.split(SEPARATOR)))
        found = list(self._index.find_one_each(values))
        is_found = [file != NONE for file in found]
        exact = list(compress(found, is_found))
        if self._files.join_paths(exact) != SEPARATOR.join(compress(values, is_found)):  # two hashes are equal
            return [], values
        return exact, [value for value, file in zip(values, found, strict=True) if file == NONE]

    @cached_property
    def own_claims(self) -> bytes:
        """What each file's own path claims of it."""
        by_slashes = cache(lambda slashes: claims.claim_by_tail(slashes + 1))
        return bytes([by_slashes(path.count(b"/")) for path in self._files.list_raw_paths()])

    def find_paths_that_may_fit(self, files: Iterable[int], exact_claims: Iterable[int]) -> Iterator[int]:
        """Yield the files whose paths, as values with one of these claims, may fit one of the `files`."""
        lengths = [claims.count_segments(each) for each in exact_claims]
        for some in batched(files, ASKED_FILES_MAX):
            keys: set[bytes] = set()
            for file in some:
                path = b"/" + self._files.get_raw_path(file)
                keys.update(list_ids(path))
                for length in lengths:
                    keys.add(strip_punctuation(take_tail(path, length)))
            yield from compress(count(), map(keys.__contains__, self._files.list_raw_paths(strip_punctuation)))
