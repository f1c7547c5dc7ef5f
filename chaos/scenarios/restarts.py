"""Scenarios in which nodes restart gracefully, or lose their disks."""

import asyncio

from garbagetruck.chaos.faults.processes import Drain, Wipe
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage

LOAD_S = 2.0
REFUSED_EXIT = 1


@scenario("rolling-restart", times=1)
async def rolling_restart(stage: Stage) -> None:
    """Each node is drained and restarted in turn, the leader last: nothing is lost, and no node is killed."""
    for _ in range(stage.plan.times):
        leader = await stage.leader()
        for node_id in sorted(stage.cluster.ids, key=lambda each: each == leader):
            await stage.run_workload(LOAD_S)
            await stage.run_fault(Drain(node_id), 0.0)
    await stage.run_workload(LOAD_S)


@scenario("drain-leader", times=3)
async def drain_leader(stage: Stage) -> None:
    """The leader is repeatedly shut down gracefully: it hands over leadership, and the term rises by one or two."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        leader = await stage.leader()
        term = await stage.term()
        async with stage.with_fault(Drain(leader)):
            await stage.wait_for_progress()
        term_now = await stage.term()
        stage.check_timing(
            f"the Raft term must rise by 1 or 2; it went from {term} to {term_now}", holds=term < term_now <= term + 2
        )


@scenario("wiped-follower", covers=(10, 17))
async def wiped_follower(stage: Stage) -> None:
    """A follower loses its disk: it refuses to start, and the other nodes keep serving."""
    await stage.run_workload(LOAD_S)
    fault = Wipe([await stage.pick_follower()])
    async with stage.with_fault(fault, recovers=False):
        await stage.run_workload(LOAD_S)
    stage.check(
        f"the wiped node refused to start; exit code: {fault.codes}", holds=set(fault.codes.values()) == {REFUSED_EXIT}
    )


@scenario("wiped-majority", covers=(10,), outage_s=5.0, ends_serving=False)
async def wiped_majority(stage: Stage) -> None:
    """A majority loses its disks: those nodes refuse to start, and the rest acknowledge nothing."""
    await stage.run_workload(LOAD_S)
    survivor = await stage.pick_follower()
    fault = Wipe([node_id for node_id in stage.cluster.ids if node_id != survivor])
    async with stage.with_fault(fault, recovers=False):
        await asyncio.sleep(stage.plan.outage_s)
    stage.check(
        f"the wiped nodes refused to start; exit codes: {fault.codes}",
        holds=set(fault.codes.values()) == {REFUSED_EXIT},
    )
