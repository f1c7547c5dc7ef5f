"""Every seed of each world keeps the invariants, and repeats byte for byte. `make chaos` runs many more."""

import asyncio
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

from garbagetruck.chaos.simulator.clients import Client
from garbagetruck.chaos.simulator.result import RunOutcome
from garbagetruck.chaos.simulator.worlds import WORLDS, repeat_command
from tests.simulation.seeds import SEEDS


@cache
def result_of(world, seed):
    return WORLDS[world](seed, ())


@pytest.mark.parametrize(("world", "seed"), [(world, seed) for world in SEEDS for seed in SEEDS[world]])
def test_i1_i2_i3_i4_i5_i6_i7_i8_i11_i14_i15_all_hold(world, seed):
    result = result_of(world, seed)
    assert result.violations == (), repeat_command(world, seed)


@pytest.mark.parametrize("world", WORLDS)
def test_seeds_differ_and_faults_take_effect(world):
    results = [result_of(world, seed) for seed in SEEDS[world]]
    assert len({each.fingerprint for each in results}) == len(results)
    assert sum(each.verdict is RunOutcome.PASSED for each in results) > len(results) / 2
    for untouched in (" confirmed=0 ",) if world == "programs" else (" restored=0 ", " dark=0 ", " terms=1 "):
        assert any(untouched not in each.summary for each in results)


@pytest.mark.parametrize("world", WORLDS)
def test_seed_repeats_under_other_hash_seed(world, tmp_path):
    _, *arguments = repeat_command(world, 3).replace("history.txt", str(tmp_path / "history")).split()
    environment = {**os.environ, "PYTHONHASHSEED": "2"}
    subprocess.run([sys.executable, *arguments], check=False, env=environment)
    assert (tmp_path / "history").read_text().splitlines() == list(result_of(world, 3).history)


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


def test_seeds_cover_denials_and_kills_between_steps():
    summaries = [result_of("cluster", seed).summary for seed in SEEDS["cluster"]]
    assert any("kill_at_step" in each for each in summaries)
    assert any(" denied=0 " not in each for each in summaries)


def test_seeds_cover_keep_workload():
    assert any(re.search(r" keeper=[1-9]\d", result_of("cluster", seed).summary) for seed in SEEDS["cluster"])


@pytest.mark.long
def test_late_lease_of_slow_client_is_no_violation(monkeypatch):
    """Every client's last habit waits for half a minute, as when its calls go to nodes that were removed."""
    work = Client._work_loop

    async def end_late(self):
        await work(self)
        await asyncio.sleep(30)
        await self._hold_one()

    monkeypatch.setattr(Client, "_work_loop", end_late)
    result = WORLDS["cluster"](1, ())
    assert result.violations == ()
    assert any(" store write " in line and float(line.split()[0]) > 49_000 for line in result.history)
