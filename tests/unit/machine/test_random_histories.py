"""Invariants hold after every batch of random histories: see `replicas`. GARBAGETRUCK_TEST_SEED repeats a run."""

import random

import pytest

from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import EnterEpoch, ResumeCleanups
from garbagetruck.cluster.machine.state.indexes import timers
from tests.unit.machine.replicas import Replicas
from tests.unit.machine.walker import LONG_TTL_MS, OPERATIONS, Walker


@pytest.fixture(autouse=True)
def tidy_indexes_constantly(monkeypatch):
    monkeypatch.setattr(timers, "COMPACTION_MIN", 0)
    monkeypatch.setattr(timers, "COMPACTION_STEP", 1)


def walk(walker, steps):
    """Write random batches, and now and then one of a wrong epoch and one with an old stamp."""
    for _ in range(steps):
        walker.step()
        if walker.rng.random() < 0.02:
            wrong_epoch = walker.epoch + walker.rng.choice((-1, 1))
            assert walker.replicas.write(wrong_epoch, walker.at_ms + 5_000, walker.acquire()).refused
            walker.replicas.write(walker.epoch, walker.at_ms - 700)
            assert walker.replicas.leader.clock_ms == walker.at_ms


@pytest.mark.parametrize("histories", [1, pytest.param(40, marks=pytest.mark.long)])
def test_i1_i3_i4_i5_i7_i11_hold_in_random_histories(histories, seed):
    rng = random.Random(seed)
    for _ in range(histories):
        walker = Walker(Replicas(), rng)
        walker.begin()
        assert walker.replicas.leader.level_used == LEVEL_NEWEST
        walk(walker, 400)


@pytest.mark.parametrize("histories", [1, pytest.param(30, marks=pytest.mark.long)])
def test_i20_holds_in_random_histories_with_many_erasures_and_a_restore(histories, seed):
    rng = random.Random(seed)
    erased = 0
    while histories > 0 or not erased:
        walker = Walker(Replicas(), rng)
        walker.operations = (*OPERATIONS, *("erase", "erase", "cancel_erasure", "acquire_long_timer") * 5)
        walker.begin()
        walk(walker, 250)
        walker.replicas.restore()
        walker.epoch += 1
        walker.write(EnterEpoch("n9"))
        walk(walker, 40)
        walker.write(ResumeCleanups(walker.at_ms, "", "", "op", "looked"))
        walker.at_ms += LONG_TTL_MS + 45_000
        walk(walker, 80)
        erased += walker.replicas.promises.erased
        histories -= 1


@pytest.mark.parametrize("level", [1, pytest.param(4, marks=pytest.mark.long)])
@pytest.mark.parametrize("histories", [1, pytest.param(10, marks=pytest.mark.long)])
def test_i1_i3_i4_i5_i7_i11_hold_across_upgrade(level, histories, seed):
    """From the levels that every log begins with. `tests/released/test_random_upgrades.py` has the released ones."""
    rng = random.Random(seed)
    for _ in range(histories):
        walker = Walker(Replicas(), rng)
        walker.begin(level)
        walk(walker, rng.randrange(100, 300))
        assert walker.replicas.leader.level_used <= level
        walker.upgrade()
        assert walker.replicas.leader.level_used == LEVEL_NEWEST
        walk(walker, 200)
