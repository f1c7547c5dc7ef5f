"""Hazards 13 and 14: when a node starts an election, when it votes, and when a leader steps down."""

import random
from collections.abc import Callable

import pytest

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.election import Election, ElectionState
from garbagetruck.cluster.raft.log import Role
from tests.unit.raft.links import VirtualTime, voting
from tests.unit.raft.stage import SETTINGS, Stage, StageNode, appending

MINIMUM_MS, MAXIMUM_MS = SETTINGS.election_timeout_ms_min, SETTINGS.election_timeout_ms_max
PEERS = frozenset({"n2", "n3"})
FOLLOWING = ElectionState(Role.FOLLOWER, 4, 9, 4)


class Bench:
    """An election of n1, among n2 and n3."""

    def __init__(self, node_id="n1", *, seed=1, serves=True) -> None:
        self.clock = VirtualTime()
        self.voters = voting(node_id, *PEERS)
        self.election = Election(
            node_id=node_id,
            voters=self.voters,
            settings=SETTINGS,
            random=random.Random(seed),
            serves=lambda: serves,
            monotonic_ns=self.clock.monotonic_ns,
        )

    def ask(self, state: ElectionState = FOLLOWING) -> wire.PreVote:
        """Let the timer end."""
        self.clock.advance(MAXIMUM_MS)
        question = self.election.start_prevote_if_due(state, self.voters.others)
        assert question is not None
        return question

    def grant(self, question: wire.PreVote, *peer_ids: str) -> None:
        for peer_id in peer_ids:
            self.election.on_prevote_response(peer_id, wire.PreVoteAnswer(question.term, question.round_, granted=True))


@pytest.fixture
def bench() -> Bench:
    return Bench()


class TestAsking:
    def test_pre_vote_starts_within_election_timeout(self) -> None:
        for seed in range(100):
            bench = Bench(seed=seed)
            bench.election.on_leader_message("n2")
            bench.clock.advance(MINIMUM_MS - 1)
            assert bench.election.start_prevote_if_due(FOLLOWING, PEERS) is None
            bench.clock.advance(MAXIMUM_MS - MINIMUM_MS + 1)
            assert bench.election.start_prevote_if_due(FOLLOWING, PEERS) == wire.PreVote(4, 1, 9, 4)

    def test_no_pre_vote_until_term_and_vote_are_durable(self, bench: Bench) -> None:
        """The election that they belong to is under way: a further term would end it before its votes are there."""
        bench.clock.advance(MAXIMUM_MS)
        assert (
            bench.election.start_prevote_if_due(
                ElectionState(Role.CANDIDATE, 4, 9, 4, term_and_vote_durable=False), PEERS
            )
            is None
        )
        assert bench.election.start_prevote_if_due(ElectionState(Role.CANDIDATE, 4, 9, 4), PEERS) is not None

    def test_hung_node_votes_but_does_not_campaign(self) -> None:
        """Its main loop hangs."""
        bench = Bench(serves=False)
        bench.election.on_leader_message("n2")
        assert not bench.election.on_timeout_now("n2", 4, FOLLOWING)
        bench.clock.advance(MAXIMUM_MS)
        assert bench.election.start_prevote_if_due(FOLLOWING, PEERS) is None
        assert bench.election.answer_prevote("n3", wire.PreVote(4, 1, 9, 4), FOLLOWING).granted

    def test_pre_vote_majority_starts_one_election(self, bench: Bench) -> None:
        question = bench.ask()
        assert not bench.election.pop_prevote_win(FOLLOWING)
        bench.grant(question, "n3")
        assert bench.election.pop_prevote_win(FOLLOWING)
        assert not bench.election.pop_prevote_win(FOLLOWING)

    @pytest.mark.parametrize(
        "spoil",
        [
            pytest.param(lambda bench: bench.election.on_leader_message("n2"), id="a leader was heard"),
            pytest.param(lambda bench: bench.clock.advance(MINIMUM_MS + 1), id="it was sent too long ago"),
            pytest.param(lambda bench: bench.election.on_process_paused(), id="the process stood still"),
            pytest.param(lambda bench: bench.election.on_vote_granted(), id="another was voted for"),
        ],
    )
    def test_won_pre_vote_can_be_invalidated(self, bench: Bench, spoil: Callable[[Bench], None]) -> None:
        question = bench.ask()
        bench.grant(question, "n2", "n3")
        spoil(bench)
        assert not bench.election.pop_prevote_win(FOLLOWING)

    def test_a_round_of_another_term_does_not_count(self, bench: Bench) -> None:
        question = bench.ask()
        bench.grant(question, "n2", "n3")
        assert not bench.election.pop_prevote_win(ElectionState(Role.FOLLOWER, 5, 9, 4))

    def test_pre_votes_count_once_per_voter_and_round(self) -> None:
        bench = Bench()
        bench.voters.set_initial(dict.fromkeys(("n1", "n2", "n3", "n4", "n5"), ""), is_founder=True)
        former = bench.ask()
        latter = bench.ask()
        bench.grant(former, "n2", "n3", "n4")
        bench.grant(latter, "n2", "n2", "n9")
        assert not bench.election.pop_prevote_win(FOLLOWING)
        bench.grant(latter, "n5")
        assert bench.election.pop_prevote_win(FOLLOWING)

    def test_a_refusal_is_no_vote(self, bench: Bench) -> None:
        question = bench.ask()
        bench.election.on_prevote_response("n2", wire.PreVoteAnswer(4, question.round_, granted=False))
        assert not bench.election.pop_prevote_win(FOLLOWING)

    def test_lost_pre_vote_does_not_block_other_candidate(self) -> None:
        """Two that missed the leader at nearly the same moment: the first asks too early, the second must not wait."""
        bench = Bench("n4")
        question = bench.ask()
        bench.election.on_prevote_response("n2", wire.PreVoteAnswer(4, question.round_, granted=False))
        assert not bench.election.answer_prevote("n3", TestAnswering.QUESTION, FOLLOWING).granted, (
            "n3 may still say yes"
        )
        bench.election.on_prevote_response("n3", wire.PreVoteAnswer(4, question.round_, granted=False))
        assert bench.election.answer_prevote("n3", TestAnswering.QUESTION, FOLLOWING).granted

    def test_pre_vote_waits_for_reachable_majority(self, bench: Bench) -> None:
        bench.clock.advance(MAXIMUM_MS)
        assert bench.election.start_prevote_if_due(FOLLOWING, frozenset()) is None
        assert bench.election.start_prevote_if_due(FOLLOWING, frozenset({"n3"})) is not None

    def test_leader_disconnect_shortens_election_timeout(self, bench: Bench) -> None:
        bench.election.on_leader_message("n2")
        bench.election.on_peer_disconnected("n2")
        bench.clock.advance(MINIMUM_MS - 1)
        assert bench.election.start_prevote_if_due(FOLLOWING, PEERS) is None
        bench.clock.advance(1 + SETTINGS.lost_leader_jitter_ms)
        assert bench.election.start_prevote_if_due(FOLLOWING, PEERS) is not None


class TestAnswering:
    QUESTION = wire.PreVote(4, 7, 9, 4)

    def test_pre_vote_is_denied_while_leader_is_heard(self, bench: Bench) -> None:
        bench.election.on_leader_message("n2")
        bench.clock.advance(MINIMUM_MS - 1)
        assert not bench.election.answer_prevote("n3", self.QUESTION, FOLLOWING).granted
        bench.clock.advance(1)
        assert bench.election.answer_prevote("n3", self.QUESTION, FOLLOWING).granted

    def test_leader_is_forgotten_after_maximum_timeout(self, bench: Bench) -> None:
        assert not bench.election.is_leader_alive("n2")
        bench.election.on_leader_message("n2")
        bench.clock.advance(MAXIMUM_MS - 1)
        assert bench.election.is_leader_alive("n2")
        assert not bench.election.is_leader_alive("n3")
        bench.clock.advance(1)
        assert not bench.election.is_leader_alive("n2")

    def test_pre_vote_of_own_leader_is_granted(self, bench: Bench) -> None:
        bench.election.on_leader_message("n2")
        assert bench.election.answer_prevote("n2", self.QUESTION, FOLLOWING).granted

    def test_freshly_started_node_denies_pre_vote(self, bench: Bench) -> None:
        bench.clock.advance(MINIMUM_MS - 1)
        assert not bench.election.answer_prevote("n3", self.QUESTION, FOLLOWING).granted

    @pytest.mark.parametrize(
        ("state", "granted"),
        [
            (ElectionState(Role.FOLLOWER, 4, 9, 4), True),
            (ElectionState(Role.CANDIDATE, 4, 9, 4), True),
            (ElectionState(Role.FOLLOWER, 3, 20, 3), True),
            (ElectionState(Role.LEADER, 4, 9, 4), False),
            (ElectionState(Role.FOLLOWER, 5, 9, 4), False),
            (ElectionState(Role.FOLLOWER, 4, 10, 4), False),
            (ElectionState(Role.FOLLOWER, 4, 9, 4, term_and_vote_durable=False), False),
        ],
    )
    def test_pre_vote_is_granted_only_if_vote_would_be(self, bench: Bench, state: ElectionState, granted: bool) -> None:
        bench.clock.advance(MINIMUM_MS)
        answer = bench.election.answer_prevote("n3", self.QUESTION, state)
        assert answer == wire.PreVoteAnswer(state.term, 7, granted)

    def test_higher_id_wins_simultaneous_pre_votes(self, bench: Bench) -> None:
        bench.ask()
        assert bench.election.answer_prevote("n3", self.QUESTION, FOLLOWING).granted
        other = Bench("n4")
        question = other.ask()
        assert not other.election.answer_prevote("n3", self.QUESTION, FOLLOWING).granted
        other.grant(question, "n2")
        assert other.election.pop_prevote_win(FOLLOWING)

    def test_granting_pre_vote_cancels_own_round(self, bench: Bench) -> None:
        question = bench.ask()
        bench.grant(question, "n2")
        assert bench.election.answer_prevote("n3", self.QUESTION, FOLLOWING).granted
        assert not bench.election.pop_prevote_win(FOLLOWING)

    def test_repeated_grants_do_not_starve_own_pre_vote(self, bench: Bench) -> None:
        bench.election.on_leader_message("n2")
        for _ in range(MAXIMUM_MS // 10 + SETTINGS.heartbeat_ms // 10 + 1):
            bench.clock.advance(10)
            bench.election.answer_prevote("n3", self.QUESTION, FOLLOWING)
        assert bench.election.start_prevote_if_due(FOLLOWING, PEERS) is not None


class TestWithPysyncobj:
    """The same around pysyncobj itself."""

    @staticmethod
    def following(stage: Stage, *, guarded: bool = True) -> StageNode:
        node = stage.node("n1", guarded=guarded)
        node.hear("n2", appending(3, 1, 0, [3]))
        node.sent("n2")
        return node

    @staticmethod
    def question(node: StageNode, peer_id: str) -> wire.PreVote:
        (question,) = (message for message in node.sent(peer_id) if isinstance(message, wire.PreVote))
        return question

    def test_unanswered_pre_votes_do_not_raise_term(self, stage: Stage) -> None:
        node = self.following(stage)
        for _ in range(20):
            stage.clock.advance(MAXIMUM_MS)
            node.hear("n3", wire.Alive())
            node.hear("n2", wire.Alive())
            node.tick()
        assert (node.consensus.role, node.consensus.term) == (Role.FOLLOWER, 3)
        assert {type(message) for message in node.sent("n3")} <= {wire.PreVote, wire.Alive}

    def test_unguarded_pysyncobj_deposes_leader(self, stage: Stage) -> None:
        node = self.following(stage, guarded=False)
        for _ in range(20):
            stage.clock.advance(MAXIMUM_MS)
            node.tick()
        assert node.consensus.term > 10
        leader = stage.node("n2", guarded=False)
        leader.elect("n3")
        leader.hear("n1", wire.RequestVote(node.consensus.term, 1, 0))
        assert leader.consensus.role is Role.FOLLOWER

    def test_pre_vote_majority_triggers_request_vote(self, stage: Stage) -> None:
        node = self.following(stage)
        stage.clock.advance(MAXIMUM_MS)
        node.tick()
        question = self.question(node, "n3")
        node.hear("n3", wire.PreVoteAnswer(3, question.round_, granted=True))
        node.tick()
        assert node.sent("n3") == [wire.RequestVote(4, 2, 3)]
        assert node.consensus.role is Role.CANDIDATE

    def test_retries_pre_vote_with_newer_term(self, stage: Stage) -> None:
        node = self.following(stage)
        stage.clock.advance(MAXIMUM_MS)
        node.tick()
        question = self.question(node, "n3")
        node.hear("n3", wire.PreVoteAnswer(8, question.round_, granted=False))
        node.tick()
        assert node.consensus.term == 8
        assert node.sent("n3") == [wire.PreVote(8, question.round_ + 1, 2, 3)]

    def test_vote_request_is_ignored_while_leader_is_heard(self, stage: Stage) -> None:
        node = self.following(stage)
        node.hear("n3", wire.RequestVote(9, 99, 9))
        assert node.consensus.term == 3
        assert node.sent("n3") == []

    def test_pysyncobj_alone_takes_any_later_term(self, stage: Stage) -> None:
        node = self.following(stage, guarded=False)
        node.hear("n3", wire.RequestVote(9, 99, 9))
        assert node.consensus.term == 9

    def test_a_leader_gives_no_vote_while_it_leads(self, stage: Stage) -> None:
        leader = stage.node("n1")
        leader.elect("n2")
        leader.hear("n3", wire.RequestVote(9, 99, 9))
        assert (leader.consensus.role, leader.consensus.term) == (Role.LEADER, 1)

    def test_a_transfer_is_voted_for_although_a_leader_is_heard(self, stage: Stage) -> None:
        node = self.following(stage)
        node.hear("n3", wire.RequestVote(4, 9, 4, transfer=True))
        assert node.sent("n3") == [wire.Vote(4)]

    def test_timeout_now_starts_transfer_election(self, stage: Stage) -> None:
        node = self.following(stage)
        node.hear("n2", wire.TimeoutNow(3))
        assert node.sent("n3") == [wire.RequestVote(4, 2, 3, transfer=True)]
        stage.clock.advance(MAXIMUM_MS)
        node.tick()
        assert self.question(node, "n3").term == 4, "and the next time it asks first again"

    @pytest.mark.parametrize(("peer_id", "term"), [("n3", 3), ("n2", 2), ("n2", 4)])
    def test_timeout_now_is_obeyed_only_from_leader(self, stage: Stage, peer_id: str, term: int) -> None:
        node = self.following(stage)
        node.hear(peer_id, wire.TimeoutNow(term))
        node.tick()
        assert (node.consensus.role, node.consensus.term) == (Role.FOLLOWER, 3)

    def test_disconnected_node_drops_election_request(self, stage: Stage) -> None:
        """pysyncobj alone would remember it."""
        node = stage.node("n1", connected=False)
        node.consensus.start_election()
        node.connect("n2")
        node.tick()
        assert (node.consensus.role, node.consensus.term) == (Role.FOLLOWER, 0)

    def test_stale_leader_steps_down_on_term_notice(self, stage: Stage) -> None:
        """Hazard 14."""
        node = self.following(stage)
        node.hear("n3", appending(2, 1, 0, [2]))
        assert node.sent("n3") == [wire.TermNotice(3)]
        leader = stage.node("n2")
        leader.elect("n3")
        leader.hear("n1", wire.TermNotice(3))
        assert (leader.consensus.role, leader.consensus.term) == (Role.FOLLOWER, 3)
        leader.hear("n1", wire.TermNotice(2))
        assert leader.consensus.term == 3

    def test_pysyncobj_alone_ignores_stale_leader(self, stage: Stage) -> None:
        node = self.following(stage, guarded=False)
        node.hear("n3", appending(2, 1, 0, [2]))
        assert node.sent("n3") == []

    def test_i8_leader_without_majority_steps_down_in_time(self, stage: Stage) -> None:
        leader = stage.node("n1")
        leader.elect("n2")
        stage.clock.advance(SETTINGS.leader_fallback_ms + 1)
        leader.tick()
        assert leader.consensus.role is not Role.LEADER
        assert SETTINGS.leader_fallback_ms <= MAXIMUM_MS

    def test_one_peer_votes_once(self, stage: Stage) -> None:
        """pysyncobj counts votes, and does not look whose they are."""
        node = stage.node("n1")
        node.consensus.start_election()
        node.hear("n2", wire.Vote(1), wire.Vote(1))
        assert node.refusals.counts["second vote"] == 1
