"""Operator requests through the API. Each is retried at any member until it is granted."""

import asyncio
import secrets
from collections.abc import Callable
from typing import Any

import grpc
import grpc.aio

from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed, in_time
from garbagetruck.v1 import cleanup_pb2, cluster_pb2, event_pb2

CALL_TIMEOUT_S = 10.0
GRANTED_S_MAX = 60.0
"""A change waits for an earlier one, for an election, and for nodes that have to catch up."""
AGAIN_S = 0.2
AGAIN = frozenset({grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.DEADLINE_EXCEEDED})


async def add_member(cluster: Cluster, node_id: str) -> None:
    request = cluster_pb2.AddMemberRequest(member=cluster.nodes[node_id].places)
    await _asked(cluster, lambda stubs: stubs.cluster.AddMember, request, done=grpc.StatusCode.ALREADY_EXISTS)


async def remove_member(cluster: Cluster, node_id: str) -> None:
    request = cluster_pb2.RemoveMemberRequest(member_id=node_id)
    await _asked(cluster, lambda stubs: stubs.cluster.RemoveMember, request, done=grpc.StatusCode.NOT_FOUND)


async def transfer_leadership(cluster: Cluster, node_id: str) -> str:
    """Return the leader after the transfer."""
    request = cluster_pb2.TransferLeadershipRequest(member_id=node_id)
    answer = await _asked(cluster, lambda stubs: stubs.cluster.TransferLeadership, request)
    return str(answer.leader_id)


async def resume_cleanups(cluster: Cluster) -> None:
    """Resume the cleanups of the whole cluster."""
    request = cleanup_pb2.ResumeRequest(all_namespaces=True, reason="an operator")
    await _asked(cluster, lambda stubs: stubs.cleanup.Resume, request)


async def dead_letters_ever(cluster: Cluster, namespace: str) -> list[event_pb2.Event]:
    """The events in which cleanups of the namespace became dead letters, as far as they fit on one page."""
    request = event_pb2.ListEventsRequest(namespace=namespace, types=[event_pb2.EVENT_TYPE_CLEANUP_DEAD_LETTER])
    return list((await _asked(cluster, lambda stubs: stubs.event.ListEvents, request)).events)


async def member(cluster: Cluster, node_id: str) -> cluster_pb2.Member | None:
    """The cluster's record of a node, if there is one."""
    answer = await _asked(cluster, lambda stubs: stubs.cluster.ListMembers, cluster_pb2.ListMembersRequest())
    return next((each for each in answer.members if each.id == node_id), None)


async def until_member(
    cluster: Cluster, node_id: str, otherwise: str, holds: Callable[[cluster_pb2.Member], bool]
) -> cluster_pb2.Member:
    """Wait until the node's record meets a condition, and return it. Raises `ClusterFailed`."""
    async with in_time(f"{node_id} {otherwise}", GRANTED_S_MAX):
        while True:
            record = await member(cluster, node_id)
            if record is not None and holds(record):
                return record
            await asyncio.sleep(AGAIN_S)


async def _asked(
    cluster: Cluster, method: Callable[[Any], Any], request: Any, *, done: grpc.StatusCode | None = None
) -> Any:
    """Try the members in turn. `done` identifies an answer that shows that an earlier attempt succeeded."""
    unsure = False
    apis = 0
    async with in_time(f"{type(request).__name__} was not granted", GRANTED_S_MAX):
        while True:
            stubs = list(cluster.apis.values())
            apis += 1
            if "request_id" in request.DESCRIPTOR.fields_by_name:
                request.request_id = secrets.token_hex(8)
            try:
                return await method(stubs[apis % len(stubs)])(request, timeout=CALL_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                if unsure and error.code() is done:
                    return None
                if error.code() not in AGAIN:
                    raise ClusterFailed(f"{type(request).__name__}: {error.details()}") from error
                unsure |= error.code() is not grpc.StatusCode.FAILED_PRECONDITION
            await asyncio.sleep(AGAIN_S)
