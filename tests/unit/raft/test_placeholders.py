"""A log that starts from a snapshot begins with two placeholders. No follower may get them as entries."""

from pathlib import Path

import pytest

from garbagetruck.cluster.raft import transport, wire
from garbagetruck.cluster.raft.snapshots.format import COMMAND
from garbagetruck.cluster.raft.transport import split_append_entries, starts_at_snapshot_placeholder
from tests.unit.raft.stage import SnapshotsToSend, Stage, StageNode, appending, opened


def leading_from_a_snapshot(stage: Stage, tmp_path: Path) -> tuple[StageNode, SnapshotsToSend]:
    """n1 went on from a snapshot up to entry 2 of term 1, and leads term 2."""
    journal = opened(tmp_path / "n1", "n1")
    journal.align_to_snapshot((COMMAND, 1, 1), (COMMAND, 2, 1))
    journal.close()
    node = stage.node("n1", folder="n1")
    node.elect("n2")
    assert node.log == [(1, 1), (2, 1), (3, 2)]
    return node, node.guard.snapshots


def entries_sent(node: StageNode, peer_id: str) -> list[wire.LogEntry]:
    return [entry for each in node.sent(peer_id) if isinstance(each, wire.AppendEntries) for entry in each.entries]


def lacks_the_last_of_it(node: StageNode) -> None:
    """n3 has the entry before, and not that one."""
    node.hear("n3", wire.NextIndex(2, 2, reset=True, success=False))
    node.propose(b"x")


def test_i3_follower_one_entry_short_gets_snapshot(stage: Stage, tmp_path: Path) -> None:
    node, snapshots = leading_from_a_snapshot(stage, tmp_path)
    node.sent("n3")
    lacks_the_last_of_it(node)
    assert snapshots.begun == ["n3"]
    assert entries_sent(node, "n3") == []
    assert [index for _, index, _ in entries_sent(node, "n2")] == [3, 4], "who has it goes on"


def test_without_check_placeholder_is_sent_as_entry(
    stage: Stage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "starts_at_snapshot_placeholder", lambda _message: False)
    node, _ = leading_from_a_snapshot(stage, tmp_path)
    node.sent("n3")
    lacks_the_last_of_it(node)
    assert (COMMAND, 2, 1) in entries_sent(node, "n3")


def test_term_opening_entry_is_not_placeholder() -> None:
    opening = wire.AppendEntries(3, 1, 7, 2, [(COMMAND, 8, 3)])
    assert not starts_at_snapshot_placeholder(opening)
    assert starts_at_snapshot_placeholder(wire.AppendEntries(3, 1, 7, 3, [(COMMAND, 8, 3)]))
    assert not starts_at_snapshot_placeholder(wire.AppendEntries(3, 1, 7, 3, []))


def test_split_message_is_contiguous_and_complete() -> None:
    whole = appending(3, 9, 2, [2, 2, 3, 3, 3])
    parts = [*split_append_entries(whole, 2)]
    assert [(each.prev_index, each.prev_term, len(each.entries)) for each in parts] == [
        (9, 2, 2),
        (11, 2, 2),
        (13, 3, 1),
    ]
    assert [entry for each in parts for entry in each.entries] == whole.entries
    assert [*split_append_entries(whole, 5)] == [whole]
