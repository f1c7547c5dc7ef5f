"""The scenario `keeps`: two clusters side by side, of which one remembers a million keeps.

Ten million keeps would take an hour through the API. So the machine's own code adds them to a saved snapshot, from
which the cluster is restored. The cluster without keeps is restored in the same way.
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
    closed_loop,
    in_background,
    milliseconds,
    waiting,
)
from garbagetruck.cli.bench.subject import NODES, Subject, new_id, resident_mib, second_cluster
from garbagetruck.v1 import cluster_pb2

STORAGE = "folder"
KEEPS = 1_000_000
PAIRS = 60
WARM_UP_PAIRS = 3
TURN_S = 0.3
"""Short turns, so that a busy moment of the machine hits both clusters."""
IN_FLIGHT = 64
BATCH = 100
BATCHES_IN_FLIGHT = 4
WAIT_S_MAX = 900.0
POLL_S = 0.2


async def measure(without: Subject, run: Run) -> list[Row]:
    """Operations are keeps. The rows are single and batched acquires among them, against the cluster without."""
    count = run.operations or KEEPS
    async with second_cluster(without) as among:
        run.note(f"restoring one cluster without keeps, and one with {count}")
        await _restore(without, 0)
        grown_mib = await _restore(among, count)
        await _restart(without, 0)  # a restore leaves more memory resident than the state takes
        restart_ns = await _restart(among, count)
        loaded_mib = among.processes.resident_mib_max() - without.processes.resident_mib_max()
        facts = {
            "keeps": count,
            "bytes_per_keep_grown": round(grown_mib * MIB / count),
            "bytes_per_keep_loaded": round(loaded_mib * MIB / count),
            "all_nodes_ms": milliseconds(restart_ns),
            **await _during_snapshots(among, run),
        }
        pair = [replace(each, leader_id=await each.leader_now()) for each in (without, among)]
        batches = [partial(each.acquire_batch, BATCH) for each in pair]
        return [
            await _in_turns(run, pair[0].acquire, pair[1].acquire, IN_FLIGHT, 1) | facts,
            await _in_turns(run, batches[0], batches[1], BATCHES_IN_FLIGHT, BATCH),
        ]


async def _in_turns(run: Run, without: Call, among: Call, in_flight: int, batch: int) -> Row:
    """The row of all turns among the keeps, with the median and the quartiles of the pairs' ratios."""
    own = Samples()
    cost = Cost()
    ratios = []
    for number in range(-WARM_UP_PAIRS, PAIRS):
        rates = {}
        for call in (without, among) if number % 2 else (among, without):
            with run.timed() as turn:
                samples = await closed_loop(call, in_flight, math.inf, TURN_S)
            rates[call] = len(samples.latencies_ns) / turn.elapsed_ns
            own.errors += samples.errors
            if call is among and number >= 0:
                own.latencies_ns += samples.latencies_ns
                cost.elapsed_ns += turn.elapsed_ns
        ratios.append(rates[among] / rates[without])
    low, median, high = (round(each, 3) for each in statistics.quantiles(ratios[WARM_UP_PAIRS:]))
    more = {"batch": batch, "ratio_to_without": median, "ratio_quartiles": [low, high]}
    return run.row(own, len(own.latencies_ns) * batch, cost, in_flight) | more


async def _during_snapshots(subject: Subject, run: Run) -> Row:
    run.note("asking each node for a snapshot, while another client acquires")
    probe = Probe()
    term = (await _healthy(subject)).term
    async with in_background(probe.run(subject.acquire)):
        spans, sizes = zip(*[await subject.copy_snapshot(node_id) for node_id in sorted(subject.nodes)], strict=True)
    return {
        "snapshot_ms_max": milliseconds(max(end - begin for begin, end in spans)),
        "snapshot_mib": round(sizes[-1] / MIB, 1),
        "probe_p99_ms_within": probe.samples(spans).percentile_ms(0.99),
        "probe_max_ms_within": probe.samples(spans).percentile_ms(1),
        "elections": (await _healthy(subject)).term - term,
    }


async def _restore(subject: Subject, count: int) -> float:
    """Restore the cluster with so many keeps, and let all its nodes join. Return the MiB that the keeps took."""
    processes, (founder, *others) = subject.processes, sorted(subject.nodes)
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
    processes.serve(founder)
    for joined, member in enumerate((each for each in members if each.id in others), 1):
        await _healthy(subject, joined)
        places = {part: getattr(member, part) for part in ("id", "api", "http", "raft", "peer")}
        request = cluster_pb2.AddMemberRequest(request_id=new_id(), member=cluster_pb2.Member(**places))
        await subject.nodes[founder].cluster.AddMember(request, timeout=WAIT_S_MAX)
        processes.join(member.id, incarnation=2)
    await _healthy(subject)
    return grown_mib


async def _restart(subject: Subject, count: int) -> int:
    """Kill and start all nodes. Return the nanoseconds until the cluster is healthy, with so many keeps."""
    began_ns = time.perf_counter_ns()
    for node_id in subject.nodes:
        subject.processes.kill(node_id)
        subject.processes.serve(node_id)
    if (found := (await _healthy(subject)).keeps.count) != count:
        raise BenchError(f"the restored cluster has {found} of {count} keeps")
    return time.perf_counter_ns() - began_ns


async def _healthy(subject: Subject, voters: int = NODES) -> cluster_pb2.ClusterStatus:
    """Wait until the founder finds so many voters, and all of them well."""
    cluster = subject.nodes[min(subject.nodes)].cluster
    async with waiting(WAIT_S_MAX, lambda: f"a healthy cluster of {voters}"):
        while True:
            subject.processes.require_running()
            with contextlib.suppress(grpc.aio.AioRpcError):
                members = (await cluster.ListMembers(cluster_pb2.ListMembersRequest())).members
                status = (await cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
                if status.healthy and [each.role for each in members] == [cluster_pb2.MEMBER_ROLE_VOTER] * voters:
                    return status
            await asyncio.sleep(POLL_S)
