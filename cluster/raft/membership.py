"""Keeps the voters, the members and the ids of their data folders (disk ids) consistent, and proposes voter changes.

Only the Raft thread may use this module.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import structlog

from garbagetruck.cluster.raft.connections import Admission, Peering
from garbagetruck.cluster.raft.errors import ChangeRefused, ChangeUnknown, NotLeader
from garbagetruck.cluster.raft.log import AddVoter, Change, RemoveVoter
from garbagetruck.cluster.raft.pysyncobj import Consensus
from garbagetruck.cluster.raft.settings import Identity, RaftMember, RaftSettings
from garbagetruck.cluster.raft.storage import (
    JOURNAL,
    Origin,
    PeerDisks,
    Storage,
    VoterDisks,
    load_or_create_founding_file,
)
from garbagetruck.cluster.raft.transport import GuardedTransport
from garbagetruck.cluster.raft.voters import LEARNER_LAG_ENTRIES_MAX, NAME_CHARS_MAX, VOTERS_MAX, VoterChange, Voters

_log = structlog.get_logger(__name__)


class Membership:
    """Tracks the voters, the members to connect to, and the ids of their data folders.

    The voters come from the Raft log, and the members from the main loop. `founders` are the initial voters of a new
    log, or None for a joining node.

    The constructor opens the data folder, and must run before the log on disk (the journal) is opened. It raises
    StorageRefused, FoundedTwice, DiskFailed and OSError.
    """

    def __init__(
        self, identity: Identity, members: Sequence[RaftMember], founders: Sequence[str] | None, storage: Storage
    ) -> None:
        disk = storage.disk
        folder = storage.folder
        member_ids = [each.node_id for each in members]
        if disk.make_folder(folder):
            disk.sync_folder(folder.parent)
        self.met = PeerDisks(folder / "peers.json", disk)
        self.met.load()
        has_log = JOURNAL in disk.list_names(folder)
        founding = load_or_create_founding_file(
            disk, folder, node_id=identity.node_id, members=member_ids, founders=founders, has_log=has_log
        )
        self.origin = Origin(identity, storage, founding)
        self.voters = Voters(identity.node_id, identity.disk_id)
        self.voters.set_initial(dict.fromkeys(founding.voters, ""), is_founder=founding.is_founder)
        self._identity = identity
        self._recorded: Mapping[str, str] = {}
        """The disk id of each member, according to the cluster's member records."""
        self.recheck_admission: Callable[[], None] = lambda: None
        """A callback that checks whether each open connection is still allowed.

        It runs after voters or members change.
        """

    def create_admission(self, peer_ids: frozenset[str], settings: RaftSettings) -> Admission:
        disks = VoterDisks(self.voters, self.met, lambda node_id: self._recorded.get(node_id, ""))
        return Admission(
            self._identity,
            peer_ids,
            disks,
            entry_format=settings.entry_format,
            entry_format_min=settings.entry_format_min,
            voters=self.voters,
            origin=self.origin,
        )

    def get_disk_id(self, node_id: str) -> str:
        """Return the id of the data folder with which a node first connected, or "" if none is on record.

        For this node itself, return the id of its own data folder.
        """
        own = self._identity
        return own.disk_id if node_id == own.node_id else self.met.load().get(node_id, "")

    def was_removed(self, node_id: str, disk_id: str) -> bool:
        """Return True if `node_id` was a voter with this disk, and has been removed from the cluster."""
        return self.met.was_removed(node_id, disk_id)

    def set_members(self, peering: Peering, members: Sequence[RaftMember]) -> None:
        """Replace the members to connect to.

        Forget the data folder ids of former members, so that their names can be reused.
        """
        self._recorded = {each.node_id: each.disk_id for each in members if each.disk_id}
        peering.set_members(members)
        self.recheck_admission()
        known = {*(each.node_id for each in members), *self.voters.ids}
        for node_id in self.met.load().keys() - known:
            self.met.forget(node_id)

    def on_change(self, index: int, change: VoterChange) -> None:
        """Update the voters after a voter change was applied, and recheck the connections.

        If the set of voters is now different, write a log message.
        """
        former = self.voters.ids
        self.voters.apply(index, change)
        if change.kind == "remove":
            self.met.record_removal(change.node_id, change.disk_id)
        self.recheck_admission()
        if self.voters.ids == former:
            return
        _log.info(
            "raft_voters_changed",
            node=self._identity.node_id,
            index=index,
            change=change.kind,
            voter=change.node_id,
            voters=sorted(self.voters.ids),
        )

    def on_snapshot(self, index: int, disks: Mapping[str, str] | None, leaders_origin: str) -> None:
        """Update the voters from a snapshot that the leader sent.

        If `disks` is None, the initial voters still apply.
        """
        former = self.voters.disks
        self.origin.on_snapshot(leaders_origin)
        self.voters.restore(index, disks)
        for node_id in former.keys() - self.voters.ids:
            self.met.record_removal(node_id, former[node_id])
        self.recheck_admission()


# -- Voter changes -----------------------------------------------------------------------------------------------------

Failure = NotLeader | ChangeRefused | ChangeUnknown


@dataclass(frozen=True, slots=True)
class ChangeVoters:
    """A request from the main loop to change the voters. `sequence` matches it with its `Changed` reply."""

    sequence: int
    change: Change
    term: int


@dataclass(frozen=True, slots=True)
class Changed:
    """The reply to `ChangeVoters`. `failure` is None if the change was applied."""

    sequence: int
    failure: Failure | None = None


@dataclass(frozen=True, slots=True)
class _Pending:
    sequence: int
    term: int
    index: int


class VoterChanger:
    """Proposes voter changes, one at a time, and reports their outcome. This guards against pysyncobj's hazard 17.

    Majorities of two sets of voters are sure to overlap only if the sets differ by one node. So a leader proposes a
    change only when its log has no unapplied change (Ongaro's dissertation, section 4.1). The leader must also have
    applied an entry of its own term: until then there may be a change that it does not know to be committed
    (https://groups.google.com/g/raft-dev/c/t4xj6dJTP6E).

    Before anything relies on a change, a second entry (the *seal*) repeats it. The reason is that a node counts votes
    by the previous set of voters until it knows that its last change is committed. Without the seal, all remaining
    nodes could wait for ever in that state once the removed node or the leader is gone. Any node that has the seal
    knows that the change is committed. Once the seal is committed too, every majority includes such a node, so the node
    with the most recent log can win an election.

    Each entry also lists the data folder ids of the initial voters, as far as `known` has them. No node then admits
    another data folder under one of those voters' names.

    A refused change leaves the log unchanged. A leader never proposes its own removal: it transfers leadership first.
    """

    def __init__(self, node_id: str, known: Membership) -> None:
        self._node_id = node_id
        self._known = known
        self._pending: _Pending | None = None

    def propose(
        self, request: ChangeVoters, consensus: Consensus, transport: GuardedTransport, *, is_transferring: bool
    ) -> Changed | None:
        """Propose a voter change and return None, or return a failure reply if the change is refused.

        `poll_outcome` later returns the result of a change that was proposed.
        """
        if not consensus.is_leader_in_term(request.term):
            return Changed(request.sequence, NotLeader(consensus.leader))
        try:
            if is_transferring:
                raise ChangeRefused("leadership is being handed over")  # noqa: TRY301
            change = self._build_change_entry(request.change, consensus, transport)
        except ChangeRefused as refusal:
            return Changed(request.sequence, refusal)
        consensus.propose_change(change)
        self._pending = _Pending(request.sequence, request.term, consensus.journal.last_index)
        return None

    @property
    def is_waiting(self) -> bool:
        """True while `poll_outcome` has yet to return the result of a proposed change."""
        return self._pending is not None

    def poll_outcome(self, consensus: Consensus) -> Changed | None:
        """Return the result of the pending voter change once it is known, and otherwise None.

        Call this in every tick.
        """
        pending = self._pending
        if pending is None:
            return None
        failure = None
        if not consensus.is_leader_in_term(pending.term):
            failure = ChangeUnknown()
        elif consensus.applied_index < pending.index or not consensus.journal.metadata_durable:
            # The reply waits until the commit index is durable. The removed node may be shut down after the reply, so
            # this node must not need its vote after a restart.
            return None
        self._pending = None
        return Changed(pending.sequence, failure)

    def _build_change_entry(self, change: Change, consensus: Consensus, transport: GuardedTransport) -> VoterChange:
        """Validate a requested voter change, and build its log entry. Raises ChangeRefused."""
        if not _has_applied_entry_of_current_term(consensus):
            raise ChangeRefused("this leader has not applied an entry of its own term yet")
        if _has_unapplied_voter_change(consensus):
            raise ChangeRefused("another change is under way")
        disks = {each: disk or self._known.get_disk_id(each) for each, disk in consensus.voters.disks.items()}
        if isinstance(change, AddVoter):
            if self._known.was_removed(change.node_id, change.disk_id):
                raise ChangeRefused(f"the disk {change.disk_id} was removed; {change.node_id} needs an empty folder")
            _check_promotion(change, disks, consensus, transport)
            proposed = VoterChange("add", change.node_id, change.disk_id, {**disks, change.node_id: change.disk_id})
        elif isinstance(change, RemoveVoter):
            disk_id = self._check_removal(change.node_id, disks)
            rest = {each: disk for each, disk in disks.items() if each != change.node_id}
            proposed = VoterChange("remove", change.node_id, disk_id, rest)
        else:  # `SealVoters` adds the leader again, which changes neither our voters nor pysyncobj's
            proposed = VoterChange("add", self._node_id, disks[self._node_id], disks)
        reachable = 1 + len(transport.connected & proposed.voters.keys())
        if reachable * 2 <= len(proposed.voters):
            raise ChangeRefused(
                f"only {reachable} of the resulting {len(proposed.voters)} voters are connected; a majority is needed"
            )
        return proposed

    def _check_removal(self, node_id: str, disks: Mapping[str, str]) -> str:
        """Return the id of the data folder of the voter that is to be removed.

        Raise ChangeRefused if the node is not a voter, or is this leader.
        """
        if node_id not in disks:
            raise ChangeRefused(f"{node_id} is not a voter")
        if node_id == self._node_id:
            raise ChangeRefused(f"{node_id} is the leader; transfer the leadership before removing it")
        return disks[node_id]


def _has_applied_entry_of_current_term(consensus: Consensus) -> bool:
    return consensus.journal.term_at(consensus.applied_index) == consensus.term


def _has_unapplied_voter_change(consensus: Consensus) -> bool:
    """Return True if this node's log contains a voter change, from any leader, that has not been applied yet."""
    return bool(consensus.journal.voter_changes_after(consensus.applied_index))


def _check_promotion(
    change: AddVoter, disks: Mapping[str, str], consensus: Consensus, transport: GuardedTransport
) -> None:
    """Raise ChangeRefused unless the learner can become a voter.

    It must be connected, have the data folder with the expected id, and have nearly caught up with the log.
    """
    node_id = change.node_id
    if node_id in disks:
        raise ChangeRefused(f"{node_id} is already a voter")
    if len(disks) >= VOTERS_MAX:
        raise ChangeRefused(f"there are {len(disks)} voters, and {VOTERS_MAX} is the limit")
    if max(len(node_id), len(change.disk_id)) > NAME_CHARS_MAX:
        raise ChangeRefused(f"a voter's node id and disk id may each have at most {NAME_CHARS_MAX} characters")
    if not change.disk_id:
        raise ChangeRefused(f"it is not known which disk {node_id} has")
    if node_id not in transport.connected:
        raise ChangeRefused(f"{node_id} is not connected")
    connected_disk = transport.connections.get_hello(node_id).disk_id
    if connected_disk != change.disk_id:
        raise ChangeRefused(
            f"{node_id} is connected, but reports the disk id {connected_disk} instead of {change.disk_id}"
        )
    behind = consensus.journal.last_index - consensus.matched_index(node_id)
    if behind > LEARNER_LAG_ENTRIES_MAX:
        raise ChangeRefused(f"{node_id} is {behind} entries behind, and {LEARNER_LAG_ENTRIES_MAX} is the limit")
