"""The mass-expiry scenario is undecided on a machine that is too slow to observe it."""

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest

from garbagetruck.chaos.history import History
from garbagetruck.chaos.judge import find_undecided_reasons, find_violations
from garbagetruck.chaos.processes.cluster import ClusterFailed
from garbagetruck.chaos.scenarios import mass_expiry
from garbagetruck.chaos.stage import FaultUnavailable, Plan, Stage
from garbagetruck.chaos.workload.caller import RunContext
from tests.unit.chaos.telling import Story

SIZE = 1_000


class Mass:
    """All of it, until it is waited for; then so many are left."""

    left_then = 0
    ends_in_s = 60.0

    def __init__(self, _: Stage) -> None:
        pass

    async def acquire_all(self) -> None:
        pass

    async def renew_to_common_deadline(self) -> float:
        return asyncio.get_running_loop().time() + self.ends_in_s

    async def count_remaining_leases(self) -> int:
        return SIZE

    async def wait_for_lease_count(self, holds: Callable[[int], bool]) -> int:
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
    assert find_violations(history) == []
    assert sum("had no visible effect" in each for each in find_undecided_reasons(history)) == doubts


@pytest.mark.parametrize(("term_after", "ending"), [(2, FaultUnavailable), (1, ClusterFailed)])
async def test_failed_batch_is_excused_only_by_an_election(monkeypatch, term_after, ending):
    story, stubs = Story(), AsyncMock()
    for second in range(80):
        story.usage(second, resident_bytes=second << 23)
    stubs.lease.BatchAcquire.side_effect = grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, (), ())

    async def term(_):
        await asyncio.sleep(0)
        return term_after if stubs.lease.BatchAcquire.called else 1

    monkeypatch.setattr(Stage, "term", term)
    context = RunContext(nodes={}, history=story.history, now_ns=lambda: 0)
    plan = Plan(seed=1, duration_s=0, outage_s=0, times=1, nodes=3, clients=1, size=100 * SIZE)
    stage = Stage(cluster=Mock(apis={"n1": stubs}), context=context, object_folder=None, plan=plan, say=print)
    tasks = asyncio.all_tasks()

    with pytest.raises(ExceptionGroup) as raised:
        await mass_expiry.mass_expiry_leader_dies.play(stage)

    assert {type(each) for each in raised.value.exceptions} == {ending}
    assert bool(find_violations(story.history)) == (ending is ClusterFailed)
    assert asyncio.all_tasks() == tasks, "no batch is sent after the end"
