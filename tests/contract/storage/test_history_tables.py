"""The history in PostgreSQL: its own migrations, and its faults."""

import asyncio
import secrets

import pytest

from garbagetruck.storage.embedded.server import USER
from garbagetruck.storage.errors import SchemaTooNew, StorageFailed, StorageMisconfigured, StorageTimedOut
from garbagetruck.storage.history import Position
from garbagetruck.storage.postgres import history as postgres_history
from garbagetruck.storage.postgres.connections import Session
from garbagetruck.storage.postgres.storage import check_history_writable, check_storage_writable
from tests.contract.storage.processes import kill
from tests.contract.storage.rigs import PostgresRig
from tests.contract.storage.samples import FIRST, NOON_MS, archive, ended, found, header, record, store
from tests.support.waiting import eventually


@pytest.fixture
async def older(server):
    """A storage as earlier releases leave it: without the history's tables."""
    rig = PostgresRig(server, schema=f"older_{secrets.token_hex(4)}")
    async with rig.open() as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
    assert await rig.execute("SELECT FROM pg_tables WHERE schemaname = $1 AND tablename = 'history'", rig.schema) == []
    return rig


async def test_concurrent_nodes_migrate_once(older):
    async with older.open() as one, older.open() as two, older.open() as three:
        assert await asyncio.gather(*(each.history.extent() for each in (one, two, three))) == [None] * 3
    assert [row["version"] for row in await older.execute("SELECT version FROM schema_migrations")] == [1]


@pytest.mark.parametrize(("may_migrate", "why"), [(False, "storage.migrate is off"), (True, "may not create")])
async def test_missing_tables_block_only_history(older, may_migrate, why):
    role = older.schema
    grant = f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {role} TO {role}"
    for statement in (f"CREATE ROLE {role} LOGIN PASSWORD 'w0rd'", f"GRANT USAGE ON SCHEMA {role} TO {role}", grant):
        await older.execute(statement)
    as_node = {"dsn": older.server.dsn.replace(f"//{USER}@", f"//{role}:w0rd@"), "migrate": may_migrate}
    async with older.open(**as_node) as storage:
        for call in (storage.history.extent, lambda: check_history_writable(older.settings(**as_node))):
            with pytest.raises(StorageMisconfigured, match=f"{why}.*snapshot migrate"):
                await call()
        await archive(storage, 4)
        await store(storage, header(4))
        await older.migrate()
        await check_storage_writable(older.settings(**as_node))
        with pytest.raises(StorageMisconfigured, match=r"lacks .* on the history's tables"):
            await check_history_writable(older.settings(**as_node))
        await older.execute(grant)
        await check_history_writable(older.settings(**as_node))
        await record(storage, ended("a"))
        assert await found(storage) == [ended("a")], "no restart is needed"


async def test_newer_history_schema_blocks_only_history(older):
    await older.migrate()
    await older.execute("INSERT INTO history_migrations (version, name) VALUES (99, 'of the future')")
    async with older.open() as storage:
        with pytest.raises(SchemaTooNew):
            await record(storage, ended("a"))
        assert (await archive(storage, 4)).last_index == 4


async def test_later_ignorable_migration_blocks_nothing(older):
    await older.migrate()
    await older.execute("INSERT INTO history_migrations (version, name) VALUES (-99, 'of the future')")
    async with older.open() as storage:
        await record(storage, ended("a"))
        assert await found(storage) == [ended("a")]


@pytest.fixture
async def without_causes(older):
    """The tables of version 0.3, with one row."""
    async with older.open() as storage:
        await record(storage, ended("a"))
    await older.execute("ALTER TABLE history DROP cause, DROP reason, DROP removed_bytes")
    await older.execute("DELETE FROM history_migrations WHERE version <> 1")
    return older


async def test_migration_rewrites_no_row(without_causes):
    rig, file = without_causes, "SELECT pg_relation_filenode('history')"
    before = await rig.execute(file)
    async with rig.open() as storage:
        assert await found(storage) == [ended("a")]
    assert await rig.execute(file) == before


async def test_only_the_owner_migrates(without_causes):
    rig, role = without_causes, without_causes.schema
    await rig.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'w0rd'")
    for what in ("SCHEMA", "ALL TABLES IN SCHEMA"):
        await rig.execute(f"GRANT ALL ON {what} {role} TO {role}")
    with pytest.raises(StorageMisconfigured, match=r"outdated, and the role may not alter them.*snapshot migrate"):
        await check_history_writable(rig.settings(dsn=rig.server.dsn.replace(f"//{USER}@", f"//{role}:w0rd@")))


@pytest.mark.long
async def test_migration_gives_way_to_a_long_reader(without_causes):
    patient = {"lock_timeout_ms": 200_000, "statement_timeout_ms": 200_000, "answer_timeout_ms": 300_000}
    async with without_causes.open(**patient) as storage, without_causes.open() as reader:
        async with reader.connections.transaction("reading") as session:
            await session.run_script("SELECT FROM history")
            with pytest.raises(StorageTimedOut):
                await asyncio.wait_for(storage.history.extent(), 15)
        assert await found(storage) == [ended("a")]


@pytest.mark.long
async def test_a_database_in_latin1_stops_only_the_history(postgres_rig):
    name = f"latin_{secrets.token_hex(4)}"
    await postgres_rig.execute(f"CREATE DATABASE {name} ENCODING 'LATIN1' TEMPLATE template0")
    dsn = postgres_rig.server.dsn.replace("/postgres?", f"/{name}?")
    async with postgres_rig.open(dsn=dsn, password_file=postgres_rig.server.password_file) as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        with pytest.raises(StorageMisconfigured, match="LATIN1"):
            await record(storage, ended("名"))


async def test_a_locked_history_does_not_hold_up_the_archive(older):
    async with older.open(connections_max=4) as storage, older.open() as blocker:
        await record(storage, ended("a"))
        async with blocker.connections.transaction("locking") as session:
            await session.run_script("LOCK history")
            writes = [storage.history.expire(FIRST, 0) for _ in range(5)]
            waiting = asyncio.gather(*(found(storage, name="a") for _ in range(5)), *writes)

            async def both_wait():
                return len(await older.execute("SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock'")) == 2

            await eventually(both_wait)
            await archive(storage, 4)
            await store(storage, header(4))
            assert not waiting.done()
        assert (await waiting)[:5] == [[ended("a")]] * 5


async def test_append_during_paging_duplicates_no_row(older, monkeypatch):
    monkeypatch.setattr(postgres_history, "SLICE_ROWS_MAX", 3)
    rows, arriving, read_row = [ended("a", number) for number in range(5)], [ended("b", 9)], Session.fetch_row

    async def after_an_append(session, name, *arguments):
        if name == "history_slice_end" and arriving:
            await record(storage, arriving.pop())
        return await read_row(session, name, *arguments)

    async with older.open() as storage:
        await record(storage, *rows)
        monkeypatch.setattr(Session, "fetch_row", after_an_append)
        assert (await found(storage), arriving) == (rows[::-1], [])


@pytest.mark.long
async def test_kill_in_append_keeps_only_acked_rows(older):
    class KillingRows(list):
        def __iter__(self):
            for number, row in enumerate(super().__iter__()):
                if number == len(self) - 1:
                    kill(older.server)
                yield row

    rows = [ended(str(number), 1) for number in range(5_000)]
    async with older.open() as storage:
        extent = await record(storage, ended("a"))
        with pytest.raises(StorageFailed):
            await storage.history.append(FIRST, extent.position, Position(1, 9, NOON_MS), KillingRows(rows))
        older.server.start()
        assert (await storage.history.extent(), await found(storage)) == (extent, [ended("a")])
