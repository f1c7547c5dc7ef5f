"""Writes templates as SQL for PostgreSQL, SQLite and MySQL.

Invariant: every path that a statement returns contains a part of a value that is not empty, and ends in `*` only if its
template does.
"""

from typing import NamedTuple

from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.suggestions.templates import Part, Template


class _Dialect(NamedTuple):
    """Expressions in which `{0}` stands for a text."""

    text: str
    folder: str
    name: str
    stem: str
    strings: str
    """What follows a table in FROM, and has the strings in the JSON of its column `{0}`."""
    string: str


_SQLITE_FOLDER = "rtrim({0}, replace({0}, '/', ''))"
_DIALECTS = frozendict(
    postgresql=_Dialect(
        text="{0}::text",
        folder="regexp_replace({0}, '[^/]*$', '')",
        name="regexp_replace({0}, '^.*/', '')",
        stem="regexp_replace({0}, '[.][^./]*$', '')",
        strings="jsonb_path_query(CASE WHEN {0}::text ~ '^[[{{]' THEN {0}::text::jsonb END, 'strict $.**') AS j(node)",
        string="(j.node #>> '{}')",
    ),
    sqlite=_Dialect(
        text="{0}",
        folder=_SQLITE_FOLDER,
        name=f"substr({{0}}, length({_SQLITE_FOLDER}) + 1)",
        stem="substr({0}, 1, length(rtrim({0}, replace({0}, '.', ''))) - 1)",
        strings="json_tree(CASE WHEN json_valid({0}) THEN {0} END) AS j",
        string="j.atom",
    ),
    mysql=_Dialect(
        text="CONVERT({0} USING utf8mb4)",
        folder="REGEXP_REPLACE({0}, '[^/]+$', '')",
        name="SUBSTRING_INDEX({0}, '/', -1)",
        stem="REGEXP_REPLACE({0}, '[.][^./]*$', '')",
        strings="JSON_TABLE(JSON_EXTRACT(IF(JSON_VALID({0}), {0}, NULL), '$**.*', '$**[*]'), '$[*]'"
        " COLUMNS (node TEXT CHARACTER SET utf8mb4 PATH '$')) AS j",
        string="CONVERT(j.node USING utf8mb4)",
    ),
)


class Source(NamedTuple):
    """Where a statement takes its values from."""

    column: Column
    is_json: bool = False
    """True for the strings in the column's JSON. Only those with a dot count, since the others name no file."""
    start: str = ""
    """How the values must begin, where a column has other texts, too."""


def write_statement(database: Database, source: Source, template: Template) -> str:
    """Return a SELECT that applies the template to each value."""
    dialect = _DIALECTS[database.kind]
    column = source.column
    tables = ".".join(map(database.quote, filter(None, (column.schema, column.table))))
    # SQLite would take the quoted name of a column that is gone for a literal, unless it has a table before it.
    field = f"t.{database.quote(column.name)}"
    tables += " AS t"
    value = dialect.text.format(field)
    conditions = []
    if source.is_json:
        tables += ", " + dialect.strings.format(field)
        value = dialect.string
        conditions.append(f"{value} LIKE '%_._%'")
    if source.start:
        conditions.append(f"substr({value}, 1, {len(source.start)}) = {_quote(source.start)}")
    pieces = [_quote(each) if isinstance(each, str) else _write_part(dialect, value, each) for each in template]
    key = max(at for at, each in enumerate(template) if isinstance(each, Part))
    conditions.append(f"{pieces[key]} <> ''")
    if key == len(template) - 1:
        conditions.append(f"{pieces[key]} NOT LIKE '%*'")
    path = f"CONCAT({', '.join(pieces)})" if database.kind == "mysql" else " || ".join(pieces)
    return f"SELECT {path} FROM {tables} WHERE {' AND '.join(conditions)}"  # noqa: S608  # all parts are quoted


def _write_part(dialect: _Dialect, value: str, part: Part) -> str:
    text = {"value": "{0}", "folder": dialect.folder, "name": dialect.name}[part.of].format(value)
    if part.length:
        text = f"substr({text}, {part.start + 1}, {part.length})"
    elif part.start:
        text = f"substr({text}, {part.start + 1})"
    return text if part.has_extension else dialect.stem.format(text)


def _quote(text: str) -> str:
    assert "\\" not in text, "a backslash is an escape in some modes of PostgreSQL and MySQL"
    return "'" + text.replace("'", "''") + "'"
