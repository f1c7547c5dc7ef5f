"""PostgreSQL faults: the server is killed, stopped, slow, cut off, refusing, full, or has another schema version.

The nodes are not touched. `heal` undoes only what `inject` did, so the nodes have to recover by themselves.
"""

import asyncio
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import ClassVar, override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed
from garbagetruck.chaos.processes.database import Database, DatabaseFailed, is_alive
from garbagetruck.chaos.processes.proxy import Direction
from garbagetruck.storage.embedded.server import account_for_server
from garbagetruck.storage.errors import StorageError
from garbagetruck.storage.postgres.connections import load_migrations

KNOWN_VERSION = len(load_migrations())
SPACE = "chaos_small"
TABLES = ("archive_entries", "snapshot_chunks")
SCHEMA = "garbagetruck"
END_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'garbagetruck%'"
"""The SQL that ends the nodes' database sessions, as a restart would.

This makes the nodes reconnect, which is when they check the schema version.
"""


class DatabaseFault(Fault, ABC):
    """The base class for PostgreSQL faults. Subclasses implement `break_database` and `repair_database`."""

    _before = 0
    """A counter's value when the fault was injected. If the counter has risen since, the fault has had an effect."""

    @override
    def unavailable_reason(self, cluster: Cluster) -> str:
        return "" if cluster.database is not None else "the cluster does not use PostgreSQL as its storage"

    @override
    async def inject(self, cluster: Cluster) -> None:
        assert cluster.database is not None, "this fault needs a cluster with PostgreSQL"
        with _fail_run_on_error(self.name):
            await self.break_database(cluster.database, cluster)

    @override
    async def heal(self, cluster: Cluster) -> None:
        assert cluster.database is not None, "this fault needs a cluster with PostgreSQL"
        with _fail_run_on_error(f"after {self.name}"):
            await self.repair_database(cluster.database, cluster)

    @abstractmethod
    async def break_database(self, database: Database, cluster: Cluster) -> None:
        """Apply the fault to the database."""

    @abstractmethod
    async def repair_database(self, database: Database, cluster: Cluster) -> None:
        """Undo the fault. If the fault had an observable effect, describe that effect in `self.proof`."""


class DatabaseKilled(DatabaseFault):
    """Kills all PostgreSQL processes with SIGKILL. Healing restarts the server."""

    name = "PostgreSQL is killed"
    _killed: Sequence[int] = ()

    @override
    async def break_database(self, database: Database, cluster: Cluster) -> None:
        self._killed = await database.kill()

    @override
    async def repair_database(self, database: Database, cluster: Cluster) -> None:
        if self._killed and not database.list_server_pids():
            self.proof = f"{len(self._killed)} processes ended by SIGKILL"
        await database.start()


class DatabaseStopped(DatabaseFault):
    """Suspends all PostgreSQL processes with SIGSTOP, so that connections stay open but get no responses."""

    name = "PostgreSQL is stopped"
    _stopped: Sequence[int] = ()

    @override
    async def break_database(self, database: Database, cluster: Cluster) -> None:
        self._stopped = await database.stop()

    @override
    async def repair_database(self, database: Database, cluster: Cluster) -> None:
        if {proc.state_of(pid) for pid in self._stopped if is_alive(pid)} == {proc.STOPPED}:
            self.proof = f"{len(self._stopped)} processes stayed stopped until the fault was healed"
        database.resume_processes()


class DatabaseSlow(DatabaseFault):
    """Delays every round trip to PostgreSQL by `answer_s`."""

    def __init__(self, answer_s: float) -> None:
        self.name = f"every response from PostgreSQL takes {answer_s * 1_000:g} ms longer"
        self._delay_s = answer_s / 2

    @override
    async def break_database(self, database: Database, cluster: Cluster) -> None:
        self._before = _count_delayed_bytes(database)
        database.wire.slow(self._delay_s)

    @override
    async def repair_database(self, database: Database, cluster: Cluster) -> None:
        if (delayed := _count_delayed_bytes(database) - self._before) > 0:
            self.proof = f"{delayed} bytes of queries and responses were delayed"
        database.wire.slow(0.0)


class DatabaseCutOff(DatabaseFault):
    """Blocks all traffic between the nodes and PostgreSQL. Connections stay open, and new ones never complete.

    If `noticed` is true, the server also drops its sessions, as it would after failed keep-alive probes. The server
    would not do that by itself here, because the proxy answers the probes.
    """

    name = "PostgreSQL is cut off from the nodes"

    def __init__(self, *, noticed: bool = False) -> None:
        self._noticed = noticed

    @override
    async def break_database(self, database: Database, cluster: Cluster) -> None:
        self._before = _count_blocked_traffic(database)
        database.wire.block(*Direction)
        if self._noticed:
            await database.execute_sql(END_SESSIONS)

    @override
    async def repair_database(self, database: Database, cluster: Cluster) -> None:
        if (held := _count_blocked_traffic(database) - self._before) > 0:
            self.proof = f"the blocked link to the database held back traffic (bytes plus connection attempts: {held})"
        database.wire.unblock()


class DatabaseRefuses(DatabaseFault):
    """Makes PostgreSQL end the nodes' sessions and refuse new connections."""

    name = "PostgreSQL refuses all connections"

    @override
    async def break_database(self, database: Database, cluster: Cluster) -> None:
        self._before = _count_log_lines(database, "not currently accepting connections")
        await database.execute_sql("ALTER DATABASE postgres ALLOW_CONNECTIONS false", END_SESSIONS, elsewhere=True)

    @override
    async def repair_database(self, database: Database, cluster: Cluster) -> None:
        if (refused := _count_log_lines(database, "not currently accepting connections") - self._before) > 0:
            self.proof = f"PostgreSQL refused {refused} connections"
        await database.execute_sql("ALTER DATABASE postgres ALLOW_CONNECTIONS true", elsewhere=True)


class DatabaseFull(DatabaseFault):
    """Moves the tables of the archive and the snapshots to a small disk, and fills that disk."""

    name = "PostgreSQL is out of space"

    @override
    def unavailable_reason(self, cluster: Cluster) -> str:
        if cluster.database is None:
            return super().unavailable_reason(cluster)
        return cluster.database.small_disk().unavailable_reason()

    @override
    async def break_database(self, database: Database, cluster: Cluster) -> None:
        disk = database.small_disk()
        owner = account_for_server()
        disk.mount()
        location = disk.path / SPACE
        location.mkdir(mode=0o700)
        owner.give(location)
        await database.execute_sql(f"CREATE TABLESPACE {SPACE} LOCATION '{location}'", *_build_move_tables_sql(SPACE))
        self._before = _count_log_lines(database, "No space left on device")
        await asyncio.to_thread(disk.fill_free_space)

    @override
    async def repair_database(self, database: Database, cluster: Cluster) -> None:
        disk = database.small_disk()
        if not disk.mounted:
            return
        if (failed := _count_log_lines(database, "No space left on device") - self._before) > 0:
            self.proof = f"{failed} statements failed for lack of disk space"
        disk.delete_ballast_file()
        await database.execute_sql(*_build_move_tables_sql("pg_default"), f"DROP TABLESPACE {SPACE}")
        disk.unmount()


class UnknownSchema(DatabaseFault):
    """Changes the schema version in PostgreSQL to one that the nodes do not support."""

    _NAMES: ClassVar = {KNOWN_VERSION - 1: "an older", KNOWN_VERSION + 1: "a newer"}

    def __init__(self, version: int) -> None:
        self.name = f"the schema in PostgreSQL has {self._NAMES[version]} version"
        self._version = version

    @override
    async def break_database(self, database: Database, cluster: Cluster) -> None:
        self._before = self._count_version_errors(cluster)
        await database.execute_sql(*self._build_schema_version_sql(undo=False), END_SESSIONS)

    @override
    async def repair_database(self, database: Database, cluster: Cluster) -> None:
        if (times := self._count_version_errors(cluster) - self._before) > 0:
            self.proof = f"the nodes logged {times} times that the schema has version {self._version}"
        await database.execute_sql(*self._build_schema_version_sql(undo=True))

    def _build_schema_version_sql(self, *, undo: bool) -> list[str]:
        """Return the SQL that changes the recorded schema version, or that restores it if `undo` is true."""
        newest = max(self._version, KNOWN_VERSION)
        delete_row = f"DELETE FROM {SCHEMA}.schema_migrations WHERE version = {newest}"  # noqa: S608  # no user input
        insert_row = f"INSERT INTO {SCHEMA}.schema_migrations (version, name) VALUES ({newest}, 'chaos')"  # noqa: S608
        is_newer = self._version > KNOWN_VERSION
        adds_row = not undo if is_newer else undo
        return [insert_row if adds_row else delete_row]

    def _count_version_errors(self, cluster: Cluster) -> int:
        """Count how often the nodes have logged that the schema has the unsupported version."""
        message = f"the schema has version {self._version}"
        return sum(
            node.log.read_text(encoding="utf-8", errors="replace").count(message) for node in cluster.nodes.values()
        )


@contextmanager
def _fail_run_on_error(doing: str) -> Iterator[None]:
    """Convert errors from the database or the operating system into `ClusterFailed`, which ends the run."""
    try:
        yield
    except (StorageError, DatabaseFailed, OSError, subprocess.SubprocessError) as error:
        raise ClusterFailed(f"{doing}: {error}") from error


def _build_move_tables_sql(space: str) -> list[str]:
    return [f"ALTER TABLE {SCHEMA}.{table} SET TABLESPACE {space}" for table in TABLES]


def _count_log_lines(database: Database, what: str) -> int:
    return sum(what in line for line in database.read_log_lines())


def _count_delayed_bytes(database: Database) -> int:
    return sum(each.delayed_bytes for each in database.wire.conditions.values())


def _count_blocked_traffic(database: Database) -> int:
    """Return the number of connections plus the number of bytes that the database's proxy has held back."""
    return database.wire.kept_out + sum(each.held_bytes for each in database.wire.conditions.values())
