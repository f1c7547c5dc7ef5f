"""Passes messages between pysyncobj and the connections, and holds back votes and acknowledgements until durable.

Raft requires state to be "updated on stable storage before responding to RPCs" (Ongaro and Ousterhout, figure 2).
pysyncobj writes to the journal (`Journal.setCurrentTerm`, `Journal.add`) and sends at once. So these rules apply:

1. `RequestVote`, `Vote` and `NextIndex` wait until term and vote are durable (`GuardedTransport.send_when_durable`).
2. A follower acknowledges entries only up to its `durable_index`, and the rest later (`_acknowledge`).
3. pysyncobj's leader counts itself for its whole log. So it gets acknowledgements only up to its own `durable_index`
   (`_count_acknowledgement`). A lone voter gets none, and waits for its disk instead (`Journal.wait_durable`).
4. A leader announces the commit of a voter change only when its commit index is durable (`_limit_commit_index`).

A leader may send entries before they are durable, so that all nodes write in parallel. Its term is durable by rule 1.

In pysyncobj 0.3.17 a follower truncates its log after the `prev_index` of every message, even where entries match. A
leader resends entries after every acknowledgement. So acknowledged and even applied entries vanish for a while
(syncobj.py 991-1006, 1078-1082). Raft removes an entry only when one of another term replaces it (Ongaro and
Ousterhout, section 5.3, rule 3 of AppendEntries). Both sides are corrected:

- The leader sends an entry only once on each connection (`SentEntries`).
- The follower drops from a message the entries that it already has (`drop_known_entries`). When it rejects a message,
  it names the index from which it needs the log (`rewind_to_last_matching_entry`).

The transport also ensures that:

- acknowledgements count only in their own term, although pysyncobj's carry none;
- no vote is granted against a leader that this node is in contact with, except in a leadership transfer;
- no vote counts twice;
- a leader of a past term gets a `TermNotice`, where pysyncobj would not answer;
- no command is forwarded, or accepted from another node;
- a peer that needs compacted entries or placeholders gets a snapshot, and no entries meanwhile;
- a slow peer gets no entries until it has read the earlier ones. Raft resends them then.

Only the Raft thread may use this module.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Protocol, override

from msgspec.structs import replace

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.connections import Connections, PeerConnection
from garbagetruck.cluster.raft.election import Election, ElectionState
from garbagetruck.cluster.raft.heartbeats import Heartbeats
from garbagetruck.cluster.raft.journal.format import LogTuple
from garbagetruck.cluster.raft.journal.log import Journal
from garbagetruck.cluster.raft.log import Role
from garbagetruck.cluster.raft.network import Refusals
from garbagetruck.cluster.raft.pysyncobj import Consensus, StockTransport
from garbagetruck.cluster.raft.settings import RaftSettings
from garbagetruck.cluster.raft.snapshots.format import SnapshotHeader, build_placeholder_entries, is_placeholder
from garbagetruck.cluster.raft.wire import AppendEntries, Frame, NextIndex

ENTRIES_MAX = 4_096
"""The maximum number of entries in one `AppendEntries`. Longer messages are split, so that each fits into a frame."""

_COUNTED_ANSWERS = (
    NextIndex,
    wire.Vote,
    wire.PreVoteAnswer,
    wire.Echo,
    wire.SnapshotWanted,
    wire.SnapshotUnfit,
)
"""The Raft responses that count only if the sender still has the data folder that the cluster expects.

A node with a new data folder has lost its votes and entries. See `PeerConnection.counts`.
"""

NeedsDurableTerm = NextIndex | wire.Vote | wire.RequestVote | wire.SnapshotWanted | wire.SnapshotUnfit
"""Messages that may be sent only when the term and the vote are durable."""


# -- Correcting log replication (hazards 1 and 22) ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Fitted:
    """An `AppendEntries` message that was made safe for pysyncobj, and the highest index that may be acknowledged.

    `verified_index` is the last index that is known to match the leader's log. It is None if no limit is needed.
    """

    message: AppendEntries
    verified_index: int | None = None

    def limit_acknowledgement(self, answer: NextIndex) -> NextIndex:
        """Cap a successful `AppendEntries` response, so that it acknowledges no entries beyond `verified_index`."""
        if self.verified_index is None or not answer.success:
            return answer
        return replace(answer, next_index=min(answer.next_index, self.verified_index + 1))


def drop_known_entries(message: AppendEntries, log: Journal) -> Fitted:
    """Drop from `message` the entries that `log` already has, so that no matching entry is truncated.

    pysyncobj still truncates conflicts, appends new entries, and refuses a message whose start does not match.
    """
    if message.prev_index == log.last_index or log.term_at(message.prev_index) != message.prev_term:
        return Fitted(message)
    for _, index, term in message.entries:
        own_term = log.term_at(index)
        if own_term is None:
            break
        if own_term != term:
            return Fitted(_drop_entries_up_to(message, log, index - 1))
    fitted = _drop_entries_up_to(message, log, log.last_index)
    if message.end_index >= log.last_index or log.term_at(log.last_index) == message.term:
        # A log that ends with an entry of the leader's term is a prefix of the leader's log.
        return Fitted(fitted)
    # The entries that this log has beyond the message may come from another leader. They may be committed, so they must
    # stay. But this message must not acknowledge or commit them, and pysyncobj commits up to the end of its log
    # (syncobj.py 1033).
    end_index = message.end_index
    return Fitted(replace(fitted, commit_index=min(message.commit_index, end_index)), verified_index=end_index)


def rewind_to_last_matching_entry(refusal: NextIndex, log: Journal, commit_index: int) -> NextIndex:
    """Change a follower's rejection of `AppendEntries`, so that the leader resends from far enough back.

    The rejection then asks for everything after the last entry that is sure to match the leader's log. pysyncobj alone
    steps back by only one entry (syncobj.py 1000), while a leader that keeps sending is rejected again at a higher
    index. So under load, a log that ends with another leader's entries would never come to match the leader's log.
    """
    ends_in_leaders_term = log.term_at(log.last_index) == refusal.term
    matching_index = log.last_index if ends_in_leaders_term else commit_index
    return replace(refusal, next_index=matching_index + 1)


def _drop_entries_up_to(message: AppendEntries, log: Journal, index: int) -> AppendEntries:
    """Return `message` without its entries up to `index`. Those entries must already be in `log`."""
    term = log.term_at(index)
    assert term is not None
    return replace(
        message, prev_index=index, prev_term=term, entries=message.entries[max(0, index - message.prev_index) :]
    )


class SentEntries:
    """Tracks the last entry sent to a follower on one connection and in one term, to avoid sending it twice."""

    def __init__(self) -> None:
        self._term = -1
        self._index = 0
        self._index_term = 0

    def drop_already_sent(self, message: AppendEntries) -> AppendEntries:
        """Remove the entries that were already sent from `message`, and record the remaining ones as sent.

        No entry is lost this way. A follower that lacks the removed entries rejects the message, and the leader then
        discards this object and resends them.
        """
        if message.term != self._term:
            self._term = message.term
            self._index = 0
        if message.prev_index < self._index:
            message = replace(
                message,
                prev_index=self._index,
                prev_term=self._index_term,
                entries=message.entries[self._index - message.prev_index :],
            )
        if message.entries:
            _, self._index, self._index_term = message.entries[-1]
        return message


def starts_at_snapshot_placeholder(message: AppendEntries) -> bool:
    """Return True if the message's first entry is a placeholder for a real entry that only a snapshot contains.

    A log that starts from a snapshot begins with two placeholders, and pysyncobj sends the second like any other entry.
    If a follower that needs exactly that entry received the placeholder, it would apply a no-op in place of the
    committed command.
    """
    return bool(message.entries) and is_placeholder(message.entries[0], message.prev_term)


def split_append_entries(message: AppendEntries, entries_max: int) -> Iterator[AppendEntries]:
    """Split `message` into consecutive messages of at most `entries_max` entries."""
    while len(message.entries) > entries_max:
        head = message.entries[:entries_max]
        tail = message.entries[entries_max:]
        yield replace(message, entries=head)
        message = replace(message, prev_index=head[-1][1], prev_term=head[-1][2], entries=tail)
    yield message


# -- The transport -----------------------------------------------------------------------------------------------------


class SnapshotListener(Protocol):
    """The callbacks through which the transport drives snapshot transfers. `snapshots.transfer` implements them."""

    def start_transfer(self, peer_id: str) -> None:
        """Start sending a snapshot to a peer that needs entries which have been compacted."""

    def on_acknowledgement(self, peer_id: str, message: NextIndex) -> bool:
        """If this acknowledgement shows that the peer has installed its snapshot, end the transfer and return True."""

    def on_peer_disconnected(self, peer_id: str) -> None:
        """Cancel any snapshot transfer to a peer that has disconnected."""

    def on_tick(self) -> None:
        """Do the periodic work of the snapshot transfers. The transport calls this before every tick of pysyncobj."""

    def on_message(self, peer_id: str, message: wire.SnapshotMessage) -> None:
        """Handle a peer's snapshot offer, chunk request, chunk, or report of a damaged snapshot."""


class GuardedTransport(StockTransport):
    """The transport for pysyncobj, which corrects or delays its messages wherever they would violate Raft's rules.

    Set `connections`, `snapshots` and `on_echo` before the first message. `durability` is the journal, which reports
    what has been synced to disk. `on_work` is called whenever pysyncobj may need another tick.
    """

    connections: Connections
    snapshots: SnapshotListener
    on_echo: Callable[[str, wire.Echo], None]

    def __init__(
        self,
        consensus: Consensus,
        *,
        settings: RaftSettings,
        election: Election,
        heartbeats: Heartbeats,
        durability: Journal,
        refusals: Refusals,
        on_work: Callable[[], None],
    ) -> None:
        super().__init__(consensus)
        self.election = election
        self.heartbeats = heartbeats
        self.refusals = refusals
        self._settings = settings
        self._durability = durability
        self._on_work = on_work
        self._sent: defaultdict[str, SentEntries] = defaultdict(SentEntries)
        self._fitted: Fitted | None = None
        self._paused: set[str] = set()
        """The slow peers, which pysyncobj treats as disconnected until their write buffers have drained."""
        self._awaiting_disk: set[str] = set()
        """The peers to which this node owes an acknowledgement that is waiting for a disk sync."""
        self._voted: tuple[int, set[str]] = (0, set())
        """The last term in which a vote arrived, and the peers whose votes were counted in that term."""

    @property
    def connected(self) -> frozenset[str]:
        """The ids of the connected peers whose responses count: those with the expected node id and data folder."""
        return self.connections.connected

    @property
    def has_slow_peers(self) -> bool:
        """True while a peer gets no entries because its write buffer is too full. Each tick checks that again."""
        return bool(self._paused)

    def tick(self) -> None:
        """Check the timeouts, start an election if one is due, and run one tick of pysyncobj."""
        consensus = self._consensus
        if consensus.role is not Role.LEADER:
            self.heartbeats.clear()  # this node may already have sent messages in a later term than theirs
        self.connections.check_timeouts()
        self.snapshots.on_tick()
        for peer_id in sorted(self._paused):
            connection = self.connections.get(peer_id)
            if connection is not None and connection.link.waiting_bytes <= self._settings.outgoing_bytes_max // 4:
                self._paused.discard(peer_id)
                self.mark_connected(peer_id)
        if consensus.voters_differ and consensus.leader is not None and consensus.role is Role.FOLLOWER:
            index = consensus.applied_index
            entry_at = consensus.journal.entry_at
            self._load_snapshot_and_acknowledge(consensus.leader, entry_at(index - 1), entry_at(index))
        if self._is_election_due():
            consensus.start_election()
        else:
            consensus.doTick(0.0)
        self._send_due_heartbeats()  # these are sent last, so that clients get their responses first

    def _send_due_heartbeats(self) -> None:
        if self._consensus.role is not Role.LEADER:
            self.heartbeats.mark_due()  # a leader that steps down still tells the followers what it has committed
        for peer_id, heartbeat in self.heartbeats.take_due(self._consensus.commit_index).items():
            self._send_entries(peer_id, heartbeat)

    # -- Sending -------------------------------------------------------------------------------------------------------

    @override
    def send_to(self, node_id: str, message: wire.RaftMessage) -> bool:
        connection = self.connections.get(node_id)
        if connection is None:
            return False
        match message:
            case AppendEntries():
                if starts_at_snapshot_placeholder(message):
                    self.on_snapshot_needed(node_id)
                    return False
                if message.entries:
                    self.heartbeats.on_entries(node_id, message)
                    self._send_entries(node_id, message)
                else:
                    self.heartbeats.hold(node_id, message)
            case NextIndex(success=False):
                self.send_when_durable(
                    node_id,
                    rewind_to_last_matching_entry(message, self._consensus.journal, self._consensus.commit_index),
                )
            case NextIndex():
                answer = message if self._fitted is None else self._fitted.limit_acknowledgement(message)
                self._acknowledge(node_id, answer)
            case wire.RequestVote():
                self.send_when_durable(
                    node_id, replace(message, transfer=self.election.is_election_for_transfer(message.term))
                )
            case wire.Vote():
                self.election.on_vote_granted()
                self.send_when_durable(node_id, message)
            case wire.TimeoutNow():
                self.send_now(node_id, message)
        return self.connections.get(node_id) is connection

    @override
    def on_snapshot_needed(self, node_id: str) -> None:
        self.snapshots.start_transfer(node_id)

    def send_now(self, node_id: str, message: wire.Message) -> None:
        """Send `message` immediately, without waiting for the disk. It is dropped if the peer is not connected."""
        if (connection := self.connections.get(node_id)) is not None:
            self.connections.send(connection, message)

    def _limit_commit_index(self, message: AppendEntries) -> AppendEntries:
        """Cap the message's commit index, so that followers do not learn too early that a voter change is committed.

        The leader must first have stored that commit on its own disk. A node exits permanently when it learns that its
        removal is committed. If the leader then restarted and had forgotten the commit, it would wait for that node's
        vote.
        """
        consensus = self._consensus
        pending = consensus.journal.voter_changes_after(consensus.voters.index)
        if not pending and self._durability.metadata_durable:
            return message
        index = pending[0][0] if pending else consensus.voters.index
        if 0 < index <= message.commit_index:
            return replace(message, commit_index=index - 1)
        return message

    def _send_entries(self, peer_id: str, message: AppendEntries) -> None:
        if self.connections.get(peer_id) is None:
            return
        for part in split_append_entries(
            self._sent[peer_id].drop_already_sent(self._limit_commit_index(message)), ENTRIES_MAX
        ):
            self.send_now(peer_id, part)
        connection = self.connections.get(peer_id)  # sending may have closed the connection
        if connection is not None and connection.link.waiting_bytes > self._settings.outgoing_bytes_max // 2:
            self._paused.add(peer_id)
            self.mark_disconnected(peer_id)

    def send_when_durable(self, node_id: str, message: NeedsDurableTerm) -> None:
        """Send `message` once the term and the vote are durable. Drop it if the term changes first."""
        if self._durability.term_and_vote_durable:
            self.send_now(node_id, message)
        else:
            self._durability.call_when_durable(partial(self._send_if_still_current, node_id, message))

    def _send_if_still_current(self, node_id: str, message: NeedsDurableTerm) -> None:
        if message.term == self._consensus.term and self._durability.term_and_vote_durable:
            self.send_now(node_id, message)

    # -- Acknowledgements (rules 2 and 3) ------------------------------------------------------------------------------

    def _acknowledge(self, node_id: str, message: NextIndex) -> None:
        """Send a follower's acknowledgement once the acknowledged entries are durable.

        If the previous acknowledgement is still waiting, the disk is slow. In that case the entries that are already
        durable are acknowledged immediately, so that the leader knows that this node is alive.
        """
        if self._durability.term_and_vote_durable:
            if message.next_index <= self._durability.durable_index + 1:
                self.send_now(node_id, message)
                return
            if node_id in self._awaiting_disk:
                self.send_now(node_id, self._limit_to_durable_index(message))
        self._awaiting_disk.add(node_id)
        self._durability.call_when_durable(partial(self._send_deferred_acknowledgement, node_id, message))

    def _send_deferred_acknowledgement(self, node_id: str, message: NextIndex) -> None:
        self._awaiting_disk.discard(node_id)
        if message.term == self._consensus.term and self._consensus.leader == node_id:
            self.send_now(node_id, self._limit_to_durable_index(message))

    def _count_acknowledgement(self, peer_id: str, message: NextIndex) -> None:
        """Pass a follower's acknowledgement to pysyncobj, but only up to the leader's own durable index.

        The remainder is passed on once the leader has synced those entries too.
        """
        durable = self._limit_to_durable_index(message)
        self.deliver(peer_id, durable)
        if durable.next_index > self._consensus.commit_index + 1:
            self._on_work()
        if durable is not message:
            self._durability.call_when_durable(partial(self._count_deferred_acknowledgement, peer_id, message))

    def _count_deferred_acknowledgement(self, peer_id: str, message: NextIndex) -> None:
        if self._consensus.is_leader_in_term(message.term):
            self.deliver(peer_id, self._limit_to_durable_index(message))
            self._on_work()

    def _limit_to_durable_index(self, message: NextIndex) -> NextIndex:
        """Return the acknowledgement, capped at the last entry that this node has synced to disk."""
        next_index = self._durability.durable_index + 1
        return message if message.next_index <= next_index else replace(message, next_index=next_index)

    # -- For snapshot transfers ----------------------------------------------------------------------------------------

    def resume_sending_to(self, node_id: str) -> None:
        """Let pysyncobj send to a peer again after a snapshot transfer, unless the peer is disconnected or too slow."""
        if node_id in self.connected and node_id not in self._paused:
            self.mark_connected(node_id)

    def install_verified_snapshot(self, leader_id: str, header: SnapshotHeader) -> None:
        """Load a verified, durable snapshot into pysyncobj, and acknowledge the log only up to the snapshot's index."""
        self._consensus.on_snapshot(header.index, header.voters)
        self._load_snapshot_and_acknowledge(leader_id, *build_placeholder_entries(header))

    def _load_snapshot_and_acknowledge(self, leader_id: str, previous: LogTuple, last: LogTuple) -> None:
        self._fitted = Fitted(AppendEntries(self._consensus.term, last[1], 0, 0, []), last[1])
        try:
            self.load_snapshot(leader_id, previous, last)
        finally:
            self._fitted = None

    # -- Receiving -----------------------------------------------------------------------------------------------------

    def on_connected(self, connection: PeerConnection) -> None:
        assert connection.peer_id is not None
        self._paused.discard(connection.peer_id)
        if connection.counts:
            self.mark_connected(connection.peer_id)
        self._on_work()

    def on_disconnected(self, connection: PeerConnection) -> None:
        assert connection.peer_id is not None
        self._paused.discard(connection.peer_id)
        self.mark_disconnected(connection.peer_id)
        self.election.on_peer_disconnected(connection.peer_id)
        self._sent.pop(connection.peer_id, None)
        self.heartbeats.drop(connection.peer_id)
        self.snapshots.on_peer_disconnected(connection.peer_id)
        self._on_work()

    def on_peer_message(self, connection: PeerConnection, message: Frame) -> None:
        peer_id = connection.peer_id
        assert peer_id is not None
        consensus = self._consensus
        if not connection.counts and isinstance(message, _COUNTED_ANSWERS):
            self.refusals.counts["answer of a disk that does not count yet"] += 1  # expected during voter changes
            return
        match message:
            case AppendEntries():
                self._on_append_entries(peer_id, message)
            case NextIndex():
                self._on_next_index(peer_id, message)
            case wire.Probe():
                if message.term == consensus.term and consensus.leader == peer_id:
                    self.send_now(peer_id, wire.Echo(message.term, message.sequence, consensus.journal.is_space_low))
            case wire.Echo():
                self.on_echo(peer_id, message)
                self._on_work()
            case wire.SnapshotOffer() | wire.SnapshotWanted() | wire.SnapshotChunk() | wire.SnapshotUnfit():
                self.snapshots.on_message(peer_id, message)
                self._on_work()
            case _:
                self._on_election_message(peer_id, message)
                self._on_work()

    def _on_append_entries(self, peer_id: str, message: AppendEntries) -> None:
        consensus = self._consensus
        term = consensus.term
        leader = consensus.leader
        if message.term < term:
            self.send_now(peer_id, wire.TermNotice(term))
            return
        self._fitted = drop_known_entries(message, self._consensus.journal)
        try:
            self.deliver(peer_id, self._fitted.message)
        finally:
            self._fitted = None
        self.election.on_leader_message(peer_id)
        # While new entries keep arriving, the next heartbeat has them applied together, which is much cheaper.
        applies_now = not message.entries and consensus.commit_index > consensus.applied_index
        if applies_now or (term, leader) != (consensus.term, consensus.leader):
            self._on_work()

    def _on_next_index(self, peer_id: str, message: NextIndex) -> None:
        if message.term != self._consensus.term:
            self.refusals.counts["acknowledgement of another term"] += 1  # expected after an election
            return
        if message.reset:
            self._sent.pop(peer_id, None)
        if not message.success:
            self.deliver(peer_id, message)
            return
        self._count_acknowledgement(peer_id, message)
        if self.snapshots.on_acknowledgement(peer_id, message):
            self._sent.pop(peer_id, None)

    # -- Elections -----------------------------------------------------------------------------------------------------

    def _election_state(self) -> ElectionState:
        consensus = self._consensus
        last_index = self._consensus.journal.last_index
        last_term = consensus.journal.term_at(last_index) or 0
        return ElectionState(
            consensus.role, consensus.term, last_index, last_term, self._durability.term_and_vote_durable
        )

    def _is_election_due(self) -> bool:
        """Return True if this node has won a PreVote round.

        Also start such a round if the election timer has expired.
        """
        if self._consensus.role is Role.LEADER:
            self.election.on_leading()
            return False
        state = self._election_state()
        if (request := self.election.start_prevote_if_due(state, self.connected)) is not None:
            for peer_id in sorted(self.connected & self._consensus.voters.others):
                self.send_now(peer_id, request)
        return self.election.pop_prevote_win(state)

    def _on_election_message(self, peer_id: str, message: Frame) -> None:
        """Handle a message about terms, PreVotes, votes or a leadership transfer.

        Learners respond too, because a learner may not know of its promotion yet, and a candidate may need its vote.
        """
        consensus = self._consensus
        election = self.election
        match message:
            case wire.TermNotice():
                if message.term > consensus.term:
                    consensus.advance_term(message.term)
            case wire.PreVote():
                self.send_now(peer_id, election.answer_prevote(peer_id, message, self._election_state()))
            case wire.PreVoteAnswer():
                election.on_prevote_response(peer_id, message)
                if message.term > consensus.term:
                    consensus.advance_term(message.term)
                    election.expire_timer()
            case wire.RequestVote():
                if message.transfer or (
                    consensus.role is not Role.LEADER and not election.has_other_recent_leader(peer_id)
                ):
                    self.deliver(peer_id, message)
                else:
                    self.refusals.counts["vote asked for while a leader is heard"] += 1  # expected, so not logged
            case wire.Vote():
                self._on_vote(peer_id, message)
            case wire.TimeoutNow():
                if election.on_timeout_now(peer_id, message.term, self._election_state()):
                    consensus.start_election()
            case _:
                raise AssertionError(f"unexpected message {message!r}")

    def _on_vote(self, peer_id: str, message: wire.Vote) -> None:
        term, voted = self._voted
        if message.term != term:
            voted = set()
            self._voted = (message.term, voted)
        if peer_id in voted:
            self.refusals.refuse("second vote", peer_id)
        elif peer_id not in self._consensus.voters.others:
            self.refusals.refuse("vote of a node that does not vote", peer_id)
        else:
            voted.add(peer_id)
            self.deliver(peer_id, message)
