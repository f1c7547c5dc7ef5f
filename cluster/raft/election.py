"""Decides when a node starts an election: after its timeout and a won PreVote round, or when its leader asks it to.

pysyncobj 0.3.17 raises its term as soon as its timer expires and any peer is connected. A node that returns from a
pause or a partition would depose a healthy leader. The adapter disables that timer, and these rules replace it:

- **PreVote** (Ongaro's dissertation, section 9.6): a node first asks whether it would get the votes, which changes no
  term. A peer agrees if it has had no message from a leader for the minimum timeout, and its own log is not ahead. A
  round expires one minimum timeout after it was sent, or when a leader's message arrives.
- **Stickiness** (section 6 of the paper): a node that received a leader's message within the minimum timeout ignores
  other nodes' vote requests, unless that leader asked for the election (a leadership transfer).
- When two nodes run PreVote rounds concurrently, the more recent log wins, then the greater id. A node that grants a
  PreVote delays its own round. This makes split votes rare.
- A node whose term or vote is not durable yet neither requests nor grants PreVotes. Otherwise a higher term would abort
  the running election, and nodes whose disks are slower than the timeouts would never elect a leader.
- A leader whose connection breaks is probably dead, so its followers wait little more than the minimum timeout. PreVote
  makes a wrong guess harmless.

`Journal.setCurrentTerm` stores the vote itself, and `transport` sends it once it is durable.

This module does no I/O: the clock and the random generator are passed in. It does not deal with connections or with
pysyncobj.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.raft.log import Role
from garbagetruck.cluster.raft.settings import RaftSettings
from garbagetruck.cluster.raft.voters import Voters
from garbagetruck.cluster.raft.wire import PreVote, PreVoteAnswer


@dataclass(slots=True)
class ElectionState:
    """The part of a node's state that elections depend on."""

    role: Role
    term: int
    last_index: int
    last_term: int
    term_and_vote_durable: bool = True


@dataclass(slots=True)
class _Round:
    """A PreVote round that this node has started and that is still in progress."""

    term: int
    number: int
    sent_ns: int
    pending_voters: set[str]
    """The voters that have not responded to the PreVote request yet."""
    granted: set[str]


class Election:
    """One node's election timer and PreVote rounds. Only voters start rounds, and only voters' responses count.

    The callback `serves` returns whether this node is healthy enough to lead. An unhealthy node still votes, but starts
    no election.
    """

    def __init__(
        self,
        *,
        node_id: str,
        voters: Voters,
        settings: RaftSettings,
        random: random.Random,
        monotonic_ns: Callable[[], int],
        serves: Callable[[], bool] = lambda: True,
    ) -> None:
        self._node_id = node_id
        self._voters = voters
        self._settings = settings
        self._random = random
        self._monotonic_ns = monotonic_ns
        self._serves = serves
        self._minimum_ns = settings.election_timeout_ms_min * NS_PER_MS
        self._maximum_ns = settings.election_timeout_ms_max * NS_PER_MS
        self._leader: str | None = None
        self._heard_ns = monotonic_ns()
        """The time of the last message from a leader. It starts as the start-up time, because a leader may exist."""
        self._deadline_ns = self._heard_ns + self._random_timeout_ns()
        self._round: _Round | None = None
        self._rounds = 0
        self._has_deferred = False
        self._transfer_term: int | None = None

    # -- Events --------------------------------------------------------------------------------------------------------

    def on_leader_message(self, leader: str) -> None:
        """Record a message from the leader of the current or a later term, and reset the election timer."""
        self._leader = leader
        self._heard_ns = self._monotonic_ns()
        self._reset_timer(self._heard_ns)

    def is_leader_alive(self, leader: str) -> bool:
        """Return True if the last leader message came from `leader`, within the maximum election timeout."""
        return leader == self._leader and self._monotonic_ns() - self._heard_ns < self._maximum_ns

    def on_peer_disconnected(self, peer_id: str) -> None:
        """Shorten the election timer if the peer that disconnected is the leader, which has then probably died."""
        if peer_id == self._leader:
            spread_ns = self._random.random() * self._settings.lost_leader_jitter_ms * NS_PER_MS
            self._deadline_ns = min(self._deadline_ns, self._heard_ns + self._minimum_ns + int(spread_ns))

    def on_vote_granted(self) -> None:
        """Reset the election timer, because this node has voted for another candidate."""
        self._reset_timer(self._monotonic_ns())

    def on_leading(self) -> None:
        """Reset the election timer and forget the previous leader, because this node is the leader."""
        self._leader = None
        self._reset_timer(self._monotonic_ns())

    def on_process_paused(self) -> None:
        """Extend the election timer after this process was suspended, so that pending messages are read first."""
        listen_ns = self._settings.heartbeat_ms * NS_PER_MS
        self._deadline_ns = max(self._deadline_ns, self._monotonic_ns() + listen_ns)
        self._round = None

    def on_timeout_now(self, leader: str, term: int, now: ElectionState) -> bool:
        """Handle `TimeoutNow`, the message with which a leader transfers its leadership to this node.

        Return True if this node should start an election immediately, without PreVote.
        """
        if leader != self._leader or term != now.term or now.role is not Role.FOLLOWER or not self._voters.votes:
            return False
        if not self._serves():
            return False
        self._transfer_term = term + 1
        return True

    def is_election_for_transfer(self, term: int) -> bool:
        """Return True if this node started the election for `term` because of a transfer of leadership."""
        return term == self._transfer_term

    # -- This node's rounds --------------------------------------------------------------------------------------------

    @property
    def deadline_ns(self) -> int:
        """The time at which the election timer expires, unless a leader is heard from before."""
        return self._deadline_ns

    def start_prevote_if_due(self, now: ElectionState, reachable: frozenset[str]) -> PreVote | None:
        """Start a PreVote round if the election timer has expired and a majority is `reachable`.

        Returns the request to send to the other voters, or None if no round was started.
        """
        now_ns = self._monotonic_ns()
        # The only voter of a new cluster need not wait for its timer, because no leader can exist yet.
        founds_alone = self._voters.is_sole_voter and now.term == 0
        is_due = founds_alone or now_ns >= self._deadline_ns
        if now.role is Role.LEADER or not now.term_and_vote_durable or not is_due or not self._serves():
            return None
        if not self._voters.is_majority(reachable):
            return None
        self._reset_timer(now_ns)
        self._rounds += 1
        self._round = _Round(now.term, self._rounds, now_ns, set(reachable & self._voters.others), set())
        return PreVote(now.term, self._rounds, now.last_index, now.last_term)

    def on_prevote_response(self, peer_id: str, answer: PreVoteAnswer) -> None:
        """Count a PreVote response. End the round if it can no longer be won, so that it blocks no other candidate."""
        current = self._round
        if current is None or answer.round_ != current.number or peer_id not in current.pending_voters:
            return
        current.pending_voters.remove(peer_id)
        if answer.granted:
            current.granted.add(peer_id)
        elif not self._voters.is_majority(current.granted | current.pending_voters):
            self._round = None

    def pop_prevote_win(self, now: ElectionState) -> bool:
        """Return True if the current PreVote round has been won, so that the real election should start.

        A round that is won or has expired ends here, so this returns True at most once for each round.
        """
        current = self._round
        if current is None or now.role is Role.LEADER:
            return False
        if current.term != now.term or self._monotonic_ns() - current.sent_ns > self._minimum_ns:
            self._round = None
            return False
        if not self._voters.is_majority(current.granted):
            return False
        self._round = None
        return True

    def expire_timer(self) -> None:
        """Abandon the current PreVote round and expire the timer, so that a new round starts immediately."""
        self._round = None
        self._deadline_ns = self._monotonic_ns()

    # -- Other nodes' rounds -------------------------------------------------------------------------------------------

    def has_other_recent_leader(self, candidate: str) -> bool:
        """Return True if a leader other than `candidate` was heard from so recently that `candidate` must get no vote.

        This node's start counts as a message from an unknown leader.
        """
        return self._leader != candidate and self._monotonic_ns() - self._heard_ns < self._minimum_ns

    def answer_prevote(self, candidate: str, request: PreVote, now: ElectionState) -> PreVoteAnswer:
        """Build the response to a PreVote request, which states whether this node would vote for `candidate`."""
        granted = (
            now.role is not Role.LEADER
            and now.term_and_vote_durable
            and request.term >= now.term
            and (request.last_term, request.last_index) >= (now.last_term, now.last_index)
            and not self.has_other_recent_leader(candidate)
            and not self._outranks_candidate(candidate, request, now)
        )
        if granted:
            self._defer_to_other_candidate()
        return PreVoteAnswer(now.term, request.round_, granted)

    def _outranks_candidate(self, candidate: str, request: PreVote, now: ElectionState) -> bool:
        """Return True if this node is running its own PreVote round, and ranks above `candidate`.

        The nodes are ranked by their logs, and their ids break a tie.
        """
        if self._round is None or self._monotonic_ns() - self._round.sent_ns > self._minimum_ns:
            return False
        own = (now.last_term, now.last_index, self._node_id)
        return own > (request.last_term, request.last_index, candidate)

    def _defer_to_other_candidate(self) -> None:
        """Abandon this node's PreVote round and delay its election timer, so that another candidate can go first.

        The timer is delayed only once, because that candidate may never win.
        """
        self._round = None
        if not self._has_deferred:
            self._has_deferred = True
            pause_ns = self._settings.heartbeat_ms * NS_PER_MS
            self._deadline_ns = max(self._deadline_ns, self._monotonic_ns() + pause_ns)

    def _reset_timer(self, since_ns: int) -> None:
        self._deadline_ns = since_ns + self._random_timeout_ns()
        self._round = None
        self._has_deferred = False

    def _random_timeout_ns(self) -> int:
        settings = self._settings
        spread_ms = settings.election_timeout_ms_max - settings.election_timeout_ms_min
        return int((settings.election_timeout_ms_min + self._random.random() * spread_ms) * NS_PER_MS)
