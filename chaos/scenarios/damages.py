"""Scenarios in which a node's journal or snapshots are corrupted."""

from pathlib import Path

from garbagetruck.chaos.faults.damage import (
    Damage,
    is_first_segment_deleted,
    list_snapshots,
    select_newest_journal_segment,
    select_newest_snapshot,
)
from garbagetruck.chaos.faults.operators import Replace
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage
from garbagetruck.cluster.node.lifecycle import EXIT_DAMAGED

LOAD_S = 2.0
SNAPSHOTS = 2
"""The number of snapshots that a node retains.

Before it corrupts snapshots, the scenario waits until the node has this many and has trimmed its log. A node that still
had its whole log could start without a snapshot.
"""
SNAPSHOTS_S_MAX = 120.0


@scenario("corrupt-journal", covers=(10, 17), times=1)
async def corrupt_journal(stage: Stage) -> None:
    """A byte of a follower's journal is flipped: the node exits with code 65, and is replaced with an empty disk."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        node_id = await stage.pick_follower()
        await _check_damaged_node_exits_then_replace(
            stage, node_id, Damage(node_id, "the journal", select_newest_journal_segment, refuses=True)
        )
    await stage.run_workload(LOAD_S)


@scenario("corrupt-snapshot", covers=(10, 17), times=1)
async def corrupt_snapshot(stage: Stage) -> None:
    """A follower with a corrupt snapshot uses the older one. If all are corrupt, it exits with 65 and is replaced."""
    for _ in range(stage.plan.times):
        node_id = await stage.pick_follower()
        data_dir = stage.cluster.nodes[node_id].data_dir
        await _wait_for_snapshots(stage, data_dir)
        await stage.run_fault(Damage(node_id, "the newest snapshot", select_newest_snapshot, refuses=False), 0.0)
        await stage.run_workload(LOAD_S)
        await _check_damaged_node_exits_then_replace(
            stage, node_id, Damage(node_id, "every snapshot", list_snapshots, refuses=True)
        )
    await stage.run_workload(LOAD_S)


async def _wait_for_snapshots(stage: Stage, data_dir: Path) -> None:
    """Wait until the node cannot start without a snapshot: it has `SNAPSHOTS` of them, and has trimmed its journal."""

    def depends_on_snapshots() -> bool:
        return len(list_snapshots(data_dir)) >= SNAPSHOTS and is_first_segment_deleted(data_dir)

    await stage.require_condition_within(
        f"{SNAPSHOTS} snapshots must be taken and the journal's first segment deleted",
        SNAPSHOTS_S_MAX,
        depends_on_snapshots,
    )


async def _check_damaged_node_exits_then_replace(stage: Stage, node_id: str, damage: Damage) -> None:
    """Inject the damage, check that the node exits with the code for damaged data, and then replace the node."""
    async with stage.with_fault(damage, recovers=False):
        await stage.wait_for_progress()
    stage.check(f"{node_id} ended with {damage.code}: {damage.log_line}", holds=damage.code == EXIT_DAMAGED)
    await stage.run_fault(Replace(node_id), 0.0)
