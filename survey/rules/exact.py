"""A shortcut for the most common value, which is a file's path byte for byte, and costs a fifth of any other.

Such a value names that file. It may also fit others, such as `thumbs/` followed by the same path. That matters only for
the few files whose own path is no value, so these are asked afterwards which paths would fit them.
"""

from collections.abc import Iterable

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import SEPARATOR
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.index import NONE, Index
from garbagetruck.survey.rules.paths import list_ids, take_tail
from garbagetruck.survey.rules.spelling import strip_punctuation


class ExactPaths:
    """Finds the values that are paths of one place's files."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._index = Index(files.convert_paths(strip_punctuation), range(len(files)))

    def split_off(self, values: bytes) -> tuple[list[tuple[int, int]], list[bytes]]:
        """Return the file and the claim of each value that is a path, and then the other values that are not empty."""
        exact = []
        others = []
        has_path = self._files.has_path
        found = self._index.find_one_each(strip_punctuation(values).split(SEPARATOR))
        for value, file in zip(values.split(SEPARATOR), found, strict=True):
            if file != NONE and has_path(file, value):
                exact.append((file, claims.claim_by_tail(value.count(b"/") + 1)))
            elif value:
                others.append(value)
        return exact, others

    def find_paths_that_may_fit(self, files: Iterable[int], exact_claims: Iterable[int]) -> set[int]:
        """Return the other files whose paths, as values with one of these claims, may fit one of the `files`."""
        lengths = [claims.count_segments(each) for each in exact_claims]
        found = set()
        for file in files:
            path = b"/" + self._files.get_raw_path(file)
            for key in [*list_ids(path), *[strip_punctuation(take_tail(path, each)) for each in lengths]]:
                for other in self._index.find(key):
                    if other != file:
                        found.add(other)
        return found
