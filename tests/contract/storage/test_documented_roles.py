"""The roles in docs/operations/storage.md: made as it says, able to do what it says, and no more."""

import asyncio
import re
import secrets
import tempfile

import asyncpg
import pytest
from typer.testing import CliRunner, Result

from garbagetruck.cli.app import app
from garbagetruck.cli.commands.config import EXAMPLE
from garbagetruck.storage.embedded.server import HOST, EmbeddedPostgres
from garbagetruck.storage.errors import SchemaTooOld, StorageMisconfigured
from garbagetruck.storage.postgres.storage import PostgresStorage
from garbagetruck.storage.records import Retention, Span
from tests.architecture.checkout import ROOT
from tests.contract.storage.rigs import PostgresRig
from tests.contract.storage.samples import (
    FIRST,
    LEADER,
    archive,
    archived,
    content,
    ended,
    entries,
    found,
    header,
    record,
    store,
)


class Roles:
    """As documented, by an administrator who is no superuser, but under another name: a server shares its roles."""

    def __init__(self, server: EmbeddedPostgres) -> None:
        self._name = f"documented_{secrets.token_hex(4)}"
        self._rig = PostgresRig(server, schema=self._name)
        text = (ROOT / "docs/operations/storage.md").read_text(encoding="utf-8")
        made, after = (
            block.replace("garbagetruck", self._name) for block in re.findall(r"```sql\n(.*?)```", text, re.DOTALL)
        )
        self._text, self._made, self._after = text, made, after

    async def make(self) -> None:
        await self._create_administrator()
        await self._run(f"CREATE DATABASE {self._name}", database="postgres")
        await self._run(self._made)
        for role in ("owner", "writer", "reader"):
            await self._run(f"ALTER ROLE {self._name}_{role} PASSWORD 'w0rd'")
        async with self.open("writer") as early:
            with pytest.raises(SchemaTooOld):
                await early.incarnations.list_reservations()
        assert "snapshot migrate --from 'postgresql://garbagetruck_owner@" in self._text
        migrated = await asyncio.to_thread(self.migrate)
        assert migrated.exit_code == 0, migrated.output
        assert "w0rd" not in migrated.output
        await self._run(self._after)

    async def make_simplest(self) -> PostgresStorage:
        """Create one role that owns its database, and return its storage."""
        await self._create_administrator()
        role = f"{self._name}_only"
        grant, create = re.findall(r"`((?:GRANT|CREATE DATABASE) garbagetruck .*?)`", self._text)
        await self._run(f"CREATE ROLE {role} LOGIN PASSWORD 'w0rd'", database="postgres")
        await self._run(f"{grant}; {create}".replace("garbagetruck", role), database="postgres")
        return self._rig.open(dsn=self.address("only", role))

    async def _create_administrator(self) -> None:
        await self._rig.execute(f"CREATE ROLE {self._name}_admin LOGIN CREATEROLE CREATEDB PASSWORD 'w0rd'")

    def migrate(self, role: str = "owner") -> Result:
        """As an operator does it."""
        with tempfile.NamedTemporaryFile("w", suffix=".toml") as config:
            config.write(EXAMPLE)
            config.flush()
            arguments = ["snapshot", "migrate", "--from", self.address(role), "--config", config.name]
            return CliRunner().invoke(app, arguments, env={"GARBAGETRUCK_STORAGE_SCHEMA": self._name})

    def address(self, role: str, database: str = "") -> str:
        server = f"{HOST}:{self._rig.server.port}"
        return f"postgresql://{self._name}_{role}:w0rd@{server}/{database or self._name}?sslmode=disable"

    def open(self, role: str) -> PostgresStorage:
        return self._rig.open(dsn=self.address(role), migrate=False)

    async def _run(self, block: str, database: str = "") -> None:
        connection = await asyncpg.connect(self.address("admin", database))
        try:
            for statement in re.sub(r"--.*", "", block).split(";"):
                if statement.strip():
                    await connection.execute(statement)
        finally:
            await connection.close()


@pytest.fixture
async def roles(server: EmbeddedPostgres) -> Roles:
    made = Roles(server)
    await made.make()
    return made


async def test_one_role_that_owns_its_database_is_enough(server: EmbeddedPostgres) -> None:
    async with await Roles(server).make_simplest() as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        await record(storage, ended("a"))
        assert await found(storage) == [ended("a")]


async def test_writer_role_allows_all_node_operations(roles: Roles) -> None:
    async with roles.open("writer") as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        await archive(storage, 9)
        stored = await store(storage, header(5))
        await storage.archive.trim(LEADER, 6)
        await storage.snapshots.prune(FIRST, Retention(count_min=1, count_max=1, age_ms_max=0), 0)
        assert await archived(storage, 6) == entries(6, 9)
        assert await storage.snapshots.delete(stored.header.snapshot_id)
        await record(storage, ended("a"))
        await storage.history.expire(FIRST, 0)


async def test_writer_role_cannot_change_schema(roles: Roles) -> None:
    async with roles.open("writer") as storage:
        for statement in (
            "DROP TABLE archive_entries",
            "ALTER TABLE clusters ADD COLUMN mine text",
            "CREATE TABLE mine ()",
            "INSERT INTO history_migrations (version, name) VALUES (99, 'mine')",
            "INSERT INTO schema_migrations (version, name) VALUES (99, 'mine')",
        ):
            with pytest.raises(StorageMisconfigured):
                async with storage.connections.transaction("trying") as session:
                    await session.run_script(statement)


async def test_reader_role_is_read_only(roles: Roles) -> None:
    async with roles.open("writer") as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        await archive(storage, 4)
        stored = await store(storage, header(4))
        await record(storage, ended("a"))
    async with roles.open("reader") as reader:
        assert await reader.snapshots.list_complete() == [stored]
        assert len(await content(reader, stored.header.snapshot_id)) == 5
        assert await archived(reader, 1) == entries(1, 4)
        assert await reader.archive.spans(1) == [Span(1, 4, 3)]
        assert await found(reader) == [ended("a")]
        await reader.incarnations.activity()
        with pytest.raises(StorageMisconfigured):
            await reader.snapshots.delete(stored.header.snapshot_id)
        with pytest.raises(StorageMisconfigured):
            await reader.archive.resume(LEADER)
        with pytest.raises(StorageMisconfigured):
            await reader.incarnations.reserve(FIRST, by="the reader")
