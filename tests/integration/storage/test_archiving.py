"""A node that archives to a real PostgreSQL, which is killed, stopped and slow under it (I10)."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest
from typer.testing import CliRunner

import garbagetruck
from garbagetruck.cli.app import app
from garbagetruck.client import CleanupSettings, Truck
from garbagetruck.cluster.node.running import ServerNode
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from garbagetruck.storage.protocol import verify_snapshot
from garbagetruck.storage.records import Incarnation
from tests.contract.storage.processes import stopped
from tests.integration.storage.storing import Kept, acquire_some, kept, names, until_archived
from tests.support.waiting import eventually

SLOW_S = 0.25
MANY = 200
"""Acquire in sequence. If each waited for the storage, they would take over three times `SOON_S_MAX`."""
SOON_S_MAX = 30.0


@pytest.fixture
def cluster(tmp_path: Path, server: EmbeddedPostgres) -> Kept:
    return kept(tmp_path / "cluster", server)


@asynccontextmanager
async def calling(cluster: Kept) -> AsyncIterator[Truck]:
    async with garbagetruck.connect(cluster.place.api, timeout=30) as truck:
        yield truck


async def test_archive_replays_to_same_state(cluster: Kept) -> None:
    async with cluster.running(bootstrap=True) as node, calling(cluster) as truck:
        await acquire_some(truck, "a")
        machine, index = node.core.machine, node.core.applier.applied_index
        await until_archived(node, index)
        assert machine.incarnation_id
        assert (await cluster.replayed()).incarnation_id == machine.incarnation_id
    first = await cluster.replayed()
    assert len(names(first)) == 20
    async with cluster.running() as node, calling(cluster) as truck:
        await acquire_some(truck, "b")
        await until_archived(node)
    assert len(names(await cluster.replayed())) == 40, "a restarted node continues the archive"


@pytest.mark.parametrize("trouble", ["killed", pytest.param("stopped", marks=pytest.mark.long)])
async def test_i10_database_outage_delays_no_call(cluster: Kept, trouble: str) -> None:
    server = cluster.server
    if trouble == "stopped":
        cluster.configure(connect_timeout="1s", lock_timeout="1s", statement_timeout="1s", answer_timeout="2s")
    async with cluster.running(bootstrap=True) as node, calling(cluster) as truck:
        storage, term = node.storage, node.core.log.status.term
        assert storage is not None
        await acquire_some(truck, "before")
        await until_archived(node)
        with ExitStack() as outage:
            if trouble == "killed":
                server.stop()
                outage.callback(server.start)
            else:
                outage.enter_context(stopped(server))
            await acquire_some(truck, "during")
            await eventually(lambda: storage.lag_s > 0.1 and storage.failure != "")
            assert server.password_file.read_text().strip() not in storage.failure
        await until_archived(node)
        await eventually(lambda: storage.failure == "" and storage.lag_s < 10)
        assert (node.core.leadership.leading, node.core.log.status.term) == (True, term), "nobody else led meanwhile"
    assert len(names(await cluster.replayed())) == 40


async def test_i10_unusable_dsn_shows_in_status(cluster, monkeypatch):
    monkeypatch.setattr("garbagetruck.cluster.backup.archiving.service.LAG_WARNING_S", 0.1)
    cluster.configure(dsn=f"{cluster.server.dsn}&conect_timeout=5")  # only the server can refuse this
    async with cluster.running(bootstrap=True) as node, calling(cluster) as truck:
        await acquire_some(truck, "a", 1)
        await eventually(lambda: "conect_timeout" in node.storage.format_lag_warning())
        line = ["status", "-o", "json", "--timeout", "30s", "--endpoints", cluster.place.api]
        assert "conect_timeout" in (await asyncio.to_thread(CliRunner().invoke, app, line)).output


async def test_on_demand_snapshot_is_listed_and_verified(cluster: Kept) -> None:
    async with cluster.running(bootstrap=True) as node, calling(cluster) as truck:
        assert node.storage is not None
        await acquire_some(truck, "a")
        await until_archived(node)
        stored = await node.storage.create_snapshot()
        assert stored.header.index >= 20
        assert stored.header.incarnation == Incarnation(1, node.core.machine.incarnation_id)
        assert stored.header.snapshot_id in [each.header.snapshot_id for each in await node.storage.list_snapshots()]
    async with cluster.open() as storage:
        assert await verify_snapshot(storage, stored.header.snapshot_id) == stored.size_bytes


@pytest.mark.long
async def test_a_gap_is_closed_by_a_snapshot(cluster: Kept) -> None:
    """The server is away for so long that the log lets go of what it did not get."""
    cluster.configure(archive_backlog_bytes_max=1_048_576)
    async with (
        cluster.running(bootstrap=True, snapshot_entries=100, segment_bytes=65_536) as node,
        calling(cluster) as truck,
    ):
        await acquire_some(truck, "before")
        await until_archived(node)
        archived = node.storage.archived_index if node.storage else 0
        cluster.server.stop()
        try:
            await _grow_beyond(node, truck, archived)
        finally:
            cluster.server.start()
        await until_archived(node)
    async with cluster.open() as storage:
        first, last = await storage.archive.spans(1)
        assert first.next_index < last.first_index
        assert any(each.header.index >= last.first_index - 1 for each in await storage.snapshots.list_complete())


async def _grow_beyond(node: ServerNode, truck: Truck, archived: int) -> None:
    """Until the log does not hold what follows `archived`."""
    async with asyncio.timeout(60):
        while (await node.core.cursor.read(archived + 1)).available_from == archived + 1:
            many = [truck.acquire(f"during/{n}", holder="tests", ttl=1.0, labels={"l": "x" * 200}) for n in range(50)]
            for found in await asyncio.gather(*many, return_exceptions=True):
                assert not isinstance(found, AssertionError)
            await asyncio.sleep(0.05)


async def test_i9_i10_superseded_cluster_cannot_resume(
    cluster: Kept,
) -> None:
    """Its operator may not know yet. What is due there may be in use by those who went to the other one."""
    async with cluster.running(bootstrap=True) as node, calling(cluster) as truck:
        await truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        await release_a_file(cluster, truck, "before")
        await eventually(lambda: not (cluster.place.files / "before").exists())
        await until_archived(node)
        async with cluster.open() as storage:
            await storage.incarnations.reserve(Incarnation(2, "other"), by="a test")
        machine = node.core.machine
        await eventually(lambda: machine.cleanups_paused)
        assert "restored elsewhere" in machine.cleanups_pause_reason
        await release_a_file(cluster, truck, "after")
        for _ in range(2):
            await truck.cleanups.resume(all_namespaces=True)
            await eventually(lambda: machine.cleanups_paused)
        assert (cluster.place.files / "after").exists()


async def release_a_file(cluster: Kept, truck: Truck, name: str) -> None:
    """Nobody leases it any more; it is due at once."""
    (cluster.place.files / name).write_text("maybe in use")
    cleanup = garbagetruck.Cleanup("file", path=name)
    await truck.release((await truck.acquire(name, holder="tests", ttl=60.0, cleanup=cleanup)).id)


@pytest.mark.long
async def test_i10_slow_database_delays_no_call(cluster: Kept) -> None:
    async with cluster.open() as direct:
        await direct.cluster_ids()  # makes the tables, which would take a dozen slow round trips
    async with slowed(cluster.server.port, SLOW_S) as port:
        cluster.configure(
            dsn=cluster.server.dsn.replace(f":{cluster.server.port}/", f":{port}/"),
        )
        async with cluster.running(bootstrap=True) as node, calling(cluster) as truck:
            storage, term = node.storage, node.core.log.status.term
            assert storage is not None
            async with asyncio.timeout(SOON_S_MAX):
                await acquire_some(truck, "a", MANY)
            await eventually(lambda: storage.lag_s > SLOW_S)
            await until_archived(node)
            assert (node.core.leadership.leading, node.core.log.status.term) == (True, term)
    assert len(names(await cluster.replayed())) == MANY


@asynccontextmanager
async def slowed(to_port: int, delay_s: float) -> AsyncIterator[int]:
    """A port that leads to `to_port`, whose every answer comes late."""

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, wait_s: float) -> None:
        while data := await reader.read(1 << 16):
            await asyncio.sleep(wait_s)
            writer.write(data)
            await writer.drain()
        writer.close()

    joined: set[asyncio.Task[None]] = set()

    async def join(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            there, back = await asyncio.open_connection("127.0.0.1", to_port)
            try:
                await asyncio.gather(pump(reader, back, 0), pump(there, writer, delay_s), return_exceptions=True)
            finally:
                back.transport.abort()
        finally:
            writer.transport.abort()

    def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(join(reader, writer))
        joined.add(task)
        task.add_done_callback(joined.discard)

    async with await asyncio.start_server(connected, "127.0.0.1", 0) as proxy:
        try:
            yield proxy.sockets[0].getsockname()[1]
        finally:
            for task in joined:
                task.cancel()
            await asyncio.gather(*joined, return_exceptions=True)
            await asyncio.sleep(0)  # so that aborted transports close
