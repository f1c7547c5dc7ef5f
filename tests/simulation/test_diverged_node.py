"""When states diverge, cleanups pause and a node that differs from the majority exits (I3)."""

from typing import override

import pytest

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator import plan, settings, simulation
from garbagetruck.chaos.simulator.faults import ClusterFaults
from garbagetruck.chaos.simulator.nodes import SimulatedNode
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.simulation import simulate
from garbagetruck.cluster.machine.machine import Applied
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed
from garbagetruck.cluster.replication.digests import DigestWatch
from tests.support.integrity import state_of

WRONG = "n2"
FROM_INDEX = 100
"""From this index on the node's state is wrong, also after restarts and snapshots."""
SEEDS = (1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 7)))
BIT = "a bit fell over"


class Planted:
    """`claims_when_paused` names the nodes that granted a claim while cleanups were paused."""

    def __init__(self) -> None:
        self.wrong = WRONG
        self.claims_when_paused: list[str] = []
        self.spreads = False
        """Whether a node that restores the wrong node's snapshot becomes wrong too."""
        self.restored_wrong: list[str] = []
        self.right_reason = ""


@pytest.fixture
def planted(monkeypatch: pytest.MonkeyPatch) -> Planted:
    """Plant the divergence, and switch off the oracle's own comparison of digests."""
    planted = Planted()
    paused: dict[str, bool] = {}
    applied_before, restored_before = SimulatedNode.on_applied, SimulatedNode.on_machine_restored

    def on_applied(self: SimulatedNode, applied: Applied) -> None:
        state = state_of(self.machine)
        if self.name == planted.wrong and self.applier.applied_index >= FROM_INDEX:
            if state.cleanups_pause_reason != BIT:
                planted.right_reason = state.cleanups_pause_reason
            state.cleanups_pause_reason = BIT  # counts in the digest, and does nothing
        if paused.get(self.name) and any(isinstance(each, CleanupClaimed) for each in applied.outcomes):
            planted.claims_when_paused.append(self.name)
        paused[self.name] = state.cleanups_paused
        applied_before(self, applied)

    def on_machine_restored(self: SimulatedNode) -> None:
        state = state_of(self.machine)
        if self.name != planted.wrong and state.cleanups_pause_reason == BIT:
            planted.restored_wrong.append(self.name)
            if not planted.spreads:
                state.cleanups_pause_reason = planted.right_reason
        restored_before(self)

    monkeypatch.setattr(SimulatedNode, "on_applied", on_applied)
    monkeypatch.setattr(SimulatedNode, "on_machine_restored", on_machine_restored)
    monkeypatch.setattr(SimulatedNode, "on_progress", lambda self: None)  # which calls any difference a false alarm
    monkeypatch.setattr(Oracle, "check_digest", lambda self, node, index, digest: None)
    return planted


@pytest.fixture
def spreading(planted: Planted, monkeypatch: pytest.MonkeyPatch) -> Planted:
    """Make the leader of five nodes the wrong one, and cut two followers off until they need its snapshot."""
    planted.wrong, planted.spreads = "", True
    take_digest = DigestWatch.on_applied

    class TwoFallBehind(ClusterFaults):
        @override
        def schedule_faults(self, until_ms: int) -> None:
            self._world.after(3 * NS_PER_S, self.cut_off_two)

        def cut_off_two(self) -> None:
            (leader,) = filter(self._is_leader, self._hosts)
            planted.wrong = leader.name
            for follower in [each for each in self._hosts if each is not leader][:2]:
                self._isolate(follower.name, 6_000)

    def take_digest_once_it_has_spread(self: DigestWatch, applied: Applied) -> None:
        if len({*planted.restored_wrong}) == 2:
            take_digest(self, applied)

    monkeypatch.setattr(plan, "SIZES", [plan.FIVE])
    monkeypatch.setattr(settings, "SNAPSHOT_ENTRIES", (24,))
    monkeypatch.setattr(simulation, "ClusterFaults", TwoFallBehind)
    monkeypatch.setattr(DigestWatch, "on_applied", take_digest_once_it_has_spread)
    return planted


@pytest.mark.parametrize("number", SEEDS)
def test_i3_diverged_node_exits_after_cleanups_pause(number: int, planted: Planted) -> None:
    result = simulate(number, ("slow", "reset", "pause", "cut", "kill"))
    (violation, *_) = result.violations
    assert f"{WRONG} died of a bug: StateDiverged" in violation, violation
    assert f"the state of {WRONG} after log entry" in violation
    assert any("ReportDigest" in line for line in result.history), "through the log"
    assert planted.claims_when_paused == []


@pytest.mark.long
@pytest.mark.parametrize("number", SEEDS[:2])
def test_i3_diverged_majority_still_pauses_cleanups(number: int, spreading: Planted) -> None:
    result = simulate(number, ("cut", "timer"))  # naming a fault keeps the members from changing
    assert len({*spreading.restored_wrong}) == 2
    (violation, *_) = result.violations
    assert "died of a bug: StateDiverged" in violation, violation
    assert not any(f"{name} died" in violation for name in (spreading.wrong, *spreading.restored_wrong))
    assert any("ReportDigest" in line for line in result.history), "through the log"
    assert spreading.claims_when_paused == []
