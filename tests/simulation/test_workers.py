"""Simulated workers: faults meet them at every step, and each rule of their oracle can fail."""

import itertools

import pytest

from garbagetruck.chaos.simulator.simulation import simulate
from garbagetruck.chaos.worker_steps import Mishap, Step
from garbagetruck.cluster.cleanup.workers.assignment import Assignment

KINDS = ("workers", "scratch", "rerun", "slow")
SEEDS = range(1, 41)


@pytest.mark.long
def test_seeds_cover_every_fault_at_every_step():
    missing = {"leader_killed_too", *(f"{mishap}_{step}" for mishap, step in itertools.product(Mishap, Step))}
    for seed in SEEDS:
        result = simulate(seed, KINDS)
        assert result.violations == (), seed
        if not (missing := {each for each in missing if f"'{each}'" not in result.summary}):
            break
    assert not missing


@pytest.mark.long
def test_a_seed_with_workers_repeats():
    assert simulate(2, KINDS).history == simulate(2, KINDS).history


@pytest.mark.long
def test_attempt_lost_before_begin_is_violation(monkeypatch):
    monkeypatch.setattr(Assignment, "_not_started_error", lambda self: OSError("it counts"))
    violations = (each for seed in SEEDS for each in simulate(seed, KINDS).violations)
    assert "used up a cleanup attempt that no worker began" in next(violations)
