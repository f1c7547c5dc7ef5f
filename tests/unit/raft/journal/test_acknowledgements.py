"""Hazard 4, through pysyncobj and the real transport: nothing is acknowledged or committed before it is durable.

The disks write only when the test asks. Each guard also has a test of what happens without it.
"""

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.journal.log import Journal
from garbagetruck.cluster.raft.log import Role
from tests.unit.raft.stage import AlreadyDurable, Stage, StageNode, appending


def itself(journal: Journal) -> Journal:
    return journal


def write(node: StageNode) -> None:
    """Write the pending records."""
    while node.journal.writer.write_pending():
        pass
    node.journal.process_completed_writes()


def written(stage: Stage, *, guarded: bool = True) -> StageNode:
    node = stage.node("n1", durability=itself if guarded else AlreadyDurable)
    write(node)
    return node


def answers(node: StageNode, peer_id: str) -> list[int]:
    """How far each acknowledgement went that was sent to `peer_id`."""
    return [each.next_index - 1 for each in node.sent(peer_id) if isinstance(each, wire.NextIndex) and each.success]


def votes(node: StageNode, peer_id: str) -> list[wire.Message]:
    return [each for each in node.sent(peer_id) if isinstance(each, wire.Vote | wire.RequestVote)]


def leading(stage: Stage, *, guarded: bool = True) -> StageNode:
    """A leader of term 1, whose disk has come as far as the election."""
    node = written(stage, guarded=guarded)
    node.stand_for_election()
    write(node)
    node.hear("n2", wire.Vote(1))
    assert node.consensus.role is Role.LEADER
    write(node)
    node.tick()
    return node


class TestAFollower:
    def test_i2_entries_are_acknowledged_once_durable(self, stage: Stage) -> None:
        node = written(stage)
        node.hear("n2", appending(1, 1, 0, [1, 1]))
        assert answers(node, "n2") == []
        write(node)
        assert answers(node, "n2") == [3]

    def test_slow_disk_still_answers_heartbeats(self, stage: Stage) -> None:
        node = written(stage)
        node.hear("n2", appending(1, 1, 0))
        write(node)
        node.sent("n2")
        node.hear("n2", appending(1, 1, 0, [1, 1]), appending(1, 3, 1), appending(1, 3, 1))
        assert answers(node, "n2") == [1, 1]
        write(node)
        assert answers(node, "n2")[-1] == 3

    def test_unguarded_follower_acknowledges_before_sync(self, stage: Stage) -> None:
        node = written(stage, guarded=False)
        node.hear("n2", appending(1, 1, 0, [1, 1]))
        assert answers(node, "n2") == [3]
        assert node.journal.durable_index == 1

    def test_i2_vote_is_sent_once_durable(self, stage: Stage) -> None:
        node = written(stage)
        node.hear("n2", wire.RequestVote(1, 1, 0, transfer=True))
        assert node.journal.getVotedForNodeId() == "n2"
        assert votes(node, "n2") == []
        write(node)
        assert votes(node, "n2") == [wire.Vote(1)]

    def test_unguarded_follower_votes_before_sync(self, stage: Stage) -> None:
        node = written(stage, guarded=False)
        node.hear("n2", wire.RequestVote(1, 1, 0, transfer=True))
        assert votes(node, "n2") == [wire.Vote(1)]
        assert not node.journal.term_and_vote_durable

    def test_vote_of_superseded_term_is_not_sent(self, stage: Stage) -> None:
        node = written(stage)
        node.hear("n2", wire.RequestVote(1, 1, 0, transfer=True))
        node.hear("n3", wire.RequestVote(2, 1, 0, transfer=True))
        write(node)
        assert votes(node, "n2") == []
        assert votes(node, "n3") == [wire.Vote(2)]

    def test_truncated_entries_are_not_acknowledged(self, stage: Stage) -> None:
        node = written(stage)
        node.hear("n2", appending(1, 1, 0, [1, 1, 1]))
        node.hear("n3", appending(2, 1, 0, [2]))
        write(node)
        assert 4 not in answers(node, "n2")
        assert answers(node, "n3")[-1] == 2

    def test_acknowledgements_and_votes_survive_crash(self, stage: Stage) -> None:
        node = stage.node("n1", durability=itself, folder="one")
        write(node)
        node.hear("n2", wire.RequestVote(3, 1, 0, transfer=True))
        write(node)
        node.hear("n2", appending(3, 1, 0, [3, 3]))
        write(node)
        acknowledged = max(answers(node, "n2"))
        node.crash()
        again = stage.node("n1", durability=itself, folder="one")
        assert again.journal.last_index >= acknowledged == 3
        again.hear("n3", wire.RequestVote(3, 9, 3, transfer=True))
        write(again)
        assert votes(again, "n3") == []


class TestACandidate:
    def test_i2_vote_requests_wait_for_own_durable_vote(self, stage: Stage) -> None:
        node = written(stage)
        node.stand_for_election()
        assert votes(node, "n2") == votes(node, "n3") == []
        write(node)
        assert [type(each) for each in votes(node, "n2") + votes(node, "n3")] == [wire.RequestVote] * 2


class TestALeader:
    def test_i2_leader_commits_only_own_durable_entries(self, stage: Stage) -> None:
        node = leading(stage)
        node.propose(b"a", b"b")
        last = node.journal.last_index
        node.hear("n2", wire.NextIndex(1, last + 1, reset=False, success=True))
        node.tick()
        assert node.consensus.commit_index <= node.journal.durable_index < last
        write(node)
        node.tick()
        assert node.consensus.commit_index == last

    def test_unguarded_leader_commits_before_sync(self, stage: Stage) -> None:
        node = leading(stage, guarded=False)
        node.propose(b"a", b"b")
        last = node.journal.last_index
        node.hear("n2", wire.NextIndex(1, last + 1, reset=False, success=True))
        node.tick()
        assert node.consensus.commit_index == last > node.journal.durable_index

    def test_sends_entries_before_they_are_durable(self, stage: Stage) -> None:
        """Both write at the same time."""
        node = leading(stage)
        node.sent("n2")
        node.propose(b"a")
        sent = [each for each in node.sent("n2") if isinstance(each, wire.AppendEntries)]
        assert any(each.entries for each in sent)
        assert node.journal.durable_index < node.journal.last_index
