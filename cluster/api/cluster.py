"""ClusterService: status, members, leadership transfer, and the snapshots in the storage.

Storage and peers are reached only through `SnapshotSource` and `PeerStatus`. A snapshot is completed even if its caller
disconnects.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing

from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import STALE, Call, accepted, require
from garbagetruck.cluster.api.errors import invalid
from garbagetruck.cluster.api.pages import next_page_token, page_after_name, page_size
from garbagetruck.cluster.api.status import cluster_status
from garbagetruck.cluster.api.stores import StoreReport
from garbagetruck.cluster.api.translate import message_of
from garbagetruck.cluster.errors import StorageAway
from garbagetruck.cluster.gateway import PeerUnreachable, SnapshotRecord, UnknownSnapshot, Verified
from garbagetruck.cluster.machine.model import MemberRecord, MemberRole
from garbagetruck.cluster.machine.operations import AddMember, RecordStores, RemoveMember, SetLimits
from garbagetruck.cluster.machine.outcomes import Acknowledged, MemberChanged
from garbagetruck.cluster.machine.validation import HANDLER_BYTES_MAX
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.v1 import cleanup_pb2, cluster_pb2, header_pb2

PEER_TIMEOUT_S = 1.0
"""How long a status waits for the other nodes, if its caller's deadline allows. Their checks get half of that."""
PROGRESS_INTERVAL_S = 0.5
"""The interval between progress reports of a verification."""
MEMBER_ROLES: Mapping[MemberRole, cluster_pb2.MemberRole.ValueType] = {
    MemberRole.VOTER: cluster_pb2.MEMBER_ROLE_VOTER,
    MemberRole.LEARNER: cluster_pb2.MEMBER_ROLE_LEARNER,
    MemberRole.LEAVING: cluster_pb2.MEMBER_ROLE_LEAVING,
}
OUTPUT_ONLY_FIELDS = ("role", "version", "feature_level")
"""Fields of a member that no request may set."""


def snapshot_message(record: SnapshotRecord) -> cluster_pb2.Snapshot:
    renamed = {"format_version": record.format, "created_wall_ms": record.taken_at_ms}
    return message_of(cluster_pb2.Snapshot, record, digest=bytes.fromhex(record.digest), **renamed)


async def get_status(call: Call, _request: cluster_pb2.GetStatusRequest) -> cluster_pb2.GetStatusResponse:
    view = await call.read(STALE)
    members = view.machine.members()
    heard = await _ask_all(call, members, check=True)
    view = await call.read(STALE)
    return cluster_pb2.GetStatusResponse(status=cluster_status(call, view, members, heard))


async def list_members(call: Call, request: cluster_pb2.ListMembersRequest) -> cluster_pb2.ListMembersResponse:
    view = await call.read(request.consistency)
    return cluster_pb2.ListMembersResponse(members=[member_message(member) for member in view.machine.members()])


async def add_member(call: Call, request: cluster_pb2.AddMemberRequest) -> cluster_pb2.AddMemberResponse:
    member = member_to_add(request.member)
    operation = AddMember(call.entered_ms, request.request_id, call.actor(), member)
    call.check(operation)
    problem = call.node.members.problem(member)
    if problem is not None:
        raise errors.invalid(f"member.{problem[0]}", problem[1])
    outcome = accepted((await call.commit((operation,)))[0], MemberChanged)
    return cluster_pb2.AddMemberResponse(member=member_message(outcome.member))


async def remove_member(call: Call, request: cluster_pb2.RemoveMemberRequest) -> cluster_pb2.RemoveMemberResponse:
    operation = RemoveMember(call.entered_ms, request.request_id, call.actor(), request.member_id)
    call.check(operation)
    view = await call.read()
    await _check_quorum_without(call, request.member_id, view.machine.members())
    outcome = accepted((await call.commit((operation,)))[0], MemberChanged)
    return cluster_pb2.RemoveMemberResponse(member=member_message(outcome.member))


async def accept_stores(call: Call, request: cleanup_pb2.AcceptStoresRequest) -> cleanup_pb2.AcceptStoresResponse:
    """Of CleanupService. It is here because it asks all members."""
    call.check_items("handlers", len(request.handlers))
    machine = (await call.read()).machine
    if refusal := machine.check_feature_level((RecordStores(0, "", "", ()),)):
        raise errors.of_refusal(refusal)
    members = machine.members()
    heard = await _ask_all(call, members)
    known = {name: None for status in heard.values() for name, _ in status.stores}
    if (unknown := next((each for each in request.handlers if each not in known), None)) is not None:
        raise errors.unknown_handler(unknown[:HANDLER_BYTES_MAX], tuple(known), field="handlers")
    report = StoreReport(members, heard, "")
    found = [report.accepted(each, machine.stores()) for each in dict.fromkeys(request.handlers)]
    if rows := tuple(row for row, told in found if told.changed):
        await call.submit(RecordStores(call.entered_ms, "", call.actor(), rows), Acknowledged)
    return cleanup_pb2.AcceptStoresResponse(handlers=[told for _, told in found])


async def transfer_leadership(
    call: Call, request: cluster_pb2.TransferLeadershipRequest
) -> cluster_pb2.TransferLeadershipResponse:
    if request.member_id:
        view = await call.read()
        if all(member.id != request.member_id for member in view.machine.members()):
            raise errors.of_reason("MEMBER_NOT_FOUND", f"no member {request.member_id!r}", field="member_id")
    leader_id = await call.node.gateway.transfer_leadership(request.member_id, timeout_s=call.timeout_s)
    call.wrote = True  # only now: a transfer whose outcome is unknown is harmless to repeat
    return cluster_pb2.TransferLeadershipResponse(leader_id=leader_id)


async def create_snapshot(call: Call, request: cluster_pb2.CreateSnapshotRequest) -> cluster_pb2.CreateSnapshotResponse:
    member = await _snapshot_member(call, request.member_id)
    call.wrote = True
    taken = await call.node.snapshots.create(member, request.request_id, timeout_s=call.timeout_s)
    return cluster_pb2.CreateSnapshotResponse(snapshot=snapshot_message(taken))


async def list_snapshots(call: Call, request: cluster_pb2.ListSnapshotsRequest) -> cluster_pb2.ListSnapshotsResponse:
    size = page_size(request.page_size)
    after = page_after_name(request, request.page_token)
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
    silent_until = loop.time()  # the first response comes at once
    try:
        async with aclosing(call.node.snapshots.verify(request.snapshot_id)) as steps:
            async for step in steps:
                if step.is_done or loop.time() >= silent_until:
                    silent_until = loop.time() + PROGRESS_INTERVAL_S
                    yield _verify_response(step)
    except UnknownSnapshot as error:
        raise errors.of_reason("SNAPSHOT_NOT_FOUND", str(error), field="snapshot_id") from error


async def save_snapshot(
    call: Call, _request: cluster_pb2.SaveSnapshotRequest
) -> AsyncIterator[cluster_pb2.SaveSnapshotResponse]:
    await call.read()  # a backup from a node that lags would lack what was acknowledged
    async with aclosing(call.node.snapshots.save()) as chunks:
        async for chunk in chunks:
            yield cluster_pb2.SaveSnapshotResponse(chunk=chunk)


async def set_limits(call: Call, request: cluster_pb2.SetLimitsRequest) -> cluster_pb2.SetLimitsResponse:
    limits = {field.name: value for field, value in request.ListFields() if field.name != "request_id"}
    if not limits:
        raise invalid("namespaces_max", "nothing is given; set at least one limit")
    await call.submit(SetLimits(call.entered_ms, request.request_id, call.actor(), **limits), Acknowledged)
    return cluster_pb2.SetLimitsResponse()


def _verify_response(step: Verified) -> cluster_pb2.VerifySnapshotResponse:
    return cluster_pb2.VerifySnapshotResponse(
        snapshot=snapshot_message(step.snapshot),
        chunks_verified=step.chunks,
        bytes_verified=step.size_bytes,
        done=step.is_done,
        damage=step.damage,
    )


async def _snapshot_member(call: Call, member_id: str) -> MemberRecord | None:
    """The member that shall take the snapshot; None is this node. Raises `CallError`."""
    if member_id in ("", call.node.gateway.header().node_id):
        return None
    for consistency in STALE, header_pb2.READ_CONSISTENCY_LINEARIZABLE:  # it may have joined a moment ago
        view = await call.read(consistency)
        found = next((each for each in view.machine.members() if each.id == member_id), None)
        if found is not None:
            return found
    raise errors.of_reason("MEMBER_NOT_FOUND", f"no member {member_id!r}", field="member_id")


async def _check_quorum_without(call: Call, member_id: str, members: tuple[MemberRecord, ...]) -> None:
    """Raise `CallError` if the remaining voters would have no reachable majority.

    Only a voter is checked. A repeated request finds the member leaving or gone, and the machine answers it.
    """
    voters = [member for member in members if member.role is MemberRole.VOTER]
    remaining = [member for member in voters if member.id != member_id]
    if not remaining or len(remaining) == len(voters):
        return
    heard = await _ask_all(call, members)
    reachable = [member.id for member in remaining if member.id in heard]
    if len(reachable) <= len(remaining) // 2:
        silent = ", ".join(member.id for member in remaining if member.id not in heard)
        raise errors.of_reason(
            "QUORUM_AT_RISK",
            f"without {member_id}, {len(reachable)} of {len(remaining)} members would answer, which is no majority:"
            f" bring back {silent} first",
            reachable=str(len(reachable)),
            remaining=str(len(remaining)),
        )


async def _ask_all(call: Call, members: tuple[MemberRecord, ...], *, check: bool = False) -> dict[str, NodeStatus]:
    """The current status of each member that answers in time."""
    own = call.node.peers.local_status()
    answers = await asyncio.gather(*(_ask(call, member, check=check) for member in members))
    heard = {own.node_id: own}
    heard.update((answer.node_id, answer) for answer in answers if answer is not None)
    call.node.last_heard.update(heard)
    for gone in call.node.last_heard.keys() - {member.id for member in members}:
        del call.node.last_heard[gone]
    return heard


async def _ask(call: Call, member: MemberRecord, *, check: bool) -> NodeStatus | None:
    is_own = member.id == call.node.gateway.header().node_id  # a check that was cut short must not count as passed
    timeout_s = min(0.85 * call.timeout_s, PEER_TIMEOUT_S)
    try:
        async with asyncio.timeout(None if is_own else timeout_s):
            status = await call.node.peers.fetch_status(member, check_s=timeout_s / 2 if check else 0.0)
    except (PeerUnreachable, TimeoutError):
        return None
    return status if status.node_id == member.id else None


def member_message(member: MemberRecord) -> cluster_pb2.Member:
    return message_of(cluster_pb2.Member, member, role=MEMBER_ROLES[member.role])


def member_to_add(asked: cluster_pb2.Member) -> MemberRecord:
    """The member as the machine takes it. Raises `CallError` for fields that only the cluster may set."""
    for field in OUTPUT_ONLY_FIELDS:
        if getattr(asked, field):
            raise invalid(f"member.{field}", "is set by the cluster; leave it out")
    return MemberRecord(asked.id, asked.api, asked.http, asked.raft, "", asked.disk_id, 0, asked.peer)
