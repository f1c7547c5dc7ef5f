"""Scenarios of disks that are slow, and still do their job."""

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
    """Every fsync of a follower, then of the leader, takes 100 ms longer: work goes on, and nothing ends early."""
    for _ in range(stage.plan.times):
        for who in (stage.follower, stage.leader):
            await stage.load(LOAD_S)
            async with stage.under(DiskFault(await who(), SLOW_SYNC)):
                await stage.load(stage.plan.outage_s)


@scenario("stalled-disks", covers=(18,), times=2, outage_s=12.0)
async def stalled_disks(stage: Stage) -> None:
    """Every fsync of every node takes 1.5 s longer, three election timeouts: work is slow, and the leader stays."""
    for _ in range(stage.plan.times):
        await stage.load(LOAD_S)
        leader = await stage.leader()
        term = await stage.term()
        async with contextlib.AsyncExitStack() as disks:
            for node_id in stage.cluster.ids:
                await disks.enter_async_context(stage.under(DiskFault(node_id, STALLED_SYNC), recovers=False))
            await asyncio.sleep(stage.plan.outage_s)  # a call takes up to two syncs, longer than its caller waits
        leader_now = await stage.leader()
        term_now = await stage.term()
        stage.check_timing(
            f"{leader} led in term {term}, and {leader_now} does in {term_now}",
            holds=(leader, term) == (leader_now, term_now),
        )
        await stage.load(LOAD_S)
