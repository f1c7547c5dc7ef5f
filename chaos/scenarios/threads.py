"""Scenarios in which one thread of a node stalls while the others run."""

from garbagetruck.chaos.faults.threads import Stall
from garbagetruck.chaos.processes.settings import CALM
from garbagetruck.chaos.processes.threads import MAIN_LOOP, RAFT_THREAD
from garbagetruck.chaos.scenarios.node_outages import LONGER_THAN_EVERY_TTL_S
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage

LOAD_S = 1.5


@scenario("stalled-leader", covers=(2, 23), times=2, outage_s=LONGER_THAN_EVERY_TTL_S)
async def stalled_leader(stage: Stage) -> None:
    """The leader's main loop, then its Raft thread, hangs for longer than the TTLs: another leads, no lease is lost."""
    for _ in range(stage.plan.times):
        for thread in (MAIN_LOOP, RAFT_THREAD):
            await stage.run_workload(LOAD_S)
            stalled = await stage.leader()
            term = await stage.term()
            async with stage.with_fault(Stall(stalled, thread)):
                await stage.run_workload(stage.plan.outage_s)
            stage.check(f"the other nodes elected a leader after term {term}", holds=await stage.term() > term)


@scenario("stalled-follower", covers=(23,), times=2, outage_s=LONGER_THAN_EVERY_TTL_S, settings=CALM)
async def stalled_follower(stage: Stage) -> None:
    """A follower's main loop hangs, then its Raft thread: the leader and the term do not change."""
    for _ in range(stage.plan.times):
        for thread in (MAIN_LOOP, RAFT_THREAD):
            await stage.run_workload(LOAD_S)
            leader = await stage.leader()
            term = await stage.term()
            async with stage.with_fault(Stall(await stage.pick_follower(), thread)):
                await stage.run_workload(stage.plan.outage_s)
            await stage.run_workload(LOAD_S)
            leader_now = await stage.leader()
            term_now = await stage.term()
            stage.check_timing(
                f"leader and term must not change;"
                f" {leader} led in term {term}, and {leader_now} now leads in term {term_now}",
                holds=(leader_now, term_now) == (leader, term),
            )
