"""Background tasks that record node status, resource usage, finished cleanups and this process's stalls."""

import asyncio
import contextlib
import itertools
from collections.abc import Callable

import grpc.aio

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.history import STANDSTILL_MS_MIN, Cleaned, History, Standstill, StatusSample, UsageSample
from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.cluster import Cluster, Node
from garbagetruck.v1 import cluster_pb2, event_pb2

POLL_S = 0.5
USAGE_EVERY = 2
"""The number of status polls for each sample of resource usage."""
WAKE_INTERVAL_S = 0.05
"""How long the stall detector sleeps between wake-ups. Also the delay before a broken watch is retried."""
ROLES = {
    cluster_pb2.NODE_ROLE_LEADER: "leader",
    cluster_pb2.NODE_ROLE_FOLLOWER: "follower",
    cluster_pb2.NODE_ROLE_CANDIDATE: "candidate",
}


async def sample_nodes(cluster: Cluster, history: History, now_ns: Callable[[], int]) -> None:
    """Sample the status and resource usage of every node at regular intervals, until cancelled."""
    for poll_number in itertools.count():
        nodes = list(cluster.nodes.values())
        responded = await asyncio.gather(*(_sample_status(cluster, node, history, now_ns) for node in nodes))
        if poll_number % USAGE_EVERY == 0:
            # Skip nodes that did not respond: a node that is still loading its state has not reached its normal usage.
            for node in itertools.compress(nodes, responded):
                _sample_usage(node, history, now_ns)
        await asyncio.sleep(POLL_S)


async def record_cleanups(cluster: Cluster, history: History, now_ns: Callable[[], int]) -> None:
    """Record each cleanup that the cluster announces as done, until cancelled.

    If the event stream breaks, it is resumed at the next node.
    """
    request = event_pb2.WatchRequest(all_namespaces=True, types=[event_pb2.EVENT_TYPE_CLEANUP_DONE])
    for stubs in itertools.cycle(cluster.apis.values()):
        with contextlib.suppress(grpc.aio.AioRpcError):
            async for answer in stubs.event.Watch(request):
                request.from_index = answer.next_index
                for event in answer.events:
                    history.add(Cleaned(key=event.resource, token=event.fencing_token, at_ns=now_ns()))
        await asyncio.sleep(WAKE_INTERVAL_S)


async def record_process_stalls(history: History, now_ns: Callable[[], int]) -> None:
    """Record each stall of the machine or this event loop that lasts at least `STANDSTILL_MS_MIN`, until cancelled."""
    while True:
        history.stall_check_due_ns = due_ns = now_ns() + round(WAKE_INTERVAL_S * NS_PER_S)
        await asyncio.sleep(WAKE_INTERVAL_S)
        woke_ns = now_ns()
        if woke_ns - due_ns >= STANDSTILL_MS_MIN * NS_PER_MS:
            history.add(Standstill(began_ns=due_ns, ended_ns=woke_ns))


async def _sample_status(cluster: Cluster, node: Node, history: History, now_ns: Callable[[], int]) -> bool:
    """Record the status that a node reports about itself. Return True if the node responded."""
    asked_ns = now_ns()
    status = await cluster.status(node.id) if node.running else None
    if status is None:
        return False
    for each in status.nodes:
        # To build its status, a node reads its role first and the cluster time last. If the Raft term changed in
        # between, the time comes from another leader, so the sample is skipped.
        if each.id == node.id and each.role in ROLES and each.term == status.term:
            history.add(
                StatusSample(
                    node=node.id,
                    asked_ns=asked_ns,
                    at_ns=now_ns(),
                    term=each.term,
                    role=ROLES[each.role],
                    applied_index=each.applied_index,
                    digest=each.digest.hex(),
                    clock_ms=status.clock_ms,
                )
            )
    return True


def _sample_usage(node: Node, history: History, now_ns: Callable[[], int]) -> None:
    if not node.alive:
        return
    pid = node.pid
    used = proc.read_attributes(pid, "memory_info", "num_fds", "num_threads")
    has_memory = "memory_info" in used and used["memory_info"].rss
    if has_memory and used.get("num_fds") and used.get("num_threads"):
        history.add(
            UsageSample(
                node=node.id,
                pid=pid,
                at_ns=now_ns(),
                resident_bytes=used["memory_info"].rss,
                descriptors=used["num_fds"],
                threads=used["num_threads"],
                journal_bytes=proc.measure_folder_bytes(node.data_dir),
            )
        )
