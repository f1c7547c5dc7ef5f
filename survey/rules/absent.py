"""Remembers the *absent* names: values that look like a file's name, and fit no file of the place.

Such a file may lie outside the listed part, or exist only in other formats. What was made from it is then still in use.
"""

import re
from array import array
from collections.abc import Iterable
from itertools import chain

from garbagetruck.survey.rules.index import Index
from garbagetruck.survey.rules.paths import fold_path, has_extension, strip_extension
from garbagetruck.survey.rules.spelling import strip_punctuation

_EXTENSION = re.compile(rb"\.[0-9]?[A-Za-z][A-Za-z0-9]{1,6}(?=[?#]|\Z)")


class Stems:
    """The hashes of the absent names of one column, without their folders and extensions."""

    def __init__(self) -> None:
        self.of_paths = array("q")
        self.of_bare_names = array("q")
        """The names without a folder. Unless their column names files, they are usually the titles of uploads."""

    def add(self, strings: Iterable[bytes]) -> None:
        for string in strings:
            if extension := _EXTENSION.search(string):
                hashes = self.of_paths if b"/" in string or b"\\" in string else self.of_bare_names
                hashes.append(_hash(string[: extension.start()]))


class AbsentNames:
    """The absent names of several columns, which can be looked up. It is built from the arrays of their `Stems`."""

    def __init__(self, columns: Iterable[array[int]]) -> None:
        stems = array("q", chain.from_iterable(columns))
        self._index = Index(stems, range(len(stems)))
        self.is_empty = not stems

    def __contains__(self, word: bytes) -> bool:
        """Return True if the word is an absent name, with any extension or without one."""
        stems = (word, strip_extension(word)) if has_extension(word) else (word,)
        return any(self._index.find(_hash(each)) for each in stems)


def _hash(path: bytes) -> int:
    return hash(strip_punctuation(fold_path(path).rpartition(b"/")[2]))
