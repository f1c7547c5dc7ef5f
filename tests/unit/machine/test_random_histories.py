"""Invariants hold after every batch of random histories: see `replicas`. GARBAGETRUCK_TEST_SEED repeats a run."""

import random

import pytest

from garbagetruck.cluster.machine import indexes
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from tests.support.integrity import state_of
from tests.unit.machine.replicas import Replicas
from tests.unit.machine.walker import TTLS_MS, Walker

SWEEPS_MAX = 100
"""One sweep may end a single lease."""


@pytest.fixture(autouse=True)
def tidy_indexes_constantly(monkeypatch):
    monkeypatch.setattr(indexes, "TIDY_MIN", 0)
    monkeypatch.setattr(indexes, "TIDY_STEP", 1)


def walk(walker, steps):
    """Write random batches, and now and then one of a wrong epoch and one with an old stamp."""
    for _ in range(steps):
        walker.step()
        if walker.rng.random() < 0.02:
            wrong_epoch = walker.epoch + walker.rng.choice((-1, 1))
            assert walker.replicas.write(wrong_epoch, walker.at_ms + 5_000, walker.acquire()).refused
            walker.replicas.write(walker.epoch, walker.at_ms - 700)
            assert walker.replicas.leader.clock_ms == walker.at_ms


@pytest.mark.parametrize("histories", [6, pytest.param(80, marks=[pytest.mark.long, pytest.mark.timeout(300)])])
def test_i1_i3_i4_i5_i7_i11_hold_in_random_histories(histories, seed):
    rng = random.Random(seed)
    for _ in range(histories):
        walker = Walker(Replicas(), rng)
        walker.begin()
        assert walker.replicas.leader.level_used == LEVEL_NEWEST
        walk(walker, 400)


@pytest.mark.parametrize("level", [1, 4, 6])
@pytest.mark.parametrize("histories", [1, pytest.param(10, marks=pytest.mark.long)])
def test_i1_i3_i4_i5_i7_i11_hold_across_upgrade(level, histories, seed):
    rng = random.Random(seed)
    for _ in range(histories):
        walker = Walker(Replicas(), rng)
        walker.begin(level)
        walk(walker, rng.randrange(100, 300))
        assert walker.replicas.leader.level_used <= level
        walker.upgrade()
        assert walker.replicas.leader.level_used == LEVEL_NEWEST
        walk(walker, 200)


@pytest.mark.parametrize("level", range(6, LEVEL_NEWEST))
@pytest.mark.parametrize("histories", [5, pytest.param(200, marks=[pytest.mark.long, pytest.mark.timeout(300)])])
def test_all_that_a_release_left_can_end_after_the_upgrade(level, histories, seed):
    """Many short histories, because most of what is older is soon renewed or replaced."""
    rng = random.Random(seed + level)
    for _ in range(histories):
        walker = Walker(Replicas(), rng)
        walker.begin(level)
        walk(walker, 50)
        walker.upgrade()
        walk(walker, rng.choice((0, 15)))
        for _ in range(SWEEPS_MAX):
            if state_of(walker.replicas.leader).leases:
                walker.at_ms += max(TTLS_MS)
                walker.write()
        assert not state_of(walker.replicas.leader).leases
