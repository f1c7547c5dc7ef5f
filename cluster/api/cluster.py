"""ClusterService: status, members, leadership transfer, and the snapshots in the storage.

Storage and peers are reached only through `SnapshotSource` and `PeerStatus`. A snapshot is completed even if its caller
disconnects.
"""

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import asdict
from itertools import islice

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster import notices
from garbagetruck.cluster.access.grants import READ, Grant
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import STALE, Call, accepted, require
from garbagetruck.cluster.api.errors import invalid
from garbagetruck.cluster.api.pages import next_page_token, page_after_name, page_size
from garbagetruck.cluster.errors import StorageAway
from garbagetruck.cluster.gateway import PeerUnreachable, ReadView, SnapshotRecord, UnknownSnapshot, Verified
from garbagetruck.cluster.machine.features import held_at, holding_back
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.membership import digests_of
from garbagetruck.cluster.machine.model import REFUSED_HOLD, DigestNote, Member, MemberRole
from garbagetruck.cluster.machine.operations import AddMember, RemoveMember, SetLimits
from garbagetruck.cluster.machine.outcomes import Acknowledged, MemberChanged
from garbagetruck.cluster.status import NodeRole, NodeStatus
from garbagetruck.v1 import access_pb2, cluster_pb2, header_pb2

PEER_TIMEOUT_S = 0.5
"""How long a status waits for the other nodes."""
PROGRESS_INTERVAL_S = 0.5
"""The interval between progress reports of a verification."""


def snapshot_message(record: SnapshotRecord) -> cluster_pb2.Snapshot:
    return cluster_pb2.Snapshot(
        id=record.id,
        node_id=record.node_id,
        applied_index=record.applied_index,
        term=record.term,
        clock_ms=record.clock_ms,
        incarnation=record.incarnation,
        size_bytes=record.size_bytes,
        digest=bytes.fromhex(record.digest),
        format_version=record.format,
        created_wall_ms=record.taken_at_ms,
        location=record.location,
        chunks=record.chunks,
    )


async def get_status(call: Call, _request: cluster_pb2.GetStatusRequest) -> cluster_pb2.GetStatusResponse:
    view = await call.read(STALE)
    members = view.machine.members()
    heard = await _ask_all(call, members)
    view = await call.read(STALE)
    return cluster_pb2.GetStatusResponse(status=_status(call, view, members, heard))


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
    size, after = page_size(request.page_size), page_after_name(request, request.page_token)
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


async def _snapshot_member(call: Call, member_id: str) -> Member | None:
    """The member that shall take the snapshot; None is this node. Raises `CallError`."""
    if member_id in ("", call.node.gateway.header().node_id):
        return None
    for consistency in STALE, header_pb2.READ_CONSISTENCY_LINEARIZABLE:  # it may have joined a moment ago
        view = await call.read(consistency)
        found = next((each for each in view.machine.members() if each.id == member_id), None)
        if found is not None:
            return found
    raise errors.of_reason("MEMBER_NOT_FOUND", f"no member {member_id!r}", field="member_id")


async def _check_quorum_without(call: Call, member_id: str, members: tuple[Member, ...]) -> None:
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


async def _ask_all(call: Call, members: tuple[Member, ...]) -> dict[str, NodeStatus]:
    """The current status of each member that answers in time."""
    own = call.node.peers.own()
    others = [member for member in members if member.id != own.node_id]
    answers = await asyncio.gather(*(_ask(call, member) for member in others))
    heard = {own.node_id: own}
    heard.update((answer.node_id, answer) for answer in answers if answer is not None)
    call.node.last_heard.update(heard)
    for gone in call.node.last_heard.keys() - {member.id for member in members}:
        del call.node.last_heard[gone]
    return heard


async def _ask(call: Call, member: Member) -> NodeStatus | None:
    try:
        async with asyncio.timeout(PEER_TIMEOUT_S):
            status = await call.node.peers.ask(member)
    except (PeerUnreachable, TimeoutError):
        return None
    return status if status.node_id == member.id else None


def _status(
    call: Call, view: ReadView, members: tuple[Member, ...], heard: dict[str, NodeStatus]
) -> cluster_pb2.ClusterStatus:
    where = call.node.gateway.header()
    warnings = status_warnings(members, heard, where.leader_id)
    warnings.extend(access_warnings(heard.values()))
    warnings.extend(lockout_warnings(heard.values()))
    warnings.extend(levels(members, view.machine.feature_level))
    warnings.extend(difference(view.machine.open_difference(), heard))
    status = cluster_pb2.ClusterStatus(
        cluster_id=where.cluster_id,
        healthy=not warnings,
        leader_id=where.leader_id,
        term=where.term,
        clock_ms=view.clock_ms,
        nodes=[node_message(member, heard.get(member.id), call.node.last_heard.get(member.id)) for member in members],
        incarnation=view.machine.incarnation,
        warnings=warnings,
        feature_level=view.machine.feature_level,
    )
    add_counts(status, view.machine, view.clock_ms)
    add_notices(status.cleanup, view, heard.get(where.leader_id), call.rights.sight)
    status.cleanup.unknown_handlers.extend(unknown_handlers(heard.values()))
    status.warnings.extend(expiry_warnings(heard.values(), call.node.access.wall_ms()))  # the cluster stays healthy
    status.warnings.extend(handler_warnings(heard.values()))
    status.warnings.extend(removal_warnings(heard.values()))
    status.warnings.extend(notices.keep_warnings(view.machine, view.clock_ms))
    status.warnings.extend(f"{each.node_id}: {text}" for each in heard.values() for text in each.history_warnings)
    if not call.rights.sees(""):
        _hide_others(status, call.rights.sight)
    return status


def _hide_others(status: cluster_pb2.ClusterStatus, grant: Grant) -> None:
    """Leave the counts to a grant for a part of the cluster, but no name or error that belongs to others."""
    cleanup = status.cleanup
    status.warnings[:] = [] if status.healthy else ['the cluster needs attention; a grant on "*" sees why']
    for names in cleanup.braked, cleanup.paused_namespaces:
        names[:] = list(filter(grant.enters, names))
    for found, sees in (cleanup.held_back, grant.enters), (cleanup.finds_nothing, grant.covers):
        kept = [each for each in found if not each.handler and (not each.namespace or sees(each.namespace))]
        del found[:]
        found.extend(kept)
    del cleanup.breakers[:], cleanup.unknown_handlers[:]
    for node in status.nodes:
        if node.HasField("access"):
            own = [each for each in node.access.refusals if each.grant == grant.name]
            node.access.CopyFrom(access_pb2.AccessStatus(mode=node.access.mode, refusals=own))


# -- Members and status as messages ------------------------------------------------------------------------------------

ROLES: Mapping[NodeRole, cluster_pb2.NodeRole.ValueType] = {
    NodeRole.LEADER: cluster_pb2.NODE_ROLE_LEADER,
    NodeRole.FOLLOWER: cluster_pb2.NODE_ROLE_FOLLOWER,
    NodeRole.CANDIDATE: cluster_pb2.NODE_ROLE_CANDIDATE,
}
LAG_ENTRIES_MAX = 1_000
"""The status warns of a node whose applied index is further than this behind the highest commit index."""
EXPIRY_NOTICE_MS = 30 * DAY_MS
EXPIRY_URGENT_MS = 7 * DAY_MS
NOTICES_MAX = 250
"""Each list of notices is cut to this length, so that a status always fits into one message."""


MEMBER_ROLES: Mapping[MemberRole, cluster_pb2.MemberRole.ValueType] = {
    MemberRole.VOTER: cluster_pb2.MEMBER_ROLE_VOTER,
    MemberRole.LEARNER: cluster_pb2.MEMBER_ROLE_LEARNER,
    MemberRole.LEAVING: cluster_pb2.MEMBER_ROLE_LEAVING,
}
OUTPUT_ONLY_FIELDS = ("role", "version", "feature_level")
"""Fields of a member that no request may set."""


def member_message(member: Member) -> cluster_pb2.Member:
    return cluster_pb2.Member(
        id=member.id,
        api=member.api,
        raft=member.raft,
        http=member.http,
        disk_id=member.disk_id,
        peer=member.peer,
        role=MEMBER_ROLES[member.role],
        version=member.version,
        feature_level=member.feature_level,
    )


def member_to_add(asked: cluster_pb2.Member) -> Member:
    """The member as the machine takes it. Raises `CallError` for fields that only the cluster may set."""
    for field in OUTPUT_ONLY_FIELDS:
        if getattr(asked, field):
            raise invalid(f"member.{field}", "is set by the cluster; leave it out")
    return Member(asked.id, asked.api, asked.http, asked.raft, "", asked.disk_id, 0, asked.peer)


def node_message(member: Member, now: NodeStatus | None, last: NodeStatus | None) -> cluster_pb2.NodeStatus:
    """A node's current status, or its last known one if it did not answer."""
    known = now or last
    if known is None:
        return cluster_pb2.NodeStatus(
            id=member.id,
            api=member.api,
            role=cluster_pb2.NODE_ROLE_UNREACHABLE,
            version=member.version,
            feature_level=member.feature_level,
        )
    return cluster_pb2.NodeStatus(
        id=member.id,
        api=member.api,
        role=ROLES[known.role] if now is not None else cluster_pb2.NODE_ROLE_UNREACHABLE,
        reachable=now is not None,
        applied_index=known.applied_index,
        commit_index=known.commit_index,
        term=known.term,
        version=known.version,
        digest=digest_bytes(known.digest),
        clock_ms=known.clock_ms,
        feature_level=member.feature_level,
        access=None if known.access is None else access_message(known.access),
        storage_low=known.storage_low,
        memory_low=known.memory_low,
        disk_free_bytes=known.disk_free_bytes,
        memory_bytes=known.memory_bytes,
        memory_limit_bytes=known.memory_limit_bytes,
    )


def access_message(facts: AccessFacts) -> access_pb2.AccessStatus:
    message = access_pb2.AccessStatus(
        mode=facts.mode, grants_digest=facts.grants_digest, grants_problem=facts.grants_problem
    )
    for grant, method, count, last_wall_ms in facts.refusals:
        message.refusals.add(grant=grant, method=method, count=count, last_wall_ms=last_wall_ms)
    for name, expires_wall_ms in facts.expiries:
        message.expiries.add(name=name, expires_wall_ms=expires_wall_ms)
    return message


def access_warnings(heard: Iterable[NodeStatus]) -> Iterator[str]:
    facts = {status.node_id: status.access for status in heard if status.access is not None}
    for node_id, each in facts.items():
        if each.grants_problem:
            effect = "keeps its last good grants" if each.grants_digest else "has no grants"
            yield f"{node_id} {effect}: {each.grants_problem}"
        if each.tls_problem:
            yield f"{node_id} keeps the API's TLS files that it read last: {each.tls_problem}"
    digests = {node_id: each.grants_digest for node_id, each in facts.items() if each.grants_digest}
    if len(set(digests.values())) > 1:
        told = ", ".join(f"{node_id} has {digest}" for node_id, digest in sorted(digests.items()))
        yield f"the grants differ: {told}; give every node the same file"


def lockout_warnings(heard: Iterable[NodeStatus]) -> Iterator[str]:
    for status in heard:
        if status.access is not None and status.access.certificate_invalid:
            time = "; cluster time stands still, so no lease expires" if status.role is NodeRole.LEADER else ""
            yield (
                f"clients cannot connect to {status.node_id}: its API certificate has expired, or is not valid yet{time};"
                f" replace it, and what is not renewed afterwards gets the hold {REFUSED_HOLD}"
            )


def removal_warnings(heard: Iterable[NodeStatus]) -> Iterator[str]:
    if nodes := sorted(each.node_id for each in heard if each.access is not None and each.access.authority_removed):
        yield (
            f"an authority of clients was removed ({', '.join(nodes)}); what a client certificate leased, and does not"
            f" renew now, gets the hold {REFUSED_HOLD}"
        )


def expiry_warnings(heard: Iterable[NodeStatus], now_ms: int) -> Iterator[str]:
    nodes: dict[tuple[int, str], list[str]] = {}
    for status in heard:
        for name, expires_ms in status.access.expiries if status.access is not None else ():
            if expires_ms - now_ms <= EXPIRY_NOTICE_MS:
                nodes.setdefault((expires_ms - now_ms, name), []).append(status.node_id)
    for (left_ms, name), ids in sorted(nodes.items()):
        when = f"expires in {format_remaining(left_ms)}" if left_ms > 0 else "has expired"
        yield f"{name} {when} ({', '.join(sorted(ids))}); replace it {'now' if left_ms <= EXPIRY_URGENT_MS else 'soon'}"


def digest_bytes(digest: int) -> bytes:
    return digest.to_bytes(8, "big")


def status_warnings(members: Sequence[Member], heard: Mapping[str, NodeStatus], leader_id: str) -> list[str]:
    """One sentence for each problem; empty for a healthy cluster."""
    found = [] if leader_id else ["no leader is known"]
    found.extend(f"{member.id} ({member.api}) does not answer" for member in members if member.id not in heard)
    committed = max((status.commit_index for status in heard.values()), default=0)
    for status in heard.values():
        behind = committed - status.applied_index
        if behind > LAG_ENTRIES_MAX:
            found.append(f"{status.node_id} has {behind} entries of the log still to apply")
    found.extend(
        f"the disk of {status.node_id} is almost full: no lease or session is begun until there is space"
        for status in heard.values()
        if status.storage_low
    )
    found.extend(
        f"the memory of {status.node_id} is almost used up: no lease or session is begun until some are released"
        for status in heard.values()
        if status.memory_low
    )
    found.extend(status.membership_waits for status in heard.values() if status.membership_waits)
    found.extend(_apart(members, heard, leader_id))
    found.extend(f"{status.node_id}: {status.archive_waits}" for status in heard.values() if status.archive_waits)
    found.extend(
        f"{number} {'cleanup waits' if number == 1 else 'cleanups wait'} for the handler {handler!r}, which"
        f" {status.node_id}, the leader, does not have: register it there, or let a node lead that has it"
        for status in heard.values()
        for handler, number in status.unknown_handlers
    )
    found.extend(
        f"the handler {handler!r} is disabled on {status.node_id}: {reason}; its cleanups wait, and it is tried"
        " again by itself"
        for status in heard.values()
        for handler, reason in status.disabled_handlers
    )
    digests: dict[int, NodeStatus] = {}
    for status in heard.values():
        other = digests.setdefault(status.applied_index, status)
        if other.digest != status.digest:
            found.append(
                f"{other.node_id} and {status.node_id} disagree about the state at index {status.applied_index}: "
                "pause cleanups, and see the runbook for digests that differ"
            )
    return found


def _apart(members: Sequence[Member], heard: Mapping[str, NodeStatus], leader_id: str) -> Iterator[str]:
    """Warn of nodes that answer but lack a leader or a Raft connection. Silent nodes have their own warning."""
    silent = {member.id for member in members} - heard.keys()
    for status in heard.values():
        if leader_id and status.leader_id == "":
            yield f"{status.node_id} knows no leader"
        apart = [each for each in status.voters_apart if each not in silent]
        if apart:
            yield f"{status.node_id} leads, and has no Raft connection with {', '.join(apart)}"


def difference(noted: DigestNote | None, heard: Mapping[str, NodeStatus]) -> list[str]:
    """Warn of digests that differ (I3).

    A difference that is not in the log yet counts too: the node that saw it starts no cleanup, although none is paused.
    """
    if noted is None:
        return [
            f"{status.node_id} saw that digests differ, and starts no cleanup until that is settled"
            for status in heard.values()
            if status.cleanups_held
        ]
    told = ", ".join(f"{node_id} has {digest:016x}" for node_id, digest in sorted(digests_of(noted).items()))
    return [
        f"digests differ at entry {noted.index}: {told}; cleanups stay paused until `cleanup resume --all-namespaces`"
    ]


def levels(members: Sequence[Member], level: int) -> list[str]:
    """Warn of members that keep the cluster at `level`, or are below it and cannot follow."""
    below = [member for member in members if 0 < member.feature_level < level]
    found = [f"{each.id} reads feature level {each.feature_level} only, and the cluster uses {level}" for each in below]
    behind = holding_back(members, level + 1)
    ahead = [member.id for member in members if member.feature_level > level]
    if ahead and behind:
        found.append(f"{held_at(behind, level)}; {', '.join(ahead)} can do more")
    return found


def handler_warnings(heard: Collection[NodeStatus]) -> Iterator[str]:
    """Changes of the handlers that some node has refused, or has not seen."""
    yield from (f"{each.node_id}: {each.handlers_problem}" for each in heard if each.handlers_problem)
    digests = {each.node_id: each.handlers_digest for each in heard if each.handlers_digest}
    if len(set(digests.values())) > 1:
        told = ", ".join(f"{node_id} has {digest}" for node_id, digest in sorted(digests.items()))
        yield f"the nodes have different handlers ({told}); give all of them the same [handlers] tables"


def unknown_handlers(heard: Iterable[NodeStatus]) -> list[cluster_pb2.WaitingHandler]:
    """The handlers that cleanups wait for and that the leader lacks."""
    return [
        cluster_pb2.WaitingHandler(handler=handler, waiting=waiting)
        for status in heard
        for handler, waiting in status.unknown_handlers
    ]


def _fleet_brake(machine: Machine) -> cluster_pb2.FleetBrakeStatus:
    fleet = machine.fleet_brake
    if fleet is None:
        return cluster_pb2.FleetBrakeStatus()
    return cluster_pb2.FleetBrakeStatus(
        enabled=fleet.settings.enabled,
        holders_min=fleet.settings.holders_min,
        share=fleet.settings.share,
        engaged=fleet.engaged,
        since_ms=fleet.since_ms,
        reason=fleet.reason,
        missing_holders=machine.fleet_missing_holders,
        holders=fleet.known_holders,
        revision=fleet.revision,
    )


def _keep_status(machine: Machine) -> cluster_pb2.KeepStatus:
    facts = machine.keeps()
    return cluster_pb2.KeepStatus(
        remembered=facts.remembered,
        count=facts.count,
        bytes=facts.bytes,
        forgotten=facts.forgotten,
        since_ms=facts.since_ms,
        since_wall_ms=machine.time_of_day(facts.since_ms) if facts.since_ms else 0,
    )


def add_notices(status: cluster_pb2.CleanupStatus, view: ReadView, leader: NodeStatus | None, sight: Grant) -> None:
    """Add the cleanup notices. Only the leader cleans, so only its handlers count."""
    machine, clock_ms = view.machine, view.clock_ms
    unknown, disabled = (leader.unknown_handlers, leader.disabled_handlers) if leader is not None else ((), ())
    absent = leader.absent_workers if leader is not None else ()
    for messages, found in (
        (status.held_back, notices.held_back(machine, clock_ms, dict(unknown), dict(disabled), absent)),
        (status.finds_nothing, notices.finds_nothing(machine, with_names=sight.can(READ))),
    ):
        for each in islice(found, NOTICES_MAX):
            messages.add(**asdict(each), ends_wall_ms=machine.time_of_day(each.ends_ms))


def add_counts(status: cluster_pb2.ClusterStatus, machine: Machine, clock_ms: int) -> None:
    """Add the machine's counts and bounds to a status."""
    summary = machine.summary()
    bounds, keeps = machine.bounds, machine.keeps()
    status.leases = summary.leases
    status.sessions = summary.sessions
    status.resources = summary.resources
    status.cleanup.CopyFrom(
        cluster_pb2.CleanupStatus(
            due=summary.due,
            claimed=summary.claimed,
            dead_letter=summary.dead_letter,
            paused=summary.paused,
            braked=summary.braked,
            paused_namespaces=[namespace.name for namespace in machine.namespaces() if namespace.paused],
            oldest_overdue_ms=max(0, clock_ms - summary.oldest_due_ms) if summary.oldest_due_ms is not None else 0,
            pause_reason=machine.cleanups_pause_reason,
            deleted=summary.deleted,
            already_gone=summary.already_gone,
            kept=summary.kept,
            trashed=summary.trashed,
            contains_kept=summary.contains_kept,
            goes_on=summary.goes_on,
            accepted=summary.accepted,
            not_yet=summary.postponed,
            not_yet_long=summary.postponed_long,
            record_since_ms=machine.deletions_since_ms,
            record_since_wall_ms=machine.time_of_day(machine.deletions_since_ms),
            fleet_brake=_fleet_brake(machine),
            breakers=[
                cluster_pb2.BreakerStatus(
                    handler=each.handler,
                    reason=each.reason,
                    since_ms=each.since_ms,
                    trial_ms=each.trial_ms,
                    trying=bool(each.trial_token),
                    failed_trials=each.failed_trials,
                )
                for each in machine.breakers()
            ],
        )
    )
    status.keeps.CopyFrom(_keep_status(machine))
    status.bounds.CopyFrom(
        cluster_pb2.ClusterBounds(
            ttl_ms_min=bounds.ttl_ms_min,
            ttl_ms_max=bounds.ttl_ms_max,
            request_age_ms_max=bounds.request_age_ms_max,
            events_max=bounds.events_max,
            stories_ms_max=machine.stories_ms_max,
            history_mib_max=machine.history_mib_max,
            keeps_mib_max=keeps.bytes_max >> 20,
            namespaces_max=bounds.namespaces_max,
            leases_per_resource_max=bounds.leases_per_resource_max,
            holds_per_resource_max=bounds.holds_per_resource_max,
        )
    )
