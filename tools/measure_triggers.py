"""Measure what the triggers of references add to a statement of one row: measure_triggers.py [FOLDER_OF_PROGRAMS].

It starts a PostgreSQL of its own, which does not wait for the disk. Three tables have the same rows and indexes. Two
are migrated, one of them with a `pending` condition. Each statement runs on all in turns, in a transaction of its own,
and the medians are compared.
"""

import asyncio
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import asyncpg

from garbagetruck.cluster.handlers.sql.references.migration import format_migration
from garbagetruck.cluster.handlers.sql.references.options import read_declarations
from garbagetruck.storage.embedded.server import USER, EmbeddedPostgres, find_binaries

ROWS = 100_000
TOMBSTONES = 10_000
TURNS = 3_000
TABLES = ("plain", "guarded", "drafted")
ISOLATIONS = ("read committed", "repeatable read")
STATEMENTS = {
    "INSERT": "INSERT INTO {} (id, key) VALUES ($1::int, 'photos/2027/01/' || md5($1::text) || '.jpg')",
    "UPDATE of the value": "UPDATE {} SET key = key || '.new' WHERE id = $1",
    "UPDATE of another column": "UPDATE {} SET state = 'saved' WHERE id = $1",
    "UPDATE back to pending": "UPDATE {} SET state = 'pending' WHERE id = $1",
    "UPDATE that saves": "UPDATE {} SET state = 'saved' WHERE id = $1",
    "DELETE": "DELETE FROM {} WHERE id = $1",
}
REFERENCES = {
    "photos": {"place": "s3://media/photos/", "columns": ["guarded.key"]},
    "drafts": {"place": "s3://drafts/photos/", "columns": ["drafted.key"], "pending": {"drafted": "state = 'pending'"}},
}
CREATE_TABLE = """
CREATE TABLE {0} (id int PRIMARY KEY, key varchar(200), state text);
INSERT INTO {0} SELECT -n, 'photos/' || md5(n::text) FROM generate_series(1, {1}) n;
CREATE INDEX ON {0} (key)"""
BURY = "INSERT INTO garbagetruck.tombstones (place, value) SELECT 'photos', n FROM generate_series(1, $1) n"


async def measure_ms(connection: Any, statement: str) -> list[float]:
    """Return the median time of the statement on each table."""
    times_ms: dict[str, list[float]] = {table: [] for table in TABLES}
    for row in range(TURNS):
        for table in TABLES if row % 2 else reversed(TABLES):
            sql = statement.format(table)
            began_s = time.perf_counter()
            status = await connection.execute(sql, row)
            times_ms[table].append((time.perf_counter() - began_s) * 1_000)
            assert status.endswith(" 1"), status
    return [statistics.median(times_ms[table]) for table in TABLES]


async def measure(server: EmbeddedPostgres, password: str) -> None:
    connection = await asyncpg.connect(server.dsn, password=password)
    try:
        for table in TABLES:
            await connection.execute(CREATE_TABLE.format(table, ROWS))
        declarations = read_declarations("app", REFERENCES)
        await connection.execute(format_migration(declarations, USER))
        await connection.execute(BURY, TOMBSTONES)
        await connection.execute("ANALYZE")
        print(f"PostgreSQL {connection.get_server_version().major}, medians of {TURNS:,} turns, in ms")
        print(f"{'isolation':<17}{'statement':<26}{'without':>8}{'with':>8}{'added':>8}{'with pending':>14}")
        for isolation in ISOLATIONS:
            await connection.execute(f"SET default_transaction_isolation = '{isolation}'")
            for name, statement in STATEMENTS.items():
                plain_ms, guarded_ms, drafted_ms = await measure_ms(connection, statement)
                added = f"{guarded_ms - plain_ms:8.3f}{drafted_ms - plain_ms:14.3f}"
                print(f"{isolation:<17}{name:<26}{plain_ms:8.3f}{guarded_ms:8.3f}{added}")
    finally:
        await connection.close()


def main() -> None:
    binaries = find_binaries(Path(sys.argv[1]).resolve() if len(sys.argv) > 1 else None)
    with tempfile.TemporaryDirectory(prefix="garbagetruck-triggers-") as folder:
        Path(folder).chmod(0o711)  # the server has an account of its own if this runs as root
        with EmbeddedPostgres(Path(folder, "server"), binaries, durable=False) as server:
            asyncio.run(measure(server, server.password_file.read_text(encoding="utf-8")))


if __name__ == "__main__":
    main()
