"""The interface of the replicated log. Both `replica` and the simulator's model implement it.

Every implementation guarantees:

- **One history.** Every node receives the same entries in the same order, each index once per process. A restarted
  process first receives the history again, from its beginning or from its snapshot.
- **Only the leader of a term proposes in it.** A proposal for another term is dropped. It is never forwarded, or
  appended under a later term. The proposer sees its payload in `on_entries`, or reaches its own deadline.
- **Winning an election is not enough to serve.** A node in `Role.LEADER` may not have applied what its predecessors
  committed. It may serve once an entry that it proposed in this term has been applied.
- All calls and callbacks run on the node's main loop.

Must not know: what a payload means, and pysyncobj.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from garbagetruck.cluster.raft.settings import RaftMember


class Role(enum.Enum):
    """What this node is in its current term."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class LogStatus:
    """One consistent view of the log, as of the hand-off that carried it."""

    role: Role
    term: int
    """The highest term this node has seen; it never falls."""
    leader: str | None
    """Id of the node believed to lead `term` (this node's own id when it leads), or None."""
    commit_index: int
    """The highest index known to be committed."""
    applied_index: int
    """The highest index that was handed to `LogListener.on_entries`, or that carries no payload; <= commit_index."""
    last_index: int
    """The end of this node's own log; uncommitted entries included."""
    connected: frozenset[str]
    """Ids of the peers with a live connection; this node is not among them."""
    low_on_space: frozenset[str] = frozenset()
    """Ids of the nodes that are low on disk space. Covers this node and, on a leader, its connected peers."""
    voters: frozenset[str] = frozenset()
    """Ids of all voters in the configuration at `applied_index`."""
    removed: bool = False
    """Whether this node's own removal was applied. It will never lead or start an election again."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A committed payload. Indexes rise, but are not contiguous: some entries are Raft's own."""

    index: int
    payload: bytes


@dataclass(frozen=True, slots=True)
class Confirmation:
    """A majority, this node included, answered in `term` a message that was sent after `confirm` was called.

    `commit_index` is the leader's commit index when that message was sent, or later: what was acknowledged before the
    call by any leader of this or an earlier term is at or below it, provided that an entry of `term` had been applied.
    """

    term: int
    commit_index: int


@dataclass(frozen=True, slots=True)
class AddVoter:
    """Promote the learner `node_id`, which has the disk `disk_id`."""

    node_id: str
    disk_id: str


@dataclass(frozen=True, slots=True)
class RemoveVoter:
    """Remove `node_id` from the voters."""

    node_id: str


@dataclass(frozen=True, slots=True)
class SealVoters:
    """Repeat the current voters in a new entry, which proves that the previous change is committed.

    Once it is applied here, no majority counts votes by an older configuration.
    """


Change = AddVoter | RemoveVoter | SealVoters


class LogListener(Protocol):
    """The node's side. All are called on the main loop, in the order things happened; they must not raise."""

    def on_restored(self, state: object, index: int) -> None:
        """Replace the node's state by `state`, which its machine decoded from a snapshot at `index`.

        The entries that this skips are never handed to this listener. The applied index never falls.
        """

    def on_entries(self, entries: Sequence[Entry], applied_index: int) -> None:
        """Apply `entries`, which is not empty and ascends.

        With them everything up to `applied_index` has been handed over; it is at or above the last of `entries`.
        """

    def on_status(self, status: LogStatus) -> None:
        """A field other than `last_index` changed. All entries up to `applied_index` have been handed over."""

    def on_fatal(self, error: BaseException) -> None:
        """The log has failed, and no call follows. The process must exit promptly with an error."""


class ReplicatedLog(Protocol):
    """The log of one node."""

    @property
    def status(self) -> LogStatus:
        """The last status that was handed to the listener; at first, that of an empty follower in term 0."""

    async def start(self, listener: LogListener) -> None:
        """Open the log and begin to take part. Once only. Raises what opening the disk or the port raises."""

    async def stop(self) -> None:
        """Leave: no listener call follows, waiting confirmations fail with `LogStopped`. Idempotent."""

    def propose(self, payload: bytes, *, term: int) -> None:
        """Append `payload` if this node still leads `term` when the log takes it. Otherwise drop it silently.

        It is also dropped during a transfer, and when the queue is full. Never blocks. Proposals of one term are
        appended in the order of the calls.

        Raises `ProposalTooLarge`, and `LogStopped` unless started.
        """

    async def confirm(self) -> Confirmation:
        """Prove that this node still leads: a majority's echo, in this term, to a message sent after this call.

        Callers that wait together share one round. Waits as long as this node leads; the caller sets a deadline.
        Raises `NotLeader` as soon as this node does not lead, `LogStopped` when it stops.
        """

    async def transfer_leadership(self, to: str | None = None) -> bool:
        """Stop proposing, let `to` (or the most advanced connected peer) catch up, and make it start an election.

        Returns True once another node leads a higher term. Returns False when this node does not lead, `to` is not a
        connected peer, the log stops, or the transfer times out. Proposals are then accepted again. Concurrent calls
        share one outcome.
        """

    def set_members(self, members: Sequence[RaftMember]) -> None:
        """Set the voters and learners to connect to, including this node. It may be called at any time.

        It does not change which nodes vote. Without TLS, members that are not on loopback are left out and logged. A
        change of this node's own address takes effect at its next start. A learner is admitted only with the disk that
        is named here, or with any disk if none is named.
        """

    async def change_voters(self, change: Change, *, term: int) -> None:
        """Propose a voter change, and return once it is applied here. Cancelling the call does not withdraw it.

        Raises NotLeader when this node does not lead `term`, ChangeRefused when nothing was proposed for another
        reason, ChangeUnknown when leadership was lost after proposing, and LogStopped when the log stops.
        """
