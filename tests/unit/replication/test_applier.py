"""The applier: every entry once, in order, in slices; a bug ends the node."""

import asyncio
import re
import weakref
from collections.abc import Mapping
from typing import override
from zlib import crc32

import pytest

from garbagetruck.cluster.config.settings import SKIPPED_ENTRIES
from garbagetruck.cluster.fatal import EntryNotApplied, EntryTooNew
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.records import EventType
from garbagetruck.cluster.machine.records.codec import encode_batch
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import Batch, EnterEpoch, NoteDigest
from garbagetruck.cluster.raft.log import Entry, LogStatus, Role
from garbagetruck.cluster.replication.applier import SLICE_NS_MAX, Applier
from tests.unit.replication.rig import Monotonic, turns


class SlowMachine(Machine):
    """Takes a millisecond of the test's clock for each entry."""

    def __init__(self, monotonic: Monotonic) -> None:
        super().__init__()
        self.monotonic = monotonic
        self.seen: list[bytes] = []

    @override
    def apply(self, payload: bytes) -> Applied:
        if payload == b"bug":
            raise ZeroDivisionError("a bug")
        self.monotonic.advance_ms(1)
        self.seen.append(payload)
        return super().apply(payload)


def payload(sequence: int) -> bytes:
    return encode_batch(Batch(LEVEL_NEWEST, sequence, 0, "other", sequence, (EnterEpoch("n2"),)))


def status(applied_index: int, leader: str | None = "n2") -> LogStatus:
    return LogStatus(Role.FOLLOWER, 1, leader, applied_index, applied_index, applied_index, frozenset())


class Rig:
    def __init__(self, skip: Mapping[int, int] | None = None) -> None:
        self.monotonic = Monotonic()
        self.machine = SlowMachine(self.monotonic)
        self.fatal: list[BaseException] = []
        self.applier = Applier(
            machine=self.machine,
            monotonic_ns=self.monotonic,
            on_fatal=self.fatal.append,
            meter=lambda _seconds: None,
            skip=skip or {},
        )

    def entries(self, first: int, last: int) -> None:
        entries = [Entry(index, payload(index)) for index in range(first, last + 1)]
        self.applier.on_entries(entries, last)


async def test_a_few_entries_are_applied_at_once() -> None:
    rig = Rig()
    rig.entries(1, 3)
    assert rig.applier.applied_index == 3


async def test_backlog_is_applied_in_yielding_slices() -> None:
    rig = Rig()
    rig.entries(1, 100)
    slice_entries = SLICE_NS_MAX // 1_000_000
    assert rig.applier.applied_index == slice_entries
    rig.entries(101, 120)
    assert rig.applier.applied_index == slice_entries, "what comes later waits its turn"
    await asyncio.sleep(0)
    assert rig.applier.applied_index == 2 * slice_entries
    await turns(20)
    assert rig.applier.applied_index == 120
    assert rig.machine.seen == [payload(index) for index in range(1, 121)]


async def test_empty_entries_count_after_earlier_ones() -> None:
    rig = Rig()
    rig.entries(1, 30)
    rig.applier.on_status(status(31))
    assert rig.applier.applied_index < 30
    await turns()
    assert rig.applier.applied_index == 31


async def test_waiter_is_answered_between_the_two_notices() -> None:
    rig = Rig()
    order: list[str] = []

    class Listener:
        def on_applied(self, applied: Applied) -> None: ...

        def on_restored(self) -> None: ...

        def on_changed(self) -> None:
            order.append("changed")

        def on_progress(self) -> None:
            order.append("progress")

        def on_status(self, status: LogStatus) -> None: ...

    async def caller() -> None:
        await rig.applier.wait_applied(2)
        order.append("answer")

    rig.applier.add_listeners(Listener())
    waiting = asyncio.create_task(caller())
    await turns()
    rig.entries(1, 3)
    await turns()
    assert order == ["changed", "answer", "progress"]
    await waiting


async def test_waiter_wakes_only_at_its_index() -> None:
    rig = Rig()
    early, late = (asyncio.create_task(rig.applier.wait_applied(index)) for index in (2, 5))
    await turns()
    rig.entries(1, 3)
    await turns()
    assert early.done()
    assert not late.done()
    rig.applier.on_status(status(5))
    await late
    await rig.applier.wait_applied(5)


async def test_cancelled_waiter_is_dropped_while_idle(monkeypatch):
    """A follower that hears nothing for hours may be asked all the time."""
    rig = Rig()
    futures = weakref.WeakSet()

    def create_future():
        futures.add(future := asyncio.Future())
        return future

    monkeypatch.setattr(asyncio.get_running_loop(), "create_future", create_future)
    staying = asyncio.create_task(rig.applier.wait_applied(3))
    for _ in range(100):
        leaving = asyncio.create_task(rig.applier.wait_applied(2))
        await turns()
        leaving.cancel()
        await asyncio.wait([leaving])
    assert 0 < len(futures) < 10
    rig.entries(1, 3)
    await staying


async def test_watchers_wake_when_there_are_more_events() -> None:
    rig = Rig()
    before = rig.machine.event_index
    watcher = asyncio.create_task(rig.applier.wait_applied_past(before))
    cancelled = asyncio.create_task(rig.applier.wait_applied_past(before))
    await turns()
    cancelled.cancel()
    assert not watcher.done()
    rig.entries(1, 1)
    await watcher
    assert rig.machine.event_index > before


@pytest.mark.parametrize("raising", ["apply", "listener"])
async def test_bug_is_fatal_and_stops_applying(raising: str) -> None:
    rig = Rig()

    class Listener:
        def on_applied(self, applied: Applied) -> None:
            if raising == "listener":
                raise AssertionError("a bug")

        def on_restored(self) -> None: ...

        def on_changed(self) -> None: ...

        def on_progress(self) -> None: ...

        def on_status(self, status: LogStatus) -> None: ...

    rig.applier.add_listeners(Listener())
    rig.applier.on_entries([Entry(1, b"bug" if raising == "apply" else payload(1)), Entry(2, payload(2))], 2)
    assert len(rig.fatal) == 1
    assert isinstance(rig.fatal[0], EntryNotApplied if raising == "apply" else AssertionError)
    seen = list(rig.machine.seen)
    rig.entries(3, 4)
    rig.applier.on_fatal(OSError("later"))
    await turns()
    assert rig.machine.seen == seen
    assert len(rig.fatal) == 1


async def test_fatal_entry_error_gives_skip_setting() -> None:
    rig = Rig()
    rig.applier.on_entries([Entry(1, payload(1)), Entry(2, b"bug"), Entry(3, payload(3))], 3)
    (ending,) = rig.fatal
    told = re.search(r'node\.skip_entries = (\["[^"]*"\])$', str(ending))
    assert told is not None
    assert "ZeroDivisionError: a bug" in str(ending)
    (entry,) = SKIPPED_ENTRIES.parse(told[1])
    again = Rig({entry.index: entry.checksum})
    again.applier.on_entries([Entry(1, payload(1)), Entry(2, b"bug"), Entry(3, payload(3))], 3)
    assert again.fatal == []
    assert again.machine.seen == [payload(1), payload(3)]
    assert again.applier.applied_index == 3
    (event,) = [each for each in again.machine.events_after(0, 9) if each.type is EventType.ENTRY_SKIPPED]
    assert f"entry 2, checksum {crc32(b'bug'):08x}" in event.detail


@pytest.mark.parametrize("skip", [{1: 0}, {2: crc32(b"bug")}, {1: crc32(payload(2))}])
async def test_i3_skip_needs_matching_index_and_checksum(skip: dict[int, int]) -> None:
    rig, plain = Rig(skip), Rig()
    for each in (rig, plain):
        each.entries(1, 3)
    assert rig.machine.digest() == plain.machine.digest()


async def test_too_new_entry_is_fatal_and_unapplied() -> None:
    rig = Rig()
    rig.machine.level = 1
    newer = encode_batch(Batch(2, 2, 0, "other", 2, (EnterEpoch("n2"), NoteDigest(1, 7))))
    rig.applier.on_entries(
        [Entry(1, encode_batch(Batch(1, 1, 0, "other", 1, (EnterEpoch("n2"),)))), Entry(2, newer)], 2
    )
    (ending,) = rig.fatal
    assert isinstance(ending, EntryTooNew)
    assert str(ending) == (
        "entry 2 of the log is too new: batch has format 2, but this node reads formats up to 1. The node exits without "
        "applying it. To go on, set node.feature_level to 2, or more"
    )
    assert (rig.applier.applied_index, rig.machine.epoch) == (1, 1)


async def test_age_is_unknown_until_leader_is_heard() -> None:
    rig = Rig()
    rig.entries(1, 2)
    assert rig.applier.age_ms() == -1, "a history replayed from disk says nothing of its age"
    rig.applier.on_status(status(2, leader=None))
    assert rig.applier.age_ms() == -1
    rig.applier.on_status(status(3))
    assert rig.applier.age_ms() == 0
    rig.monotonic.advance_ms(700)
    assert rig.applier.age_ms() == 700
