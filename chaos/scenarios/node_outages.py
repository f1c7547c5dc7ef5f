"""Scenarios in which one node is suspended or cut off, and then comes back."""

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.faults.network import isolate_node
from garbagetruck.chaos.faults.processes import Stop
from garbagetruck.chaos.processes.settings import CALM
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage
from garbagetruck.chaos.workload.clients import TTLS_MS

LOAD_S = 1.5
LONGER_THAN_EVERY_TTL_S = 2 * max(TTLS_MS) / 1_000


@scenario("stop-leader", covers=(2, 23), times=2, outage_s=LONGER_THAN_EVERY_TTL_S)
async def stop_leader(stage: Stage) -> None:
    """The leader is suspended for longer than the TTLs: once resumed, it does not expire leases renewed meanwhile."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        stopped = await stage.leader()
        async with stage.with_fault(Stop(stopped)):
            await stage.run_workload(stage.plan.outage_s)
        await stage.run_workload(LOAD_S)


@scenario("stop-follower", covers=(23,), times=1, outage_s=30.0, settings=CALM)
async def stop_follower(stage: Stage) -> None:
    """A follower is suspended and resumed: the term changes at most once, and its return does not depose the leader."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        await _check_follower_outage(stage, Stop(await stage.pick_follower()))


@scenario("cut-node", times=1, outage_s=30.0, settings=CALM)
async def cut_node(stage: Stage) -> None:
    """A follower is cut off and comes back: the term changes at most once, and its return deposes no leader."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        await _check_follower_outage(stage, isolate_node(await stage.pick_follower()))


@scenario("minority-leader", covers=(4,), times=3, outage_s=8.0)
async def minority_leader(stage: Stage) -> None:
    """The leader is cut off from its peers but not from clients: it acknowledges, expires and deletes nothing."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        leader = await stage.leader()
        term = await stage.term()
        async with stage.with_fault(isolate_node(leader)):
            await stage.run_workload(stage.plan.outage_s)
        stage.check(f"the other nodes elected a leader after term {term}", holds=await stage.term() > term)


async def _check_follower_outage(stage: Stage, fault: Fault) -> None:
    """Take a follower out with a fault, and check that the follower's return does not depose the leader."""
    leader = await stage.leader()
    term = await stage.term()
    async with stage.with_fault(fault):
        await stage.run_workload(stage.plan.outage_s)
        leader_then = await stage.leader()
    await stage.run_workload(2 * LOAD_S)
    leader_now = await stage.leader()
    term_now = await stage.term()
    stage.check_timing(
        f"the Raft term may rise by at most 1; it went from {term} to {term_now}", holds=term_now <= term + 1
    )
    stage.check_timing(
        f"the follower's return must not change the leader; before: {leader_then}, after: {leader_now}",
        holds=leader_now == leader_then,
    )
    stage.check(
        f"the leader may change only in a new term; {leader} led at the start, and {leader_now} leads now",
        holds=leader_now == leader or term_now > term,
    )
