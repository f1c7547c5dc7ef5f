"""The benchmark scenario `keeps`: compares a cluster that remembers a million kept resources with one that has none.

Creating keeps through the API is slow: ten million would take an hour. So the state machine's own code adds the keeps
to a saved snapshot, from which the cluster is restored. The cluster without keeps is restored in the same way.
"""

import asyncio
import contextlib
import math
import os
import statistics
import time
from dataclasses import replace
from functools import partial

import grpc.aio

from garbagetruck.base.units import MIB
from garbagetruck.chaos.planted_keeps import plant_keeps
from garbagetruck.cli.bench.load import (
    BenchError,
    Call,
    Cost,
    Probe,
    Row,
    Run,
    Samples,
    fail_after,
    milliseconds,
    run_closed_loop,
    run_in_background,
)
from garbagetruck.cli.bench.subject import NODES, Subject, new_id, resident_mib, start_second_cluster
from garbagetruck.v1 import cluster_pb2

STORAGE = "folder"
KEEPS = 1_000_000
PAIRS = 60
WARM_UP_PAIRS = 3
TURN_S = 0.3
"""How long one of the two compared clusters is under load before the benchmark switches to the other.

The time is short, so that a load spike on the machine affects both clusters.
"""
IN_FLIGHT = 64
BATCH = 100
BATCHES_IN_FLIGHT = 4
WAIT_S_MAX = 900.0
POLL_S = 0.2


async def measure_keeps(baseline: Subject, run: Run) -> list[Row]:
    """Compare the speed of acquires on two clusters: one that remembers many kept resources, and one with none.

    Both single and batched acquires are measured. --operations sets the number of kept resources.
    """
    count = run.operations or KEEPS
    async with start_second_cluster(baseline) as with_keeps:
        run.print_progress(f"restoring one cluster without keeps, and one with {count}")
        await _restore_with_keeps(baseline, 0)
        grown_mib = await _restore_with_keeps(with_keeps, count)
        await _restart_all_nodes(baseline, 0)  # a restart is needed, because a restore inflates the resident memory
        restart_ns = await _restart_all_nodes(with_keeps, count)
        loaded_mib = with_keeps.processes.resident_mib_max() - baseline.processes.resident_mib_max()
        facts = {
            "keeps": count,
            "bytes_per_keep_grown": round(grown_mib * MIB / count),
            "bytes_per_keep_loaded": round(loaded_mib * MIB / count),
            "all_nodes_ms": milliseconds(restart_ns),
            **await _measure_during_snapshots(with_keeps, run),
        }
        pair = [replace(each, leader_id=await each.fetch_leader_id()) for each in (baseline, with_keeps)]
        batches = [partial(each.acquire_batch, BATCH) for each in pair]
        return [
            await _measure_clusters_alternately(run, pair[0].acquire, pair[1].acquire, IN_FLIGHT, 1) | facts,
            await _measure_clusters_alternately(run, batches[0], batches[1], BATCHES_IN_FLIGHT, BATCH),
        ]


async def _measure_clusters_alternately(run: Run, baseline: Call, with_keeps: Call, in_flight: int, batch: int) -> Row:
    """Put load alternately on a cluster with many kept resources and on a baseline cluster.

    Return the result row for the cluster with the kept resources. The row includes the median and the quartiles of the
    ratio between the two clusters' rates.
    """
    own = Samples()
    cost = Cost()
    ratios = []
    for number in range(-WARM_UP_PAIRS, PAIRS):
        rates = {}
        order = (baseline, with_keeps) if number % 2 else (with_keeps, baseline)
        for call in order:
            with run.timed() as turn:
                samples = await run_closed_loop(call, in_flight, math.inf, TURN_S)
            rates[call] = len(samples.latencies_ns) / turn.elapsed_ns
            own.errors += samples.errors
            if call is with_keeps and number >= 0:
                own.latencies_ns += samples.latencies_ns
                cost.elapsed_ns += turn.elapsed_ns
        ratios.append(rates[with_keeps] / rates[baseline])
    low, median, high = (round(each, 3) for each in statistics.quantiles(ratios[WARM_UP_PAIRS:]))
    more = {"batch": batch, "ratio_to_without": median, "ratio_quartiles": [low, high]}
    return run.make_row(own, len(own.latencies_ns) * batch, cost, in_flight) | more


async def _measure_during_snapshots(subject: Subject, run: Run) -> Row:
    run.print_progress("asking each node for a snapshot, while another client acquires")
    probe = Probe()
    term = (await _wait_until_healthy(subject)).term
    async with run_in_background(probe.run(subject.acquire)):
        spans, sizes = zip(*[await subject.copy_snapshot(node_id) for node_id in sorted(subject.nodes)], strict=True)
    return {
        "snapshot_ms_max": milliseconds(max(end - begin for begin, end in spans)),
        "snapshot_mib": round(sizes[-1] / MIB, 1),
        "probe_p99_ms_within": probe.samples(spans).percentile_ms(0.99),
        "probe_max_ms_within": probe.samples(spans).percentile_ms(1),
        "elections": (await _wait_until_healthy(subject)).term - term,
    }


async def _restore_with_keeps(subject: Subject, count: int) -> float:
    """Restore the cluster from a snapshot to which `count` kept resources were added, and rejoin all its nodes.

    Return the memory that the records of the kept resources took, in MiB.
    """
    processes = subject.processes
    founder, *others = sorted(subject.nodes)
    await subject.acquire()
    path = processes.files.with_name("keeps.snap")
    with path.open("wb") as file:
        async for part in subject.leader.cluster.SaveSnapshot(cluster_pb2.SaveSnapshotRequest()):
            file.write(part.chunk)
    members = (await subject.leader.cluster.ListMembers(cluster_pb2.ListMembersRequest())).members
    for node_id in subject.nodes:
        processes.kill(node_id)
    grown_mib = plant_keeps(path, count, lambda: resident_mib(os.getpid()) or 0)
    processes.restore(founder, str(path))
    processes.restart_node(founder)
    for joined, member in enumerate((each for each in members if each.id in others), 1):
        await _wait_until_healthy(subject, joined)
        places = {part: getattr(member, part) for part in ("id", "api", "http", "raft", "peer")}
        request = cluster_pb2.AddMemberRequest(request_id=new_id(), member=cluster_pb2.Member(**places))
        await subject.nodes[founder].cluster.AddMember(request, timeout=WAIT_S_MAX)
        processes.rejoin_node(member.id, incarnation=2)
    await _wait_until_healthy(subject)
    return grown_mib


async def _restart_all_nodes(subject: Subject, count: int) -> int:
    """Kill and restart all nodes, and check that the cluster still remembers `count` kept resources.

    Return how long the cluster took to become healthy, in nanoseconds.
    """
    began_ns = time.perf_counter_ns()
    for node_id in subject.nodes:
        subject.processes.kill(node_id)
        subject.processes.restart_node(node_id)
    found = (await _wait_until_healthy(subject)).keeps.count
    if found != count:
        raise BenchError(f"the restored cluster has {found} of {count} keeps")
    return time.perf_counter_ns() - began_ns


async def _wait_until_healthy(subject: Subject, voters: int = NODES) -> cluster_pb2.ClusterStatus:
    """Wait until the first node reports a healthy cluster with this many voters, and return the status."""
    cluster = subject.nodes[min(subject.nodes)].cluster
    async with fail_after(WAIT_S_MAX, lambda: f"a healthy cluster with {voters} voting node(s)"):
        while True:
            subject.processes.require_running()
            with contextlib.suppress(grpc.aio.AioRpcError):
                members = (await cluster.ListMembers(cluster_pb2.ListMembersRequest())).members
                status = (await cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
                if status.healthy and [each.role for each in members] == [cluster_pb2.MEMBER_ROLE_VOTER] * voters:
                    return status
            await asyncio.sleep(POLL_S)
