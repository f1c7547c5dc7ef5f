"""One whole node in this process, the only member of its cluster, driven through its real gRPC port."""

import asyncio
import threading
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

import garbagetruck
from garbagetruck.client.errors import OutcomeUnknown, StorageLow, Unavailable
from garbagetruck.cluster.machine.records import Tombstone
from garbagetruck.cluster.machine.records.codec import encode_operations
from garbagetruck.cluster.members.address_book import AddressBook
from garbagetruck.cluster.raft.errors import JournalForeign, SnapshotDamaged
from garbagetruck.cluster.replication.peers.wire import OutcomesResponse, SubmitRequest
from tests.support.one_node import RUN_S_MAX, Place, http_handler, prepared, running, until_cleaned
from tests.unit.replication.rig import renew


def snapshots_of(place: Place) -> list[Path]:
    """The oldest first."""
    return sorted((place.folder / "n1" / "raft" / "snapshots").glob("*.snap"))


async def test_single_node_bootstraps_and_cleans_up(place: Place) -> None:
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        assert not node.health.reasons_not_ready()
        assert node.core.machine.cluster_id == "tests"
        assert [(member.id, member.disk_id) for member in node.core.machine.members()] == [("n1", "disk-1")]
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            lease = await truck.acquire(
                "thumb/1", holder="tests", ttl=600.0, cleanup=garbagetruck.Cleanup("file", path="thumb")
            )
            (place.files / "thumb").write_text("x")
            await truck.renew(lease.id)
            assert (await truck.resources.get("thumb/1")).state == "live"
            await truck.acquire("thumb/1", holder="crashes", ttl=1.0)
            await truck.release(lease.id)
            await until_cleaned(truck, "thumb/1")
        assert not (place.files / "thumb").exists()
        await node.drain()
        assert node.health.reasons_not_ready() == ("the node is shutting down",)
    assert place.died == []


async def test_a_drain_waits_for_the_address_book(place, monkeypatch):
    """The process ends right after it, and does not wait for threads."""
    store, disk_answers = AddressBook.store, threading.Event()
    monkeypatch.setattr(AddressBook, "store", lambda *given: disk_answers.wait(RUN_S_MAX) and store(*given))
    async with running(place, bootstrap=True, node={"drain_timeout": "60s"}) as node:
        await node.become_ready()
        draining = asyncio.create_task(node.drain())
        early, _ = await asyncio.wait([draining], timeout=0.2)
        disk_answers.set()
        await draining
        assert not early
        assert [each.id for each in AddressBook(place.folder / "n1").load().places] == ["n1"]


@pytest.mark.long
async def test_drained_node_refuses_calls_and_keeps_state(place: Place) -> None:
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            lease = await truck.acquire("kept", holder="tests", ttl=60.0)
            await node.drain()
            # Unknown where a busy machine leaves the last attempt unanswered; what was applied is looked at below.
            with pytest.raises((Unavailable, OutcomeUnknown)):
                await truck.acquire("late", holder="tests", ttl=60.0, timeout=0.3)
    async with running(place, bootstrap=False) as node:
        await node.become_ready()
        machine = node.core.machine
        assert machine.summary().leases == 1, "nothing was applied"
        found = machine.lease(lease.id, machine.clock_ms)
        assert found is not None
        assert (found.fencing_token, found.state) == (lease.fencing_token, "active")
    assert place.died == []


async def test_restart_recovers_from_snapshot_and_log(place: Place) -> None:
    async with running(place, bootstrap=True, snapshot_entries=100) as node:
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            kept = [await truck.acquire(f"kept/{number}", holder="tests", ttl=600.0) for number in range(10)]
            while len(snapshots_of(place)) < 2:
                kept.append(await truck.acquire(f"kept/{len(kept)}", holder="tests", ttl=600.0))
            released = await truck.acquire("released", holder="tests", ttl=600.0)
            await truck.release(released.id)
        clock_ms = node.core.machine.clock_ms
    indexes = [int(path.stem) for path in snapshots_of(place)]
    assert len(indexes) == 2
    async with running(place, bootstrap=False) as node:
        await node.core.applier.wait_applied(indexes[-1])
        await node.become_ready()
        machine = node.core.machine
        assert machine.clock_ms >= clock_ms
        assert all(machine.lease(lease.id, machine.clock_ms) for lease in kept)
        assert machine.summary().leases == len(kept)
    assert place.died == []


@pytest.mark.long
async def test_empty_snapshots_prevent_start(place: Place) -> None:
    """Hazard 6."""
    async with running(place, bootstrap=True, snapshot_entries=100, segment_bytes=65_536) as node:
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            journal = place.folder / "n1" / "raft" / "journal"
            while (journal / "0000000001-00000000000000000001.seg").exists():
                await asyncio.gather(*(truck.acquire(f"r/{n}", holder="h" * 200, ttl=600.0) for n in range(2)))
    for path in snapshots_of(place):
        path.write_bytes(b"")
    with pytest.raises(SnapshotDamaged, match="it ends after 0 bytes"):
        async with running(place, bootstrap=False):
            raise AssertionError("it started")
    assert place.died == []


async def test_low_disk_refuses_acquire_but_not_renewal(place: Place) -> None:
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            lease = await truck.acquire("kept", holder="tests", ttl=600.0)
            other = await truck.acquire("other", holder="tests", ttl=600.0)
    alarm_bytes = 1_099_511_627_776
    async with running(place, bootstrap=False, free_bytes_alarm=alarm_bytes) as node:
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck, asyncio.timeout(20):
            while not node.core.log.status.low_on_space:
                await truck.status()
            with pytest.raises(StorageLow):
                await truck.acquire("late", holder="tests", ttl=60.0)
            with pytest.raises(StorageLow):
                await truck.sessions.open(holder="tests", ttl=60.0)
            await truck.renew(lease.id)
            await truck.release(other.id)
            assert any("almost full" in warning for warning in (await truck.status()).warnings)
    assert place.died == []


async def test_journal_of_other_disk_prevents_start(place: Place) -> None:
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
    record = place.folder / "n1" / "node.json"
    record.write_text(record.read_text().replace("disk-1", "disk-2"))
    with pytest.raises(JournalForeign, match="disk disk-1, and this folder to cluster tests, disk disk-2"):
        async with running(place, bootstrap=False):
            raise AssertionError("it started")
    assert place.died == []


async def test_no_task_and_no_thread_outlives_a_node(place: Place) -> None:
    threads, tasks = set(threading.enumerate()), asyncio.all_tasks()
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            await truck.acquire("kept", holder="tests", ttl=60.0)
    left = {task for task in asyncio.all_tasks() - tasks if not task.done()}
    assert not {task.get_name() for task in left if "grpc" not in repr(task)}
    assert not {thread.name for thread in set(threading.enumerate()) - threads if thread.name.startswith("raft")}


@pytest.mark.long
async def test_drain_waits_for_running_cleanup(tmp_path: Path) -> None:
    called, answered = asyncio.Event(), asyncio.Event()

    async def remove(request: web.Request) -> web.Response:
        called.set()
        await asyncio.sleep(0.3)
        answered.set()
        return web.Response(status=204)

    app = web.Application()
    app.router.add_delete("/rows/{id}", remove)
    async with TestServer(app) as service:
        more = tmp_path / "more.toml"
        more.write_text(http_handler(f"http://127.0.0.1:{service.port}"))
        place = prepared(tmp_path / "cluster", handlers=more)
        async with running(place, bootstrap=True) as node:
            await node.become_ready()
            async with garbagetruck.connect(place.api, timeout=30) as truck:
                cleanup = garbagetruck.Cleanup("index", path="rows/1")
                lease = await truck.acquire("row/1", holder="tests", ttl=30.0, cleanup=cleanup)
                await truck.release(lease.id)
            await asyncio.wait_for(called.wait(), 20)
            await node.drain()
            assert answered.is_set()
            machine = node.core.machine
            assert machine.summary().claimed == 0
            assert isinstance(machine.resource("default", "row/1"), Tombstone)
    assert place.died == []


async def test_metrics_and_probes_reflect_node_state(place: Place) -> None:
    async with running(place, bootstrap=True) as node, aiohttp.ClientSession() as http:
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            await truck.acquire("kept", holder="tests", ttl=60.0)
        base = f"http://127.0.0.1:{place.base_port + 101}"
        async with http.get(f"{base}/metrics") as answer:
            lines = (await answer.text()).splitlines()
        values = {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines if line[:1] != "#"}
        assert values["garbagetruck_leases"] == 1
        assert values["garbagetruck_server_is_leader"] == 1
        assert values["garbagetruck_commit_latency_seconds_count"] >= 1
        assert values["garbagetruck_apply_duration_seconds_count"] >= 2
        assert values["garbagetruck_oldest_overdue_cleanup_seconds"] == 0
        async with http.get(f"{base}/readyz") as answer:
            assert answer.status == 200
        async with http.get(f"{base}/livez") as answer:
            assert answer.status == 200
        await node.drain()
        async with http.get(f"{base}/readyz") as answer:
            assert answer.status == 503
            assert (await answer.json())["reasons"] == ["the node is shutting down"]


@pytest.mark.long
async def test_oversize_forwarded_operation_fails_alone(place):
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        requests = [SubmitRequest(1, encode_operations([renew(["x" * size])]), 30_000) for size in (1, 15 << 20, 1)]
        before, huge, after = await asyncio.gather(*map(node.forward_handler.handle, requests))
        assert "nothing was applied" in huge.message
        assert type(before) is type(after) is OutcomesResponse
    assert place.died == []
