"""The interface of the replicated log. Both `replica` and the simulator's model implement it.

Every implementation guarantees:

- **One history.** Every node receives the same entries in the same order, each index once per process. A restarted
  process first receives the history again, from its beginning or from its snapshot.
- **Only the leader of a term proposes in it.** A proposal for another term is dropped. It is never forwarded, or
  appended under a later term. The proposer sees its payload in `on_entries`, or reaches its own deadline.
- **Winning an election is not enough to serve.** A node in `Role.LEADER` may not have applied what its predecessors
  committed. It may serve once an entry that it proposed in this term has been applied.
- All calls and callbacks run on the node's main loop.

This module does not deal with the meaning of payloads, or with pysyncobj.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from garbagetruck.cluster.raft.settings import RaftMember


class Role(enum.Enum):
    """A node's Raft role in its current term."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class LogStatus:
    """A consistent view of the log's state, taken when the Raft thread last reported to the main loop."""

    role: Role
    term: int
    """The highest term that this node has seen. It never decreases."""
    leader: str | None
    """Id of the node believed to lead `term` (this node's own id when it leads), or None."""
    commit_index: int
    """The highest index known to be committed."""
    applied_index: int
    """The index up to which all payloads have been passed to `LogListener.on_entries`. At most `commit_index`."""
    last_index: int
    """The index of the last entry in this node's log, whether or not it is committed."""
    connected: frozenset[str]
    """The ids of the connected peers that have the expected node id and disk id."""
    low_on_space: frozenset[str] = frozenset()
    """Ids of the nodes that are low on disk space. Covers this node and, on a leader, its connected peers."""
    voters: frozenset[str] = frozenset()
    """Ids of all voters in the configuration at `applied_index`."""
    removed: bool = False
    """True if this node has applied its own removal from the voters. It will never lead or start an election again."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A committed payload and its log index.

    The indexes of successive entries may have gaps, because Raft's internal entries are left out.
    """

    index: int
    payload: bytes


@dataclass(frozen=True, slots=True)
class Confirmation:
    """Proof that this node was still the leader after `confirm` was called, for use as Raft's read index.

    After the call, this node sent a message to which a majority, including itself, responded in `term`. `commit_index`
    is at least the leader's commit index when that message was sent.

    If an entry of `term` had already been applied, `commit_index` covers every write that was acknowledged before the
    call, by a leader of this or an earlier term.
    """

    term: int
    commit_index: int


@dataclass(frozen=True, slots=True)
class AddVoter:
    """A request to give a vote to the non-voting member `node_id`, whose data folder has the id `disk_id`."""

    node_id: str
    disk_id: str


@dataclass(frozen=True, slots=True)
class RemoveVoter:
    """A request to remove `node_id` from the voters."""

    node_id: str


@dataclass(frozen=True, slots=True)
class SealVoters:
    """A request to write the current voters to the log again, which proves that the previous voter change is committed.

    Once this node has applied the new entry, no majority of nodes can still be using an older set of voters.
    """


Change = AddVoter | RemoveVoter | SealVoters


class LogListener(Protocol):
    """The callbacks through which the log reports to the rest of the node.

    They are called on the main loop, in the order of the events, and must not raise.
    """

    def on_restored(self, state: object, index: int) -> None:
        """Replace the node's state with `state`, which was decoded from a snapshot at `index`.

        The entries that the snapshot covers are not passed to `on_entries`. The applied index never decreases.
        """

    def on_entries(self, entries: Sequence[Entry], applied_index: int) -> None:
        """Apply newly committed `entries`. There is at least one, and they are in ascending order.

        After this call, all payloads up to `applied_index` have been delivered. That index is at least the last
        entry's.
        """

    def on_status(self, status: LogStatus) -> None:
        """Handle a change in the log's status. A change of `last_index` alone is not reported.

        All entries up to `status.applied_index` have already been delivered.
        """

    def on_fatal(self, error: BaseException) -> None:
        """Handle a fatal failure of the log. No further callbacks follow, and the process must exit with an error."""


class ReplicatedLog(Protocol):
    """One node's interface to the replicated Raft log."""

    @property
    def status(self) -> LogStatus:
        """The last status that was passed to the listener. Initially, a follower in term 0 with an empty log."""

    async def start(self, listener: LogListener) -> None:
        """Open the log and start participating in Raft. Call this only once.

        Errors from opening the data folder or the listening port are propagated.
        """

    async def stop(self) -> None:
        """Stop the log.

        The listener is not called again, and pending `confirm` calls raise `LogStopped`. Idempotent.
        """

    def propose(self, payload: bytes, *, term: int) -> None:
        """Queue `payload` to be appended to the log. This never blocks.

        The payload is silently dropped if this node is not the leader of `term` when the payload's turn comes. It is
        also dropped during a leadership transfer, and when the queue is full. Proposals of one term are appended in the
        order of the calls.

        Raises `ProposalTooLarge`, and `LogStopped` if the log is not running.
        """

    async def confirm(self, *, announce_commit: bool = False) -> Confirmation:
        """Confirm that this node is still the leader, by waiting for a majority to respond to a new message.

        With `announce_commit`, the followers also get the commit index, and apply the entries up to it at once.

        Concurrent callers share one round of messages. There is no timeout, so the caller must set one. Raises
        `NotLeader` as soon as this node is not the leader, and `LogStopped` when the log stops.
        """

    async def transfer_leadership(self, to: str | None = None) -> bool:
        """Stop proposing, let `to` (or the most advanced connected voter) catch up, and make it start an election.

        Returns True once another node leads a later term. Returns False when this node does not lead, `to` is not a
        connected voter, the log stops meanwhile, or the transfer times out. Proposals are then accepted again.
        Concurrent calls share one outcome. Raises `LogStopped` if the log is not running.
        """

    def set_members(self, members: Sequence[RaftMember]) -> None:
        """Set the nodes to connect to, both voting and non-voting, including this node. This may be called at any time.

        - The call does not change which nodes vote.
        - Without TLS or `insecure_plaintext`, members that are not on loopback are left out and logged.
        - A change of this node's own address takes effect at its next start.
        - If a non-voting member is listed with a disk id, it is admitted only with that id. Otherwise any id is
          accepted.
        """

    async def change_voters(self, change: Change, *, term: int) -> None:
        """Propose a voter change, and return once it is applied here. Cancelling the call does not withdraw it.

        Raises NotLeader when this node does not lead `term`, ChangeRefused when nothing was proposed for another
        reason, ChangeUnknown when leadership was lost after proposing, and LogStopped when the log stops.
        """
