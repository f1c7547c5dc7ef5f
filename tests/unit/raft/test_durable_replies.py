"""Hazards 4 and 5 in the transport: votes and acknowledgements are sent and counted only when durable."""

from collections.abc import Callable

import pytest

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.journal.log import Journal
from garbagetruck.cluster.raft.log import Role
from garbagetruck.cluster.raft.voters import VoterChange
from tests.unit.raft.stage import SETTINGS, Stage, StageNode, appending


class SlowDisk:
    """A durability that the test advances."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.durable_index = 1
        self.term_and_vote_durable = self.metadata_durable = True
        self._waiting: list[Callable[[], None]] = []

    def call_when_durable(self, callback: Callable[[], None]) -> None:
        self._waiting.append(callback)

    def come_to(self, index: int) -> None:
        """Entries up to `index`, and the term and the vote, are durable."""
        self.durable_index = index
        self.term_and_vote_durable = self.metadata_durable = True
        waiting, self._waiting = self._waiting, []
        for callback in waiting:
            callback()


@pytest.fixture
def node(stage: Stage) -> StageNode:
    return stage.node("n1", durability=SlowDisk)


def disk(node: StageNode) -> SlowDisk:
    assert isinstance(node.durability, SlowDisk)
    return node.durability


def told(node: StageNode, peer_id: str) -> list[wire.AppendEntries]:
    return [message for message in node.sent(peer_id) if isinstance(message, wire.AppendEntries)]


def acknowledged(node: StageNode, peer_id: str) -> list[int]:
    return [message.next_index - 1 for message in node.sent(peer_id) if isinstance(message, wire.NextIndex)]


class TestAChangeOfTheVoters:
    def test_removal_commit_is_announced_once_durable(self, stage: Stage, node: StageNode) -> None:
        """The removed node would exit for good. A restarted leader that forgot the commit would wait for its vote."""
        node.elect("n2")
        disk(node).come_to(node.journal.last_index)
        change = VoterChange("remove", "n3", "disk-n3", {"n1": "", "n2": ""})
        node.between = lambda: node.consensus.propose_change(change)
        node.tick()
        node.between = lambda: None
        index = node.journal.last_index
        disk(node).come_to(index)
        disk(node).metadata_durable = False
        node.sent("n3")
        node.hear("n2", wire.NextIndex(1, index + 1, False, True))
        node.tick()
        assert node.voters.ids == {"n1", "n2"}
        assert [each.commit_index for each in told(node, "n3")] == [index - 1]
        disk(node).come_to(index)
        stage.clock.advance(SETTINGS.heartbeat_ms + 1)
        node.tick()
        assert told(node, "n3")[-1].commit_index == index


class TestAFollower:
    def test_i2_acknowledges_only_durable_entries(self, node: StageNode) -> None:
        node.hear("n2", appending(1, 1, 0, [1, 1, 1]))
        assert acknowledged(node, "n2") == []
        disk(node).come_to(3)
        assert acknowledged(node, "n2") == [3]

    def test_answers_a_heartbeat_although_its_disk_stalls(self, node: StageNode) -> None:
        """Else the leader would take it for dead, and step down."""
        node.hear("n2", appending(1, 1, 0, [1, 1, 1]), appending(1, 4, 1))
        assert acknowledged(node, "n2") == [1]
        disk(node).come_to(4)
        assert acknowledged(node, "n2") == [4, 4]

    def test_reply_does_not_wait_for_commit_index_sync(self, node: StageNode) -> None:
        disk(node).metadata_durable = False
        node.hear("n2", appending(1, 1, 0))
        assert acknowledged(node, "n2") == [1]

    def test_deferred_ack_is_dropped_on_leader_change(self, node: StageNode) -> None:
        node.hear("n2", appending(1, 1, 0, [1, 1, 1]))
        node.hear("n3", appending(2, 1, 0, [2]))
        node.sent("n2")
        disk(node).come_to(2)
        assert acknowledged(node, "n2") == []
        assert acknowledged(node, "n3")[-1] == 2

    def test_acknowledgement_waits_for_durable_term(self, node: StageNode) -> None:
        disk(node).term_and_vote_durable = False
        node.hear("n2", appending(1, 1, 0))
        assert node.sent("n2") == []
        disk(node).come_to(1)
        assert acknowledged(node, "n2") == [1]

    def test_a_refusal_waits_for_the_term_too(self, node: StageNode) -> None:
        disk(node).term_and_vote_durable = False
        node.hear("n2", appending(1, 9, 1))
        assert node.sent("n2") == []
        disk(node).come_to(1)
        assert node.sent("n2") == [wire.NextIndex(1, 2, reset=True, success=False)]


class TestAVoter:
    def test_i2_vote_is_sent_once_durable(self, stage: Stage, node: StageNode) -> None:
        stage.clock.advance(SETTINGS.election_timeout_ms_min)
        disk(node).term_and_vote_durable = False
        node.hear("n2", wire.RequestVote(1, 9, 1))
        assert node.sent("n2") == []
        disk(node).come_to(1)
        assert node.sent("n2") == [wire.Vote(1)]

    def test_a_vote_of_a_term_that_is_over_is_not_given(self, stage: Stage, node: StageNode) -> None:
        stage.clock.advance(SETTINGS.election_timeout_ms_min)
        disk(node).term_and_vote_durable = False
        node.hear("n2", wire.RequestVote(1, 9, 1))
        node.hear("n3", appending(2, 1, 0))
        disk(node).come_to(1)
        assert node.sent("n2") == []


class TestACandidate:
    def test_i2_vote_requests_wait_for_own_durable_vote(self, node: StageNode) -> None:
        disk(node).term_and_vote_durable = False
        node.consensus.start_election()
        assert node.sent("n2") == []
        disk(node).come_to(1)
        assert node.sent("n2") == [wire.RequestVote(1, 1, 0)]


class TestALeader:
    def test_i2_hazard_5_leader_commit_waits_for_own_disk(self, node: StageNode) -> None:
        node.elect("n2")
        node.propose(b"a")
        node.hear("n2", wire.NextIndex(1, 4, reset=False, success=True))
        node.tick()
        assert node.consensus.role is Role.LEADER
        assert node.consensus.commit_index == 1
        disk(node).come_to(3)
        node.tick()
        assert node.consensus.commit_index == 3

    def test_deferred_ack_does_not_count_in_later_term(self, node: StageNode) -> None:
        node.elect("n2")
        node.propose(b"a")
        node.hear("n2", wire.NextIndex(1, 4, reset=False, success=True))
        node.hear("n3", appending(2, 1, 0, [2, 2]))
        node.elect("n3")
        disk(node).come_to(3)
        node.tick()
        assert node.consensus.commit_index == 1
