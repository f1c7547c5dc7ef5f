"""Passes requests from the main loop to pysyncobj, and results back, once in every tick.

`Exchange` takes proposals, leadership transfers, confirmations (`EchoRound`) and voter changes (`VoterChanger`). It
hands over results in this order: entries, status, replies. `Watchdog` makes a leader step down when its main loop or
its disk hangs.

Invariants: a proposal is appended only while this node leads the proposal's term and no transfer is under way.
Otherwise it is dropped. It is never forwarded, or appended under a later term.

Threads: the Raft thread only, except for `Exchange.put` and `LivenessPing.answered`.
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
    """Counts the echoes to the probe (`term`, `sequence`), which was sent when `commit_index` was committed.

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

    def echo(self, node_id: str, *, term: int, sequence: int) -> None:
        """Count an echo, once for each peer, if it answers this very probe."""
        if term == self.term and sequence == self.sequence:
            self._echoed.add(node_id)

    @property
    def silent(self) -> frozenset[str]:
        """The voters that have not answered yet, to be asked again."""
        return self._voters.others - self._echoed

    @property
    def confirmed(self) -> bool:
        return self._voters.is_majority(self._echoed)


# -- Watchdog ----------------------------------------------------------------------------------------------------------


DISK_MS_MAX = 10_000
"""A leader steps down when pending writes make no progress for this long.

A merely slow disk syncs much sooner, which matters because all disks may be slow at once.
"""


@dataclass(slots=True, eq=False)
class LivenessPing:
    """A ping to the main loop. The main loop sets `answered`, which does not wake the Raft thread."""

    answered: bool = False


class Watchdog:
    """Detects a hanging disk and, by a ping that travels with the hand-offs, a hanging main loop.

    A leader with either serves no calls (hazard 5), while its heartbeats prevent an election. So it steps down, and
    starts no election until the ping is answered and the new term is durable. Pauses of the Raft thread do not count.
    """

    def __init__(self, settings: RaftSettings, monotonic_ns: Callable[[], int]) -> None:
        self._turn_ns_max = settings.heartbeat_ms * NS_PER_MS
        self._silence_ns_max = settings.main_loop_ms_max * NS_PER_MS
        self._monotonic_ns = monotonic_ns
        self._turned_ns = monotonic_ns()
        self._ping = LivenessPing(answered=True)
        self._since_ping_ns = self._since_progress_ns = self._durable_index = 0

    def turn(self, durable_index: int, last_index: int) -> None:
        """Count the elapsed time. Call it first in every turn."""
        now_ns = self._monotonic_ns()
        passed_ns = min(now_ns - self._turned_ns, self._turn_ns_max)
        self._turned_ns = now_ns
        self._since_ping_ns += passed_ns
        self._since_progress_ns += passed_ns
        if durable_index == last_index or durable_index != self._durable_index:
            self._durable_index = durable_index
            self._since_progress_ns = 0

    def ping(self) -> LivenessPing | None:
        """A new ping for the next hand-off; None while the last one is unanswered."""
        if not self._ping.answered:
            return None
        self._ping = LivenessPing()
        self._since_ping_ns = 0
        return self._ping

    @property
    def is_ping_due(self) -> bool:
        """Whether there was no hand-off for so long that a ping needs one of its own."""
        return self._ping.answered and self._since_ping_ns > self._silence_ns_max // 2

    @property
    def loop_hangs(self) -> bool:
        return not self._ping.answered and self._since_ping_ns > self._silence_ns_max

    @property
    def disk_hangs(self) -> bool:
        return self._since_progress_ns > DISK_MS_MAX * NS_PER_MS


# -- Requests and hand-offs --------------------------------------------------------------------------------------------


HAND_OVER_ENTRIES_MAX = 1_000
"""Entries in one hand-off; more, as after a restart, become several."""


class Propose(msgspec.Struct, frozen=True):
    payload: bytes
    term: int


class Confirm(msgspec.Struct, frozen=True):
    """Begin a round; there is never another under way. `sequence` rises."""

    sequence: int


class Transfer(msgspec.Struct, frozen=True):
    to: str | None


class Confirmed(msgspec.Struct, frozen=True):
    """The end of the round that `Confirm` began; None when this node does not lead, or no longer."""

    confirmation: Confirmation | None


class Transferred(msgspec.Struct, frozen=True):
    done: bool


Request = Propose | Confirm | Transfer | ChangeVoters


class SnapshotDue(msgspec.Struct, frozen=True):
    """Asks the main loop for a snapshot of the current state or a later one."""


Reply = Confirmed | Transferred | Changed | SnapshotDue


class HandOff(msgspec.Struct, frozen=True):
    """Results for the main loop, to be processed in field order. `applied_index` covers all `entries`."""

    entries: Sequence[Entry]
    applied_index: int
    status: LogStatus | None
    replies: Sequence[Reply]
    restored: Restored | None = None
    """The state of a snapshot. It has a hand-off of its own, before the entries that follow it."""
    ping: LivenessPing | None = None
    """The main loop answers it at once."""


@dataclass(slots=True)
class _PendingTransfer:
    to: str | None
    term: int
    deadline_ns: int
    ask_ns: int
    """When the target is asked next."""


class Exchange:
    """Queues the main loop's requests, and collects the results for it."""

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
        """The peers whose last echo reported low disk space."""
        self._reported: object = None
        """The fields of the last status, except for `last_index`."""
        self._round: EchoRound | None = None
        self._probed_ns = 0
        self._transfer: _PendingTransfer | None = None
        self.dropped_proposals = 0
        """Proposals that were not appended; written by both threads, so only nearly exact."""

    def put(self, request: Request) -> bool:
        """Enqueue for the next tick. False for a proposal past `proposals_waiting_max` requests: it is dropped."""
        if isinstance(request, Propose) and len(self._requests) >= self._settings.proposals_waiting_max:
            self.dropped_proposals += 1
            return False
        self._requests.append(request)
        return True

    def restore(self, restored: Restored) -> None:
        """Hand a state over, before the entries that are applied from now on."""
        self._restored = restored

    def ask_for_snapshot(self) -> None:
        """Add `SnapshotDue` to the next hand-off."""
        self._replies.append(SnapshotDue())

    def between(self, consensus: Consensus, transport: GuardedTransport) -> None:
        """Once in every tick, after applying and before sending."""
        self.watchdog.turn(consensus.journal.durable_index, consensus.journal.last_index)
        if consensus.role is Role.LEADER:
            if self.watchdog.is_ping_due:
                self._hand_over(HandOff((), consensus.applied_index, None, (), ping=self.watchdog.ping()))
            hangs = "main loop" if self.watchdog.loop_hangs else "disk" if self.watchdog.disk_hangs else None
            if hangs is not None and self._voters.others and self._voters.is_majority(transport.connected):
                _log.warning("leadership_given_up", reason=f"the {hangs} hangs", term=consensus.term)
                consensus.learn_term(consensus.term + 1)
        self._hand_over_changes(consensus, transport)
        while self._requests:
            self._take(self._requests.popleft(), consensus, transport)
        if self._round is not None:
            self._advance_round(self._round, consensus, transport)
        if self._transfer is not None:
            self._advance_transfer(self._transfer, consensus)
        if (changed := self._changer.advance(consensus)) is not None:
            self._replies.append(changed)
        if self._replies:
            self._hand_over_changes(consensus, transport)

    def _hand_over_changes(self, consensus: Consensus, transport: GuardedTransport) -> None:
        entries = consensus.applied
        consensus.applied = []
        restored = self._restored
        self._restored = None
        status = self._changed_status(consensus, transport)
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
        self._hand_over(HandOff(entries, consensus.applied_index, status, replies, ping=self.watchdog.ping()))

    def _changed_status(self, consensus: Consensus, transport: GuardedTransport) -> LogStatus | None:
        leads = consensus.role is Role.LEADER
        leader = consensus.leader
        connected = transport.connected
        if not leads and leader is not None and not transport.election.hears(leader):
            leader = None  # pysyncobj keeps the name until the next term, which needs a majority
        low_on_space = connected & self._low_on_space if leads else frozenset()
        if consensus.journal.is_space_low:
            low_on_space |= {self._node_id}
        progress = consensus.role, consensus.term, leader, consensus.commit_index, consensus.applied_index
        nodes = connected, low_on_space, self._voters.ids, self._voters.removed
        if (progress, nodes) == self._reported:
            return None
        self._reported = progress, nodes
        return LogStatus(*progress, consensus.journal.last_index, *nodes)

    def _take(self, request: Request, consensus: Consensus, transport: GuardedTransport) -> None:
        match request:
            case Propose(payload, term):
                if consensus.leads(term) and self._transfer is None:
                    consensus.propose(payload)
                else:
                    self.dropped_proposals += 1
            case Confirm(sequence):
                self._round = EchoRound(
                    term=consensus.term,
                    sequence=sequence,
                    commit_index=consensus.commit_index,
                    voters=self._voters,
                )
                if consensus.role is Role.LEADER:
                    transport.hurry_notices()  # a follower's read waits for this commit index
                    self._probe(self._round, transport)
            case Transfer(to):
                able = transport.connected & self._voters.others
                if consensus.role is not Role.LEADER or not (able if to is None else to in able):
                    self._replies.append(Transferred(done=False))
                    return
                now_ns = self._monotonic_ns()
                deadline_ns = now_ns + self._settings.transfer_ms_max * NS_PER_MS
                self._transfer = _PendingTransfer(to, consensus.term, deadline_ns, ask_ns=now_ns)
            case ChangeVoters():
                answer = self._changer.take(request, consensus, transport, is_transferring=self._transfer is not None)
                if answer is not None:
                    self._replies.append(answer)

    # -- Rounds of confirmation ----------------------------------------------------------------------------------------

    def _probe(self, echo_round: EchoRound, transport: GuardedTransport) -> None:
        self._probed_ns = self._monotonic_ns()
        for node_id in sorted(echo_round.silent):
            transport.say(node_id, wire.Probe(echo_round.term, echo_round.sequence))

    def on_echo(self, node_id: str, echo: wire.Echo) -> None:
        """A peer answered a probe."""
        if echo.space_low:
            self._low_on_space.add(node_id)
        else:
            self._low_on_space.discard(node_id)
        if self._round is not None:
            self._round.echo(node_id, term=echo.term, sequence=echo.sequence)

    def _advance_round(self, current: EchoRound, consensus: Consensus, transport: GuardedTransport) -> None:
        if not consensus.leads(current.term):
            self._end_round(None)
        elif current.confirmed:
            self._end_round(Confirmation(current.term, current.commit_index))
        elif self._monotonic_ns() - self._probed_ns >= self._settings.heartbeat_ms * NS_PER_MS:
            self._probe(current, transport)  # a broken connection may have lost the probe

    def _end_round(self, confirmation: Confirmation | None) -> None:
        self._round = None
        self._replies.append(Confirmed(confirmation))

    # -- Transfer of leadership ----------------------------------------------------------------------------------------

    def _advance_transfer(self, transfer: _PendingTransfer, consensus: Consensus) -> None:
        now_ns = self._monotonic_ns()
        if consensus.term > transfer.term and consensus.leader is not None:
            self._end_transfer(done=consensus.leader != self._node_id)
        elif now_ns >= transfer.deadline_ns:
            self._end_transfer(done=False)
        elif (
            consensus.leads(transfer.term)
            and now_ns >= transfer.ask_ns
            and consensus.send_timeout_now(transfer.to)  # denied until the target has the whole log
        ):
            # Repeat the request: a new voter ignores it until it has applied its own promotion. A target that is
            # already a candidate has a later term, and ignores the repetition.
            transfer.ask_ns = now_ns + self._settings.heartbeat_ms * NS_PER_MS

    def _end_transfer(self, *, done: bool) -> None:
        self._transfer = None
        self._replies.append(Transferred(done))
