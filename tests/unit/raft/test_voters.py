"""Hazard 17: whose votes count, by the configuration that was applied."""

from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.disk import REAL_DISK
from garbagetruck.cluster.raft.errors import JournalDamaged
from garbagetruck.cluster.raft.log import Role
from garbagetruck.cluster.raft.snapshots.format import SnapshotHeader, decode_header, encode_header
from garbagetruck.cluster.raft.storage import Founding, PeerDisks, VoterDisks, load_or_create_founding_file
from garbagetruck.cluster.raft.voters import MARK, NAME_CHARS_MAX, VOTERS_MAX, Voters, decode_change, encode_change
from tests.unit.raft.links import voting
from tests.unit.raft.stage import Stage, appending
from tests.unit.raft.voters import FOUR, KNOWN, adding, removing

TRIO = dict.fromkeys(("n1", "n2", "n3"), "")
NO_RECORD = dict.fromkeys(KNOWN, "")


class TestVoters:
    def test_majority_counts_only_current_voters(self) -> None:
        voters = voting("n1", "n2", "n3")
        assert voters.is_majority({"n2"})
        voters.apply(5, adding("n4", FOUR))
        assert not voters.is_majority({"n2"})
        assert not voters.is_majority({"n2", "n9"}), "who does not vote does not count"
        assert voters.is_majority({"n2", "n4"})

    def test_learner_cannot_form_majority(self) -> None:
        learner = Voters("n4", "disk-n4")
        learner.set_initial(TRIO, is_founder=False)
        assert (learner.votes, learner.is_certain) == (False, False)
        assert not learner.is_majority({"n1", "n2", "n3"})
        learner.apply(5, adding("n4", FOUR))
        assert (learner.votes, learner.is_certain, learner.voting_since) == (True, True, 5)

    def test_a_node_alone_is_a_majority(self) -> None:
        voters = voting("n1", "n2")
        assert (voters.is_sole_voter, voters.is_majority(set())) == (False, False)
        voters.apply(5, removing("n2", {"n1": "disk-n1", "n2": "disk-n2"}))
        assert voters.is_sole_voter
        assert voters.is_majority(set())

    def test_own_removal_is_permanent(self) -> None:
        voters = voting("n1", "n2", "n3")
        voters.apply(5, removing("n1", KNOWN))
        assert voters.removed
        assert not voters.votes
        voters.apply(9, adding("n1", KNOWN))
        assert voters.removed

    def test_a_name_on_another_disk_is_another_node(self) -> None:
        """It applies what was so before its time: that a node of its name voted, and was removed."""
        successor = Voters("n3", "second")
        successor.set_initial(dict.fromkeys(("n1", "n2"), ""), is_founder=False)
        successor.apply(5, adding("n4", FOUR))
        assert not successor.votes
        successor.apply(7, removing("n3", FOUR, "disk-n3"))
        assert not successor.removed
        successor.apply(9, adding("n3", {"n1": "", "n3": "second"}))
        assert successor.votes

    def test_founder_missing_from_snapshot_is_removed(self) -> None:
        voters = voting("n3", "n1", "n2")
        voters.restore(20, {"n1": "disk-n1", "n2": "disk-n2"})
        assert voters.removed

    def test_learner_missing_from_snapshot_is_not_removed(self) -> None:
        learner = Voters("n4", "disk-n4")
        learner.set_initial(TRIO, is_founder=False)
        learner.restore(20, KNOWN)
        assert not learner.removed
        assert learner.is_certain

    def test_snapshot_without_voters_implies_founders(self) -> None:
        voters = voting("n1", "n2", "n3")
        voters.restore(20, None)
        assert voters.disks == TRIO
        assert voters.votes

    def test_past_configurations_are_kept_until_pruned(self) -> None:
        voters = voting("n1", "n2", "n3")
        voters.apply(5, adding("n4", FOUR))
        voters.apply(9, removing("n2", FOUR))
        assert [sorted(voters.configuration_at(index)) for index in (4, 5, 8, 9)] == [
            ["n1", "n2", "n3"],
            ["n1", "n2", "n3", "n4"],
            ["n1", "n2", "n3", "n4"],
            ["n1", "n3", "n4"],
        ]
        voters.forget_configurations_before(7)
        assert voters.configuration_at(7) == FOUR
        with pytest.raises(StopIteration):
            voters.configuration_at(4)


class TestSnapshots:
    def test_snapshot_omits_voters_before_first_change(self) -> None:
        """So nodes at feature level 1 can read it."""
        voters = voting("n1", "n2", "n3")
        assert voters.configuration_for_snapshot(9) is None
        voters.restore(20, None)
        assert voters.configuration_for_snapshot(30) is None
        voters.apply(31, adding("n4", FOUR))
        assert voters.configuration_for_snapshot(31) == FOUR
        assert voters.configuration_for_snapshot(30) is None
        voters.apply(33, removing("n4", {**TRIO, "n4": ""}))
        assert voters.configuration_for_snapshot(33) == TRIO, "a node that joined does not know the founders"

    def test_snapshot_header_fits_largest_voter_list(self) -> None:
        disks = {f"{i:02}".ljust(NAME_CHARS_MAX, "x"): "d" * NAME_CHARS_MAX for i in range(VOTERS_MAX)}
        header = SnapshotHeader("c" * 200, 1, "0" * 32, 2**62, 2**62, 2**62, disks)
        page, _ = encode_header(header)
        assert decode_header(Path("a"), page)[0] == header

    def test_a_header_of_the_former_format_is_read(self) -> None:
        header = SnapshotHeader("c", 1, "id", 9, 3, 2)
        page, _ = encode_header(header)
        assert page[8:12] == (1).to_bytes(4, "little")
        assert decode_header(Path("a"), page)[0].voters is None


class TestTheEntry:
    def test_voter_change_round_trips(self) -> None:
        change = adding("n4", FOUR)
        assert decode_change(encode_change(change)) == change

    def test_change_marker_is_not_valid_msgpack(self) -> None:
        with pytest.raises(msgspec.MsgspecError):
            msgspec.msgpack.decode(MARK)

    @pytest.mark.parametrize(
        "content",
        [
            ["add", "n4", "d", {"n1": ""}],
            ["remove", "n1", "d", {"n1": ""}],
            ["remove", "n1", "d", {}],
            ["swap", "n1", "d", {"n1": ""}],
            ["add", "", "d", {"": ""}],
            ["add", "n1", "d", {"n1": 1}],
            ["add", "n1", "d", {"n1": "", **{f"m{i}": "" for i in range(16)}}],
            ["add", "n1"],
        ],
        ids=range(8),
    )
    def test_malformed_change_is_refused(self, content: object) -> None:
        with pytest.raises(msgspec.MsgspecError):
            decode_change(MARK + msgspec.msgpack.encode(content))
        with pytest.raises(msgspec.MsgspecError):
            decode_change(msgspec.msgpack.encode(content))


class TestTheFounding:
    def test_founding_mark_is_shared_only_by_cofounders(self) -> None:
        mark = Founding(["n1", "n2"], is_founder=True).founders_digest
        assert mark == Founding(["n2", "n1"], is_founder=True).founders_digest
        assert mark != Founding(["n1", "n2", "n3"], is_founder=True).founders_digest
        assert mark != Founding(["n1,n2"], is_founder=True).founders_digest
        assert Founding(["n1", "n2"], is_founder=False).founders_digest == ""

    def test_founding_record_is_written_once(self, tmp_path: Path) -> None:
        first = load_or_create_founding_file(
            REAL_DISK, tmp_path, node_id="n1", members=("n1", "n2"), founders=("n1", "n2"), has_log=False
        )
        assert first == Founding(["n1", "n2"], is_founder=True)
        for founders in (None, ("n1", "n9")):
            again = load_or_create_founding_file(
                REAL_DISK, tmp_path, node_id="n1", members=("n1", "n9"), founders=founders, has_log=True
            )
            assert again == first

    def test_joining_node_starts_with_configured_peers(self, tmp_path: Path) -> None:
        founding = load_or_create_founding_file(
            REAL_DISK, tmp_path, node_id="n4", members=("n1", "n4"), founders=None, has_log=False
        )
        assert founding == Founding(["n1"], is_founder=False)

    def test_founder_refuses_missing_founding_file(self, tmp_path: Path) -> None:
        told = ("n1", "n2", "n3")
        with pytest.raises(JournalDamaged, match=r"founding\.json is damaged: the file is missing"):
            load_or_create_founding_file(REAL_DISK, tmp_path, node_id="n2", members=told, founders=told, has_log=True)
        assert not [*tmp_path.iterdir()]

    def test_joined_node_refuses_missing_founding_file(self, tmp_path: Path) -> None:
        """It would count votes by an unverified list, and exit at the removal of an earlier node of its name."""
        with pytest.raises(JournalDamaged, match=r"founding\.json is damaged: the file is missing"):
            load_or_create_founding_file(
                REAL_DISK, tmp_path, node_id="n4", members=("n1", "n4"), founders=None, has_log=True
            )
        assert not [*tmp_path.iterdir()]

    def test_a_founding_without_this_node_is_refused(self, tmp_path: Path) -> None:
        with pytest.raises(ValueError, match="do not include the node that begins it, n1"):
            load_or_create_founding_file(
                REAL_DISK, tmp_path, node_id="n1", members=("n1", "n2"), founders=("n2",), has_log=False
            )
        assert not [*tmp_path.iterdir()]

    def test_a_damaged_file_is_refused_by_its_name(self, tmp_path: Path) -> None:
        (tmp_path / "founding.json").write_text('{"voters": 3}')
        with pytest.raises(JournalDamaged, match=r"founding\.json is damaged"):
            load_or_create_founding_file(
                REAL_DISK, tmp_path, node_id="n1", members=("n1",), founders=("n1",), has_log=True
            )


class TestDisks:
    def test_configured_disk_overrides_first_seen_disk(self, tmp_path: Path) -> None:
        voters, met = voting("n1", "n2", "n3"), PeerDisks(tmp_path / "peers.json")
        disks = VoterDisks(voters, met, NO_RECORD.__getitem__)
        assert disks.accepts_disk("n2", "met first")
        voters.apply(5, adding("n4", FOUR))
        assert not disks.accepts_disk("n2", "met first")
        assert disks.accepts_disk("n2", "disk-n2")

    def test_learner_disk_is_pinned_only_by_its_record(self, tmp_path: Path) -> None:
        """A folder that connects and is never registered would keep the name from the one that is."""
        met, records = PeerDisks(tmp_path / "peers.json"), {"n5": ""}
        disks = VoterDisks(voting("n1", "n2", "n3"), met, records.__getitem__)
        assert disks.accepts_disk("n5", "never registered")
        assert disks.accepts_disk("n5", "registered")
        assert met.load() == {}
        records["n5"] = "registered"
        assert not disks.accepts_disk("n5", "never registered")
        assert disks.accepts_disk("n5", "registered")

    def test_i2_joiner_cannot_take_founder_name(self, tmp_path: Path) -> None:
        """It may be that founder after its disk was lost: it forgot what it acknowledged, and whom it voted for."""
        met = PeerDisks(tmp_path / "peers.json")
        disks = VoterDisks(voting("n1", "n2", "n3"), met, NO_RECORD.__getitem__)
        assert not disks.accepts_disk("n3", "second", is_founder=False)
        assert met.load() == {}, "nor is it noted as who it says it is"
        assert disks.accepts_disk("n3", "first")
        assert not disks.accepts_disk("n3", "first", is_founder=False)

    def test_learner_pins_no_disks_of_unverified_voters(self, tmp_path: Path) -> None:
        """Whom it was told of may have joined as well; when the log says who founded it, they count no more."""
        met, learner = PeerDisks(tmp_path / "peers.json"), Voters("n5", "disk-n5")
        learner.set_initial(TRIO, is_founder=False)
        disks = VoterDisks(learner, met, NO_RECORD.__getitem__)
        assert disks.accepts_disk("n3", "second", is_founder=False)
        assert met.load() == {}
        learner.apply(5, adding("n5", {**TRIO, "n5": "disk-n5"}))
        assert not disks.accepts_disk("n3", "second", is_founder=False)

    def test_removed_voter_name_is_free_for_new_disk(self, tmp_path: Path) -> None:
        met = PeerDisks(tmp_path / "peers.json")
        assert met.accepts_disk("n2", "first")
        met.record_removal("n2", "first")
        assert met.accepts_disk("n2", "first"), "it is to hear that it was removed"
        assert met.accepts_disk("n2", "second"), "it is not taken for the name's disk by that"
        assert not met.accepts_disk("n2", "first"), "somebody else bears the name now"

    def test_removal_without_disk_id_spares_successor(self, tmp_path: Path) -> None:
        """A joining node replays an old removal after the successor of that name has already connected."""
        met = PeerDisks(tmp_path / "peers.json")
        met.accepts_disk("n2", "second")
        met.record_removal("n2", "")
        assert not met.was_removed("n2", "second")

    def test_replayed_removal_does_not_free_name_again(self, tmp_path: Path) -> None:
        met = PeerDisks(tmp_path / "peers.json")
        met.accepts_disk("n2", "first")
        met.record_removal("n2", "first")
        met.accepts_disk("n2", "second")
        again = PeerDisks(tmp_path / "peers.json")
        again.record_removal("n2", "first")
        assert again.was_removed("n2", "first")
        assert not again.accepts_disk("n2", "third")
        assert again.accepts_disk("n2", "second")


class TestADiskThatDoesNotCountYet:
    """It says that it votes by a change that is not applied here: it may be the leader, and so it is let in."""

    def test_i3_unconfirmed_disk_may_lead_but_not_vote(self, stage: Stage) -> None:
        node = stage.node("n1")
        node.disconnect("n2")
        node.links["n2"] = link = node.accept()
        link.hear(replace(node.hello_from("n2"), disk_id="another", voting_since=9))
        assert "n2" not in node.connections.connected
        node.stand_for_election()
        node.hear("n2", wire.Vote(node.consensus.term))
        assert node.consensus.role is Role.CANDIDATE
        assert node.refusals.counts["answer of a disk that does not count yet"] == 1
        node.hear("n2", appending(node.consensus.term, 1, 0, [node.consensus.term]))
        assert node.consensus.leader == "n2"

    def test_vote_from_known_disk_counts(self, stage: Stage) -> None:
        node = stage.node("n1")
        node.stand_for_election()
        node.hear("n2", wire.Vote(node.consensus.term))
        assert node.consensus.role is Role.LEADER
