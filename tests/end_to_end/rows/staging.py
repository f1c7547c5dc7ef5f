"""The staging tables of the manual in a PostgreSQL of their own, and a cluster that cleans them."""

import asyncio
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

import asyncpg

import garbagetruck
from garbagetruck.client import CleanupSettings, ResourceState
from garbagetruck.storage.embedded.server import HOST, EmbeddedPostgres
from tests import programs
from tests.cluster_fixtures.local import LocalCluster
from tests.integration.cleanup import staging_recipe
from tests.support.waiting import eventually

PASSWORD = "of-a-reader"
PATIENCE_S = 180


class Staging:
    """The database, as the application sees it."""

    def __init__(self, server, folder):
        self.server = server
        self.folder = folder

    def cleaner_dsn(self, port=None):
        return f"postgresql://cleaner:{PASSWORD}@{HOST}:{port or self.server.port}/postgres?sslmode=disable"

    @asynccontextmanager
    async def connection(self):
        connection = await asyncpg.connect(self.server.dsn, password=self.server.password_file.read_text())
        try:
            yield connection
        finally:
            await connection.close()

    async def execute(self, script):
        async with self.connection() as connection:
            await connection.execute(script)

    async def value(self, query):
        async with self.connection() as connection:
            return await connection.fetchval(query)

    async def fill(self, job, token, rows):
        await self.execute(f"""
            SET session_replication_role = replica; -- checking the foreign key would take most of the time
            INSERT INTO jobs VALUES ({job}, {token});
            INSERT INTO staged_rows SELECT {job}, line, repeat('x', 40) FROM generate_series(1, {rows}) AS line""")

    async def count(self, job):
        return await self.value(f"SELECT count(*) FROM staged_rows WHERE job = {job}")

    async def until_deleted(self, job, line):
        async with self.connection() as connection:
            query = f"SELECT NOT EXISTS (SELECT FROM staged_rows WHERE job = {job} AND line = {line})"
            await eventually(lambda: connection.fetchval(query), PATIENCE_S)

    @asynccontextmanager
    async def blocked_at(self, job, line):
        """Within the block, no batch can delete this row."""
        async with self.connection() as connection, connection.transaction():
            await connection.execute(f"SELECT FROM staged_rows WHERE job = {job} AND line = {line} FOR SHARE")
            yield


@asynccontextmanager
async def staging_database():
    # Not in pytest's own folder, which is closed to the server's account when tests run as root.
    with tempfile.TemporaryDirectory(prefix="garbagetruck-postgres-") as name:
        folder = Path(name)
        await asyncio.to_thread(folder.chmod, 0o711)
        with EmbeddedPostgres(folder / "server", programs.postgres(), durable=False) as server:
            staging = Staging(server, folder)
            await staging.execute(f"CREATE ROLE cleaner LOGIN PASSWORD '{PASSWORD}'; {staging_recipe.SCHEMA}")
            yield staging


@asynccontextmanager
async def cleaning(folder, dsn, handler=staging_recipe.HANDLER, nodes=3):
    """A cluster with the handler, and a client of it."""
    handlers = folder / "handlers.toml"
    handlers.write_text(handler)
    options = {"handlers": handlers, "environ": {"STAGING_DSN": dsn}, "storage": folder / "storage"}
    cluster = LocalCluster(folder / "cluster", nodes=nodes, **options)
    try:
        await asyncio.to_thread(cluster.start)  # a relay on this loop has to serve meanwhile
        async with garbagetruck.connect(cluster.endpoints) as truck:
            await truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
            yield cluster, truck
    finally:
        await asyncio.to_thread(cluster.stop)


async def load(truck, staging, job, rows):
    """Lease a job, and fill it."""
    lease = await truck.acquire(f"imports/{job}", ttl=3_600, cleanup=garbagetruck.Cleanup("staging", job=str(job)))
    await staging.fill(job, lease.fencing_token, rows)
    return lease


async def until_cleaned(truck, job):
    async def is_cleaned():
        resource = await truck.resources.get(f"imports/{job}")
        assert resource.state is not ResourceState.DEAD_LETTER, resource.last_error
        return resource.state is ResourceState.CLEANED

    await eventually(is_cleaned, PATIENCE_S, period_s=0.05)


async def history_of(truck, job):
    async def rows():
        return (await truck.cleanups.history(resource=f"imports/{job}")).rows

    (row,) = await eventually(rows)
    return row
