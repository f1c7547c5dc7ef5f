"""What a statement's keywords show about it.

This is no parser, and it cannot see into a function or a view. So it serves to catch mistakes, and the database's row
counts have the last word. Each function reads `SqlText.code`, which has no comments or strings.
"""

import re

from garbagetruck.cluster.handlers.sql.parameters import SqlText

UNKNOWN_LIMIT = 0
"""Stands for a LIMIT that is a parameter or an expression."""

_FLAGS = re.IGNORECASE | re.DOTALL
_ROW_LOCK = re.compile(r"\bFOR\s+(?:NO\s+KEY\s+UPDATE|UPDATE|KEY\s+SHARE|SHARE)\b", _FLAGS)
_CHANGE = re.compile(r"(?<![.\w])(?:DELETE\s+FROM|UPDATE\b.*\bSET|INTO)\b", _FLAGS)
_DELETE = re.compile(r"\b(?:DELETE\s+FROM|THEN\s+DELETE)\b", _FLAGS)
_SET_COLUMN = re.compile(r"(?:\bSET\b|,)\s*(\w+)\s*=", _FLAGS)
_LIMITED_CONDITION = re.compile(r"\bWHERE\b(.*?)\b(?:LIMIT|FETCH)\b", _FLAGS)
_SELECT_LIST = re.compile(r"\s*SELECT\b(?:\s+DISTINCT\b)?(?P<list>.*?)\b(?:FROM|WHERE)\b", _FLAGS)
_BEFORE_PARENTHESIS = re.compile(r"(\w+)\s*\(")
_HARMLESS = re.compile(
    r"AND|ANY|AS|CAST|COALESCE|EXISTS|FROM|IN|JOIN|NOT|ON|OR|SELECT|USING|WHERE|hashtext|set_config|pg_\w+", _FLAGS
)
"""Keywords, and the functions with which a first step takes a lock or prepares its transaction."""
_COUNT = re.compile(r"\s*(?:pg_catalog\.)?count\s*\([^()]*\)(?:\s*::\s*\w+)?(?:\s+AS)?\s*\w*\s*", _FLAGS)
_AGGREGATE = re.compile(r"\b(?:count|min|max|sum|avg|\w+_agg)\s*\(", _FLAGS)
_GROUPS = re.compile(r"\b(?:GROUP\s+BY|HAVING|OVER)\b|\(\s*SELECT\b", _FLAGS)
_CONSTANT = re.compile(r"\s*(?:\d+|true)\s*", _FLAGS)
_LIMIT = re.compile(
    r"\b(?:LIMIT|FETCH\s+(?:FIRST|NEXT))\b(?!\s+(?:ALL|ROWS?)\b)\s*(?:\(\s*SELECT\s+)?(\d[\d_]{0,18})?", _FLAGS
)
_SKIP_LOCKED = re.compile(r"\bSKIP\s+LOCKED\b", _FLAGS)


def changes_rows(sql: SqlText) -> bool:
    """Whether it is more than a plain SELECT."""
    return _CHANGE.search(_ROW_LOCK.sub(" ", sql.code)) is not None


def works_rows_off(sql: SqlText) -> bool:
    """Whether a second run would take other rows: it deletes, or sets a column by which its LIMIT selects."""
    if _DELETE.search(sql.code):
        return True
    code = sql.code.lower()
    tested = re.findall(r"\w+", " ".join(_LIMITED_CONDITION.findall(code)))
    is_update = sql.verb != "INSERT" and changes_rows(sql)
    return is_update and any(column in tested for column in _SET_COLUMN.findall(code))


def calls_function(sql: SqlText) -> bool:
    """Whether it calls a function that might change rows."""
    return not all(map(_HARMLESS.fullmatch, _BEFORE_PARENTHESIS.findall(sql.code)))


def only_locks(sql: SqlText) -> bool:
    """Whether it is a SELECT that locks rows, and calls no function that could change any."""
    is_lock = sql.verb == "SELECT" and _ROW_LOCK.search(sql.code) is not None
    return is_lock and not changes_rows(sql) and not calls_function(sql)


def selects_only_counts(sql: SqlText) -> bool:
    return all(map(_COUNT.fullmatch, _selected(sql)))


def selects_only_constants(sql: SqlText) -> bool:
    return all(map(_CONSTANT.fullmatch, _selected(sql)))


def always_finds_a_row(sql: SqlText) -> bool:
    """Whether it is a plain aggregate, which has one row of results even for an empty table."""
    return any(map(_AGGREGATE.search, _selected(sql))) and _GROUPS.search(sql.code) is None


def _selected(sql: SqlText) -> list[str]:
    """The columns of a SELECT. Any other statement gives one empty text."""
    found = _SELECT_LIST.match(sql.code)
    return found["list"].split(",") if found else [""]


def limits(sql: SqlText) -> list[int]:
    """The number of each LIMIT and FETCH FIRST, or `UNKNOWN_LIMIT`."""
    return [int(digits.replace("_", "")) if digits else UNKNOWN_LIMIT for digits in _LIMIT.findall(sql.code)]


def skips_locked_rows(sql: SqlText) -> bool:
    return _SKIP_LOCKED.search(sql.code) is not None
