"""The cluster's own records: identity, members, bounds, epoch, and the digests that nodes compare.

A member's record says what is wanted. Raft's configuration, unknown here, says which members vote. An operator changes
the record, the leader reconfigures Raft, and `settle` records the result.

Invariants:
- While a member joins or leaves, no other is added or removed. A leaving member may be taken back.
- The first difference between digests pauses all cleanups in the same entry, before it is known which node is right.
  Only an operator lifts that pause (I3).
"""

import re
from collections import Counter
from collections.abc import Iterator

from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine import features, sentences
from garbagetruck.cluster.machine.model import DigestNote, EventType, MemberRecord, MemberRole
from garbagetruck.cluster.machine.operations import (
    AddMember,
    CreateCluster,
    EnterEpoch,
    NameIncarnation,
    NoteDigest,
    RegisterMember,
    RemoveMember,
    ReportDigest,
    SetBounds,
    SettleMember,
)
from garbagetruck.cluster.machine.outcomes import Acknowledged, MemberChanged, Reason, Refused, over_quota
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.tables import DIGEST_MASK
from garbagetruck.cluster.machine.validation import COUNT_MAX

BOUND_MS_MAX = 3_660 * DAY_MS
_INCARNATION_ID = re.compile(r"[A-Za-z0-9]{1,64}", re.ASCII)


def create(state: State, operation: CreateCluster) -> Acknowledged | Refused:
    if state.cluster_id:
        return Refused(Reason.CLUSTER_EXISTS, f"this log belongs to cluster {state.cluster_id!r} already")
    names = {member.id for member in operation.members}
    if not operation.cluster_id or not all(names) or not 0 < operation.incarnation < 1 << 13:
        return Refused(Reason.INVALID_ARGUMENT, "a cluster needs an id, members and an incarnation from 1 to 8191")
    if not 0 < len(names) == len(operation.members) <= state.bounds.members_max:
        most = state.bounds.members_max
        return Refused(Reason.INVALID_ARGUMENT, f"a cluster needs 1 to {most} members, each under a name of its own")
    state.cluster_id = operation.cluster_id
    state.incarnation = operation.incarnation
    for member in operation.members:
        state.members.put(member.id, member)
    return Acknowledged()


def name_incarnation(state: State, operation: NameIncarnation) -> Acknowledged | Refused:
    """The first id wins, so two leaders that each drew one end up with the same."""
    if not _INCARNATION_ID.fullmatch(operation.id):
        return Refused(Reason.INVALID_ARGUMENT, "an incarnation's id is 1 to 64 letters and digits")
    if not state.cluster_id:
        return Refused(Reason.INVALID_ARGUMENT, "there is no cluster yet")
    if state.incarnation_id:
        return Refused(Reason.INVALID_ARGUMENT, f"incarnation {state.incarnation} is {state.incarnation_id!r} already")
    state.incarnation_id = operation.id
    return Acknowledged()


def register(state: State, operation: RegisterMember) -> Acknowledged | Refused:
    member = operation.member
    known = state.members.get(member.id)
    if known is None:
        return Refused(Reason.MEMBER_UNKNOWN, f"{member.id!r} is not a member of cluster {state.cluster_id!r}")
    if known.disk_id and known.disk_id != member.disk_id:
        return Refused(
            Reason.MEMBER_UNKNOWN,
            f"member {member.id!r} is known with another data folder; a wiped node must return as a new member",
        )
    # A node of the oldest level takes any address, and all must decide alike (I3).
    readable = features.at(features.cluster_level(state.members.values(), state.level_used))
    taken = _taken(state, member) if readable.full_member_records else None
    if taken is not None:
        return taken
    # A node does not choose its role. A node of feature level 1 sends no peer address.
    member = replace(member, role=known.role, peer=member.peer or known.peer)
    if known != member:
        state.members.put(member.id, member)
        state.emit(EventType.MEMBER_CHANGED, detail=sentences.member_registered(member.id, member.api, member.version))
    return Acknowledged()


def add(state: State, operation: AddMember) -> MemberChanged | Refused:
    wanted = operation.member
    known = state.members.get(wanted.id)
    if known is not None and known.role is MemberRole.LEAVING:
        return _take_back(state, operation, known)
    if refusal := _pending(state) or _exists(known) or _taken(state, wanted):
        return refusal
    most = state.bounds.members_max
    if len(state.members) >= most:
        return over_quota("the cluster", "members_max", most, "remove a member first")
    member = replace(wanted, version="", feature_level=0, role=MemberRole.LEARNER)
    state.members.put(member.id, member)
    state.emit(EventType.MEMBER_CHANGED, holder=operation.actor, detail=sentences.member_added(member.id, member.raft))
    return MemberChanged(member)


def _take_back(state: State, operation: AddMember, known: MemberRecord) -> MemberChanged | Refused:
    """Turn a leaving member into a learner. The leader then makes it a voter, if it no longer is one.

    The request must name its disk. Otherwise it means another node, which has to wait until this one is gone.
    """
    wanted = operation.member
    if wanted.disk_id != known.disk_id:
        pending = _pending(state)
        assert pending is not None, "one that leaves is on its way"
        named = f"name its data folder, {known.disk_id}, as disk_id" if known.disk_id else "name no disk_id"
        back = f"to take it back, {named}"
        return replace(pending, message=f"{pending.message}; {back}")
    if refusal := _pending(state, undone=known.id) or _taken(state, wanted):
        return refusal
    addresses = {"api": wanted.api, "http": wanted.http, "raft": wanted.raft, "peer": wanted.peer}
    member = replace(known, role=MemberRole.LEARNER, **addresses)
    state.members.put(member.id, member)
    state.emit(
        EventType.MEMBER_CHANGED, holder=operation.actor, detail=sentences.member_taken_back(member.id, member.raft)
    )
    return MemberChanged(member)


def remove(state: State, operation: RemoveMember) -> MemberChanged | Refused:
    member = state.members.get(operation.member_id)
    if member is None:
        return Refused(
            Reason.MEMBER_UNKNOWN,
            f"{operation.member_id!r} is not a member of cluster {state.cluster_id!r}",
            "member_id",
        )
    if refusal := _pending(state, undone=member.id if member.role is MemberRole.LEARNER else ""):
        return refusal
    if member.role is MemberRole.VOTER and _voters(state) == 1:
        return Refused(Reason.LAST_VOTER, f"{member.id} is the only member that votes: add another first", "member_id")
    if member.disk_id or member.role is MemberRole.VOTER:
        state.members.put(member.id, replace(member, role=MemberRole.LEAVING))
    else:
        state.members.pop(member.id)  # no node ever registered under this id, so Raft cannot know it
    state.emit(EventType.MEMBER_CHANGED, holder=operation.actor, detail=sentences.member_removed(member.id))
    return MemberChanged(member)


def settle(state: State, operation: SettleMember) -> Acknowledged | Refused:
    """Record a finished change of membership. Idempotent: a new leader may repeat its predecessor's operation."""
    member = state.members.get(operation.member_id)
    if operation.settled == "gone":
        if member is not None and member.role is not MemberRole.LEAVING:
            return Refused(Reason.MEMBER_UNKNOWN, f"{member.id} was not removed: it is a {member.role}")
        if member is not None:
            state.members.pop(member.id)
            state.emit(EventType.MEMBER_CHANGED, detail=sentences.member_gone(member.id))
        return Acknowledged()
    if member is None or member.role is MemberRole.LEAVING:
        return Refused(Reason.MEMBER_UNKNOWN, f"{operation.member_id!r} is not a member, or is leaving")
    if member.role is MemberRole.LEARNER:
        state.members.put(member.id, replace(member, role=MemberRole.VOTER))
        state.emit(EventType.MEMBER_CHANGED, detail=sentences.member_votes(member.id))
    return Acknowledged()


def _pending(state: State, *, undone: str = "") -> Refused | None:
    """Refuse a second change while one is under way. `undone`: the member whose own change is being reversed."""
    for each in state.members.values():
        if each.role is not MemberRole.VOTER and each.id != undone:
            doing = "joining" if each.role is MemberRole.LEARNER else "leaving"
            return Refused(
                Reason.MEMBERSHIP_CHANGE_PENDING,
                f"{each.id} is {doing}; one change of membership at a time: wait until that is done",
                metadata=(("member", each.id), ("role", each.role.value)),
            )
    return None


def _exists(known: MemberRecord | None) -> Refused | None:
    if known is None:
        return None
    return Refused(Reason.MEMBER_EXISTS, f"{known.id!r} is a member already: remove it first", "member.id")


def _taken(state: State, wanted: MemberRecord) -> Refused | None:
    """Refuse an address that belongs to another member."""
    others = (each for each in state.members.values() if each.id != wanted.id)
    known = {address: each.id for each in others for _, address in _addresses(each)}
    for field, address in _addresses(wanted):
        if address in known:
            message = f"member.{field}: {address} is an address of {known[address]}"
            return Refused(Reason.MEMBER_EXISTS, message, f"member.{field}")
    return None


def _addresses(member: MemberRecord) -> Iterator[tuple[str, str]]:
    for field in ("api", "http", "raft", "peer"):
        address: str = getattr(member, field)
        if address:
            yield field, address.replace("localhost:", "127.0.0.1:")  # the same host


def _voters(state: State) -> int:
    return sum(each.role is MemberRole.VOTER for each in state.members.values())


def enter_epoch(state: State, operation: EnterEpoch) -> Acknowledged:
    state.leader = operation.leader
    state.emit(EventType.LEADER_CHANGED, detail=sentences.leader_changed(operation.leader, state.epoch))
    return Acknowledged()


def set_bounds(state: State, operation: SetBounds) -> Acknowledged | Refused:
    bounds = operation.bounds
    for name in bounds.__struct_fields__:
        value: int = getattr(bounds, name)
        most = BOUND_MS_MAX if "_ms_" in name else COUNT_MAX
        if not 1 <= value <= most:
            return Refused(Reason.INVALID_ARGUMENT, f"bounds.{name}: is {value}; it must be from 1 to {most}", "bounds")
    if bounds.ttl_ms_min > bounds.ttl_ms_max:
        return Refused(Reason.INVALID_ARGUMENT, "bounds.ttl_ms_min: is above ttl_ms_max", "bounds")
    state.bounds = bounds
    return Acknowledged()


# -- Digests -----------------------------------------------------------------------------------------------------------

NOTES_MAX = 8
"""Digests that are remembered; the oldest goes. A report of an older one is refused."""
INDEX_MAX = (1 << 63) - 1


def note_digest(state: State, operation: NoteDigest) -> Acknowledged | Refused:
    index = operation.index
    last = next(reversed(tuple(state.digest_notes)), 0)
    if not last < index <= INDEX_MAX or not 0 <= operation.digest <= DIGEST_MASK:
        return Refused(Reason.INVALID_ARGUMENT, f"invalid digest for entry {index}; the last noted entry is {last}")
    state.digest_notes.keep(index, DigestNote(index, operation.digest, state.leader), NOTES_MAX)
    return Acknowledged()


def report_digest(state: State, operation: ReportDigest) -> Acknowledged | Refused:
    node_id = operation.node_id
    digest = operation.digest
    if node_id not in state.members:
        return Refused(Reason.MEMBER_UNKNOWN, f"{node_id!r} is not a member of cluster {state.cluster_id!r}")
    noted = state.digest_notes.get(operation.index)
    if noted is None or not 0 <= digest <= DIGEST_MASK:
        return Refused(Reason.DIGEST_NOT_NOTED, f"no digest is noted for entry {operation.index}, or not any more")
    if digest == noted.digest and not noted.differs:
        return Acknowledged()  # all nodes agree so far
    known = open_difference(state) is not None
    reports = tuple(sorted((dict(noted.reports) | {node_id: digest}).items()))
    state.digest_notes.put(noted.index, replace(noted, reports=reports))
    if digest != noted.digest:
        detail = sentences.digests_differ(noted, node_id, digest)
        state.emit(EventType.DIGESTS_DIFFER, holder=node_id, detail=detail)
        if not known:
            _pause(state, detail)
    return Acknowledged()


def open_difference(state: State) -> DigestNote | None:
    """The latest note that some node contradicts; None when there is none, or an operator has resumed since."""
    return next((each for each in reversed(tuple(state.digest_notes.values())) if each.differs), None)


def clear_differences(state: State) -> None:
    """Forget the differences when an operator resumes. A node that still differs is found at the next note."""
    for index in [each.index for each in state.digest_notes.values() if each.differs]:
        state.digest_notes.pop(index)


def digests_of(noted: DigestNote) -> dict[str, int]:
    """Node -> digest, for the leader that noted it and the nodes that reported."""
    return {noted.noted_by: noted.digest} | dict(noted.reports)


def majority(noted: DigestNote, voters: frozenset[str]) -> int | None:
    """The digest that more than half of the voters are known to have, or None."""
    counts = Counter(digest for node_id, digest in digests_of(noted).items() if node_id in voters)
    for digest, number in counts.items():
        if 2 * number > len(voters):
            return digest
    return None


def _pause(state: State, detail: str) -> None:
    reason = sentences.paused(detail, state.cleanups_pause_reason if state.cleanups_paused else "")
    state.cleanups_pause_reason = reason
    state.cleanups_paused = True
    state.emit(EventType.CLEANUPS_PAUSED, detail=reason)
