"""ClusterService: cluster status, membership changes, leadership transfer, and the snapshots in the storage.

This module reaches the storage and other nodes only through `SnapshotSource` and `PeerStatus`. A snapshot is completed
even if its caller disconnects.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing

from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import STALE, Call, expect_outcome, require
from garbagetruck.cluster.api.errors import invalid
from garbagetruck.cluster.api.pages import next_page_token, page_size, parse_name_page_token
from garbagetruck.cluster.api.status import cluster_status
from garbagetruck.cluster.api.translate import build_message
from garbagetruck.cluster.errors import StorageAway
from garbagetruck.cluster.gateway import PeerUnreachable, SnapshotRecord, UnknownSnapshot, Verified
from garbagetruck.cluster.machine.records import MemberRecord, MemberRole
from garbagetruck.cluster.machine.records.operations import AddMember, RemoveMember, SetLimits
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, MemberChanged
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.v1 import cluster_pb2, header_pb2

PEER_TIMEOUT_S = 1.0
"""The timeout for fetching another node's status, unless the caller's deadline is nearer.

The node's health checks get half of this time.
"""
PROGRESS_INTERVAL_S = 0.5
"""The interval between progress reports while a snapshot is verified."""
MEMBER_ROLES: Mapping[MemberRole, cluster_pb2.MemberRole.ValueType] = {
    MemberRole.VOTER: cluster_pb2.MEMBER_ROLE_VOTER,
    MemberRole.LEARNER: cluster_pb2.MEMBER_ROLE_LEARNER,
    MemberRole.LEAVING: cluster_pb2.MEMBER_ROLE_LEAVING,
}
OUTPUT_ONLY_FIELDS = ("role", "version", "feature_level")
"""The fields of `Member` that only the cluster sets. A request must leave them empty."""


def snapshot_message(record: SnapshotRecord) -> cluster_pb2.Snapshot:
    renamed = {"format_version": record.format, "created_wall_ms": record.taken_at_ms}
    return build_message(cluster_pb2.Snapshot, record, digest=bytes.fromhex(record.digest), **renamed)


async def get_status(call: Call, _request: cluster_pb2.GetStatusRequest) -> cluster_pb2.GetStatusResponse:
    view = await call.read(STALE)
    members = view.machine.members()
    statuses = await fetch_all_statuses(call, members, check=True)
    view = await call.read(STALE)
    return cluster_pb2.GetStatusResponse(status=cluster_status(call, view, members, statuses))


async def list_members(call: Call, request: cluster_pb2.ListMembersRequest) -> cluster_pb2.ListMembersResponse:
    view = await call.read(request.consistency)
    return cluster_pb2.ListMembersResponse(members=[member_message(member) for member in view.machine.members()])


async def add_member(call: Call, request: cluster_pb2.AddMemberRequest) -> cluster_pb2.AddMemberResponse:
    member = parse_new_member(request.member)
    operation = AddMember(call.entered_ms, request.request_id, call.resolve_actor_name(), member)
    call.check(operation)
    problem = call.node.members.problem(member)
    if problem is not None:
        raise errors.invalid(f"member.{problem[0]}", problem[1])
    outcome = expect_outcome((await call.commit((operation,)))[0], MemberChanged)
    return cluster_pb2.AddMemberResponse(member=member_message(outcome.member))


async def remove_member(call: Call, request: cluster_pb2.RemoveMemberRequest) -> cluster_pb2.RemoveMemberResponse:
    operation = RemoveMember(call.entered_ms, request.request_id, call.resolve_actor_name(), request.member_id)
    call.check(operation)
    view = await call.read()
    await _require_quorum_after_removal(call, request.member_id, view.machine.members())
    outcome = expect_outcome((await call.commit((operation,)))[0], MemberChanged)
    return cluster_pb2.RemoveMemberResponse(member=member_message(outcome.member))


async def transfer_leadership(
    call: Call, request: cluster_pb2.TransferLeadershipRequest
) -> cluster_pb2.TransferLeadershipResponse:
    if request.member_id:
        view = await call.read()
        if all(member.id != request.member_id for member in view.machine.members()):
            raise errors.from_reason("MEMBER_NOT_FOUND", f"no member {request.member_id!r}", field="member_id")
    leader_id = await call.node.gateway.transfer_leadership(request.member_id, timeout_s=call.timeout_s)
    call.wrote = True  # This is set only after success, because a transfer with an unknown outcome is safe to retry.
    return cluster_pb2.TransferLeadershipResponse(leader_id=leader_id)


async def create_snapshot(call: Call, request: cluster_pb2.CreateSnapshotRequest) -> cluster_pb2.CreateSnapshotResponse:
    member = await _find_snapshot_member(call, request.member_id)
    call.wrote = True
    taken = await call.node.snapshots.create(member, request.request_id, timeout_s=call.timeout_s)
    return cluster_pb2.CreateSnapshotResponse(snapshot=snapshot_message(taken))


async def list_snapshots(call: Call, request: cluster_pb2.ListSnapshotsRequest) -> cluster_pb2.ListSnapshotsResponse:
    size = page_size(request.page_size)
    after = parse_name_page_token(request, request.page_token)
    try:
        async with asyncio.timeout_at(call.deadline):
            found = await call.node.snapshots.list()
    except TimeoutError as error:
        raise StorageAway("the storage did not answer in time") from error
    found = sorted(found, key=lambda each: each.place, reverse=True)
    left = [each for each in found if not after or each.place < after]
    return cluster_pb2.ListSnapshotsResponse(
        snapshots=map(snapshot_message, left[:size]),
        next_page_token=next_page_token(request, left[size - 1].place) if len(left) > size else "",
    )


async def verify_snapshot(
    call: Call, request: cluster_pb2.VerifySnapshotRequest
) -> AsyncIterator[cluster_pb2.VerifySnapshotResponse]:
    loop = asyncio.get_running_loop()
    require("snapshot_id", request.snapshot_id)
    next_report_s = loop.time()  # The first response is sent immediately.
    try:
        async with aclosing(call.node.snapshots.verify(request.snapshot_id)) as steps:
            async for step in steps:
                if step.is_done or loop.time() >= next_report_s:
                    next_report_s = loop.time() + PROGRESS_INTERVAL_S
                    yield _verification_progress_message(step)
    except UnknownSnapshot as error:
        raise errors.from_reason("SNAPSHOT_NOT_FOUND", str(error), field="snapshot_id") from error


async def save_snapshot(
    call: Call, _request: cluster_pb2.SaveSnapshotRequest
) -> AsyncIterator[cluster_pb2.SaveSnapshotResponse]:
    await call.read()  # Catch up first, so that the backup contains every acknowledged write.
    async with aclosing(call.node.snapshots.save()) as chunks:
        async for chunk in chunks:
            yield cluster_pb2.SaveSnapshotResponse(chunk=chunk)


async def set_limits(call: Call, request: cluster_pb2.SetLimitsRequest) -> cluster_pb2.SetLimitsResponse:
    limits = {field.name: value for field, value in request.ListFields() if field.name != "request_id"}
    if not limits:
        raise invalid("namespaces_max", "no setting is given; set at least one limit")
    await call.submit(SetLimits(call.entered_ms, request.request_id, call.resolve_actor_name(), **limits), Acknowledged)
    return cluster_pb2.SetLimitsResponse()


def _verification_progress_message(step: Verified) -> cluster_pb2.VerifySnapshotResponse:
    return cluster_pb2.VerifySnapshotResponse(
        snapshot=snapshot_message(step.snapshot),
        chunks_verified=step.chunks,
        bytes_verified=step.size_bytes,
        done=step.is_done,
        damage=step.damage,
    )


async def _find_snapshot_member(call: Call, member_id: str) -> MemberRecord | None:
    """Return the member that should take the snapshot, or None for this node. Raise `CallError` for an unknown id."""
    if member_id in ("", call.node.gateway.header().node_id):
        return None
    # The member may have just joined, so a miss in the local state is confirmed by a linearizable read.
    for consistency in STALE, header_pb2.READ_CONSISTENCY_LINEARIZABLE:
        view = await call.read(consistency)
        found = next((each for each in view.machine.members() if each.id == member_id), None)
        if found is not None:
            return found
    raise errors.from_reason("MEMBER_NOT_FOUND", f"no member {member_id!r}", field="member_id")


async def _require_quorum_after_removal(call: Call, member_id: str, members: tuple[MemberRecord, ...]) -> None:
    """Raise `CallError` if removing this member would leave no reachable majority among the remaining voters.

    Only the removal of a voter is checked. If the request is a retry, the member is already leaving or removed. The
    check then passes, and the state machine answers the request.
    """
    voters = [member for member in members if member.role is MemberRole.VOTER]
    remaining = [member for member in voters if member.id != member_id]
    if not remaining or len(remaining) == len(voters):
        return
    statuses = await fetch_all_statuses(call, members)
    reachable = [member.id for member in remaining if member.id in statuses]
    if len(reachable) <= len(remaining) // 2:
        silent = ", ".join(member.id for member in remaining if member.id not in statuses)
        raise errors.from_reason(
            "QUORUM_AT_RISK",
            f"without {member_id}, {len(reachable)} of {len(remaining)} members would answer, which is not a majority:"
            f" bring back {silent} first",
            reachable=str(len(reachable)),
            remaining=str(len(remaining)),
        )


async def fetch_all_statuses(
    call: Call, members: tuple[MemberRecord, ...], *, check: bool = False
) -> dict[str, NodeStatus]:
    """Fetch the status of all members concurrently, and return it by node id. Members that time out are left out.

    With `check`, each member also runs its health checks. The results are cached in `last_heard`.
    """
    own = call.node.peers.local_status()
    answers = await asyncio.gather(*(_fetch_member_status(call, member, check=check) for member in members))
    statuses = {own.node_id: own}
    statuses.update((answer.node_id, answer) for answer in answers if answer is not None)
    call.node.last_heard.update(statuses)
    for gone in call.node.last_heard.keys() - {member.id for member in members}:
        del call.node.last_heard[gone]
    return statuses


async def _fetch_member_status(call: Call, member: MemberRecord, *, check: bool) -> NodeStatus | None:
    """Fetch one member's status. Return None if it is unreachable, times out, or answers with another node id."""
    # This node's own request has no outer timeout, because an interrupted health check would look like a passed one.
    is_own = member.id == call.node.gateway.header().node_id
    timeout_s = min(0.85 * call.timeout_s, PEER_TIMEOUT_S)
    try:
        async with asyncio.timeout(None if is_own else timeout_s):
            status = await call.node.peers.fetch_status(member, check_s=timeout_s / 2 if check else 0.0)
    except PeerUnreachable, TimeoutError:
        return None
    return status if status.node_id == member.id else None


def member_message(member: MemberRecord) -> cluster_pb2.Member:
    return build_message(cluster_pb2.Member, member, role=MEMBER_ROLES[member.role])


def parse_new_member(requested: cluster_pb2.Member) -> MemberRecord:
    """Convert a request's `Member` to a `MemberRecord`.

    Raise `CallError` if it has a field that only the cluster sets.
    """
    for field in OUTPUT_ONLY_FIELDS:
        if getattr(requested, field):
            raise invalid(f"member.{field}", "is set by the cluster; leave it out")
    return MemberRecord(
        requested.id, requested.api, requested.http, requested.raft, "", requested.disk_id, 0, requested.peer
    )
