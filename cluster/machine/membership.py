"""Applies the operations on the cluster itself: its identity, members, bounds and epoch.

A member's record holds the role that the member should have. Which members actually vote is decided by Raft's
configuration, which the state machine cannot see. An operator changes the record, the leader reconfigures Raft, and
`complete_member_change` records the result.

Invariant: while one member is joining or leaving, no other member can be added or removed. A leaving member can be
added back.
"""

import re
from collections.abc import Iterator

from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.records import EventType, MemberRecord, MemberRole, features, sentences
from garbagetruck.cluster.machine.records.operations import (
    AddMember,
    CreateCluster,
    EnterEpoch,
    NameIncarnation,
    RegisterMember,
    RemoveMember,
    SetBounds,
    SettleMember,
)
from garbagetruck.cluster.machine.records.outcomes import (
    Acknowledged,
    MemberChanged,
    Reason,
    Refused,
    build_quota_refusal,
)
from garbagetruck.cluster.machine.records.validation import COUNT_MAX
from garbagetruck.cluster.machine.state import State

BOUND_MS_MAX = 3_660 * DAY_MS
"""The highest allowed value for any duration in `Bounds`: about ten years."""
_INCARNATION_ID = re.compile(r"[A-Za-z0-9]{1,64}", re.ASCII)


def create_cluster(state: State, operation: CreateCluster) -> Acknowledged | Refused:
    """Record a new cluster's id, its founding members, and its incarnation number."""
    if state.cluster_id:
        return Refused(Reason.CLUSTER_EXISTS, f"this log belongs to cluster {state.cluster_id!r} already")
    names = {member.id for member in operation.members}
    is_valid_incarnation = 0 < operation.incarnation < 1 << 13
    if not operation.cluster_id or not all(names) or not is_valid_incarnation:
        return Refused(Reason.INVALID_ARGUMENT, "a cluster needs an id, members and an incarnation from 1 to 8191")
    are_names_unique = len(names) == len(operation.members)
    if not are_names_unique or not 0 < len(names) <= state.bounds.members_max:
        maximum = state.bounds.members_max
        return Refused(Reason.INVALID_ARGUMENT, f"a cluster needs 1 to {maximum} members, each with a unique name")
    state.cluster_id = operation.cluster_id
    state.incarnation = operation.incarnation
    for member in operation.members:
        state.members.put(member.id, member)
    return Acknowledged()


def set_incarnation_id(state: State, operation: NameIncarnation) -> Acknowledged | Refused:
    """Set the random id of the cluster's current incarnation.

    Only the first id is accepted, in case two leaders have each generated one.
    """
    if not _INCARNATION_ID.fullmatch(operation.id):
        return Refused(Reason.INVALID_ARGUMENT, "an incarnation's id must be 1 to 64 letters and digits")
    if not state.cluster_id:
        return Refused(Reason.INVALID_ARGUMENT, "there is no cluster yet")
    if state.incarnation_id:
        return Refused(
            Reason.INVALID_ARGUMENT, f"incarnation {state.incarnation} already has the id {state.incarnation_id!r}"
        )
    state.incarnation_id = operation.id
    return Acknowledged()


def register_member(state: State, operation: RegisterMember) -> Acknowledged | Refused:
    """Update a member's record with the addresses, version and feature level that its node reports."""
    member = operation.member
    existing = state.members.get(member.id)
    if existing is None:
        return Refused(Reason.MEMBER_UNKNOWN, f"{member.id!r} is not a member of cluster {state.cluster_id!r}")
    if existing.disk_id and existing.disk_id != member.disk_id:
        return Refused(
            Reason.MEMBER_UNKNOWN,
            f"member {member.id!r} is registered with another data folder; a wiped node must return as a new member",
        )
    # A node at feature level 1 accepts duplicate addresses. All nodes must reach the same outcome (I3), so the check
    # applies only once every member has a higher level.
    readable = features.for_level(features.cluster_level(state.members.values(), state.level_used))
    address_refusal = _refuse_if_address_taken(state, member) if readable.full_member_records else None
    if address_refusal is not None:
        return address_refusal
    # Keep the member's recorded role, because a node cannot choose its own role. Also keep the recorded peer address if
    # the node sent none, which is the case at feature level 1.
    member = replace(member, role=existing.role, peer=member.peer or existing.peer)
    if existing != member:
        state.members.put(member.id, member)
        state.emit(
            EventType.MEMBER_CHANGED, detail=sentences.describe_member_registered(member.id, member.api, member.version)
        )
    return Acknowledged()


def add_member(state: State, operation: AddMember) -> MemberChanged | Refused:
    """Add a new member, which cannot vote at first, or cancel the removal of a member that is still leaving."""
    wanted = operation.member
    existing = state.members.get(wanted.id)
    if existing is not None and existing.role is MemberRole.LEAVING:
        return _cancel_removal(state, operation, existing)
    if (
        refusal := _refuse_if_change_pending(state)
        or _refuse_if_member_exists(existing)
        or _refuse_if_address_taken(state, wanted)
    ):
        return refusal
    maximum = state.bounds.members_max
    if len(state.members) >= maximum:
        return build_quota_refusal("the cluster", "members_max", maximum, "remove a member first")
    member = replace(wanted, version="", feature_level=0, role=MemberRole.LEARNER)
    state.members.put(member.id, member)
    state.emit(
        EventType.MEMBER_CHANGED, holder=operation.actor, detail=sentences.describe_member_added(member.id, member.raft)
    )
    return MemberChanged(member)


def _cancel_removal(state: State, operation: AddMember, existing: MemberRecord) -> MemberChanged | Refused:
    """Cancel a member's removal, by making it a learner again.

    The leader then restores the member's vote if necessary. The request must name the id of the member's data folder. A
    request with another id is about a different node, which has to wait until the leaving member is gone.
    """
    wanted = operation.member
    if wanted.disk_id != existing.disk_id:
        pending = _refuse_if_change_pending(state)
        assert pending is not None, "a leaving member must count as a pending membership change"
        remedy = f"set disk_id to {existing.disk_id}, the id of its data folder" if existing.disk_id else "omit disk_id"
        return replace(pending, message=f"{pending.message}; to cancel the removal, {remedy}")
    if refusal := _refuse_if_change_pending(state, except_member_id=existing.id):
        return refusal
    if refusal := _refuse_if_address_taken(state, wanted):
        return refusal
    addresses = {"api": wanted.api, "http": wanted.http, "raft": wanted.raft, "peer": wanted.peer}
    member = replace(existing, role=MemberRole.LEARNER, **addresses)
    state.members.put(member.id, member)
    state.emit(
        EventType.MEMBER_CHANGED,
        holder=operation.actor,
        detail=sentences.describe_member_removal_cancelled(member.id, member.raft),
    )
    return MemberChanged(member)


def remove_member(state: State, operation: RemoveMember) -> MemberChanged | Refused:
    """Mark a member as leaving.

    If the member cannot vote yet and has never registered a data folder, delete its record immediately instead.
    """
    member = state.members.get(operation.member_id)
    if member is None:
        return Refused(
            Reason.MEMBER_UNKNOWN,
            f"{operation.member_id!r} is not a member of cluster {state.cluster_id!r}",
            "member_id",
        )
    # Removing a learner cancels its own pending join, so that join must not block the removal.
    cancelled_member_id = member.id if member.role is MemberRole.LEARNER else ""
    if refusal := _refuse_if_change_pending(state, except_member_id=cancelled_member_id):
        return refusal
    if member.role is MemberRole.VOTER and _count_voters(state) == 1:
        return Refused(
            Reason.LAST_VOTER, f"{member.id} is the only member that votes: add another member first", "member_id"
        )
    if member.disk_id or member.role is MemberRole.VOTER:
        state.members.put(member.id, replace(member, role=MemberRole.LEAVING))
    else:
        state.members.pop(member.id)  # No node has registered under this id, so Raft's configuration cannot have it.
    state.emit(EventType.MEMBER_CHANGED, holder=operation.actor, detail=sentences.describe_member_removed(member.id))
    return MemberChanged(member)


def complete_member_change(state: State, operation: SettleMember) -> Acknowledged | Refused:
    """Record that Raft has finished a membership change: a learner has become a voter, or a leaving member is gone.

    This is idempotent, because a new leader may repeat its predecessor's operation.
    """
    member = state.members.get(operation.member_id)
    if operation.settled == "gone":
        if member is not None and member.role is not MemberRole.LEAVING:
            return Refused(Reason.MEMBER_UNKNOWN, f"{member.id} was not removed: it is a {member.role}")
        if member is not None:
            state.members.pop(member.id)
            state.emit(EventType.MEMBER_CHANGED, detail=sentences.describe_member_gone(member.id))
        return Acknowledged()
    if member is None or member.role is MemberRole.LEAVING:
        return Refused(Reason.MEMBER_UNKNOWN, f"{operation.member_id!r} is not a member, or is leaving")
    if member.role is MemberRole.LEARNER:
        state.members.put(member.id, replace(member, role=MemberRole.VOTER))
        state.emit(EventType.MEMBER_CHANGED, detail=sentences.describe_member_became_voter(member.id))
    return Acknowledged()


def _refuse_if_change_pending(state: State, *, except_member_id: str = "") -> Refused | None:
    """Return a refusal if any member is still joining or leaving, and otherwise None.

    The member `except_member_id` is ignored, because the caller is cancelling that member's own change.
    """
    for each in state.members.values():
        if each.role is not MemberRole.VOTER and each.id != except_member_id:
            doing = "joining" if each.role is MemberRole.LEARNER else "leaving"
            return Refused(
                Reason.MEMBERSHIP_CHANGE_PENDING,
                f"{each.id} is {doing}; the cluster allows only one change of membership at a time, "
                "so wait until that is done",
                metadata=(("member", each.id), ("role", each.role.value)),
            )
    return None


def _refuse_if_member_exists(existing: MemberRecord | None) -> Refused | None:
    """Return a refusal if the member to be added already has the record `existing`, and otherwise None."""
    if existing is None:
        return None
    return Refused(Reason.MEMBER_EXISTS, f"{existing.id!r} is a member already: remove it first", "member.id")


def _refuse_if_address_taken(state: State, wanted: MemberRecord) -> Refused | None:
    """Return a refusal if an address of `wanted` belongs to another member, and otherwise None."""
    owner_by_address: dict[str, str] = {}
    for other in state.members.values():
        if other.id != wanted.id:
            for _, address in _normalised_addresses(other):
                owner_by_address[address] = other.id
    for field, address in _normalised_addresses(wanted):
        if address in owner_by_address:
            message = f"member.{field}: {address} is an address of {owner_by_address[address]}"
            return Refused(Reason.MEMBER_EXISTS, message, f"member.{field}")
    return None


def _normalised_addresses(member: MemberRecord) -> Iterator[tuple[str, str]]:
    """Yield (field name, address) for each address that the member has, with `localhost` normalised to 127.0.0.1."""
    for field in ("api", "http", "raft", "peer"):
        address: str = getattr(member, field)
        if address:
            yield field, address.replace("localhost:", "127.0.0.1:")


def _count_voters(state: State) -> int:
    return sum(each.role is MemberRole.VOTER for each in state.members.values())


def enter_epoch(state: State, operation: EnterEpoch) -> Acknowledged:
    """Record which node leads the new epoch that this batch starts."""
    state.leader = operation.leader
    state.emit(EventType.LEADER_CHANGED, detail=sentences.describe_leader_changed(operation.leader, state.epoch))
    return Acknowledged()


def set_bounds(state: State, operation: SetBounds) -> Acknowledged | Refused:
    """Replace the cluster-wide limits (`Bounds`), or refuse if one of them is out of range."""
    bounds = operation.bounds
    for name in bounds.__struct_fields__:
        value: int = getattr(bounds, name)
        maximum = BOUND_MS_MAX if "_ms_" in name else COUNT_MAX
        if not 1 <= value <= maximum:
            return Refused(
                Reason.INVALID_ARGUMENT, f"bounds.{name}: is {value}; it must be from 1 to {maximum}", "bounds"
            )
    if bounds.ttl_ms_min > bounds.ttl_ms_max:
        return Refused(Reason.INVALID_ARGUMENT, "bounds.ttl_ms_min: is above ttl_ms_max", "bounds")
    state.bounds = bounds
    return Acknowledged()
