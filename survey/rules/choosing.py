"""Chooses, among all columns, those that are there to name the files of a place.

Titles and the names under which files were uploaded fit some files, too. So a column counts for a file only if no other
one names that file more exactly. A log or a history is chosen only for a folder that no other table accounts for.
"""

import re
from collections import Counter
from collections.abc import Mapping
from functools import lru_cache

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.naming import Names
from garbagetruck.survey.rules.tables import is_history, is_log

FOLDER_SHARE_MIN = 0.25
FILES_MIN = 3
"""A column is chosen if it names this share of a folder's files, and at least so many."""
VALUES_SHARE_MIN = 0.5
"""A column with few files is chosen if this share of its values are paths of files."""

_VARIES = re.compile(r"\d|\A.{0,2}\Z")


def find_group(path: str) -> str:
    """Return a path's folder without the segments that vary, such as dates, ids and shards."""
    return _find_group_of_folder(path.rpartition("/")[0])


@lru_cache(maxsize=1_024)
def _find_group_of_folder(folder: str) -> str:
    return "/".join(each for each in folder.split("/") if not _VARIES.search(each))


def choose_columns(files: Files, found: Mapping[Column, Names]) -> list[Column]:
    """Return the columns to declare, in the order of their labels."""
    naming = {column: names.claims for column, names in found.items() if names.example}
    sizes: Counter[str] = Counter()
    best: Counter[tuple[str, Column]] = Counter()
    by_path: Counter[tuple[str, Column]] = Counter()
    for file, its_claims in enumerate(zip(*naming.values(), strict=True)):
        path = files.get_path(file)
        group = find_group(path)
        sizes[group] += 1
        if claims.is_naming(top := claims.rank(max(its_claims))):
            is_by_path = top > claims.BY_NAME or (top == claims.BY_NAME and "/" not in path)
            for column, claim in zip(naming, its_claims, strict=True):
                if claims.rank(claim) == top:
                    best[group, column] += 1
                    by_path[group, column] += is_by_path
    paths: Counter[Column] = Counter()
    for (_, column), count in by_path.items():
        paths[column] += count
    qualified = [
        (group, column)
        for (group, column), count in best.items()
        if count >= max(FILES_MIN, sizes[group] * FOLDER_SHARE_MIN) or _has_mostly_paths(found[column], paths[column])
    ]
    accounted = {group for group, column in qualified if not _is_secondary(column)}
    chosen = {column for group, column in qualified if group not in accounted or not _is_secondary(column)}
    return sorted(chosen)


def _has_mostly_paths(names: Names, paths: int) -> bool:
    return (
        paths > 0
        and names.values - names.missing >= names.values * VALUES_SHARE_MIN
        and paths >= min(FILES_MIN, names.values * VALUES_SHARE_MIN)
    )


def _is_secondary(column: Column) -> bool:
    return is_log(column) or is_history(column)
