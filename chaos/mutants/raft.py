"""Mutants that the Raft simulator must catch.

The hazard numbers refer to the list of unsafe behaviours of pysyncobj in cluster/raft/README.md.

Not every safety check has a mutant. Two cannot have one, because no simulated run triggers them. One rejects
acknowledgements from an earlier term (hazard 8). The other rejects a vote from a node whose disk is not the one on
record for it. Both are tested in tests/unit/raft.
"""

from operator import itemgetter
from typing import Any

from garbagetruck.chaos.mutants.mutant import make_raft_catcher, mutant
from garbagetruck.chaos.mutants.patch import Patch
from garbagetruck.chaos.simulator.disk import SimulatedFile
from garbagetruck.chaos.simulator.raft.node import SimulatedReplica
from garbagetruck.cluster.raft import membership, pysyncobj, transport
from garbagetruck.cluster.raft.connections import Peering
from garbagetruck.cluster.raft.election import Election, ElectionState
from garbagetruck.cluster.raft.journal import recovery
from garbagetruck.cluster.raft.journal.format import Metadata
from garbagetruck.cluster.raft.journal.log import Journal
from garbagetruck.cluster.raft.log import Confirmation, Role
from garbagetruck.cluster.raft.storage import Origin, VoterDisks
from garbagetruck.cluster.raft.transport import Fitted, GuardedTransport, SentEntries

FEW_BYTES = 512


@mutant(
    guard="hazard 1: entries are not sent twice, and matching entries are not truncated",
    breaks="I2",
    catcher=make_raft_catcher("slow", "reset", "lossy", "power_of_many", names="I2|I3|LogDiverged"),
)
def repeated_append_truncates_log(patch: Patch) -> None:
    """A follower that receives a repeated append message truncates the later entries from its log."""
    patch.setattr(transport, "drop_known_entries", lambda message, _log: Fitted(message))
    patch.setattr(SentEntries, "drop_already_sent", lambda _self, message: message)


@mutant(
    guard="pysyncobj hazard 4: a follower must write entries to disk before it acknowledges them",
    breaks="I2",
    catcher=make_raft_catcher("power_of_slow"),
)
def acknowledgements_do_not_wait_for_the_disk(patch: Patch) -> None:
    """A follower acknowledges entries before they are on its disk."""
    patch.setattr(GuardedTransport, "_acknowledge", GuardedTransport.send_now)


@mutant(
    guard="hazard 5: a leader counts itself only for entries that are on its disk",
    breaks="I2",
    catcher=make_raft_catcher("power_of_slow", names="I3"),
)
def leader_counts_unsynced_entries(patch: Patch) -> None:
    """A leader counts itself in the majority for entries that it has not written yet."""
    patch.setattr(Journal, "durable_index", property(lambda self: self.last_index))


@mutant(
    guard="pysyncobj hazard 4: a node must write its vote to disk before it sends the vote",
    breaks="I3",
    catcher=make_raft_catcher("power_in_election"),
)
def votes_do_not_wait_for_the_disk(patch: Patch) -> None:
    """A node that lost power votes a second time in the same term."""
    patch.setattr(GuardedTransport, "send_when_durable", GuardedTransport.send_now)


@mutant(guard="hazard 11: an entry is never split across messages", breaks="I4", catcher=make_raft_catcher(names="I4"))
def proposal_exceeds_message_size(patch: Patch) -> None:
    """A proposal does not fit into one pysyncobj message, so replication stalls."""
    original = pysyncobj.to_wire_message
    patch.setattr(
        pysyncobj, "to_wire_message", lambda sent, term: None if "transmission" in sent else original(sent, term)
    )
    patch.add(pysyncobj._Commands, "dumps", itemgetter(0))
    patch.setattr(pysyncobj, "APPEND_BATCH_BYTES", FEW_BYTES)


@mutant(
    guard="hazard 13: PreVote and stickiness",
    breaks="I8",
    catcher=make_raft_catcher("cut", "pause", "one_way", names="terms"),
)
def election_skips_prevote(patch: Patch) -> None:
    """A node that was cut off raises its term by itself, and deposes a healthy leader when it is back."""
    patch.setattr(Election, "has_other_recent_leader", lambda self, candidate: False)

    due: set[Election] = set()

    def mark_election_due_without_prevote(self: Election, now: ElectionState, reachable: frozenset[str]) -> None:
        if now.role is not Role.LEADER and self._monotonic_ns() >= self._deadline_ns:
            self._reset_timer(self._monotonic_ns())
            due.add(self)

    def pop_election_due(self: Election, now: ElectionState) -> bool:
        stands = self in due
        due.discard(self)
        return stands

    patch.setattr(Election, "start_prevote_if_due", mark_election_due_without_prevote)
    patch.setattr(Election, "pop_prevote_win", pop_election_due)


@mutant(
    guard="hazard 17: one change of the voters at a time",
    breaks="I3",
    catcher=make_raft_catcher("members", "slow", names="I3"),
)
def voter_changes_overlap(patch: Patch) -> None:
    """Two membership changes run concurrently, so two majorities can exist that have no voter in common."""
    patch.setattr(membership, "_has_unapplied_voter_change", lambda _consensus: False)
    patch.setattr(membership, "_has_applied_entry_of_current_term", lambda _consensus: True)


@mutant(
    guard="hazard 17: a restarted node does not use an outdated list of voters",
    breaks="I3",
    catcher=make_raft_catcher("members", "kill_many", "split", "power_of_many"),
)
def restart_uses_outdated_voters(patch: Patch) -> None:
    """A restarted node counts votes using an outdated list of voters."""
    patch.setattr(Metadata, "with_commit_implied_by_voter_changes", lambda found, _changes: found)
    patch.setattr(Journal, "store_commit_index", lambda _self: None)


@mutant(
    guard="pysyncobj hazard 4: the journal must be synced to disk before its entries count as durable",
    breaks="I2",
    catcher=make_raft_catcher("power_of_many", "power", names="damaged"),
)
def the_journal_does_not_sync(patch: Patch) -> None:
    """Entries are reported as durable while they are only in the kernel's memory."""
    original = SimulatedFile._sync

    def sync_unless_journal(self: SimulatedFile, operation: str) -> None:
        if self.path.parent.name != "journal":
            original(self, operation)

    patch.setattr(SimulatedFile, "_sync", sync_unless_journal)


@mutant(
    guard="pysyncobj hazard 4: a restarted node must write the entries that it recovers to disk again",
    breaks="I2",
    catcher=make_raft_catcher("disk_error", "power", "power_of_many", names="damaged"),
)
def restart_trusts_unsynced_entries(patch: Patch) -> None:
    """A restarted node trusts entries that were never synced, and then loses power."""

    def truncate_and_sync(found: Any, end: Any, *_: Any) -> None:
        found.file.truncate(end.offset)
        found.file.sync_all()

    patch.setattr(recovery, "_truncate_torn_tail", truncate_and_sync)


@mutant(
    guard="peers: a returning node reconnects even if all other members were replaced",
    breaks="I4",
    catcher=make_raft_catcher("absentee", "reset", names="I4"),
)
def returning_node_never_dials(patch: Patch) -> None:
    """A node never reconnects if all members that it knew were replaced while it was away."""
    original = Peering._set_dial_targets
    patch.setattr(
        Peering,
        "_set_dial_targets",
        lambda self, peers: original(self, [each for each in peers if each.node_id < self._identity.node_id]),
    )


@mutant(
    guard="disk identity: a node that joined later does not count as a founder",
    breaks="I2",
    catcher=make_raft_catcher("latecomer", names="I3"),
)
def empty_node_counts_as_founder(patch: Patch) -> None:
    """A node that joined with an empty disk counts as a founder, and forms a majority with a late-starting founder."""
    original = VoterDisks.accepts_disk

    def accepts_disk(self: VoterDisks, node_id: str, disk_id: str, *, is_founder: bool = True) -> bool:
        del is_founder
        return original(self, node_id, disk_id)

    patch.setattr(VoterDisks, "accepts_disk", accepts_disk)


@mutant(
    guard="origin: a founder bootstraps only once",
    breaks="I2",
    catcher=make_raft_catcher("refounded"),
)
def founder_bootstraps_twice(patch: Patch) -> None:
    """A founder that was bootstrapped again on a new disk keeps running, although a peer knows its old disk."""
    patch.setattr(Origin, "on_duplicate_bootstrap", lambda self, by: None)


@mutant(
    guard="reads and cluster time: a majority confirms the leader",
    breaks="I8",
    catcher=make_raft_catcher("stall_leader", names="I8"),
)
def leader_skips_quorum_check(patch: Patch) -> None:
    """A leader assumes that it is still the leader, without confirming that with a majority."""

    async def confirm_without_quorum(self: SimulatedReplica, **_: bool) -> Confirmation:
        return Confirmation(self.status.term, self.status.commit_index)

    patch.setattr(SimulatedReplica, "confirm", confirm_without_quorum)
