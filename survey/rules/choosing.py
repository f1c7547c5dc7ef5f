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
BARE_NAMES_SHARE_MIN = 0.1
"""A column of base names is never chosen if a smaller share of its values name a file."""

_VARIES = re.compile(r"\d|\A.{0,2}\Z")


def find_group(path: str) -> str:
    """Return a path's folder without the segments that vary, such as dates, ids and shards."""
    return _find_group_of_folder(path.rpartition("/")[0])


@lru_cache(maxsize=1_024)
def _find_group_of_folder(folder: str) -> str:
    return "/".join(each for each in folder.split("/") if not _VARIES.search(each))


def choose_columns(files: Files, found: Mapping[Column, Names]) -> list[Column]:
    """Return the columns to declare, in order."""
    naming = {column: names.claims for column, names in found.items() if names.example}
    if not naming:
        return []
    # Few combinations of a group and claims occur, so the files are counted by those first.
    groups = (find_group(path.decode(errors="surrogateescape")) for path in files.list_raw_paths())
    are_nested = (b"/" in path for path in files.list_raw_paths())
    combinations = Counter(zip(groups, are_nested, zip(*naming.values(), strict=True), strict=True))
    sizes: Counter[str] = Counter()
    best: Counter[tuple[str, Column]] = Counter()
    paths: Counter[Column] = Counter()
    for (group, is_nested, its_claims), count in combinations.items():
        sizes[group] += count
        top = claims.rank(max(its_claims))
        for column, claim in zip(naming, its_claims, strict=True):
            if claims.is_naming(claim) and claims.rank(claim) == top:
                best[group, column] += count
                if claim > claims.BY_NAME or (claim == claims.BY_NAME and not is_nested):
                    paths[column] += count
    qualified = [
        (group, column)
        for (group, column), count in best.items()
        if _has_mostly_paths(found[column], paths[column])
        or (count >= max(FILES_MIN, sizes[group] * FOLDER_SHARE_MIN) and not _fits_by_chance(found[column]))
    ]
    accounted = {group for group, column in qualified if not _is_secondary(column)}
    return sorted({column for group, column in qualified if group not in accounted or not _is_secondary(column)})


def _has_mostly_paths(names: Names, paths: int) -> bool:
    enough = names.values * VALUES_SHARE_MIN
    return paths > 0 and paths >= min(FILES_MIN, enough) and names.values - names.missing >= enough


def _fits_by_chance(names: Names) -> bool:
    """Return True for a column of uploaders' names, of which a few, such as `logo.png`, are also those of files."""
    has_only_bare_names = max(names.claims) == claims.BY_NAME
    return has_only_bare_names and names.claims.count(claims.BY_NAME) < names.values * BARE_NAMES_SHARE_MIN


def _is_secondary(column: Column) -> bool:
    return is_log(column) or is_history(column)
