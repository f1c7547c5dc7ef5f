"""How long the Raft thread sleeps when no event wakes it: as long as it can, and never past something that is due."""

import random

import pytest

from garbagetruck.chaos.simulator.disk import SimulatedDisk
from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.exchange import Confirm
from garbagetruck.cluster.raft.log import Role
from tests.unit.raft.snapshots.follower import FOLDER, SETTINGS, TERM, Follower, Later
from tests.unit.raft.stage import appending


def answer_ping(_node, hand_off):
    """A main loop that is alive, and ignores the entries: a leader writes a history of its own."""
    if hand_off.ping is not None:
        hand_off.ping.answered = True


class Sleeper:
    """A real engine whose timer the test fires. `n2` is its only connected peer."""

    def __init__(self, clock, monkeypatch):
        monkeypatch.setattr(Later, "set_timer", lambda _, delay_s, __: setattr(self, "sleep_ms", round(delay_s * 1e3)))
        monkeypatch.setattr(Follower, "_on_hand_off", answer_ping)
        self.clock = clock
        self.node = Follower(SimulatedDisk(random.Random(0)), FOLDER, clock)
        self.engine = self.node.engine

    def hear(self, message):
        self.node.link.hear(message)
        self.turn()

    def turn(self):
        self.engine.run_turn()
        self.engine.journal.writer.write_pending()
        self.engine.journal.process_completed_writes()

    def sleep_until_sent(self, kind):
        """Return the milliseconds of each sleep until a message of this kind is sent."""
        self.node.link.sent.clear()
        slept = []
        while not any(isinstance(each, kind) for each in self.node.link.sent):
            assert len(slept) < 100, f"no {kind.__name__} was sent"
            slept.append(self.sleep_ms)
            self.clock.now_ns += self.sleep_ms * 1_000_000
            self.turn()
        return slept

    def acknowledge(self):
        consensus = self.engine.consensus
        self.hear(wire.NextIndex(consensus.term, consensus.journal.last_index + 1, reset=False, success=True))


@pytest.fixture
def follower(stage, monkeypatch):
    sleeper = Sleeper(stage.clock, monkeypatch)
    sleeper.hear(appending(TERM, 1, 0))
    return sleeper


@pytest.fixture
def leader(follower):
    follower.engine.consensus.start_election()
    follower.turn()
    follower.hear(wire.Vote(TERM + 1))
    follower.acknowledge()
    assert follower.engine.consensus.role is Role.LEADER
    return follower


def test_follower_sleeps_past_the_next_heartbeat(follower):
    assert follower.sleep_ms > SETTINGS.heartbeat_ms


def test_election_begins_within_a_tick_of_its_deadline(follower):
    deadline_ns = follower.engine.transport.election.deadline_ns
    slept = follower.sleep_until_sent(wire.PreVote)
    assert slept[0] == SETTINGS.idle_tick_ms
    assert 0 <= follower.clock.now_ns - deadline_ns <= SETTINGS.tick_ms * 1_000_000


def test_idle_leader_wakes_once_for_each_heartbeat(leader):
    for _ in range(20):
        (slept_ms,) = leader.sleep_until_sent(wire.AppendEntries)
        assert SETTINGS.heartbeat_ms <= slept_ms <= SETTINGS.heartbeat_ms + SETTINGS.tick_ms
        leader.acknowledge()
    assert leader.engine.consensus.role is Role.LEADER


def test_round_of_confirmation_takes_the_heartbeat_along(leader):
    leader.clock.now_ns += SETTINGS.heartbeat_ms // 2 * 1_000_000
    leader.node.link.sent.clear()
    leader.engine.submit(Confirm(1, announce_commit=True))
    leader.turn()
    assert {type(each) for each in leader.node.link.sent} == {wire.Probe, wire.AppendEntries}
    assert leader.sleep_ms == SETTINGS.tick_ms
    leader.hear(wire.Echo(TERM + 1, 1, space_low=False))
    assert leader.sleep_ms > SETTINGS.heartbeat_ms


def test_read_on_the_leader_sends_no_heartbeat(leader):
    leader.clock.now_ns += SETTINGS.heartbeat_ms // 2 * 1_000_000
    leader.node.link.sent.clear()
    leader.engine.submit(Confirm(1))
    leader.turn()
    assert {type(each) for each in leader.node.link.sent} == {wire.Probe}


@pytest.mark.parametrize(("stall_ms", "is_starved"), [(500, True), (300, False)])
def test_stall_counts_in_full_although_it_began_during_a_sleep(follower, stall_ms, is_starved):
    for _ in range(2):
        follower.clock.now_ns += (1 + stall_ms) * 1_000_000
        follower.turn()
        follower.hear(appending(TERM, 1, 0))
    follower.engine.poll_health_check(1)
    assert follower.engine.vitals.is_starved is is_starved
