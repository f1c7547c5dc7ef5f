"""Two logs that were founded under the same names never mix. A founder that lost its disk cannot found another."""

from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.connections import FOUNDED_ANEW, FOUNDED_APART, JOINED_AS_ANOTHER, Admission, Connections
from garbagetruck.cluster.raft.disk import REAL_DISK
from garbagetruck.cluster.raft.errors import FoundedTwice
from garbagetruck.cluster.raft.log import Entry
from garbagetruck.cluster.raft.membership import Membership
from garbagetruck.cluster.raft.network import Refusals
from garbagetruck.cluster.raft.settings import Identity, RaftMember
from garbagetruck.cluster.raft.storage import Storage
from garbagetruck.cluster.raft.tls import PeerNames
from tests.unit.raft.links import NOBODY, FakeLink, VirtualTime
from tests.unit.raft.stage import SETTINGS

TRIO = ("n1", "n2", "n3")
FIRST, OTHER_FIRST = Entry(3, b"by disk-n1"), Entry(3, b"by disk-n2-anew")


class Node:
    """A node's membership state, in a folder that can be opened again."""

    def __init__(self, folder: Path, node_id: str, disk: str = "", *, founders: Sequence[str] | None = TRIO) -> None:
        self.node_id = node_id
        self.disk_id = disk or f"disk-{node_id}"
        identity = Identity("c", node_id, self.disk_id)
        members = [RaftMember(each, f"127.0.0.1:{7300 + int(each[1:])}") for each in (*TRIO, "n4")]
        self.membership = Membership(identity, members, founders, Storage(folder / self.disk_id, REAL_DISK))
        self.membership.origin.prepare_to_hash_first_entry(at_first=True)
        self.admission = self.membership.create_admission(frozenset({*TRIO, "n4"}) - {node_id}, SETTINGS)

    def apply(self, *entries: Entry) -> Node:
        self.membership.origin.on_applied(entries)
        return self

    @property
    def met(self) -> dict[str, str]:
        return self.membership.met.load()

    def refuses(self, other: Node) -> str | None:
        """Why it refuses that node, which called it or was called."""
        expected = other.node_id if other.node_id < self.node_id else None
        return self.admission.reason_to_refuse(other.admission.build_hello(to=self.node_id), expected, None)


class TestWhichLog:
    def test_origin_comes_from_first_entry_and_persists(self, tmp_path: Path) -> None:
        node = Node(tmp_path, "n1")
        assert node.admission.build_hello(to="n2").origin == ""
        origin = node.apply().apply(FIRST, Entry(4, b"x")).membership.origin.name
        assert origin
        assert node.apply(Entry(5, b"y")).admission.build_hello(to="n2").origin == origin
        assert Node(tmp_path, "n1").admission.build_hello(to="n2").origin == origin, "it is on the disk"
        assert Node(tmp_path, "n3").apply(FIRST).membership.origin.name == origin
        assert Node(tmp_path, "n2").apply(OTHER_FIRST).membership.origin.name not in ("", origin)

    def test_snapshot_install_adopts_leader_origin(self, tmp_path: Path) -> None:
        leader, joined = Node(tmp_path, "n1").apply(FIRST), Node(tmp_path, "n4", founders=None)
        joined.membership.on_snapshot(50, None, leader.membership.origin.name)
        joined.apply(Entry(51, b"x"))
        assert joined.admission.build_hello(to="n1").origin == leader.membership.origin.name
        untold = Node(tmp_path, "n4", "of a version before", founders=None)
        untold.membership.on_snapshot(50, None, "")
        assert untold.apply(Entry(51, b"x")).admission.build_hello(to="n1").origin == ""

    def test_i3_nodes_of_two_origins_refuse_each_other(self, tmp_path: Path) -> None:
        first, second = Node(tmp_path, "n1").apply(FIRST), Node(tmp_path, "n3").apply(OTHER_FIRST)
        assert first.refuses(second) == FOUNDED_APART
        assert second.refuses(first) == FOUNDED_APART
        assert (first.met, second.met) == ({}, {}), "nor do they take each other for who they say they are"

    def test_i3_unknown_voter_of_other_origin_is_refused(self, tmp_path: Path) -> None:
        first, second = Node(tmp_path, "n1").apply(FIRST), Node(tmp_path, "n3").apply(OTHER_FIRST)
        hello = replace(second.admission.build_hello(to="n1"), voting_since=9)
        assert first.admission.reason_to_refuse(hello, None, None) == FOUNDED_APART

    def test_node_without_origin_is_admitted(self, tmp_path: Path) -> None:
        """A founder that starts late, and a node whose log is older than origins."""
        first, late = Node(tmp_path, "n1").apply(FIRST), Node(tmp_path, "n3")
        assert first.refuses(late) is None
        assert late.refuses(first) is None
        assert late.met == {"n1": "disk-n1"}


class TestAFounderThatWasFoundedAgain:
    def lost(self, tmp_path: Path) -> tuple[Node, Node]:
        """n1, which has a log and met n2, and n2 in another folder."""
        first = Node(tmp_path, "n1")
        assert first.refuses(Node(tmp_path, "n2")) is None
        return first.apply(FIRST), Node(tmp_path, "n2", "disk-n2-anew")

    def test_i2_wiped_founder_is_refused_permanently(self, tmp_path: Path) -> None:
        first, again = self.lost(tmp_path)
        assert first.refuses(again) == FOUNDED_ANEW
        with pytest.raises(
            FoundedTwice, match=r"n1 has a different disk on record for node n2 of cluster c.*member remove n2"
        ):
            again.admission.on_refusal(FOUNDED_ANEW, "n1", None)
        with pytest.raises(FoundedTwice) as caught:
            Node(tmp_path, "n2", "disk-n2-anew")
        assert caught.value.by == "n1"

    def test_i2_second_log_is_fatal_but_stays_readable(self, tmp_path: Path) -> None:
        """An operator has to decide which of the two logs to give up."""
        first, again = self.lost(tmp_path)
        again.apply(OTHER_FIRST)
        assert first.refuses(again) == FOUNDED_ANEW
        with pytest.raises(FoundedTwice):
            again.admission.on_refusal(FOUNDED_ANEW, "n1", None)
        assert Node(tmp_path, "n2", "disk-n2-anew").membership.origin.name

    def test_refusal_by_node_without_log_is_not_fatal(self, tmp_path: Path) -> None:
        """Before anything was acknowledged a wiped founder is one that is refused, and no more."""
        first, again = Node(tmp_path, "n1"), Node(tmp_path, "n2", "disk-n2-anew")
        first.refuses(Node(tmp_path, "n2"))
        assert first.refuses(again) == "another disk than before"
        again.admission.on_refusal("another disk than before", "n1", None)

    def test_joined_node_ignores_refounding_refusal(self, tmp_path: Path) -> None:
        first, _ = self.lost(tmp_path)
        joined = Node(tmp_path, "n2", "disk-n2-joined", founders=None)
        assert first.refuses(joined) == JOINED_AS_ANOTHER
        joined.admission.on_refusal(FOUNDED_ANEW, "n1", None)

    def test_only_the_peers_own_certificate_is_trusted(self, tmp_path: Path) -> None:
        _, again = self.lost(tmp_path)
        again.admission.on_refusal(FOUNDED_ANEW, "n1", PeerNames(frozenset(), frozenset()))
        with pytest.raises(FoundedTwice):
            again.admission.on_refusal(FOUNDED_ANEW, "n1", None)

    @pytest.mark.parametrize("established", [False, True], ids=["instead of a greeting", "behind the greeting"])
    def test_peer_refusal_reaches_admission(self, tmp_path: Path, *, established: bool) -> None:
        clock, (first, again) = VirtualTime(), self.lost(tmp_path)
        connections = connections_of(again.admission, clock)
        link = FakeLink(connections, clock, expected="n1").open()
        if established:
            link.hear(first.admission.build_hello(to="n2"))
        with pytest.raises(FoundedTwice):
            link.hear(wire.Refused(FOUNDED_ANEW))

    def test_refusal_by_unknown_peer_is_ignored(self, tmp_path: Path) -> None:
        clock, (_, again) = VirtualTime(), self.lost(tmp_path)
        FakeLink(connections_of(again.admission, clock), clock).open().hear(wire.Refused(FOUNDED_ANEW))


def connections_of(admission: Admission, clock: VirtualTime) -> Connections:
    refusals = Refusals("n2", clock.monotonic_ns)
    return Connections(
        admission=admission, settings=SETTINGS, refusals=refusals, monotonic_ns=clock.monotonic_ns, listener=NOBODY
    )
