"""Hazard 17: the voters change one at a time, when the entry is applied, and no restart goes back behind that."""

import pytest

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.errors import ChangeRefused, ChangeUnknown, NotLeader
from garbagetruck.cluster.raft.journal.format import Metadata
from garbagetruck.cluster.raft.log import AddVoter, RemoveVoter, Role
from garbagetruck.cluster.raft.membership import Changed, ChangeVoters, VoterChanger
from garbagetruck.cluster.raft.voters import LEARNER_LAG_ENTRIES_MAX, VoterChange
from tests.unit.raft.stage import SETTINGS, Stage, StageNode
from tests.unit.raft.voter_changes import ADD_4, ADD_5, Unmet, acknowledge, ask, command, leader, write

REMOVE_1 = VoterChange("remove", "n1", "disk-n1", {"n2": "", "n3": ""})


def meet(node: StageNode, node_id: str) -> None:
    """Connect a learner."""
    node.connections.set_peers(frozenset({*node.connections.vacant, node_id}))
    node.connect(node_id)


def reason(answer: Changed) -> str:
    assert isinstance(answer.failure, ChangeRefused)
    return answer.failure.reason


class TestALeader:
    def test_learner_becomes_voter_when_change_is_applied(self, stage: Stage) -> None:
        node = leader(stage)
        meet(node, "n4")
        acknowledge(node, "n4")
        assert ask(node, AddVoter("n4", "disk-n4")) is None
        assert "n4" not in node.voters.ids, "it is not committed yet"
        acknowledge(node, "n4")
        assert "n4" not in node.voters.ids, "a learner's acknowledgement counts for nothing"
        acknowledge(node, "n2")
        assert node.voters.disks == {f"n{i}": f"disk-n{i}" for i in (1, 2, 3, 4)}, "and the disks are known from now on"
        assert {each.id for each in node.consensus.otherNodes} == {"n2", "n3", "n4"}
        node.propose(b"x")
        acknowledge(node, "n2")
        assert node.payloads == [], "two of four are no majority"
        acknowledge(node, "n4")
        assert node.payloads == [b"x"]

    def test_second_change_is_refused_while_one_is_pending(self, stage: Stage) -> None:
        """This rule makes any two majorities overlap. pysyncobj does not enforce it (1361)."""
        node = leader(stage)
        for learner in ("n4", "n5"):
            meet(node, learner)
            acknowledge(node, learner)
        assert ask(node, AddVoter("n4", "disk-n4")) is None
        assert reason(ask(node, AddVoter("n5", "disk-n5"))) == "another change is under way"
        assert reason(ask(node, RemoveVoter("n3"))) == "another change is under way"
        acknowledge(node, "n2", "n4")
        assert ask(node, AddVoter("n5", "disk-n5")) is None

    def test_a_change_waits_for_an_entry_of_the_leaders_own_term(self, stage: Stage) -> None:
        node = stage.node("n1")
        node.elect("n2")
        assert reason(ask(node, RemoveVoter("n3"))) == "this leader has not applied an entry of its own term yet"

    def test_a_learner_that_is_far_behind_is_not_made_a_voter(self, stage: Stage) -> None:
        node = leader(stage)
        meet(node, "n4")
        acknowledge(node, "n4")
        node.propose(*(b"%d" % number for number in range(LEARNER_LAG_ENTRIES_MAX + 1)))
        acknowledge(node, "n2", "n3")
        refused = reason(ask(node, AddVoter("n4", "disk-n4")))
        assert (
            refused == f"n4 is {LEARNER_LAG_ENTRIES_MAX + 1} entries behind, and {LEARNER_LAG_ENTRIES_MAX} is the limit"
        )

    @pytest.mark.parametrize(
        ("change", "why"),
        [
            (AddVoter("n3", "disk-n3"), "n3 is already a voter"),
            (AddVoter("n4", ""), "it is not known which disk n4 has"),
            (AddVoter("n4", "other"), "n4 is connected, but reports the disk id disk-n4 instead of other"),
            (AddVoter("n5", "disk-n5"), "n5 is not connected"),
            (AddVoter("n9", "disk-n9"), "the disk disk-n9 was removed; n9 needs an empty folder"),
            (RemoveVoter("n4"), "n4 is not a voter"),
            (RemoveVoter("n1"), "n1 is the leader; transfer the leadership before removing it"),
        ],
    )
    def test_i11_invalid_change_leaves_log_unchanged(
        self, stage: Stage, change: AddVoter | RemoveVoter, why: str
    ) -> None:
        node = leader(stage)
        meet(node, "n4")
        acknowledge(node, "n4")
        before = node.log
        assert reason(ask(node, change)) == why
        assert node.log == before

    def test_change_needs_connected_majority(self, stage: Stage) -> None:
        node = leader(stage)
        node.disconnect("n3")
        assert (
            reason(ask(node, RemoveVoter("n2")))
            == "only 1 of the resulting 2 voters are connected; a majority is needed"
        )
        assert ask(node, RemoveVoter("n3")) is None

    def test_change_is_refused_in_old_term_or_transfer(self, stage: Stage) -> None:
        node = leader(stage)
        stale = ask(node, RemoveVoter("n3"), term=0)
        assert isinstance(stale.failure, NotLeader)
        request = ChangeVoters(1, RemoveVoter("n3"), 1)
        refused = VoterChanger("n1", Unmet()).propose(request, node.consensus, node.guard, is_transferring=True)
        assert refused is not None
        assert reason(refused) == "leadership is being handed over"

    def test_change_result_is_applied_or_unknown(self, stage: Stage) -> None:
        node, changer = leader(stage), VoterChanger("n1", Unmet())
        assert ask(node, RemoveVoter("n3"), changer) is None
        assert changer.poll_outcome(node.consensus) is None
        acknowledge(node, "n2")
        assert changer.poll_outcome(node.consensus) is None, "this node could still forget it"
        write(node)
        assert changer.poll_outcome(node.consensus) == Changed(1)
        assert changer.poll_outcome(node.consensus) is None
        meet(node, "n4")
        acknowledge(node, "n4", "n2")
        assert ask(node, AddVoter("n4", "disk-n4"), changer) is None
        node.consensus.advance_term(7)
        answer = changer.poll_outcome(node.consensus)
        assert answer is not None
        assert isinstance(answer.failure, ChangeUnknown)

    def test_leader_steps_down_on_own_removal(self, stage: Stage) -> None:
        node = leader(stage)
        node.between = lambda: node.consensus.propose_change(REMOVE_1)
        node.tick()
        node.between = lambda: None
        acknowledge(node, "n2")
        assert node.consensus.role is Role.FOLLOWER
        assert node.voters.removed
        node.stand_for_election()
        assert node.consensus.role is Role.FOLLOWER

    def test_removed_follower_learns_of_commit_safely(self, stage: Stage) -> None:
        """`raftMatchIndex` has no entry for a node that pysyncobj does not know (1101)."""
        node = leader(stage)
        assert ask(node, RemoveVoter("n3")) is None
        node.sent("n3")
        acknowledge(node, "n2")
        stage.clock.advance(SETTINGS.heartbeat_ms + 1)
        node.tick()
        heard = [each for each in node.sent("n3") if isinstance(each, wire.AppendEntries)]
        assert heard[-1].commit_index == node.journal.last_index
        node.disconnect("n3")
        node.guard.deliver("n3", wire.NextIndex(1, 3, False, True))
        assert "n3" not in {each.id for each in node.consensus.readonlyNodes}


class TestAFollower:
    def test_change_takes_effect_on_apply_not_append(self, stage: Stage) -> None:
        node = stage.node("n2")
        node.hear("n1", wire.AppendEntries(1, 1, 1, 0, [(b"\1", 2, 1), (command(ADD_4), 3, 1)]))
        node.tick()
        assert "n4" not in node.voters.ids
        node.hear("n1", wire.AppendEntries(1, 3, 3, 1, []))
        node.tick()
        assert node.voters.ids == {"n1", "n2", "n3", "n4"}

    def test_election_uses_committed_configuration(self, stage: Stage) -> None:
        """pysyncobj's own election comes before applying in a tick (635)."""
        node = stage.node("n2")
        node.hear("n1", wire.AppendEntries(1, 3, 1, 0, [(b"\1", 2, 1), (command(ADD_4), 3, 1)]))
        node.stand_for_election()
        node.hear("n3", wire.Vote(node.consensus.term))
        assert node.consensus.role is Role.CANDIDATE, "two of four are no majority"

    def test_non_voter_is_excluded_from_elections(self, stage: Stage) -> None:
        node = stage.node("n2")
        meet(node, "n4")
        removal = VoterChange("remove", "n3", "", {"n1": "", "n2": ""})
        node.hear("n1", wire.AppendEntries(1, 3, 1, 0, [(b"\1", 2, 1), (command(removal), 3, 1)]))
        node.tick()
        node.stand_for_election()
        for stranger in ("n3", "n4"):
            node.hear(stranger, wire.Vote(node.consensus.term))
        assert node.consensus.role is Role.CANDIDATE
        assert node.refusals.counts["vote of a node that does not vote"] == 2
        node.hear("n1", wire.Vote(node.consensus.term))
        assert node.consensus.role is Role.LEADER

    def test_non_voter_grants_vote_when_asked(self, stage: Stage) -> None:
        """It may be a voter and not have heard of it; then the others may need it."""
        node = stage.node("n2")
        node.voters.set_initial({"n1": "", "n3": ""}, is_founder=False)
        stage.clock.advance(10_000)
        node.hear("n3", wire.RequestVote(5, 1, 0))
        assert wire.Vote(5) in node.sent("n3")
        node.stand_for_election()
        assert node.consensus.role is Role.FOLLOWER

    def test_wrong_voter_list_is_fixed_before_election(self, stage: Stage) -> None:
        """pysyncobj applies changes to what it began with; an entry says what there is."""
        node = stage.node("n2")
        learnt = VoterChange("add", "n2", "disk-n2", {"n1": "", "n2": "disk-n2", "n4": "", "n5": ""})
        node.hear("n1", wire.AppendEntries(1, 3, 1, 0, [(b"\1", 2, 1), (command(learnt), 3, 1)]))
        node.tick()
        assert {each.id for each in node.consensus.otherNodes} == {"n1", "n3"}
        node.stand_for_election()
        assert node.consensus.role is Role.FOLLOWER
        node.sent("n1")
        node.tick()
        assert {each.id for each in node.consensus.otherNodes} == {"n1", "n4", "n5"}
        answers = [each for each in node.sent("n1") if isinstance(each, wire.NextIndex)]
        assert [each.next_index for each in answers] == [4]
        assert node.consensus.applied_index == 3
        assert len(node.journal) == 3
        node.stand_for_election()
        assert node.consensus.role is Role.CANDIDATE


class TestARestart:
    """n4 and then n5 joined {n1, n2, n3}. Now n2 and n3 are no majority, while n1, n4 and n5 are one."""

    def crashed(self, stage: Stage) -> StageNode:
        node = stage.node("n2", folder="n2")
        node.hear("n1", wire.AppendEntries(1, 3, 1, 0, [(b"\1", 2, 1), (command(ADD_4), 3, 1), (command(ADD_5), 4, 1)]))
        write(node)
        node.crash()
        return stage.node("n2", folder="n2")

    def test_second_last_change_counts_as_committed(self, stage: Stage) -> None:
        node = self.crashed(stage)
        assert node.journal.getRaftCommitIndex() == 3
        node.stand_for_election()
        node.hear("n3", wire.Vote(node.consensus.term))
        assert node.consensus.role is Role.CANDIDATE
        assert node.voters.ids == {"n1", "n2", "n3", "n4"}

    def test_without_inferred_commit_minority_can_elect(self, stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(Metadata, "with_commit_implied_by_voter_changes", lambda found, _changes: found)
        node = self.crashed(stage)
        node.stand_for_election()
        node.hear("n3", wire.Vote(node.consensus.term))
        assert node.consensus.role is Role.LEADER, "by two of the five"

    def test_applied_change_survives_crash(self, stage: Stage) -> None:
        """So that a node that was removed may be turned off, and the others do not wait for it after a restart."""
        node = stage.node("n2", folder="n2")
        node.hear("n1", wire.AppendEntries(1, 3, 1, 0, [(b"\1", 2, 1), (command(REMOVE_1), 3, 1)]))
        node.tick()
        write(node)
        node.crash()
        again = stage.node("n2", folder="n2")
        again.tick()
        assert again.voters.ids == {"n2", "n3"}
