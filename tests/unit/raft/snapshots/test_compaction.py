"""What pysyncobj is told of snapshots, and what it may not do about them (hazard 19)."""

import os
import random
from pathlib import Path

import pytest
from pysyncobj import SERIALIZER_STATE

from garbagetruck.chaos.simulator.disk import SimulatedDisk
from garbagetruck.cluster.raft.errors import LogDiverged
from garbagetruck.cluster.raft.pysyncobj import Compaction
from tests.unit.raft.links import VirtualTime
from tests.unit.raft.snapshots.follower import Follower


@pytest.fixture
def node(tmp_path: Path) -> Follower:
    return Follower(SimulatedDisk(random.Random(0)), tmp_path, VirtualTime())


def compaction_of(node: Follower) -> Compaction:
    return node.engine.consensus.compaction


def test_hazard_19_success_is_reported_only_once(node: Follower) -> None:
    compaction = compaction_of(node)
    assert compaction.checkSerializing() == (SERIALIZER_STATE.SERIALIZING, None)
    compaction.compact_before(5)
    assert compaction.checkSerializing() == (SERIALIZER_STATE.SUCCESS, 5)
    assert compaction.checkSerializing() == (SERIALIZER_STATE.SERIALIZING, None)


def test_hazard_19_pysyncobj_never_forks_or_writes(
    node: Follower, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fork", lambda: pytest.fail("it forks"))
    before = sorted(tmp_path.rglob("*"))
    for first in range(2, 102, 5):
        node.append(first, first + 4)
    assert node.taken > 50
    assert sorted(tmp_path.rglob("*")) == before, "everything is on the simulated disk"


def test_log_is_compacted_to_previous_snapshot(node: Follower) -> None:
    for first in range(2, 102, 5):
        node.append(first, first + 4)
    journal, store = node.engine.journal, node.engine.store
    assert journal is not None
    assert store.newest is not None
    assert journal[0][1] == store.keep_from > 50
    assert journal.term_at(store.newest.index) == store.newest.term


def test_hazard_2_unaligned_log_cannot_be_cleared(node: Follower) -> None:
    with pytest.raises(LogDiverged):
        node.engine.journal.clear()


def test_hazard_2_snapshot_load_keeps_later_entries(node: Follower, tmp_path: Path) -> None:
    for first in range(2, 52, 5):
        node.append(first, first + 4)
    journal, store = node.engine.journal, node.engine.store
    assert journal is not None
    assert store.newest is not None
    again = Follower(node.disk, tmp_path, VirtualTime())
    assert again.restored == [store.newest.index]
    assert again.last_index == journal.last_index == 51
