"""Hazard 17: after a seal, even a restarted node does not count votes by the previous configuration."""

import pytest

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.log import Role, SealVoters
from garbagetruck.cluster.raft.membership import Changed, VoterChanger
from garbagetruck.cluster.raft.voters import VoterChange
from tests.unit.raft.stage import Stage
from tests.unit.raft.voter_changes import ADD_4, FOUNDERS, Unmet, acknowledge, ask, command, leader, write

REMOVE_4, SEAL = VoterChange("remove", "n4", "disk-n4", FOUNDERS), VoterChange("add", "n1", "disk-n1", FOUNDERS)


def test_seal_commits_without_changing_voters(stage: Stage) -> None:
    node, changer = leader(stage), VoterChanger("n1", Unmet())
    others, voters, last_index = {*node.consensus.otherNodes}, node.voters.ids, node.journal.last_index
    assert ask(node, SealVoters(), changer) is None
    assert node.journal.voter_changes_after(last_index), "it is an entry like every change"
    acknowledge(node, "n2")
    write(node)
    assert changer.poll_outcome(node.consensus) == Changed(1)
    assert (node.consensus.otherNodes, node.voters.ids, node.voters.votes) == (others, voters, True)
    node.propose(b"x")
    acknowledge(node, "n3")
    assert node.payloads == [b"x"]


@pytest.mark.parametrize("is_sealed", [True, False])
def test_i4_sealed_removal_survives_restart(stage: Stage, *, is_sealed: bool) -> None:
    """n4 was removed and n1 is lost. Neither n2 nor n3 has stored the commit of the removal.

    By the previous configuration they are two of four, and could never form a majority.
    """
    node = stage.node("n2", folder="n2")
    changes = [ADD_4, REMOVE_4, *([SEAL] if is_sealed else [])]
    entries = [(b"\1", 2, 1), *((command(each), index, 1) for index, each in enumerate(changes, 3))]
    node.hear("n1", wire.AppendEntries(1, 3, 1, 0, entries))
    write(node)
    node.crash()
    again = stage.node("n2", folder="n2")
    again.stand_for_election()
    again.hear("n3", wire.Vote(again.consensus.term))
    assert again.consensus.role is (Role.LEADER if is_sealed else Role.CANDIDATE)


@pytest.mark.parametrize("is_sealed", [True, False])
def test_i4_sealed_promotion_survives_leader_loss(stage: Stage, *, is_sealed: bool) -> None:
    """n1 and n2 were the voters. n1 promoted n3, and was lost with its disk. n2 has the change, and needs n3's vote."""
    node = stage.node("n2", folder="n2")
    two = {"n1": "disk-n1", "n2": "disk-n2"}
    three = {**two, "n3": "disk-n3"}
    changes = [VoterChange("remove", "n3", "", two), VoterChange("add", "n3", "disk-n3", three)]
    if is_sealed:
        changes.append(VoterChange("add", "n1", "disk-n1", three))
    entries = [(b"\1", 2, 1), *((command(each), index, 1) for index, each in enumerate(changes, 3))]
    node.hear("n1", wire.AppendEntries(1, 3, 1, 0, entries))
    write(node)
    node.crash()
    again = stage.node("n2", folder="n2")
    again.stand_for_election()
    again.hear("n3", wire.Vote(again.consensus.term))
    assert again.consensus.role is (Role.LEADER if is_sealed else Role.CANDIDATE)


def test_i4_wrong_join_list_does_not_block_election(stage: Stage) -> None:
    """Three of four voters joined with a list that named a learner, and restart together.

    If pysyncobj counted that learner, all of them would wait for a leader to correct it.
    """
    node = stage.node("n2", folder="n2")  # n3 is the stranger: no entry says anything of it
    change = VoterChange("add", "n4", "disk-n4", {"n1": "disk-n1", "n2": "disk-n2", "n4": "disk-n4"})
    node.hear("n1", wire.AppendEntries(1, 3, 1, 0, [(b"\1", 2, 1), (command(change), 3, 1)]))
    node.tick()
    write(node)
    node.crash()
    again = stage.node("n2", folder="n2")
    assert {each.id for each in again.consensus.otherNodes} == {"n1", "n4"}
    again.stand_for_election()
    again.hear("n1", wire.Vote(again.consensus.term))
    assert again.consensus.role is Role.LEADER
