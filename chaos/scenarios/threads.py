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
    """The leader's main loop, then its Raft thread, hangs beyond every TTL: another serves, and no lease is lost."""
    for _ in range(stage.plan.times):
        for thread in (MAIN_LOOP, RAFT_THREAD):
            await stage.load(LOAD_S)
            stalled = await stage.leader()
            term = await stage.term()
            async with stage.under(Stall(stalled, thread)):
                await stage.load(stage.plan.outage_s)
            stage.check(f"the others elected a leader after term {term}", holds=await stage.term() > term)


@scenario("stalled-follower", covers=(23,), times=2, outage_s=LONGER_THAN_EVERY_TTL_S, settings=CALM)
async def stalled_follower(stage: Stage) -> None:
    """A follower's main loop hangs, then its Raft thread: the leader stays, and the term with it."""
    for _ in range(stage.plan.times):
        for thread in (MAIN_LOOP, RAFT_THREAD):
            await stage.load(LOAD_S)
            leader = await stage.leader()
            term = await stage.term()
            async with stage.under(Stall(await stage.follower(), thread)):
                await stage.load(stage.plan.outage_s)
            await stage.load(LOAD_S)
            now = await stage.leader(), await stage.term()
            stage.check_timing(
                f"{leader} leads in term {term}; now it is {now[0]} in {now[1]}", holds=now == (leader, term)
            )
