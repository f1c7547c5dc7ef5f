"""Passes requests from the main loop to pysyncobj, and results back, once in every tick.

`Exchange` takes proposals, leadership transfers, confirmations (`EchoRound`) and voter changes (`VoterChanger`). It
sends the results to the main loop in groups, called *hand-offs*, each in this order: entries, status, replies.
`Watchdog` makes a leader step down when its main loop or its disk hangs.

Invariants: a proposal is appended only while this node leads the proposal's term and no transfer is under way.
Otherwise it is dropped. It is never forwarded, or appended under a later term.

This code runs on the Raft thread. The main loop only calls `Exchange.put`, and sets `LivenessPing.answered`.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import msgspec
import structlog

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.log import Confirmation, Entry, LogStatus, Role
from garbagetruck.cluster.raft.membership import Changed, ChangeVoters, VoterChanger
from garbagetruck.cluster.raft.pysyncobj import Consensus
from garbagetruck.cluster.raft.settings import RaftSettings
from garbagetruck.cluster.raft.snapshots.format import Restored
from garbagetruck.cluster.raft.transport import GuardedTransport
from garbagetruck.cluster.raft.voters import Voters

_log = structlog.get_logger(__name__)


# -- Confirming leadership ---------------------------------------------------------------------------------------------


class EchoRound:
    """One round in which the leader confirms its leadership, by sending a `Probe` and counting the `Echo` responses.

    `term` and `sequence` identify the probe, and `commit_index` is the leader's commit index when it was sent.

    The majority is that of the current `voters`, connected or not. The leader counts as one echo.

    A follower echoes only its own leader, in its own term. If another leader was elected before the probe was sent, a
    majority is in a higher term, and the round cannot succeed. That also holds during a voter change: majorities of
    consecutive configurations overlap, and a leader applies one change before it proposes the next.
    """

    def __init__(self, *, term: int, sequence: int, commit_index: int, voters: Voters) -> None:
        self.term = term
        self.sequence = sequence
        self.commit_index = commit_index
        self._voters = voters
        self._echoed: set[str] = set()

    def record_echo(self, node_id: str, *, term: int, sequence: int) -> None:
        """Record a peer's response if it belongs to this round's probe. Each peer counts only once."""
        if term == self.term and sequence == self.sequence:
            self._echoed.add(node_id)

    @property
    def pending_voters(self) -> frozenset[str]:
        """The voters that have not yet confirmed this node's leadership. The request is sent to them again."""
        return self._voters.others - self._echoed

    @property
    def is_confirmed(self) -> bool:
        return self._voters.is_majority(self._echoed)


# -- Watchdog ----------------------------------------------------------------------------------------------------------


DISK_MS_MAX = 10_000
"""A leader steps down if its pending disk writes make no progress for this long.

A disk that is merely slow syncs much sooner. Slowness must not make a leader step down, because all nodes' disks may be
slow at the same time.
"""


@dataclass(slots=True, eq=False)
class LivenessPing:
    """A ping that checks whether the main loop responds. The loop sets `answered`, and the Raft thread polls it."""

    answered: bool = False


class Watchdog:
    """Detects a hung disk, and a hung main loop. To test the main loop, it sends pings along with the Raft results.

    A leader with either problem serves no calls, but its Raft heartbeats still prevent an election ("hazard 5" in
    `pysyncobj.py`). So such a leader steps down, provided that there are other voters and a majority is connected. The
    node then starts no election until the main loop has answered the ping and the new term is on disk.

    Time during which the Raft thread itself was suspended does not count as a hang.
    """

    def __init__(self, settings: RaftSettings, monotonic_ns: Callable[[], int]) -> None:
        self._turn_ns_max = settings.idle_tick_ms * NS_PER_MS
        self._silence_ns_max = settings.main_loop_hang_timeout_ms * NS_PER_MS
        self._monotonic_ns = monotonic_ns
        self._turned_ns = monotonic_ns()
        self._ping = LivenessPing(answered=True)
        self._since_ping_ns = self._since_progress_ns = self._durable_index = 0

    def update_timers(self, durable_index: int, last_index: int) -> None:
        """Advance the timers for the main loop and the disk by the elapsed time. Call this first in every tick."""
        now_ns = self._monotonic_ns()
        passed_ns = min(now_ns - self._turned_ns, self._turn_ns_max)
        self._turned_ns = now_ns
        self._since_ping_ns += passed_ns
        self._since_progress_ns += passed_ns
        if durable_index == last_index or durable_index != self._durable_index:
            self._durable_index = durable_index
            self._since_progress_ns = 0

    def next_ping(self) -> LivenessPing | None:
        """Return a new ping to send to the main loop, or None while the previous ping is unanswered."""
        if not self._ping.answered:
            return None
        self._ping = LivenessPing()
        self._since_ping_ns = 0
        return self._ping

    @property
    def is_ping_due(self) -> bool:
        """True if it is time to send a separate ping to check that the main loop is responsive.

        Pings normally travel with a hand-off, so this happens only if none has carried one for a while.
        """
        return self._ping.answered and self._since_ping_ns > self._silence_ns_max // 2

    @property
    def is_main_loop_hung(self) -> bool:
        return not self._ping.answered and self._since_ping_ns > self._silence_ns_max

    @property
    def is_disk_hung(self) -> bool:
        return self._since_progress_ns > DISK_MS_MAX * NS_PER_MS


# -- Requests and hand-offs --------------------------------------------------------------------------------------------


HAND_OVER_ENTRIES_MAX = 1_000
"""The maximum number of entries passed to the main loop in one call. A backlog, as after a restart, is split."""


class Propose(msgspec.Struct, frozen=True):
    payload: bytes
    term: int


class Confirm(msgspec.Struct, frozen=True):
    """A request to confirm this node's leadership. Only one is in progress at a time, and `sequence` increases."""

    sequence: int
    announce_commit: bool = False


class Transfer(msgspec.Struct, frozen=True):
    to: str | None


class Confirmed(msgspec.Struct, frozen=True):
    """The reply to `Confirm`. `confirmation` is None if this node is not the leader, or has lost its leadership."""

    confirmation: Confirmation | None


class Transferred(msgspec.Struct, frozen=True):
    done: bool


Request = Propose | Confirm | Transfer | ChangeVoters


class SnapshotDue(msgspec.Struct, frozen=True):
    """A message that asks the main loop to take a snapshot."""


Reply = Confirmed | Transferred | Changed | SnapshotDue


class HandOff(msgspec.Struct, frozen=True):
    """One hand-off of results from the Raft thread for the main loop. `applied_index` covers all `entries`.

    The main loop processes `restored`, `entries`, `status` and `replies`, in that order.
    """

    entries: Sequence[Entry]
    applied_index: int
    status: LogStatus | None
    replies: Sequence[Reply]
    restored: Restored | None = None
    """A state that was loaded from a snapshot. It is sent in a separate hand-off, before the entries that follow it."""
    ping: LivenessPing | None = None
    """The watchdog's ping, which the main loop marks as answered as soon as it receives this hand-off."""


@dataclass(slots=True)
class _PendingTransfer:
    to: str | None
    term: int
    deadline_ns: int
    ask_ns: int
    """The earliest time at which the intended new leader is next asked to start an election (with `TimeoutNow`)."""


class Exchange:
    """The link between the Raft thread and the main loop. It queues the loop's requests and collects the results."""

    def __init__(
        self,
        *,
        node_id: str,
        voters: Voters,
        changer: VoterChanger,
        settings: RaftSettings,
        monotonic_ns: Callable[[], int],
        hand_over: Callable[[HandOff], None],
    ) -> None:
        self._node_id = node_id
        self._voters = voters
        self._changer = changer
        self._settings = settings
        self._monotonic_ns = monotonic_ns
        self._hand_over = hand_over
        self.watchdog = Watchdog(settings, monotonic_ns)
        self._requests: deque[Request] = deque()
        self._replies: list[Reply] = []
        self._restored: Restored | None = None
        self._low_on_space: set[str] = set()
        """The peers that reported low disk space in their last `Echo`."""
        self._reported: object = None
        """The last status that was sent to the main loop, without its `last_index`. It is used to detect changes."""
        self._round: EchoRound | None = None
        self._probed_ns = 0
        self._transfer: _PendingTransfer | None = None
        self.dropped_proposals = 0
        """The number of proposals that were dropped.

        It is approximate, because two threads update it without a lock.
        """

    @property
    def is_waiting(self) -> bool:
        """True while a confirmation, a leadership transfer or a voter change is under way. Each tick polls those."""
        return self._round is not None or self._transfer is not None or self._changer.is_waiting

    def put(self, request: Request) -> bool:
        """Queue a request for the next tick. Return False if it is a proposal that was dropped as the queue is full."""
        if isinstance(request, Propose) and len(self._requests) >= self._settings.proposals_waiting_max:
            self.dropped_proposals += 1
            return False
        self._requests.append(request)
        return True

    def restore(self, restored: Restored) -> None:
        """Queue a snapshot's state for the main loop, which receives it before any entries that are applied later."""
        self._restored = restored

    def request_snapshot(self) -> None:
        """Ask the main loop to take a snapshot, along with the next hand-off."""
        self._replies.append(SnapshotDue())

    def process_requests(self, consensus: Consensus, transport: GuardedTransport) -> None:
        """Check for a hung disk or main loop, process the queued requests, and send new results to the main loop.

        This runs once in every tick of pysyncobj, after it has applied entries and before it sends messages.
        """
        self.watchdog.update_timers(consensus.journal.durable_index, consensus.journal.last_index)
        if consensus.role is Role.LEADER:
            if self.watchdog.is_ping_due:
                self._hand_over(HandOff((), consensus.applied_index, None, (), ping=self.watchdog.next_ping()))
            hangs = None
            if self.watchdog.is_main_loop_hung:
                hangs = "main loop"
            elif self.watchdog.is_disk_hung:
                hangs = "disk"
            if hangs is not None and self._voters.others and self._voters.is_majority(transport.connected):
                _log.warning("leadership_given_up", reason=f"the {hangs} hangs", term=consensus.term)
                consensus.advance_term(consensus.term + 1)
        self._send_results_to_main_loop(consensus, transport)
        while self._requests:
            self._handle_request(self._requests.popleft(), consensus, transport)
        if self._round is not None:
            self._poll_confirmation_round(self._round, consensus, transport)
        if self._transfer is not None:
            self._poll_leadership_transfer(self._transfer, consensus)
        if (changed := self._changer.poll_outcome(consensus)) is not None:
            self._replies.append(changed)
        if self._replies:
            self._send_results_to_main_loop(consensus, transport)

    def _send_results_to_main_loop(self, consensus: Consensus, transport: GuardedTransport) -> None:
        """Send any restored state, applied entries, changed status and replies to the main loop."""
        entries = consensus.applied
        consensus.applied = []
        restored = self._restored
        self._restored = None
        status = self._get_status_if_changed(consensus, transport)
        if restored is not None:
            self._hand_over(HandOff((), restored.header.index, None, (), restored))
        if not entries and status is None and not self._replies:
            return
        while len(entries) > HAND_OVER_ENTRIES_MAX:
            head = entries[:HAND_OVER_ENTRIES_MAX]
            entries = entries[HAND_OVER_ENTRIES_MAX:]
            self._hand_over(HandOff(head, head[-1].index, None, ()))
        replies = self._replies
        self._replies = []
        self._hand_over(HandOff(entries, consensus.applied_index, status, replies, ping=self.watchdog.next_ping()))

    def _get_status_if_changed(self, consensus: Consensus, transport: GuardedTransport) -> LogStatus | None:
        """Return the log's status if it has changed since the last call, or None. `last_index` is not compared."""
        leads = consensus.role is Role.LEADER
        leader = consensus.leader
        connected = transport.connected
        if not leads and leader is not None and not transport.election.is_leader_alive(leader):
            # pysyncobj keeps reporting a dead leader until a new term starts, which never happens without a majority.
            leader = None
        low_on_space = connected & self._low_on_space if leads else frozenset()
        if consensus.journal.is_space_low:
            low_on_space |= {self._node_id}
        progress = consensus.role, consensus.term, leader, consensus.commit_index, consensus.applied_index
        nodes = connected, low_on_space, self._voters.ids, self._voters.removed
        if (progress, nodes) == self._reported:
            return None
        self._reported = progress, nodes
        return LogStatus(*progress, consensus.journal.last_index, *nodes)

    def _handle_request(self, request: Request, consensus: Consensus, transport: GuardedTransport) -> None:
        match request:
            case Propose(payload, term):
                if consensus.is_leader_in_term(term) and self._transfer is None:
                    consensus.propose(payload)
                else:
                    self.dropped_proposals += 1
            case Confirm(sequence, announce_commit):
                self._round = EchoRound(
                    term=consensus.term,
                    sequence=sequence,
                    commit_index=consensus.commit_index,
                    voters=self._voters,
                )
                if consensus.role is Role.LEADER:
                    self._send_probes(self._round, transport)
                    if announce_commit:
                        transport.heartbeats.announce_commit()
            case Transfer(to):
                candidates = transport.connected & self._voters.others
                has_target = bool(candidates) if to is None else to in candidates
                if consensus.role is not Role.LEADER or not has_target:
                    self._replies.append(Transferred(done=False))
                    return
                now_ns = self._monotonic_ns()
                deadline_ns = now_ns + self._settings.leadership_transfer_timeout_ms * NS_PER_MS
                self._transfer = _PendingTransfer(to, consensus.term, deadline_ns, ask_ns=now_ns)
            case ChangeVoters():
                answer = self._changer.propose(
                    request, consensus, transport, is_transferring=self._transfer is not None
                )
                if answer is not None:
                    self._replies.append(answer)

    # -- Rounds of confirmation ----------------------------------------------------------------------------------------

    def _send_probes(self, echo_round: EchoRound, transport: GuardedTransport) -> None:
        self._probed_ns = self._monotonic_ns()
        for node_id in sorted(echo_round.pending_voters):
            transport.send_now(node_id, wire.Probe(echo_round.term, echo_round.sequence))

    def on_echo(self, node_id: str, echo: wire.Echo) -> None:
        """Count a peer's confirmation that this node still leads, and record whether that peer is low on disk space."""
        if echo.space_low:
            self._low_on_space.add(node_id)
        else:
            self._low_on_space.discard(node_id)
        if self._round is not None:
            self._round.record_echo(node_id, term=echo.term, sequence=echo.sequence)

    def _poll_confirmation_round(self, current: EchoRound, consensus: Consensus, transport: GuardedTransport) -> None:
        if not consensus.is_leader_in_term(current.term):
            self._end_confirmation_round(None)
        elif current.is_confirmed:
            self._end_confirmation_round(Confirmation(current.term, current.commit_index))
        elif self._monotonic_ns() - self._probed_ns >= self._settings.heartbeat_ms * NS_PER_MS:
            self._send_probes(current, transport)  # a broken connection may have lost the probe

    def _end_confirmation_round(self, confirmation: Confirmation | None) -> None:
        self._round = None
        self._replies.append(Confirmed(confirmation))

    # -- Transfer of leadership ----------------------------------------------------------------------------------------

    def _poll_leadership_transfer(self, transfer: _PendingTransfer, consensus: Consensus) -> None:
        now_ns = self._monotonic_ns()
        if consensus.term > transfer.term and consensus.leader is not None:
            self._end_transfer(done=consensus.leader != self._node_id)
        elif now_ns >= transfer.deadline_ns:
            self._end_transfer(done=False)
        elif (
            consensus.is_leader_in_term(transfer.term)
            and now_ns >= transfer.ask_ns
            and consensus.send_timeout_now(transfer.to)  # this fails until the target has the whole log
        ):
            # Repeat the request: a new voter ignores it until it has applied its own promotion. A target that is
            # already a candidate has a later term, and ignores the repetition.
            transfer.ask_ns = now_ns + self._settings.heartbeat_ms * NS_PER_MS

    def _end_transfer(self, *, done: bool) -> None:
        self._transfer = None
        self._replies.append(Transferred(done))
