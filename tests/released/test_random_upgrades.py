"""Random histories upgrade midway from each released level, with snapshots and restores: see `upgrades`.

GARBAGETRUCK_TEST_SEED repeats a run.
"""

import os
import random
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from tests.cluster_fixtures.releases import RELEASES, code_of
from tests.support.sizes import long_except
from tests.unit.machine.upgrades import UpgradeWalker

OLDEST, *_, NEWEST = RELEASES
HISTORIES = 4


def replayed_by(code, histories):
    """For each history, the release's digests and its last snapshot."""
    command = [sys.executable, "-P", Path(__file__).with_name("replay_steps.py")]
    steps = msgspec.msgpack.encode([[(verb, argument) for verb, argument, _ in each] for each in histories])
    answer = subprocess.check_output(command, input=steps, env=os.environ | {"PYTHONPATH": str(code)})
    source, replays = msgspec.msgpack.decode(answer)
    assert Path(source).is_relative_to(code), "it ran today's code"
    return replays


@pytest.mark.parametrize("release", long_except(RELEASES, OLDEST, NEWEST))
def test_i1_i3_i4_i9_hold_across_an_upgrade(release, seed, tmp_path):
    """Up to the upgrade, the release's own code must compute the same digests. Its snapshot takes part in the rest."""
    rng, level = random.Random(f"{seed} {release}"), RELEASES[release].level
    walkers = [UpgradeWalker(random.Random(rng.getrandbits(32)), level) for _ in range(HISTORIES)]
    for walker in walkers:
        walker.walk(rng.choice((20, 50, 100)))
    walkers[0].restore()  # at least one before the upgrade, and one after it
    replays = replayed_by(code_of(release, tmp_path), [each.replicas.steps for each in walkers])
    for number, (walker, (digests, chunks)) in enumerate(zip(walkers, replays, strict=True)):
        replicas = walker.replicas
        assert replicas.leader.level_used <= level
        differing = [at for at, (*_, ours) in enumerate(replicas.steps) if ours != digests[at]]
        assert not differing, f"I3: {release} has another state after step {differing[0]} of history {number}"
        replicas.twin = Machine(restoring.read(chunks))
        replicas.backup, replicas.archive = chunks, []
        walker.upgrade_midway()
        assert replicas.leader.level_used == LEVEL_NEWEST
        if number == 1:
            walker.restore()
        walker.walk(rng.choice((0, 0, 15, 60)))
        walker.let_all_expire()
