"""The PostgreSQL server of one run: start, stop, kill and query it.

Nodes reach it only through a proxy, and only they write to the storage. This module connects directly, as the schema's
owner. `keeper` removes the server when the run ends. Everything runs on the loop that opened it.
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
from garbagetruck.chaos.processes.database_process import resume
from garbagetruck.chaos.processes.node_proxies import HOST
from garbagetruck.chaos.processes.proxy import Wire
from garbagetruck.chaos.processes.small_disk import SmallDisk
from garbagetruck.chaos.processes.waiting import within
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.protocol import Storage

KEEPER = ("-m", "garbagetruck.chaos.processes.database_process")
START_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 90.0
ENDED_TIMEOUT_S = 20.0
DATABASE = "/postgres?"
OTHER_DATABASE = "/template1?"
"""The database to use while the nodes' database refuses connections."""
SETTINGS: Mapping[str, Any] = {
    "kind": "postgres",
    # The nodes' role may not change the schema.
    "migrate": False,
    # All timeouts keep their defaults.
    "archive_interval": "100ms",
    "snapshot_interval": "4s",
}


class DatabaseFailed(Exception):
    """The server did not come up. The message quotes its output."""


class Database:
    """`async with`: it serves inside, its schema is up to date, and it is gone afterwards."""

    def __init__(self, run: Path, cluster_id: str) -> None:
        """`run` is the run's own folder: the server's log is left there."""
        self._run = run
        self._cluster_id = cluster_id
        self._keeper: asyncio.subprocess.Process | None = None
        self._told: dict[str, str] = {}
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
        self._wire = Wire((HOST, int(self._told["dsn"].partition(f"@{HOST}:")[2].partition("/")[0])))
        await self._wire.open(HOST, 0)
        async with self.storage(migrate=True) as storage:
            await storage.cluster_ids()

    async def close(self) -> None:
        """Idempotent."""
        if self._wire is not None:
            await self._wire.close()
        if self._keeper is None:
            return
        with suppress(OSError):
            await asyncio.to_thread(self._keep_log)
        assert self._keeper.stdin is not None
        self._keeper.stdin.close()
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._keeper.wait()
        except TimeoutError:
            self._keeper.kill()
            await self._keeper.wait()

    def _keep_log(self) -> None:
        if self._told:
            (self._run / "postgres.log").write_bytes(self.log_file.read_bytes())

    # -- where it is --------------------------------------------------------------------------------------------

    @property
    def wire(self) -> Wire:
        assert self._wire is not None, "not open"
        return self._wire

    @property
    def dsn(self) -> str:
        """The DSN that bypasses the proxy."""
        return self._told["dsn"]

    @property
    def password_file(self) -> Path:
        return Path(self._told["password_file"])

    @property
    def folder(self) -> Path:
        """The folder with all of the server's files."""
        return Path(self._told["folder"])

    @property
    def log_file(self) -> Path:
        return self.folder / "server" / "server.log"

    @property
    def settings(self) -> Mapping[str, Any]:
        """The nodes' storage settings."""
        address = self.dsn.partition("@")[0] + "@" + self.wire.address + DATABASE + self.dsn.partition(DATABASE)[2]
        return {**SETTINGS, "dsn": address, "password_file": str(self.password_file)}

    def small_disk(self) -> SmallDisk:
        """A small file system to which tables can be moved."""
        return SmallDisk(self.folder)

    def storage(self, *, migrate: bool = False) -> Storage:
        """The cluster's storage, not yet opened. It bypasses the proxy."""
        from garbagetruck.storage.postgres.storage import PostgresStorage

        settings = PostgresSettings(
            dsn=self.dsn, password_file=self.password_file, migrate=migrate, application_name="chaos"
        )
        return PostgresStorage(settings, self._cluster_id)

    async def say(self, *statements: str, elsewhere: bool = False) -> None:
        """Run SQL as the superuser; with `elsewhere`, outside the nodes' database. Raises StorageUnreachable."""
        from garbagetruck.storage.embedded import console

        dsn = self.dsn.replace(DATABASE, OTHER_DATABASE) if elsewhere else self.dsn
        password = self.password_file.read_text(encoding="utf-8").strip()
        await console.execute(dsn, password, statements)

    def logged(self) -> Sequence[str]:
        """The lines of the server's log."""
        return self.log_file.read_text(encoding="utf-8", errors="replace").splitlines()

    # -- its processes ------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the server, unless it runs. Raises DatabaseFailed."""
        keeper = self._keeper
        assert keeper is not None, "not open"
        assert keeper.stdin is not None
        assert keeper.stdout is not None
        keeper.stdin.write(b"start\n")
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                line = await keeper.stdout.readline()
        except TimeoutError as error:
            raise DatabaseFailed(f"PostgreSQL did not start within {START_TIMEOUT_S:g} s") from error
        told = json.loads(line or '{"failed": "its keeper has ended"}')
        if "failed" in told:
            raise DatabaseFailed(f"PostgreSQL did not start: {told['failed']}")
        if self._told and told != self._told:
            raise DatabaseFailed(f"PostgreSQL went from {self.dsn} to {told['dsn']}, where no node looks for it")
        self._told = told

    def processes(self) -> list[int]:
        """The server's first process, and its children. Empty when it does not run."""
        try:
            lines = (self.folder / "server" / "data" / "postmaster.pid").read_text(encoding="utf-8").splitlines()
            pid = int(lines[0])
        except (OSError, ValueError, IndexError):
            return []
        return [pid, *proc.children(pid)] if has_life(pid) else []

    async def kill(self) -> list[int]:
        """Send SIGKILL to all server processes, and return those that died of it."""
        pids = self.processes()
        for pid in pids:
            proc.send(pid, signal.SIGKILL)
        await within(ENDED_TIMEOUT_S, lambda: not any(map(has_life, pids)))
        return [pid for pid in pids if not has_life(pid)]

    async def stop(self) -> list[int]:
        """Send SIGSTOP to all server processes, and return them once they have stopped."""
        stopped: list[int] = []
        # The parent comes first, so that it starts no more children.
        while fresh := [pid for pid in self.processes() if pid not in stopped]:
            for pid in fresh if stopped else fresh[:1]:
                proc.send(pid, signal.SIGSTOP)
                stopped.append(pid)
            await within(
                ENDED_TIMEOUT_S, lambda: all(proc.state_of(pid) == proc.STOPPED for pid in filter(has_life, stopped))
            )
        return stopped

    def go_on(self) -> None:
        resume(next(iter(self.processes()), None))


def has_life(pid: int) -> bool:
    """Whether it runs, or is stopped, and has not ended."""
    return proc.state_of(pid) not in {"", proc.ENDED}
