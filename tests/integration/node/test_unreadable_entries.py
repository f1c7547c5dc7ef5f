"""One whole node that meets what it cannot read, or cannot apply: how it ends, and how it gets past that."""

import asyncio
import re
from contextlib import aclosing
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.cluster.fatal import EntryNotApplied, EntryTooNew
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.records import EventType
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST, LEVEL_SERVED_MIN
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.cluster.raft.errors import SnapshotTooNew
from tests.support.one_node import Place, prepared, running
from tests.support.waiting import eventually

OLDER = {"feature_level": str(LEVEL_SERVED_MIN)}
TOO_NEW = f"has format {LEVEL_NEWEST}, but this node reads formats up to {LEVEL_SERVED_MIN}"


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return prepared(tmp_path)


async def test_newer_entry_stops_node_of_previous_level(place: Place) -> None:
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        index = node.core.applier.applied_index
    async with running(place, bootstrap=False, node=OLDER) as node:
        await eventually(lambda: bool(place.died))
        assert node.core.applier.applied_index < index
    assert isinstance(place.died[0], EntryTooNew)
    assert f"entry {place.died[0].index} of the log is too new: batch {TOO_NEW}" in str(place.died[0])
    assert f"set node.feature_level to {LEVEL_NEWEST}" in str(place.died[0])
    place.died.clear()
    async with running(place, bootstrap=False) as node:
        await node.become_ready()
    assert place.died == []


async def test_node_of_previous_level_refuses_newer_snapshot(place: Place) -> None:
    async with running(place, bootstrap=True, snapshot_entries=100) as node:
        await node.become_ready()
        snapshots = place.folder / "n1" / "raft" / "snapshots"
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            while len(list(snapshots.glob("*.snap"))) < 2:
                await truck.acquire(f"r/{node.core.applier.applied_index}", holder="h", ttl=600.0)
    before = sorted(path.name for path in snapshots.iterdir())
    with pytest.raises(SnapshotTooNew, match=f"too new: snapshot {TOO_NEW}"):
        async with running(place, bootstrap=False, node=OLDER):
            raise AssertionError("it started")
    assert sorted(path.name for path in snapshots.iterdir()) == before, "nothing was set aside as damaged"
    async with running(place, bootstrap=False) as node:
        await node.become_ready()
    assert place.died == []


@pytest.mark.long
async def test_poison_entry_can_be_skipped_as_advised(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Machine.apply

    def choke(self: Machine, payload: bytes) -> Applied:
        if b"poison" in payload:
            raise AssertionError("what must not be")
        return apply(self, payload)

    monkeypatch.setattr(Machine, "apply", choke)
    async with running(place, bootstrap=True) as node:
        await node.become_ready()
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            kept = await truck.acquire("kept", holder="tests", ttl=600.0)
            # A client would repeat its unanswered call, and so write a second such entry.
            poison = AcquireLease(node.core.clock.now_ms(), "default", "", "lease-1", "poison", "tests", 600_000)
            poisoning = asyncio.create_task(node.core.queue.submit((poison,), timeout_s=30))
            await eventually(lambda: bool(place.died))
            poisoning.cancel()
    ends = []
    for _ in range(2):
        (ending,) = place.died
        assert isinstance(ending, EntryNotApplied)
        ends.append(str(ending))
        place.died.clear()
        async with running(place, bootstrap=False):
            await eventually(lambda: bool(place.died))
    assert ends[0] == ends[1], "the same at each start"
    place.died.clear()
    text = re.search(r"node\.skip_entries = (.*)$", ends[0])
    assert text is not None
    async with running(place, bootstrap=False, node={"skip_entries": text[1]}) as node:
        await node.become_ready()
        machine = node.core.machine
        assert machine.lease(kept.id, machine.clock_ms) is not None
        assert machine.resource("default", "poison") is None
        (event,) = [each for each in machine.events_after(0, 1_000) if each.type is EventType.ENTRY_SKIPPED]
        assert event.detail.endswith("was skipped by order of an operator")
        async with garbagetruck.connect(place.api, timeout=30) as truck:
            await truck.acquire("after", holder="tests", ttl=600.0)
            watching = truck.watch(from_index=1, all_namespaces=True, types=["entry_skipped"])
            async with aclosing(watching) as events, asyncio.timeout(60):
                assert (await anext(events)).detail == event.detail
    assert place.died == []
