"""Every seed of each world keeps the invariants, and repeats byte for byte. `make chaos` runs many more."""

import os
import random
import re
import subprocess
import sys
import time
from functools import cache

import pysyncobj.syncobj
import pytest
from pysyncobj.node import Node

from garbagetruck.chaos.simulator.result import RunOutcome
from garbagetruck.chaos.simulator.worlds import WORLDS, format_rerun_command
from tests.simulation.seeds import ALL_SEEDS, SEEDS


@cache
def result_of(world, seed):
    return WORLDS[world](seed, ())


@pytest.mark.parametrize(
    ("world", "seed"),
    [
        pytest.param(world, seed, marks=[pytest.mark.long] * (seed not in SEEDS[world]))
        for world, seeds in ALL_SEEDS.items()
        for seed in seeds
    ],
)
def test_i1_i2_i3_i4_i5_i6_i7_i8_i11_i14_i15_all_hold(world, seed):
    result = result_of(world, seed)
    assert result.violations == (), format_rerun_command(world, seed)
    assert world == "raft" or result.verdict is RunOutcome.PASSED, "its faults had no effect"


@pytest.mark.long
def test_terms_of_a_lone_node_are_counted():
    """A node without peers sends no Raft message. With this seed, it restarts again and again during a store outage."""
    result = result_of("cluster", 279)
    elections = [line for line in result.history if " is leader of term " in line]
    assert len(elections) > 1
    assert all(" n1 " in line for line in elections)
    assert f" terms={len(elections)} " in result.summary
    assert result.violations == ()


@pytest.mark.long
@pytest.mark.parametrize("world", SEEDS)
def test_seeds_differ_and_faults_take_effect(world):
    results = [result_of(world, seed) for seed in ALL_SEEDS[world]]
    assert len({each.history for each in results}) == len(results)
    assert sum(each.verdict is RunOutcome.PASSED for each in results) > len(results) / 2
    for untouched in (" restored=0 ", " dark=0 ", " terms=1 "):
        assert any(untouched not in each.summary for each in results)


@pytest.mark.long
@pytest.mark.parametrize("world", SEEDS)
def test_seed_repeats_under_other_hash_seed(world, tmp_path):
    _, *arguments = format_rerun_command(world, 4).replace("history.txt", str(tmp_path / "history")).split()
    environment = {**os.environ, "PYTHONHASHSEED": "2"}
    subprocess.run([sys.executable, *arguments], check=False, env=environment)
    assert (tmp_path / "history").read_text().splitlines() == list(result_of(world, 4).history)


@pytest.mark.long
def test_jumps_of_the_real_clocks_do_not_matter(monkeypatch):
    expected = result_of("raft", 1).history
    before = pysyncobj.syncobj.monotonicTime, pysyncobj.syncobj.random, Node.__hash__
    chance = random.Random(1)
    for clock in ("time", "monotonic"):
        monkeypatch.setattr(time, clock, lambda: chance.uniform(0, 4e9))
    for clock in ("time_ns", "monotonic_ns"):
        monkeypatch.setattr(time, clock, lambda: chance.randrange(1 << 62))
    assert WORLDS["raft"](1, ()).history == expected
    assert (pysyncobj.syncobj.monotonicTime, pysyncobj.syncobj.random, Node.__hash__) == before


@pytest.mark.long
@pytest.mark.parametrize(
    "sign",
    [
        *(f" {count}=[1-9]" for count in ("brakes", "confirmed", "promised", "outside", "changes")),
        " brakes=0",
        "kill_at_step",
        "is restored at",
        "fault refuse",
        " reached the step ",
        "brake_engaged",
    ],
)
def test_seeds_cover_the_parts(sign):
    assert any(re.search(sign, line) for seed in ALL_SEEDS["cluster"] for line in result_of("cluster", seed).history)


def test_programs_is_the_same_world():
    assert WORLDS["programs"] is WORLDS["cluster"]
