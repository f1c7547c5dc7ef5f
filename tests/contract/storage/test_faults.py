"""Faults of PostgreSQL and of its writers, one at a time."""

import asyncio
import math
import os
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import asyncpg
import pytest

from garbagetruck.storage.embedded.server import EmbeddedPostgres
from garbagetruck.storage.errors import Fenced, SnapshotDamaged, StorageTimedOut, StorageUnreachable
from garbagetruck.storage.postgres.connections import load_queries
from garbagetruck.storage.postgres.pool import KEEPALIVE_SETTINGS, Pool
from garbagetruck.storage.protocol import Storage
from garbagetruck.storage.records import CHUNK_BYTES_MAX, Span
from tests.contract.storage.processes import kill, stopped
from tests.contract.storage.rigs import SHORT, PostgresRig
from tests.contract.storage.samples import (
    FIRST,
    LEADER,
    SECOND,
    SUCCESSOR,
    archive,
    archived,
    content,
    entries,
    header,
    store,
)
from tests.support.waiting import eventually


@pytest.fixture
def rig(server: EmbeddedPostgres) -> PostgresRig:
    return PostgresRig(server)


@pytest.fixture
async def storage(rig: PostgresRig) -> AsyncIterator[Storage]:
    async with rig.open() as opened:
        await opened.incarnations.reserve(FIRST, by="n1")
        yield opened


@asynccontextmanager
async def held_copies(rig: PostgresRig, table: str):
    """A copy for this rig's cluster stops at its first row, until the yielded function is called or the block ends."""
    name = f"held_{rig.cluster_id().partition('-')[0]}"
    await rig.execute(f"CREATE TABLE {name} AS SELECT")
    await rig.execute(
        f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql AS"
        f" 'BEGIN WHILE EXISTS (SELECT FROM {name}) LOOP PERFORM pg_sleep(0.02); END LOOP; RETURN NEW; END'"
    )
    condition = f"NEW.cluster_id = '{rig.cluster_id()}'"
    await rig.execute(
        f"CREATE TRIGGER {name} BEFORE INSERT ON {table} FOR EACH ROW WHEN ({condition}) EXECUTE FUNCTION {name}()"
    )

    async def let_go():
        await rig.execute(f"DELETE FROM {name}")

    try:
        yield let_go
    finally:
        await let_go()
        await rig.execute(f"DROP FUNCTION {name} CASCADE")


async def is_copying(rig: PostgresRig) -> bool:
    return bool(await rig.execute("SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query LIKE 'COPY %'"))


async def patiently(call):
    """Repeat an idempotent call of a storage with short timeouts, which a busy machine exceeds without any fault."""
    async with asyncio.timeout(60):
        while True:
            with suppress(StorageTimedOut, StorageUnreachable):
                return await call()


@pytest.mark.long
@pytest.mark.parametrize("table", ["archive_entries", pytest.param("snapshot_chunks", marks=pytest.mark.long)])
async def test_recovers_from_server_kill_during_copy(rig: PostgresRig, server: EmbeddedPostgres, table: str) -> None:
    of = header(3)
    async with rig.open() as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        await archive(storage, 4)
        sink = await storage.snapshots.begin(of)
        await sink.write(b"x" * CHUNK_BYTES_MAX)
        async with held_copies(rig, table):
            copying: asyncio.Task[object]
            if table == "archive_entries":
                copying = asyncio.create_task(storage.archive.append(LEADER, entries(5, 9)))
            else:
                copying = asyncio.create_task(sink.write(b"y" * CHUNK_BYTES_MAX))
            await eventually(lambda: is_copying(rig))
            await asyncio.to_thread(kill, server)
            with pytest.raises(StorageUnreachable):
                await copying
            with pytest.raises(StorageUnreachable):
                await storage.archive.resume(LEADER)
            await sink.abandon()
            await asyncio.to_thread(server.start)
        assert await storage.archive.resume(LEADER) == Span(1, 4, 3)
        assert await storage.snapshots.list_complete() == []
        await storage.archive.append(LEADER, entries(5, 9))
        assert await archived(storage, 1) == entries(1, 9)
        await store(storage, header(4))
        left = await rig.execute("SELECT FROM snapshots WHERE cluster_id = $1", rig.cluster_id())
        assert len(left) == 1, "what was half written is gone since the same node began again"


@pytest.mark.long
async def test_recovers_from_long_server_freeze(storage: Storage, server: EmbeddedPostgres, rig: PostgresRig) -> None:
    await archive(storage, 4)
    async with rig.open(**SHORT) as hasty:
        await patiently(lambda: hasty.archive.resume(LEADER))
        with stopped(server):
            for _ in range(2):
                with pytest.raises(StorageTimedOut):
                    await asyncio.wait_for(hasty.archive.append(LEADER, entries(5, 6)), 15)
            with pytest.raises(StorageTimedOut):
                await hasty.snapshots.list_complete()
        span = await patiently(lambda: hasty.archive.resume(LEADER))
    assert span in (Span(1, 4, 3), Span(1, 6, 3)), "whether it happened was not known; now it is"
    await storage.archive.append(LEADER, entries(span.next_index, span.next_index + 3))
    assert await archived(storage, 1) == entries(1, span.next_index + 3)


@pytest.mark.long
async def test_close_is_bounded_when_server_is_frozen(rig: PostgresRig, server: EmbeddedPostgres) -> None:
    async with rig.open() as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        with stopped(server):
            async with asyncio.timeout(15.0):
                await storage.__aexit__(None, None, None)


async def test_new_leader_waits_for_running_append(rig: PostgresRig) -> None:
    """Its successor waits for what is under way, and finds it; what comes after that is refused."""
    async with rig.open() as first, rig.open() as second:
        await first.incarnations.reserve(FIRST, by="n1")
        await archive(first, 4)
        async with held_copies(rig, "archive_entries") as let_go:
            appending = asyncio.create_task(first.archive.append(LEADER, entries(5, 5)))
            await eventually(lambda: is_copying(rig))
            resuming = asyncio.create_task(second.archive.resume(SUCCESSOR))
            await eventually(lambda: _waits_for_a_lock(rig))
            await let_go()
            assert await resuming == Span(1, 5, 3)
            assert await appending == Span(1, 5, 3)
        with pytest.raises(Fenced):
            await first.archive.append(LEADER, entries(6, 6))


@pytest.mark.parametrize("table", ["archive_entries", pytest.param("snapshot_chunks", marks=pytest.mark.long)])
async def test_i9_reservation_waits_then_fences_writer(rig: PostgresRig, table: str) -> None:
    async with rig.open() as old, rig.open() as restore:
        await old.incarnations.reserve(FIRST, by="n1")
        await archive(old, 4)
        sink = await old.snapshots.begin(header(4))
        async with held_copies(rig, table) as let_go:
            writing: asyncio.Task[object]
            if table == "archive_entries":
                writing = asyncio.create_task(old.archive.append(LEADER, entries(5, 5)))
            else:
                writing = asyncio.create_task(sink.write(b"x" * CHUNK_BYTES_MAX))
            await eventually(lambda: is_copying(rig))
            reserving = asyncio.create_task(restore.incarnations.reserve(SECOND, by="a restore"))
            await eventually(lambda: _waits_for_a_lock(rig))
            await let_go()
            await reserving
            found = await restore.archive.spans(1)
            await writing
        assert await restore.archive.spans(1) == found, "written after the restore had looked"
        with pytest.raises(Fenced):
            await old.archive.append(LEADER, entries(6, 6))
        with pytest.raises(Fenced):
            await sink.finish()
        await sink.abandon()


async def test_i9_fencing_holds_under_repeatable_read(
    rig: PostgresRig,
) -> None:
    """With `repeatable read`, the query after the lock would see the state from before it."""
    default = f"{rig.server.dsn}&default_transaction_isolation=repeatable%20read"
    password = rig.server.password_file.read_text(encoding="utf-8")
    async with rig.open(dsn=default, password_file=rig.server.password_file) as old:
        await old.incarnations.reserve(FIRST, by="n1")
        await archive(old, 4)
        restore = await asyncpg.connect(rig.server.dsn, password=password, server_settings={"search_path": rig.schema})
        try:
            async with restore.transaction():
                await restore.fetch(load_queries()["incarnation_lock_highest"], rig.cluster_id())
                await restore.execute(load_queries()["incarnation_insert"], rig.cluster_id(), 2, "second", "a restore")
                appending = asyncio.create_task(old.archive.append(LEADER, entries(5, 5)))
                await eventually(lambda: _waits_for_a_lock(rig))
        finally:
            await restore.close()
        with pytest.raises(Fenced):
            await appending


async def _waits_for_a_lock(rig: PostgresRig) -> bool:
    return bool(await rig.execute("SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock'"))


async def test_stalled_writer_blocks_for_bounded_time(rig: PostgresRig, storage: Storage) -> None:
    await archive(storage, 4)
    password = rig.server.password_file.read_text(encoding="utf-8")
    settings = {"search_path": rig.schema}
    still = await asyncpg.connect(rig.server.dsn, password=password, server_settings=settings)
    try:
        await still.execute("BEGIN")
        await still.fetch(load_queries()["incarnation_lock_for_archive"], rig.cluster_id(), 1)
        async with rig.open(lock_timeout_ms=100) as hasty:
            with pytest.raises(StorageTimedOut, match="lock timeout"):
                await hasty.archive.resume(SUCCESSOR)
        await still.execute("SET idle_in_transaction_session_timeout = 100")
        await eventually(lambda: _closed(still))
        assert await storage.archive.resume(SUCCESSOR) == Span(1, 4, 3)
    finally:
        still.terminate()


async def test_server_uses_short_tcp_keepalive(rig: PostgresRig, storage: Storage) -> None:
    """No server timeout applies during a COPY, so a lock would stay until the kernel gives up."""
    await archive(storage, 4)
    seen: list[float] = []

    async def all_probed() -> bool:
        seen[:] = probed_after_s(rig.server.port)
        return bool(seen) and math.inf not in seen

    await eventually(all_probed)
    assert max(seen) <= float(KEEPALIVE_SETTINGS["tcp_keepalives_idle"]), "the kernel's own would be two hours"


def probed_after_s(port: int) -> list[float]:
    """The next keepalive probe of each connection to this port; see proc_net_tcp in the kernel's documentation."""
    found = []
    for line in Path("/proc/net/tcp").read_text(encoding="utf-8").splitlines()[1:]:
        _, local, _, state, _, timer, *_ = line.split()
        if int(local.partition(":")[2], 16) == port and state == "01":
            kind, _, ticks = timer.partition(":")
            found.append(int(ticks, 16) / os.sysconf("SC_CLK_TCK") if kind == "02" else math.inf)
    return found


async def _closed(connection: asyncpg.Connection) -> bool:
    return bool(connection.is_closed())


async def test_snapshot_write_does_not_block_archive(rig: PostgresRig, storage: Storage) -> None:
    await archive(storage, 4)
    async with rig.open() as slow, held_copies(rig, "snapshot_chunks") as let_go:
        sink = await slow.snapshots.begin(header(4))
        writing = asyncio.create_task(sink.write(b"x" * CHUNK_BYTES_MAX))
        await eventually(lambda: is_copying(rig))
        await storage.archive.append(LEADER, entries(5, 9))
        assert not writing.done()
        writing.cancel()
        await asyncio.wait([writing])
        await let_go()
        await sink.abandon()
    assert await storage.snapshots.list_complete() == []


async def test_a_broken_connection_is_replaced(rig: PostgresRig, storage: Storage) -> None:
    await archive(storage, 4)
    await rig.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'garbagetruck'")
    span: Span | None = None
    for _ in range(5):
        try:
            span = await storage.archive.resume(LEADER)
            break
        except StorageUnreachable:
            continue
    assert span == Span(1, 4, 3)


async def test_a_cancelled_write_leaves_nothing_half_done(rig: PostgresRig, storage: Storage) -> None:
    await archive(storage, 4)
    async with held_copies(rig, "archive_entries"):
        for number in range(6):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.02 * number):
                    await storage.archive.append(LEADER, entries(5, 24))
    span = await storage.archive.resume(LEADER)
    assert span == Span(1, 4, 3)
    await storage.archive.append(LEADER, entries(5, 24))
    assert await archived(storage, 1) == entries(1, 24)


async def test_i2_snapshot_survives_lost_commit_reply(storage: Storage, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other nodes see it at once, and then prune earlier snapshots and trim the archive."""
    committed = Pool.transaction

    @asynccontextmanager
    async def cut_off_after_the_commit(*arguments, **options):
        async with committed(*arguments, **options) as connection:
            yield connection
        raise ConnectionResetError

    sink = await storage.snapshots.begin(header(4))
    await sink.write(b"x")
    with monkeypatch.context() as patch:
        patch.setattr(Pool, "transaction", cut_off_after_the_commit)
        with pytest.raises(StorageUnreachable):
            await sink.finish()
    await sink.abandon()
    assert [each.header.index for each in await storage.snapshots.list_complete()] == [4]


async def test_swapped_chunks_are_detected(rig: PostgresRig, storage: Storage) -> None:
    stored = await store(storage, header(4))
    snapshot_id = stored.header.snapshot_id
    for before, after in ((1, 99), (2, 1), (99, 2)):
        await rig.execute(
            "UPDATE snapshot_chunks SET number = $3 WHERE cluster_id = $1 AND snapshot_id = $2 AND number = $4",
            rig.cluster_id(),
            snapshot_id,
            after,
            before,
        )
    with pytest.raises(SnapshotDamaged) as caught:
        await content(storage, snapshot_id)
    assert caught.value.chunk == 1


def test_i10_no_statement_reads_server_clock() -> None:
    """Its clock may say what it likes: it is only written down, by migrations, for people to read."""
    clock = re.compile(
        r"\b(now|clock_timestamp|statement_timestamp|timeofday|age|interval|current_(?:date|time\w*)|localtime\w*)\b"
    )
    told = {name: re.sub(r"--.*", "", text) for name, text in load_queries().items()}
    assert {name for name, text in told.items() if clock.search(text.lower())} == set()
