"""Runs the scenario `lifecycle` against a home-made alternative: a PostgreSQL table with `expires_at`, and a reaper.

The *reaper* is a process that deletes the files of expired rows. Every commit waits for the disk, as is PostgreSQL's
default. The server is measured alone, and then with the durability of three nodes: two standbys, one of which must also
have each commit on its disk.

This alternative has no failover, and no fencing to stop a slow reaper from deleting a file that was created again.
"""

import asyncio
import contextlib
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path

import asyncpg
import uvloop

from garbagetruck.cli.bench import lifecycle
from garbagetruck.cli.bench.load import Row, Run
from garbagetruck.cli.bench.subject import cpu_time_s, list_pid_and_descendants, run_program
from garbagetruck.cli.exits import treat_termination_as_interrupt
from garbagetruck.storage.embedded.server import (
    START_TIMEOUT_S,
    EmbeddedPostgres,
    EmbeddedPostgresError,
    account_for_server,
    find_binaries,
)

OPTIONS = {"shared_buffers": "128MB", "max_connections": "100"}
"""Settings that restore PostgreSQL's own defaults, which the embedded server lowers."""
STANDBYS = 2
ONE_CONFIRMS = {"synchronous_standby_names": "ANY 1 (*)"}
CONFIRMING = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum' AND state = 'streaming'"
CONNECTIONS = 32
"""The size of the clients' connection pool. Both 10 and 64 connections were slower."""
REAPED_MAX = 1_000
"""The most expired rows that the reaper (the process that deletes expired files) handles in one transaction."""
IDLE_S = 0.05
"""How long the process that deletes expired files sleeps when it has caught up with the expired rows."""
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


@dataclass(frozen=True, slots=True)
class Rival:
    """The running servers and their reaper."""

    folder: Path
    pid: int
    """The reaper's. All servers are its descendants."""
    dsn: str
    standbys: int

    @property
    def files(self) -> Path:
        """The folder in which the reaper deletes."""
        return self.folder / "files"

    @property
    def password_file(self) -> Path:
        return self.folder / "server" / "password"

    def read_standby_pids(self) -> list[int]:
        paths = (self.folder / str(number) / "data" / "postmaster.pid" for number in range(self.standbys))
        return [int(path.read_bytes().split()[0]) for path in paths]


async def measure(run: Run) -> list[Row]:
    """Run the lifecycle scenario against a single PostgreSQL server, and then against one with standbys.

    The reported server CPU time includes the process that deletes the expired files.
    """
    return await _measure_lifecycle_with_standbys(run, 0) + await _measure_lifecycle_with_standbys(
        replace(run, target="postgres-standbys"), STANDBYS
    )


async def _measure_lifecycle_with_standbys(run: Run, standbys: int) -> list[Row]:
    kept = timedelta(seconds=lifecycle.TTL_S + lifecycle.GRACE_S)
    with run_servers_and_reaper(standbys) as rival:
        run = replace(run, server_cpu_s=lambda: cpu_time_s(list_pid_and_descendants(rival.pid)))
        password = rival.password_file.read_text(encoding="ascii")
        async with asyncpg.create_pool(
            rival.dsn, password=password, min_size=CONNECTIONS, max_size=CONNECTIONS, reset=_skip_connection_reset
        ) as pool:
            run.print_progress(
                f"measuring PostgreSQL {await pool.fetchval('SHOW server_version')} with {standbys} standbys"
            )

            async def insert_lease(path: str) -> None:
                await pool.execute(INSERT, path, "bench", kept)

            return [
                await lifecycle.run_workload(run, insert_lease, rival.files, *load)
                for load in lifecycle.plan_file_counts_and_rates(run)
            ]


@contextlib.contextmanager
def run_servers_and_reaper(standbys: int) -> Iterator[Rival]:
    """Run them in a temporary folder during the block."""
    with tempfile.TemporaryDirectory(prefix="garbagetruck-bench-") as name:
        folder = Path(name)
        folder.chmod(0o711)  # the server may run under another account
        (folder / "files").mkdir()
        with run_program(sys.executable, REAPER, [folder, standbys], folder / "reaper.log") as (pid, dsn):
            yield Rival(folder, pid, dsn, standbys)


async def _skip_connection_reset(_: asyncpg.Connection) -> None:
    """Do nothing, in place of the pool's default reset of a connection after each use.

    That reset would double the number of round trips.
    """


def serve(folder: str, standbys: int = 0) -> None:
    """Run the PostgreSQL servers, and the process that deletes expired files, until SIGTERM.

    Print `ready` and the primary's DSN once the table exists.
    """
    try:
        with treat_termination_as_interrupt(), _start_servers(Path(folder), standbys) as server:
            os.chdir(Path(folder, "files"))
            uvloop.run(_delete_expired_files(server.dsn, server.password_file.read_text(encoding="ascii"), standbys))
    except EmbeddedPostgresError as error:
        sys.exit(str(error))


@contextlib.contextmanager
def _start_servers(folder: Path, standbys: int) -> Iterator[EmbeddedPostgres]:
    """Start a primary and its standbys, and yield the primary. Each standby starts from a cold copy of the primary."""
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


async def _delete_expired_files(dsn: str, password: str, standbys: int) -> None:
    # A table that is only seconds old has no statistics, so the planner might choose a sequential scan.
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
