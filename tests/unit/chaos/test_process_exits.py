"""Processes that end, or do not, when nobody expects it; and runs that are ended."""

import asyncio
import signal
import sys
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, cast, override

import pytest

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.faults.processes import Drain
from garbagetruck.chaos.history import Disturbance, History
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed, Node
from garbagetruck.chaos.stage import Plan, Stage
from garbagetruck.chaos.workload.caller import RunContext

DEAF = "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print(flush=True); time.sleep(60)"


class ClusterOfOne:
    """Its node is a process that heeds no SIGTERM."""

    def __init__(self) -> None:
        nothing = cast("Any", None)
        names = ("api", "data_dir", "config", "log", "disk", "clocks", "threads", "places", "stubs")
        self.node = Node(id="n1", **dict.fromkeys(names, nothing))
        self.nodes = {"n1": self.node}

    async def start(self, _: str) -> None:
        self.node.process = await asyncio.create_subprocess_exec(sys.executable, "-c", DEAF, stdout=-1)
        assert self.node.process.stdout is not None
        await self.node.process.stdout.readline()

    async def kill(self, _: object) -> None:
        self.node.signal(signal.SIGKILL)
        await self.node.wait_for_exit()


@pytest.fixture
async def one() -> AsyncIterator[ClusterOfOne]:
    cluster = ClusterOfOne()
    await cluster.start("n1")
    yield cluster
    await cluster.kill("n1")


async def test_unexpected_node_exit_is_noticed(one: ClusterOfOne) -> None:
    seen = [one.node.exited_unexpectedly]
    one.node.signal(signal.SIGKILL)
    assert one.node.process is not None
    await one.node.process.wait()
    seen.append(one.node.exited_unexpectedly)
    await one.node.wait_for_exit()
    assert [*seen, one.node.exited_unexpectedly] == [False, True, False]


async def test_node_ignoring_drain_fails_then_restarts(one: ClusterOfOne, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Node.wait_for_exit, "__defaults__", (0.2,))
    drain, cluster, former = Drain("n1"), cast("Cluster", one), one.node.pid
    with pytest.raises(ClusterFailed, match=r"n1 did not exit within 0.2 s"):
        await drain.inject(cluster)
    monkeypatch.undo()
    await drain.heal(cluster)
    assert one.node.alive
    assert one.node.pid != former
    assert not drain.proof


class Anything(Fault):
    """It is healed."""

    name, proof = "anything", "it was"

    @override
    async def inject(self, cluster: Cluster) -> None: ...

    @override
    async def heal(self, cluster: Cluster) -> None: ...


async def test_cancelled_run_skips_recovery_wait() -> None:
    cluster, history = SimpleNamespace(waits=0), History()

    async def wait_until_healthy(**_: object) -> None:
        cluster.waits += 1

    cluster.wait_until_healthy = wait_until_healthy
    plan = Plan(seed=1, duration_s=1.0, outage_s=1.0, times=1, nodes=3, clients=1, size=0)
    context = RunContext(nodes={}, history=history, now_ns=lambda: 0)
    stage = Stage(
        cluster=cast("Cluster", cluster), context=context, object_folder=cast("Any", None), plan=plan, say=print
    )
    await stage.run_fault(Anything(), 0.0)
    assert cluster.waits == 1
    running = asyncio.create_task(stage.run_fault(Anything(), 60.0))
    await asyncio.sleep(0)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert cluster.waits == 1
    assert len(list(history.records_of(Disturbance))) == 2
