"""Rounds of confirmation, transfers of leadership and the queue of requests, without a network: the engine's part."""

import random

import pytest

from garbagetruck.chaos.simulator.disk import SimulatedDisk
from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.exchange import Confirm, Confirmed, Propose, Transfer, Transferred
from garbagetruck.cluster.raft.log import Confirmation, Entry, Role
from garbagetruck.cluster.raft.settings import RaftSettings
from tests.unit.raft.exchanges import Bench
from tests.unit.raft.links import VirtualTime
from tests.unit.raft.snapshots.follower import FOLDER, Follower
from tests.unit.raft.stage import SETTINGS


@pytest.fixture
def bench() -> Bench:
    return Bench()


class TestRounds:
    def test_round_probes_all_peers_and_ends_on_majority(self, bench: Bench) -> None:
        assert bench.step(Confirm(1)) == []
        assert bench.transport.probes == [("n2", wire.Probe(4, 1)), ("n3", wire.Probe(4, 1))]
        bench.consensus.commit_index = 12
        bench.exchange.on_echo("n3", wire.Echo(4, 1))
        assert bench.step() == [Confirmed(Confirmation(4, 9))], "the commit index is that of the asking"
        bench.exchange.on_echo("n2", wire.Echo(4, 1))
        assert bench.step() == []

    def test_round_flushes_commit_notices(self, bench: Bench) -> None:
        bench.step()
        assert not bench.transport.are_heartbeats_due
        bench.step(Confirm(1, announce_commit=True))
        assert bench.transport.are_heartbeats_due

    def test_i8_deposed_leader_confirms_nothing(self, bench: Bench) -> None:
        bench.step(Confirm(1))
        bench.exchange.on_echo("n3", wire.Echo(4, 1))
        bench.consensus.depose()
        assert bench.step() == [Confirmed(None)]

    def test_i8_round_fails_if_term_changed(self, bench: Bench) -> None:
        bench.step(Confirm(1))
        bench.exchange.on_echo("n3", wire.Echo(4, 1))
        bench.consensus.term = 6
        assert bench.step() == [Confirmed(None)]

    def test_follower_fails_confirm_without_probing(self, bench: Bench) -> None:
        bench.consensus.depose()
        assert bench.step(Confirm(1)) == [Confirmed(None)]
        assert bench.transport.probes == []

    def test_an_echo_to_an_earlier_round_does_not_end_a_later(self, bench: Bench) -> None:
        bench.step(Confirm(1))
        bench.exchange.on_echo("n3", wire.Echo(4, 1))
        bench.step()
        bench.step(Confirm(2))
        bench.exchange.on_echo("n2", wire.Echo(4, 1))
        assert bench.step() == []

    def test_status_lists_nodes_low_on_disk_space(self, bench: Bench) -> None:
        bench.step(Confirm(1))
        bench.exchange.on_echo("n3", wire.Echo(4, 1, space_low=True))
        bench.step()
        assert bench.low_on_space == {"n3"}
        bench.exchange.on_echo("n3", wire.Echo(4, 1))
        bench.consensus.journal.is_space_low = True
        bench.step()
        assert bench.low_on_space == {"n1"}

    def test_a_node_that_is_silent_is_asked_again(self, bench: Bench) -> None:
        bench.step(Confirm(1))
        bench.transport.probes.clear()
        bench.step(after_ms=SETTINGS.heartbeat_ms - 1)
        assert bench.transport.probes == []
        bench.step(after_ms=1)
        assert [node_id for node_id, _ in bench.transport.probes] == ["n2", "n3"]


class TestTransfers:
    def test_proposals_are_dropped_during_transfer(self, bench: Bench) -> None:
        assert bench.step(Propose(b"a", 4), Transfer("n2"), Propose(b"b", 4)) == []
        assert bench.consensus.proposed == [b"a"]
        assert bench.consensus.asked_to_stand == ["n2"]
        bench.consensus.depose("n2")
        assert bench.step() == [Transferred(done=True)]

    def test_the_target_first_catches_up(self, bench: Bench) -> None:
        bench.consensus.target_is_caught_up = False
        bench.step(Transfer("n2"))
        bench.step(after_ms=50)
        assert bench.consensus.asked_to_stand == []
        bench.consensus.target_is_caught_up = True
        bench.step(after_ms=50)
        assert bench.consensus.asked_to_stand == ["n2"]

    def test_timeout_now_is_repeated_every_heartbeat(self, bench: Bench) -> None:
        """It may have been made a voter just now, and not have heard of it when it was asked first."""
        bench.step(Transfer("n2"))
        bench.step(after_ms=SETTINGS.heartbeat_ms - 1)
        assert bench.consensus.asked_to_stand == ["n2"]
        bench.step(after_ms=1)
        assert bench.consensus.asked_to_stand == ["n2", "n2"]
        bench.consensus.depose(None)
        bench.step(after_ms=SETTINGS.heartbeat_ms)
        assert bench.consensus.asked_to_stand == ["n2", "n2"], "who leads no more asks nobody"

    def test_stalled_transfer_times_out(self, bench: Bench) -> None:
        bench.step(Transfer("n2"))
        assert bench.step(after_ms=SETTINGS.leadership_transfer_timeout_ms - 1) == []
        assert bench.step(after_ms=1) == [Transferred(done=False)]
        bench.step(Propose(b"again", 4))
        assert bench.consensus.proposed == [b"again"]

    def test_transfer_stays_pending_until_leader_is_known(self, bench: Bench) -> None:
        bench.step(Transfer("n2"))
        bench.consensus.depose(None)
        assert bench.step() == []

    def test_reelection_ends_transfer_as_failed(self, bench: Bench) -> None:
        bench.step(Transfer("n2"))
        bench.consensus.term = 6
        assert bench.step() == [Transferred(done=False)]

    @pytest.mark.parametrize("to", ["n1", "n9", ""])
    def test_transfer_to_unconnected_node_fails(self, bench: Bench, to: str) -> None:
        assert bench.step(Transfer(to)) == [Transferred(done=False)]
        bench.transport.connected = frozenset()
        assert bench.step(Transfer(None)) == [Transferred(done=False)]


class TestTheQueue:
    def test_a_proposal_for_another_term_is_dropped(self, bench: Bench) -> None:
        """Hazard 16."""
        bench.step(Propose(b"a", 3), Propose(b"b", 4), Propose(b"c", 5))
        assert bench.consensus.proposed == [b"b"]
        assert bench.exchange.dropped_proposals == 2

    def test_former_leader_proposes_nothing_in_same_term(self, bench: Bench) -> None:
        bench.consensus.role, bench.consensus.leader = Role.FOLLOWER, None
        bench.step(Propose(b"a", 4))
        assert bench.consensus.proposed == []

    def test_queued_proposal_is_dropped_on_step_down(self, bench: Bench) -> None:
        bench.exchange.put(Propose(b"a", 4))
        bench.consensus.depose()
        bench.step()
        assert bench.consensus.proposed == []

    def test_proposals_past_the_bound_are_dropped(self) -> None:
        bench = Bench(RaftSettings(proposals_waiting_max=2))
        bench.step(*(Propose(b"%d" % number, 4) for number in range(5)))
        assert bench.consensus.proposed == [b"0", b"1"]
        assert bench.exchange.dropped_proposals == 3

    def test_long_backlog_is_handed_off_in_batches(self, bench: Bench) -> None:
        bench.consensus.applied = [Entry(index, b"") for index in range(2, 2_503)]
        bench.consensus.applied_index = bench.consensus.commit_index = 2_502
        bench.step()
        assert [len(each.entries) for each in bench.hand_offs] == [1_000, 1_000, 501]
        assert [each.applied_index for each in bench.hand_offs] == [1_001, 2_001, 2_502]
        assert [each.status is None for each in bench.hand_offs] == [True, True, False]

    def test_unchanged_state_causes_no_hand_off(self, bench: Bench) -> None:
        bench.step()
        bench.step()
        assert len(bench.hand_offs) == 1


def test_hazard_13_election_is_delayed_after_pause():
    clock = VirtualTime()
    node = Follower(SimulatedDisk(random.Random(0)), FOLDER, clock)
    clock.advance(SETTINGS.election_timeout_ms_max)
    node.turn()
    assert not any(isinstance(each, wire.PreVote) for each in node.said)
    clock.advance(SETTINGS.heartbeat_ms)
    node.turn()
    assert any(isinstance(each, wire.PreVote) for each in node.said)
