"""Finds out from a step's query plan whether it names rows by `ctid` alone in a table with partitions or children (I1).

A `ctid` is a row's position in one physical table, and every partition has a row at the same position. Such a step
would therefore change rows of other targets. Only the `tableoid` of the same row tells the partitions apart.

A `ctid` is *ambiguous* if it may come from any of several partitions or children. A step that compares an ambiguous
`ctid`, or selects one in a subquery, must obey two rules:

- Each comparison of a `ctid` is an equality, beside an equality of `tableoid` between the same two sources.
- Each subquery that selects a `ctid` also selects the `tableoid` of the same source.

The plan is read instead of the step's text, because PostgreSQL has resolved names, views and `ONLY` in it. A plan does
not show what a function or a trigger does. All functions here are pure, and take the nodes of `EXPLAIN (VERBOSE, FORMAT
JSON)`.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Any

_NAME = r'(?:"(?:[^"]|"")*"|[\w$]+)'
_TOKEN = re.compile(
    rf"'[^']*'|(?P<source>{_NAME}|\((?:hashed )?\w+Plan \w+\))\.(?P<column>{_NAME})|{_NAME}|[()]|[^\s\w()'\"]+"
)
"""Matches one token of a plan's expression. A column's source is an alias, or a subquery such as `(SubPlan 1)`."""

Table = tuple[str, str]
"""A table's schema and name."""


@dataclass(frozen=True, slots=True)
class _Column:
    source: str
    name: str


_Expression = list[Any]
"""The words and `_Column`s of an expression, with a nested list for each pair of parentheses."""


def find_appended_tables(plans: Sequence[Any]) -> set[Table]:
    """Return the tables whose rows the plan puts together, as it does for partitions, children and UNION."""
    return {_get_table(each) for scans in _find_appended_scans(list(_walk(plans))) for each in scans}


def mixes_up_partitions(plans: Sequence[Any], plain_tables: AbstractSet[Table]) -> bool:
    """Return True if the statement breaks one of the two rules.

    `plain_tables` are those of `find_appended_tables` that have neither a parent nor children.
    """
    nodes = list(_walk(plans))
    ambiguous = _find_ambiguous_aliases(nodes, plain_tables)
    subqueries = [each for node in nodes for each in node.get("Plans", ()) if _is_subquery(each)]
    conditions = [_get_conditions(node) for node in nodes]
    compared = _count_ctids(conditions)
    passing = [each for each in subqueries if _count_selected_ctids(each).keys() & ambiguous]
    if not (compared.keys() & ambiguous or passing or _may_hide_comparison(nodes, ambiguous)):
        return False
    if not compared and any(each["Parent Relationship"] != "SubPlan" for each in passing):
        return True  # the `ctid` goes by another name, so nothing shows how it is compared
    return any(map(_has_unpaired_comparison, conditions)) or any(map(_selects_unpaired_ctid, subqueries))


def _find_ambiguous_aliases(nodes: Sequence[Any], plain_tables: AbstractSet[Table]) -> set[str]:
    """Return the aliases of the scans of partitions and children, and of the tables that those belong to."""
    aliases = {each["Alias"] for node in nodes for each in node.get("Target Tables", ())}
    for scans in _find_appended_scans(nodes):
        related = [each for each in scans if _get_table(each) not in plain_tables]
        if len(set(map(_get_table, related))) > 1:
            aliases |= {each["Alias"] for each in related}
    aliases -= {node["Alias"] for node in nodes if _is_pinned_to_one_table(node)}
    if not aliases:
        return set()
    # The alias of the parent table belongs to no scan. It appears only in the expressions above the scans.
    scanned = {node.get("Alias") for node in nodes if node["Node Type"] != "ModifyTable"}
    named = _count_ctids([[_get_conditions(node), _get_outputs(node)] for node in nodes])
    return aliases | (named.keys() - scanned)


def _find_appended_scans(nodes: Sequence[Any]) -> Iterator[list[Any]]:
    for node in nodes:
        if node["Node Type"] in ("Append", "Merge Append"):
            yield [each for each in _walk(node.get("Plans", ()), with_subplans=False) if "Relation Name" in each]


def _is_pinned_to_one_table(node: Any) -> bool:
    """Return True if the node is a scan that compares its `tableoid` with a constant."""
    for condition in _get_conditions(node):
        for sides in (condition, condition[::-1]):
            match sides:
                case [_Column(source, "tableoid"), "=", *_] if source == node.get("Alias"):
                    others = [each for each in _flatten(sides[2:]) if each not in ("::", "regclass", "oid")]
                    if len(others) == 1 and str(others[0]).startswith("'"):
                        return True
    return False


def _may_hide_comparison(nodes: Sequence[Any], ambiguous: AbstractSet[str]) -> bool:
    """Return True if the scan of a partition tests a subquery of `ctid`s. Before PostgreSQL 17, no plan shows how."""
    scans = (node for node in nodes if node.get("Alias") in ambiguous)
    tested = (each for node in scans for each in node.get("Plans", ()) if each["Parent Relationship"] == "SubPlan")
    return any(map(_count_selected_ctids, tested))


def _has_unpaired_comparison(conditions: Sequence[_Expression]) -> bool:
    """Return True if these conditions, all of which must hold, break the first rule."""
    same_table = [_get_equated_sources(each, "tableoid") for each in conditions]
    for condition in conditions:
        if sources := _get_equated_sources(condition, "ctid"):
            if sources not in same_table:
                return True
            continue
        for each in condition:
            if isinstance(each, _Column) and each.name == "ctid":
                return True
            if isinstance(each, list) and _has_unpaired_comparison(_split_at_and(each)):
                return True
    return False


def _get_equated_sources(condition: _Expression, column: str) -> set[str]:
    """Return the sources of both sides if the condition equates a column of this name with another column."""
    match condition:
        case [_Column() as left, "=", _Column() as right] if column in (left.name, right.name):
            return {left.source, right.source}
        case _:
            return set()


def _selects_unpaired_ctid(subquery: Any) -> bool:
    outputs = _get_outputs(subquery)
    in_all = _count_ctids(outputs)
    return any(
        in_all[source] > outputs.count([_Column(source, "tableoid")]) for source in _count_selected_ctids(subquery)
    )


def _count_selected_ctids(subquery: Any) -> Counter[str]:
    """Return how often a subquery selects the `ctid` of each source, without those that PostgreSQL adds for locks."""
    outputs = _get_outputs(subquery)
    counts = _count_ctids(outputs)
    below_limit = subquery["Plans"] if subquery["Node Type"] == "Limit" else [subquery]
    if any(each["Node Type"] == "LockRows" and (each is subquery or not _is_subquery(each)) for each in below_limit):
        return counts - Counter(counts.keys())
    return counts


def _is_subquery(node: Any) -> bool:
    return node["Parent Relationship"] in ("InitPlan", "SubPlan", "Subquery")


def _walk(nodes: Iterable[Any], *, with_subplans: bool = True) -> Iterator[Any]:
    for node in nodes:
        if with_subplans or "Subplan Name" not in node:
            yield node
            yield from _walk(node.get("Plans", ()), with_subplans=with_subplans)


def _get_table(scan: Any) -> Table:
    return scan["Schema"], scan["Relation Name"]


def _get_outputs(node: Any) -> list[_Expression]:
    if node["Node Type"] in ("Append", "Merge Append"):  # these show no output of their own
        return [output for each in node.get("Plans", ()) if not _is_subquery(each) for output in _get_outputs(each)]
    return [_parse(text) for text in node.get("Output", ())]


def _get_conditions(node: Any) -> list[_Expression]:
    """Return the conditions that each of a node's rows must meet."""
    texts = (text for field, text in node.items() if field.endswith(("Cond", "Filter")) and isinstance(text, str))
    return [condition for text in texts for condition in _split_at_and(_parse(text))]


def _split_at_and(expression: _Expression) -> list[_Expression]:
    if "AND" not in expression:
        return [expression]
    return [each if isinstance(each, list) else [each] for each in expression if each != "AND"]


def _parse(text: str) -> _Expression:
    """Parse an expression of a plan, in which each operation has its own parentheses. Drop the outermost ones."""
    opened: list[_Expression] = [[]]
    for token in _TOKEN.finditer(text):
        if token["column"]:
            opened[-1].append(_Column(_unquote(token["source"]), token["column"]))
        elif token.group() == "(":
            opened.append([])
        elif token.group() == ")":
            closed = opened.pop()
            opened[-1].append(closed)
        else:
            opened[-1].append(token.group())
    expression = opened[0]
    while len(expression) == 1 and isinstance(expression[0], list):
        expression = expression[0]
    return expression


def _unquote(name: str) -> str:
    return name[1:-1].replace('""', '"') if name.startswith('"') else name


def _flatten(expression: _Expression) -> Iterator[Any]:
    for each in expression:
        if isinstance(each, list):
            yield from _flatten(each)
        else:
            yield each


def _count_ctids(expression: _Expression) -> Counter[str]:
    """Return how often the expression names the `ctid` of each source."""
    return Counter(each.source for each in _flatten(expression) if isinstance(each, _Column) and each.name == "ctid")
