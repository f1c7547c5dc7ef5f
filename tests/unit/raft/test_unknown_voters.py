"""An unknown node is admitted if it claims to vote by an entry that is not applied here yet."""

from pathlib import Path

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.connections import GUESTS_MAX, Admission
from garbagetruck.cluster.raft.settings import Identity
from garbagetruck.cluster.raft.storage import PeerDisks, VoterDisks
from garbagetruck.cluster.raft.tls import PeerNames
from garbagetruck.cluster.raft.voters import Voters
from tests.unit.raft.links import voting
from tests.unit.raft.stage import Stage, appending
from tests.unit.raft.voters import FOUR, adding, removing


class TestAdmission:
    """n2 has applied the founding only."""

    def admission(self, tmp_path: Path, voters: Voters) -> Admission:
        disks = VoterDisks(voters, PeerDisks(tmp_path / "peers.json"), lambda _node_id: "")
        return Admission(Identity("c", "n2", "disk-n2"), frozenset({"n1", "n3"}), disks, voters=voters)

    def hello(self, node_id: str, voting_since: int) -> wire.Hello:
        return wire.Hello(wire.PROTOCOL, "c", 1, node_id, f"disk-{node_id}", "n2", 2, voting_since, "")

    def test_unknown_voter_is_admitted_but_not_counted(self, tmp_path: Path) -> None:
        voters = voting("n2", "n1", "n3")
        admission, hello = self.admission(tmp_path, voters), self.hello("n4", 5)
        assert admission.reason_to_refuse(hello, None, None) is None
        assert not admission.should_count_responses(hello)
        assert admission.reason_to_refuse(self.hello("n4", 0), None, None) == "not a member"
        assert admission.reason_to_refuse(self.hello("n2", 5), None, None) == "not a member", (
            "it bears this node's own name"
        )
        nobody = PeerNames(frozenset(), frozenset())
        assert admission.reason_to_refuse(hello, None, nobody) == "certificate of another node"

    def test_guest_status_follows_applied_changes(self, tmp_path: Path) -> None:
        voters = voting("n2", "n1", "n3")
        admission, hello = self.admission(tmp_path, voters), self.hello("n4", 5)
        voters.apply(5, adding("n4", FOUR))
        assert admission.should_count_responses(hello)
        assert admission.reason_to_refuse(hello, None, None) is None
        voters.apply(7, removing("n4", FOUR))
        assert not admission.is_allowed_sender(hello)
        assert admission.reason_to_refuse(hello, None, None) == "not a member"


class TestConnections:
    def test_guest_may_lead_but_its_answers_do_not_count(self, stage: Stage) -> None:
        node = stage.node("n1")
        link = node.accept()
        link.hear(wire.Hello(wire.PROTOCOL, "c", 1, "n4", "disk-n4", "n1", 2, 5))
        stage.clock.advance(10_000)
        link.hear(wire.RequestVote(7, 1, 0))
        assert wire.Vote(7) in link.sent
        link.hear(wire.Vote(7))
        assert node.refusals.counts == {"answer of a disk that does not count yet": 1}
        link.hear(appending(7, 1, 0, [7]))
        assert node.consensus.leader == "n4"
        assert [each.next_index for each in link.sent if isinstance(each, wire.NextIndex)] == [3]
        assert "n4" not in node.connections.connected

    def test_promoted_guest_is_not_dialled_while_connected(self, stage: Stage) -> None:
        node = stage.node("n1")
        link = node.accept()
        link.hear(wire.Hello(wire.PROTOCOL, "c", 1, "n4", "disk-n4", "n1", 2, 5))
        node.connections.set_peers(frozenset({"n2", "n3"}))
        assert link.is_open, "it may bring the change by which it votes"
        node.connections.set_peers(frozenset({"n2", "n3", "n4"}))
        assert not node.connections.vacant["n4"].is_set()
        link.abort()
        assert node.connections.vacant["n4"].is_set()

    def test_guest_without_vote_is_disconnected(self, stage: Stage) -> None:
        node = stage.node("n1")
        link = node.accept()
        link.hear(wire.Hello(wire.PROTOCOL, "c", 1, "n4", "disk-n4", "n1", 2, 5))
        node.voters.apply(7, removing("n3", dict.fromkeys(("n1", "n2", "n3"), "")))
        node.connections.recheck_admission()
        assert not link.is_open

    def test_guests_are_bounded(self, stage: Stage) -> None:
        node = stage.node("n1")
        for number in range(GUESTS_MAX + 1):
            node.accept().hear(wire.Hello(wire.PROTOCOL, "c", 1, f"x{number}", "d", "n1", 2, 9))
        assert node.refusals.counts == {"too many guests": 1}
        assert node.connections.connected == {"n2", "n3"}
