"""Scenarios in which the network between nodes is partitioned, flapping or slow."""

import asyncio

from garbagetruck.chaos.faults.network import Cut, Slow, isolate_node, split_off_minority, split_with_bridge
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage

LOAD_S = 2.0
SLOW_S = 0.05
"""The delay in each direction. It is half a Raft heartbeat interval, which is slow but causes no election."""


@scenario("flapping", covers=(15,), duration_s=30.0)
async def flapping(stage: Stage) -> None:
    """The leader is cut off and reconnected about every second: renewed leases survive, and the others expire."""
    clock = asyncio.get_running_loop().time
    until_s = clock() + stage.plan.duration_s
    while clock() < until_s:
        await stage.run_fault(isolate_node(await stage.leader()), stage.random.uniform(0.3, 2.0), recovers=False)
        await asyncio.sleep(stage.random.uniform(0.2, 1.5))
    await stage.cluster.wait_until_healthy(timeout_s=60.0)
    await stage.run_workload(LOAD_S)


@scenario("bridge", covers=(15,), times=2, outage_s=8.0, nodes=5)
async def bridge(stage: Stage) -> None:
    """Five nodes split into two halves and one node that reaches both. That node is the leader, then a follower."""
    for _ in range(stage.plan.times):
        for pick_node in (stage.leader, stage.pick_follower):
            await stage.run_fault(split_with_bridge(await pick_node()), stage.plan.outage_s)
            await stage.run_workload(LOAD_S)


@scenario("halves", covers=(4, 15), times=2, outage_s=8.0, nodes=5)
async def halves(stage: Stage) -> None:
    """The leader and one follower are cut off from three nodes: the three keep serving, the two acknowledge nothing."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        minority = [await stage.leader(), await stage.pick_follower()]
        async with stage.with_fault(split_off_minority(minority)):
            await stage.run_workload(stage.plan.outage_s)


@scenario("slow-network", outage_s=10.0)
async def slow_network(stage: Stage) -> None:
    """All traffic between nodes is delayed: calls keep succeeding, and the term rises by at most one."""
    await stage.run_workload(LOAD_S)
    term = await stage.term()
    async with stage.with_fault(Slow(SLOW_S)):
        await stage.run_workload(stage.plan.outage_s)
    term_now = await stage.term()
    stage.check_timing(
        f"the Raft term may rise by at most 1; it went from {term} to {term_now}", holds=term_now <= term + 1
    )


@scenario("cut-connections", duration_s=20.0)
async def cut_connections(stage: Stage) -> None:
    """All connections between nodes are cut about every second, and their messages are lost."""
    clock = asyncio.get_running_loop().time
    until_s = clock() + stage.plan.duration_s
    while clock() < until_s:
        await stage.run_fault(Cut(), stage.random.uniform(0.2, 2.0), recovers=False)
    await stage.cluster.wait_until_healthy(timeout_s=60.0)
    await stage.run_workload(LOAD_S)
