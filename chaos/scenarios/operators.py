"""Scenarios in which an operator changes a cluster while clients use it."""

from garbagetruck.chaos.faults.operators import AddNode, Remove, Replace, Transfer, Upgrade
from garbagetruck.chaos.processes.settings import CALM
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import RECOVERY_S_MAX, Stage
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST, LEVEL_SERVED_MIN

LOAD_S = 1.5
OLDER = LEVEL_SERVED_MIN
NEWER = LEVEL_NEWEST


@scenario("member-replaced", covers=(17,), times=1, spare=1)
async def member_replaced(stage: Stage) -> None:
    """A node is added and the leader is removed.

    Then a follower is replaced at the same address, with an empty disk.
    """
    await stage.run_workload(LOAD_S)
    (fresh,) = stage.cluster.spares
    await stage.run_fault(AddNode(fresh), 0.0)
    await stage.run_workload(LOAD_S)
    await stage.run_fault(Remove(await stage.leader()), 0.0)
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        await stage.run_fault(Replace(await stage.pick_follower()), 0.0)
    await stage.run_workload(LOAD_S)


@scenario("rolling-upgrade", covers=(16,), times=1, feature_level=OLDER)
async def rolling_upgrade(stage: Stage) -> None:
    """A node is upgraded and rolled back before new features are used; then all are upgraded, the leader last."""
    await stage.run_workload(LOAD_S)
    first = await stage.pick_follower()
    for level in (NEWER, OLDER):
        await stage.run_fault(Upgrade(first, level), 0.0)
        await stage.run_workload(LOAD_S)
        stage.check(f"the cluster is at feature level {OLDER}", holds=await _fetch_feature_level(stage) == OLDER)
    leader = await stage.leader()
    for node_id in sorted(stage.cluster.ids, key=lambda each: each == leader):
        await stage.run_workload(LOAD_S)
        await stage.run_fault(Upgrade(node_id, NEWER), 0.0)
    await stage.run_workload(LOAD_S)
    stage.check(f"the cluster is at feature level {NEWER}", holds=await _fetch_feature_level(stage) == NEWER)


@scenario("leader-transfer", times=5, settings=CALM)
async def leader_transfer(stage: Stage) -> None:
    """Leadership is repeatedly transferred through the API: the chosen node leads, one or two terms later."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        term = await stage.term()
        target = await stage.pick_follower()
        async with stage.with_fault(Transfer(target)):
            await stage.wait_for_progress()
        leader_now = await stage.leader()
        term_now = await stage.term()
        stage.check_timing(f"{target} must become the leader; the leader is {leader_now}", holds=leader_now == target)
        stage.check_timing(
            f"the Raft term must rise by 1 or 2; it went from {term} to {term_now}", holds=term < term_now <= term + 2
        )


async def _fetch_feature_level(stage: Stage) -> int:
    return (await stage.cluster.wait_until_healthy(timeout_s=RECOVERY_S_MAX)).feature_level
