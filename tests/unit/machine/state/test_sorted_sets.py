"""Sorted sets read alike, whether a value is sorted in already or still waits."""

import random
from collections import Counter

import pytest

from garbagetruck.cluster.machine.state.indexes import SortedSets, sorted_sets


@pytest.mark.parametrize("reads", [0.01, 0.5])
def test_sets_follow_random_changes(seed: int, reads: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_sets, "UNSORTED_MAX", 7)
    monkeypatch.setattr(sorted_sets, "SORTED_BLOCK_MAX", 4)
    rng, sets, present = random.Random(seed), SortedSets(), set()
    for _ in range(3_000):
        pair = (rng.choice("ab"), rng.randrange(1, 30))
        (sets.remove if pair in present else sets.add)(*pair)
        present ^= {pair}
        assert sets.counts == Counter(key for key, _ in present)
        assert sum(map(len, sets._unsorted.values())) < 7
        if rng.random() < reads:
            assert [(key, each) for key in "ab" for each in sets.after(key, 0)] == sorted(present)
