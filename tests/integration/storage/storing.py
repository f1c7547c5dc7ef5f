"""A node that keeps copies in PostgreSQL, and what is seen there past the node."""

import secrets
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import tomlkit

from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.reads.lease_lists import LeaseFilter
from garbagetruck.cluster.node.running import ServerNode
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.postgres.storage import PostgresStorage
from tests.support.one_node import Place, prepared, running
from tests.support.waiting import eventually

PATIENT = {"archive_interval": "50ms", "connect_timeout": "20s", "lock_timeout": "20s"}


@dataclass
class Kept:
    """A cluster of one node, and its storage. Each has a schema of its own, so that all can be called `tests`."""

    place: Place
    server: EmbeddedPostgres
    schema: str = field(default_factory=lambda: f"t{secrets.token_hex(6)}")

    @property
    def config(self) -> Path:
        return self.place.folder / "n1.toml"

    def configure(self, **more: object) -> None:
        """Have the node write there."""
        config = tomlkit.parse(self.config.read_text())
        config["storage"] = {
            "kind": "postgres",
            "dsn": self.server.dsn,
            "password_file": str(self.server.password_file),
            "schema": self.schema,
            **PATIENT,
            **more,
        }
        self.config.write_text(tomlkit.dumps(config))

    def open(self) -> PostgresStorage:
        return self.open_as("tests")

    def open_as(self, cluster_id: str) -> PostgresStorage:
        """Of another cluster in the same schema."""
        return PostgresStorage(
            PostgresSettings(dsn=self.server.dsn, password_file=self.server.password_file, schema=self.schema),
            cluster_id,
        )

    @asynccontextmanager
    async def running(
        self, *, bootstrap: bool = False, disk_id: str = "disk-1", node: Mapping[str, str] | None = None, **raft: int
    ) -> AsyncIterator[ServerNode]:
        async with running(self.place, bootstrap=bootstrap, disk_id=disk_id, node=node, **raft) as served:
            await served.become_ready()
            yield served
        assert self.place.died == []

    async def replayed(self, incarnation: int = 1) -> Machine:
        """What the archive alone makes of a cluster."""
        machine = Machine()
        async with self.open() as storage:
            (span,) = await storage.archive.spans(incarnation)
            assert span.first_index == 1
            async for entry in storage.archive.read(incarnation, 1):
                if entry.payload:
                    machine.apply(entry.payload)
        return machine


def kept(folder: Path, server: EmbeddedPostgres, **more: object) -> Kept:
    found = Kept(prepared(folder), server)
    found.configure(**more)
    return found


def beside(old: Kept, folder: Path, data_dir: Path) -> Kept:
    """The node that an operator makes elsewhere of what was restored into `data_dir`: what is outside is the same."""
    new = kept(folder, old.server)
    new.schema = old.schema
    new.configure()
    config = tomlkit.parse(new.config.read_text())
    config["node"]["data_dir"] = str(data_dir)
    config["handlers"]["file"]["roots"] = {"files": str(old.place.files)}
    config["handlers"]["file"]["trash"] = "0s"
    new.config.write_text(tomlkit.dumps(config))
    return new


async def until_archived(node: ServerNode, index: int | None = None) -> None:
    """Return when everything up to `index`, or to what is applied by now, is archived."""
    assert node.storage is not None
    storage, wanted = node.storage, node.core.applier.applied_index if index is None else index
    await eventually(lambda: storage.archived_index >= wanted)


def names(machine: Machine) -> set[str]:
    """The resources that are leased."""
    return {each.resource for each in machine.leases(LeaseFilter("default"), 0, 1_000, machine.clock_ms).items}


async def acquire_some(truck, prefix, count=20):
    for number in range(count):
        await truck.acquire(f"{prefix}/{number}", holder="tests", ttl=600.0)
