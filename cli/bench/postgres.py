"""The scenario `lifecycle` against what a team would write instead: a table with `expires_at`, and a reaper.

It is one server with PostgreSQL's default durability: every commit waits for the disk. It has no replica, and no fence
that keeps a slow reaper from deleting a file that was created again.
"""

import asyncio
import contextlib
import os
import sys
import tempfile
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import asyncpg
import uvloop

from garbagetruck.cli.bench import lifecycle
from garbagetruck.cli.bench.load import Row, Run
from garbagetruck.cli.bench.subject import processor_s, running, with_descendants
from garbagetruck.cli.exits import interrupted_by_termination
from garbagetruck.storage.embedded.server import EmbeddedPostgres, EmbeddedPostgresError, find_binaries

OPTIONS = {"shared_buffers": "128MB", "max_connections": "100"}
"""PostgreSQL's own defaults, which the embedded server lowers."""
CONNECTIONS = 32
"""Of the callers' pool. Both 10 and 64 were slower."""
REAPED_MAX = 1_000
"""Rows in one transaction of the reaper."""
IDLE_S = 0.05
"""How long the reaper sleeps when it has caught up."""
SCHEMA = """
CREATE TABLE leases (path text PRIMARY KEY, holder text NOT NULL, expires_at timestamptz NOT NULL);
CREATE INDEX ON leases (expires_at);
"""
INSERT = "INSERT INTO leases VALUES ($1, $2, now() + $3)"
SELECT = (
    f"SELECT path FROM leases WHERE expires_at <= now() ORDER BY expires_at LIMIT {REAPED_MAX} FOR UPDATE SKIP LOCKED"  # noqa: S608
)
DELETE = "DELETE FROM leases WHERE path = ANY($1)"
REAPER = "import sys; from garbagetruck.cli.bench.postgres import serve; serve(sys.argv[1])"


async def measure(run: Run) -> list[Row]:
    """The servers' processor time is that of PostgreSQL and the reaper."""
    kept = timedelta(seconds=lifecycle.TTL_S + lifecycle.GRACE_S)
    with tempfile.TemporaryDirectory(prefix="garbagetruck-bench-") as name:
        folder = Path(name)
        folder.chmod(0o711)  # noqa: ASYNC240  # the server may run under another account
        (folder / "files").mkdir()
        with running(sys.executable, REAPER, [folder], folder / "reaper.log") as (pid, dsn):
            run = replace(run, server_cpu_s=lambda: processor_s(with_descendants(pid)))
            password = (folder / "server" / "password").read_text(encoding="ascii")
            async with asyncpg.create_pool(
                dsn, password=password, min_size=CONNECTIONS, max_size=CONNECTIONS, reset=_keep_session
            ) as pool:
                run.note(f"measuring PostgreSQL {await pool.fetchval('SHOW server_version')}")

                async def lease(path: str) -> None:
                    await pool.execute(INSERT, path, "bench", kept)

                return [await lifecycle.live(run, lease, folder / "files", *load) for load in lifecycle.loads(run)]


async def _keep_session(_: asyncpg.Connection) -> None:
    """By default the pool resets a connection after each use, which would double the round trips."""


def serve(folder: str) -> None:
    """Run the server and the reaper until SIGTERM. Print `ready` and the server's address when the table exists."""
    try:
        with (
            interrupted_by_termination(),
            EmbeddedPostgres(Path(folder, "server"), find_binaries(), options=OPTIONS) as server,
        ):
            os.chdir(Path(folder, "files"))
            uvloop.run(_reap(server.dsn, server.password_file.read_text(encoding="ascii")))
    except EmbeddedPostgresError as error:
        sys.exit(str(error))


async def _reap(dsn: str, password: str) -> None:
    # The planner knows nothing of a table that is seconds old, and might read all of it.
    connection = await asyncpg.connect(dsn, password=password, server_settings={"enable_seqscan": "off"})
    await connection.execute(SCHEMA)
    print("ready", dsn, flush=True)  # noqa: T201
    while True:
        async with connection.transaction():
            paths = [row["path"] for row in await connection.fetch(SELECT)]
            for path in paths:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(path)  # noqa: PTH108  # the quickest way
            await connection.execute(DELETE, paths)
        if len(paths) < REAPED_MAX:
            await asyncio.sleep(IDLE_S)
