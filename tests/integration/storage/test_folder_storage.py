"""A node archives to a folder, is restored from it, and keeps serving when it is gone (I9, I10)."""

import asyncio
import random
import shutil
from pathlib import Path

import pytest
import tomlkit

import garbagetruck
from garbagetruck.client import Truck
from garbagetruck.cluster.backup.recovery.errors import RestoreRefused
from garbagetruck.cluster.backup.recovery.restore import (
    Restored,
    RestoreRequest,
    is_storage_location,
    restore_from_storage,
)
from garbagetruck.cluster.backup.recovery.sources import Point, StoredSource
from garbagetruck.cluster.config.loading import load_settings
from tests.cluster_fixtures.restored import leases_in
from tests.integration.storage.storing import acquire_some, until_archived
from tests.support.file_roots import point
from tests.support.one_node import Place, prepared, running
from tests.support.waiting import eventually

LEASES = 20


@pytest.fixture
def place(tmp_path: Path) -> Place:
    found = prepared(tmp_path / "cluster")
    path = found.folder / "n1.toml"
    config = tomlkit.parse(path.read_text())
    config["storage"] = {"kind": "directory", "folder": str(tmp_path / "copies"), "archive_interval": "50ms"}
    path.write_text(tomlkit.dumps(config))
    return found


def restore(place: Place, copies: Path, data_dir: Path, *, dead: bool = True) -> Restored[StoredSource]:
    settings = load_settings(place.folder / "n1.toml", {}).settings
    wanted = RestoreRequest(str(copies), Point(), dead)
    return restore_from_storage(settings, wanted, random=random.SystemRandom(), data_dir=data_dir)


async def leases_of(truck: Truck) -> set[str]:
    return {lease.resource async for lease in truck.list_leases()}


async def test_i2_i9_lost_disk_is_restored_from_folder(place: Place, tmp_path: Path) -> None:
    copies, new = tmp_path / "copies", tmp_path / "new"
    async with running(place, bootstrap=True) as node, garbagetruck.connect(place.api, timeout=30) as truck:
        await node.become_ready()
        assert node.storage is not None
        (place.files / "orphan").write_text("nobody's")
        cleanup = garbagetruck.Cleanup("file", path="orphan")
        await truck.acquire("orphan", holder="tests", ttl=600.0, cleanup=cleanup)
        await acquire_some(truck, "before")
        await until_archived(node)  # so the incarnation is reserved
        stored = await node.storage.create_snapshot()
        await acquire_some(truck, "after")
        await until_archived(node)
        with pytest.raises(RestoreRefused, match="it is alive"):
            await asyncio.to_thread(restore, place, copies, new, dead=False)
    shutil.rmtree(place.folder / "n1")
    assert is_storage_location(str(copies))
    restored = await asyncio.to_thread(restore, place, copies, new)
    assert (restored.incarnation, leases_in(new)) == (2, 2 * LEASES + 1)
    assert restored.source.snapshot is not None
    assert restored.source.snapshot.header.index >= stored.header.index
    assert restored.source.last_index == restored.source.archive_last_index
    config = place.folder / "n1.toml"
    config.write_text(config.read_text().replace(str(place.folder / "n1"), str(new)))
    async with running(place, bootstrap=False) as node, garbagetruck.connect(place.api, timeout=30) as truck:
        await node.become_ready()
        assert (node.core.machine.incarnation, node.core.machine.cleanups_paused) == (2, True)
        assert len(await leases_of(truck)) == 2 * LEASES + 1
        await acquire_some(truck, "anew", 1)
        await until_archived(node)
    assert (place.files / "orphan").exists()
    again = await asyncio.to_thread(restore, place, copies, tmp_path / "third")
    assert (again.incarnation, again.source.incarnation, leases_in(tmp_path / "third")) == (3, 2, 2 * LEASES + 2)
    assert place.died == []


async def test_i10_missing_folder_delays_no_call(place: Place, tmp_path: Path) -> None:
    copies, elsewhere = tmp_path / "copies", tmp_path / "elsewhere"
    elsewhere.mkdir()
    (tmp_path / "file").write_text("no folder")
    point(copies, elsewhere)  # a link changes in one step, so the node cannot create a new folder in between
    async with running(place, bootstrap=True) as node, garbagetruck.connect(place.api, timeout=30) as truck:
        await node.become_ready()
        storage, term = node.storage, node.core.log.status.term
        assert storage is not None
        await acquire_some(truck, "before")
        await until_archived(node)
        point(copies, tmp_path / "file")
        await acquire_some(truck, "during")
        await eventually(lambda: storage.failure != "" and storage.lag_s > 0)
        point(copies, elsewhere)
        await until_archived(node)
        await eventually(lambda: storage.failure == "")
        assert (node.core.leadership.leading, node.core.log.status.term) == (True, term)
    await asyncio.to_thread(restore, place, copies, tmp_path / "new")
    assert leases_in(tmp_path / "new") == 2 * LEASES
    assert place.died == []
