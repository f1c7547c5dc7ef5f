"""The scenario `lifecycle` against what a team would write instead: a table with `expires_at`, and a reaper.

Every commit waits for the disk, as is PostgreSQL's default. It is measured alone, and with the promise of three nodes:
two standbys, one of which must have each commit on its disk, too. It has no failover, and no fence that keeps a slow
reaper from deleting a file that was created again.
"""

import asyncio
import contextlib
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import asyncpg
import uvloop

from garbagetruck.cli.bench import lifecycle
from garbagetruck.cli.bench.load import Row, Run
from garbagetruck.cli.bench.subject import processor_s, running, with_descendants
from garbagetruck.cli.exits import interrupted_by_termination
from garbagetruck.storage.embedded.server import (
    START_TIMEOUT_S,
    EmbeddedPostgres,
    EmbeddedPostgresError,
    account_for_server,
    find_binaries,
)

OPTIONS = {"shared_buffers": "128MB", "max_connections": "100"}
"""PostgreSQL's own defaults, which the embedded server lowers."""
STANDBYS = 2
ONE_CONFIRMS = {"synchronous_standby_names": "ANY 1 (*)"}
CONFIRMING = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum' AND state = 'streaming'"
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
REAPER = "import sys; from garbagetruck.cli.bench.postgres import serve; serve(sys.argv[1], int(sys.argv[2]))"


async def measure(run: Run) -> list[Row]:
    """The servers' processor time is that of PostgreSQL and the reaper."""
    return await _measure(run, 0) + await _measure(replace(run, target="postgres-standbys"), STANDBYS)


async def _measure(run: Run, standbys: int) -> list[Row]:
    kept = timedelta(seconds=lifecycle.TTL_S + lifecycle.GRACE_S)
    with tempfile.TemporaryDirectory(prefix="garbagetruck-bench-") as name:
        folder = Path(name)
        folder.chmod(0o711)  # noqa: ASYNC240  # the server may run under another account
        (folder / "files").mkdir()
        with running(sys.executable, REAPER, [folder, standbys], folder / "reaper.log") as (pid, dsn):
            run = replace(run, server_cpu_s=lambda: processor_s(with_descendants(pid)))
            password = (folder / "server" / "password").read_text(encoding="ascii")
            async with asyncpg.create_pool(
                dsn, password=password, min_size=CONNECTIONS, max_size=CONNECTIONS, reset=_keep_session
            ) as pool:
                run.note(f"measuring PostgreSQL {await pool.fetchval('SHOW server_version')} with {standbys} standbys")

                async def lease(path: str) -> None:
                    await pool.execute(INSERT, path, "bench", kept)

                return [await lifecycle.live(run, lease, folder / "files", *load) for load in lifecycle.loads(run)]


async def _keep_session(_: asyncpg.Connection) -> None:
    """By default the pool resets a connection after each use, which would double the round trips."""


def serve(folder: str, standbys: int = 0) -> None:
    """Run the servers and the reaper until SIGTERM. Print `ready` and the primary's address when the table exists."""
    try:
        with interrupted_by_termination(), _servers(Path(folder), standbys) as server:
            os.chdir(Path(folder, "files"))
            uvloop.run(_reap(server.dsn, server.password_file.read_text(encoding="ascii"), standbys))
    except EmbeddedPostgresError as error:
        sys.exit(str(error))


@contextlib.contextmanager
def _servers(folder: Path, standbys: int) -> Iterator[EmbeddedPostgres]:
    """Yield the primary. A standby begins as a copy of it, made while it is stopped."""
    binaries = find_binaries()
    account = account_for_server()
    copies = [folder / str(n) for n in range(standbys)]
    primary = EmbeddedPostgres(folder / "server", binaries, options=OPTIONS | (ONE_CONFIRMS if standbys else {}))
    with contextlib.ExitStack() as stack:
        stack.callback(primary.stop)
        if copies:
            primary.start()
            primary.stop()
        for copy in copies:
            shutil.copytree(folder / "server", copy, ignore=shutil.ignore_patterns("port"))
        primary.start()
        for data in (copy / "data" for copy in copies):
            source = f"{primary.dsn}&password={primary.password_file.read_text(encoding='ascii')}"
            (data / "postgresql.auto.conf").write_text(f"primary_conninfo = '{source}'\n", encoding="ascii")
            (data / "standby.signal").touch()
            for path in (data, *data.rglob("*")):
                account.give(path)
            standby = EmbeddedPostgres(data.parent, binaries, options=OPTIONS)
            stack.callback(standby.stop)
            standby.start()
        yield primary


async def _reap(dsn: str, password: str, standbys: int) -> None:
    # The planner knows nothing of a table that is seconds old, and might read all of it.
    connection = await asyncpg.connect(dsn, password=password, server_settings={"enable_seqscan": "off"})
    async with asyncio.timeout(START_TIMEOUT_S):
        await connection.execute(SCHEMA)
        while await connection.fetchval(CONFIRMING) != standbys:  # noqa: ASYNC110  # the server sends no notice
            await asyncio.sleep(IDLE_S)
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
