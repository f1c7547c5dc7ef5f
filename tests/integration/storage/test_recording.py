"""A node records its cleanups in PostgreSQL, through an outage, a restart, a time without history and a restore."""

import asyncio
import random
from contextlib import asynccontextmanager

import pytest

import garbagetruck
from garbagetruck.client import CleanupSettings
from garbagetruck.cluster.backup.archiving import backlog, recorder
from garbagetruck.cluster.backup.recovery.restore import RestoreRequest, restore_from_storage
from garbagetruck.cluster.backup.recovery.sources import Point
from garbagetruck.cluster.config.loading import load_settings
from tests.integration.storage.storing import beside, kept, until_archived
from tests.support.one_node import until_cleaned
from tests.support.waiting import eventually


@pytest.fixture
def stored(tmp_path, server, monkeypatch):
    monkeypatch.setattr(recorder, "RETRY_S_MIN", 0.05)
    monkeypatch.setattr(recorder, "RETRY_S_MAX", 0.2)
    return kept(tmp_path / "old", server)


@asynccontextmanager
async def serving(stored, **options):
    async with stored.running(**options) as node, garbagetruck.connect(stored.place.api, timeout=30) as truck:
        await truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        await until_archived(node)
        yield node, truck


async def delete(stored, truck, name):
    (stored.place.files / name).touch()
    await truck.release(await truck.acquire(name, holder="job", ttl=600.0, cleanup=f"file:path={name}"))
    await until_cleaned(truck, name)


async def recorded(node, truck):
    """The names in the history, the oldest first, and its gaps, once it covers what is applied now."""
    index = node.core.applier.applied_index
    await eventually(lambda: node.storage.recorder.progress.archived_index >= index)
    history = await truck.cleanups.history()
    return [row.resource for row in reversed(history.rows)], history.gaps


async def test_i10_outage_and_restart_leave_no_gap(stored):
    async with serving(stored, bootstrap=True) as (node, truck):
        await delete(stored, truck, "before")
        await asyncio.to_thread(stored.server.stop)
        await delete(stored, truck, "during")
        await eventually(lambda: node.storage.recorder.progress.failure)
        await asyncio.to_thread(stored.server.start)
        assert await recorded(node, truck) == (["before", "during"], ())
        node.storage.recorder.interval_s = 60.0  # so that only the drain can write the next one
        await delete(stored, truck, "last")
        await node.drain()
    async with serving(stored) as (node, truck):
        assert await recorded(node, truck) == (["before", "during", "last"], ())


@pytest.mark.long
async def test_i13_disabled_history_is_reported_as_gap(stored):
    async with serving(stored, bootstrap=True) as (node, truck):
        await delete(stored, truck, "before")
        await node.drain()
    stored.configure(history_retention="0s")
    async with serving(stored) as (node, truck):
        await delete(stored, truck, "missed")
        missed_ms = node.core.machine.time_of_day(node.core.machine.clock_ms)
        assert node.status().history is None
        await node.drain()
    stored.configure()
    async with serving(stored) as (node, truck):
        await delete(stored, truck, "after")
        names, (gap,) = await recorded(node, truck)
        assert (names, gap.reason) == (["before", "after"], backlog.NOT_APPLIED)
        assert gap.since_wall_ms < missed_ms <= gap.until_wall_ms
        status = await truck.status()
        assert status.healthy
        assert [each for each in status.warnings if each.startswith("n1: the history of cleanups has a gap of")]


@pytest.mark.long
async def test_i13_a_restore_keeps_the_rows_and_states_a_gap(stored, tmp_path):
    async with serving(stored, bootstrap=True) as (node, truck):
        await delete(stored, truck, "before")
        await recorded(node, truck)
    settings = load_settings(stored.config, {}).settings
    wanted = RestoreRequest(stored.server.dsn, Point(), old_cluster_is_dead=True)
    await asyncio.to_thread(
        restore_from_storage, settings, wanted, random=random.SystemRandom(), data_dir=tmp_path / "restored"
    )
    restored_ms = node.world.clocks.wall_ms()
    async with serving(beside(stored, tmp_path / "new", tmp_path / "restored")) as (node, truck):
        names, (gap,) = await recorded(node, truck)
        assert (names, gap.reason) == (["before"], recorder.RESTORED)
        assert gap.since_wall_ms < restored_ms <= gap.until_wall_ms
