"""Detects rows that a step cannot delete because their parent row is gone, so that they are not called gone (I13).

A step that compares the parent's fencing token touches nothing once the parent is missing. Without a foreign key, its
rows may still exist. The statement's text only suggests which row is the parent. The database must show both of these
(I17):

- The parent's table has no row with that key.
- The step would remove rows if the parent existed with the token 0, but not if it had the highest token.

For the second, the step runs as a trial that is rolled back. In it, a WITH query takes the place of the parent's table,
and adds the parent. So it does not matter how the step joins that table. A trial that fails proves nothing.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from garbagetruck.cluster.handlers.sql import syntax
from garbagetruck.cluster.handlers.sql.options import Statement, Step
from garbagetruck.cluster.handlers.sql.parameters import INTEGER_MAX, SqlTextError, blank_out_prose, read_sql

if TYPE_CHECKING:  # not lazy, because `dataclass` evaluates annotations, which would import asyncpg
    from garbagetruck.cluster.handlers.sql.connections import Table, Transaction

_NAME = r'(?:"[^"]+"|[^\W\d][\w$]*)'
_TABLE = re.compile(
    rf"(?:(?P<changed>\bDELETE\s+FROM|\bUPDATE|\bINTO)|\bFROM|\bJOIN|\bUSING)\s+(?:ONLY\s+)?"
    rf"(?P<table>(?P<schema>{_NAME}\.)?(?P<name>{_NAME}))",
    re.IGNORECASE,
)
_EQUALITY = re.compile(rf"(?P<column>{_NAME})\s*=\s*(?:CAST\s*\(\s*)?:(?P<parameter>\w+)", re.IGNORECASE)
_TOKEN_TEST = re.compile(
    rf"(?P<column>{_NAME})(?:\s*,\s*0\s*\))?\s*<=?\s*(?:CAST\s*\(\s*)?:fencing_token\b", re.IGNORECASE
)
_WITH = re.compile(r"\s*WITH\b", re.IGNORECASE)

_TableName = tuple[str, str]
"""A table's schema, or "" if the SQL names none, and its name."""


@dataclass(frozen=True, slots=True)
class MissingParent:
    """A row that a statement names, and that its table does not have."""

    name: _TableName
    table: Table
    parameters: Mapping[str, str]
    """The parameters that the statement equates with the row's columns, by column."""
    token_columns: frozenset[str]


async def find_missing_parents(
    statement: Statement, values: Mapping[str, str], transaction: Transaction
) -> list[MissingParent]:
    """Return the rows whose token a step may compare, and that do not exist. Call this before the first step."""
    texts = [each.sql for each in statement.steps] + ([statement.observe] if statement.observe else [])
    codes = [blank_out_prose(each) for each in texts]
    token_columns = {_fold(each["column"]) for code in codes for each in _TOKEN_TEST.finditer(code)}
    missing = []
    for name in sorted({name for step in statement.steps for name in _find_possible_parents(step)}):
        table = await transaction.describe_table(_quote_table(name))
        if table is None or token_columns.isdisjoint(table.types):
            continue
        equated = _find_equated_parameters(codes, name)
        parameters = {column: each for column, each in equated.items() if column in table.types and each in values}
        parent = MissingParent(name, table, parameters, frozenset(token_columns))
        if await _is_known_to_be_absent(parent, values, transaction):
            missing.append(parent)
    return missing


async def leaves_rows_of(
    parent: MissingParent, step: Step, values: Mapping[str, str], transaction: Transaction
) -> bool:
    """Return True if a step that has changed nothing would remove rows if this parent existed."""

    async def count_removed_rows(token: int) -> int | None:
        with suppress(SqlTextError):  # the trial may be too long
            trial = await transaction.try_step(read_sql(_add_parent(step, parent, token)), values)
            return None if trial is None else trial.removed_rows
        return None

    if parent.name not in _find_possible_parents(step):
        return False
    return bool(await count_removed_rows(0)) and await count_removed_rows(INTEGER_MAX) == 0


def _find_possible_parents(step: Step) -> set[_TableName]:
    """Return the tables that a step reads, if it removes rows and compares a token."""
    if not (step.uses_fencing_token and syntax.selects_new_rows_each_run(step.sql)):
        return set()
    return {_get_name(each) for each in _TABLE.finditer(blank_out_prose(step.sql)) if not each["changed"]}


def _find_equated_parameters(codes: Iterable[str], name: _TableName) -> dict[str, str]:
    """Return the parameter in each `column = :parameter` that follows the table's name. The nearest one counts."""
    equalities = [
        (equality.start() - table.end(), _fold(equality["column"]), equality["parameter"])
        for code in codes
        for table in _TABLE.finditer(code)
        if _get_name(table) == name
        for equality in _EQUALITY.finditer(code, table.end())
    ]
    return {column: parameter for _, column, parameter in sorted(equalities, reverse=True)}


async def _is_known_to_be_absent(parent: MissingParent, values: Mapping[str, str], transaction: Transaction) -> bool:
    """Return True if no row has the parent's key. If no key is known, no row may have any of the parent's values."""
    conditions = {column: f"{_quote(column)} = :{parameter}" for column, parameter in parent.parameters.items()}
    keys = [key for key in parent.table.keys if conditions.keys() >= set(key)]
    alternatives = [" AND ".join(conditions[column] for column in key) for key in keys] or list(conditions.values())
    if not alternatives:
        return False
    # Only names from the operator's SQL are interpolated here. A client's values are bound as parameters.
    query = f"SELECT FROM {_quote_table(parent.name)} WHERE {' OR '.join(alternatives)}"
    return await transaction.try_finding_a_row(read_sql(query), values) is False


def _add_parent(step: Step, parent: MissingParent, token: int) -> str:
    """Return the step's SQL, changed so that it finds the parent with this token wherever it reads its table."""
    written = step.sql.written
    code = blank_out_prose(step.sql)
    for each in reversed(list(_TABLE.finditer(code))):
        if _get_name(each) == parent.name and not each["changed"]:
            written = written[: each.start("table")] + written[each.start("name") :]  # a WITH query has no schema
    columns = ", ".join(map(_quote, parent.table.types))
    row = ", ".join(_format_value(parent, column, token) for column in parent.table.types)
    rows = f"SELECT {columns} FROM {_quote_table(parent.name)} UNION ALL SELECT {row}"  # noqa: S608
    clause = f"WITH {_quote(parent.name[1])} AS NOT MATERIALIZED ({rows})"
    own_clause = _WITH.match(code)
    return f"{clause}, {written[own_clause.end() :]}" if own_clause else f"{clause} {written}"


def _format_value(parent: MissingParent, column: str, token: int) -> str:
    if column in parent.token_columns:
        return str(token)
    if column in parent.parameters:
        return f"CAST(:{parent.parameters[column]} AS {parent.table.types[column]})"
    return "NULL"


def _get_name(table: re.Match[str]) -> _TableName:
    return _fold((table["schema"] or "").removesuffix(".")), _fold(table["name"])


def _fold(name: str) -> str:
    """Return a name as the catalog spells it."""
    return name.strip('"') if name.startswith('"') else name.lower()


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _quote_table(name: _TableName) -> str:
    return ".".join(_quote(each) for each in name if each)
