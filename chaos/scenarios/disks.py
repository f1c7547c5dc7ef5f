"""Scenarios in which disks are slow, but still work."""

import asyncio
import contextlib

from garbagetruck.chaos.faults.disks import DiskFault
from garbagetruck.chaos.processes.disk import SLOW
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage

LOAD_S = 1.5
SLOW_SYNC = f"{SLOW} 0.1"
STALLED_SYNC = f"{SLOW} 1.5"


@scenario("slow-disk", covers=(18,), times=1, outage_s=8.0)
async def slow_disk(stage: Stage) -> None:
    """Every fsync of a follower, then of the leader, takes 100 ms longer: calls succeed, and no lease ends early."""
    for _ in range(stage.plan.times):
        for pick_node in (stage.pick_follower, stage.leader):
            await stage.run_workload(LOAD_S)
            async with stage.with_fault(DiskFault(await pick_node(), SLOW_SYNC)):
                await stage.run_workload(stage.plan.outage_s)


@scenario("stalled-disks", covers=(18,), times=2, outage_s=12.0)
async def stalled_disks(stage: Stage) -> None:
    """Every fsync on all nodes takes 1.5 s longer (three election timeouts): calls are slow, but the leader stays."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        leader = await stage.leader()
        term = await stage.term()
        async with contextlib.AsyncExitStack() as disks:
            for node_id in stage.cluster.ids:
                await disks.enter_async_context(stage.with_fault(DiskFault(node_id, STALLED_SYNC), recovers=False))
            # No progress is required here, because a call takes up to two syncs, which exceeds the clients' timeout.
            await asyncio.sleep(stage.plan.outage_s)
        leader_now = await stage.leader()
        term_now = await stage.term()
        stage.check_timing(
            f"leader and term must not change;"
            f" {leader} led in term {term}, and {leader_now} now leads in term {term_now}",
            holds=(leader, term) == (leader_now, term_now),
        )
        await stage.run_workload(LOAD_S)
