"""Refuses a reading that could not be complete, with one error that has every statement that mends it."""

from collections.abc import Iterator, Sequence
from itertools import groupby

from garbagetruck.survey.databases.postgres.catalog import Table, quote
from garbagetruck.survey.databases.postgres.server import Server
from garbagetruck.survey.errors import Failure, SurveyError

NAMED_TABLES_MAX = 10
"""The most tables that a message lists. Beyond that it counts them, and grants the whole schema."""
ONE_TRANSACTION_PAGES_MAX = 16_384
"""The largest table that is read without the right to its system columns, which takes a single transaction."""


def check_rights(server: Server, tables: Sequence[Table], *, lacks_large_objects: bool) -> None:
    """Raise `SurveyError` unless the role can read all fields of these tables, with all their rows."""
    role = quote(server.role)
    problems = []
    statements = []
    if forbidden := [each for each in tables if not each.may_use_schema or _list_forbidden_columns(each)]:
        problems.append(f"may not read all of {_list_labels(forbidden)}")
        statements += [f"GRANT {right} TO {role};" for right in _list_missing_rights(forbidden)]
    if filtered := [each for each in tables if each.is_filtered]:
        problems.append(f"is subject to row-level security in {_list_labels(filtered)}")
        statements.append(f"ALTER ROLE {role} BYPASSRLS;")
    if lacks_large_objects:
        problems.append("may not read all large objects (pg_largeobject)")
        statements.append(f"GRANT SELECT ON pg_catalog.pg_largeobject TO {role};")
    if problems:
        problem = f"in {server.title}, the role {role} {', and '.join(problems)}"
        raise SurveyError(Failure.PERMISSION, problem, f"run this as an administrator: {' '.join(statements)}")
    if unlogged := [each for each in tables if each.is_only_on_primary]:
        problem = f"{server.title} is a replica, which lacks the unlogged rows of {_list_labels(unlogged)}"
        raise SurveyError(Failure.REFUSED, problem, "name the primary in the address")


def _list_forbidden_columns(table: Table) -> list[str]:
    columns = [quote(field.column.name) for field in table.fields if not field.may_read]
    if table.has_pages and not table.may_read_positions and table.pages > ONE_TRANSACTION_PAGES_MAX:
        columns += ["ctid", "xmin", "tableoid"]
    return columns


def _list_missing_rights(tables: Sequence[Table]) -> Iterator[str]:
    for schema, group in groupby(sorted(tables, key=lambda table: table.schema), lambda table: table.schema):
        in_schema = list(group)
        if not in_schema[0].may_use_schema:
            yield f"USAGE ON SCHEMA {quote(schema)}"
        whole = []
        for table in in_schema:
            if columns := _list_forbidden_columns(table):
                if any(field.may_read for field in table.fields):  # somebody has withheld the others on purpose
                    yield f"SELECT ({', '.join(columns)}) ON {table.sql}"
                else:
                    whole.append(table.sql)
        if len(whole) > NAMED_TABLES_MAX:
            yield f"SELECT ON ALL TABLES IN SCHEMA {quote(schema)}"
        elif whole:
            yield f"SELECT ON {', '.join(whole)}"


def _list_labels(tables: Sequence[Table]) -> str:
    labels = ", ".join(table.label for table in tables[:NAMED_TABLES_MAX])
    return f"{labels} and {len(tables) - NAMED_TABLES_MAX} more" if len(tables) > NAMED_TABLES_MAX else labels
