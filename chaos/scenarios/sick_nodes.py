"""Scenarios with a sick node: a node that is running, but cannot do its job.

`status` and the metrics must report the problem. `status` must not claim that it is safe to stop a node when it is not.
"""

import asyncio
from collections.abc import Callable
from itertools import product

from garbagetruck.chaos.faults.disks import DiskFault
from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.faults.network import Partition, block_inbound, block_outbound
from garbagetruck.chaos.faults.processes import Kill, Starve
from garbagetruck.chaos.processes.copies import fetch_gauge
from garbagetruck.chaos.processes.disk import FULL, HUNG, READ_ONLY, SLOW, SYNC_FAILS
from garbagetruck.chaos.processes.node_proxies import links_of_node
from garbagetruck.chaos.scenarios.scenario import Scenario, scenario
from garbagetruck.chaos.stage import POLL_S, Stage
from garbagetruck.cluster.node.lifecycle import EXIT_DISK

LOAD_S = 1.5
NAMED_S_MAX = 10.0
MTU_BYTES = 1_500
SETTINGS = {"raft": {"free_bytes_alarm": 1, "snapshot_entries": 200}}
"""Settings with which a full disk raises the disk alarm, and soon makes the node exit at its next snapshot."""
Sickness = Callable[[str, str], Fault]
"""A function that creates the fault which makes a node unhealthy.

It takes that node's id, and the id of a follower. A fault that breaks a single link uses the follower as the link's
other end.
"""


def _make_disk_fault_factory(order: str) -> Sickness:
    return lambda sick, _: DiskFault(sick, order)


def _make_link_fault_factory(above_bytes: int | None) -> Sickness:
    return lambda sick, peer: Partition(f"{sick} loses packets to {peer}", lambda _: [(sick, peer)], above_bytes)


def _make_large_packet_loss_fault(sick: str, _: str) -> Fault:
    return Partition(f"{sick} loses all large packets", lambda nodes: links_of_node(sick, nodes), MTU_BYTES)


def _define_scenario(
    name: str, summary: str, danger: int, *sicknesses: Sickness, exits: bool = False, nodes: int = 3
) -> Scenario:
    """Create a scenario that injects each of the given faults first into a follower and then into the leader.

    `danger` is the failure mode's number in chaos/README.md. If `exits` is true, the node must exit with a disk error.
    """

    async def inject_faults_and_check_reports(stage: Stage) -> None:
        for _, sickness, pick_node in product(range(stage.plan.times), sicknesses, (stage.pick_follower, stage.leader)):
            await stage.run_workload(LOAD_S)
            sick = await pick_node()
            leader = await stage.leader()
            peer, *_, witness = sorted({*stage.cluster.ids} - {sick}, key=lambda each: (each == leader, each))
            async with stage.with_fault(fault := sickness(sick, peer)):
                must_answer = not exits and not isinstance(fault, Starve)
                await _check_sick_node_is_reported(stage, sick, witness, exits=exits, must_answer=must_answer)

    inject_faults_and_check_reports.__doc__ = (
        f"{summary}, at a follower and at the leader: status and metrics report it, and no lease is lost."
    )
    return scenario(name, covers=(danger,), times=1, outage_s=3.0, nodes=nodes, settings=SETTINGS)(
        inject_faults_and_check_reports
    )


async def _check_sick_node_is_reported(
    stage: Stage, sick: str, witness: str, *, exits: bool, must_answer: bool
) -> None:
    """Check that the sick node is reported by the healthy node `witness`, by its own status, and by the metrics.

    If any status says that it is safe to stop a node, test that claim: kill a healthy node, and check that a lease is
    still granted.
    """
    cluster = stage.cluster
    node = stage.cluster.nodes[sick]
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    warning = ""
    was_safe = False
    alerts = False
    while not warning and now_s() - began_s < NAMED_S_MAX:
        if status := await cluster.status(witness):
            warning = next((each for each in status.warnings if sick in each), "")
            was_safe |= status.quorum.safe_to_stop
    stage.check(
        f"a warning must name {sick}; after {now_s() - began_s:.1f} s, status says: {warning}", holds=bool(warning)
    )
    own_status = await cluster.status(sick, NAMED_S_MAX)
    if own_status:
        stage.check(
            f"{sick} must report the cluster as unhealthy; first warning: {own_status.warnings[:1]}",
            holds=not own_status.healthy,
        )
    else:
        stage.check(f"the fault explains why {sick} did not respond to a status request", holds=not must_answer)
    while not alerts and now_s() - began_s < 2 * NAMED_S_MAX:
        await asyncio.sleep(POLL_S)
        alerts = not node.alive or any([await _would_metrics_trigger_alert(stage, each) for each in cluster.ids])
    stage.check("the metrics raise an alert", holds=alerts)
    await stage.run_workload(stage.plan.outage_s)
    if exits:
        code = await node.wait_for_exit()
        stage.check(
            f"{sick} must log the disk failure and exit with code {EXIT_DISK}; its exit code was {code}",
            holds=code == EXIT_DISK and bool(node.find_log_line("disk_failed")),
        )
    if was_safe or any(each.quorum.safe_to_stop for each in (own_status, await cluster.status(witness)) if each):
        leader = await stage.leader()
        async with stage.with_fault(Kill([witness if leader == sick else leader]), recovers=False):
            key = f"scenario-{stage.random.getrandbits(32):08x}"
            await stage.acquire(key, ttl_ms=1_000, handler="file", parameters={"path": key})


async def _would_metrics_trigger_alert(stage: Stage, node_id: str) -> bool:
    """Return True if a node's metrics meet the condition of the alert NodeSick or DiskAlmostFull."""
    names = "garbagetruck_checks_failing", "garbagetruck_storage_low", "garbagetruck_peers_connected"
    failing, low, connected = [await fetch_gauge(stage.cluster, node_id, name) for name in names]
    return bool(failing or low) or connected in range(len(stage.cluster.ids) - 1)


hung_disk = _define_scenario("hung-disk", "The data disk hangs", 18, _make_disk_fault_factory(HUNG))
very_slow_disk = _define_scenario(
    "very-slow-disk", "Every fsync takes 0.8 s longer", 18, _make_disk_fault_factory(f"{SLOW} 0.8")
)
disk_full = _define_scenario("disk-full", "The data disk is full", 18, _make_disk_fault_factory(FULL), exits=True)
read_only_disk = _define_scenario(
    "read-only-disk", "The data disk turns read-only", 18, _make_disk_fault_factory(READ_ONLY), exits=True
)
fsync_fails = _define_scenario("fsync-fails", "An fsync fails", 18, _make_disk_fault_factory(SYNC_FAILS), exits=True)
one_way = _define_scenario(
    "one-way",
    "Links work in only one direction",
    15,
    lambda n, _: block_inbound(n),
    lambda n, _: block_outbound(n),
    _make_link_fault_factory(None),
)
large_packets = _define_scenario(
    "large-packets", "Links lose large packets", 15, _make_large_packet_loss_fault, _make_link_fault_factory(MTU_BYTES)
)
starved_node = _define_scenario("starved-node", "A node is starved of CPU time", 23, lambda sick, _: Starve(sick))
sick_of_five = _define_scenario(
    "sick-of-five",
    "A disk hangs, or a link fails, among five nodes",
    15,
    _make_disk_fault_factory(HUNG),
    _make_link_fault_factory(MTU_BYTES),
    nodes=5,
)
