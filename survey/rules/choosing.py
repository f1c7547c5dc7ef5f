"""Chooses, among all columns, those that are there to name the files of a place.

Titles and the names under which files were uploaded fit some files, too. So a column counts for a file only if no other
one names that file more exactly. A log or a history is chosen only if no other table accounts for any of its folders.
"""

from collections import Counter
from collections.abc import Mapping

from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.naming import Names
from garbagetruck.survey.rules.shapes import Shapes
from garbagetruck.survey.rules.tables import is_history, is_log

FOLDER_SHARE_MIN = 0.25
FILES_MIN = 3
"""A column is chosen if it names this share of a folder's files, and at least so many or one with each value."""
VALUES_SHARE_MIN = 0.5
"""A column with few files is chosen if this share of its values are paths of files."""
BARE_NAMES_SHARE_MIN = 0.1
"""A column of base names is never chosen if a smaller share of its values name a file."""
OUTRANKED_SHARE_MAX = 0.25
"""Nor is it chosen if other columns name a larger share of its files more exactly."""


def choose_columns(files: Files, found: Mapping[Column, Names]) -> list[Column]:
    """Return the columns to declare, in order."""
    naming = {column: names.claims for column, names in found.items() if names.example}
    if not naming:
        return []
    # Few combinations of a group and claims occur, so the files are counted by those first.
    groups = map(Shapes(files).find_group, files.list_raw_paths())
    are_nested = (b"/" in path for path in files.list_raw_paths())
    combinations = Counter(zip(groups, are_nested, zip(*naming.values(), strict=True), strict=True))
    sizes: Counter[bytes] = Counter()
    best: Counter[tuple[bytes, Column]] = Counter()
    paths: Counter[Column] = Counter()
    outranked: Counter[Column] = Counter()
    for (group, is_nested, its_claims), count in combinations.items():
        sizes[group] += count
        top = claims.rank(max(its_claims))
        for column, claim in zip(naming, its_claims, strict=True):
            if claims.is_naming(claim) and claims.rank(claim) < top:
                outranked[column] += count
            elif claims.is_naming(claim):
                best[group, column] += count
                if claim > claims.BY_NAME or (claim == claims.BY_NAME and not is_nested):
                    paths[column] += count
    qualified = [
        (group, column)
        for (group, column), count in best.items()
        if _has_mostly_paths(found[column], paths[column])
        or (
            count >= max(min(FILES_MIN, found[column].values), sizes[group] * FOLDER_SHARE_MIN)
            and not _has_titles(found[column], outranked[column])
        )
    ]
    accounted = {group for group, column in qualified if not _is_secondary(column)}
    echoes = {column for group, column in qualified if group in accounted and _is_secondary(column)}
    return sorted({column for _, column in qualified} - echoes)


def _has_mostly_paths(names: Names, paths: int) -> bool:
    enough = names.values * VALUES_SHARE_MIN
    return paths > 0 and paths >= min(FILES_MIN, enough) and names.values - names.missing >= enough


def _has_titles(names: Names, outranked: int) -> bool:
    """Return True for a column of uploaders' names.

    A few of those, such as `logo.png`, fit files by chance. Or they fit the copies of files that others name better.
    """
    if max(names.claims) != claims.BY_NAME:
        return False
    named = names.claims.count(claims.BY_NAME)
    fits_copies = outranked > named * OUTRANKED_SHARE_MAX and not any(map(claims.is_by_id, set(names.claims)))
    return fits_copies or named < names.values * BARE_NAMES_SHARE_MIN


def _is_secondary(column: Column) -> bool:
    return is_log(column) or is_history(column)
