"""The cost of one entry: no needless message or turn, and the answer comes before any work that can wait."""

import random

import pytest

from garbagetruck.chaos.simulator.disk import SimulatedDisk
from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.exchange import Propose
from garbagetruck.cluster.raft.heartbeats import PROMPT_COMMIT_EVERY_NS, PROMPT_COMMITS_MAX
from garbagetruck.cluster.raft.replica import Engine
from garbagetruck.cluster.raft.storage import Storage
from tests.unit.raft.snapshots.follower import FOLDER, IDENTITY, MEMBERS, SETTINGS, Later
from tests.unit.raft.stage import Stage, StageNode, appending


@pytest.fixture
def leader(stage: Stage) -> StageNode:
    """With an entry that it has sent, and that nobody has acknowledged."""
    node = stage.node("n1")
    node.elect("n2")
    acknowledge(node, "n2")
    acknowledge(node, "n3")
    node.tick()
    node.propose(b"a")
    node.news = 0
    for peer_id in ("n2", "n3"):
        node.sent(peer_id)
    return node


def acknowledge(node: StageNode, peer_id: str) -> None:
    """All that the node has."""
    node.hear(peer_id, wire.NextIndex(node.consensus.term, node.journal.last_index + 1, reset=False, success=True))


def appended(node: StageNode, peer_id: str) -> list[tuple[int, int]]:
    """(entries, commit index) of what was sent to a peer."""
    sent = [each for each in node.sent(peer_id) if isinstance(each, wire.AppendEntries)]
    return [(len(each.entries), each.commit_index) for each in sent]


def commit_quickly(leader: StageNode, count: int) -> list[tuple[int, int]]:
    """Commit entries one after another, between two heartbeats. Returns what `n2` was sent."""
    for _ in range(count):
        leader.between = lambda: leader.consensus.propose(b"b")
        leader.guard.tick()
        leader.between = lambda: None
        acknowledge(leader, "n2")
        leader.guard.tick()
    return appended(leader, "n2")


class TestALeader:
    def test_only_majority_acknowledgement_triggers_tick(self, leader: StageNode) -> None:
        acknowledge(leader, "n2")
        assert leader.news == 1
        leader.tick()
        assert leader.consensus.commit_index == leader.journal.last_index
        acknowledge(leader, "n3")
        assert leader.news == 1

    def test_commit_is_delivered_before_notifying_peers(self, leader: StageNode) -> None:
        last_index = leader.journal.last_index
        told: list[tuple[int, int]] = []
        leader.between = lambda: told.extend(appended(leader, "n2"))
        acknowledge(leader, "n2")
        leader.tick()
        assert leader.payloads[-1:] == [b"a"]
        assert told == []
        assert appended(leader, "n2") == appended(leader, "n3") == [(0, last_index)]

    def test_commit_index_piggybacks_on_next_entry(self, leader: StageNode) -> None:
        last_index = leader.journal.last_index
        acknowledge(leader, "n2")
        leader.propose(b"b")
        assert appended(leader, "n2") == appended(leader, "n3") == [(1, last_index)]

    def test_commit_notice_waits_for_the_heartbeat_under_load(self, stage: Stage, leader: StageNode) -> None:
        sent = commit_quickly(leader, 3 * PROMPT_COMMITS_MAX)
        assert 0 < sum(not entries for entries, _ in sent) <= PROMPT_COMMITS_MAX
        assert sent[-1] == (1, leader.consensus.commit_index - 1)
        stage.clock.now_ns += (SETTINGS.heartbeat_ms - 1) * 1_000_000
        leader.guard.tick()
        assert appended(leader, "n2") == []
        stage.clock.now_ns += 1_000_000
        leader.guard.tick()
        assert appended(leader, "n2") == [(0, leader.consensus.commit_index)]

    def test_commit_notices_are_prompt_again_after_load(self, stage: Stage, leader: StageNode) -> None:
        commit_quickly(leader, 3 * PROMPT_COMMITS_MAX)
        stage.clock.now_ns += PROMPT_COMMIT_EVERY_NS
        acknowledge(leader, "n2")
        leader.guard.tick()
        assert appended(leader, "n2") == [(0, leader.consensus.commit_index)]
        assert commit_quickly(leader, 1)[-1] == (0, leader.consensus.commit_index)
        assert commit_quickly(leader, 1)[-1] == (1, leader.consensus.commit_index - 1)

    def test_read_flushes_deferred_commit_notice(self, leader: StageNode) -> None:
        commit_quickly(leader, 3 * PROMPT_COMMITS_MAX)
        leader.between = leader.guard.heartbeats.announce_commit
        leader.guard.tick()
        assert appended(leader, "n2") == [(0, leader.consensus.commit_index)]

    def test_read_gets_a_heartbeat_after_the_commit_index_went_with_entries(self, leader: StageNode) -> None:
        acknowledge(leader, "n2")
        leader.between = lambda: leader.consensus.propose(b"b")
        leader.guard.tick()
        assert appended(leader, "n2") == [(1, leader.consensus.commit_index)]
        leader.between = leader.guard.heartbeats.announce_commit
        leader.guard.tick()
        assert appended(leader, "n2") == [(0, leader.consensus.commit_index)]

    def test_leader_that_steps_down_flushes_commit_notice(self, leader: StageNode) -> None:
        commit_quickly(leader, 3 * PROMPT_COMMITS_MAX)
        leader.between = lambda: leader.consensus.advance_term(leader.consensus.term + 1)
        leader.guard.tick()
        assert appended(leader, "n2") == [(0, leader.consensus.commit_index)]

    def test_deposed_leader_sends_no_heartbeat_of_its_old_term(self, leader: StageNode) -> None:
        commit_quickly(leader, 3 * PROMPT_COMMITS_MAX)
        leader.hear("n3", wire.TermNotice(leader.consensus.term + 1))
        leader.guard.tick()
        assert appended(leader, "n2") == []


class TestAFollower:
    def test_apply_is_deferred_under_load_until_the_heartbeat(self, stage: Stage) -> None:
        node = stage.node("n1")
        node.hear("n2", appending(1, 1, 0, [1]))
        node.tick()
        node.news = 0
        node.hear("n2", appending(1, 2, 1, [1], commit_index=2))
        assert (node.news, node.consensus.commit_index) == (0, 2)
        node.hear("n2", wire.Probe(1, 1))
        assert node.news == 0
        node.hear("n2", appending(1, 3, 1, commit_index=2))
        assert node.news == 1

    def test_commit_notice_triggers_tick(self, stage: Stage) -> None:
        node = stage.node("n1")
        node.hear("n2", appending(1, 1, 0, [1]))
        node.tick()
        node.news = 0
        node.hear("n2", appending(1, 2, 1, [1]), appending(1, 3, 1))
        assert node.news == 0
        node.hear("n2", appending(1, 3, 1, commit_index=3))
        assert node.news == 1

    def test_new_leader_triggers_tick(self, stage: Stage) -> None:
        node = stage.node("n1")
        node.news = 0
        node.hear("n2", appending(1, 1, 0))
        assert node.news == 1
        node.hear("n3", appending(2, 1, 0))
        assert node.news == 2

    def test_heartbeat_with_a_new_commit_index_is_answered(self, stage: Stage) -> None:
        node = stage.node("n1")
        node.hear("n2", appending(1, 1, 0, [1]))
        assert len(node.sent("n2")) == 1
        node.hear("n2", appending(1, 2, 1, commit_index=2))
        assert node.consensus.commit_index == 2
        assert len(node.sent("n2")) == 1

    def test_mismatched_commit_notice_is_rejected(self, stage: Stage) -> None:
        node = stage.node("n1")
        node.hear("n2", appending(1, 5, 1, commit_index=5))
        (answer,) = node.sent("n2")
        assert isinstance(answer, wire.NextIndex)
        assert not answer.success


def test_single_voter_commits_right_after_sync(stage):
    loop, applied, disk = Later(), [], SimulatedDisk(random.Random(0))
    loop.call_soon = loop.call_soon_threadsafe
    disk.make_folder(FOLDER)
    engine = Engine(
        identity=IDENTITY,
        members=[MEMBERS["n1"]],
        founders=["n1"],
        storage=Storage(FOLDER, disk),
        settings=SETTINGS,
        monotonic_ns=stage.clock.monotonic_ns,
        random=random.Random(1),
        hand_over=lambda hand_off: applied.extend(each.payload for each in hand_off.entries),
        loop=loop,
    )
    engine.consensus.start_election()
    engine.run_turn()
    loop.run()
    engine.submit(Propose(b"a", 1))
    loop.run()
    assert applied == []
    engine.journal.writer.write_pending()
    loop.run()
    assert applied == [b"a"]
