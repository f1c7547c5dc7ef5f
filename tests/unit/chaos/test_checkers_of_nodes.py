"""I3 and I8 on histories told by hand, and what nodes take of the machine; and the verdict on the whole."""

from garbagetruck.chaos.checkers.nodes import (
    LAG_MS_MAX,
    STEP_DOWN_MS_MAX,
    check_cluster_time_is_not_fast,
    check_digests_match,
    check_isolated_nodes_serve_nothing,
    check_one_leader_per_term,
    check_usage_is_bounded,
    count_compared_indexes,
)
from garbagetruck.chaos.history import Outcome, Verb
from garbagetruck.chaos.judge import CHECKERS, decide_verdict, find_undecided_reasons, find_violations
from garbagetruck.chaos.simulator.result import RunOutcome
from tests.unit.chaos.telling import Story


def test_i3_detects_digest_mismatch() -> None:
    story = Story()
    story.seen("n1", 7, "aa")
    story.seen("n2", 7, "aa")
    story.seen("n2", 8, "bb")
    assert list(check_digests_match(story.history)) == []
    assert count_compared_indexes(story.history) == 1
    story.seen("n3", 8, "cc")
    assert len(list(check_digests_match(story.history))) == 1


def test_i3_detects_state_change_after_restart() -> None:
    story = Story()
    story.seen("n1", 7, "aa")
    story.seen("n1", 7, "bb")
    assert len(list(check_digests_match(story.history))) == 1


def test_i3_detects_two_leaders_in_one_term() -> None:
    story = Story()
    story.seen("n1", 7, "aa", term=3, role="leader")
    story.seen("n2", 7, "aa", term=4, role="leader")
    assert list(check_one_leader_per_term(story.history)) == []
    story.seen("n3", 7, "aa", term=4, role="leader")
    assert len(list(check_one_leader_per_term(story.history))) == 1


def test_i7_detects_cluster_time_running_fast() -> None:
    fair, fast, added = Story(), Story(), Story()
    for story in (fair, fast, added):
        story.told_time(1_000, 100, 110)
        story.told_time(2_000, 1_100, 9_000)
        story.told_time(50, 9_000, 9_100, role="follower")
        story.told_time(5_000, 9_200, 9_300)
    # It stood still for a while, and may go on from there, with the step that was granted, and under another leader.
    fair.told_time(6_900, 9_300, 11_200)
    fair.told_time(7_000, 11_200, 11_400, term=2)
    assert list(check_cluster_time_is_not_fast(fair.history)) == []
    fast.told_time(9_000, 9_300, 9_400)
    assert len(list(check_cluster_time_is_not_fast(fast.history))) == 1
    added.told_time(9_300 + 900 + LAG_MS_MAX + 1, 9_200, 9_300, term=2)
    assert len(list(check_cluster_time_is_not_fast(added.history))) == 1


def test_i7_stale_leader_time_is_no_violation() -> None:
    story = Story()
    story.told_time(1_000, 1_000, 1_010, node="n1", term=1)
    story.told_time(30_000, 30_000, 30_010, node="n2", term=2)
    story.told_time(1_250, 30_000, 30_010, node="n1", term=1)
    story.told_time(30_100, 30_100, 30_110, node="n2", term=2)
    assert list(check_cluster_time_is_not_fast(story.history)) == []


def test_i8_detects_ack_without_majority() -> None:
    story = Story()
    story.fault(1_000, 20_000, 21_000, cut_off=("n1",))
    story.attempt(Verb.RENEW, 1_100, 1_200, node="n1")
    story.attempt(Verb.RENEW, 10_000, 10_100, node="n2")
    story.attempt(Verb.RENEW, 10_000, 10_100, Outcome.NOT_APPLIED, node="n1", reason="NO_LEADER")
    story.attempt(Verb.RENEW, 19_000, 20_100, node="n1")
    assert list(check_isolated_nodes_serve_nothing(story.history)) == [], (
        "at once, elsewhere, refused, or answered after the end"
    )
    story.attempt(Verb.READ, 1_000 + STEP_DOWN_MS_MAX, 10_000, node="n1")
    assert len(list(check_isolated_nodes_serve_nothing(story.history))) == 1


def test_detects_unbounded_resource_usage() -> None:
    flat, growing, young = Story(), Story(), Story()
    for second in range(80):
        flat.usage(second, resident_bytes=(1 << 26) + second % 7)
        growing.usage(second, descriptors=40 + 5 * second)
    for second in range(8):
        young.usage(second, descriptors=40 + 50 * second)
    assert list(check_usage_is_bounded(flat.history)) == []
    assert list(check_usage_is_bounded(young.history)) == []
    (found,) = check_usage_is_bounded(growing.history)
    assert found.startswith("descriptors of n1 (pid 1) grew")


def test_detects_journal_growth_across_restarts() -> None:
    story = Story()
    for second in range(80):
        story.usage(second, pid=second // 20, journal_bytes=second << 20)
    (found,) = check_usage_is_bounded(story.history)
    assert found.startswith("journal_bytes of n1 grew")


def test_good_history_passes_all_checkers() -> None:
    story = good()
    assert find_violations(story.history) == []
    assert find_undecided_reasons(story.history) == []
    assert decide_verdict([], []) is RunOutcome.PASSED
    assert len(CHECKERS) == 13


def test_ineffective_fault_leaves_run_undecided() -> None:
    story = good()
    story.fault(100, 200, 300, proof="")
    assert find_undecided_reasons(story.history) == ["fault had no visible effect"]
    assert decide_verdict([], find_undecided_reasons(story.history)) is RunOutcome.UNDECIDED


def test_empty_run_is_undecided() -> None:
    assert len(find_undecided_reasons(Story().history)) == 4


def test_scenario_violation_outweighs_undecided() -> None:
    story = good()
    story.found("the term stays", holds=False)
    violations = find_violations(story.history)
    assert len(violations) == 1
    assert decide_verdict(violations, ["something had no visible effect"]) is RunOutcome.VIOLATED


def good() -> Story:
    """A lease, its object, a fault that bit, and the object's end in time."""
    story = Story()
    story.acquired("L", "a", 0, 10)
    story.written("a", 20, "L")
    story.fault(30, 40, 50)
    story.gone("a", 1_100, 1_150)
    story.seen("n1", 7, "aa")
    story.seen("n2", 7, "aa")
    return story
