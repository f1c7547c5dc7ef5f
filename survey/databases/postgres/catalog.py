"""Lists the tables and columns that can hold text, with what the role may do with them. It locks no table.

A column belongs to the table that defines it, and has the rows of that table's partitions and heirs, as it has in a
query of the application. Such a query leaves out a partition that is being detached, so that counts as a table by
itself. Views are not listed, because they have no rows of their own, and neither are GarbageTruck's own tables.
"""

from dataclasses import dataclass
from typing import NamedTuple

from garbagetruck.survey.databases.postgres.own_tables import select_own_tables
from garbagetruck.survey.databases.postgres.server import Server, retry_conflicts
from garbagetruck.survey.databases.postgres.values import Form, Type, choose_form
from garbagetruck.survey.rules.columns import Column

_TYPES = "SELECT oid, typname, typtype::text, typcategory::text, typbasetype, typelem FROM pg_catalog.pg_type"
_TABLES = """
WITH RECURSIVE family (root, member) AS (
    SELECT oid, oid FROM pg_catalog.pg_class
    WHERE relkind IN ('r', 'p', 'm', 'f') AND relpersistence <> 't' AND oid >= 16384
        AND (NOT relispartition OR oid IN (SELECT inhrelid FROM pg_catalog.pg_inherits WHERE {is_leaving}))
    UNION
    SELECT root, inhrelid FROM family JOIN pg_catalog.pg_inherits ON inhparent = member WHERE NOT {is_leaving}
), families AS (
    SELECT root,
        pg_catalog.array_agg(member ORDER BY member) AS members,
        pg_catalog.array_agg(relfilenode ORDER BY member) AS files,
        pg_catalog.sum(relpages) AS pages,
        pg_catalog.bool_and(relkind = 'p' OR amname IS NOT DISTINCT FROM 'heap') AS is_heap,
        pg_catalog.bool_or(relkind <> 'p' AND relpersistence = 'u') AS is_unlogged
    FROM family JOIN pg_catalog.pg_class c ON c.oid = member LEFT JOIN pg_catalog.pg_am am ON am.oid = relam
    WHERE relpersistence <> 't'
    GROUP BY root
)
SELECT c.oid, nspname, relname, members, files, pages, relispopulated,
    pg_catalog.pg_table_is_visible(c.oid) AS is_visible,
    is_unlogged AND pg_catalog.pg_is_in_recovery() AS is_only_on_primary,
    -- These extensions keep rows elsewhere than in the pages of the table.
    is_heap AND NOT EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname IN ('citus', 'timescaledb')) AS has_pages,
    pg_catalog.has_schema_privilege(n.oid, 'USAGE') AS may_use_schema,
    pg_catalog.has_column_privilege(c.oid, 'ctid', 'SELECT')
        AND pg_catalog.has_column_privilege(c.oid, 'xmin', 'SELECT')
        AND pg_catalog.has_column_privilege(c.oid, 'tableoid', 'SELECT') AS may_read_positions,
    pg_catalog.row_security_active(c.oid) AS is_filtered
FROM families JOIN pg_catalog.pg_class c ON c.oid = root JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
WHERE nspname <> 'information_schema'
ORDER BY nspname, relname"""
_COLUMNS = """
SELECT attrelid, attname, atttypid, pg_catalog.has_column_privilege(attrelid, attnum, 'SELECT')
FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_class c ON c.oid = attrelid
WHERE attrelid = ANY ($1::pg_catalog.oid[]) AND attnum > 0 AND NOT attisdropped AND (attinhcount = 0 OR relispartition)
ORDER BY attrelid, attnum"""
_SCHEMA = """SELECT nspname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
WHERE relname = $1 AND pg_catalog.pg_table_is_visible(c.oid)"""


class Field(NamedTuple):
    """A column that can hold text."""

    column: Column
    form: Form
    may_read: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    """A table with its partitions and heirs, or a materialized view."""

    oid: int
    schema: str
    name: str
    fields: list[Field]
    members: list[int]
    """The oids of the table and all its descendants, in ascending order."""
    files: list[int]
    """The file of each member, or 0. It is replaced when the member is rewritten."""
    pages: int
    """An estimate."""
    has_pages: bool
    """Whether all rows lie in the ordinary pages of the members."""
    is_populated: bool
    is_only_on_primary: bool
    is_filtered: bool
    may_use_schema: bool
    may_read_positions: bool
    """Whether the role may read the system columns, which a grant on single columns leaves out."""

    @property
    def label(self) -> str:
        return self.fields[0].column.table_label

    @property
    def has_positions(self) -> bool:
        """Whether the table can be read in ranges of pages."""
        return self.has_pages and self.may_read_positions

    @property
    def sql(self) -> str:
        return f"{quote(self.schema)}.{quote(self.name)}"


def quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def write_is_leaving(server: Server) -> str:
    """Return SQL for whether a row of `pg_inherits` is that of a partition that is being detached."""
    return "inhdetachpending" if server.version >= 14 else "false"  # noqa: PLR2004  # which added CONCURRENTLY


async def find_schema(server: Server, table: str) -> str | None:
    async with server.transaction() as connection:
        schema: str | None = await connection.fetchval(_SCHEMA, table)
    return schema


async def list_tables(server: Server) -> list[Table]:
    """Return the tables that have a column that can hold text."""
    return await retry_conflicts(lambda: _read_catalog(server))


async def _read_catalog(server: Server) -> list[Table]:
    async with server.transaction(isolation="snapshot") as connection:
        types = {row[0]: Type(*row) for row in await connection.fetch(_TYPES)}
        rows = {row["oid"]: row for row in await connection.fetch(_TABLES.format(is_leaving=write_is_leaving(server)))}
        own = select_own_tables((row["nspname"], row["relname"]) for row in rows.values())
        wanted = [oid for oid, row in rows.items() if (row["nspname"], row["relname"]) not in own]
        attributes = await connection.fetch(_COLUMNS, wanted)
    forms = {oid: choose_form(types, oid) for oid in {each["atttypid"] for each in attributes}}
    fields: dict[int, list[Field]] = {}
    for oid, name, type_oid, may_read in attributes:
        if form := forms[type_oid]:
            row = rows[oid]
            column = Column(server.title, "" if row["is_visible"] else row["nspname"], row["relname"], name)
            # The right is unknown if the column has just been dropped, which the reading will notice.
            fields.setdefault(oid, []).append(Field(column, form, may_read is not False))
    return [
        Table(
            oid=oid,
            schema=row["nspname"],
            name=row["relname"],
            fields=fields[oid],
            members=row["members"],
            files=row["files"],
            pages=row["pages"],
            has_pages=row["has_pages"],
            is_populated=row["relispopulated"],
            is_only_on_primary=row["is_only_on_primary"],
            is_filtered=row["is_filtered"],
            may_use_schema=row["may_use_schema"],
            may_read_positions=row["may_read_positions"],
        )
        for oid, row in rows.items()
        if oid in fields
    ]
