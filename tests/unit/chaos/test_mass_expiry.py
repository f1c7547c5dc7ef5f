"""The mass-expiry scenario is undecided on a machine that is too slow to observe it."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from garbagetruck.chaos.history import History
from garbagetruck.chaos.judge import doubts_of, violations_of
from garbagetruck.chaos.processes.cluster import ClusterFailed
from garbagetruck.chaos.scenarios import mass_expiry
from garbagetruck.chaos.stage import Plan, Stage
from garbagetruck.chaos.workload.caller import RunContext

SIZE = 1_000


class Mass:
    """All of it, until it is waited for; then so many are left."""

    left_then = 0
    ends_in_s = 60.0

    def __init__(self, _: Stage) -> None:
        pass

    async def take(self) -> None:
        pass

    async def renew_to_one_moment(self) -> float:
        return asyncio.get_running_loop().time() + self.ends_in_s

    async def left(self) -> int:
        return SIZE

    async def until(self, holds: Callable[[int], bool]) -> int:
        assert holds(self.left_then)
        return self.left_then


class NoCluster:
    """The story ends where the leader is to be killed."""

    async def leader(self) -> str:
        raise ClusterFailed("there is none")


@pytest.mark.parametrize(
    ("left_then", "ends_in_s", "doubts"), [(500, 60.0, 0), (0, 60.0, 1), (500, 0.0, 1)], ids=["fast", "slow", "slower"]
)
async def test_late_observation_leaves_run_undecided(
    monkeypatch: pytest.MonkeyPatch, left_then: int, ends_in_s: float, doubts: int
) -> None:
    monkeypatch.setattr(mass_expiry, "_Mass", Mass)
    monkeypatch.setattr(Mass, "left_then", left_then)
    monkeypatch.setattr(Mass, "ends_in_s", ends_in_s)
    history = History()
    context = RunContext(nodes={}, history=history, now_ns=lambda: 0)
    plan = Plan(seed=1, duration_s=0, outage_s=0, times=1, nodes=3, clients=1, size=SIZE)
    cluster: Any = NoCluster()
    object_folder: Any = None
    stage = Stage(cluster=cluster, context=context, object_folder=object_folder, plan=plan, say=lambda _: None)
    with pytest.raises(ClusterFailed):
        await mass_expiry.mass_expiry_leader_dies.play(stage)
    assert violations_of(history) == []
    assert sum("did not bite" in each for each in doubts_of(history)) == doubts
