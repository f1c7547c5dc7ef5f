"""Decides which files the paths that a declaration's `query` returns name or hold.

A path names the file that has exactly that path. A path that ends in `*` names all files that begin like it, unless
another such path begins like it, too: `1*` only holds its files if `17*` is there, because it covers the files of 17.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterable
from itertools import pairwise

from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.index import Index
from garbagetruck.survey.rules.paths import fold_path, fold_paths

HELD = -1
"""Stands for a file that the query holds without naming it."""


def match_query(files: Files, paths: Iterable[bytes]) -> array[int]:
    """Return, for each file, how many bytes of its path the query has named: all, some by a `*`, 0 or `HELD`.

    Raise `SurveyError` if the query returns a `*` with nothing before it.
    """
    named = array("i", [0]) * len(files)
    index = Index(fold_paths(files), range(len(files)))
    prefixes = set()
    for path in paths:
        if path.endswith(b"*"):
            prefixes.add(path[:-1])
        for file in index.find(fold_path(path)):  # a file's name may end in a star, too
            if files.get_raw_path(file) == path:
                named[file] = len(path)
            elif not named[file]:
                named[file] = HELD  # a file system may take another case or Unicode form for the same name
    if b"" in prefixes:
        remedy = "leave out the rows whose value is empty, since that path would stand for every file"
        raise SurveyError(Failure.SETTINGS, "`query` returned a `*` with nothing before it", remedy)
    if prefixes:
        _match_prefixes(files, sorted(prefixes), named)
    return named


def _match_prefixes(files: Files, prefixes: list[bytes], named: array[int]) -> None:
    covering = {shorter for shorter, longer in pairwise(prefixes) if longer.startswith(shorter)}
    lengths = sorted(set(map(len, covering)))
    for file in range(len(files)):
        if named[file] > 0:
            continue
        path = files.get_raw_path(file)
        nearest = prefixes[bisect_right(prefixes, path) - 1]
        if path.startswith(nearest) and nearest not in covering:
            named[file] = len(nearest)
        elif any(path[:length] in covering for length in lengths):
            named[file] = HELD
