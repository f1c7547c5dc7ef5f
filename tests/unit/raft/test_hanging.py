"""The Raft thread detects that a leader's main loop or disk hangs."""

import pytest

from garbagetruck.cluster.raft.exchange import DISK_MS_MAX
from garbagetruck.cluster.raft.log import Role
from tests.unit.raft.exchanges import Bench
from tests.unit.raft.stage import SETTINGS


@pytest.fixture
def bench() -> Bench:
    return Bench()


class TestTheMainLoop:
    """A leader whose main loop hangs serves no calls, and its heartbeats would prevent an election."""

    SILENCE_MS = SETTINGS.main_loop_hang_timeout_ms + 2 * SETTINGS.heartbeat_ms

    def test_leader_steps_down_if_main_loop_hangs(self, bench: Bench) -> None:
        bench.turn_for(SETTINGS.main_loop_hang_timeout_ms, main_loop_turns=False)
        assert bench.consensus.role is Role.LEADER
        bench.turn_for(2 * SETTINGS.heartbeat_ms, main_loop_turns=False)
        assert (bench.consensus.role, bench.consensus.term) == (Role.FOLLOWER, 5)
        assert bench.exchange.watchdog.is_main_loop_hung
        bench.answer()
        assert not bench.exchange.watchdog.is_main_loop_hung

    def test_leader_stays_while_main_loop_runs(self, bench: Bench) -> None:
        bench.turn_for(5 * self.SILENCE_MS, main_loop_turns=True)
        assert bench.consensus.role is Role.LEADER

    def test_idle_leader_detects_hung_main_loop(self, bench: Bench) -> None:
        bench.turn_for(self.SILENCE_MS, main_loop_turns=True)
        bench.turn_for(2 * self.SILENCE_MS, main_loop_turns=False)
        assert bench.consensus.role is Role.FOLLOWER

    def test_process_pause_is_not_main_loop_hang(self, bench: Bench) -> None:
        bench.turn_for(2 * SETTINGS.heartbeat_ms, main_loop_turns=False)
        bench.step(after_ms=10 * self.SILENCE_MS)
        assert bench.consensus.role is Role.LEADER

    def test_hung_leader_stays_without_connected_peers(self, bench: Bench) -> None:
        bench.transport.connected = frozenset()
        bench.turn_for(self.SILENCE_MS, main_loop_turns=False)
        assert bench.consensus.role is Role.LEADER


class TestTheDisk:
    """A leader whose disk hangs commits nothing, and its heartbeats would prevent an election."""

    def test_a_leader_whose_disk_hangs_steps_down(self, bench: Bench) -> None:
        bench.consensus.journal.last_index = 10
        bench.turn_for(DISK_MS_MAX, main_loop_turns=True)
        assert bench.consensus.role is Role.LEADER
        bench.turn_for(2 * SETTINGS.heartbeat_ms, main_loop_turns=True)
        assert (bench.consensus.role, bench.consensus.term) == (Role.FOLLOWER, 5)

    def test_a_disk_that_is_slow_causes_no_election(self, bench: Bench) -> None:
        journal = bench.consensus.journal
        for _ in range(5):
            journal.last_index += 2
            bench.turn_for(DISK_MS_MAX // 2, main_loop_turns=True)
            journal.durable_index += 1
        assert bench.consensus.role is Role.LEADER

    def test_idle_disk_does_not_count_as_hung(self, bench: Bench) -> None:
        bench.turn_for(2 * DISK_MS_MAX, main_loop_turns=True)
        bench.consensus.journal.last_index = 10
        bench.turn_for(2 * SETTINGS.heartbeat_ms, main_loop_turns=True)
        assert bench.consensus.role is Role.LEADER

    def test_process_pause_is_not_disk_hang(self, bench: Bench) -> None:
        bench.consensus.journal.last_index = 10
        bench.step(after_ms=2 * DISK_MS_MAX)
        assert bench.consensus.role is Role.LEADER
