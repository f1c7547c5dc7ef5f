"""A shortcut for the most common value, which is a file's path byte for byte, and costs a fifth of any other.

Such a value names that file. It may also fit others, such as `thumbs/` followed by the same path. That matters only for
the few files whose own path is no value, so these are asked afterwards which paths would fit them.
"""

from array import array
from collections.abc import Iterable, Iterator
from functools import cache, cached_property
from itertools import compress
from operator import not_

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import SEPARATOR
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.index import Index
from garbagetruck.survey.rules.paths import list_ids, take_tail
from garbagetruck.survey.rules.spelling import strip_punctuation

_NO_HASH = -1
"""Python gives no object this hash."""


class ExactPaths:
    """Finds the values that are paths of one place's files."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._index = Index(files.list_raw_paths(strip_punctuation), range(len(files)))
        self._hashes = array("q", map(hash, files.list_raw_paths()))
        """With the index's hash, this makes 128 bits, so the paths themselves need not be compared."""
        self._hashes.append(_NO_HASH)  # for the file `NONE`

    def split_off(self, text: bytes) -> tuple[list[int], Iterator[bytes]]:
        """Return the file of each value that is a path, and the other values that are not empty."""
        values = text.split(SEPARATOR)
        found = list(self._index.find_one_each(strip_punctuation(text).split(SEPARATOR)))
        is_path = [self._hashes[file] == hash(value) for file, value in zip(found, values, strict=True)]
        return list(compress(found, is_path)), filter(None, compress(values, map(not_, is_path)))

    @cached_property
    def own_claims(self) -> bytes:
        """What each file's own path claims of it."""
        by_slashes = cache(lambda slashes: claims.claim_by_tail(slashes + 1))
        return bytes([by_slashes(path.count(b"/")) for path in self._files.list_raw_paths()])

    def find_paths_that_may_fit(self, files: Iterable[int], exact_claims: Iterable[int]) -> set[int]:
        """Return the other files whose paths, as values with one of these claims, may fit one of the `files`."""
        lengths = [claims.count_segments(each) for each in exact_claims]
        found = set()
        for file in files:
            path = b"/" + self._files.get_raw_path(file)
            tails = [strip_punctuation(take_tail(path, each)) for each in lengths]
            for key in [*list_ids(path), *tails]:
                for other in self._index.find(key):
                    if other != file:
                        found.add(other)
        return found
