"""A cluster whose disks are all gone, restored from PostgreSQL: it has what was archived, and deletes nothing (I9)."""

import asyncio
import json
import random
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import asyncpg
import pytest
from typer.testing import CliRunner

import garbagetruck
from garbagetruck.cli.app import app
from garbagetruck.client import CleanupSettings, Lease, ResourceState, Truck
from garbagetruck.cluster.backup.recovery.errors import (
    NothingToRestore,
    RestoreRefused,
    SourceAway,
    SourceDamaged,
)
from garbagetruck.cluster.backup.recovery.restore import (
    Restored,
    RestoreRequest,
    is_storage_location,
    restore_from_storage,
)
from garbagetruck.cluster.backup.recovery.sources import Point, StoredSource
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.machine.records import TOKEN_COUNTER_BITS
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from tests.cluster_fixtures.restored import leases_in, machine_in
from tests.contract.storage.rigs import PostgresRig
from tests.integration.storage.storing import Kept, beside, kept, until_archived
from tests.support.waiting import eventually

LEASES = 20
MOVED_TTL_S = 6.0
TO_THE_END = Point()


@pytest.fixture
async def cluster(tmp_path: Path, server: EmbeddedPostgres) -> Kept:
    """Of a node that has ended: 20 leases of a minute, of which a snapshot was copied after ten, and an orphan."""
    found = kept(tmp_path / "cluster", server)
    async with found.running(bootstrap=True) as node, garbagetruck.connect(found.place.api, timeout=30) as truck:
        assert node.storage is not None
        await truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        await truck.cleanups.pause(all_namespaces=True, reason="before the disaster")
        (found.place.files / "orphan").write_text("nobody's")
        cleanup = garbagetruck.Cleanup("file", path="orphan")
        await truck.release((await truck.acquire("orphan", holder="tests", ttl=60.0, cleanup=cleanup)).id)
        await until_archived(node)  # the first round ends with a trim, which must not find the snapshot
        for number in range(LEASES):
            await truck.acquire(f"kept/{number}", holder="tests", ttl=60.0)
            if number == LEASES // 2:
                await until_archived(node)
                await node.storage.create_snapshot()
        await until_archived(node)
    # The server may still be committing the node's last write.
    writers = "SELECT FROM pg_stat_activity WHERE application_name = 'garbagetruck' AND state <> 'idle'"
    await eventually(lambda: PostgresRig(server).execute(f"SELECT WHERE NOT EXISTS ({writers})"))
    return found


def restore(
    cluster: Kept, data_dir: Path, point: Point = TO_THE_END, *, dead: bool = True, incarnation: int | None = None
) -> Restored[StoredSource]:
    settings = load_settings(cluster.config, {}).settings
    wanted = RestoreRequest(cluster.server.dsn, point, dead, incarnation)
    return restore_from_storage(settings, wanted, random=random.SystemRandom(), data_dir=data_dir)


def lose_everything(cluster: Kept, data_dir: Path) -> None:
    """All disks; the node is configured to begin anew."""
    former = cluster.place.folder / "n1"
    shutil.rmtree(former, ignore_errors=True)
    cluster.config.write_text(cluster.config.read_text().replace(str(former), str(data_dir)))


async def in_thread[ResultT](call: Callable[[], ResultT]) -> ResultT:
    """A restore has a loop of its own."""
    return await asyncio.to_thread(call)


async def test_i2_i5_i9_restore_recovers_all_archived_state(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("garbagetruck.cluster.backup.recovery.restore.WATCH_MS_MIN", 0)
    lose_everything(cluster, tmp_path / "new")
    restored = await in_thread(lambda: restore(cluster, tmp_path / "new", dead=False))
    begun = machine_in(tmp_path / "new").summary()
    assert (restored.incarnation, begun.leases, begun.resources) == (2, LEASES, LEASES + 1)
    source = restored.source
    assert source.snapshot is not None
    assert restored.holds.leases < LEASES, "of the snapshot, behind which there is more"
    assert source.later_entries > 0
    assert source.last_index == source.archive_last_index
    async with cluster.running() as node, garbagetruck.connect(cluster.place.api, timeout=30) as truck:
        machine = node.core.machine
        assert (machine.incarnation, machine.cleanups_paused) == (2, True)
        after = await truck.acquire("new", holder="tests", ttl=60.0)
        assert after.fencing_token > 2 << TOKEN_COUNTER_BITS
        await truck.cleanups.resume(all_namespaces=True)
        (waiting,) = [each async for each in truck.cleanups.list()]
        assert waiting.blocked_by == "restored"
        await until_archived(node)
        async with cluster.open() as storage:
            reserved = [each.incarnation for each in await storage.incarnations.list_reservations()]
            assert [each.number for each in reserved] == [1, 2]
            assert reserved[1].id == machine.incarnation_id
            (span,) = await storage.archive.spans(2)
            assert span.first_index > source.last_index
    assert (cluster.place.files / "orphan").exists()
    third = await in_thread(lambda: restore(cluster, tmp_path / "third"))
    assert (third.incarnation, leases_in(tmp_path / "third"), third.source.incarnation) == (3, LEASES + 1, 2)


async def test_restores_to_earlier_index_or_time(cluster: Kept, tmp_path: Path) -> None:
    whole = (await in_thread(lambda: restore(cluster, tmp_path / "all"))).source
    async with cluster.open() as storage:
        entries = [each async for each in storage.archive.read(1, 1)]
    index = min(each.index for each in entries if b"kept/15" in each.payload)
    earlier = await in_thread(lambda: restore(cluster, tmp_path / "earlier", Point(index=index)))
    assert earlier.source.last_index == index
    assert leases_in(tmp_path / "earlier") == 16
    assert earlier.incarnation == 3
    assert whole.snapshot is not None
    before = Point(wall_ms=whole.snapshot.header.taken_at_ms - 1)
    first = (await in_thread(lambda: restore(cluster, tmp_path / "first", before))).source
    assert (first.snapshot, first.incarnation) == (None, 1)
    assert first.last_index == max(each.index for each in entries if each.archived_at_ms <= before.wall_ms)
    with pytest.raises(NothingToRestore):
        await in_thread(lambda: restore(cluster, tmp_path / "never", Point(index=0)))
    async with cluster.open() as storage:
        reserved = [each.incarnation.number for each in await storage.incarnations.list_reservations()]
    assert reserved == [1, 2, 3, 4], "who names a moment before there was a cluster shuts nobody out"


async def test_i1_i9_earlier_restore_awaits_dropped_leases(tmp_path: Path, server: EmbeddedPostgres) -> None:
    """Their holders have no reason to renew before an hour is nearly over, and hold what looks like an orphan."""
    cluster = kept(tmp_path / "cluster", server)
    async with cluster.running(bootstrap=True) as node, garbagetruck.connect(cluster.place.api, timeout=30) as truck:
        await truck.acquire("shared", holder="first", ttl=60.0)
        index = node.core.applier.applied_index
        await truck.acquire("shared", holder="second", ttl=3_600.0)
        await until_archived(node)
    await in_thread(lambda: restore(cluster, tmp_path / "new", Point(index=index)))
    begun = machine_in(tmp_path / "new")
    assert (begun.summary().leases, begun.wait_left_ms("default")) == (1, 3_600_000)


@pytest.mark.long
async def test_i9_i10_live_cluster_restore_needs_dead_flag(cluster: Kept, tmp_path: Path) -> None:
    async with cluster.running() as node, garbagetruck.connect(cluster.place.api, timeout=30) as truck:
        await truck.cleanups.resume(all_namespaces=True, reason="a test")
        await until_archived(node)
        with pytest.raises(RestoreRefused, match=r"it is alive.*--old-cluster-is-dead"):
            await in_thread(lambda: restore(cluster, tmp_path / "new", dead=False))
        assert not node.core.machine.cleanups_paused
        await in_thread(lambda: restore(cluster, tmp_path / "new", dead=True))
        await eventually(lambda: node.core.machine.cleanups_paused)
        await truck.acquire("goes on", holder="tests", ttl=60.0)


@pytest.mark.long
async def test_i1_i9_i10_superseded_cluster_deletes_no_files(tmp_path: Path, server: EmbeddedPostgres) -> None:
    """The old cluster can still reach the same files. It deletes none, even when its operator resumes cleanups."""
    old = kept(tmp_path / "old", server)
    async with old.running(bootstrap=True) as first, garbagetruck.connect(old.place.api, timeout=30) as truck:
        machine = first.core.machine
        await truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        leases = {name: await _lease_a_file(old, truck, name) for name in ("moves-1", "moves-2", "left", "control")}
        await truck.release(leases.pop("control").id)
        await eventually(lambda: not (old.place.files / "control").exists())
        await until_archived(first)
        await in_thread(lambda: restore(old, tmp_path / "restored"))
        new = beside(old, tmp_path / "new", tmp_path / "restored")
        moved = [leases["moves-1"].id, leases["moves-2"].id]
        async with (
            new.running(),
            garbagetruck.connect(new.place.api, timeout=30) as elsewhere,
            asyncio.TaskGroup() as holders,
        ):
            holding = holders.create_task(_hold(elsewhere, moved))
            await eventually(lambda: machine.cleanups_paused)
            while [each async for each in truck.list_leases()]:  # noqa: ASYNC110  # time ends them, and tells nobody
                await asyncio.sleep(0.1)
            await truck.cleanups.resume(all_namespaces=True)
            await eventually(lambda: machine.cleanups_paused)
            due = [each.resource async for each in truck.cleanups.list(states=[ResourceState.DUE])]
            assert sorted(due) == sorted(leases), "it would have deleted them"
            assert all((old.place.files / name).exists() for name in leases)
            assert all([(await elsewhere.get_lease(each)).remaining > 0 for each in moved])
            holding.cancel()


@pytest.mark.long
async def test_i1_i3_rolled_back_disks_do_not_alter_archive(tmp_path: Path, server: EmbeddedPostgres) -> None:
    """All machines are brought back from a backup, which nobody here is told of."""
    cluster = kept(tmp_path / "cluster", server)
    disk, backup = cluster.place.folder / "n1", tmp_path / "backup"
    async with cluster.running(bootstrap=True) as node, garbagetruck.connect(cluster.place.api, timeout=30) as truck:
        await truck.acquire("early", holder="tests", ttl=60.0)
        await until_archived(node)
    shutil.copytree(disk, backup)
    async with cluster.running() as node, garbagetruck.connect(cluster.place.api, timeout=30) as truck:
        for number in range(LEASES):
            await truck.acquire(f"late/{number}", holder="tests", ttl=60.0)
        await until_archived(node)
        assert not node.core.machine.cleanups_paused, "a restart alone puts nothing back"
    shutil.rmtree(disk)
    shutil.copytree(backup, disk)
    async with cluster.running() as node, garbagetruck.connect(cluster.place.api, timeout=30) as truck:
        await eventually(lambda: node.core.machine.cleanups_paused)
        assert node.storage is not None
        assert node.storage.holds_cleanups
        await truck.acquire("later", holder="tests", ttl=60.0)
        await node.storage.drain(5.0)  # as when it is stopped, before it has come as far as the archive
        for number in range(2 * LEASES):
            await truck.acquire(f"later/{number}", holder="tests", ttl=60.0)
    await in_thread(lambda: restore(cluster, tmp_path / "new"))
    assert leases_in(tmp_path / "new") == 1 + LEASES


async def _hold(truck: Truck, lease_ids: list[str]) -> None:
    """Until cancelled."""
    while True:
        await truck.renew(lease_ids)
        await asyncio.sleep(MOVED_TTL_S / 10)


async def _lease_a_file(cluster: Kept, truck: Truck, name: str) -> Lease:
    (cluster.place.files / name).write_text("in use")
    return await truck.acquire(name, holder="mover", ttl=MOVED_TTL_S, cleanup=garbagetruck.Cleanup("file", path=name))


async def test_one_of_two_concurrent_restores_wins(cluster: Kept, tmp_path: Path) -> None:
    with ThreadPoolExecutor(2) as pool:
        both = [
            pool.submit(partial(restore, cluster, tmp_path / f"new-{number}", incarnation=2)) for number in range(2)
        ]
        failures = [each.exception() for each in both]
    assert sorted(type(each).__name__ for each in failures) == ["NoneType", "RestoreRefused"]
    lost = next(number for number, each in enumerate(failures) if isinstance(each, RestoreRefused))
    assert not (tmp_path / f"new-{lost}").exists()


@pytest.mark.long
async def test_skips_damaged_snapshot_reports_damaged_entry(cluster: Kept, tmp_path: Path) -> None:
    async with cluster.open() as storage:
        newest, *_ = await storage.snapshots.list_complete()
    connection = await asyncpg.connect(cluster.server.dsn, password=cluster.server.password_file.read_text())
    try:
        await connection.execute(
            f"UPDATE {cluster.schema}.snapshot_chunks SET chunk = set_byte(chunk, 40, get_byte(chunk, 40) # 1)"
            " WHERE snapshot_id = $1",
            newest.header.snapshot_id,
        )
        restored = await in_thread(lambda: restore(cluster, tmp_path / "new"))
        assert restored.source.snapshots_damaged == (newest.header.snapshot_id,)
        assert leases_in(tmp_path / "new") == LEASES
        bad = restored.source.last_index - 1
        await connection.execute(
            f"UPDATE {cluster.schema}.archive_entries SET term = term + 1 WHERE index = $1 AND incarnation = 1", bad
        )
    finally:
        await connection.close()
    with pytest.raises(SourceDamaged, match=f"--at {bad - 1}"):
        await in_thread(lambda: restore(cluster, tmp_path / "other"))
    await in_thread(lambda: restore(cluster, tmp_path / "up to there", Point(index=bad - 1)))
    assert leases_in(tmp_path / "up to there")


async def test_each_refusal_is_explained_without_a_password(server, tmp_path, closed_port):
    cluster = kept(tmp_path / "cluster", server)
    settings = load_settings(cluster.config, {}).settings
    for source, error, told in (
        (f"postgresql://truck:opensesame@127.0.0.1:{closed_port}/x", SourceAway, "password|connect|reach"),
        ("postgresql://truck:opensesame@[::1/x", SourceAway, "not a valid PostgreSQL address"),
        (str(tmp_path / "empty"), NothingToRestore, "no backup of cluster tests"),
    ):
        wanted = RestoreRequest(source, Point())
        with pytest.raises(error, match=told) as caught:
            await in_thread(
                partial(restore_from_storage, settings, wanted, random=random.SystemRandom(), data_dir=tmp_path / "new")
            )
        assert "opensesame" not in str(caught.value)
    assert is_storage_location(cluster.server.dsn)
    assert not is_storage_location(str(cluster.place.folder / "n1"))


async def test_the_command_restores_and_reports_truthfully(cluster: Kept, tmp_path: Path) -> None:
    arguments = ["snapshot", "restore", "--from", cluster.server.dsn, "--config", str(cluster.config)]
    arguments += ["--data-dir", str(tmp_path / "new"), "--old-cluster-is-dead", "--yes", "-o", "json"]
    result = await in_thread(lambda: CliRunner().invoke(app, arguments))
    assert result.exit_code == 0, result.output
    told = json.loads(result.stdout)
    assert (told["incarnation"], told["leases"]) == (2, None), "there are more than the snapshot has"
    assert 0 < told["source"]["snapshot_leases"] < LEASES
    assert told["later_entries"] > 0
    assert told["source"]["last_index"] == told["source"]["archive_last_index"]
    assert "not archived yet" in told["may_be_missing"]
