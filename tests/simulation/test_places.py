"""Rows, rewrites, leases and erasures race deletions on simulated time, under faults and with deliberate bugs (I19)."""

import pytest

from garbagetruck.chaos.mutants.patch import temporary_patch
from tests.simulation.places.faults import Faults
from tests.simulation.places.mutants import MUTANTS
from tests.simulation.places.run import Run
from tests.support.sizes import sized

MUTANT_SEEDS = range(1, 6)
COUNTS_MIN = {"races": 150, "deletions": 80, "returns": 40, "erasures": 5, "leases": 15, "approvals": 3}
"""What each run must have seen."""


@sized("runs", 2, 10)
def test_i19_every_row_has_its_file(seed, runs):
    late_records = 0
    for each in range(seed, seed + runs):
        run = Run(each).play()
        assert not run.failures, "\n".join([f"seed {each}", *run.world.history[-30:]])
        assert all(run.counts[what] >= least for what, least in COUNTS_MIN.items()), f"seed {each}: {run.counts}"
        late_records += run.counts["records of deposed leaders"]
    assert late_records


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_breaks_its_own_rule(name):
    mutant = MUTANTS[name]
    with temporary_patch() as patch:
        mutant.plant(patch)
        runs = (Run(seed, mutant.faults).play() for seed in MUTANT_SEEDS)
        caught = next((each for each in runs if each.failures), None)
    assert caught is not None, "it has survived"
    assert f"rule {mutant.rule} (" in caught.failures[0]
    assert mutant.says in caught.failures[0]
    assert not Run(caught.world.seed, mutant.faults).play(until_ns=caught.world.now_ns).failures


def test_each_rule_has_a_mutant():
    assert {each.rule for each in MUTANTS.values()} == set(range(2, 11))


def test_i19_survey_comes_first_after_the_briefest_pause():
    assert not Run(1, [Faults.pause_for_no_time] * 3).play().failures
