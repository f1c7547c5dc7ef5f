"""Sends an operator's requests to the cluster. After a temporary error, a request is retried at other members."""

import asyncio
import secrets
from collections.abc import Callable
from typing import Any

import grpc
import grpc.aio

from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed, fail_after
from garbagetruck.v1 import cleanup_pb2, cluster_pb2, event_pb2

CALL_TIMEOUT_S = 10.0
GRANTED_S_MAX = 60.0
"""The timeout for an operator's request, including all retries.

A change may have to wait for an earlier change, for an election, and for nodes that need to catch up.
"""
RETRY_S = 0.2
RETRYABLE_CODES = frozenset(
    {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.DEADLINE_EXCEEDED}
)


async def add_member(cluster: Cluster, node_id: str) -> None:
    request = cluster_pb2.AddMemberRequest(member=cluster.nodes[node_id].places)
    await _call_with_retries(
        cluster, lambda stubs: stubs.cluster.AddMember, request, done=grpc.StatusCode.ALREADY_EXISTS
    )


async def remove_member(cluster: Cluster, node_id: str) -> None:
    request = cluster_pb2.RemoveMemberRequest(member_id=node_id)
    await _call_with_retries(cluster, lambda stubs: stubs.cluster.RemoveMember, request, done=grpc.StatusCode.NOT_FOUND)


async def transfer_leadership(cluster: Cluster, node_id: str) -> str:
    """Transfer leadership to the node, and return the id of the leader after the transfer."""
    request = cluster_pb2.TransferLeadershipRequest(member_id=node_id)
    answer = await _call_with_retries(cluster, lambda stubs: stubs.cluster.TransferLeadership, request)
    return str(answer.leader_id)


async def resume_cleanups(cluster: Cluster) -> None:
    """Resume the cleanups of the whole cluster."""
    request = cleanup_pb2.ResumeRequest(all_namespaces=True, reason="an operator")
    await _call_with_retries(cluster, lambda stubs: stubs.cleanup.Resume, request)


async def list_dead_letter_events(cluster: Cluster, namespace: str) -> list[event_pb2.Event]:
    """Return the first page of the namespace's events about cleanups that became dead letters."""
    request = event_pb2.ListEventsRequest(namespace=namespace, types=[event_pb2.EVENT_TYPE_CLEANUP_DEAD_LETTER])
    return list((await _call_with_retries(cluster, lambda stubs: stubs.event.ListEvents, request)).events)


async def fetch_member(cluster: Cluster, node_id: str) -> cluster_pb2.Member | None:
    """Return the cluster's membership record for a node, or None if the node is not a member."""
    answer = await _call_with_retries(
        cluster, lambda stubs: stubs.cluster.ListMembers, cluster_pb2.ListMembersRequest()
    )
    return next((each for each in answer.members if each.id == node_id), None)


async def wait_for_member(
    cluster: Cluster, node_id: str, timeout_message: str, holds: Callable[[cluster_pb2.Member], bool]
) -> cluster_pb2.Member:
    """Wait until the node's membership record satisfies `holds`, and return it. Raises `ClusterFailed` on timeout."""
    async with fail_after(f"{node_id} {timeout_message}", GRANTED_S_MAX):
        while True:
            record = await fetch_member(cluster, node_id)
            if record is not None and holds(record):
                return record
            await asyncio.sleep(RETRY_S)


async def _call_with_retries(
    cluster: Cluster, method: Callable[[Any], Any], request: Any, *, done: grpc.StatusCode | None = None
) -> Any:
    """Send a request to one member after another until it succeeds, and return the response.

    `done` is the status code that means that the change has already been made. If a retry gets that code after an
    attempt whose outcome is unknown, return None. Raises `ClusterFailed` on timeout, or on an error that cannot be
    retried.
    """
    may_have_succeeded = False
    attempts = 0
    async with fail_after(f"{type(request).__name__} did not succeed", GRANTED_S_MAX):
        while True:
            stubs = list(cluster.apis.values())
            attempts += 1
            if "request_id" in request.DESCRIPTOR.fields_by_name:
                request.request_id = secrets.token_hex(8)
            try:
                return await method(stubs[attempts % len(stubs)])(request, timeout=CALL_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                if may_have_succeeded and error.code() is done:
                    return None
                if error.code() not in RETRYABLE_CODES:
                    raise ClusterFailed(f"{type(request).__name__}: {error.details()}") from error
                if error.code() is not grpc.StatusCode.FAILED_PRECONDITION:
                    may_have_succeeded = True
            await asyncio.sleep(RETRY_S)
