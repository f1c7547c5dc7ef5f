"""Scenarios in which a node runs, but fails at its job. `status` and the metrics must tell, and advise no harm."""

import asyncio
from collections.abc import Callable
from itertools import product

from garbagetruck.chaos.faults.disks import DiskFault
from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.faults.network import Partition, deaf, mute
from garbagetruck.chaos.faults.processes import Kill, Starve
from garbagetruck.chaos.processes.copies import gauge
from garbagetruck.chaos.processes.disk import FULL, HUNG, READ_ONLY, SLOW, SYNC_FAILS
from garbagetruck.chaos.processes.node_proxies import context
from garbagetruck.chaos.scenarios.scenario import Scenario, scenario
from garbagetruck.chaos.stage import POLL_S, Stage
from garbagetruck.cluster.node.lifecycle import EXIT_DISK

LOAD_S = 1.5
NAMED_S_MAX = 10.0
MTU_BYTES = 1_500
SETTINGS = {"raft": {"free_bytes_alarm": 1, "snapshot_entries": 200}}
"""A full disk raises its alarm, and ends the node at its next snapshot."""
Sickness = Callable[[str, str], Fault]
"""Makes the fault of a node. The second node is a follower, for a fault of one link."""


def _disk(order: str) -> Sickness:
    return lambda sick, _: DiskFault(sick, order)


def _link(above_bytes: int | None) -> Sickness:
    return lambda sick, peer: Partition(f"{sick} loses packets to {peer}", lambda _: [(sick, peer)], above_bytes)


def _all_links(sick: str, _: str) -> Fault:
    return Partition(f"{sick} loses all large packets", lambda nodes: context(sick, nodes), MTU_BYTES)


def _row(name: str, summary: str, danger: int, *sicknesses: Sickness, exits: bool = False, nodes: int = 3) -> Scenario:
    async def play(stage: Stage) -> None:
        for _, sickness, who in product(range(stage.plan.times), sicknesses, (stage.follower, stage.leader)):
            await stage.load(LOAD_S)
            sick = await who()
            leader = await stage.leader()
            peer, *_, witness = sorted({*stage.cluster.ids} - {sick}, key=lambda each: (each == leader, each))
            async with stage.under(fault := sickness(sick, peer)):
                await _judge(stage, sick, witness, exits=exits, must_answer=not (exits or isinstance(fault, Starve)))

    play.__doc__ = f"{summary}, at a follower and at the leader: status and the metrics tell, and no lease is lost."
    return scenario(name, covers=(danger,), times=1, outage_s=3.0, nodes=nodes, settings=SETTINGS)(play)


async def _judge(stage: Stage, sick: str, witness: str, *, exits: bool, must_answer: bool) -> None:
    cluster = stage.cluster
    node = stage.cluster.nodes[sick]
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    told = ""
    was_safe = False
    alerts = False
    while not told and now_s() - began_s < NAMED_S_MAX:
        if status := await cluster.status(witness):
            told = next((each for each in status.warnings if sick in each), "")
            was_safe |= status.quorum.safe_to_stop
    stage.check(f"after {now_s() - began_s:.1f} s, status says: {told}", holds=bool(told))
    own = await cluster.status(sick, NAMED_S_MAX)
    stage.check(
        f"{sick} itself warns: {own.warnings[:1] if own else 'no answer'}",
        holds=not own.healthy if own else not must_answer,
    )
    while not alerts and now_s() - began_s < 2 * NAMED_S_MAX:
        await asyncio.sleep(POLL_S)
        alerts = not node.alive or any([await _alerts(stage, each) for each in cluster.ids])
    stage.check("the metrics raise an alert", holds=alerts)
    await stage.load(stage.plan.outage_s)
    if exits:
        code = await node.ended()
        stage.check(f"it ended with {code}, and said why", holds=code == EXIT_DISK and bool(node.said("disk_failed")))
    if was_safe or any(each.quorum.safe_to_stop for each in (own, await cluster.status(witness)) if each):
        leader = await stage.leader()
        async with stage.under(Kill([witness if leader == sick else leader]), recovers=False):
            key = f"scenario-{stage.random.getrandbits(32):08x}"
            await stage.acquire(key, ttl_ms=1_000, handler="file", parameters={"path": key})


async def _alerts(stage: Stage, node_id: str) -> bool:
    """Whether a node's metrics meet the condition of NodeSick or DiskAlmostFull."""
    names = "garbagetruck_checks_failing", "garbagetruck_storage_low", "garbagetruck_peers_connected"
    failing, low, connected = [await gauge(stage.cluster, node_id, name) for name in names]
    return bool(failing or low) or connected in range(len(stage.cluster.ids) - 1)


hung_disk = _row("hung-disk", "The data disk hangs", 18, _disk(HUNG))
very_slow_disk = _row("very-slow-disk", "Every fsync takes 0.8 s longer", 18, _disk(f"{SLOW} 0.8"))
disk_full = _row("disk-full", "The data disk is full", 18, _disk(FULL), exits=True)
read_only_disk = _row("read-only-disk", "The data disk turns read-only", 18, _disk(READ_ONLY), exits=True)
fsync_fails = _row("fsync-fails", "An fsync fails", 18, _disk(SYNC_FAILS), exits=True)
one_way = _row("one-way", "Links work in one direction", 15, lambda n, _: deaf(n), lambda n, _: mute(n), _link(None))
large_packets = _row("large-packets", "Links lose large packets", 15, _all_links, _link(MTU_BYTES))
starved_node = _row("starved-node", "A node is starved of processor time", 23, lambda sick, _: Starve(sick))
sick_of_five = _row(
    "sick-of-five", "A disk hangs, or a link fails, among five nodes", 15, _disk(HUNG), _link(MTU_BYTES), nodes=5
)
