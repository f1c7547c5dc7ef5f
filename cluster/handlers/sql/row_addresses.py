"""Finds out from a step's query plan whether it names rows by `ctid` alone in a table with partitions or children (I1).

A `ctid` is a row's position in one physical table, and every partition has a row at the same position. Such a step
would therefore change rows of other targets. Only `tableoid` tells the partitions apart.

The plan is read instead of the step's text, because PostgreSQL has resolved names, views and `ONLY` in it. A plan does
not show what a function or a trigger does. All functions here are pure, and take the nodes of `EXPLAIN (VERBOSE, FORMAT
JSON)`.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

_COLUMN = re.compile(r"""'[^']*'|(?:"(?P<quoted>(?:[^"]|"")*)"|(?P<plain>\w+))(?:\.(?P<column>ctid|tableoid)\b)?""")
"""Matches a string or a name in a plan's expression. If the name is an alias, `ctid` or `tableoid` may follow."""
_NUMBER = re.compile(r"(?:_\d+)+$")
"""Matches the suffix by which a plan tells the scans of a table's partitions apart, as in `parts_1` and `parts_2`."""

_Family = set[str]
"""The aliases by which a plan refers to one use of a table and to that table's partitions or children."""
_Columns = Counter[tuple[str, str]]
"""How often some expressions name `ctid` and `tableoid`, by (alias, column)."""


def mixes_up_partitions(plans: Sequence[Any]) -> bool:
    """Return True if the statement uses the `ctid` of a table with partitions or children without its `tableoid`."""
    nodes = list(_walk(plans))
    compared = _count_columns(text for node in nodes for text in _get_conditions(node))
    outputs = [_count_columns(node.get("Output", ())) for node in nodes]
    changed = list(_find_changed_families(nodes))
    changed_aliases = set[str]().union(*changed)
    read = [each for each in _find_scanned_families(nodes, [compared, *outputs]) if each.isdisjoint(changed_aliases)]
    for family in (*changed, *read):
        if _count(compared, family, "ctid") and not _count(compared, family, "tableoid"):
            return True
    if any(column == "tableoid" for _, column in compared):
        return False
    # A subquery may pass its `ctid`s on to a condition on another table. PostgreSQL itself selects `ctid` to lock a row
    # or to find it again, but always together with `tableoid`.
    return any(_count(each, family, "ctid") > _count(each, family, "tableoid") for family in read for each in outputs)


def _find_changed_families(nodes: Sequence[Any]) -> Iterator[_Family]:
    for node in nodes:
        if "Target Tables" in node:
            yield {node["Alias"], *(each["Alias"] for each in node["Target Tables"])}


def _find_scanned_families(nodes: Sequence[Any], columns: Iterable[_Columns]) -> Iterator[_Family]:
    """Yield the aliases of each table whose scan consists of the scans of several physical tables.

    The alias of the table itself belongs to no node. It appears only in the expressions above those scans.
    """
    parent_aliases = {alias for each in columns for alias, _ in each} - {node.get("Alias") for node in nodes}
    for node in nodes:
        if node["Node Type"] not in ("Append", "Merge Append"):
            continue
        scans_by_stem = defaultdict[str, list[Any]](list)
        for each in _walk(node.get("Plans", ()), with_subqueries=False):
            if "Relation Name" in each:
                scans_by_stem[_get_stem(each["Alias"])].append(each)
        for stem, scans in scans_by_stem.items():
            tables = {(each["Schema"], each["Relation Name"]) for each in scans}
            if len(tables) > 1:
                parents = {each for each in parent_aliases if _get_stem(each) == stem}
                yield parents | {each["Alias"] for each in scans}


def _walk(nodes: Iterable[Any], *, with_subqueries: bool = True) -> Iterator[Any]:
    for node in nodes:
        if with_subqueries or "Subplan Name" not in node:
            yield node
            yield from _walk(node.get("Plans", ()), with_subqueries=with_subqueries)


def _get_conditions(node: Any) -> list[str]:
    return [text for field, text in node.items() if field.endswith(("Cond", "Filter")) and isinstance(text, str)]


def _get_stem(alias: str) -> str:
    return _NUMBER.sub("", alias)


def _count_columns(expressions: Iterable[str]) -> _Columns:
    names = (each for text in expressions for each in _COLUMN.finditer(text) if each["column"])
    return Counter((each["plain"] or each["quoted"].replace('""', '"'), each["column"]) for each in names)


def _count(columns: _Columns, family: _Family, column: str) -> int:
    return sum(count for (alias, name), count in columns.items() if name == column and alias in family)
