"""Starts, stops, kills and queries the PostgreSQL server of a chaos run.

The cluster's nodes reach the server through a proxy. This module connects directly, as the owner of the schema. The
server belongs to a helper process, the keeper (`database_process`), which removes it when the run ends. Everything runs
on the event loop that opened the database.
"""

import asyncio
import json
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Self

from garbagetruck.base.children import python
from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.database_process import resume_server_processes
from garbagetruck.chaos.processes.node_proxies import HOST
from garbagetruck.chaos.processes.proxy import Wire
from garbagetruck.chaos.processes.small_disk import SmallDisk
from garbagetruck.chaos.processes.waiting import poll_until
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.protocol import Storage
lazy from garbagetruck.storage.embedded import console
lazy from garbagetruck.storage.postgres.storage import PostgresStorage

KEEPER = ("-m", "garbagetruck.chaos.processes.database_process")
START_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 90.0
ENDED_TIMEOUT_S = 20.0
DATABASE = "/postgres?"
OTHER_DATABASE = "/template1?"
"""The part of a DSN that selects another database, for use while the nodes' database refuses connections."""
SETTINGS: Mapping[str, Any] = {
    "kind": "postgres",
    # The nodes must not migrate the schema themselves.
    "migrate": False,
    # Only intervals are shortened. The storage's timeouts keep their defaults.
    "archive_interval": "100ms",
    "snapshot_interval": "4s",
}


class DatabaseFailed(Exception):
    """Raised when the PostgreSQL server does not start. The message gives the reason."""


class Database:
    """A temporary PostgreSQL server. `async with` starts it and migrates its schema, and finally removes it."""

    def __init__(self, run: Path, cluster_id: str) -> None:
        """`run` is the folder of the chaos run, to which the server's log is copied at the end."""
        self._run = run
        self._cluster_id = cluster_id
        self._keeper: asyncio.subprocess.Process | None = None
        self._server_info: dict[str, str] = {}
        self._wire: Wire | None = None

    async def __aenter__(self) -> Self:
        try:
            await self._open()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _open(self) -> None:
        if find_spec("asyncpg") is None:
            raise DatabaseFailed("PostgreSQL's driver is not installed: pip install asyncpg")
        self._keeper = await asyncio.create_subprocess_exec(
            *python(),
            *KEEPER,
            str(self._run),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL,
            # Ctrl-C in the terminal must reach only this process.
            start_new_session=True,
        )
        await self.start()
        after_host = self._server_info["dsn"].partition(f"@{HOST}:")[2]
        port = int(after_host.partition("/")[0])
        self._wire = Wire((HOST, port))
        await self._wire.open(HOST, 0)
        async with self.storage(migrate=True) as storage:
            await storage.cluster_ids()

    async def close(self) -> None:
        """Close the proxy, save the server's log, and stop and remove the server. Idempotent."""
        if self._wire is not None:
            await self._wire.close()
        if self._keeper is None:
            return
        with suppress(OSError):
            await asyncio.to_thread(self._save_log)
        assert self._keeper.stdin is not None
        self._keeper.stdin.close()
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._keeper.wait()
        except TimeoutError:
            self._keeper.kill()
            await self._keeper.wait()

    def _save_log(self) -> None:
        if self._server_info:
            (self._run / "postgres.log").write_bytes(self.log_file.read_bytes())

    # -- connections --------------------------------------------------------------------------------------------

    @property
    def wire(self) -> Wire:
        """The proxy through which the nodes reach the server."""
        assert self._wire is not None, "the database must be opened first"
        return self._wire

    @property
    def dsn(self) -> str:
        """The DSN that bypasses the proxy."""
        return self._server_info["dsn"]

    @property
    def password_file(self) -> Path:
        return Path(self._server_info["password_file"])

    @property
    def folder(self) -> Path:
        """The folder with all of the server's files."""
        return Path(self._server_info["folder"])

    @property
    def log_file(self) -> Path:
        return self.folder / "server" / "server.log"

    @property
    def settings(self) -> Mapping[str, Any]:
        """The storage settings for the nodes, with a DSN that goes through the proxy."""
        address = self.dsn.partition("@")[0] + "@" + self.wire.address + DATABASE + self.dsn.partition(DATABASE)[2]
        return {**SETTINGS, "dsn": address, "password_file": str(self.password_file)}

    def small_disk(self) -> SmallDisk:
        """Return a small file system to which tables can be moved. It is not mounted by this call."""
        return SmallDisk(self.folder)

    def storage(self, *, migrate: bool = False) -> Storage:
        """Return an unopened `Storage` for the cluster's backup, which bypasses the proxy."""
        settings = PostgresSettings(
            dsn=self.dsn, password_file=self.password_file, migrate=migrate, application_name="chaos"
        )
        return PostgresStorage(settings, self._cluster_id)

    async def execute_sql(self, *statements: str, elsewhere: bool = False) -> None:
        """Run SQL statements as the superuser. Raises `StorageUnreachable`.

        If `elsewhere` is true, connect to `template1` instead of the nodes' database.
        """
        dsn = self.dsn.replace(DATABASE, OTHER_DATABASE) if elsewhere else self.dsn
        password = self.password_file.read_text(encoding="utf-8").strip()
        await console.execute(dsn, password, statements)

    def read_log_lines(self) -> Sequence[str]:
        """Return the lines of the server's log."""
        return self.log_file.read_text(encoding="utf-8", errors="replace").splitlines()

    # -- its processes ------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the server, unless it is already running. Raises `DatabaseFailed`."""
        keeper = self._keeper
        assert keeper is not None, "the database must be opened first"
        assert keeper.stdin is not None
        assert keeper.stdout is not None
        keeper.stdin.write(b"start\n")
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                line = await keeper.stdout.readline()
        except TimeoutError as error:
            raise DatabaseFailed(f"PostgreSQL did not start within {START_TIMEOUT_S:g} s") from error
        server_info = json.loads(line or '{"failed": "the helper process that manages it has exited"}')
        if "failed" in server_info:
            raise DatabaseFailed(f"PostgreSQL did not start: {server_info['failed']}")
        if self._server_info and server_info != self._server_info:
            raise DatabaseFailed(f"PostgreSQL moved from {self.dsn} to {server_info['dsn']}, so no node can reach it")
        self._server_info = server_info

    def list_server_pids(self) -> list[int]:
        """Return the pids of the server's main process and its children, or an empty list if it is not running."""
        try:
            lines = (self.folder / "server" / "data" / "postmaster.pid").read_text(encoding="utf-8").splitlines()
            pid = int(lines[0])
        except OSError, ValueError, IndexError:
            return []
        return [pid, *proc.children(pid)] if is_alive(pid) else []

    async def kill(self) -> list[int]:
        """Send SIGKILL to all server processes, and return the pids of those that have exited."""
        pids = self.list_server_pids()
        for pid in pids:
            proc.send_signal(pid, signal.SIGKILL)
        await poll_until(ENDED_TIMEOUT_S, lambda: not any(map(is_alive, pids)))
        return [pid for pid in pids if not is_alive(pid)]

    async def stop(self) -> list[int]:
        """Suspend all server processes with SIGSTOP, and return their pids once they are suspended."""
        stopped: list[int] = []
        # The main process is suspended first, so that it cannot start more children.
        while fresh := [pid for pid in self.list_server_pids() if pid not in stopped]:
            to_stop = fresh if stopped else fresh[:1]
            for pid in to_stop:
                proc.send_signal(pid, signal.SIGSTOP)
                stopped.append(pid)
            await poll_until(
                ENDED_TIMEOUT_S, lambda: all(proc.state_of(pid) == proc.STOPPED for pid in filter(is_alive, stopped))
            )
        return stopped

    def resume_processes(self) -> None:
        """Resume the server's processes after `stop`."""
        resume_server_processes(next(iter(self.list_server_pids()), None))


def is_alive(pid: int) -> bool:
    """Return True if the process is running or suspended, and False if it has exited."""
    return proc.state_of(pid) not in {"", proc.ENDED}
