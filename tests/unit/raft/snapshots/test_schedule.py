"""When a snapshot is due: after growth, or after less of it when the last is old, so that restarts stay short."""

import random
from dataclasses import dataclass
from types import SimpleNamespace
from typing import cast

import pytest

from garbagetruck.cluster.raft.journal.log import Journal
from garbagetruck.cluster.raft.pysyncobj import Compaction
from garbagetruck.cluster.raft.settings import Identity, RaftSettings
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore
from garbagetruck.cluster.raft.snapshots.taking import IDLE_SHARE, INTERVAL_SPREAD, SPREAD, SnapshotSchedule
from garbagetruck.cluster.raft.voters import Voters

SETTINGS = RaftSettings(snapshot_entries=1_000, snapshot_log_bytes=1_000_000, snapshot_interval_ms=60_000)


@dataclass
class Node:
    """The dependencies of a `SnapshotSchedule`."""

    taking: SnapshotSchedule
    clock: SimpleNamespace
    journal: SimpleNamespace
    asked: list[int]

    def pass_ms(self, time_ms: int) -> None:
        self.clock.now_ns += time_ms * 1_000_000


@pytest.fixture
def node() -> Node:
    clock, journal, asked = SimpleNamespace(now_ns=7), SimpleNamespace(payload_bytes=0), list[int]()
    taking = SnapshotSchedule(
        identity=Identity("c", "n1", "d"),
        settings=SETTINGS,
        store=cast("SnapshotStore", SimpleNamespace(newest=None)),
        journal=cast("Journal", journal),
        compaction=cast("Compaction", None),
        voters=cast("Voters", SimpleNamespace(is_certain=True)),
        random=random.Random(1),
        monotonic_ns=lambda: int(clock.now_ns),
        begin=lambda: asked.append(1),
    )
    return Node(taking, clock, journal, asked)


def test_snapshot_is_due_after_enough_entries(node: Node) -> None:
    node.taking.on_tick(int(SETTINGS.snapshot_entries * (1 - SPREAD)) - 1)
    assert not node.asked
    node.taking.on_tick(SETTINGS.snapshot_entries)
    assert node.asked
    node.taking.on_tick(2 * SETTINGS.snapshot_entries)
    assert len(node.asked) == 1, "one at a time"


def test_snapshot_is_due_after_enough_bytes(node: Node) -> None:
    node.journal.payload_bytes = SETTINGS.snapshot_log_bytes
    node.taking.on_tick(1)
    assert node.asked


def test_less_growth_suffices_after_interval(node: Node) -> None:
    node.journal.payload_bytes = int(SETTINGS.snapshot_log_bytes * IDLE_SHARE)
    node.pass_ms(SETTINGS.snapshot_interval_ms - 1)
    node.taking.on_tick(10)
    assert not node.asked
    node.pass_ms(1 + int(SETTINGS.snapshot_interval_ms * INTERVAL_SPREAD))
    node.taking.on_tick(10)
    assert node.asked


def test_tiny_growth_never_triggers_snapshot(node: Node) -> None:
    node.pass_ms(100 * SETTINGS.snapshot_interval_ms)
    node.journal.payload_bytes = int(SETTINGS.snapshot_log_bytes * IDLE_SHARE * (1 - SPREAD)) - 1
    node.taking.on_tick(10)
    assert not node.asked


def test_dropped_snapshot_restarts_interval(node: Node) -> None:
    node.journal.payload_bytes = int(SETTINGS.snapshot_log_bytes * IDLE_SHARE)
    node.pass_ms(int(SETTINGS.snapshot_interval_ms * (1 + INTERVAL_SPREAD)))
    node.taking.on_tick(10)
    node.taking.end_attempt()
    node.taking.on_tick(10)
    assert len(node.asked) == 1
    node.pass_ms(int(SETTINGS.snapshot_interval_ms * (1 + INTERVAL_SPREAD)))
    node.taking.on_tick(10)
    assert len(node.asked) == 2


def test_next_snapshot_waits_until_last_is_dropped(node: Node) -> None:
    """A second request during the first would fail an assertion, and drop the rest of that hand-off."""
    node.journal.term_at = lambda index: None
    node.taking.on_tick(SETTINGS.snapshot_entries)
    assert node.taking.build_header(SETTINGS.snapshot_entries) is None
    node.taking.on_tick(SETTINGS.snapshot_entries)
    assert len(node.asked) == 1
    node.taking.end_attempt()
    node.taking.on_tick(SETTINGS.snapshot_entries)
    assert len(node.asked) == 2


def test_requested_snapshot_is_due_at_next_entry(node: Node) -> None:
    node.taking.request_snapshot()
    node.taking.on_tick(0)
    assert not node.asked
    node.taking.on_tick(1)
    assert node.asked
