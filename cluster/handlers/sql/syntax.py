"""Heuristics that classify an SQL statement by its keywords.

This is not a parser, and it cannot see inside functions or views. It only serves to catch mistakes, and the row counts
that the database reports are authoritative. Each function inspects `SqlText.code`, which has no comments or string
literals.
"""

import re

from garbagetruck.cluster.handlers.sql.parameters import SqlText

UNKNOWN_LIMIT = 0
"""The placeholder value for a LIMIT that is a parameter or an expression instead of a number."""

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
"""Matches the words that may be followed by "(" although they do not call a function that changes rows.

These are SQL keywords, and the functions that take a lock or configure the transaction.
"""
_COUNT = re.compile(r"\s*(?:pg_catalog\.)?count\s*\([^()]*\)(?:\s*::\s*\w+)?(?:\s+AS)?\s*\w*\s*", _FLAGS)
_AGGREGATE = re.compile(r"\b(?:count|min|max|sum|avg|\w+_agg)\s*\(", _FLAGS)
_GROUPS = re.compile(r"\b(?:GROUP\s+BY|HAVING|OVER)\b|\(\s*SELECT\b", _FLAGS)
_CONSTANT = re.compile(r"\s*(?:\d+|true)\s*", _FLAGS)
_LIMIT = re.compile(
    r"\b(?:LIMIT|FETCH\s+(?:FIRST|NEXT))\b(?!\s+(?:ALL|ROWS?)\b)\s*(?:\(\s*SELECT\s+)?(\d[\d_]{0,18})?", _FLAGS
)
_SKIP_LOCKED = re.compile(r"\bSKIP\s+LOCKED\b", _FLAGS)
_CTID = re.compile(r"\b_?ctid_?\b", _FLAGS)  # a quoted name has underscores in place of its quotes
_ONE_TABLE = re.compile(r"\b(?:_?tableoid_?|ONLY\s+(?!FOR\b)\w+)\b", _FLAGS)


def changes_rows(sql: SqlText) -> bool:
    """Return True if the statement has keywords that modify rows, and so is not a plain SELECT."""
    return _CHANGE.search(_ROW_LOCK.sub(" ", sql.code)) is not None


def selects_new_rows_each_run(sql: SqlText) -> bool:
    """Return True if running the statement again would process different rows.

    That is the case if it deletes rows, or updates a column that the WHERE clause before its LIMIT tests.
    """
    if _DELETE.search(sql.code):
        return True
    code = sql.code.lower()
    tested = re.findall(r"\w+", " ".join(_LIMITED_CONDITION.findall(code)))
    is_update = sql.verb != "INSERT" and changes_rows(sql)
    return is_update and any(column in tested for column in _SET_COLUMN.findall(code))


def calls_function(sql: SqlText) -> bool:
    """Return True if the statement calls a function that might change rows."""
    return not all(map(_HARMLESS.fullmatch, _BEFORE_PARENTHESIS.findall(sql.code)))


def only_locks(sql: SqlText) -> bool:
    """Return True if the statement is a SELECT that locks rows, and calls no function that could change rows."""
    is_lock = sql.verb == "SELECT" and _ROW_LOCK.search(sql.code) is not None
    return is_lock and not changes_rows(sql) and not calls_function(sql)


def selects_only_counts(sql: SqlText) -> bool:
    return all(map(_COUNT.fullmatch, _split_select_list(sql)))


def selects_only_constants(sql: SqlText) -> bool:
    return all(map(_CONSTANT.fullmatch, _split_select_list(sql)))


def always_finds_a_row(sql: SqlText) -> bool:
    """Return True if the query is an ungrouped aggregate, which returns one row even for an empty table."""
    return any(map(_AGGREGATE.search, _split_select_list(sql))) and _GROUPS.search(sql.code) is None


def _split_select_list(sql: SqlText) -> list[str]:
    """Return the comma-separated expressions of a SELECT list, or `[""]` if the statement has no such list."""
    found = _SELECT_LIST.match(sql.code)
    return found["list"].split(",") if found else [""]


def find_limits(sql: SqlText) -> list[int]:
    """Return the row count of each LIMIT or FETCH FIRST clause, or `UNKNOWN_LIMIT` where it is not a literal."""
    return [int(digits.replace("_", "")) if digits else UNKNOWN_LIMIT for digits in _LIMIT.findall(sql.code)]


def names_ctid(sql: SqlText) -> bool:
    return _CTID.search(sql.code) is not None


def may_mix_up_partitions(sql: SqlText) -> bool:
    """Return True if the statement changes rows and names `ctid`, but neither `tableoid` nor `ONLY` a table."""
    return changes_rows(sql) and names_ctid(sql) and _ONE_TABLE.search(sql.code) is None


def deletes_from(sql: SqlText, table: str) -> bool:
    """Return True if the statement deletes rows of a table with this name, in whatever schema."""
    name = rf"(?:\w+\s*\.\s*)?_?{re.escape(table)}_?"  # a quoted name has underscores in place of its quotes
    return re.search(rf"\bDELETE\s+FROM\s+(?:ONLY\s+)?{name}(?![\w.])", sql.code, _FLAGS) is not None


def skips_locked_rows(sql: SqlText) -> bool:
    return _SKIP_LOCKED.search(sql.code) is not None
