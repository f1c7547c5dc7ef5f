"""Which roots of a whole node have a trash, and what a pause means for it."""

import asyncio
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

import garbagetruck
from garbagetruck.base.units import DAY_MS
from garbagetruck.cli.processes.worker_pauses import Pauses
from garbagetruck.client import CleanupSettings
from garbagetruck.client.errors import PermissionDenied
from garbagetruck.cluster.handlers.file import handler, purging
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.cluster.replication.level_gate import LevelGate
from tests.support.one_node import running, until_cleaned
from tests.support.trash import in_trash, throw_away
from tests.support.waiting import eventually


def lay_out(place, handlers="", file_roots=()):
    (file := place.folder / "handlers.toml").write_text(handlers)
    options = UpOptions(data_dir=place.folder, nodes=1, base_port=place.base_port, handlers=file, file_roots=file_roots)
    write_node_configs(plan_cluster(options, new_cluster_id="tests"), options)


@asynccontextmanager
async def served(place, *, bootstrap=True):
    async with running(place, bootstrap=bootstrap) as node, garbagetruck.connect(place.api, timeout=30) as truck:
        await node.become_ready()
        yield truck


async def days_in_trash(truck, handler_name, path):
    path.write_text("content")
    lease = await truck.acquire(str(path), ttl=60, cleanup=garbagetruck.Cleanup(handler_name, path=str(path)))
    await truck.release(lease.id)
    await until_cleaned(truck, str(path))
    assert not path.exists()
    until_ms = (await truck.resources.get(str(path))).trash_until_wall_ms
    return round((until_ms - time.time() * 1_000) / DAY_MS) if until_ms else 0


@pytest.mark.parametrize(("own", "days"), [("", [0, 7, 7]), ('[handlers.file]\ntrash = "1d"\n', [1, 1, 7])])
async def test_i21_only_the_root_of_up_has_no_trash(place, tmp_path_factory, own, days):
    added, named = tmp_path_factory.mktemp("added"), tmp_path_factory.mktemp("named")
    lay_out(place, f'{own}[handlers.named]\nkind = "file"\nroots = ["{named}"]\n', (added,))
    async with served(place) as truck:
        await truck.namespaces.set("default", cleanup=CleanupSettings(grace_ms_min=0))
        roots = [("file", place.files), ("file", added), ("named", named)]
        assert await asyncio.gather(*(days_in_trash(truck, name, root / "a") for name, root in roots)) == days


@pytest.fixture
def asked(monkeypatch):
    """Make every entry due, and return the namespaces of the entries that a purge has come across."""
    monkeypatch.setattr(handler, "FIRST_PURGE_S", 0.01)
    monkeypatch.setattr(purging, "PAUSE_S_MIN", 0.01)
    found = []
    run = purging.Purger.run_time_slice

    def run_and_record(purger, root, may_purge):
        def ask(namespace):
            is_allowed = may_purge(namespace)
            found.append(namespace)
            return is_allowed

        return run(purger, root, ask)

    monkeypatch.setattr(purging.Purger, "run_time_slice", run_and_record)
    return found


async def throw_away_long_ago(root, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("garbagetruck.cluster.handlers.file.removal.wall_ms", lambda: 1)
        patch.setattr(purging.RunningClock, "now_ms", lambda *_: 1)
        # The handler that fills the trash has no cluster, and so knows no pause.
        patch.setattr(handler.FileHandler, "_run_purge_loop", lambda *_: asyncio.sleep(0))
        await throw_away(root, "due")


async def is_spared(root, asked):
    """Return True if the entry is still there after two purges that began later."""
    asked.clear()
    await eventually(lambda: len(asked) >= 3 or not in_trash(root))
    return in_trash(root) == ["due"]


@pytest.mark.parametrize("all_namespaces", [True, False])
async def test_i21_a_pause_stops_the_purge_also_after_a_restart(place, monkeypatch, asked, all_namespaces):
    async with served(place) as truck:
        await truck.cleanups.pause(all_namespaces=all_namespaces)
    await throw_away_long_ago(place.files, monkeypatch)
    async with served(place, bootstrap=False) as truck:
        assert await is_spared(place.files, asked)
        await truck.cleanups.resume(all_namespaces=all_namespaces)
        await eventually(lambda: not in_trash(place.files))


async def test_a_pause_of_another_namespace_stops_no_purge(place, monkeypatch, asked):
    async with served(place) as truck:
        await truck.namespaces.set("other")
        await truck.in_namespace("other").cleanups.pause()
    await throw_away_long_ago(place.files, monkeypatch)  # a running node would not expect such an old entry
    async with served(place, bootstrap=False):
        await eventually(lambda: not in_trash(place.files))
        assert "default" in asked


async def test_i21_a_node_that_does_not_lead_purges_nothing(place, monkeypatch, asked):
    monkeypatch.setattr(LevelGate, "is_open", lambda _: False)
    await throw_away_long_ago(place.files, monkeypatch)
    async with running(place, bootstrap=True) as node:
        await eventually(lambda: node.core.leadership.is_elected)
        assert await is_spared(place.files, asked)


async def test_i21_a_worker_purges_nothing_of_a_namespace_that_its_grant_hides():
    granted = SimpleNamespace(name="default", cleanups_paused=False, pause_is_global=False)

    async def list_granted():
        yield granted

    async def get(name):
        if name != granted.name:
            raise PermissionDenied(f"the grant lacks {name}")
        return granted

    truck = SimpleNamespace(namespaces=SimpleNamespace(list=list_granted, get=get))
    pauses = Pauses(truck, asyncio.get_running_loop())
    assert [await asyncio.to_thread(pauses.may_purge, each) for each in ("hidden", "default")] == [False, True]


async def test_i21_a_worker_purges_only_if_the_cluster_has_no_pause(place):
    async def may_purge(truck):
        pauses = Pauses(truck, asyncio.get_running_loop())
        return [await asyncio.to_thread(pauses.may_purge, each) for each in ("default", "other", "deleted")]

    async with garbagetruck.connect(place.api, timeout=30) as worker:
        async with served(place) as truck:
            await truck.namespaces.set("other")
            await truck.cleanups.pause()
            await worker.namespaces.get()
            assert await may_purge(worker) == [False, True, True]
            await truck.cleanups.pause(all_namespaces=True)
            assert await may_purge(worker) == [False, False, False]
            await truck.cleanups.resume(all_namespaces=True)
        assert await may_purge(worker) == [False, False, False]
