"""PostgreSQL faults: killed, stopped, slow, cut off, refusing, full, or with another schema version.

The nodes are not touched. `heal` undoes only what `inject` did, so the nodes have to recover by themselves.
"""

import asyncio
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import ClassVar

from typing_extensions import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed
from garbagetruck.chaos.processes.database import Database, DatabaseFailed, has_life
from garbagetruck.chaos.processes.proxy import Direction
from garbagetruck.storage.embedded.server import account_for_server
from garbagetruck.storage.errors import StorageError
from garbagetruck.storage.postgres.connections import migrations

KNOWN_VERSION = len(migrations())
SPACE = "chaos_small"
TABLES = ("archive_entries", "snapshot_chunks")
SCHEMA = "garbagetruck"
END_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'garbagetruck%'"
"""Ends sessions as a restart does. A node checks the schema when it reconnects."""


class DatabaseFault(Fault, ABC):
    """The base of these faults. `hurt` and `cure` get the server."""

    _before = 0
    """If a count proves the fault: its value when the fault began."""

    @override
    def unavailable(self, cluster: Cluster) -> str:
        return "" if cluster.database is not None else "the nodes keep no copies in PostgreSQL"

    @override
    async def inject(self, cluster: Cluster) -> None:
        assert cluster.database is not None, "it is unavailable"
        with _failing(self.name):
            await self.hurt(cluster.database, cluster)

    @override
    async def heal(self, cluster: Cluster) -> None:
        assert cluster.database is not None, "it is unavailable"
        with _failing(f"after {self.name}"):
            await self.cure(cluster.database, cluster)

    @abstractmethod
    async def hurt(self, database: Database, cluster: Cluster) -> None: ...

    @abstractmethod
    async def cure(self, database: Database, cluster: Cluster) -> None: ...


class DatabaseKilled(DatabaseFault):
    """`kill -9` of all of its processes; started again to heal."""

    name = "PostgreSQL is killed"
    _killed: Sequence[int] = ()

    @override
    async def hurt(self, database: Database, cluster: Cluster) -> None:
        self._killed = await database.kill()

    @override
    async def cure(self, database: Database, cluster: Cluster) -> None:
        if self._killed and not database.processes():
            self.proof = f"{len(self._killed)} processes ended by SIGKILL"
        await database.start()


class DatabaseStopped(DatabaseFault):
    """SIGSTOP of all server processes, and SIGCONT to heal. Connections stay open without answers."""

    name = "PostgreSQL is stopped"
    _stopped: Sequence[int] = ()

    @override
    async def hurt(self, database: Database, cluster: Cluster) -> None:
        self._stopped = await database.stop()

    @override
    async def cure(self, database: Database, cluster: Cluster) -> None:
        if {proc.state_of(pid) for pid in self._stopped if has_life(pid)} == {proc.STOPPED}:
            self.proof = f"{len(self._stopped)} processes were stopped to the end"
        database.go_on()


class DatabaseSlow(DatabaseFault):
    """Delays every answer of the server."""

    def __init__(self, answer_s: float) -> None:
        self.name = f"every answer of PostgreSQL takes {answer_s * 1_000:g} ms longer"
        self._delay_s = answer_s / 2

    @override
    async def hurt(self, database: Database, cluster: Cluster) -> None:
        self._before = _delayed_bytes(database)
        database.wire.slow(self._delay_s)

    @override
    async def cure(self, database: Database, cluster: Cluster) -> None:
        if (delayed := _delayed_bytes(database) - self._before) > 0:
            self.proof = f"{delayed} bytes of questions and answers were delayed"
        database.wire.slow(0.0)


class DatabaseCutOff(DatabaseFault):
    """Blocks both directions. Connections stay open, and new ones never complete.

    With `noticed` the server drops its sessions, as after failed keep-alive probes. It would not do so by itself here,
    because the proxy answers the probes.
    """

    name = "PostgreSQL is cut off from the nodes"

    def __init__(self, *, noticed: bool = False) -> None:
        self._noticed = noticed

    @override
    async def hurt(self, database: Database, cluster: Cluster) -> None:
        self._before = _held(database)
        database.wire.block(*Direction)
        if self._noticed:
            await database.say(END_SESSIONS)

    @override
    async def cure(self, database: Database, cluster: Cluster) -> None:
        if (held := _held(database) - self._before) > 0:
            self.proof = f"{held} bytes and connections were held back"
        database.wire.unblock()


class DatabaseRefuses(DatabaseFault):
    """The server ends all sessions and refuses new ones."""

    name = "PostgreSQL refuses all connections"

    @override
    async def hurt(self, database: Database, cluster: Cluster) -> None:
        self._before = _said(database, "not currently accepting connections")
        await database.say("ALTER DATABASE postgres ALLOW_CONNECTIONS false", END_SESSIONS, elsewhere=True)

    @override
    async def cure(self, database: Database, cluster: Cluster) -> None:
        if (refused := _said(database, "not currently accepting connections") - self._before) > 0:
            self.proof = f"it refused {refused} connections"
        await database.say("ALTER DATABASE postgres ALLOW_CONNECTIONS true", elsewhere=True)


class DatabaseFull(DatabaseFault):
    """Its tables are on a disk that has no room left."""

    name = "PostgreSQL is out of space"

    @override
    def unavailable(self, cluster: Cluster) -> str:
        if cluster.database is None:
            return super().unavailable(cluster)
        return cluster.database.small_disk().why_not()

    @override
    async def hurt(self, database: Database, cluster: Cluster) -> None:
        disk = database.small_disk()
        owner = account_for_server()
        disk.mount()
        place = disk.path / SPACE
        place.mkdir(mode=0o700)
        owner.give(place)
        await database.say(f"CREATE TABLESPACE {SPACE} LOCATION '{place}'", *_moved_to(SPACE))
        self._before = _said(database, "No space left on device")
        await asyncio.to_thread(disk.fill)

    @override
    async def cure(self, database: Database, cluster: Cluster) -> None:
        disk = database.small_disk()
        if not disk.mounted:
            return
        if (failed := _said(database, "No space left on device") - self._before) > 0:
            self.proof = f"{failed} statements found no space left"
        disk.relieve()
        await database.say(*_moved_to("pg_default"), f"DROP TABLESPACE {SPACE}")
        disk.unmount()


class UnknownSchema(DatabaseFault):
    """The schema has a version that the nodes do not know, until the fault is healed."""

    _NAMES: ClassVar = {KNOWN_VERSION - 1: "an older", KNOWN_VERSION + 1: "a newer"}

    def __init__(self, version: int) -> None:
        self.name = f"the schema in PostgreSQL is of {self._NAMES[version]} version"
        self._version = version

    @override
    async def hurt(self, database: Database, cluster: Cluster) -> None:
        self._before = self._said_by(cluster)
        await database.say(*self._changes(back=False), END_SESSIONS)

    @override
    async def cure(self, database: Database, cluster: Cluster) -> None:
        if (times := self._said_by(cluster) - self._before) > 0:
            self.proof = f"nodes said {times} times that it is of version {self._version}"
        await database.say(*self._changes(back=True))

    def _changes(self, *, back: bool) -> list[str]:
        newest = max(self._version, KNOWN_VERSION)
        gone = f"DELETE FROM {SCHEMA}.schema_migrations WHERE version = {newest}"  # noqa: S608  # a number of ours
        there = f"INSERT INTO {SCHEMA}.schema_migrations (version, name) VALUES ({newest}, 'chaos')"  # noqa: S608
        is_newer = self._version > KNOWN_VERSION
        return [there if is_newer != back else gone]

    def _said_by(self, cluster: Cluster) -> int:
        told = f"the schema has version {self._version}"
        return sum(
            node.log.read_text(encoding="utf-8", errors="replace").count(told) for node in cluster.nodes.values()
        )


@contextmanager
def _failing(doing: str) -> Iterator[None]:
    """End the run if the server does not do what the fault asks."""
    try:
        yield
    except (StorageError, DatabaseFailed, OSError, subprocess.SubprocessError) as error:
        raise ClusterFailed(f"{doing}: {error}") from error


def _moved_to(space: str) -> list[str]:
    return [f"ALTER TABLE {SCHEMA}.{table} SET TABLESPACE {space}" for table in TABLES]


def _said(database: Database, what: str) -> int:
    return sum(what in line for line in database.logged())


def _delayed_bytes(database: Database) -> int:
    return sum(each.delayed_bytes for each in database.wire.conditions.values())


def _held(database: Database) -> int:
    return database.wire.kept_out + sum(each.held_bytes for each in database.wire.conditions.values())
