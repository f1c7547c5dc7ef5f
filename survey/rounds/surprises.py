"""Decides what is so unusual that it waits for an operator's approval. This module is pure."""

import re
from collections import Counter

from garbagetruck.base.units import DAY_MS
from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.evidence import Evidence
from garbagetruck.survey.rules.needles import list_ids
from garbagetruck.survey.rules.paths import fold_path, is_distinct

ROWS_MAX_MIN = 100
"""The default of `rows_max` is a tenth of the files that rows have named, and at least this."""
MISSING_RISE_MIN = 20

_RANDOM_WORD = re.compile(rb"(?<![^\W_])(?=[0-9a-f]*[0-9][a-f])[0-9a-f]{8,}(?![^\W_])")
"""Matches eight or more hexadecimal digits with a letter after a number, which many applications put before a name."""


def choose_rows_max(configured: int | None, files_of_rows: int) -> int:
    return max(ROWS_MAX_MIN, files_of_rows // 10) if configured is None else configured


def find_excess(missed: Counter[int], rows_max: int) -> set[int]:
    """Return the times that lie in any day in which too many files were missed. `missed` counts them by time."""
    times_ms = sorted(missed)
    excess: set[int] = set()
    first = 0
    marked = 0
    in_day = 0
    for last, time_ms in enumerate(times_ms):
        in_day += missed[time_ms]
        while times_ms[first] <= time_ms - DAY_MS:
            in_day -= missed[times_ms[first]]
            first += 1
        if in_day > rows_max:
            excess.update(times_ms[max(first, marked) : last + 1])
            marked = last + 1
    return excess


def has_risen(missing: int, approved: int) -> bool:
    """Return True if so many more values name no file that the rows may have begun to spell names differently."""
    return missing - approved >= max(MISSING_RISE_MIN, approved / 10)


def may_recur(path: bytes, evidence: Evidence) -> bool:
    """Return True if a new row may have this name by chance, and then must not get the file of an earlier one."""
    if evidence.column is None:
        named = path[: evidence.claim]
    elif claims.is_by_id(evidence.claim):
        named = claims.take_claimed_part(path, evidence.claim) + b"/"
    else:
        named = claims.take_claimed_part(path, evidence.claim)
    is_long = is_distinct(fold_path(named.removesuffix(b"/")))
    return not (is_long or any(list_ids(named)) or _RANDOM_WORD.search(named))
