"""Runs that are steered towards one situation. Each holds for every seed, and runs seeds until it has met its case."""

import statistics

import pytest

from garbagetruck.chaos.mutants.stale_proposals import plant_stale_proposal_bug
from garbagetruck.chaos.mutants.table import MUTANTS
from garbagetruck.chaos.mutants.trial import TrialOutcome, run_simulated_trial
from garbagetruck.chaos.simulator import plan, simulation, store
from garbagetruck.chaos.simulator.simulation import Simulation, simulate
from tests.simulation.seeds import SEEDS as PASSING

SEEDS = range(1, 41)
ALL_WITHIN_MS = 4_000
"""One slow attempt whose answer is late, the pause after it, and the next one."""
HALF_WITHIN_MS = 1_000
"""docs/reference/metrics.md promises it for 99 in 100, on a node whose handlers do not hang."""
QUICK_MUTANTS = (
    "fencing-tokens-repeat",
    "leases-end-before-their-deadline",
    "the-journal-does-not-sync",
    "votes-do-not-wait-for-the-disk",
)
"""Nearly every seed catches these within a second or two. `garbagetruck chaos mutants` runs all."""


@pytest.mark.parametrize("name", QUICK_MUTANTS)
def test_a_mutant_is_caught(name):
    mutant = MUTANTS[name]
    trial = run_simulated_trial(mutant, passing=PASSING.get(mutant.catcher.world, ()))
    assert trial.fate is TrialOutcome.CAUGHT, trial.said


@pytest.mark.long
def test_i3_i7_proposal_from_earlier_term_is_refused(monkeypatch):
    monkeypatch.setattr(plan, "SIZES", [plan.THREE])
    monkeypatch.setattr(simulation, "QUIT_S", 8)
    strayed = plant_stale_proposal_bug(monkeypatch)
    for seed in SEEDS:
        assert simulate(seed, ("stall", "stall_leader", "timer")).violations == (), seed
        if strayed:
            break
    assert strayed


@pytest.mark.long
def test_i4_orphans_are_reclaimed_promptly(tmp_path, monkeypatch):
    for mishap in ("HANGS", "RAISES", "DECLINES", "PUTS_OFF"):  # nothing bounds a series of those
        monkeypatch.setattr(store, mishap, 0.0)
    late_ms = []
    for seed in SEEDS:
        run = Simulation(seed, ("clock_rate", "timer"), tmp_path / "grants")
        assert run.run().violations == (), seed
        late_ms += run.oracle.late_ms()
        if len(late_ms) >= 10:
            break
    assert len(late_ms) >= 10
    assert max(late_ms) < ALL_WITHIN_MS
    assert statistics.median(late_ms) < HALF_WITHIN_MS
