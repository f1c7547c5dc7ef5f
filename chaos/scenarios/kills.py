"""Scenarios that kill nodes."""

from garbagetruck.chaos.faults.processes import Kill
from garbagetruck.chaos.processes.settings import CALM
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage

LOAD_S = 1.0
"""How long the clients work between two faults, so that each fault has new leases to put at risk."""
DOWN_S = 1.0


@scenario("kill-all", covers=(3,), times=10)
async def kill_all(stage: Stage) -> None:
    """All nodes are repeatedly killed together under load: every acknowledged lease survives, and states are equal."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        await stage.run_fault(Kill(stage.cluster.ids), 0.0)
    await stage.run_workload(LOAD_S)


@scenario("kill-staggered", covers=(3,), times=3)
async def kill_staggered(stage: Stage) -> None:
    """All nodes are killed one after the other, in any order: every acknowledged lease survives."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        order = stage.random.sample(stage.cluster.ids, k=len(stage.cluster.ids))
        await stage.run_fault(Kill(order, stagger_s=stage.random.uniform(0.1, 1.5)), 0.0)
    await stage.run_workload(LOAD_S)


@scenario("kill-leader", covers=(3,), times=5)
async def kill_leader(stage: Stage) -> None:
    """The leader is killed repeatedly under load: another node leads, and nothing acknowledged is lost."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        killed = await stage.leader()
        term = await stage.term()
        async with stage.with_fault(Kill([killed])):
            await stage.wait_for_progress()
        stage.check(f"a later term than {term} began", holds=await stage.term() > term)


@scenario("kill-follower", times=5, settings=CALM)
async def kill_follower(stage: Stage) -> None:
    """A follower is killed and restarted: the leader does not change, and the term rises by at most one."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        leader = await stage.leader()
        term = await stage.term()
        async with stage.with_fault(Kill([await stage.pick_follower()])):
            await stage.run_workload(DOWN_S)
        await stage.run_workload(LOAD_S)
        has_stayed = await stage.leader() == leader and await stage.term() <= term + 1
        stage.check_timing(f"{leader} leads, in term {term} or the next", holds=has_stayed)
