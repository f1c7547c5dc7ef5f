"""Decides when a node starts an election: after its timeout, and only if a PreVote round shows that it would win.

pysyncobj 0.3.17 raises its term as soon as its timer expires and any peer is connected. A node that returns from a
pause or a partition would depose a healthy leader. The adapter disables that timer, and these rules replace it:

- **PreVote** (Ongaro's dissertation, section 9.6): a node first asks whether it would get the votes, which changes no
  term. A peer grants it if it has heard no leader for the minimum timeout and its own log is not ahead. A round expires
  one minimum timeout after it was sent, or when a leader is heard.
- **Stickiness** (section 6 of the paper): a node that heard a leader within the minimum timeout ignores vote requests,
  unless that leader asked for the election (a transfer).
- When two nodes ask at once, the more recent log wins, then the greater id. A node that grants delays its own round.
  This makes split votes rare.
- A node whose term or vote is not durable yet neither asks nor grants. A higher term would abort the running election,
  so disks that are slower than the timeouts would never elect a leader.
- A leader whose connection breaks is probably dead, so its followers wait little more than the minimum timeout. PreVote
  makes a wrong guess harmless.

`Journal.setCurrentTerm` stores the vote itself, and `transport` sends it once it is durable.

Pure: time and randomness are passed in. Must not know: connections, pysyncobj.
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
    term: int
    number: int
    sent_ns: int
    silent: set[str]
    """The voters that were asked and have not answered yet."""
    granted: set[str]


class Election:
    """One node's election timer and PreVote rounds. Only voters ask, and only voters' answers count.

    `serves` returns whether this node could work as a leader. While it could not, it votes but starts no election.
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
        """When a leader was last heard. Start-up counts as such a moment, because there may be a leader."""
        self._deadline_ns = self._heard_ns + self._drawn_ns()
        self._round: _Round | None = None
        self._rounds = 0
        self._gave_way = False
        self._transfer_term: int | None = None

    # -- Events --------------------------------------------------------------------------------------------------------

    def heard(self, leader: str) -> None:
        """A leader of this term, or a later one, was heard."""
        self._leader = leader
        self._heard_ns = self._monotonic_ns()
        self._wait(self._heard_ns)

    def hears(self, leader: str) -> bool:
        """Whether this leader was heard within the longest timeout."""
        return leader == self._leader and self._monotonic_ns() - self._heard_ns < self._maximum_ns

    def disconnected(self, peer_id: str) -> None:
        """A connection broke."""
        if peer_id == self._leader:
            spread_ns = self._random.random() * self._settings.lost_leader_spread_ms * NS_PER_MS
            self._deadline_ns = min(self._deadline_ns, self._heard_ns + self._minimum_ns + int(spread_ns))

    def voted(self) -> None:
        """This node gave its vote to another."""
        self._wait(self._monotonic_ns())

    def led(self) -> None:
        """This node leads."""
        self._leader = None
        self._wait(self._monotonic_ns())

    def paused(self) -> None:
        """Delay the timer after a pause of this process, so that pending messages are read first."""
        listen_ns = self._settings.heartbeat_ms * NS_PER_MS
        self._deadline_ns = max(self._deadline_ns, self._monotonic_ns() + listen_ns)
        self._round = None

    def asked_to_stand(self, leader: str, term: int, now: ElectionState) -> bool:
        """Handle a leadership transfer. True when this node should start an election at once, without PreVote."""
        if leader != self._leader or term != now.term or now.role is not Role.FOLLOWER or not self._voters.votes:
            return False
        if not self._serves():
            return False
        self._transfer_term = term + 1
        return True

    def is_transfer(self, term: int) -> bool:
        """Whether the election of `term` is one that the former leader asked this node for."""
        return term == self._transfer_term

    # -- This node's rounds --------------------------------------------------------------------------------------------

    def ask(self, now: ElectionState, reachable: frozenset[str]) -> PreVote | None:
        """Begin a round and return its request, if the timer has expired and a majority is `reachable`."""
        now_ns = self._monotonic_ns()
        founds_alone = self._voters.is_alone and now.term == 0  # no leader can exist that it should wait for
        is_due = founds_alone or now_ns >= self._deadline_ns
        if now.role is Role.LEADER or not now.term_and_vote_durable or not is_due or not self._serves():
            return None
        if not self._voters.is_majority(reachable):
            return None
        self._wait(now_ns)
        self._rounds += 1
        self._round = _Round(now.term, self._rounds, now_ns, set(reachable & self._voters.others), set())
        return PreVote(now.term, self._rounds, now.last_index, now.last_term)

    def answered(self, peer_id: str, answer: PreVoteAnswer) -> None:
        """Count an answer. A round that cannot be won any more ends, so that it blocks no other candidate."""
        current = self._round
        if current is None or answer.round_ != current.number or peer_id not in current.silent:
            return
        current.silent.remove(peer_id)
        if answer.granted:
            current.granted.add(peer_id)
        elif not self._voters.is_majority(current.granted | current.silent):
            self._round = None

    def stands(self, now: ElectionState) -> bool:
        """Whether the current round was won, so that the election should start. True at most once for a round."""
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

    def hurry(self) -> None:
        """Begin a new round at once, because an answer carried a higher term."""
        self._round = None
        self._deadline_ns = self._monotonic_ns()

    # -- Other nodes' rounds -------------------------------------------------------------------------------------------

    def sticks(self, candidate: str) -> bool:
        """Whether another leader was heard so recently that `candidate` gets no vote."""
        return self._leader != candidate and self._monotonic_ns() - self._heard_ns < self._minimum_ns

    def answer(self, candidate: str, request: PreVote, now: ElectionState) -> PreVoteAnswer:
        """Whether `candidate` would get this node's vote."""
        granted = (
            now.role is not Role.LEADER
            and now.term_and_vote_durable
            and request.term >= now.term
            and (request.last_term, request.last_index) >= (now.last_term, now.last_index)
            and not self.sticks(candidate)
            and not self._goes_first(candidate, request, now)
        )
        if granted:
            self._give_way()
        return PreVoteAnswer(now.term, request.round_, granted)

    def _goes_first(self, candidate: str, request: PreVote, now: ElectionState) -> bool:
        """Whether this node asks, too, and is the better candidate."""
        if self._round is None or self._monotonic_ns() - self._round.sent_ns > self._minimum_ns:
            return False
        own = (now.last_term, now.last_index, self._node_id)
        return own > (request.last_term, request.last_index, candidate)

    def _give_way(self) -> None:
        """Let the other candidate go first. The timer is delayed only once, since that candidate may never win."""
        self._round = None
        if not self._gave_way:
            self._gave_way = True
            pause_ns = self._settings.heartbeat_ms * NS_PER_MS
            self._deadline_ns = max(self._deadline_ns, self._monotonic_ns() + pause_ns)

    def _wait(self, since_ns: int) -> None:
        self._deadline_ns = since_ns + self._drawn_ns()
        self._round = None
        self._gave_way = False

    def _drawn_ns(self) -> int:
        settings = self._settings
        spread_ms = settings.election_timeout_ms_max - settings.election_timeout_ms_min
        return int((settings.election_timeout_ms_min + self._random.random() * spread_ms) * NS_PER_MS)
