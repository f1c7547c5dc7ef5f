"""Picks values of rows that hold a file, so that a node can check whether the place is declared rightly."""

from itertools import chain, zip_longest
from typing import Any

from garbagetruck.base.references import Column, Declaration
from garbagetruck.cluster.handlers.sql.references import fragments
from garbagetruck.cluster.handlers.sql.references.quoting import quote_name, quote_table

PAGES_READ = 200
"""About this many pages of each table are read, however large it is."""
ROWS_READ_MAX = 10_000
"""The number of rows that are read through the index, if those pages had too few values."""

_COUNT_PAGES = """WITH RECURSIVE family (id) AS (
    SELECT $1::text::pg_catalog.regclass::oid
    UNION SELECT inhrelid FROM pg_catalog.pg_inherits JOIN family ON inhparent = id
)
SELECT pg_catalog.sum(pg_catalog.pg_relation_size(id))::bigint / pg_catalog.current_setting('block_size')::integer
FROM family"""


async def sample(connection: Any, declaration: Declaration, count: int) -> list[str]:
    """Return up to `count` different values, taken from each column in turn."""
    samples = [await _sample_column(connection, declaration, column, count) for column in declaration.columns]
    in_turns = (value for value in chain.from_iterable(zip_longest(*samples)) if value is not None)
    return list(dict.fromkeys(in_turns))[:count]


async def _sample_column(connection: Any, declaration: Declaration, column: Column, count: int) -> list[str]:
    table = quote_table(column)
    name = quote_name(column.name)
    holds = f"{fragments.names_a_file(declaration, name)} AND NOT {fragments.is_pending(declaration, column)}"

    async def pick(rows: str) -> list[str]:
        sql = f"SELECT gt_value FROM ({rows}) gt_rows (gt_value) GROUP BY 1 ORDER BY pg_catalog.random() LIMIT {count}"
        return [value for (value,) in await connection.fetch(sql)]

    pages = await connection.fetchval(_COUNT_PAGES, table)
    percent = 100 * PAGES_READ / max(pages, PAGES_READ)
    values = await pick(f"SELECT {name}::text FROM {table} TABLESAMPLE SYSTEM ({percent}) WHERE {holds}")
    if len(values) < count and pages > PAGES_READ:
        values += await pick(f"SELECT {name}::text FROM {table} WHERE {name} > '' AND {holds} LIMIT {ROWS_READ_MAX}")
    return values
